//! `DUMP` and `RESTORE` for streams: entries, metadata about deleted entries, and consumer groups.

use dcache_engine::{Edit, Stream, StreamEntry, StreamId};
use dcache_rdb::Id;
use dcache_rdb::payload::PayloadReader;
use dcache_rdb::value::{Element, StreamCounts};
use dcache_rdb::write::ValueWriter;

/// A restored stream may use `HEAP_BYTES` of memory plus `HEAP_RATIO` times the payload size.
///
/// A payload can share one field name among any number of entries, while the engine shares it among a few hundred at
/// most. Without this limit, a small payload could consume unbounded memory.
const HEAP_BYTES: usize = 64 << 20;
const HEAP_RATIO: usize = 8;

fn event_names(id: StreamId) -> Id {
    Id::new(id.ms, id.sequence)
}

fn from_rdb_id(id: Id) -> StreamId {
    StreamId::new(id.ms, id.sequence)
}

pub fn write(stream: &Stream, writer: &mut ValueWriter) {
    for entries in stream.by_node() {
        let entries: Vec<StreamEntry<'_>> = entries.collect();
        for (index, entry) in entries.iter().enumerate() {
            writer.entry(event_names(entry.id), index == 0, &entry.fields().collect::<Vec<_>>());
        }
    }

    let counts =
        StreamCounts { max_deleted_id: event_names(stream.max_deleted_id()), entries_added: stream.entries_added() };
    writer.state(event_names(stream.last_id()), Some(counts));

    for (name, group) in stream.groups() {
        writer.group(name, event_names(group.last_delivered()), group.entries_read());
        for (name, consumer) in group.consumers() {
            writer.consumer(name, consumer.seen_ms);
            for (id, pending) in group.pending_of(name, ..) {
                writer.pending(event_names(id), pending.delivered_ms, pending.count);
            }
        }
    }
}

