//! Cluster-wide `SCAN`: visits the slots in ascending order, each on its current primary.
//!
//! The [`Cursor`] names a slot and no node, so it is valid on every gateway and after any change of primary. One *step*
//! asks one node for a *run*, a range of consecutive slots that it owns. If the run ends before the page is full, the
//! scan continues with the next run. A small keyspace is therefore returned in one reply, however it is distributed.
//!
//! A node that finishes a run also reports its next slot with keys, and the page skips its runs up to there. A page
//! thus takes at most one step per node, plus one per run with keys, even if ownership is fragmented.

use super::coroutine::Peers;
use super::everywhere::may_retry;
use super::merge::{malformed, read_length};
use super::{RETRY_INTERVAL, explain};
use crate::round::compose::encoded;
use dcache_keyspace::number::parse_integer;
use dcache_keyspace::scan::{COUNT_DEFAULT, COUNT_MAX, Cursor};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::skip_value;
use dcache_protocol::{Epoch, NodeId, SLOTS, Slot};
use dcache_state::view::{View, ViewNode};
use std::collections::BTreeMap;

/// A page of results that is being collected.
#[derive(Debug)]
struct Page {
    /// The cursor that follows the keys found so far.
    cursor: u64,
    wanted: usize,
    found: usize,
    /// Encoded keys.
    keys: Vec<u8>,
    /// Number of further steps allowed. Bounds the work if few keys match.
    steps_left: usize,
    /// For each node that has finished a run, its next slot with keys. Valid for the slots that it owns in `epoch`.
    empty_until: BTreeMap<NodeId, u16>,
    epoch: Epoch,
}

/// A request for the keys of one node.
#[derive(Clone, Copy, Debug)]
struct Step {
    owner: NodeId,
    /// The cursor to send to the node.
    start: u64,
    /// The end of the run, which covers the slots below it.
    end_slot: u16,
}

impl Step {
    /// Returns the cursor that follows the run, which is 0 at the end of the scan.
    fn cursor_after(self) -> u64 {
        Cursor::at(self.end_slot).encode()
    }

    /// Calls `encode` with the client's arguments and the step's cursor.
    fn with_request<T>(self, args: Args<'_>, encode: impl FnOnce(&[&[u8]]) -> T) -> T {
        let start = self.start.to_string();
        let mut argv: Vec<&[u8]> = args.iter().collect();

        argv[1] = start.as_bytes();
        encode(&argv)
    }
}

/// Collects one page for a request that holds every slot. `run` sends a step to its node, and returns the reply.
pub(crate) fn scan_held(
    view: &View,
    args: Args<'_>,
    version: Version,
    mut run: impl FnMut(Vec<u8>) -> Result<Vec<u8>, WireError>,
) -> Result<Vec<u8>, WireError> {
    let mut page = Page::new(view, args)?;

    while let Some(step) = page.next_run(view) {
        let reply = run(step.with_request(args, encoded))?;
        if reply.starts_with(b"-") {
            return Ok(reply);
        }
        if page.add(step, &reply)? {
            return Ok(page.encode(page.cursor, version));
        }
    }
    Ok(page.encode(0, version))
}

/// Collects one page.
pub(super) async fn scan(peers: &Peers, args: Args<'_>) -> Result<Vec<u8>, WireError> {
    let mut page = Page::new(&peers.view(), args)?;

    loop {
        let view = peers.view();
        let origin = peers.origin();
        let version = origin.context.version;
        let Some(step) = page.next_run(&view) else { return Ok(page.encode(0, version)) };

        let owner = view.node(step.owner).expect("the step was planned with this view");
        if !view.is_reachable(owner) || owner.is_waited_for {
            return if page.found == 0 {
                Err(unreached(&view, owner, step))
            } else {
                Ok(page.encode(page.cursor, version))
            };
        }

        let sub_request = step.with_request(args, |argv| origin.slot_sub_request(&view, step.owner, argv));
        match peers.ask_owners(vec![sub_request]).await.remove(0) {
            Ok(error) if error.starts_with(b"-") => return Ok(error),
            Ok(reply) if page.add(step, &reply)? => return Ok(page.encode(page.cursor, version)),
            Ok(_) => {}
            Err(error) if may_retry(peers, error, true) => peers.sleep(RETRY_INTERVAL).await,
            Err(error) => return Err(explain(&view, Some(step.owner), error, false)),
        }
    }
}

