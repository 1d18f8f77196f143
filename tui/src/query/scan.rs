//! Lists keys in small `SCAN` steps with pauses between them, so that other clients hardly notice.

use super::{KeyRef, Preview, QueryResult, call, check_key_names, connect, describe, preview, scanned, text};
use crate::cluster::Cluster;
use dcache_client::Data;
use dcache_protocol::NamespaceSpec;
use dcache_protocol::namespace::namespace_of;
use std::time::Duration;
use tokio::time::Instant;

pub const KEYS_PER_PAGE: usize = 100;

/// Number of keys that one step visits.
const STEP_KEYS: &[u8] = b"250";

/// Minimum pause between steps.
const STEP_PAUSE: Duration = Duration::from_millis(10);

/// Time after which a search returns the keys that it has found so far.
const PARTIAL_AFTER: Duration = Duration::from_millis(100);

/// The keys to list.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScanFilter {
    pub database: u16,
    /// A glob pattern. If empty, all keys match.
    pub pattern: Vec<u8>,
    /// A namespace's name, and all namespaces, which are needed to classify a key.
    pub namespace: Option<(String, Vec<NamespaceSpec>)>,
}

/// A key and its attributes. An attribute is `None` if the user may not read it.
#[derive(Clone, Debug)]
pub struct ListedKey {
    pub key: KeyRef,
    pub kind: Option<String>,
    /// The reply of `PTTL`.
    pub ttl_ms: Option<i64>,
    pub bytes: Option<i64>,
    pub preview: Option<Preview>,
}

impl ScanFilter {
    pub fn glob(&self) -> &[u8] {
        if self.pattern.is_empty() { b"*" } else { &self.pattern }
    }
}

pub async fn keys(cluster: &Cluster, filter: &ScanFilter, cursor: String, count: usize) -> Result<QueryResult, String> {
    check_key_names(cluster).await?;
    let mut data = connect(cluster, filter.database).await?;
    let is_inside = |key: &Vec<u8>| {
        filter.namespace.as_ref().is_none_or(|(name, specs)| namespace_of(specs, filter.database, key) == name)
    };

    // The first result comes early. Later ones are rarer, because each needs a connection.
    let deadline = Instant::now() + PARTIAL_AFTER * if cursor.is_empty() { 1 } else { 10 };
    let mut names = Vec::new();
    let mut next = Some(if cursor.is_empty() { "0".into() } else { cursor });
    while let Some(cursor) = &next {
        let reply =
            call(&mut data, &[b"SCAN", cursor.as_bytes(), b"MATCH", filter.glob(), b"COUNT", STEP_KEYS]).await?;
        let found;
        (found, next) = scanned(&reply)?;
        names.extend(found.into_iter().filter(is_inside));

        if names.len() >= count || Instant::now() >= deadline {
            break;
        }
        tokio::time::sleep(STEP_PAUSE).await;
    }

    let mut keys = attributes(&mut data, filter.database, &names).await?;
    preview::read(&mut data, &mut keys).await?;
    Ok(QueryResult::Keys(keys, next))
}

/// Reads the type, TTL and size of each key.
pub async fn attributes(data: &mut Data, database: u16, names: &[Vec<u8>]) -> Result<Vec<ListedKey>, String> {
    let mut requests: Vec<Vec<&[u8]>> = Vec::new();
    for name in names {
        requests.extend([vec![&b"TYPE"[..], name], vec![b"PTTL", name], vec![b"MEMORY", b"USAGE", name]]);
    }
    let replies = data.pipeline(&requests).await.map_err(describe)?;
    let keys = names.iter().zip(replies.as_chunks::<3>().0).map(|(name, replies)| ListedKey {
        key: KeyRef { database, name: name.clone() },
        kind: super::checked(replies[0].clone()).ok().map(|kind| text(&kind)),
        ttl_ms: replies[1].as_integer(),
        bytes: replies[2].as_integer(),
        preview: None,
    });
    Ok(keys.collect())
}
