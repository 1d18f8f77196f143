//! Node configuration: merges the config file, environment variables and flags into one validated [`Config`].
//!
//! The command line passes raw text in [`StartOptions`]. Flags override the file, which `config/yaml.rs` parses.
//! Validation happens once, before any port is bound, and errors say how to fix the problem. See `config/data_dir.rs`
//! for the node's identity and data directory, and `startup.rs` for binding the listeners.

pub mod acl_file;
mod advertise;
mod check;
pub mod data_dir;
mod otlp;
pub mod redis;
mod tls;

pub use check::{CheckReport, check};
pub use otlp::OtlpEndpoint;
pub use redis::ExtraGateway;
pub use tls::TlsOptions;

use data_dir::Identity;
use dcache_base::error::ConfigError;
use dcache_base::paths::expand_dir;
use dcache_base::yaml::{load_yaml, one_or_many};
use dcache_base::{host_name, password, xdg};
use dcache_core::ListenerKind;
use dcache_node_io::net::tls::TlsSettings;
use dcache_node_io::net::tls::links::are_required;
use dcache_node_io::sys::os;
use dcache_node_io::telemetry::filter;
use dcache_node_io::telemetry::options::{AuditTo, LogFormat};
use dcache_protocol::address::{parse_address, parse_host};
use dcache_protocol::namespace::is_name;
use dcache_protocol::size::{format_size, parse_duration_ms, parse_size};
use dcache_protocol::user::hash_password;
use dcache_storage::KeySource;
use redis::RedisConfig;
use serde::Deserialize;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Unvalidated options from the command line. The argument parser has already merged in the environment variables.
#[derive(Clone, Debug, Default)]
pub struct StartOptions {
    /// Path of the config file.
    pub file: Option<PathBuf>,
    /// Path of a `redis.conf`.
    pub redis_conf: Option<PathBuf>,
    /// The arguments of `redis-server`, if the program was called by that name. They follow `redis_conf`.
    pub redis_args: Option<Vec<String>>,
    /// Node name. Defaults to the host name.
    pub name: Option<String>,
    /// Availability zone or other failure domain of the node.
    pub zone: Option<String>,
    /// Default host of all listeners.
    pub bind: Option<String>,
    /// Listen address of the gateway port.
    pub gateway: Option<String>,
    /// Listen address of the cluster port.
    pub listen: Option<String>,
    /// Listen address of the control API port.
    pub control: Option<String>,
    /// Listen address of the peer port.
    pub peers: Option<String>,
    /// Listen address of the memcached port, which is disabled if this is not set.
    pub memcached: Option<String>,
    /// Listen address of the Sentinel port, which is disabled if this is not set.
    pub sentinel: Option<String>,
    /// File that contains the password of the Sentinel port.
    pub sentinel_password_file: Option<PathBuf>,
    /// Unix socket for Redis clients.
    pub socket: Option<PathBuf>,
    /// Unix socket for memcached clients.
    pub memcached_socket: Option<PathBuf>,
    /// Permissions of the Unix sockets, in octal.
    pub socket_mode: Option<String>,
    /// Host to advertise to other nodes and to clients, if it differs from the listen address.
    pub announce: Option<String>,
    /// Memory limit, as a size or as a percentage of the machine's memory.
    pub memory: Option<String>,
    /// Relative weight of the node in partition placement.
    pub weight: Option<u32>,
    /// Number of worker threads. Defaults to one per CPU core.
    pub workers: Option<usize>,
    /// Peer addresses of the cluster to join.
    pub join: Vec<String>,
    /// File that contains the join token.
    pub token_file: Option<PathBuf>,
    /// File that contains the cluster secret.
    pub cluster_secret_file: Option<PathBuf>,
    /// Path of the data directory.
    pub data_dir: Option<PathBuf>,
    /// Trust the network: accept remote clients without a password, and peers without a credential.
    pub insecure: Option<bool>,
    /// Accept remote clients and operators while no password is set.
    pub allow_anonymous: Option<bool>,
    /// File that contains the password of the `default` user.
    pub password_file: Option<PathBuf>,
    /// Enable the `DEBUG` command.
    pub debug_commands: Option<bool>,
    /// Name of the log format.
    pub log_format: Option<String>,
    /// Audit log destination.
    pub audit: Option<String>,
    /// URL of an OpenTelemetry collector.
    pub otlp_endpoint: Option<String>,
    /// Timeout for writing keys to disk at shutdown.
    pub persist_timeout: Option<String>,
    /// Sources of the keys for encryption at rest: the current key, then any previous keys.
    pub persist_key: Vec<String>,
    /// TLS options for the client-facing listeners.
    pub tls: TlsOptions,
    /// Warnings about flags and environment variables that do not apply to a node.
    pub warnings: Vec<String>,
}

