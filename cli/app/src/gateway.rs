//! The connection that data commands use: a client of a gateway port, which serves keys for the whole cluster.
//!
//! The client connects to the gateway of the node that responds to the control API. If that fails, it tries the other
//! nodes in turn. Nothing is cached between runs. With `--namespace`, it also checks which keys belong to the
//! namespace.

use super::App;
use crate::auth::login::spoken;
use crate::error::{CliError, Result};
use crate::exit::Exit;
use crate::output::show_bytes;
use dcache_client::{Control, Data, Error as ClientError, Tls, Value};
use dcache_protocol::NamespaceSpec;
use dcache_protocol::control::NodeIdentity;
pub use dcache_protocol::glob::glob_of_prefix;
pub use dcache_protocol::namespace::namespace_of;
use dcache_protocol::namespace::{DATABASES, Match};
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::{Duration, Instant};

/// Maximum number of requests in one pipelined batch.
pub const BATCH: usize = 1000;

/// Timeout for a node in this process, which cannot become unreachable.
const OWN_NODE_TIMEOUT: Duration = Duration::from_secs(600);

/// A connection to a gateway, with the control API client that was used to find it.
pub struct GatewayClient {
    data: Data,
    /// The control API client for the same cluster.
    control: Option<Control>,
    tls: Option<Tls>,
    /// The user name and password for `AUTH`.
    login: Option<(String, String)>,
    app: App,
    /// With `--namespace`, the selected name and all namespace specs, which are needed to classify keys.
    namespace: Option<(String, Vec<NamespaceSpec>)>,
    database: u16,
}

/// A request to the control API.
///
/// The body of an `async fn` is compiled in each crate that polls it. Boxing keeps the HTTP client and the JSON
/// decoders out of `dcache-transfer`, which is optimised.
type ControlRequest<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

impl GatewayClient {
    /// Connects to a gateway and logs in. With a namespace, selects its database.
    pub fn open<'a>(app: &'a App, namespace: Option<&'a str>) -> ControlRequest<'a, Result<GatewayClient>> {
        Box::pin(GatewayClient::connect_and_log_in(app, namespace))
    }

