//! Cluster-wide `SCAN`: visits the nodes in tag order. The cursor encodes the current node and the position within it.
//!
//! If a node runs out of keys before the page is full, the scan continues on the next node. A small keyspace is
//! therefore returned in one reply, however it is distributed.

use super::merge::{malformed, read_length};
use super::{CompletedFanout, Fanout, FanoutPlan, ForwardError, Origin, RETRY_INTERVAL};
use crate::node::Node;
use crate::view::{View, ViewNode};
use dcache_keyspace::number::parse_integer;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Args, Limits, Parser};
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::{encode_request, skip_value};

/// Number of low bits in a gateway cursor that hold the node's own cursor.
pub(super) const CURSOR_BITS: u32 = 40;

/// Redis's default for `COUNT`.
const COUNT: i64 = 10;

/// A page of results that is being collected.
#[derive(Debug)]
pub(super) struct Page {
    /// The client's request, with its original cursor.
    request: Vec<u8>,
    wanted: usize,
    /// The gateway cursor at which the current node was queried.
    cursor: u64,
    /// The tag (the number that identifies a node in a cursor) of the node being queried.
    tag: u16,
    found: usize,
    /// Encoded keys.
    keys: Vec<u8>,
}

/// Plans a `SCAN`. Returns `None` if the reply is already in `out`.
pub(super) fn scan(
    node: &Node,
    view: &View,
    origin: Origin,
    args: Args<'_>,
    out: &mut Vec<u8>,
) -> Result<Option<Fanout>, WireError> {
    let cursor = std::str::from_utf8(args.get(1).unwrap_or_default()).ok().and_then(|text| text.parse::<u64>().ok());
    let cursor = cursor.ok_or(WireError::InvalidCursor)?;
    let argv: Vec<&[u8]> = args.iter().collect();
    let mut request = Vec::new();
    encode_request(&argv, &mut request);
    let count = argv.iter().rposition(|arg| arg.eq_ignore_ascii_case(b"count"));
    let count = count.and_then(|at| parse_integer(argv.get(at + 1)?)).unwrap_or(COUNT);
    let wanted = usize::try_from(count).unwrap_or(1);
    Page { request, wanted, cursor, tag: 0, found: 0, keys: Vec::new() }.resume(node, view, origin, cursor, out)
}

impl Page {
    /// Scans from `cursor` until the page is complete or a remote node must be queried.
    fn resume(
        mut self,
        node: &Node,
        view: &View,
        origin: Origin,
        mut cursor: u64,
        out: &mut Vec<u8>,
    ) -> Result<Option<Fanout>, WireError> {
        let mut parser = Parser::new(Limits::default());
        let request = self.request.clone();
        let args = super::own_request(&mut parser, &request);
        let owners = view.owners_by_tag();
        loop {
            let tag = cursor >> CURSOR_BITS;
            let own_cursor = cursor & ((1 << CURSOR_BITS) - 1);

            // If the tag's node has left the cluster, its keys have moved to other nodes. Continue with the next tag.
            let Some(owner) = owners.iter().find(|owner| u64::from(owner.tag) >= tag) else {
                self.write(0, origin.context.version, out);
                return Ok(None);
            };
            if !view.is_reachable(owner) || owner.is_waited_for {
                if self.found > 0 {
                    self.write(cursor, origin.context.version, out);
                    return Ok(None);
                }
                return Err(unreached(&owners, owner));
            }

            self.cursor = cursor;
            self.tag = owner.tag;
            let own_cursor = if u64::from(owner.tag) == tag { own_cursor } else { 0 }.to_string();
            let mut argv: Vec<&[u8]> = args.iter().collect();
            argv[1] = own_cursor.as_bytes();
            if owner.id != view.me {
                let sub_requests = vec![origin.slot_sub_request(view, owner.id, &argv)];
                return Ok(Some(Fanout {
                    sub_requests,
                    barrier: true,
                    ..Fanout::new(origin, FanoutPlan::Cursor(self))
                }));
            }
            let reply = origin.run_here(node, view, &argv, &mut Vec::new())?;
            match self.add(&reply, &owners)? {
                Some(next) if self.continues_at(next) => cursor = next,
                next => {
                    self.end(next, &reply, origin.context.version, out);
                    return Ok(None);
                }
            }
        }
    }

    /// Returns whether the page continues on the next node, because the current one is exhausted and the page is not
    /// full.
    fn continues_at(&self, next: u64) -> bool {
        next != 0 && next.trailing_zeros() >= CURSOR_BITS && self.found < self.wanted
    }

    /// Adds a node's page and returns the next cursor, which is 0 at the end. Returns `None` if the reply is an error.
    fn add(&mut self, reply: &[u8], owners: &[&ViewNode]) -> Result<Option<u64>, WireError> {
        if reply.first() == Some(&b'-') {
            return Ok(None);
        }
        let (cursor, keys) =
            split_page(reply).filter(|(cursor, _)| *cursor < 1 << CURSOR_BITS).ok_or_else(malformed)?;
        let (count, header) = read_length(keys, b'*').ok_or_else(malformed)?;
        self.found += count;
        self.keys.extend_from_slice(&keys[header..]);
        Ok(Some(match cursor {
            0 => next_cursor(owners, self.tag),
            own => u64::from(self.tag) << CURSOR_BITS | own,
        }))
    }

    fn end(&self, next: Option<u64>, reply: &[u8], version: Version, out: &mut Vec<u8>) {
        match next {
            Some(next) => self.write(next, version, out),
            None => out.extend_from_slice(reply),
        }
    }

    fn write(&self, cursor: u64, version: Version, out: &mut Vec<u8>) {
        let mut reply = Reply::new(out, version);
        reply.array(2);
        reply.bulk(cursor.to_string().as_bytes());
        reply.array(self.found);
        reply.raw(&self.keys);
    }
}

impl CompletedFanout<'_> {
    /// Continues the scan with a remote node's reply or failure.
    pub(super) fn settle_page(
        &self,
        mut page: Page,
        reply: Result<Vec<u8>, ForwardError>,
        out: &mut Vec<u8>,
    ) -> Result<Option<Fanout>, WireError> {
        let reply = match reply {
            Ok(reply) => reply,
            Err(ForwardError::NotOwner) if self.has_time() => {
                let cursor = page.cursor;
                let again = page.resume(self.node, self.view, self.retried(), cursor, out)?;
                return Ok(again.map(|again| again.with_barrier(RETRY_INTERVAL)));
            }
            Err(error) => return Err(self.explain(0, error)),
        };
        match page.add(&reply, &self.view.owners_by_tag())? {
            Some(next) if page.continues_at(next) => page.resume(self.node, self.view, self.origin, next, out),
            next => {
                page.end(next, &reply, self.origin.context.version, out);
                Ok(None)
            }
        }
    }
}

fn unreached(owners: &[&ViewNode], owner: &ViewNode) -> WireError {
    let advice = match next_cursor(owners, owner.tag) {
        0 => "all other nodes have been scanned".to_string(),
        next => format!("resume scanning at cursor {next} to skip them"),
    };
    WireError::ClusterDown { reason: format!("node {} is down: its keys cannot be scanned; {advice}", owner.name) }
}

/// Returns the cursor at the start of the node after `tag`, or 0 if there is none.
fn next_cursor(owners: &[&ViewNode], tag: u16) -> u64 {
    owners.iter().find(|owner| owner.tag > tag).map_or(0, |owner| u64::from(owner.tag) << CURSOR_BITS)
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