/// The validated configuration of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// Node name.
    pub name: String,
    /// Availability zone or other failure domain. Empty if not set.
    pub zone: String,
    /// Relative weight of the node in partition placement, from 1 to 10000, if one was given.
    pub weight: Option<u32>,
    /// Memory limit in bytes.
    pub memory_bytes: u64,
    /// Whether no memory limit was given, so that `memory_bytes` defaults to a quarter of the machine's memory.
    pub memory_is_default: bool,
    /// Number of worker threads.
    pub workers: usize,
    /// Listen address of the gateway port.
    pub gateway: SocketAddr,
    /// Listen address of the cluster port.
    pub cluster: SocketAddr,
    /// Listen address of the control API port.
    pub control: SocketAddr,
    /// Listen address of the peer port.
    pub peers: SocketAddr,
    /// Listen address of the memcached port, if it is enabled.
    pub memcached: Option<SocketAddr>,
    /// Listen address of the Sentinel port, if it is enabled.
    pub sentinel: Option<SocketAddr>,
    /// Hash of the password of the Sentinel port.
    pub sentinel_password: Option<String>,
    /// The Unix sockets, and the kind of their clients.
    pub sockets: Vec<(PathBuf, ListenerKind)>,
    /// Permissions of the Unix sockets.
    pub socket_mode: u32,
    /// The directives of a Redis configuration that have no flag.
    pub redis: RedisConfig,
    /// Host to advertise instead of the listen addresses. An IPv6 address is in brackets.
    pub announce: Option<String>,
    /// The host names by which the operator may address the control API port.
    pub host_names: Vec<String>,
    /// Peer addresses of the cluster to join. An existing member uses them to find its cluster again.
    pub join: Vec<String>,
    /// File that contains the join token. It is read only if the node is not in a cluster yet.
    pub token_file: Option<PathBuf>,
    /// File that contains the cluster secret, or `None` for the secret of the account.
    pub cluster_secret_file: Option<PathBuf>,
    /// Path of the data directory.
    pub data_dir: PathBuf,
    /// Whether the network is trusted, so that peers need no credential.
    pub insecure: bool,
    /// Whether remote clients and operators are served while no password is set.
    pub allows_anonymous: bool,
    /// Hash of the configured password of the `default` user.
    pub password: Option<String>,
    /// Whether the `DEBUG` command is enabled.
    pub debug_commands: bool,
    /// Log format.
    pub log: LogFormat,
    /// Audit log destination.
    pub audit: AuditTo,
    /// The OpenTelemetry collector that receives metrics and spans, if any.
    pub otlp: Option<OtlpEndpoint>,
    /// Timeout for writing keys to disk at shutdown.
    pub persist_timeout: Option<Duration>,
    /// Sources of the keys for encryption at rest: the current key, then any previous keys.
    pub persist_keys: Vec<KeySource>,
    /// TLS settings of the client-facing listeners, or `None` if TLS is disabled on all of them.
    pub tls: Option<TlsSettings>,
    /// Problems that do not prevent the node from running. See `cluster/warnings.rs` for how they are reported.
    pub warnings: Vec<String>,
}

/// Smallest memory limit that a node accepts.
pub const MEMORY_BYTES_MIN: u64 = 1 << 20;
const WORKERS_MAX: usize = 256;

/// The contents of `node.yaml`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
struct NodeFile {
    #[serde(rename = "apiVersion")]
    api_version: Option<String>,
    kind: Option<String>,
    name: Option<String>,
    zone: Option<String>,
    bind: Option<String>,
    weight: Option<u32>,
    memory: Option<String>,
    gateway: Option<String>,
    listen: Option<String>,
    control: Option<String>,
    peers: Option<String>,
    memcached: Option<String>,
    sentinel: Option<String>,
    sentinel_password_file: Option<PathBuf>,
    socket: Option<PathBuf>,
    memcached_socket: Option<PathBuf>,
    socket_mode: Option<String>,
    announce: Option<String>,
    #[serde(deserialize_with = "one_or_many")]
    join: Vec<String>,
    token_file: Option<PathBuf>,
    cluster_secret_file: Option<PathBuf>,
    data_dir: Option<PathBuf>,
    workers: Option<usize>,
    insecure: bool,
    allow_anonymous: bool,
    password_file: Option<PathBuf>,
    debug_commands: bool,
    log_format: Option<String>,
    audit: Option<String>,
    otlp_endpoint: Option<String>,
    persist_timeout: Option<String>,
    #[serde(deserialize_with = "one_or_many")]
    persist_key: Vec<String>,
    tls: TlsOptions,
}

