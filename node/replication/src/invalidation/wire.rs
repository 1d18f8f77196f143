//! The encoding of invalidation targets and records, in peer requests and in the invalidation log.
//!
//! ```text
//!  target   w │ tag hashes, u64 each         t │ narrow tag hashes, u32 each
//!           k │ key hashes, u64 each         p │ database u16 │ prefix         W, T and P are the soft variants
//!  record   invalidation time u64 │ length u32 │ target, or one of:
//!           a │ target        the target is in the archive
//!           f                 the time is the floor of prefix records
//!           c                 the time is the node's `Completeness`
//! ```
//!
//! Integers are little-endian.

use super::catch_up::Completeness;
use dcache_engine::{InvalidationTarget, KeyHash, KnownInvalidations, TagHash};
use dcache_protocol::resp::value::{Value, parse_value};

/// Encodes targets as request arguments: one for all keys, one for all tags of each kind, and one per prefix.
pub fn to_args(targets: &[InvalidationTarget]) -> Vec<Vec<u8>> {
    let mut tags = vec![b't'];
    let mut soft = vec![b'T'];
    let mut wide = vec![b'w'];
    let mut soft_wide = vec![b'W'];
    let mut keys = vec![b'k'];
    let mut args = Vec::new();
    let mut prefix = |kind: &[u8], database: &u16, bytes: &[u8]| {
        args.push([kind, &database.to_le_bytes(), bytes].concat());
    };

    for target in targets {
        match target {
            InvalidationTarget::Tag(hash) if hash.is_narrow() => tags.extend(hash.low().to_le_bytes()),
            InvalidationTarget::SoftTag(hash) if hash.is_narrow() => soft.extend(hash.low().to_le_bytes()),
            InvalidationTarget::Tag(TagHash(hash)) => wide.extend(hash.to_le_bytes()),
            InvalidationTarget::SoftTag(TagHash(hash)) => soft_wide.extend(hash.to_le_bytes()),
            InvalidationTarget::Key(KeyHash(hash)) => keys.extend_from_slice(&hash.to_le_bytes()),
            InvalidationTarget::Prefix(database, bytes) => prefix(b"p", database, bytes),
            InvalidationTarget::SoftPrefix(database, bytes) => prefix(b"P", database, bytes),
        }
    }

    args.extend([tags, soft, wide, soft_wide, keys].into_iter().filter(|hashes| hashes.len() > 1));
    args
}

/// Decodes one argument that [`to_args`] has produced.
pub(super) fn targets_of(arg: &[u8]) -> Option<Vec<InvalidationTarget>> {
    match arg.split_first()? {
        (kind @ (b't' | b'T'), tags) => {
            let (hashes, rest) = tags.as_chunks::<4>();
            let target = if *kind == b't' { InvalidationTarget::Tag } else { InvalidationTarget::SoftTag };
            let tag = |hash: &[u8; 4]| target(TagHash(u32::from_le_bytes(*hash).into()));
            rest.is_empty().then(|| hashes.iter().map(tag).collect())
        }
        (kind @ (b'w' | b'W'), tags) => {
            let (hashes, rest) = tags.as_chunks::<8>();
            let target = if *kind == b'w' { InvalidationTarget::Tag } else { InvalidationTarget::SoftTag };
            let tag = |hash: &[u8; 8]| target(TagHash(u64::from_le_bytes(*hash)));
            rest.is_empty().then(|| hashes.iter().map(tag).collect())
        }
        (b'k', keys) => {
            let (hashes, rest) = keys.as_chunks::<8>();
            let key = |hash: &[u8; 8]| InvalidationTarget::Key(KeyHash(u64::from_le_bytes(*hash)));
            rest.is_empty().then(|| hashes.iter().map(key).collect())
        }
        (kind @ (b'p' | b'P'), prefix) => {
            let (database, bytes) = prefix.split_first_chunk::<2>()?;
            let target = if *kind == b'p' { InvalidationTarget::Prefix } else { InvalidationTarget::SoftPrefix };
            Some(vec![target(u16::from_le_bytes(*database), bytes.into())])
        }
        _ => None,
    }
}

/// A node's clock, floors and records, as sent to another node or appended to the log:
///
/// ```text
///  invalidation clock u64 │ floor u64 │ records
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Records {
    pub known: KnownInvalidations,
    pub completeness: Option<Completeness>,
}

impl Records {
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        let KnownInvalidations { logical_time, floor, prefix_floor, invalidations, archived } = &self.known;
        bytes.extend_from_slice(&logical_time.to_le_bytes());
        bytes.extend_from_slice(&floor.to_le_bytes());

        let mut record = |logical_time: u64, kind: &[u8], target: &[InvalidationTarget]| {
            let arg = to_args(target).concat();
            bytes.extend_from_slice(&logical_time.to_le_bytes());
            bytes.extend_from_slice(&((kind.len() + arg.len()) as u32).to_le_bytes());
            bytes.extend_from_slice(kind);
            bytes.extend_from_slice(&arg);
        };

