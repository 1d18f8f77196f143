//! The pending reply to a memcached command: concatenates the per-key replies in key order and appends the final line.

use super::serve::dispatch;
use super::{CompletedReply, ForwardError, Origin, PendingReply, RETRY_INTERVAL, ReplyPlan, own_request};
use crate::memcached;
use crate::node::Node;
use crate::route;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::DataStatus;
use dcache_protocol::resp::parse::{Args, Limits, Parser};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::view::{Owner, View};

/// Maximum number of a request's keys that are prefetched.
const PREFETCHED_MAX: usize = 128;

/// Per-key replies in key order, and the line that ends the response.
#[derive(Debug)]
pub(crate) struct InOrder {
    fragments: Vec<OrderedReply>,
    tail: &'static str,
}

#[derive(Debug)]
enum OrderedReply {
    Have(Vec<u8>),
    /// The reply will come from the sub-request with this index.
    OfSubRequest(usize),
}

impl PendingReply {
    /// Issues one request per key, running the local ones immediately. `frame` is the argument template, whose second
    /// element is replaced by each key. Returns `None` if the complete response is already in `out`.
    pub(crate) fn in_order<'a>(
        node: &Node,
        view: &View,
        origin: Origin,
        keys: &[&'a [u8]],
        mut frame: Vec<&'a [u8]>,
        tail: &'static str,
        out: &mut Vec<u8>,
    ) -> Result<Option<PendingReply>, WireError> {
        // Check every key first, so that nothing runs if any slot is unavailable.
        let mut leading = 0;
        for (index, key) in keys.iter().enumerate() {
            match view.owner(view.slot_in(0, key)) {
                Owner::Me => leading += usize::from(leading == index),
                Owner::Other(_) => {}
                Owner::Down(owner) => return Err(route::down(view, owner)),
                Owner::Unassigned => return Err(route::unassigned_slot()),
            }
        }
        if keys.len() > 1 {
            prefetch(node, view, keys);
        }

        let start = out.len();
        let mut commit_waits = Vec::new();
        let served = ReplyBuffer::with_parts(out, &mut commit_waits, |out| {
            run_leading(node, view, origin, &keys[..leading], &mut frame, out)
        });
        if served == keys.len() && commit_waits.is_empty() {
            out.extend_from_slice(tail.as_bytes());
            return Ok(None);
        }

        let mut pending_reply = PendingReply { commit_waits, ..PendingReply::new(origin, ReplyPlan::Whole) };
        let mut fragments = Vec::new();
        let mut local_bytes = out.len();
        if served > 0 {
            fragments.push(OrderedReply::Have(out.split_off(start)));
        }

        for key in &keys[served..] {
            if local_bytes > node.reply_bytes_max() {
                return Err(WireError::ReplyTooLarge);
            }

            frame[1] = key;
            let fragment = pending_reply.place(node, view, &frame)?;
            local_bytes += fragment.bytes().len();

            // Coalesce adjacent local replies, because a client may request a million keys.
            match (fragment, fragments.last_mut()) {
                (OrderedReply::Have(more), Some(OrderedReply::Have(bytes))) => bytes.extend_from_slice(&more),
                (fragment, _) => fragments.push(fragment),
            }
        }
        if pending_reply.sub_requests.is_empty() && pending_reply.commit_waits.is_empty() {
            for fragment in &fragments {
                out.extend_from_slice(fragment.bytes());
            }
            out.extend_from_slice(tail.as_bytes());
            return Ok(None);
        }
        Ok(Some(PendingReply { plan: ReplyPlan::InOrder(InOrder { fragments, tail }), ..pending_reply }))
    }

    fn place(&mut self, node: &Node, view: &View, request: &[&[u8]]) -> Result<OrderedReply, WireError> {
        match view.owner(view.slot_in(0, request[1])) {
            Owner::Me => {
                let is_first = self.sub_requests.is_empty() && self.commit_waits.is_empty();
                match self.origin.run_here(node, view, request, &mut self.commit_waits) {
                    Ok(reply) => Ok(OrderedReply::Have(reply)),
                    Err(error) if is_first => Err(error),
                    Err(WireError::NotServing | WireError::NoLease) => {
                        self.barrier = true;
                        self.delay = RETRY_INTERVAL;
                        self.sub_requests.push(self.origin.sub_request(view.me, request));
                        Ok(OrderedReply::OfSubRequest(self.sub_requests.len() - 1))
                    }
                    Err(error) => Ok(OrderedReply::Have(memcached::error_line(&error).into_bytes())),
                }
            }
            Owner::Other(owner) => {
                self.sub_requests.push(self.origin.sub_request(owner.id, request));
                Ok(OrderedReply::OfSubRequest(self.sub_requests.len() - 1))
            }
            Owner::Down(owner) => Err(route::down(view, owner)),
            Owner::Unassigned => Err(route::unassigned_slot()),
        }
    }
}