impl Config {
    /// Merges the config file with the flags and validates the result. Resolves host names, but binds no ports and
    /// writes no files.
    pub fn load(options: &StartOptions) -> Result<Config, ConfigError> {
        let mut options = options.clone();
        let redis = RedisConfig::load(&mut options)?;
        let file: NodeFile = match &options.file {
            Some(path) => load_yaml(path)?,
            None => NodeFile::default(),
        };
        check_header(&file, options.file.as_deref())?;
        let mut warnings = [options.warnings.clone(), filter::startup_warnings()].concat();

        let name = node_name(options.name.as_ref().or(file.name.as_ref()))?;
        let zone = zone_name(options.zone.as_ref().or(file.zone.as_ref()))?;

        let weight = options.weight.or(file.weight);
        if let Some(weight) = weight.filter(|weight| !(1..=10_000).contains(weight)) {
            return Err(ConfigError::usage(format!("invalid weight {weight}: must be from 1 to 10000")));
        }

        let (memory_bytes, memory_is_default) =
            memory(options.memory.as_deref().or(file.memory.as_deref()), &mut warnings)?;
        let workers = worker_count(options.workers.or(file.workers))?;
        let network = Network::resolve(&options, &file, &name, &mut warnings)?;

        let password =
            options.password_file.clone().or(file.password_file).map(|path| password_in(&path)).transpose()?;

        let log = LogFormat::parse(options.log_format.as_deref().or(file.log_format.as_deref()))?;
        let audit = AuditTo::parse(options.audit.as_deref().or(file.audit.as_deref()))?;
        let otlp = options.otlp_endpoint.as_ref().or(file.otlp_endpoint.as_ref());
        let otlp = otlp.map(|text| OtlpEndpoint::resolve(text, &mut warnings)).transpose()?;

        let persist_timeout = persist_timeout(options.persist_timeout.as_deref().or(file.persist_timeout.as_deref()))?;
        let persist_key = if options.persist_key.is_empty() { &file.persist_key } else { &options.persist_key };
        let persist_keys = persist_key.iter().map(|text| key_source(text)).collect::<Result<_, _>>()?;

        let tls = tls::resolve(&options.tls, file.tls, network.memcached.is_some(), &mut warnings)?;

        Ok(Config {
            name,
            zone,
            weight,
            memory_bytes,
            memory_is_default,
            workers,
            gateway: network.gateway,
            cluster: network.cluster,
            control: network.control,
            peers: network.peers,
            memcached: network.memcached,
            sentinel: network.sentinel,
            sentinel_password: network.sentinel_password,
            sockets: network.sockets,
            socket_mode: network.socket_mode,
            redis,
            announce: network.announce,
            host_names: network.host_names,
            join: network.join,
            token_file: network.token_file,
            cluster_secret_file: network.cluster_secret_file,
            data_dir: network.data_dir,
            insecure: network.insecure,
            allows_anonymous: network.insecure || options.allow_anonymous.unwrap_or(file.allow_anonymous),
            password,
            debug_commands: options.debug_commands.unwrap_or(file.debug_commands),
            log,
            audit,
            otlp,
            persist_timeout,
            persist_keys,
            tls,
            warnings,
        })
    }

    /// Returns whether the node may take part in a cluster whose peer connections are not encrypted yet. On other
    /// machines, only a given secret lets such a cluster secure itself.
    pub fn tolerates_unencrypted_cluster(&self) -> bool {
        self.insecure || self.cluster_secret_file.is_some() || is_loopback(self.peers.ip())
    }
}

/// The listeners of a node and its way into a cluster. The fields are documented on [`Config`].
///
/// The data directory belongs here because the membership stored in it decides where the peer port may listen.
struct Network {
    gateway: SocketAddr,
    cluster: SocketAddr,
    control: SocketAddr,
    peers: SocketAddr,
    memcached: Option<SocketAddr>,
    sentinel: Option<SocketAddr>,
    sentinel_password: Option<String>,
    sockets: Vec<(PathBuf, ListenerKind)>,
    socket_mode: u32,
    announce: Option<String>,
    host_names: Vec<String>,
    join: Vec<String>,
    token_file: Option<PathBuf>,
    cluster_secret_file: Option<PathBuf>,
    data_dir: PathBuf,
    insecure: bool,
}

