//! Handshake and framing of the node-to-node protocol on the peer port. Sockets and timeouts are handled elsewhere.
//!
//! A connection starts with an 8-byte [`Hello`]: the magic `DCPEER`, the wire version and the link kind. If an
//! [`Addressee`] follows, the sender waits for [`WELCOME`], because the address may now belong to a different node or
//! even a different cluster.
//!
//! Frames follow the handshake. Each has a `u32` length (at most [`FRAME_BYTES_MAX`]) and one of these payloads:
//!
//! ```text
//! control request   u64 id | control message as JSON
//! control reply     u64 id | response as JSON
//! data request      u64 id | u16 database | u8 RESP version and flags | u64 user, epoch, host, writer | RESP request
//! data reply        u64 id | u8 status (0 replied, 1 not the owner, 2 replied with times) | RESP reply | times
//! replication       see `core::replication`
//! ```
//!
//! The user, epoch, host and writer are each present only if their flag is set. The times are present only with
//! status 2. All integers are little-endian. The sender chooses the IDs, and replies echo them and may arrive in any order.
//!
//! The RESP request in a data request is either a client's request, forwarded unchanged, or an internal
//! [`PeerCommand`].

use crate::resp::reply::Version;
use crate::{Incarnation, NodeId};

/// Maximum frame size. It fits a request with the largest bulk string plus its other arguments.
pub const FRAME_BYTES_MAX: usize = 640 << 20;

/// The wire version sent in a [`Hello`]: this build's protocol level (see [`crate::level`]).
///
/// Messages use the cluster's level, so a node accepts peers with a higher version than its own. It rejects a version
/// that it no longer supports and logs the reason.
pub const WIRE_VERSION: u8 = crate::LEVEL as u8;
const WIRE_OLDEST: u8 = crate::LEVEL_OLDEST as u8;

const MAGIC: &[u8; 6] = b"DCPEER";

/// The purpose of a peer connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// Raft messages and reports, handled by the control thread.
    Control,
    /// Forwarded client requests, handled by a worker.
    Data,
    /// A one-way replication stream, handled by a worker. A [`ReplicationHello`] follows the [`Hello`].
    Replication,
    /// Heartbeats, framed as control messages and handled by a dedicated thread.
    Heartbeat,
}

/// The first 8 bytes of every peer connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The purpose of the connection.
    pub kind: LinkKind,
    /// Whether an [`Addressee`] follows.
    pub is_addressed: bool,
}

/// The intended recipient of a peer connection. Any other node closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addressee {
    /// The ID of the recipient's cluster.
    pub cluster: NodeId,
    /// The recipient's node ID.
    pub node: NodeId,
}

impl Addressee {
    /// The encoded size in bytes.
    pub const BYTES: usize = 16;

    /// Encodes the addressee for the wire.
    pub fn encode(self) -> [u8; Addressee::BYTES] {
        (u128::from(self.cluster.0) << 64 | u128::from(self.node.0)).to_le_bytes()
    }

    /// Decodes an addressee from its wire format.
    pub fn decode(bytes: [u8; Addressee::BYTES]) -> Addressee {
        let both = u128::from_le_bytes(bytes);
        Addressee { cluster: NodeId((both >> 64) as u64), node: NodeId(both as u64) }
    }
}

/// The first byte that a node sends back, to confirm that it is the [`Addressee`].
pub const WELCOME: u8 = b'+';

/// Flag in the link kind byte: an [`Addressee`] follows.
const IS_ADDRESSED: u8 = 0x10;

/// The sender's identity on a replication link, sent in the 16 bytes after the [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationHello {
    /// The sender's node ID.
    pub node: NodeId,
    /// The incarnation of the sending process.
    pub incarnation: Incarnation,
}

impl ReplicationHello {
    /// The encoded size in bytes.
    pub const BYTES: usize = 16;

