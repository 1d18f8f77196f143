//! What nodes say to each other on the peers door, and how it is framed. Sockets and deadlines are in the node.
//!
//! A connection begins with a [`Hello`] line of 8 bytes: the magic `DCPEER`, the wire version and the kind of link. One that names
//! its [`Addressee`] waits for [`WELCOME`]: an address may belong to another node by now, of another cluster even.
//! After it come frames, each `u32` little-endian length of what follows (at most [`FRAME_BYTES_MAX`]), then:
//!
//! ```text
//! control request   u64 id | JSON of the node's control message
//! control reply     u64 id | JSON of its answer
//! data request      u64 id | u16 database | u8 RESP version | u64 user, epoch, host, each if its bit in the version is set | RESP request
//! data reply        u64 id | u8 status (0 answered, 1 not the owner) | RESP reply
//! copies            as `core::replication` writes them
//! ```
//!
//! Ids are the sender's own and come back unchanged; replies may come in any order. Integers are little-endian.
//!
//! The RESP request of a data request is a client's, forwarded as it is, or a [`PeerCommand`]: one of the node itself.

use crate::resp::reply::Version;
use crate::{Incarnation, NodeId};

/// Largest frame: a request of the largest bulk string with room for its other arguments.
pub const FRAME_BYTES_MAX: usize = 640 << 20;

/// The level of whoever opens a link ([`crate::level`]). What is said on it is of the cluster's level, so one that is higher than
/// this node's is no reason to refuse; a node refuses one that it does not speak any more, with a reason in its log.
pub const WIRE_VERSION: u8 = crate::LEVEL as u8;
const WIRE_OLDEST: u8 = crate::LEVEL_OLDEST as u8;

const MAGIC: &[u8; 6] = b"DCPEER";

/// What a link is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// Raft, reports: served by the control thread.
    Control,
    /// Forwarded client requests: served by a worker.
    Data,
    /// Copies of partitions, one way: served by a worker. A [`ReplicationHello`] follows.
    Replication,
    /// Heartbeats, framed as control messages: served by a thread of their own.
    Heartbeat,
}

/// The first 8 bytes of every link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    pub kind: LinkKind,
    /// An [`Addressee`] follows.
    pub is_addressed: bool,
}

/// Whom a link is meant for. Whoever else is reached closes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addressee {
    pub cluster: NodeId,
    pub node: NodeId,
}

impl Addressee {
    pub const BYTES: usize = 16;

    pub fn encode(self) -> [u8; Addressee::BYTES] {
        (u128::from(self.cluster.0) << 64 | u128::from(self.node.0)).to_le_bytes()
    }

    pub fn decode(bytes: [u8; Addressee::BYTES]) -> Addressee {
        let both = u128::from_le_bytes(bytes);
        Addressee { cluster: NodeId((both >> 64) as u64), node: NodeId(both as u64) }
    }
}

/// The addressee's answer, before anything else.
pub const WELCOME: u8 = b'+';

/// In the byte of the kind: an [`Addressee`] follows.
const IS_ADDRESSED: u8 = 0x10;

/// Who sends on a link for copies: the 16 bytes after the [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationHello {
    pub node: NodeId,
    pub incarnation: Incarnation,
}

impl ReplicationHello {
    pub const BYTES: usize = 16;

    pub fn encode(self) -> [u8; ReplicationHello::BYTES] {
        let (node, incarnation) = (u128::from(self.node.0), u128::from(self.incarnation.0));
        (node << 64 | incarnation).to_le_bytes()
    }

    pub fn decode(bytes: [u8; ReplicationHello::BYTES]) -> ReplicationHello {
        let both = u128::from_le_bytes(bytes);
        ReplicationHello { node: NodeId((both >> 64) as u64), incarnation: Incarnation(both as u64) }
    }
}

/// Why a link's first bytes were refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    #[error("not a dcache peer: the first bytes are not the peer magic")]
    Magic,
    #[error("peer speaks wire version {0}, this node {WIRE_OLDEST} to {WIRE_VERSION}")]
    Version(u8),
    #[error("unknown link kind {0}")]
    Kind(u8),
}