impl Network {
    /// Merges and validates the network options of the node called `name`.
    fn resolve(
        options: &StartOptions,
        file: &NodeFile,
        name: &str,
        warnings: &mut Vec<String>,
    ) -> Result<Network, ConfigError> {
        let insecure = options.insecure.unwrap_or(file.insecure);
        let bind = options.bind.as_deref().or(file.bind.as_deref()).map(bind_address).transpose()?;
        let resolve = |flag: &str, given: Option<&String>, port: u16, is_guarded: bool| {
            let default = SocketAddr::new(bind.unwrap_or(Ipv4Addr::LOCALHOST.into()), port).to_string();
            resolve_listen_address(flag, given.unwrap_or(&default), &default, is_guarded)
        };
        let gateway = resolve("gateway", options.gateway.as_ref().or(file.gateway.as_ref()), 6379, insecure)?;
        let cluster = resolve("listen", options.listen.as_ref().or(file.listen.as_ref()), 7400, insecure)?;
        let control = resolve("control", options.control.as_ref().or(file.control.as_ref()), 7401, insecure)?;

        let join = if options.join.is_empty() { &file.join } else { &options.join };
        let join: Vec<String> =
            join.iter().map(|text| address("join", text, "127.0.0.1:7402")).collect::<Result<_, _>>()?;
        let token_file = options.token_file.clone().or_else(|| file.token_file.clone());
        if token_file.is_some() && join.is_empty() {
            return Err(ConfigError::usage("--token-file requires --join")
                .hint("specify the cluster to join: dcache node start --join HOST:PORT --token-file FILE"));
        }

        let data_dir = resolve_data_dir(options.data_dir.as_ref().or(file.data_dir.as_ref()), name)?;

        let cluster_secret_file = options.cluster_secret_file.clone().or_else(|| file.cluster_secret_file.clone());
        let cluster_secret_file = cluster_secret_file.map(expand_dir).transpose()?;

        let is_guarded = insecure || cluster_secret_file.is_some() || refuses_remote_peers(&data_dir);
        let peers = resolve("peers", options.peers.as_ref().or(file.peers.as_ref()), 7402, is_guarded)?;
        let memcached = match options.memcached.as_ref().or(file.memcached.as_ref()) {
            Some(address) => Some(resolve("memcached", Some(address), 11211, insecure)?),
            None => None,
        };

        let sentinel = options.sentinel.as_ref().or(file.sentinel.as_ref());
        let sentinel = sentinel.map(|address| resolve("sentinel", Some(address), 26379, insecure)).transpose()?;
        let sentinel_password = options.sentinel_password_file.clone().or_else(|| file.sentinel_password_file.clone());
        let sentinel_password = sentinel_password.map(|path| password_in(&path)).transpose()?;
        if sentinel_password.is_some() && sentinel.is_none() {
            warnings.push("--sentinel-password-file has no effect without --sentinel".into());
        }

        let (sockets, socket_mode) = unix_sockets(
            [
                options.socket.clone().or_else(|| file.socket.clone()),
                options.memcached_socket.clone().or_else(|| file.memcached_socket.clone()),
            ],
            options.socket_mode.clone().or_else(|| file.socket_mode.clone()),
            warnings,
        )?;

        if let Some(bind) = bind
            && [gateway, cluster, control, peers]
                .iter()
                .chain(&memcached)
                .chain(&sentinel)
                .all(|address| address.ip() != bind)
        {
            warnings.push(format!("bind address {bind} has no effect, because every port has a host of its own"));
        }

        let announce = options.announce.as_ref().or(file.announce.as_ref()).map(|host| announced(host)).transpose()?;
        if announce.is_none()
            && let Some(address) = [gateway, cluster, control, peers].iter().find(|a| a.ip().is_unspecified())
        {
            return Err(ConfigError::usage(format!("cannot advertise {address}"))
                .why("other nodes and clients connect to the address that a node advertises")
                .hint("specify a host that they can reach: dcache node start --announce cache-a1.internal"));
        }

        let mut listeners = vec![("gateway", gateway), ("listen", cluster), ("control", control), ("peers", peers)];
        warnings.extend(announce.as_ref().and_then(|host| advertise::unreachable(host, &listeners)));
        listeners.extend(sentinel.map(|address| ("sentinel", address)));
        // The memcached port is not advertised.
        listeners.extend(memcached.map(|address| ("memcached", address)));
        advertise::check_distinct(&listeners)?;

        let given = [
            options.bind.clone().or_else(|| file.bind.clone()),
            options.control.clone().or_else(|| file.control.clone()),
        ];
        let host_names = given.into_iter().chain([announce.clone(), host_name()]).flatten();
        let host_names = host_names.map(|name| name.split(':').next().unwrap_or_default().trim().to_owned()).collect();

        Ok(Network {
            gateway,
            cluster,
            control,
            peers,
            memcached,
            sentinel,
            sentinel_password,
            sockets,
            socket_mode,
            announce,
            host_names,
            join,
            token_file,
            cluster_secret_file,
            data_dir,
            insecure,
        })
    }
}

