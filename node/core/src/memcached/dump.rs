//! Key listings for memcached's `lru_crawler metadump` and `stats cachedump`.
//!
//! A node lists only the keys that it serves, so a tool that queries every node sees each key once. The scan runs in
//! steps, and other clients are served in between.

use crate::node::Node;
use dcache_protocol::Slot;
use dcache_protocol::error::WireError;
use dcache_protocol::text::escape_word;
use dcache_state::access::permissions::Permissions;
use dcache_state::view::View;
use std::fmt::Write;

/// Number of entries to scan per step.
const STEP: usize = 256;

/// Maximum size of the output of `stats cachedump` in bytes, as in memcached.
const CACHED_BYTES_MAX: usize = 2 << 20;

/// The state of a client's key listing.
#[derive(Debug)]
pub(crate) struct Dump {
    cursor: u64,
    kind: DumpKind,
}

#[derive(Debug)]
enum DumpKind {
    /// `lru_crawler metadump`: one line of `name=value` pairs per key.
    Meta,
    /// `stats cachedump`: lines of the form `ITEM key [size b; expiry s]`. The fields are the remaining item and byte
    /// budgets.
    Cached { items: usize, bytes: usize },
}

/// An entry to include in the listing.
struct DumpedEntry {
    key: Vec<u8>,
    slot: u16,
    value_bytes: usize,
    expires_at_ms: Option<u64>,
}

impl Dump {
    pub fn meta() -> Dump {
        Dump { cursor: 0, kind: DumpKind::Meta }
    }

    /// Starts a `stats cachedump` of at most `items` items. If `items` is 0, only the byte limit applies.
    pub fn cached(items: usize) -> Dump {
        let items = if items == 0 { usize::MAX } else { items };
        Dump { cursor: 0, kind: DumpKind::Cached { items, bytes: CACHED_BYTES_MAX } }
    }

    /// Appends the next batch of lines. Returns `false` once the listing is complete. `restricted` is the client's
    /// user, if that user is restricted to some namespaces.
    pub fn step(&mut self, node: &Node, view: &View, restricted: Option<&Permissions>, out: &mut Vec<u8>) -> bool {
        if node.hides_tagged() {
            out.extend_from_slice(super::error_line(&WireError::NoLease).as_bytes());
            return false;
        }

        let now_ms = node.unix_ms();
        let mut found = Vec::new();
        let is_served = |slot| Slot::new(slot).is_some_and(|slot| view.is_mine(slot));
        self.cursor = node.engine().scan_slots(&is_served, None, self.cursor, STEP, now_ms, &mut |entry| {
            let is_item = entry.database == 0 && entry.value.kind() == dcache_engine::Kind::String;
            if is_item {
                let key = entry.key.to_vec();
                let value_bytes = entry.value.bytes() as usize;
                found.push(DumpedEntry { key, slot: entry.slot, value_bytes, expires_at_ms: entry.expires_at_ms });
            }
        });
        if let Some(user) = restricted {
            found.retain(|entry| user.sees_namespace(&view.namespace(view.namespace_of(0, &entry.key)).name));
        }
        let is_whole = found.iter().all(|entry| self.show(node, entry, now_ms, out));
        let is_continuation = is_whole && self.cursor != 0;
        if !is_continuation {
            out.extend_from_slice(b"END\r\n");
        }
        is_continuation
    }

    /// Appends the line for one entry. Returns `false`, without appending, if the item or byte limit has been reached.
    fn show(&mut self, node: &Node, entry: &DumpedEntry, now_ms: u64, out: &mut Vec<u8>) -> bool {
        let expires_at = entry.expires_at_ms.map(|at| at / 1000);
        let DumpKind::Cached { items, bytes } = &mut self.kind else {
            show_meta(node, entry, now_ms, out);
            return true;
        };
        let line =
            format!("ITEM {} [{} b; {} s]\r\n", escape_word(&entry.key), entry.value_bytes, expires_at.unwrap_or(0));
        let length = line.len();
        if *items == 0 || *bytes < length {
            return false;
        }
        *items -= 1;
        *bytes -= length;
        out.extend_from_slice(line.as_bytes());
        true
    }
}

fn show_meta(node: &Node, entry: &DumpedEntry, now_ms: u64, out: &mut Vec<u8>) {
    let mut guard = node.engine().lock(entry.slot);
    let Some(there) = guard.peek_held(0, &entry.key, now_ms) else { return };
    let idle_ms = there.idle_ms(now_ms);
    let is_used = there.frequency() > 0;
    let bytes = there.charged_bytes();
    let id = there.tags().item().unwrap_or_default().id;
    drop(guard);

    let expires_at = entry.expires_at_ms.map_or("-1".into(), |at| (at / 1000).to_string());
    let line = format!(
        "key={} exp={expires_at} la={} cas={} fetch={} cls=1 size={bytes}\n",
        encoded(&entry.key),
        now_ms.saturating_sub(idle_ms) / 1000,
        id,
        if is_used { "yes" } else { "no" },
    );
    out.extend_from_slice(line.as_bytes());
}

/// Percent-encodes a key, so that it cannot break the line format.
fn encoded(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    for byte in key {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => text.push(char::from(*byte)),
            byte => write!(text, "%{byte:02X}").expect("writing to a String cannot fail"),
        }
    }
    text
}
