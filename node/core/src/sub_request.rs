//! What one node asks of others for a client, what becomes of their answers, and why there may be none.

use dcache_protocol::NodeId;
use dcache_protocol::peer::DataHeader;
use std::time::Duration;

/// One request for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubRequest {
    pub to: NodeId,
    pub database: u16,
    /// RESP version of the client, 2 or 3, which the answer must be in.
    pub resp: u8,
    pub request: Vec<u8>,
    /// The number of the user whose rights a script has that it runs; 0: it may do everything.
    pub user: u64,
    /// The node is to act by this epoch or a later one; 0: by any.
    pub epoch: u64,
    /// See [`DataHeader::host`].
    pub host: u64,
    /// See [`DataHeader::writer`].
    pub writer: u64,
    /// How much longer than others it may take.
    pub extra_timeout: Duration,
}

impl SubRequest {
    /// For any user, by any epoch, soon.
    pub fn new(to: NodeId, database: u16, resp: u8, request: Vec<u8>) -> SubRequest {
        SubRequest { to, database, resp, request, user: 0, epoch: 0, host: 0, writer: 0, extra_timeout: Duration::ZERO }
    }

    /// As it is said on a link.
    pub fn header(&self, id: u64) -> DataHeader {
        DataHeader {
            id,
            database: self.database,
            resp: self.resp,
            user: self.user,
            epoch: self.epoch,
            host: self.host,
            writer: self.writer,
        }
    }
}

/// Why a part has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardError {
    /// The receiver does not own the slot under its view; nothing ran.
    NotOwner,
    /// It was never sent; certainly nothing ran.
    Unreachable,
    /// The link broke after it was sent; whether it ran is unknown.
    LinkLost,
    /// No answer within the deadline; whether it ran is unknown.
    TimedOut,
    /// Too many requests wait for this node already; it was never sent.
    Overloaded,
}

/// Requests for other nodes.
pub(crate) type PeerRequests = Vec<(NodeId, Vec<u8>)>;

/// What other nodes are told, and what becomes of their answers.
#[derive(Clone, Debug)]
pub(crate) struct Broadcast {
    pub requests: PeerRequests,
    pub policy: ReplyPolicy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplyPolicy {
    /// Integers are added to the reply's.
    Added,
    /// The reply is what it is; later requests of the client need not wait for it.
    Ignored,
    /// The reply is what it is, whoever answers or not.
    Awaited,
    /// All must answer, or the reply is an error.
    Needed,
    /// Arrays of names; each name is listed once.
    Names,
    /// The same, and the reply is how many there are.
    NamesCounted,
    /// Texts of `INFO`, which become one.
    Stats,
    /// Arrays of names, each with a number, in the same order everywhere; the numbers are added.
    Counts,
}

/// What every node is asked for a flush; also by nodes of older releases.
pub(crate) fn flush_request() -> Vec<u8> {
    let mut request = Vec::new();
    dcache_protocol::resp::value::encode_request(&[b"FLUSHDB"], &mut request);
    request
}
