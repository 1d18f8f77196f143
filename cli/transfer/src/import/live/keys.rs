//! Finds the keys of a replicated command.
//!
//! The key positions come from the source's `COMMAND` table, so they are known even for commands that dcache lacks.

use super::connections::{ClusterClient, SourceClient};
use crate::import::commands::SourceWrite;
use crate::import::deadlines::key_id;
use dcache_app::error::Result;
use dcache_client::Value;
use dcache_protocol::resp::value::owned_args;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// A key, with its database number on the source.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SourceKey {
    pub database: u64,
    pub name: Vec<u8>,
}

impl SourceKey {
    /// Returns the key's [`key_id`].
    pub fn id(&self) -> u64 {
        key_id(self.database, &self.name)
    }
}

/// The positions of a command's keys. A negative `last` counts from the end.
#[derive(Clone, Copy, Debug)]
struct Positions {
    first: usize,
    last: i64,
    step: usize,
}

/// The commands whose keys are at fixed positions. The keys of any other command are found with `COMMAND GETKEYS`.
pub struct KeyTable {
    fixed: HashMap<String, Positions>,
    /// Whether the source refuses `COMMAND`, so that the cluster's table is used instead.
    uses_cluster: bool,
}

impl KeyTable {
    pub async fn load(source: &mut SourceClient, cluster: &mut ClusterClient<'_>) -> Result<KeyTable> {
        let mut table = source.call(&["COMMAND"]).await?;
        let probe = source.call(&["COMMAND", "GETKEYS", "GET", "dcache"]).await?;
        let uses_cluster = table.as_slice().is_none() || probe.as_slice().is_none();
        if uses_cluster {
            table = cluster.pipeline(&[owned_args(&[b"COMMAND"])]).await?.pop().unwrap_or(Value::Null);
        }
        let fixed = table.as_slice().unwrap_or_default().iter().filter_map(fixed_positions).collect();
        Ok(KeyTable { fixed, uses_cluster })
    }

    /// Returns the keys of each command.
    pub async fn keys_of(
        &self,
        commands: &[SourceWrite],
        source: &mut SourceClient,
        cluster: &mut ClusterClient<'_>,
    ) -> Result<Vec<Vec<SourceKey>>> {
        let unknown = commands.iter().filter(|command| self.by_position(command).is_none());
        let request = |command: &SourceWrite| [owned_args(&[b"COMMAND", b"GETKEYS"]), command.args.clone()].concat();
        let requests: Vec<_> = unknown.map(request).collect();
        let replies = match (requests.is_empty(), self.uses_cluster) {
            (true, _) => Vec::new(),
            (_, true) => cluster.pipeline(&requests).await?,
            (_, false) => source.pipeline(&requests).await?,
        };

        let mut replies = replies.iter();
        let keys_of = |command: &SourceWrite| {
            // A command without keys gets an error reply.
            let names = self.by_position(command).unwrap_or_else(|| strings(replies.next().unwrap_or(&Value::Null)));
            let mut keys: Vec<_> =
                names.into_iter().map(|name| SourceKey { database: command.database, name }).collect();
            keys.extend(command.key_in_other_database().map(|(database, name)| SourceKey { database, name }));
            keys
        };
        Ok(commands.iter().map(keys_of).collect())
    }

    fn by_position(&self, command: &SourceWrite) -> Option<Vec<Vec<u8>>> {
        if command.is_message() {
            return Some(Vec::new());
        }
        let Positions { first, last, step } = *self.fixed.get(&command.name)?;
        let last = usize::try_from(if last < 0 { command.args.len() as i64 + last } else { last }).ok()?;
        Some(command.args.get(first..=last)?.iter().step_by(step).cloned().collect())
    }
}

/// Returns the strings in an array reply, or an empty list for any other reply.
pub fn strings(reply: &Value) -> Vec<Vec<u8>> {
    reply.as_slice().unwrap_or_default().iter().filter_map(|item| item.as_bytes().map(<[u8]>::to_vec)).collect()
}

/// Returns the name and key positions in an entry of the `COMMAND` table, unless the positions vary.
fn fixed_positions(entry: &Value) -> Option<(String, Positions)> {
    let [name, _arity, flags, first, last, step, ..] = entry.as_slice()? else { return None };
    let positive = |value: &Value| usize::try_from(value.as_integer()?).ok().filter(|number| *number > 0);
    let positions = Positions { first: positive(first)?, last: last.as_integer()?, step: positive(step)? };
    let is_fixed = !strings(flags).iter().any(|flag| flag == b"movablekeys");
    is_fixed.then_some((String::from_utf8_lossy(name.as_bytes()?).to_ascii_uppercase(), positions))
}
