//! Finds the keys that a change of placement or of the pin rules would lose.

use crate::command::data::scan::ScanWalk;
use dcache_app::App;
use dcache_app::error::Result;
use dcache_app::gateway::{GatewayClient, glob_of_prefix};
use dcache_client::Control;
use dcache_protocol::namespace::{DATABASES, Match, PinPattern, Pins};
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
            Match::Prefix(prefix) => {
                (count_prefix(&mut gateway, prefix, |_, _| true).await?, format!("with the prefix {prefix:?}"))
            }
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

/// Returns a warning if replacing the pin rules `before` with `after` would lose keys. Only a key whose slot changes is
/// lost, so keys with a hash tag and keys of pinned namespaces do not count.
pub async fn keys_lost_to_rules(
    app: &App,
    control: &Control,
    before: &[String],
    after: &[String],
) -> Result<Option<String>> {
    let specs: Vec<NamespaceSpec> = control.namespaces().await?.into_iter().map(|namespace| namespace.spec).collect();
    let pinned_databases: Vec<Match> = specs.iter().filter_map(|spec| pinned(Some(spec))).collect();
    let pins = Pins::new(specs.iter().filter_map(NamespaceSpec::pinned_prefix));
    let old = pins.clone().with_rules(before);
    let new = pins.with_rules(after);

    let is_lost = |database: u16, key: &[u8]| {
        !pinned_databases.contains(&Match::Database(database))
            && old.slot_in(database, key) != new.slot_in(database, key)
    };

    let mut gateway = GatewayClient::open(app, None).await?;
    let mut count = 0;
    for prefix in changed_prefixes(before, after) {
        count += count_prefix(&mut gateway, &prefix, is_lost).await?;
    }

    let keys = counted(count, "key");
    Ok((count > 0).then(|| format!("{keys} would be LOST, because pin rules determine where keys are stored.")))
}

/// Returns prefixes that cover every key which an added or removed rule matches. No key has more than one of them.
fn changed_prefixes(before: &[String], after: &[String]) -> Vec<String> {
    let changed = before.iter().chain(after).filter(|pattern| before.contains(pattern) != after.contains(pattern));
    let patterns = changed.filter_map(|pattern| pattern.parse::<PinPattern>().ok());

    let mut prefixes: Vec<String> = patterns.map(|pattern| pattern.prefix().into()).collect();
    prefixes.sort();
    prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter.as_str()));
    prefixes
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

/// Counts the keys with a prefix in all databases. `is_counted` receives each key with its database.
async fn count_prefix(
    gateway: &mut GatewayClient,
    prefix: &str,
    is_counted: impl Fn(u16, &[u8]) -> bool,
) -> Result<i64> {
    let mut count = 0;
    for number in 0..DATABASES {
        if select(gateway, number).await? > 0 {
            let mut walk = ScanWalk::new(gateway, Some(&glob_of_prefix(prefix.as_bytes())), 0, u64::MAX);
            while let Some(keys) = walk.next(gateway).await? {
                count += keys.iter().filter(|key| is_counted(number, key)).count() as i64;
            }
        }
    }
    Ok(count)
}