impl Hello {
    pub const BYTES: usize = 8;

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

/// Header of a forwarded client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataHeader {
    pub id: u64,
    pub database: u16,
    /// RESP version of the client: 2 or 3.
    pub resp: u8,
    /// The number of the user whose rights limit what the request does: a script, or one about a whole database. 0: nothing does. Said
    /// from level [`crate::level::USERS`] on: before there are no users.
    pub user: u64,
    /// Nothing runs at a node that acts by an earlier epoch of the metadata. 0: whichever. Said from level [`crate::level::EPOCHS`] on.
    pub epoch: u64,
    /// A hash of the client's address, by which its writes are matched with its misses. 0 unless a namespace has `fills` or `settle`.
    pub host: u64,
    /// A number by which a client that tracks with `NOLOOP` knows its own writes, when their node tells of them. 0 for other clients, and
    /// before level [`crate::level::WRITERS`].
    pub writer: u64,
}

impl DataHeader {
    const BYTES_MIN: usize = 11;

    /// At most.
    pub const BYTES: usize = 43;

    /// In the byte of the RESP version: a user's number follows.
    const HAS_USER: u8 = 0x80;

    /// In the same byte: an epoch follows, behind the user.
    const HAS_EPOCH: u8 = 0x40;

    /// In the same byte: a host follows, behind the epoch.
    const HAS_HOST: u8 = 0x20;

    /// In the same byte: a writer follows, behind the host.
    const HAS_WRITER: u8 = 0x10;

    /// Of a request that anybody may make, at any time.
    pub fn new(database: u16, resp: u8) -> DataHeader {
        DataHeader { id: 0, database, resp, user: 0, epoch: 0, host: 0, writer: 0 }
    }

    /// In which the reply is wanted.
    pub fn version(self) -> Version {
        if self.resp == 3 { Version::Resp3 } else { Version::Resp2 }
    }

    /// Appends a whole frame: length, header, request.
    pub fn encode_frame(self, request: &[u8], out: &mut Vec<u8>) {
        let further = [
            (DataHeader::HAS_USER, self.user),
            (DataHeader::HAS_EPOCH, self.epoch),
            (DataHeader::HAS_HOST, self.host),
            (DataHeader::HAS_WRITER, self.writer),
        ];
        let further = further.into_iter().filter(|(_, number)| *number != 0);
        let bytes = DataHeader::BYTES_MIN + further.clone().count() * size_of::<u64>();
        out.extend_from_slice(&((bytes + request.len()) as u32).to_le_bytes());
        out.extend_from_slice(&self.id.to_le_bytes());
        out.extend_from_slice(&self.database.to_le_bytes());
        out.push(further.clone().fold(self.resp, |byte, (flag, _)| byte | flag));
        further.for_each(|(_, number)| out.extend_from_slice(&number.to_le_bytes()));
        out.extend_from_slice(request);
    }

    /// Splits a frame's content (without its length) into header and request; `None` when too short or of an unknown RESP version.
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
        let (user, epoch) = (further(DataHeader::HAS_USER)?, further(DataHeader::HAS_EPOCH)?);
        let (host, writer) = (further(DataHeader::HAS_HOST)?, further(DataHeader::HAS_WRITER)?);
        let resp =
            resp & !(DataHeader::HAS_USER | DataHeader::HAS_EPOCH | DataHeader::HAS_HOST | DataHeader::HAS_WRITER);
        let (id, database) = (u64::from_le_bytes(*id), u16::from_le_bytes(*database));
        let header = DataHeader { id, database, resp, user, epoch, host, writer };
        matches!(resp, 2 | 3).then_some((header, request))
    }
}

