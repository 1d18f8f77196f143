//! Requests that a node sends to other nodes on behalf of a client, how their replies are merged, and how forwarding
//! can fail.

use dcache_protocol::NodeId;
use dcache_protocol::peer::{DataHeader, RequestContext};
use std::time::Duration;

/// A request addressed to a single node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubRequest {
    /// The destination node.
    pub to: NodeId,
    /// The context in which the request runs.
    pub context: RequestContext,
    /// The encoded request.
    pub request: Vec<u8>,
    /// The minimum metadata epoch that the receiver must have applied. 0 means any epoch.
    pub epoch: u64,
    /// Time allowed in addition to the normal forwarding timeout.
    pub extra_timeout: Duration,
}

impl SubRequest {
    /// Creates a sub-request with no minimum epoch and the normal timeout.
    pub fn new(to: NodeId, context: RequestContext, request: Vec<u8>) -> SubRequest {
        SubRequest { to, context, request, epoch: 0, extra_timeout: Duration::ZERO }
    }

    /// Returns the header that precedes this request on a peer connection.
    pub fn header(&self, id: u64) -> DataHeader {
        DataHeader { id, epoch: self.epoch, context: RequestContext { client: 0, ..self.context } }
    }
}

/// The reason why a sub-request got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardError {
    /// The receiver does not own the slot in its view. The request did not run.
    NotOwner,
    /// The node could not be reached. The request was never sent, so it did not run.
    Unreachable,
    /// The peer connection broke after the request was sent. The request may or may not have run.
    LinkLost,
    /// No reply arrived before the deadline. The request may or may not have run.
    TimedOut,
    /// Too many requests are already queued for the destination node. The request was never sent.
    Overloaded,
    /// The replies to the other sub-requests have reached the limit of one reply. The request may or may not have run.
    TooLarge,
}

/// Encoded requests, each paired with its destination node.
pub type PeerRequests = Vec<(NodeId, Vec<u8>)>;

/// Requests to send to other nodes, and the policy for merging their replies with the local reply.
#[derive(Clone, Debug)]
pub struct Broadcast {
    /// The request for each node.
    pub requests: PeerRequests,
    /// The way in which their replies are combined.
    pub policy: ReplyPolicy,
}

/// The way in which the replies to a broadcast are combined with the local one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyPolicy {
    /// Adds the peers' integer replies to the local reply. Fails unless every peer replies.
    Added,
    /// Returns the local reply unchanged, but fails unless every peer succeeds.
    Confirmed,
    /// Returns `OK` if any peer does, and their error otherwise.
    AnyOk,
    /// Appends the texts of the peers that reply to the local text.
    Lines,
    /// Waits for the peers, then returns the local reply unchanged even if some of them failed.
    Awaited,
    /// Merges arrays of names, removing duplicates.
    Names,
    /// Merges arrays of names and returns the number of distinct names.
    NamesCounted,
    /// Merges `INFO` texts into one.
    Stats,
    /// Sums the counts in arrays of name and count pairs. Every node lists the names in the same order.
    Counts,
}

/// Returns the request sent to each node for a flush.
pub fn flush_request() -> Vec<u8> {
    let mut request = Vec::new();
    dcache_protocol::resp::value::encode_request(&[b"FLUSHDB"], &mut request);
    request
}