fn node_name(given: Option<&String>) -> Result<String, ConfigError> {
    let name = given.cloned().unwrap_or_else(default_name);
    if !is_name(&name) {
        return Err(ConfigError::usage(format!("invalid node name {name:?}"))
            .why("a name must have 1 to 64 letters, digits, '-', '_' or '.'")
            .hint("set a valid name: dcache node start --name cache-a1"));
    }
    Ok(name)
}

fn zone_name(given: Option<&String>) -> Result<String, ConfigError> {
    let zone = given.cloned().unwrap_or_default();
    if !zone.is_empty() && !is_name(&zone) {
        return Err(ConfigError::usage(format!("invalid zone {zone:?}"))
            .why("a zone must have 1 to 64 letters, digits, '-', '_' or '.'"));
    }
    Ok(zone)
}

fn worker_count(given: Option<usize>) -> Result<usize, ConfigError> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let workers = given.unwrap_or(cores.min(WORKERS_MAX));
    if !(1..=WORKERS_MAX).contains(&workers) {
        return Err(ConfigError::usage(format!("invalid worker count {workers}: must be from 1 to {WORKERS_MAX}"))
            .hint("omit the option to use one worker per CPU core"));
    }
    Ok(workers)
}

fn resolve_data_dir(given: Option<&PathBuf>, name: &str) -> Result<PathBuf, ConfigError> {
    if let Some(dir) = given {
        return expand_dir(dir.clone());
    }

    let base = xdg::data_dir().ok_or_else(|| {
        ConfigError::usage("cannot determine the default data directory").hint("specify a directory: --data-dir DIR")
    })?;
    Ok(base.join("dcache").join(name))
}

fn persist_timeout(given: Option<&str>) -> Result<Option<Duration>, ConfigError> {
    let Some(text) = given else { return Ok(None) };
    parse_duration_ms(text).map(Duration::from_millis).map(Some).map_err(|why| {
        ConfigError::usage(format!("invalid duration {text:?} for --persist-timeout"))
            .why(why)
            .hint("for example: --persist-timeout 30s")
    })
}

/// Validates the paths of the sockets for Redis and memcached clients, and their permissions.
fn unix_sockets(
    paths: [Option<PathBuf>; 2],
    mode: Option<String>,
    warnings: &mut Vec<String>,
) -> Result<(Vec<(PathBuf, ListenerKind)>, u32), ConfigError> {
    let mut sockets = Vec::new();
    for (path, kind) in paths.into_iter().zip([ListenerKind::Gateway, ListenerKind::Memcached]) {
        sockets.extend(path.map(expand_dir).transpose()?.map(|path| (path, kind)));
    }
    if sockets.is_empty() && mode.is_some() {
        warnings.push("--socket-mode has no effect without --socket or --memcached-socket".into());
    }
    let text = mode.as_deref().unwrap_or("600");
    match u32::from_str_radix(text.trim_start_matches("0o"), 8) {
        Ok(mode @ ..=0o777) => Ok((sockets, mode)),
        _ => Err(ConfigError::usage(format!("invalid socket mode {text:?}"))
            .hint("give octal permissions: --socket-mode 660")),
    }
}