    /// Encodes the sender's identity for the wire.
    pub fn encode(self) -> [u8; ReplicationHello::BYTES] {
        let node = u128::from(self.node.0);
        let incarnation = u128::from(self.incarnation.0);
        (node << 64 | incarnation).to_le_bytes()
    }

    /// Decodes the sender's identity from its wire format.
    pub fn decode(bytes: [u8; ReplicationHello::BYTES]) -> ReplicationHello {
        let both = u128::from_le_bytes(bytes);
        ReplicationHello { node: NodeId((both >> 64) as u64), incarnation: Incarnation(both as u64) }
    }
}

/// The reason why a [`Hello`] was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// The connection does not start with `DCPEER`.
    #[error("not a dcache peer: invalid magic bytes")]
    Magic,
    /// The peer's wire version is too old.
    #[error(
        "the peer runs an older release with protocol level {0}, but this node needs at least {WIRE_OLDEST}; start \
         that node with the same release as this one, or remove it from the cluster"
    )]
    Version(u8),
    /// The link kind is unknown.
    #[error("unknown link kind {0}")]
    Kind(u8),
}

impl Hello {
    /// The encoded size in bytes.
    pub const BYTES: usize = 8;

    /// Encodes the hello with this build's [`WIRE_VERSION`].
    pub fn encode(self) -> [u8; Hello::BYTES] {
        let kind = match self.kind {
            LinkKind::Control => 1,
            LinkKind::Data => 2,
            LinkKind::Heartbeat => 3,
            LinkKind::Replication => 4,
        };
        let kind = if self.is_addressed { kind | IS_ADDRESSED } else { kind };
        [MAGIC[0], MAGIC[1], MAGIC[2], MAGIC[3], MAGIC[4], MAGIC[5], WIRE_VERSION, kind]
    }

    /// Decodes and validates a hello. Wire versions newer than this build's are accepted.
    pub fn decode(bytes: [u8; Hello::BYTES]) -> Result<Hello, HelloError> {
        if &bytes[..6] != MAGIC {
            return Err(HelloError::Magic);
        }
        if bytes[6] < WIRE_OLDEST {
            return Err(HelloError::Version(bytes[6]));
        }
        let kind = match bytes[7] & !IS_ADDRESSED {
            1 => LinkKind::Control,
            2 => LinkKind::Data,
            3 => LinkKind::Heartbeat,
            4 => LinkKind::Replication,
            _ => return Err(HelloError::Kind(bytes[7])),
        };
        Ok(Hello { kind, is_addressed: bytes[7] & IS_ADDRESSED != 0 })
    }
}

/// The client state that a request takes along to wherever it runs: another node, a round or a script thread.
///
/// A per-client option that affects commands belongs here and in the encoding of [`DataHeader`], and nowhere else.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestContext {
    /// The selected database.
    pub database: u16,
    /// The RESP version of the replies.
    pub version: Version,
    /// The client's ID, or 0 if the client is not connected to this node. It is not sent to other nodes.
    pub client: u64,
    /// The number of the user whose permissions restrict a script or a database-wide request, or 0 for no restriction.
    pub user: u64,
    /// A hash of the client's address without the port, used to match its writes to its earlier misses. 0 if unknown.
    pub host: u64,
    /// The cluster-wide ID by which a client recognises its own writes, for `CLIENT TRACKING NOLOOP` and for `WAITAOF`
    /// after a script. 0 if the client has not needed one.
    pub writer: u64,
    /// Whether reads leave the eviction order unchanged (`CLIENT NO-TOUCH`).
    pub no_touch: bool,
}

impl RequestContext {
    /// Returns this context with `database` selected.
    #[must_use]
    pub fn with_database(self, database: u16) -> RequestContext {
        RequestContext { database, ..self }
    }
}

/// The header of a forwarded client request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataHeader {
    /// The request ID, which the reply echoes.
    pub id: u64,
    /// The minimum metadata epoch that the receiver must have applied to run the request, or 0 for any.
    pub epoch: u64,
    /// The context in which the request runs.
    pub context: RequestContext,
}

