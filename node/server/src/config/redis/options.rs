//! Derives a node's options from its Redis configuration. Flags and environment variables take precedence.

use super::{RECORD_FILE, RedisConfig, Verdict, node_memory_for};
use crate::config::data_dir::Identity;
use crate::config::{StartOptions, bind_address};
use dcache_base::error::ConfigError;
use dcache_base::paths::check_writable;
use dcache_core::maxmemory::UNLIMITED_PERCENT;
use dcache_node_io::sys::{os, process, sockets};
use dcache_protocol::Persist;
use std::fs::DirEntry;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A further address for Redis clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtraGateway {
    /// The address to listen on.
    pub address: SocketAddr,
    /// Whether the node starts even if this machine lacks the address.
    pub is_optional: bool,
    /// Whether this is the `tls-port`.
    pub requires_tls: bool,
}

impl RedisConfig {
    pub(super) fn fill_in(&mut self, options: &mut StartOptions) -> Result<(), ConfigError> {
        self.set(&mut options.zone, "availability-zone", Some(self.value("availability-zone").into()));
        self.set(&mut options.socket, "unixsocket", self.path("unixsocket"));
        let mode = self.values.get("unixsocketperm").filter(|mode| *mode != "0" && options.socket.is_some()).cloned();
        self.set(&mut options.socket_mode, "unixsocketperm", mode);
        self.socket_follows_umask = options.socket_mode.is_none() && self.path("unixsocket").is_some();

        let format = if self.value("log-format") == "json" { "json" } else { "text" };
        self.set(&mut options.log_format, "log-format", Some(format.into()));
        self.set(
            &mut options.debug_commands,
            "enable-debug-command",
            Some(self.value("enable-debug-command") == "yes"),
        );

        if options.memory.is_none() {
            let limited = self.maxmemory().map(|bytes| node_memory_for(bytes).to_string());
            options.memory = Some(limited.unwrap_or_else(|| format!("{UNLIMITED_PERCENT}%")));
            self.memory_ceiling_bytes = os::memory_bytes();
        }

        self.keepalive = self.value("tcp-keepalive").parse().ok().map(Duration::from_secs);
        if std::env::var_os("DCACHE_LOG").is_some() {
            self.overridden("loglevel");
        }

        if options.data_dir.is_none() {
            options.data_dir = Some(self.data_dir(options)?);
        }
        self.fill_in_tls(options)?;
        self.fill_in_ports(options)
    }

    fn set<T>(&mut self, option: &mut Option<T>, name: &str, value: Option<T>) {
        match option {
            Some(_) => self.overridden(name),
            None => *option = value,
        }
    }

    fn overridden(&mut self, name: &str) {
        self.values.remove(name);
        if let Some(verdict) = self.report.get_mut(name) {
            *verdict = Verdict::NotNeeded("a flag or an environment variable overrides it".into());
        }
    }

    fn port(&self, name: &str) -> Option<u16> {
        self.value(name).parse().ok().filter(|port| *port != 0)
    }

    fn fill_in_tls(&mut self, StartOptions { tls, .. }: &mut StartOptions) -> Result<(), ConfigError> {
        if self.port("tls-port").is_none() {
            return Ok(());
        }
        self.set(&mut tls.cert, "tls-cert-file", self.path("tls-cert-file"));
        self.set(&mut tls.key, "tls-key-file", self.path("tls-key-file"));
        let clients = match self.value("tls-auth-clients") {
            "no" => "off",
            "optional" => "optional",
            _ => "required",
        };
        self.set(&mut tls.ca, "tls-ca-cert-file", self.path("tls-ca-cert-file").filter(|_| clients != "off"));
        self.set(&mut tls.client_certificates, "tls-auth-clients", Some(clients.into()));
        tls.ca_dir = self.path("tls-ca-cert-dir").filter(|_| clients != "off");

        let versions = self.value("tls-protocols").to_ascii_lowercase();
        tls.refuses_tls12 = !versions.is_empty() && !versions.contains("tlsv1.2");

        if tls.cert.is_none() || tls.key.is_none() {
            return Err(ConfigError::usage("tls-port requires tls-cert-file and tls-key-file"));
        }
        tls.mode.get_or_insert(if self.port("port").is_some() { "optional" } else { "required" }.into());
        Ok(())
    }