impl Page {
    fn new(view: &View, args: Args<'_>) -> Result<Page, WireError> {
        let cursor =
            std::str::from_utf8(args.get(1).unwrap_or_default()).ok().and_then(|text| text.parse::<u64>().ok());
        let cursor = cursor.ok_or(WireError::InvalidCursor)?;

        let nodes = view.nodes().len().max(1);
        let count = (0..args.len()).rfind(|at| args[*at].eq_ignore_ascii_case(b"count"));
        let count = count.and_then(|at| parse_integer(args.get(at + 1)?));
        let wanted = count.map_or(COUNT_DEFAULT, |count| usize::try_from(count).unwrap_or(1)).min(COUNT_MAX * nodes);

        let steps_left = nodes + wanted;
        Ok(Page {
            cursor,
            wanted,
            found: 0,
            keys: Vec::new(),
            steps_left,
            empty_until: BTreeMap::new(),
            epoch: view.epoch(),
        })
    }

    /// Returns the step for the next run that may have keys, or `None` at the end of the scan.
    fn next_run(&mut self, view: &View) -> Option<Step> {
        if self.epoch != view.epoch() {
            self.empty_until.clear();
            self.epoch = view.epoch();
        }

        let mut cursor = Cursor::decode(self.cursor);
        loop {
            let Some((owner, end_slot)) = view.run_at(Slot::new(cursor.slot)?) else {
                // An unassigned slot has no keys.
                cursor = Cursor::at(cursor.slot + 1);
                continue;
            };

            match self.empty_until.get(&owner.id) {
                Some(&filled) if filled > cursor.slot => cursor = Cursor::at(filled.min(end_slot)),
                _ => return Some(Step { owner: owner.id, start: cursor.encode(), end_slot }),
            }
        }
    }

    /// Adds the reply to a step. Returns `true` if the page is complete.
    fn add(&mut self, step: Step, reply: &[u8]) -> Result<bool, WireError> {
        let (cursor, keys) = split_page(reply).ok_or_else(malformed)?;
        let (count, header) = read_length(keys, b'*').ok_or_else(malformed)?;
        self.found += count;
        self.keys.extend_from_slice(&keys[header..]);
        self.steps_left = self.steps_left.saturating_sub(1);

        let after = step.cursor_after();
        self.cursor = self.unfinished_at(step, cursor)?.unwrap_or(after);

        let continues = self.cursor == after && after != 0 && self.found < self.wanted && self.steps_left > 0;
        Ok(!continues)
    }

    /// Converts the cursor of a node's reply to the client's. Returns `None` if the step has covered its whole run.
    fn unfinished_at(&mut self, step: Step, cursor: u64) -> Result<Option<u64>, WireError> {
        if cursor != 0 && !Cursor::is_encoded(cursor) {
            return Err(malformed());
        }

        let slot = if cursor == 0 { SLOTS } else { Cursor::decode(cursor).slot };
        if slot < step.end_slot {
            return Ok(Some(cursor));
        }

        self.empty_until.insert(step.owner, slot);
        Ok(None)
    }

    fn encode(&self, cursor: u64, version: Version) -> Vec<u8> {
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, version);
        reply.array(2);
        reply.bulk(cursor.to_string().as_bytes());
        reply.array(self.found);
        reply.raw(&self.keys);
        out
    }
}

fn unreached(view: &View, owner: &ViewNode, step: Step) -> WireError {
    let advice = match step.cursor_after() {
        0 => "all other nodes have been scanned".to_string(),
        next => format!("resume scanning at cursor {next} to skip them"),
    };
    let why = view.why_unavailable(owner);

    WireError::ClusterDown { reason: format!("{why}: its keys cannot be scanned; {advice}") }
}

/// Splits a `SCAN` reply into its cursor and its encoded keys.
fn split_page(page: &[u8]) -> Option<(u64, &[u8])> {
    let rest = page.strip_prefix(b"*2\r\n")?;
    let length = skip_value(rest).ok()??;
    let (cursor, keys) = rest.split_at_checked(length)?;
    let digits = cursor.strip_prefix(b"$")?.split(|&b| b == b'\n').nth(1)?;
    let cursor = std::str::from_utf8(digits).ok()?.trim_end().parse().ok()?;
    let is_whole = keys.starts_with(b"*") && skip_value(keys) == Ok(Some(keys.len()));
    is_whole.then_some((cursor, keys))
}
