//! Finds the keys that a change of placement would lose.

use crate::command::data::scan::ScanWalk;
use dcache_app::App;
use dcache_app::error::Result;
use dcache_app::gateway::{GatewayClient, glob_of_prefix};
use dcache_protocol::namespace::{DATABASES, Match};
use dcache_protocol::text::counted;
use dcache_protocol::{NamespaceSpec, Placement};

/// Returns a warning if the change would lose keys. Pinning or unpinning makes the existing keys unreachable.
pub async fn lost_keys(
    app: &App,
    before: Option<&NamespaceSpec>,
    after: Option<&NamespaceSpec>,
) -> Result<Option<String>> {
    let before = pinned(before);
    let after = pinned(after);

    let mut lost = Vec::new();
    for keys in before.iter().chain(&after).filter(|_| before != after) {
        let mut gateway = GatewayClient::open(app, None).await?;
        let (count, place) = match keys {
            Match::Database(number) => (select(&mut gateway, *number).await?, format!("in database {number}")),
            Match::Prefix(prefix) => (count_prefix(&mut gateway, prefix).await?, format!("with the prefix {prefix:?}")),
        };
        if count > 0 {
            lost.push(format!(
                "{} {place} would be LOST, because pinning or unpinning changes where keys are stored.",
                counted(count, "key")
            ));
        }
    }

    Ok((!lost.is_empty()).then(|| lost.join(" ")))
}

/// Returns the keys that `spec` pins, if any.
fn pinned(spec: Option<&NamespaceSpec>) -> Option<Match> {
    let spec = spec.filter(|spec| spec.placement == Placement::Pinned)?;
    Some(spec.matches.clone().unwrap_or(Match::Database(0)))
}

/// Selects a database and returns its number of keys.
async fn select(gateway: &mut GatewayClient, number: u16) -> Result<i64> {
    gateway.call(&[&b"SELECT"[..], number.to_string().as_bytes()]).await?;
    Ok(gateway.call(&[b"DBSIZE"]).await?.as_integer().unwrap_or(0))
}

/// Counts the keys with a prefix in all databases.
async fn count_prefix(gateway: &mut GatewayClient, prefix: &str) -> Result<i64> {
    let mut count = 0;
    for number in 0..DATABASES {
        if select(gateway, number).await? > 0 {
            let mut walk = ScanWalk::new(gateway, Some(&glob_of_prefix(prefix.as_bytes())), 0, u64::MAX);
            while let Some(keys) = walk.next(gateway).await? {
                count += keys.len() as i64;
            }
        }
    }
    Ok(count)
}