impl DataHeader {
    const BYTES_MIN: usize = 11;

    /// The maximum encoded size in bytes.
    pub const BYTES: usize = 43;

    /// Flag in the RESP version byte: `user` is present.
    const HAS_USER: u8 = 0x80;

    /// Flag in the RESP version byte: `epoch` is present, after `user`.
    const HAS_EPOCH: u8 = 0x40;

    /// Flag in the RESP version byte: `host` is present, after `epoch`.
    const HAS_HOST: u8 = 0x20;

    /// Flag in the RESP version byte: `writer` is present, after `host`.
    const HAS_WRITER: u8 = 0x10;

    /// Flag in the RESP version byte: `no_touch` is set.
    const NO_TOUCH: u8 = 0x08;

    /// The bits of the RESP version byte that are not flags.
    const VERSION_MASK: u8 = 0x07;

    /// Creates a header with no minimum epoch.
    pub fn new(context: RequestContext) -> DataHeader {
        DataHeader { id: 0, epoch: 0, context }
    }

    /// Appends a complete frame to `out`: length, header and request.
    pub fn encode_frame(self, request: &[u8], out: &mut Vec<u8>) {
        let RequestContext { database, version, client: _, user, host, writer, no_touch } = self.context;
        let further = [
            (DataHeader::HAS_USER, user),
            (DataHeader::HAS_EPOCH, self.epoch),
            (DataHeader::HAS_HOST, host),
            (DataHeader::HAS_WRITER, writer),
        ];
        let further = further.into_iter().filter(|(_, number)| *number != 0);
        let bytes = DataHeader::BYTES_MIN + further.clone().count() * size_of::<u64>();

        out.extend_from_slice(&((bytes + request.len()) as u32).to_le_bytes());
        out.extend_from_slice(&self.id.to_le_bytes());
        out.extend_from_slice(&database.to_le_bytes());

        let resp = if no_touch { version.number() | DataHeader::NO_TOUCH } else { version.number() };
        out.push(further.clone().fold(resp, |byte, (flag, _)| byte | flag));
        for (_, number) in further {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(request);
    }

    /// Splits a frame, without its length prefix, into header and request. Returns `None` if the frame is too short or
    /// its RESP version is unknown.
    pub fn decode(frame: &[u8]) -> Option<(DataHeader, &[u8])> {
        let (id, rest) = frame.split_first_chunk::<8>()?;
        let (database, rest) = rest.split_first_chunk::<2>()?;
        let (&resp, mut request) = rest.split_first()?;

        let mut further = |flag| {
            if resp & flag == 0 {
                return Some(0);
            }
            let (number, rest) = request.split_first_chunk::<8>()?;
            request = rest;
            Some(u64::from_le_bytes(*number))
        };
        let user = further(DataHeader::HAS_USER)?;
        let epoch = further(DataHeader::HAS_EPOCH)?;
        let host = further(DataHeader::HAS_HOST)?;
        let writer = further(DataHeader::HAS_WRITER)?;

        let no_touch = resp & DataHeader::NO_TOUCH != 0;
        let version = match resp & DataHeader::VERSION_MASK {
            2 => Version::Resp2,
            3 => Version::Resp3,
            _ => return None,
        };

        let id = u64::from_le_bytes(*id);
        let database = u16::from_le_bytes(*database);
        let context = RequestContext { database, version, client: 0, user, host, writer, no_touch };
        Some((DataHeader { id, epoch, context }, request))
    }
}

/// An internal command that one node sends to another in place of a client request.
///
/// The command name starts with `dcache.`. No client command has that prefix, and clients cannot send these commands.
/// Each variant lists its arguments.
///
/// A node replies with an unknown-command error to a name it does not recognise. A new command therefore needs a new
/// protocol level and is sent only after the cluster reaches it (see [`crate::level`]). A command's name and arguments
/// must not change while any supported release uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerCommand {
    /// Checks whether the node has applied a metadata epoch. Argument: the epoch.
    Acts,
    /// Runs a blocking command for another node's client. Arguments: that node's ID and incarnation, the client's
    /// number (0 if it does not wait), and the request.
    Block,
    /// Like `Block`, for a pop. Two more arguments precede the request: the range of its keys from which it may pop. If
    /// the first key with data is outside that range, the reply is its position.
    Poll,
    /// Queries which replicas have a client's writes, for `WAIT`. Arguments: the number, term and log position of each
    /// partition.
    ReplicaAcks,
    /// Runs a transaction atomically. Arguments: one of its keys, the number of watched keys, each watched key with its
    /// fingerprint, and each encoded request.
    Exec,
    /// Applies invalidation records for tags and key prefixes. `core::invalidation` defines the arguments.
    Invalidate,
    /// Lists all invalidation records.
    ListInvalidations,
    /// Relays a [`PeerCommand::Invalidate`] to a third node. Arguments: that node's ID and the encoded request. The
    /// reply is that node's reply, or 0 if there is none yet.
    InvalidateVia,
    /// Runs a memcached command on one key. Arguments: the key, the command, its arguments, and its data if it has any.
    Memcached,
    /// Fetches the source of a script. Argument: its SHA-1 digest.
    Script,
    /// Carries subscriptions, published messages, keyspace events and key changes. `core::notifications::interests`
    /// defines the arguments.
    PubSub,
    /// Fetches the fingerprint of a key for `WATCH`. Argument: the key.
    Watch,
    /// Runs a read on a replica, which refuses it if it is too far behind. Arguments: the maximum lag in microseconds,
    /// and the encoded request.
    ReplicaRead,
    /// Replies once the node's write log is synced up to its current end, for `WAITAOF`.
    SyncLog,
    /// Fails if the node has no room for a value that is about to move in parts. `core::node::room` defines the arguments.
    Room,
}