fn check_header(file: &NodeFile, path: Option<&Path>) -> Result<(), ConfigError> {
    let path = path.unwrap_or(Path::new("node.yaml")).display();
    let expect = |what: &str, given: &Option<String>, wanted: &str| match given {
        Some(given) if !given.eq_ignore_ascii_case(wanted) => {
            Err(ConfigError::usage(format!("{path}: {what} is {given:?}, expected {wanted:?}")))
        }
        _ => Ok(()),
    };
    expect("apiVersion", &file.api_version, dcache_protocol::control::API_VERSION)?;
    expect("kind", &file.kind, "Node")
}

fn memory(text: Option<&str>, warnings: &mut Vec<String>) -> Result<(u64, bool), ConfigError> {
    let machine = os::memory_bytes();
    let Some(text) = text else {
        // Use 1 GiB if the machine's memory size is unknown.
        let bytes = machine.map_or(1 << 30, |all| all / 4).max(MEMORY_BYTES_MIN);
        return Ok((bytes, true));
    };

    let bytes = match text.trim().strip_suffix('%') {
        Some(percent) => {
            let percent = percent.trim().parse().ok().filter(|percent: &f64| percent.is_finite());
            let percent = percent.ok_or_else(|| ConfigError::usage(format!("invalid memory limit {text:?}")))?;
            let machine = machine.ok_or_else(|| {
                ConfigError::usage(format!("cannot use memory limit {text:?}: this machine's memory size is unknown"))
                    .hint("specify a size instead: --memory 2GiB")
            })?;
            (machine as f64 * percent / 100.0) as u64
        }
        None => {
            parse_size(text).map_err(|why| ConfigError::usage(format!("invalid memory limit {text:?}")).why(why))?
        }
    };

    if bytes < MEMORY_BYTES_MIN {
        return Err(ConfigError::usage(format!("memory limit {text} is too small"))
            .why(format!("a node needs at least {}", format_size(MEMORY_BYTES_MIN)))
            .hint("for example: --memory 256MiB"));
    }
    if let Some(machine) = machine
        && bytes as f64 > machine as f64 * 0.9
    {
        warnings.push(format!(
            "memory limit {} is {:.0} % of this machine's memory ({}); leave headroom for connections \
                 (suggested: {})",
            text,
            bytes as f64 * 100.0 / machine as f64,
            format_size(machine),
            format_size(machine / 4 * 3)
        ));
    }
    Ok((bytes, false))
}

fn default_name() -> String {
    let text = host_name().or_else(|| std::env::var("HOSTNAME").ok()).unwrap_or_default();
    let name: String =
        text.trim().chars().take(64).map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '-' }).collect();
    if is_name(&name) { name } else { "node".into() }
}

/// Returns `true` if the node can reject remote peers that have no certificate. A member of a multi-node cluster
/// without peer TLS cannot, because it would cut itself off.
fn refuses_remote_peers(data_dir: &Path) -> bool {
    match Identity::peek(data_dir) {
        Ok(Some(state)) if state.cluster.is_some() => {
            are_required(data_dir) || state.known.keys().all(|node| *node == state.id)
        }
        _ => true,
    }
}

/// Resolves a listen address. If `text` omits the host or the port, it is taken from `default`.
fn resolve_listen_address(flag: &str, text: &str, default: &str, is_guarded: bool) -> Result<SocketAddr, ConfigError> {
    let text = address(flag, text, default)?;
    let address = text
        .to_socket_addrs()
        .map_err(|e| ConfigError::usage(format!("cannot resolve {text:?} given for --{flag}")).why(e.to_string()))?
        .next()
        .ok_or_else(|| ConfigError::usage(format!("{text:?} given for --{flag} resolves to no address")))?;
    // Only the peer port needs this check. Remote clients and operators must authenticate, but peers need a certificate
    // only once peer TLS is enabled.
    if flag == "peers" && !is_loopback(address.ip()) && !is_guarded {
        return Err(ConfigError::usage(format!("refusing to listen on {address} (--{flag}) without encryption"))
            .why(
                "the cluster's peer connections are unencrypted, so anyone who can reach this address could \
                 read and modify all data",
            )
            .hint("to listen on this machine only, omit the flag or use 127.0.0.1")
            .hint("to have the cluster encrypt them, give every node the same --cluster-secret-file")
            .hint(format!("on a trusted network: dcache node start --{flag} {text} --insecure")));
    }
    Ok(address)
}