    /// Returns the settings for more connections like this one, to the gateways of all reachable nodes.
    pub fn gateways(&self) -> ControlRequest<'_, Gateways> {
        Box::pin(self.find_gateways())
    }

    /// Returns the number of partitions.
    pub fn partitions(&self) -> ControlRequest<'_, Result<u16>> {
        Box::pin(async { Ok(self.control()?.partitions().await?.primary.len() as u16) })
    }

    /// Returns the identity of the node that responds to the control API.
    pub fn node(&self) -> ControlRequest<'_, Result<NodeIdentity>> {
        Box::pin(async { Ok(self.control()?.node().await?) })
    }

    /// Returns the settings of all namespaces.
    pub fn namespaces(&self) -> ControlRequest<'_, Result<Vec<NamespaceSpec>>> {
        Box::pin(async { Ok(self.control()?.namespaces().await?.into_iter().map(|status| status.spec).collect()) })
    }

    /// Wraps a connection to a node in this process, which needs no login and offers no control API.
    pub fn over(app: &App, socket: std::os::unix::net::UnixStream) -> Result<GatewayClient> {
        let data = Data::over(socket, OWN_NODE_TIMEOUT)
            .map_err(|error| CliError::failed("cannot use the socket").why(error))?;
        Ok(GatewayClient {
            data,
            control: None,
            tls: None,
            login: None,
            app: app.clone(),
            namespace: None,
            database: 0,
        })
    }

    /// Opens a plain, logged-in connection through `control`, which may know more nodes than the context names.
    pub async fn bare_connection(app: &App, control: Control) -> Result<Data> {
        let (mut data, _) = connect(app, &control).await?;
        if let Some(login) = app.target()?.logins.find_for_data()? {
            log_in(&mut data, Some(&spoken(&control, login).await?)).await?;
        }
        Ok(data)
    }

    /// Returns the control API client of the same cluster.
    pub fn control(&self) -> Result<&Control> {
        self.control.as_ref().ok_or_else(|| CliError::failed("the control API is not available on this connection"))
    }

    async fn connect_and_log_in(app: &App, namespace: Option<&str>) -> Result<GatewayClient> {
        let control = app.control()?;
        let login = app.target()?.logins.find_for_data()?;
        let (mut data, tls) = connect(app, &control).await?;
        let login = match login {
            Some(login) => Some(spoken(&control, login).await?),
            None => None,
        };
        log_in(&mut data, login.as_ref()).await?;
        let mut gateway =
            GatewayClient { data, control: Some(control), tls, login, app: app.clone(), namespace: None, database: 0 };
        if let Some(name) = namespace {
            let specs = gateway.namespaces().await?;
            gateway.enter(name, specs).await?;
        }
        Ok(gateway)
    }

    /// Selects the namespace `name` among all `specs`.
    pub async fn enter(&mut self, name: &str, specs: Vec<NamespaceSpec>) -> Result<()> {
        let Some(spec) = specs.iter().find(|spec| spec.name == name) else {
            return Err(CliError::no_such("namespace", name, specs.iter().map(|spec| spec.name.as_str())));
        };
        if let Some(Match::Database(number)) = spec.matches {
            self.call(&[&b"SELECT"[..], number.to_string().as_bytes()]).await?;
            self.database = number;
        }
        self.namespace = Some((name.into(), specs));
        Ok(())
    }

    /// Selects the database of `--db`, if there is one. It must be able to contain keys of the selected namespace.
    pub async fn select(&mut self, database: Option<u16>) -> Result<()> {
        let Some(number) = database else { return Ok(()) };
        if !self.databases().contains(&number) {
            return Err(CliError::usage(format!("--db is {number}, but the namespace is database {}", self.database)));
        }
        if number != self.database {
            self.call(&["SELECT", &number.to_string()]).await?;
            self.database = number;
        }
        Ok(())
    }

    /// Returns the underlying connection, for commands that block or stream.
    pub fn connection(&mut self) -> &mut Data {
        &mut self.data
    }

    async fn find_gateways(&self) -> Gateways {
        let own = self.data.address().to_string();
        let mut addresses = vec![own.clone()];
        match async { Ok::<_, CliError>(self.control()?.cluster().await?) }.await {
            Ok(cluster) => {
                let nodes = cluster.nodes.into_iter().filter(|node| node.reachable);
                addresses.extend(
                    nodes
                        .map(|node| node.addresses.gateway)
                        .filter(|address| *address != own && !address.ends_with(":0")),
                );
            }
            Err(error) => self
                .app
                .out
                .status(&format!("using only {own}, because the other nodes cannot be listed: {}", error.message)),
        }

        Gateways {
            addresses,
            tls: self.tls.clone(),
            login: self.login.clone(),
            database: self.database,
            timeout: self.data.timeout(),
        }
    }

    /// Returns the number of the selected database.
    pub fn database(&self) -> u16 {
        self.database
    }

    /// Returns whether `key` is in the selected namespace. Always `true` if no namespace is selected.
    pub fn is_inside(&self, key: &[u8]) -> bool {
        self.is_inside_of(self.database, key)
    }

    /// Returns the key prefix of the selected namespace, if it has one.
    pub fn prefix(&self) -> Option<&str> {
        let (name, specs) = self.namespace.as_ref()?;
        match &specs.iter().find(|spec| spec.name == *name)?.matches {
            Some(Match::Prefix(prefix)) => Some(prefix),
            _ => None,
        }
    }

    /// Returns whether `key` in `database` is in the selected namespace. Always `true` if no namespace is selected.
    pub fn is_inside_of(&self, database: u16, key: &[u8]) -> bool {
        self.namespace.as_ref().is_none_or(|(name, specs)| namespace_of(specs, database, key) == name)
    }

    /// Returns the databases that can contain keys of the selected namespace, or all databases if none is selected.
    pub fn databases(&self) -> Vec<u16> {
        let spec = self.namespace.as_ref().and_then(|(name, specs)| specs.iter().find(|spec| spec.name == *name));
        match spec.and_then(|spec| spec.matches.as_ref()) {
            Some(Match::Database(number)) => vec![*number],
            _ => (0..DATABASES).collect(),
        }
    }

    /// Checks that `key` is in the selected namespace. If it is not, the error names the namespace that it belongs to.
    pub fn check_inside(&self, key: &[u8]) -> Result<()> {
        if self.is_inside(key) {
            return Ok(());
        }
        let (name, specs) = self.namespace.as_ref().map_or(("", &[][..]), |(name, specs)| (name, specs.as_slice()));
        let actual = namespace_of(specs, self.database, key);
        let error = CliError::usage(format!("key {} is not in namespace {name}", show_bytes(key)))
            .why(format!("it belongs to namespace {actual}"));
        Err(match self.prefix() {
            Some(prefix) => error.hint(format!("keys in {name} start with {prefix}")),
            None => error,
        })
    }

    /// Sends one command and returns its reply. An error reply is returned as `Err`.
    pub async fn call<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Result<Value> {
        let begun = Instant::now();
        let result = self.data.call(args).await;
        self.trace(args.first(), 1, begun);
        checked(result.map_err(|error| if are_reads(&[args]) { error.of_read() } else { error })?)
    }

    /// Sends commands in pipelined batches and returns their replies. Error replies are returned as values.
    pub async fn pipeline<A: AsRef<[u8]>>(&mut self, requests: &[Vec<A>]) -> Result<Vec<Value>> {
        let mut values = Vec::with_capacity(requests.len());
        for batch in requests.chunks(BATCH) {
            let begun = Instant::now();
            let result = self.data.pipeline(batch).await;
            self.trace(batch[0].first(), batch.len(), begun);
            values.extend(result.map_err(|error| if are_reads(requests) { error.of_read() } else { error })?);
        }
        Ok(values)
    }

    fn trace<A: AsRef<[u8]>>(&self, name: Option<&A>, count: usize, begun: Instant) {
        if self.app.out.verbose > 0 {
            let name = name.map(|name| show_bytes(name.as_ref())).unwrap_or_default();
            let times = if count > 1 { format!(" ({count} requests)") } else { String::new() };
            let ms = begun.elapsed().as_secs_f64() * 1000.0;
            self.app.out.trace(&format!("RESP {name}{times} at {}: {ms:.1} ms", self.data.address()));
        }
    }
}