        for (target, time) in invalidations {
            record(*time, b"", std::slice::from_ref(target));
        }
        for (target, time) in archived {
            record(*time, b"a", std::slice::from_ref(target));
        }
        if *prefix_floor > 0 {
            record(*prefix_floor, b"f", &[]);
        }
        if let Some(Completeness(number)) = self.completeness {
            record(number, b"c", &[]);
        }
    }

    /// Returns `None` if the bytes are malformed.
    pub fn decode(mut bytes: &[u8]) -> Option<Records> {
        let logical_time = take_number(&mut bytes)?;
        let floor = take_number(&mut bytes)?;
        let mut known = KnownInvalidations { logical_time, floor, ..KnownInvalidations::default() };
        let mut completeness = None;

        while !bytes.is_empty() {
            let time = take_number(&mut bytes)?;
            let (length, rest) = bytes.split_first_chunk::<4>()?;
            let (arg, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            let timed = |arg| Some(targets_of(arg)?.into_iter().map(|target| (target, time)));
            match arg {
                b"f" => known.prefix_floor = time,
                b"c" => completeness = Some(Completeness(time)),
                [b'a', arg @ ..] => known.archived.extend(timed(arg)?),
                arg => known.invalidations.extend(timed(arg)?),
            }
            bytes = rest;
        }

        Some(Records { known, completeness })
    }
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = bytes.split_first_chunk::<8>()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*number))
}

/// The reply to a node that is catching up:
///
/// ```text
///  epoch u64 │ intact u64: 0 or 1 │ flags u8: 1 behind, 2 intact, 4 log unreadable │ records
/// ```
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CatchUpReply {
    pub epoch: u64,
    /// Whether the sender may be missing records.
    pub is_behind: bool,
    /// Whether the sender still has every record that it has confirmed.
    pub is_intact: bool,
    /// Whether the sender has a log that it cannot read at the moment.
    pub is_log_unreadable: bool,
    pub records: Records,
}

impl CatchUpReply {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(40 + 20 * self.records.known.invalidations.len());
        bytes.extend_from_slice(&self.epoch.to_le_bytes());
        bytes.extend_from_slice(&u64::from(self.is_intact).to_le_bytes());
        bytes.push(u8::from(self.is_behind) | u8::from(self.is_intact) << 1 | u8::from(self.is_log_unreadable) << 2);
        self.records.encode(&mut bytes);
        bytes
    }

    /// Decodes a RESP bulk string. Returns `None` if it is malformed.
    pub fn decode(reply: &[u8]) -> Option<CatchUpReply> {
        let Ok(Some((Value::Bulk(bytes), _))) = parse_value(reply, &Default::default()) else { return None };
        let mut rest = &bytes[..];
        let epoch = take_number(&mut rest)?;
        let intact = take_number(&mut rest)?;
        let (flags, rest) = rest.split_first()?;
        let is_behind = flags & 1 != 0;
        let is_intact = intact > 0 || flags & 2 != 0;

        Some(CatchUpReply {
            epoch,
            is_behind,
            is_intact,
            is_log_unreadable: flags & 4 != 0,
            records: Records::decode(rest)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::resp::reply::{Reply, Version};

    fn decode(bytes: &[u8]) -> Option<CatchUpReply> {
        let mut reply = Vec::new();
        Reply::new(&mut reply, Version::Resp2).bulk(bytes);
        CatchUpReply::decode(&reply)
    }

    #[test]
    fn reply_round_trips_and_rejects_truncation() {
        let invalidations = vec![
            (InvalidationTarget::Tag(TagHash(7)), 3),
            (InvalidationTarget::Prefix(0x103, b"page:"[..].into()), u64::MAX),
            (InvalidationTarget::Prefix(0, Box::default()), 0),
            (InvalidationTarget::SoftTag(TagHash(8)), 4),
            (InvalidationTarget::Tag(TagHash(u64::MAX)), 4),
            (InvalidationTarget::SoftTag(TagHash(1 << 32)), 4),
            (InvalidationTarget::SoftPrefix(1, b"x"[..].into()), 5),
        ];
        let archived = vec![(InvalidationTarget::Key(KeyHash(u64::MAX)), 6)];
        let known = KnownInvalidations { logical_time: 9, floor: 2, prefix_floor: 1, invalidations, archived };
        let records = Records { known, completeness: Some(Completeness(4)) };
        for is_behind in [false, true] {
            let reply = CatchUpReply {
                epoch: 11,
                is_behind,
                is_intact: !is_behind,
                is_log_unreadable: is_behind,
                records: records.clone(),
            };
            let bytes = reply.encode();
            assert_eq!(decode(&bytes), Some(reply));

            let record_ends = [33, 50, 70, 85, 102, 123, 144, 160, 182, 195];
            for length in (0..bytes.len()).filter(|length| !record_ends.contains(length)) {
                assert_eq!(decode(&bytes[..length]), None, "{length}");
            }
        }
        for other in [&b""[..], b"x", b"t\0\0\0", b"p\0", b"k\0"] {
            assert_eq!(targets_of(other), None);
        }
    }
}
