//! Reads that the open view needs apart from polls: pages of keys and values, traces, connections and commands.
//!
//! The state names one query at a time. The event loop runs it, and drops it when the state names another, so a late
//! result never reaches the wrong view. Each query has its own connection with the user's login, so ACL rules apply.
//! Results are not recorded.

mod key;
mod preview;
mod scan;

pub use key::{Content, KeyPage};
pub use preview::Preview;
pub use scan::{KEYS_PER_PAGE, ListedKey, ScanFilter};

use crate::cluster::Cluster;
use dcache_client::{Data, Value};
use dcache_protocol::trace::{TraceFilter, TracedRequests};

/// The name of the dashboard's connections in `CLIENT LIST` and the slow log.
const CLIENT_NAME: &str = "dcache-top";

/// A key in a numbered database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRef {
    pub database: u16,
    pub name: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    /// Up to about `count` more keys. An empty cursor stands for the start.
    Scan {
        filter: ScanFilter,
        cursor: String,
        count: usize,
    },
    /// A page of a key's value. If `is_reported`, the key came from a usage report and its database is unknown.
    Key {
        key: KeyRef,
        is_reported: bool,
        cursor: String,
    },
    Trace {
        id: u64,
        filter: TraceFilter,
    },
    Connections,
    /// A command that changes nothing.
    Command {
        database: u16,
        args: Vec<Vec<u8>>,
    },
}

#[derive(Clone, Debug)]
pub enum QueryResult {
    /// The keys found, and the cursor to continue from.
    Keys(Vec<ListedKey>, Option<String>),
    Key(Box<KeyPage>),
    Trace(TracedRequests),
    /// The text of `CLIENT LIST`.
    Connections(String),
    Reply(Value),
}

pub async fn run(cluster: Cluster, query: Query) -> Result<QueryResult, String> {
    Ok(match query {
        Query::Scan { filter, cursor, count } => scan::keys(&cluster, &filter, cursor, count).await?,
        Query::Key { key, is_reported, cursor } => {
            QueryResult::Key(Box::new(key::read(&cluster, key, is_reported, &cursor).await?))
        }
        Query::Trace { id, filter } => QueryResult::Trace(cluster.control.traced(id, &filter).await.map_err(describe)?),
        Query::Connections => {
            QueryResult::Connections(text(&call(&mut connect(&cluster, 0).await?, &[b"CLIENT", b"LIST"]).await?))
        }
        Query::Command { database, args } => {
            QueryResult::Reply(checked(connect(&cluster, database).await?.call(&args).await.map_err(describe)?)?)
        }
    })
}

/// Connects to a gateway and selects `database`.
pub async fn connect(cluster: &Cluster, database: u16) -> Result<Data, String> {
    let mut data = (cluster.connect)().await?;
    // Viewing a key should not protect it from eviction. ACL rules may deny both commands, which is harmless.
    data.pipeline(&[vec!["CLIENT", "SETNAME", CLIENT_NAME], vec!["CLIENT", "NO-TOUCH", "ON"]])
        .await
        .map_err(describe)?;
    if database != 0 {
        select(&mut data, database).await?;
    }
    Ok(data)
}

/// Fails if the cluster masks key names.
async fn check_key_names(cluster: &Cluster) -> Result<(), String> {
    let settings = cluster.control.settings().await.map_err(describe)?;
    match settings.items.iter().any(|setting| setting.name == "key-names" && setting.value != "plain") {
        true => Err("this cluster masks key names (key-names=groups); open a key that you know with :key NAME".into()),
        false => Ok(()),
    }
}

async fn select(data: &mut Data, database: u16) -> Result<Value, String> {
    call(data, &[b"SELECT", database.to_string().as_bytes()]).await
}

async fn call(data: &mut Data, args: &[&[u8]]) -> Result<Value, String> {
    checked(data.call(args).await.map_err(describe)?)
}

/// Converts an error reply to `Err`.
pub fn checked(reply: Value) -> Result<Value, String> {
    if let Value::Error(why) = reply { Err(why) } else { Ok(reply) }
}

fn describe(error: dcache_client::Error) -> String {
    error.of_read().to_string()
}

fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.as_bytes().unwrap_or_default()).into()
}

fn strings(value: &Value) -> Vec<Vec<u8>> {
    value.as_slice().unwrap_or_default().iter().filter_map(Value::as_bytes).map(Vec::from).collect()
}

/// Splits the reply of a `SCAN` command into its elements and, unless the scan is complete, the next cursor.
fn scanned(reply: &Value) -> Result<(Vec<Vec<u8>>, Option<String>), String> {
    let Some([cursor, elements]) = reply.as_slice() else { return Err("unexpected reply to SCAN".into()) };
    Ok((strings(elements), Some(text(cursor)).filter(|cursor| cursor != "0")))
}