    fn fill_in_ports(&mut self, options: &mut StartOptions) -> Result<(), ConfigError> {
        let hosts = match &options.bind {
            Some(host) => {
                self.overridden("bind");
                vec![(bind_address(host)?, false)]
            }
            None => self.hosts()?,
        };

        let mut gateways = Vec::new();
        for (name, requires_tls) in [("port", false), ("tls-port", true)] {
            if options.gateway.is_some() && !requires_tls {
                self.overridden(name);
            }
            for (port, &(host, is_optional)) in self.port(name).into_iter().cycle().zip(&hosts) {
                gateways.push(ExtraGateway { address: (host, port).into(), is_optional, requires_tls });
            }
        }

        let is_standalone = options.join.is_empty() && options.peers.is_none() && options.bind.is_none();
        let others = [
            ("listen", &mut options.listen, 7400),
            ("control", &mut options.control, 7401),
            ("peers", &mut options.peers, 7402),
        ];
        for (flag, option, default) in others.into_iter().filter(|other| other.1.is_none()) {
            self.movable_ports.push(flag);
            *option = gateways.iter().any(|gateway| gateway.address.port() == default).then(|| ":0".into());
        }

        match (&options.gateway, gateways.is_empty()) {
            (Some(_), true) => self.overridden("bind"),
            (Some(_), false) => {}
            (None, true) if options.socket.is_none() => {
                return Err(
                    ConfigError::usage("the configuration listens nowhere").hint("set port, tls-port or unixsocket")
                );
            }
            (None, true) => {
                let text = "Redis clients cannot use TCP. The control API listens on loopback, and needs a credential";
                self.report.insert("port".into(), Verdict::Differs(text.into()));
                self.is_tcp_off = true;
            }
            (None, false) => {
                let address = gateways.remove(0).address;
                // Only the CLI on this machine uses the advertised addresses of a standalone node.
                if address.ip().is_unspecified() && is_standalone && options.sentinel.is_none() {
                    options.announce.get_or_insert(Ipv4Addr::LOCALHOST.to_string());
                }
                options.gateway = Some(address.to_string());
            }
        }
        self.extra_gateways = gateways;
        Ok(())
    }

    /// Returns the hosts of `bind`, each with whether it is optional. The first is the best one to advertise.
    fn hosts(&self) -> Result<Vec<(IpAddr, bool)>, ConfigError> {
        let mut hosts = Vec::new();
        for word in self.value("bind").split_ascii_whitespace() {
            let host = match word.trim_start_matches('-') {
                "*" => Ipv4Addr::UNSPECIFIED.into(),
                "::*" => Ipv6Addr::UNSPECIFIED.into(),
                host => bind_address(host)?,
            };
            if hosts.iter().all(|(known, _)| *known != host) {
                hosts.push((host, word.starts_with('-')));
            }
        }
        let is_missing = |host: IpAddr| !sockets::is_address_free((host, 0).into());
        hosts.sort_by_key(|&(host, is_optional)| (is_optional && is_missing(host), host.is_ipv6()));
        Ok(hosts)
    }

    /// Chooses a data directory in `dir`, which several servers may share.
    fn data_dir(&mut self, options: &StartOptions) -> Result<PathBuf, ConfigError> {
        let dir = PathBuf::from(self.value("dir"));
        let stem = |name| Path::new(self.value(name)).file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let port =
            self.port("port").or(self.port("tls-port")).map_or_else(|| stem("unixsocket"), |port| port.to_string());
        let prefix = format!("dcache-{}@", stem("dbfilename"));
        let own = dir.join(format!("{prefix}{port}"));
        if own.exists() || !options.join.is_empty() {
            return Ok(own);
        }

        if self.persist() != Persist::Off {
            // In Redis, the keys follow the append-only file, or else `dbfilename`, when other directives change.
            let has_own_keys = |entry: &DirEntry| {
                let name = entry.file_name().to_string_lossy().into_owned();
                let has_same_port = name.starts_with("dcache-") && name.ends_with(&format!("@{port}"));

                match self.log_name().zip(recorded_log_name(&entry.path())) {
                    Some((own, recorded)) => own == recorded && (has_same_port || name.starts_with(&prefix)),
                    None => name.starts_with(&prefix),
                }
            };

            let siblings = std::fs::read_dir(&dir).into_iter().flatten().flatten();
            let named = siblings.filter(has_own_keys);
            return Ok(named.map(|entry| entry.path()).filter(|path| is_unused(path)).min().unwrap_or(own));
        }

        // Redis writes no file without persistence, so its containers often have a read-only file system.
        let spare = [std::env::temp_dir(), "/dev/shm".into()].into_iter().find(|dir| check_writable(dir).is_ok());
        let Some(spare) = spare.filter(|_| check_writable(&own).is_err()) else { return Ok(own) };
        let number = process::random_u64().map_err(|error| ConfigError::failed(error.to_string()))?;
        self.is_data_dir_temporary = true;
        Ok(spare.join(format!("dcache-{number:016x}")))
    }
}

/// Returns the name of the append-only file with which the node of `dir` last started, if any.
fn recorded_log_name(dir: &Path) -> Option<String> {
    let record: serde_json::Value = serde_json::from_slice(&std::fs::read(dir.join(RECORD_FILE)).ok()?).ok()?;
    Some(record["logName"].as_str()?.into())
}

/// Returns whether `dir` has the persisted keys of a standalone node that is not running.
fn is_unused(dir: &Path) -> bool {
    let state = Identity::peek(dir).ok().flatten().filter(|state| state.cluster.is_none());
    let has_files = || dcache_storage::directory::peek(dir).has_state;

    state.and_then(|state| state.standalone).is_some_and(|metadata| metadata.persists() || has_files())
        && std::fs::File::open(dir.join("lock")).is_ok_and(|lock| lock.try_lock().is_ok())
}