/// Fills an empty stream from a payload of length `bytes`. Returns `None` if the payload is invalid or needs too much
/// memory.
pub fn fill(edit: &mut Edit, reader: &mut PayloadReader<'_>, bytes: usize) -> Option<()> {
    let heap_max = HEAP_BYTES.saturating_add(HEAP_RATIO * bytes);
    // Redis 5 payloads lack the stream's entries-added counter and each group's entries-read counter.
    let mut has_counts = true;
    let mut group_name = Vec::new();
    let mut consumer_name = Vec::new();

    while let Some(element) = reader.next_element().ok()? {
        match element {
            Element::Entry { id, begins, fields } => {
                let fields: Vec<(&[u8], &[u8])> = fields.iter().map(|(name, value)| (&name[..], &value[..])).collect();
                let id = from_rdb_id(id);
                let is_behind = if begins { edit.begin_node(id, &fields) } else { edit.append_entry(id, &fields) };
                (is_behind && edit.stream().heap_bytes() <= heap_max).then_some(())?;
            }
            Element::State { last_id, counts } => {
                let last_id = from_rdb_id(last_id);
                let entries = edit.stream().len();
                (last_id >= edit.stream().last_id()).then_some(())?;

                has_counts = counts.is_some();
                let counts = counts.unwrap_or(StreamCounts { max_deleted_id: Id::default(), entries_added: entries });
                edit.set_stream(last_id, counts.entries_added, from_rdb_id(counts.max_deleted_id));
            }
            Element::Group { name, last_delivered, entries_read } => {
                let last_delivered = from_rdb_id(last_delivered);
                let entries_read = if has_counts { entries_read } else { edit.stream().entries_up_to(last_delivered) };
                edit.stream().group(&name).is_none().then_some(())?;

                edit.put_group(&name, last_delivered, entries_read);
                group_name = name;
            }
            Element::Consumer { name, seen_ms, active_ms } => {
                edit.stream().group(&group_name)?.consumer(&name).is_none().then_some(())?;
                edit.put_consumer(&group_name, &name, seen_ms, active_ms);
                consumer_name = name;
            }
            Element::Pending { id, delivered_ms, count } => {
                edit.put_pending(&group_name, from_rdb_id(id), &consumer_name, delivered_ms, count);
            }
            _ => return None,
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Keys;
    use dcache_rdb;
    use dcache_rdb::RdbVersion;
    use dcache_rdb::payload::{of_value, seal};

    /// Length of the footer that follows the value in a payload.
    const FOOT: usize = 10;

    /// Requests and replies recorded from a Redis server.
    const REPLIES: &str = include_str!("streams.txt");

    /// Returns the key and payload of each successful `RESTORE` in `REPLIES`.
    fn payloads() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
        REPLIES.lines().filter_map(|line| {
            let (key, text) = line.strip_prefix("RESTORE ")?.split_once(" 0 \"")?;
            let mut parts = text.strip_suffix("\" => +OK")?.split("\\x");
            let mut payload = parts.next()?.as_bytes().to_vec();
            for part in parts {
                payload.push(u8::from_str_radix(&part[..2], 16).ok()?);
                payload.extend_from_slice(&part.as_bytes()[2..]);
            }
            Some((key, payload))
        })
    }

    fn restore(keys: &Keys, key: &str, payload: &[u8]) -> String {
        let reply = keys.request(&[b"RESTORE", key.as_bytes(), b"0", payload, b"REPLACE"]);
        String::from_utf8(reply).expect("a status or an error")
    }

    fn dump(keys: &Keys, key: &str) -> Vec<u8> {
        let reply = keys.request(&[b"DUMP", key.as_bytes()]);
        let start = reply.iter().position(|byte| *byte == b'\n').expect("a length") + 1;
        reply[start..reply.len() - 2].to_vec()
    }

    #[test]
    fn restores_redis_stream_payloads() {
        let keys = Keys::new();
        for line in REPLIES.lines().filter(|line| !line.starts_with('#')) {
            let (request, reply) = line.split_once(" =>").expect("request => reply");
            let received = keys.run_line(request).replace("\r\n", " ").replace('\0', "\\0");
            assert_eq!(received.trim(), reply.trim(), "{request}");
        }
        let active = |text: String| text.matches("active-time\r\n:-1\r\n").count();
        assert_eq!(
            active(keys.run_line("XINFO STREAM 7groups FULL")),
            2,
            "one consumer in each group was never active"
        );
        assert_eq!(active(keys.run_line("XINFO STREAM groups FULL")), 0, "this payload version has no active time");
    }

    #[test]
    fn stream_dumps_match_redis() {
        let keys = Keys::new();
        for (key, payload) in payloads() {
            assert_eq!(restore(&keys, key, &payload), "+OK\r\n");
            let dumped = dump(&keys, key);
            if ["mixed", "long", "groups", "empty", "never"].contains(&key) {
                assert!(dumped == payload, "{key} is {dumped:02x?}, not {payload:02x?}");
            }
            assert_eq!(restore(&keys, "again", &dumped), "+OK\r\n");
            assert!(dump(&keys, "again") == dumped, "{key} changed after a round trip");
        }
    }

    #[test]
    fn corrupt_payloads_are_rejected_or_safely_restored() {
        let keys = Keys::new();
        let check = |mut body: Vec<u8>| {
            seal(&mut body, RdbVersion::REDIS_7);
            let reply = restore(&keys, "s", &body);
            if reply == "+OK\r\n" {
                keys.request(&[b"XINFO", b"STREAM", b"s", b"FULL", b"COUNT", b"0"]);
                keys.request(&[b"XREVRANGE", b"s", b"+", b"-"]);
                let dumped = dump(&keys, "s");
                assert_eq!(restore(&keys, "t", &dumped), reply, "{body:02x?}");
            } else {
                assert_eq!(reply, "-ERR Bad data format\r\n");
            }
            reply == "+OK\r\n"
        };
        for (key, payload) in payloads().filter(|(key, _)| ["deleted", "7groups"].contains(key)) {
            let body = &payload[..payload.len() - FOOT];
            assert!(check(body.to_vec()));
            assert!(!check([body, b"\0"].concat()), "{key} was accepted with a trailing byte");
            for at in 0..body.len() {
                assert!(!check(body[..at].to_vec()), "{key} was accepted when truncated to {at} bytes");
                for byte in [0, 0x81, 0xff, body[at] ^ 1] {
                    let mut body = body.to_vec();
                    body[at] = byte;
                    check(body);
                }
            }
        }
    }

    #[test]
    fn shared_field_name_cannot_exhaust_memory() {
        let keys = Keys::new();
        let name = vec![b'x'; 1 << 20];
        let with = |entries: u64| {
            let mut writer = ValueWriter::new(dcache_rdb::RdbKind::Stream, RdbVersion::REDIS_7);
            (1..=entries).for_each(|entry| writer.entry(Id::new(0, entry), false, &[(&name, b"7")]));
            writer.state(
                Id::new(0, entries),
                Some(StreamCounts { max_deleted_id: Id::default(), entries_added: entries }),
            );
            let payload = of_value(writer.finish());
            assert!(payload.len() < 2 << 20, "the payload stores the name only once");
            restore(&keys, "s", &payload)
        };
        assert_eq!(with(10), "+OK\r\n");
        assert_eq!(with(1000), "-ERR Bad data format\r\n");
    }
}
