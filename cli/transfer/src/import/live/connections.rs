//! The live import's request connections to the source and to the cluster. Both reconnect after a failure.

use super::address::SourceServer;
use super::channel::SourceIdentity;
use crate::import::{GONE_MAX, POLL_INTERVAL};
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::GatewayClient;
use dcache_client::{Data, Value};
use dcache_protocol::resp::value::owned_args;
use std::time::{Duration, Instant};

/// Delay before a request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The error codes with which a server refuses a request only for the moment.
pub const TEMPORARY_ERRORS: [&str; 6] = ["LOADING", "BUSY", "TRYAGAIN", "CLUSTERDOWN", "MASTERDOWN", "NOMASTERLINK"];

/// Returns the first word of an error reply.
pub fn error_code(text: &str) -> &str {
    text.split(' ').next().unwrap_or_default()
}

/// Returns the value of the field `name` in an `INFO` reply.
pub fn field<'a>(info: &'a Value, name: &str) -> Option<&'a str> {
    let mut lines = info.as_bytes()?.split(|byte| *byte == b'\n');
    let value = lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"))?;
    std::str::from_utf8(value.trim_ascii()).ok()
}

/// Returns the replication offset in a reply to `INFO replication`.
pub fn offset_in(info: &Value) -> Option<u64> {
    field(info, "master_repl_offset")?.parse().ok()
}

fn is_outage(error: &CliError) -> bool {
    matches!(error.exit, Exit::Unreachable | Exit::Timeout)
}

/// A connection to the source, for requests that can safely be repeated.
pub struct SourceClient {
    pub server: SourceServer,
    pub timeout: Duration,
    /// Whether the source is a node of a Redis Cluster.
    pub is_cluster: bool,
    /// Whether the source has `PEXPIRETIME`, which Redis 7 added.
    pub has_expiry_times: bool,
    data: Option<Data>,
}

impl SourceClient {
    /// Connects to the source. Unlike later requests, fails at once if it is unreachable.
    pub async fn connect(server: SourceServer, timeout: Duration) -> Result<SourceClient> {
        server.connect(timeout).await?;
        // Dumping a large value can take much longer than an ordinary request.
        let timeout = timeout.max(GONE_MAX);
        let mut source = SourceClient { server, timeout, is_cluster: false, has_expiry_times: false, data: None };
        source.is_cluster = field(&source.call(&["INFO", "cluster"]).await?, "cluster_enabled") == Some("1");
        let probe = source.call(&["PEXPIRETIME", "dcache"]).await?;
        source.has_expiry_times = !matches!(probe, Value::Error(text) if error_code(&text) == "ERR");
        if source.is_cluster {
            source.disconnect();
        }
        Ok(source)
    }

    pub fn disconnect(&mut self) {
        self.data = None;
    }

    /// Sends one request. An error reply is returned as a value.
    pub async fn call(&mut self, args: &[&str]) -> Result<Value> {
        let request = args.iter().map(|arg| arg.as_bytes().to_vec()).collect();
        Ok(self.pipeline(&[request]).await?.pop().unwrap_or(Value::Null))
    }

    /// Sends one request. An error reply is returned as an error that names the source.
    pub async fn expect(&mut self, args: &[&str]) -> Result<Value> {
        match self.call(args).await? {
            Value::Error(text) => Err(self.server.refused(args[0], &text)),
            reply => Ok(reply),
        }
    }