impl PeerCommand {
    /// All peer commands.
    pub const ALL: [PeerCommand; 15] = [
        PeerCommand::Acts,
        PeerCommand::Block,
        PeerCommand::Poll,
        PeerCommand::ReplicaAcks,
        PeerCommand::Exec,
        PeerCommand::Invalidate,
        PeerCommand::ListInvalidations,
        PeerCommand::InvalidateVia,
        PeerCommand::Memcached,
        PeerCommand::Script,
        PeerCommand::PubSub,
        PeerCommand::Watch,
        PeerCommand::ReplicaRead,
        PeerCommand::SyncLog,
        PeerCommand::Room,
    ];

    const PREFIX: &[u8] = b"dcache.";

    /// Returns the command's name on the wire.
    pub const fn word(self) -> &'static [u8] {
        match self {
            PeerCommand::Acts => b"dcache.acts",
            PeerCommand::Block => b"dcache.block",
            PeerCommand::Poll => b"dcache.poll",
            PeerCommand::ReplicaAcks => b"dcache.copies",
            PeerCommand::Exec => b"dcache.exec",
            PeerCommand::Invalidate => b"dcache.mark",
            PeerCommand::ListInvalidations => b"dcache.marks",
            PeerCommand::InvalidateVia => b"dcache.markvia",
            PeerCommand::Memcached => b"dcache.memcached",
            PeerCommand::Script => b"dcache.script",
            PeerCommand::PubSub => b"dcache.talk",
            PeerCommand::Watch => b"dcache.watch",
            PeerCommand::ReplicaRead => b"dcache.read",
            PeerCommand::SyncLog => b"dcache.sync",
            PeerCommand::Room => b"dcache.room",
        }
    }

    /// Returns the peer command named `word`, or `None` if `word` is not one.
    #[inline]
    pub fn of(word: &[u8]) -> Option<PeerCommand> {
        if !word.starts_with(PeerCommand::PREFIX) {
            return None;
        }
        PeerCommand::ALL.into_iter().find(|command| command.word() == word)
    }
}