/// Reads a password from a one-line file and returns its hash.
fn password_in(path: &Path) -> Result<String, ConfigError> {
    let path = expand_dir(path.into())?;
    let wrong = |why: String| {
        ConfigError::usage(format!("cannot read a password from {}", path.display()))
            .why(why)
            .hint("put the password on a single line in a file that the node can read: --password-file FILE")
    };
    let file = std::fs::File::open(&path).map_err(|error| wrong(error.to_string()))?;
    let password = password::read(file).map_err(wrong)?;
    Ok(hash_password(password.as_bytes()))
}

fn key_source(text: &str) -> Result<KeySource, ConfigError> {
    let wrong = |why| ConfigError::usage(format!("invalid encryption key source {text:?}")).why(why);
    text.parse().map_err(|why| wrong(why).hint("for example: --persist-key file:/etc/dcache/disk.key"))
}

fn address(flag: &str, text: &str, default: &str) -> Result<String, ConfigError> {
    let (host, port) = default.rsplit_once(':').unwrap_or((default, "0"));
    parse_address(text, host, port.parse().unwrap_or_default()).map_err(|why| {
        ConfigError::usage(format!("invalid address {text:?} for --{flag}"))
            .why(why)
            .hint(format!("for example: --{flag} {default}; port 0 selects any free port"))
    })
}

/// Validates the `--announce` host, and returns it in a form that can be followed by `:port`.
fn announced(text: &str) -> Result<String, ConfigError> {
    let wrong = |why: String| ConfigError::usage(format!("cannot advertise {text:?}")).why(why);
    if let Some((host, port)) = text.trim().rsplit_once(':')
        && !port.is_empty()
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && let Ok(host) = parse_host(host)
        && parse_host(text).is_err()
    {
        return Err(wrong("expected a host without a port, because each listener has its own port".into())
            .hint(format!("specify only the host: --announce {host}")));
    }

    let host = parse_host(text).map_err(|why| {
        wrong(why).hint("specify the host name or IP address that clients and other nodes use to reach this node")
    })?;
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    match address {
        Ok(address) if address.is_unspecified() => {
            Err(wrong("other machines cannot connect to a wildcard address".into())
                .hint("specify a reachable address: --announce 10.0.1.11"))
        }
        _ if host.contains('%') => {
            Err(wrong("an IPv6 zone names a local interface, which has no meaning on other machines".into()))
        }
        _ => Ok(host),
    }
}

/// Resolves the host given for `--bind`.
fn bind_address(text: &str) -> Result<IpAddr, ConfigError> {
    let invalid = |why: String| {
        ConfigError::usage(format!("invalid host {text:?} for --bind"))
            .why(why)
            .hint("give a host without a port: --bind 10.0.1.11")
    };
    let host = parse_host(text).map_err(invalid)?;
    let mut addresses = format!("{host}:0").to_socket_addrs().map_err(|error| invalid(error.to_string()))?;
    addresses.next().map(|address| address.ip()).ok_or_else(|| invalid("it resolves to no address".into()))
}