    /// Sends `requests`, and repeats them for up to a minute while the source is unavailable.
    pub async fn pipeline(&mut self, requests: &[Vec<Vec<u8>>]) -> Result<Vec<Value>> {
        let since = Instant::now();
        loop {
            match self.attempt(requests).await {
                Err(error) if is_outage(&error) && since.elapsed() < GONE_MAX => self.disconnect(),
                result => return result,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the values by which `--switch` finds the imports of a server.
    pub async fn identity(&mut self) -> Result<SourceIdentity> {
        let own = |info: &Value, name| field(info, name).map(String::from);
        Ok(SourceIdentity {
            run_id: own(&self.call(&["INFO", "server"]).await?, "run_id"),
            replication_id: own(&self.call(&["INFO", "replication"]).await?, "master_replid"),
            name: self.server.name.clone(),
        })
    }

    async fn attempt(&mut self, requests: &[Vec<Vec<u8>>]) -> Result<Vec<Value>> {
        let server = &self.server;
        let data = match &mut self.data {
            Some(data) => data,
            none => {
                let mut data = server.connect(self.timeout).await?;
                if self.is_cluster {
                    // Without this, a replica redirects every read to its primary.
                    data.call(&["READONLY"]).await.map_err(|error| server.away(&error.of_read()))?;
                }
                none.insert(data)
            }
        };

        let replies = data.pipeline(requests).await.map_err(|error| server.away(&error.of_read()))?;
        for (request, reply) in requests.iter().zip(&replies) {
            if let Value::Error(text) = reply
                && (request[0] == b"SELECT" || TEMPORARY_ERRORS.contains(&error_code(text)))
            {
                return Err(server.refused(&String::from_utf8_lossy(&request[0]), text));
            }
        }
        Ok(replies)
    }
}

/// A connection to one of the cluster's gateways.
pub struct ClusterClient<'a> {
    app: &'a App,
    gateway: Option<GatewayClient>,
    /// The number of times that the connection was given up. Its state, such as tracking, is lost each time.
    pub losses: u64,
}

impl<'a> ClusterClient<'a> {
    /// Connects to the cluster. Unlike later requests, fails at once if it is unreachable.
    pub async fn connect(app: &'a App) -> Result<ClusterClient<'a>> {
        Ok(ClusterClient { app, gateway: Some(GatewayClient::open(app, None).await?), losses: 0 })
    }

    pub fn disconnect(&mut self) {
        self.gateway = None;
        self.losses += 1;
    }

    /// Returns the connection. If it was lost, tries to reconnect for up to a minute.
    pub async fn gateway(&mut self) -> Result<&mut GatewayClient> {
        let gateway = self.take().await?;
        Ok(self.gateway.insert(gateway))
    }

    /// Like `gateway`, but gives the connection away. The next request opens a new one.
    pub async fn take(&mut self) -> Result<GatewayClient> {
        if let Some(gateway) = self.gateway.take() {
            return Ok(gateway);
        }
        let since = Instant::now();
        loop {
            match GatewayClient::open(self.app, None).await {
                Err(_) if since.elapsed() < GONE_MAX => tokio::time::sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Sends `requests` once. Returns `None` if the connection failed, so that their outcome is unknown.
    pub async fn attempt(&mut self, requests: &[Vec<Vec<u8>>]) -> Result<Option<Vec<Value>>> {
        let replies = match self.gateway().await?.pipeline(requests).await {
            Ok(replies) => replies,
            Err(error) if is_outage(&error) => {
                self.disconnect();
                self.app.out.status(&format!("{}; retrying for {} s", error.message, GONE_MAX.as_secs()));
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        // After a failed `SELECT`, the other requests have run in the wrong database.
        match requests.iter().zip(&replies).find(|pair| pair.0[0] == b"SELECT" && matches!(pair.1, Value::Error(_))) {
            Some((_, Value::Error(text))) => Err(CliError::from_reply(text)),
            _ => Ok(Some(replies)),
        }
    }

    /// Sends idempotent `requests`, and repeats them until none of them times out or finds a node unreachable.
    pub async fn pipeline(&mut self, requests: &[Vec<Vec<u8>>]) -> Result<Vec<Value>> {
        let is_unserved = |reply: &Value| matches!(reply, Value::Error(text) if is_outage(&CliError::from_reply(text)));
        loop {
            match self.attempt(requests).await? {
                Some(replies) if !replies.iter().any(is_unserved) => return Ok(replies),
                _ => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Returns the number of keys that the cluster has evicted, or `None` if the user may not read it.
    pub async fn evictions(&mut self) -> Result<Option<u64>> {
        let replies = self.pipeline(&[owned_args(&[b"INFO", b"stats"])]).await?;
        Ok(replies.first().and_then(|info| field(info, "evicted_keys")?.parse().ok()))
    }
}