/// The gateway addresses of a cluster, with the settings for connecting to them.
#[derive(Clone, Debug)]
pub struct Gateways {
    /// The gateway addresses, starting with that of the original connection.
    pub addresses: Vec<String>,
    tls: Option<Tls>,
    login: Option<(String, String)>,
    database: u16,
    timeout: Duration,
}

impl Gateways {
    /// Connects to gateway `number`, modulo the number of gateways, or to the next one that is reachable.
    pub async fn connect(&self, number: usize) -> Result<Data> {
        let mut addresses = self.addresses.clone();
        addresses.rotate_left(number % self.addresses.len().max(1));
        let mut data = Data::connect_by(&addresses, self.timeout, self.tls.as_ref()).await?;
        log_in(&mut data, self.login.as_ref()).await?;
        if self.database != 0 {
            checked(data.call(&["SELECT", &self.database.to_string()]).await.map_err(ClientError::of_read)?)?;
        }
        Ok(data)
    }
}

async fn log_in(data: &mut Data, login: Option<&(String, String)>) -> Result<()> {
    if let Some((user, password)) = login {
        checked(data.call(&["AUTH", user, password]).await.map_err(ClientError::of_read)?)?;
    }
    Ok(())
}

/// The commands that the CLI sends and that change nothing.
const READS: [&[u8]; 15] = [
    b"GET", b"EXISTS", b"PTTL", b"SCAN", b"SELECT", b"MEMORY", b"TYPE", b"STRLEN", b"DBSIZE", b"DUMP", b"HSCAN",
    b"SSCAN", b"LRANGE", b"ZRANGE", b"XRANGE",
];