/// The outcome of a forwarded request, sent before its RESP reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataStatus {
    /// The receiver handled the request, and its reply follows.
    Replied,
    /// The receiver does not own the slot according to its view. The request did not run.
    NotOwner,
}

/// The time that a forwarded request spent on the node that served it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServedTimes {
    /// Microseconds spent waiting before execution.
    pub queue_us: u32,
    /// Microseconds spent executing.
    pub run_us: u32,
    /// Microseconds spent waiting for replicas.
    pub replication_us: u32,
}

impl ServedTimes {
    const BYTES: usize = 12;

    fn encode(self) -> [u8; ServedTimes::BYTES] {
        let mut bytes = [0; ServedTimes::BYTES];
        for (to, time) in bytes.as_chunks_mut().0.iter_mut().zip([self.queue_us, self.run_us, self.replication_us]) {
            *to = time.to_le_bytes();
        }
        bytes
    }

    fn decode(bytes: &[u8; ServedTimes::BYTES]) -> ServedTimes {
        let time = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        ServedTimes { queue_us: time(0), run_us: time(4), replication_us: time(8) }
    }
}

/// The status byte of a data reply in which [`ServedTimes`] follow the RESP reply. Used for slow requests.
const REPLIED_WITH_TIMES: u8 = 2;

/// The size of the ID and status that precede the RESP reply in a data reply.
pub const DATA_REPLY_HEADER_BYTES: usize = 9;

/// The reply to a forwarded request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataReply<'a> {
    /// The ID of the request.
    pub id: u64,
    /// The outcome of the request.
    pub status: DataStatus,
    /// The encoded RESP reply.
    pub resp: &'a [u8],
    /// The processing times, or `None` if the request was fast or the node does not report them.
    pub times: Option<ServedTimes>,
}

/// Decodes a data reply frame without its length prefix. Returns `None` if it is malformed.
pub fn decode_data_reply(frame: &[u8]) -> Option<DataReply<'_>> {
    let (id, rest) = frame.split_first_chunk::<8>()?;
    let (&status, resp) = rest.split_first()?;
    let id = u64::from_le_bytes(*id);
    let (status, resp, times) = match status {
        0 => (DataStatus::Replied, resp, None),
        1 => (DataStatus::NotOwner, resp, None),
        REPLIED_WITH_TIMES => {
            let (resp, times) = resp.split_last_chunk()?;
            (DataStatus::Replied, resp, Some(ServedTimes::decode(times)))
        }
        _ => return None,
    };
    Some(DataReply { id, status, resp, times })
}

/// Starts a data reply frame in `out` and returns its offset. The caller must append the RESP reply and pass the offset
/// to [`close_data_reply`].
pub fn open_data_reply(id: u64, out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&id.to_le_bytes());
    out.push(0);
    start
}

/// Fills in the length and status of the frame that starts at `start`.
pub fn close_data_reply(start: usize, status: DataStatus, out: &mut [u8]) {
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    out[start + 12] = match status {
        DataStatus::Replied => 0,
        DataStatus::NotOwner => 1,
    };
}