/// A request of a node itself, where a client's request could be. Its first word says which it is: no command of clients begins with
/// `dcache.`, and no client can send one of these. The words behind it are listed here.
///
/// A node that does not know the first word answers that the command is unknown. So a new command comes with a new level, and is said
/// once the cluster is there ([`crate::level`]). Neither the first word nor what follows it changes while nodes that know it are spoken to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerCommand {
    /// Asks whether the node acts on an epoch of the metadata: the epoch.
    Acts,
    /// A request that may wait for keys, of another node's client: that node, its process, the client's number or 0 for one that does not
    /// wait, and the request.
    Block,
    /// Asks which copies have what a client wrote, for `WAIT`: for each partition its number, a term and a place in its log.
    ReplicaAcks,
    /// A transaction that runs as a whole: one of its keys, how many keys are watched, each of these with its number, and each request
    /// as it was encoded.
    Exec,
    /// Has the node take marks of invalidated tags and beginnings of keys: as `core::invalidation` writes them.
    Invalidate,
    /// Asks for all marks there are.
    ListInvalidations,
    /// Has the node bring a [`PeerCommand::Invalidate`] to another one: that node, and the request as it is encoded. Answers what came of it, or
    /// 0 while nothing has.
    InvalidateVia,
    /// A memcached request about one key: the key, the verb, its words, and data where the verb has some.
    Memcached,
    /// Asks for the text of a script: its sum.
    Script,
    /// Tells of subscribers, messages, events of keys and changed keys: as `core::interests` writes them.
    PubSub,
    /// Asks what a watched key holds: the key.
    Watch,
}

impl PeerCommand {
    pub const ALL: [PeerCommand; 11] = [
        PeerCommand::Acts,
        PeerCommand::Block,
        PeerCommand::ReplicaAcks,
        PeerCommand::Exec,
        PeerCommand::Invalidate,
        PeerCommand::ListInvalidations,
        PeerCommand::InvalidateVia,
        PeerCommand::Memcached,
        PeerCommand::Script,
        PeerCommand::PubSub,
        PeerCommand::Watch,
    ];

    const PREFIX: &[u8] = b"dcache.";

    /// The request's first word.
    pub const fn word(self) -> &'static [u8] {
        match self {
            PeerCommand::Acts => b"dcache.acts",
            PeerCommand::Block => b"dcache.block",
            PeerCommand::ReplicaAcks => b"dcache.copies",
            PeerCommand::Exec => b"dcache.exec",
            PeerCommand::Invalidate => b"dcache.mark",
            PeerCommand::ListInvalidations => b"dcache.marks",
            PeerCommand::InvalidateVia => b"dcache.markvia",
            PeerCommand::Memcached => b"dcache.memcached",
            PeerCommand::Script => b"dcache.script",
            PeerCommand::PubSub => b"dcache.talk",
            PeerCommand::Watch => b"dcache.watch",
        }
    }

    /// The first level whose nodes know it.
    pub const fn since(self) -> u16 {
        match self {
            PeerCommand::ReplicaAcks | PeerCommand::Exec | PeerCommand::Memcached => 1,
            PeerCommand::PubSub | PeerCommand::Watch => 1,
            PeerCommand::Acts | PeerCommand::Block | PeerCommand::Script => 2,
            PeerCommand::Invalidate | PeerCommand::ListInvalidations | PeerCommand::InvalidateVia => 3,
        }
    }

    /// The one that a request with this first word is; none: it is a client's.
    #[inline]
    pub fn of(word: &[u8]) -> Option<PeerCommand> {
        if !word.starts_with(PeerCommand::PREFIX) {
            return None;
        }
        PeerCommand::ALL.into_iter().find(|command| command.word() == word)
    }
}

/// Outcome of a forwarded request, before its RESP reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataStatus {
    Replied,
    /// The receiver does not own the slot under its view; nothing was executed.
    NotOwner,
}

/// How long a forwarded request took at the node that answered it, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServedTimes {
    pub queue_us: u32,
    pub run_us: u32,
    pub replication_us: u32,
}

impl ServedTimes {
    const BYTES: usize = 12;

    fn encode(self) -> [u8; ServedTimes::BYTES] {
        let mut bytes = [0; ServedTimes::BYTES];
        for (to, time) in bytes.chunks_exact_mut(4).zip([self.queue_us, self.run_us, self.replication_us]) {
            to.copy_from_slice(&time.to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8; ServedTimes::BYTES]) -> ServedTimes {
        let time = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        ServedTimes { queue_us: time(0), run_us: time(4), replication_us: time(8) }
    }
}

/// A data reply's status where [`ServedTimes`] follow the RESP reply. Said from level [`crate::level::SERVED_TIMES`] on, of requests that
/// took long.
const REPLIED_WITH_TIMES: u8 = 2;

/// Bytes before the RESP reply in a data reply's content.
pub const DATA_REPLY_HEADER_BYTES: usize = 9;

/// What a node answers to a forwarded request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataReply<'a> {
    pub id: u64,
    pub status: DataStatus,
    pub resp: &'a [u8],
    /// None: it did not take long there, or the node does not say.
    pub times: Option<ServedTimes>,
}