/// Runs the requests for local `keys` until one cannot be served or the response is too large, and appends their
/// replies. Returns the number that ran.
fn run_leading<'a>(
    node: &Node,
    view: &View,
    origin: Origin,
    keys: &[&'a [u8]],
    frame: &mut [&'a [u8]],
    out: &mut ReplyBuffer,
) -> usize {
    let mut bytes = Vec::new();
    let mut ranges = Vec::new();

    for (index, key) in keys.iter().enumerate() {
        if out.len() > node.reply_bytes_max() {
            return index;
        }

        frame[1] = key;
        bytes.clear();
        ranges.clear();
        bytes.reserve(frame.iter().map(|word| word.len()).sum());
        ranges.reserve(frame.len());

        for word in &*frame {
            let start = bytes.len() as u32;
            bytes.extend_from_slice(word);
            ranges.push(start..bytes.len() as u32);
        }

        if dispatch(node, view, origin.worker, origin.header(), Args::new(&bytes, &ranges), out) == DataStatus::NotOwner
        {
            return index;
        }
    }
    keys.len()
}

/// Prefetches the entries of the first local keys.
fn prefetch(node: &Node, view: &View, keys: &[&[u8]]) {
    let mut places = Vec::with_capacity(keys.len().min(PREFETCHED_MAX));

    for key in keys.iter().take(PREFETCHED_MAX) {
        let slot = view.slot_in(0, key);
        if view.is_mine(slot) {
            places.push((slot.number(), node.engine().hash(0, key)));
        }
    }
    node.engine().prefetch(&places);
}

impl InOrder {
    /// Returns whether the response has several parts.
    pub(super) fn is_split(&self) -> bool {
        self.fragments.len() > 1
    }

    /// Returns the size of the replies that wait for those of other nodes.
    pub(super) fn held_bytes(&self) -> usize {
        let held = |fragment: &OrderedReply| match fragment {
            OrderedReply::Have(reply) => reply.capacity(),
            OrderedReply::OfSubRequest(_) => 0,
        };

        self.fragments.iter().map(held).sum()
    }
}

impl OrderedReply {
    fn bytes(&self) -> &[u8] {
        match self {
            OrderedReply::Have(bytes) => bytes,
            OrderedReply::OfSubRequest(_) => b"",
        }
    }
}

impl CompletedReply<'_> {
    /// Assembles the response or plans a retry. A forwarding failure replaces the whole response with one error line.
    pub(super) fn settle_in_order(
        &self,
        responses: InOrder,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut ReplyBuffer,
    ) -> Option<PendingReply> {
        let InOrder { fragments, tail } = responses;
        let held = std::mem::take(&mut out.commit_waits);
        let mut again = PendingReply {
            barrier: true,
            delay: RETRY_INTERVAL,
            commit_waits: held,
            ..PendingReply::new(self.retried(), ReplyPlan::Whole)
        };
        let may_wait = self.has_time() || self.is_follower;

        let mut replies: Vec<_> = replies.into_iter().map(Some).collect();
        let mut responses = Vec::new();
        let mut failure = None;
        for fragment in fragments {
            let index = match fragment {
                OrderedReply::Have(_) => {
                    responses.push(fragment);
                    continue;
                }
                OrderedReply::OfSubRequest(index) => index,
            };
            match replies.get_mut(index).and_then(Option::take).unwrap_or(Err(ForwardError::Unreachable)) {
                // A failed commit wait is reported as a RESP error, which must be translated.
                Ok(reply) if reply.starts_with(b"-") => {
                    let text = String::from_utf8_lossy(&reply[1..]).trim_end().to_string();
                    responses.push(OrderedReply::Have(memcached::error_line(&WireError::Other(text)).into_bytes()));
                }
                Ok(reply) => responses.push(OrderedReply::Have(reply)),
                Err(ForwardError::NotOwner) if may_wait => {
                    let mut parser = Parser::new(Limits::default());
                    let args: Vec<&[u8]> = own_request(&mut parser, &self.sub_requests[index].request).iter().collect();
                    let Some(_key_guard) = self.node.enter_keys(self.view, self.origin.worker, 0, &args[1..2]) else {
                        again.sub_requests.push(self.readdress_to_self(index));
                        responses.push(OrderedReply::OfSubRequest(again.sub_requests.len() - 1));
                        continue;
                    };
                    match again.place(self.node, self.view, &args) {
                        Ok(fragment) => responses.push(fragment),
                        Err(WireError::NotServing | WireError::NoLease) => {
                            again.sub_requests.push(self.readdress_to_self(index));
                            responses.push(OrderedReply::OfSubRequest(again.sub_requests.len() - 1));
                        }
                        Err(error) => {
                            out.extend_from_slice(memcached::error_line(&error).as_bytes());
                            return None;
                        }
                    }
                }
                Err(error) => failure = Some(error),
            }
            if let Some(error) = failure {
                out.extend_from_slice(memcached::error_line(&self.explain(index, error)).as_bytes());
                return None;
            }
        }

        if again.sub_requests.is_empty() {
            for fragment in &responses {
                out.extend_from_slice(fragment.bytes());
            }
            out.extend_from_slice(tail.as_bytes());
            out.commit_waits = again.commit_waits;
            return None;
        }

        Some(PendingReply { plan: ReplyPlan::InOrder(InOrder { fragments: responses, tail }), ..again })
    }
}