/// Appends `times` to the reply to a slow request, then closes the frame like [`close_data_reply`].
pub fn close_timed_reply(start: usize, times: ServedTimes, out: &mut Vec<u8>) {
    out.extend_from_slice(&times.encode());
    close_data_reply(start, DataStatus::Replied, out);
    out[start + 12] = REPLIED_WITH_TIMES;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_round_trips_and_rejects_invalid_bytes() {
        for kind in [LinkKind::Control, LinkKind::Data, LinkKind::Heartbeat, LinkKind::Replication] {
            for is_addressed in [false, true] {
                let hello = Hello { kind, is_addressed };
                assert_eq!(Hello::decode(hello.encode()), Ok(hello));
            }
        }
        let plain = Hello { kind: LinkKind::Control, is_addressed: false };
        assert_eq!(Hello::decode(*b"GET / HT"), Err(HelloError::Magic));
        assert_eq!(Hello::decode(*b"DCPEER\x09\x01"), Err(HelloError::Version(9)), "too old");
        assert_eq!(Hello::decode(*b"DCPEER\x0a\x01"), Ok(plain), "the previous release is accepted");
        assert_eq!(Hello::decode(*b"DCPEER\xff\x01"), Ok(plain), "newer versions are accepted");
        assert_eq!(Hello::decode(*b"DCPEER\x0a\x09"), Err(HelloError::Kind(9)));
    }

    #[test]
    fn addressee_round_trips() {
        let addressee = Addressee { cluster: NodeId(u64::MAX - 1), node: NodeId(7) };
        assert_eq!(Addressee::decode(addressee.encode()), addressee);
    }

    #[test]
    fn replication_hello_round_trips() {
        let hello = ReplicationHello { node: NodeId(u64::MAX - 1), incarnation: Incarnation(7) };
        assert_eq!(ReplicationHello::decode(hello.encode()), hello);
    }

    #[test]
    fn peer_command_names_match_earlier_releases() {
        let names = PeerCommand::ALL.map(|command| String::from_utf8_lossy(command.word()));
        assert_eq!(
            names.join(" "),
            "dcache.acts dcache.block dcache.poll dcache.copies dcache.exec dcache.mark dcache.marks dcache.markvia \
             dcache.memcached dcache.script dcache.talk dcache.watch dcache.read dcache.sync dcache.room"
        );

        for command in PeerCommand::ALL {
            assert_eq!(PeerCommand::of(command.word()), Some(command));
        }
        for word in ["get", "exec", "dcache.", "dcache.ex", "DCACHE.EXEC", "dcache.execute"] {
            assert_eq!(PeerCommand::of(word.as_bytes()), None, "{word}");
        }
    }

    #[test]
    fn data_frames_round_trip() {
        for [user, epoch, host, writer] in
            [[0; 4], [1 << 40, 0, 0, 0], [0, 9, 0, 0], [0, 0, 5, 0], [0, 0, 0, 8], [1, 1 << 50, u64::MAX, 1 << 63]]
        {
            let mut out = Vec::new();
            let version = Version::Resp3;
            let context = RequestContext { database: 3, version, client: 0, user, host, writer, no_touch: user != 0 };
            let header = DataHeader { id: 7, epoch, context };
            header.encode_frame(b"PING\r\n", &mut out);
            assert_eq!(u32::from_le_bytes([out[0], out[1], out[2], out[3]]) as usize, out.len() - 4);
            assert_eq!(DataHeader::decode(&out[4..]), Some((header, &b"PING\r\n"[..])));
            assert_eq!(DataHeader::decode(&out[4..10]), None);
        }

        let mut out = vec![1, 2, 3];
        let start = open_data_reply(9, &mut out);
        out.extend_from_slice(b"+PONG\r\n");
        close_data_reply(start, DataStatus::NotOwner, &mut out);
        let reply = DataReply { id: 9, status: DataStatus::NotOwner, resp: b"+PONG\r\n", times: None };
        assert_eq!(decode_data_reply(&out[start + 4..]), Some(reply));
        let start = open_data_reply(9, &mut out);
        out.extend_from_slice(b"+PONG\r\n");
        let times = ServedTimes { queue_us: 1, run_us: 70_000, replication_us: u32::MAX };
        close_timed_reply(start, times, &mut out);
        let timed = DataReply { status: DataStatus::Replied, times: Some(times), ..reply };
        assert_eq!(decode_data_reply(&out[start + 4..]), Some(timed));
        assert_eq!(decode_data_reply(&out[start + 4..start + 20]), None, "frame is too short to hold the times");
    }
}