/// Reads a data reply's content.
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

/// Opens a data reply frame in `out`: the caller appends the RESP reply and calls [`close_data_reply`] with the returned mark.
pub fn open_data_reply(id: u64, out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&id.to_le_bytes());
    out.push(0);
    start
}

/// Writes length and status of the frame opened at `start`.
pub fn close_data_reply(start: usize, status: DataStatus, out: &mut [u8]) {
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    out[start + 12] = match status {
        DataStatus::Replied => 0,
        DataStatus::NotOwner => 1,
    };
}

/// As [`close_data_reply`], of a request that was answered and took long.
pub fn close_timed_reply(start: usize, times: ServedTimes, out: &mut Vec<u8>) {
    out.extend_from_slice(&times.encode());
    close_data_reply(start, DataStatus::Replied, out);
    out[start + 12] = REPLIED_WITH_TIMES;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_reads_back_and_refuses_others() {
        for kind in [LinkKind::Control, LinkKind::Data, LinkKind::Heartbeat, LinkKind::Replication] {
            for is_addressed in [false, true] {
                let hello = Hello { kind, is_addressed };
                assert_eq!(Hello::decode(hello.encode()), Ok(hello));
            }
        }
        let plain = Hello { kind: LinkKind::Control, is_addressed: false };
        assert_eq!(Hello::decode(*b"GET / HT"), Err(HelloError::Magic));
        assert_eq!(Hello::decode(*b"DCPEER\x00\x01"), Err(HelloError::Version(0)), "too old");
        assert_eq!(Hello::decode(*b"DCPEER\x09\x01"), Ok(plain), "newer, and knows us");
        assert_eq!(Hello::decode(*b"DCPEER\x01\x09"), Err(HelloError::Kind(9)));
    }

    #[test]
    fn whom_a_link_is_for_reads_back() {
        let addressee = Addressee { cluster: NodeId(u64::MAX - 1), node: NodeId(7) };
        assert_eq!(Addressee::decode(addressee.encode()), addressee);
    }

    #[test]
    fn who_sends_copies_reads_back() {
        let hello = ReplicationHello { node: NodeId(u64::MAX - 1), incarnation: Incarnation(7) };
        assert_eq!(ReplicationHello::decode(hello.encode()), hello);
    }

    #[test]
    fn commands_of_nodes_are_known_by_words_that_earlier_releases_say() {
        let of_level = |level: u16| {
            let words = PeerCommand::ALL.into_iter().filter(|command| command.since() == level);
            words.map(|command| String::from_utf8_lossy(command.word()).into_owned()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(of_level(1), "dcache.copies dcache.exec dcache.memcached dcache.talk dcache.watch");
        assert_eq!(of_level(2), "dcache.acts dcache.block dcache.script");
        assert_eq!(of_level(3), "dcache.mark dcache.marks dcache.markvia");
        for command in PeerCommand::ALL {
            assert!(command.since() <= crate::LEVEL);
            assert_eq!(PeerCommand::of(command.word()), Some(command));
        }
        for word in ["get", "exec", "dcache.", "dcache.ex", "DCACHE.EXEC", "dcache.execute"] {
            assert_eq!(PeerCommand::of(word.as_bytes()), None, "{word}");
        }
    }

    #[test]
    fn data_frames_read_back() {
        for [user, epoch, host, writer] in
            [[0; 4], [1 << 40, 0, 0, 0], [0, 9, 0, 0], [0, 0, 5, 0], [0, 0, 0, 8], [1, 1 << 50, u64::MAX, 1 << 63]]
        {
            let mut out = Vec::new();
            let header = DataHeader { id: 7, database: 3, resp: 3, user, epoch, host, writer };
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
        assert_eq!(decode_data_reply(&out[start + 4..start + 20]), None, "too short for its times");
    }
}