/// Returns `true` if none of `requests` changes anything, so that the outcome of a failure is known.
fn are_reads<A: AsRef<[u8]>>(requests: &[impl AsRef<[A]>]) -> bool {
    requests.iter().all(|args| match args.as_ref() {
        [name, subcommand, ..] if name.as_ref() == b"FUNCTION" => matches!(subcommand.as_ref(), b"LIST" | b"DUMP"),
        [name, ..] => READS.contains(&name.as_ref()),
        [] => true,
    })
}

/// Connects to the gateway of the node that responds to `control`, falling back to the other reachable nodes.
async fn connect(app: &App, control: &Control) -> Result<(Data, Option<Tls>)> {
    let node = control.node().await?;
    let timeout = control.timeout();
    if node.addresses.gateway.ends_with(":0") {
        let socket = local_socket(control, node.socket)?;
        return Ok((Data::connect(&[socket], timeout).await?, None));
    }

    let tls = app.target()?.trust.gateway(control, &node)?;
    let first = node.addresses.gateway;

    let data = match Data::connect_by(std::slice::from_ref(&first), timeout, tls.as_ref()).await {
        Err(ClientError::Unreachable { tried }) => {
            let nodes = control.cluster().await?.nodes;
            let addresses = nodes.into_iter().filter(|node| node.reachable).map(|node| node.addresses.gateway);
            let others: Vec<String> = addresses.filter(|gateway| *gateway != first).collect();
            match Data::connect_by(&others, timeout, tls.as_ref()).await {
                Err(ClientError::Unreachable { tried: more }) => {
                    let all = tried.into_iter().chain(more).collect();
                    Err(ClientError::Unreachable { tried: all })
                }
                other => other,
            }
        }
        other => other,
    };

    Ok((data?, tls))
}

/// Returns the Unix socket of a node without a gateway port. On another machine, that path could be another server's.
fn local_socket(control: &Control, socket: Option<String>) -> Result<String> {
    let endpoint = control.endpoint();
    let address = endpoint.rsplit('/').next().unwrap_or_default();
    let is_loopback = address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
    let is_local = is_loopback || address.starts_with("localhost:");

    socket.filter(|_| is_local).ok_or_else(|| {
        CliError::new(Exit::Unreachable, format!("the node at {endpoint} serves keys only on a Unix socket"))
            .hint("run this command on the node's machine, with a loopback address as --endpoint")
    })
}

/// Converts an error reply to `Err`, and returns any other value unchanged.
pub fn checked(value: Value) -> Result<Value> {
    match value {
        Value::Error(text) => Err(CliError::from_reply(&text)),
        value => Ok(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_write_makes_a_pipeline_a_write() {
        assert!(are_reads(&[["SELECT", "1"], ["FUNCTION", "LIST"]]));
        assert!(!are_reads(&[["SELECT", "1"], ["DEL", "key"]]));
        assert!(!are_reads(&[["FUNCTION", "LOAD", "code"]]));
    }

    #[test]
    fn namespace_lookup_prefers_longest_prefix_then_database() {
        let spec =
            |name: &str, matches| NamespaceSpec { name: name.into(), matches, ..NamespaceSpec::default_namespace() };
        let specs = [
            spec("default", None),
            spec("user", Some(Match::Prefix("user:".into()))),
            spec("admin", Some(Match::Prefix("user:admin:".into()))),
            spec("three", Some(Match::Database(3))),
        ];
        assert_eq!(namespace_of(&specs, 0, b"user:1"), "user");
        assert_eq!(namespace_of(&specs, 0, b"user:admin:1"), "admin");
        assert_eq!(namespace_of(&specs, 3, b"x"), "three");
        assert_eq!(namespace_of(&specs, 3, b"user:1"), "user");
        assert_eq!(namespace_of(&specs, 0, b"x"), "default");
    }
}
