//! The scratch node: a standalone node embedded in this one, which is empty between requests.
//!
//! A cross-node request runs on it with the fetched values, and so produces the same reply as on any single node.

use super::{ComputedWrites, DumpedValue, Fetched, FetchedKey, VALUE};
use crate::command::{Command, InternalFlags, sort, written_keys};
use crate::gateway::serve;
use crate::node::{Config, Node, ScratchNode};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::resp::parse::{Args, Limits};
use dcache_protocol::resp::reply::Version;
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_protocol::{Eviction, NodeRecord, NodeState};
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The scratch node may use an additional 1/8 of the node's memory limit, clamped to `MEMORY_BYTES`.
const MEMORY_SHARE: u64 = 8;
const MEMORY_BYTES: std::ops::RangeInclusive<u64> = (16 << 20)..=(256 << 20);

/// Maximum number of keys that a request may read through patterns.
const KEYS_MAX: usize = 100_000;

/// The result of running a request on the scratch node.
pub(super) enum ScratchOutcome {
    /// The request also reads these keys, which must be fetched first.
    Wants(BTreeSet<Vec<u8>>),
    Computed(ComputedWrites),
}

impl ScratchNode {
    pub(super) fn of(node: &Node) -> ScratchNode {
        let memory_bytes = (node.config.memory_bytes / MEMORY_SHARE).clamp(*MEMORY_BYTES.start(), *MEMORY_BYTES.end());
        let config = Config { workers: 1, memory_bytes, clients_max: 0, ..node.config.clone() };
        let view = node.view();
        let record = view.metadata.nodes.values().next().expect("the cluster has at least one node");
        let me = NodeRecord { id: config.id, incarnation: config.incarnation, state: NodeState::Up, ..record.clone() };
        let mut metadata = Metadata::standalone(me);
        // Reject values that do not fit, because evicting an input would change the result.
        metadata.namespaces.values_mut().for_each(|namespace| namespace.eviction = Eviction::None);
        ScratchNode(Mutex::new(Box::new(Node::new(config, metadata.into()))))
    }

    pub(super) fn run(
        &self,
        command: &'static Command,
        args: Args<'_>,
        request: &[u8],
        version: Version,
        fetched: &Fetched,
    ) -> Result<ScratchOutcome, WireError> {
        let scratch = self.0.lock();
        let scratch = Cleared(&scratch);
        for known @ FetchedKey { key, .. } in &fetched.keys {
            let Some((payload, expires_at)) = known.held() else { continue };
            let expires_at = expires_at.max(0).to_string();
            let reply = scratch.request(&[b"RESTORE", key, expires_at.as_bytes(), &payload, b"ABSTTL"]);
            if reply.starts_with(b"-") {
                let why = String::from_utf8_lossy(&reply[1..]).trim_end().to_string();
                return Err(WireError::Other(format!(
                    "{why} (this command gathers values from several nodes on one node)"
                )));
            }
        }
        if command.internal_flags.has(InternalFlags::BY_PATTERN) && !fetched.is_complete {
            let elements =
                match parse_value(&scratch.request(&[b"SORT_RO", &args[1], b"BY", b"nosort"]), &Limits::default()) {
                    Ok(Some((Value::Array(elements), _))) => elements,
                    // The key has the wrong type. The request itself will report that.
                    _ => Vec::new(),
                };
            let elements: Vec<Vec<u8>> = elements
                .into_iter()
                .filter_map(|value| if let Value::Bulk(bytes) = value { Some(bytes) } else { None })
                .collect();
            let mut wanted = sort::referenced_keys(args, &elements);
            wanted.retain(|key| fetched.keys.iter().all(|known| known.key != *key));
            if wanted.len() > KEYS_MAX {
                let text = format!(
                    "ERR the patterns refer to {} keys across nodes; at most {KEYS_MAX} can be fetched",
                    wanted.len()
                );
                return Err(WireError::Other(text));
            }
            if !wanted.is_empty() {
                return Ok(ScratchOutcome::Wants(wanted));
            }
        }
        let reply = scratch.request_as(request, version);
        // A tag dump without a colon holds only an invalidation time and no tags.
        let tags = fetched.keys.iter().find_map(FetchedKey::tag_dump).filter(|dump| dump.contains(&b':'));
        let mut changes = Vec::new();
        if command.is_write() && !reply.starts_with(b"-") {
            let written: BTreeSet<&[u8]> = written_keys(command, args).collect();
            for key in written {
                let known = fetched.keys.iter().find(|known| known.key == key);
                let mut after = FetchedKey::new(key, VALUE);
                after.replies = after.requests().map(|argv| scratch.request(&argv)).collect();
                let after = after.held();
                // The destination must get the source's tags even if its value is unchanged.
                let is_retagged = tags.is_some() && after.is_some() && reply != b":0\r\n";
                if is_retagged || known.and_then(FetchedKey::held) != after {
                    changes.push((key.to_vec(), after));
                }
            }
        }
        // Writes run last to first, so deletions run last. An interrupted `RENAME` then leaves both keys instead of
        // neither.
        changes.sort_by_key(|(_, held)| held.is_some());
        let writes = changes.into_iter().map(|(key, held)| write_of(key, held, tags.as_deref())).collect();
        Ok(ScratchOutcome::Computed(ComputedWrites { reply: Some(reply), writes }))
    }
}

/// Returns the `RESTORE` or `DEL` request that sets `key` to `held`.
fn write_of(key: Vec<u8>, held: DumpedValue, tag_dump: Option<&[u8]>) -> Vec<Vec<u8>> {
    let Some((payload, expires_at)) = held else { return vec!["DEL".into(), key] };
    let expires_at = expires_at.max(0).to_string();
    let mut args = vec!["RESTORE".into(), key, expires_at.into(), payload, "REPLACE".into(), "ABSTTL".into()];
    args.extend(tag_dump.into_iter().flat_map(|dump| ["TAGDUMP".into(), dump.to_vec()]));
    args
}

/// Guard for the scratch node that empties it on drop.
struct Cleared<'a>(&'a Node);

impl Cleared<'_> {
    fn request(&self, args: &[&[u8]]) -> Vec<u8> {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        self.request_as(&request, Version::Resp2)
    }

    fn request_as(&self, request: &[u8], version: Version) -> Vec<u8> {
        let mut reply = Vec::new();
        let header = DataHeader::new(0, version.number());
        serve(self.0, &self.0.view(), 0, header, request, &mut reply, &mut Vec::new());
        reply
    }
}

impl Drop for Cleared<'_> {
    fn drop(&mut self) {
        self.request(&[b"FLUSHALL"]);
        for stripe in 0..self.0.engine().stripes() {
            while !self.0.engine().free_step(stripe) {}
        }
    }
}