fn is_loopback(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.to_ipv4_mapped().is_some_and(|ip| ip.is_loopback()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_is_the_default_host_of_every_listener() {
        let bind =
            |host: &str| StartOptions { bind: Some(host.into()), insecure: Some(true), ..StartOptions::default() };
        let addresses =
            |config: Config| [config.gateway, config.cluster, config.control, config.peers].map(|a| a.to_string());
        let some = |text: &str| Some(text.to_owned());
        let options = StartOptions { gateway: some(":6380"), control: some("127.0.0.1"), ..bind("192.0.2.1") };
        let config = Config::load(&options).expect("valid");
        assert_eq!(addresses(config), ["192.0.2.1:6380", "192.0.2.1:7400", "127.0.0.1:7401", "192.0.2.1:7402"]);
        assert_eq!(addresses(Config::load(&bind("::1")).expect("IPv6"))[0], "[::1]:6379");

        let local = || some("127.0.0.1");
        let overridden = StartOptions { gateway: local(), listen: local(), peers: local(), ..options };
        assert!(Config::load(&overridden).expect("valid").warnings[0].contains("has no effect"));
        assert!(Config::load(&bind("0.0.0.0")).expect_err("not advertisable").hints[0].contains("--announce"));
        assert!(Config::load(&bind("192.0.2.1:6379")).expect_err("a port").hints[0].contains("without a port"));
    }

    #[test]
    fn environment_can_turn_off_options_of_the_file() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "insecure: true\ndebug-commands: true\n").expect("written");
        let options = StartOptions { file: Some(file.path().into()), insecure: Some(false), ..StartOptions::default() };
        let config = Config::load(&options).expect("valid");
        assert!(!config.insecure && config.debug_commands);
    }

    #[test]
    fn load_applies_flags_and_rejects_unsafe_addresses() {
        let options = StartOptions { name: Some("n1".into()), memory: Some("64MiB".into()), ..StartOptions::default() };
        let config = Config::load(&options).expect("valid");
        assert_eq!((config.name.as_str(), config.memory_bytes, config.memory_is_default), ("n1", 64 << 20, false));
        assert_eq!(config.gateway.port(), 6379);

        // A new node rejects peers without a credential, so it may listen on any address.
        let dir = tempfile::tempdir().expect("a directory");
        let open = StartOptions {
            peers: Some("192.0.2.1:7402".into()),
            join: vec!["192.0.2.2:7402".into()],
            data_dir: Some(dir.path().into()),
            ..options.clone()
        };
        assert!(!Config::load(&open).expect("valid").tolerates_unencrypted_cluster());

        // A member of an unencrypted cluster would have to accept them.
        let member = r#"{"format": 1, "id": "0000000000000001",
            "cluster": {"clusterId": "0000000000000009", "clusterName": "c"},
            "known": {"0000000000000002": {"gateway": "a:1", "cluster": "a:2", "control": "a:3", "peers": "a:4"}}}"#;
        std::fs::write(dir.path().join("node.json"), member).expect("written");
        let error = Config::load(&open).expect_err("not loopback");
        assert!(error.hints.iter().any(|h| h.contains("--cluster-secret-file")), "{error:?}");
        assert!(Config::load(&StartOptions { cluster_secret_file: Some("secret".into()), ..open.clone() }).is_ok());
        assert!(Config::load(&StartOptions { insecure: Some(true), ..open }).is_ok());

        let unspecified = StartOptions { listen: Some("0.0.0.0:7400".into()), insecure: Some(true), ..options.clone() };
        assert!(Config::load(&unspecified).expect_err("needs announce").hints[0].contains("--announce"));
        assert!(Config::load(&StartOptions { memory: Some("lots".into()), ..options.clone() }).is_err());
        let error = Config::load(&StartOptions { name: Some("a b".into()), ..options.clone() }).expect_err("a space");
        assert!(error.why.is_some_and(|why| why.contains("1 to 64 letters, digits")));
        assert!(Config::load(&StartOptions { gateway: Some("a:b".into()), ..options }).is_err());
    }

    #[test]
    fn announce_must_be_a_usable_host() {
        let load = |host: &str| Config::load(&StartOptions { announce: Some(host.into()), ..StartOptions::default() });
        let announced = |host: &str| load(host).map(|config| config.announce.unwrap_or_default());
        assert_eq!(announced("cache-a1.internal").as_deref(), Ok("cache-a1.internal"));
        assert_eq!(announced("::1").as_deref(), Ok("[::1]"));
        assert_eq!(announced("[2001:db8::1]").as_deref(), Ok("[2001:db8::1]"));
        for wrong in ["", "cache a1", "cache-a1:7000", "[::1]:7000", "0.0.0.0", "::", "http://a", "fe80::1%eth0"] {
            let error = load(wrong).expect_err(wrong);
            assert!(error.usage && error.why.is_some(), "{wrong}: {error:?}");
        }
        assert_eq!(load("cache-a1:7000").expect_err("a port").hints, ["specify only the host: --announce cache-a1"]);
    }

    #[test]
    fn leading_tilde_expands_to_home_directory() {
        let home = dirs::home_dir().expect("a home");
        assert_eq!(expand_dir("~/x/y".into()), Ok(home.join("x/y")));
        assert_eq!(expand_dir("~".into()), Ok(home));
        assert_eq!(expand_dir("data/~x".into()), Ok("data/~x".into()));
        for wrong in ["~other/x", "$HOME/x", "", " /x"] {
            assert!(expand_dir(wrong.into()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn listen_address_may_omit_host() {
        let gateway = |text: &str| {
            let options = StartOptions { gateway: Some(text.into()), insecure: Some(true), ..StartOptions::default() };
            Config::load(&options).map(|config| config.gateway.to_string())
        };
        for text in ["7000", ":7000", "127.0.0.1:7000"] {
            assert_eq!(gateway(text).as_deref(), Ok("127.0.0.1:7000"), "{text}");
        }
        assert_eq!(gateway("[::1]:7000").as_deref(), Ok("[::1]:7000"));
    }
}
