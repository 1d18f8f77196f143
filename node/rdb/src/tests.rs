//! Tests that RDB data round-trips in any chunking, and that corrupt input is reported without a panic.

#![allow(clippy::unwrap_used)]

mod fast_paths;

use super::file::{Checksum, FileReader, KeyRecord, LastUse, Record};
use super::payload::{PayloadReader, body_of, of_value};
use super::value::{Element, StreamCounts};
use super::write::{FileWriter, ValueWriter};
use super::{Id, RdbKind, RdbVersion, types};
use dcache_test_size::sized;
use proptest::collection::vec;
use proptest::prelude::*;

/// Feeds a file to a reader in chunks of `chunk` bytes. Returns its records and any error.
fn records(bytes: &[u8], chunk: usize) -> (Vec<Record>, Result<(), String>) {
    let (mut reader, mut found) = (FileReader::new(), Vec::new());
    for chunk in bytes.chunks(chunk) {
        reader.feed(chunk);
        loop {
            match reader.next_record() {
                Ok(Some(record)) => found.push(record),
                Ok(None) => break,
                Err(damage) => return (found, Err(damage.to_string())),
            }
        }
    }
    (found, reader.finish().map_err(|damage| damage.to_string()))
}

fn written(kind: RdbKind, version: RdbVersion, elements: &[Element]) -> super::write::EncodedValue {
    let mut writer = ValueWriter::new(kind, version);
    elements.iter().for_each(|element| writer.element(element));
    writer.finish()
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![vec(any::<u8>(), 0..80), any::<i64>().prop_map(|number| number.to_string().into_bytes())]
}

fn stream() -> impl Strategy<Value = Vec<Element>> {
    let entries = vec((0..3u64, 1..9u64, any::<bool>(), vec((text(), text()), 1..4)), 1..40);
    let pending = vec((any::<u64>(), any::<u64>(), 0..100u64), 0..5);
    let groups = vec((any::<u64>(), any::<Option<u32>>(), vec((any::<u64>(), pending), 0..3)), 0..3);
    (entries, groups, any::<Option<u32>>()).prop_map(|(entries, groups, added)| {
        let (mut id, mut elements) = (Id::default(), Vec::new());
        for (index, (ms, sequence, begins, fields)) in entries.into_iter().enumerate() {
            id = Id::new(id.ms + ms, id.sequence + sequence);
            elements.push(Element::Entry { id, begins: begins || index == 0, fields });
        }
        let counts = added.map(|added| StreamCounts { max_deleted_id: Id::new(1, 2), entries_added: u64::from(added) });
        elements.push(Element::State { last_id: id, counts });
        for (number, (ms, read, consumers)) in groups.into_iter().enumerate() {
            let entries_read = read.map(u64::from).filter(|_| counts.is_some());
            elements.push(Element::Group {
                name: number.to_string().into_bytes(),
                last_delivered: Id::new(ms, 7),
                entries_read,
            });
            for (number, (seen_ms, pending)) in consumers.into_iter().enumerate() {
                let name = number.to_string().into_bytes();
                elements.push(Element::Consumer { name, seen_ms, active_ms: Some(seen_ms) });
                for (index, (ms, delivered_ms, count)) in pending.into_iter().enumerate() {
                    // Generate a distinct ID for each pending entry, because an entry belongs to only one consumer.
                    let id = Id::new(ms, (10 * number + index) as u64);
                    elements.push(Element::Pending { id, delivered_ms, count });
                }
            }
        }
        elements
    })
}

/// Generates a valid value as its type and elements.
fn value() -> impl Strategy<Value = (RdbKind, Vec<Element>)> {
    let expiry = any::<Option<u32>>().prop_map(|at| at.map(u64::from));
    let field = (text(), text(), expiry);
    let scored = (text(), any::<f64>().prop_filter("a number", |score| !score.is_nan()));
    prop_oneof![
        text().prop_map(|text| (RdbKind::String, vec![Element::Text(text)])),
        vec(text(), 1..50).prop_map(|items| (RdbKind::List, items.into_iter().map(Element::Item).collect())),
        vec(text(), 1..50).prop_map(|members| (RdbKind::Set, members.into_iter().map(Element::Member).collect())),
        vec(scored, 1..50).prop_map(|scored| {
            (RdbKind::SortedSet, scored.into_iter().map(|(member, score)| Element::Scored { member, score }).collect())
        }),
        vec(field, 1..50).prop_map(|fields| {
            let field = |(field, value, expires_at_ms)| Element::Field { field, value, expires_at_ms };
            (RdbKind::Hash, fields.into_iter().map(field).collect())
        }),
        stream().prop_map(|elements| (RdbKind::Stream, elements)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sized(32, 256)))]

    #[test]
    fn payloads_round_trip((kind, elements) in value(), is_valkey: bool) {
        let version = if is_valkey { RdbVersion::VALKEY_9 } else { RdbVersion::REDIS_7_4 };
        let payload = of_value(written(kind, version, &elements));
        let (body, version) = body_of(&payload).unwrap();
        let mut reader = PayloadReader::new(body, version).unwrap();
        prop_assert_eq!(reader.kind(), Some(kind));
        let mut read = Vec::new();
        while let Some(element) = reader.next_element().unwrap() {
            read.push(element);
        }
        prop_assert_eq!(read, elements);
        // Every truncation of the body must fail with an error, not a panic.
        for cut in 0..body.len() {
            let mut reader = PayloadReader::new(&body[..cut], version);
            prop_assert!(reader.as_mut().map_or(true, |reader| loop {
                match reader.next_element() {
                    Ok(Some(_)) => {}
                    Ok(None) => break false,
                    Err(_) => break true,
                }
            }), "{} of {} bytes parsed as a complete value", cut, body.len());
        }
    }

    #[test]
    fn files_round_trip(
        keys in vec((0..3u64, text(), any::<Option<u32>>(), value()), 0..12),
        chunk in 1..200usize,
    ) {
        let mut writer = FileWriter::new(RdbVersion::REDIS_7_4);
        writer.note("redis-ver", "7.4.0");
        writer.library(b"#!lua name=a");
        let mut expected = vec![
            Record::Note { name: b"redis-ver".to_vec(), value: b"7.4.0".to_vec() },
            Record::Library(b"#!lua name=a".to_vec()),
        ];
        let mut bytes = Vec::new();
        for (database, name, expiry, (kind, elements)) in keys {
            let expires_at_ms = expiry.map(u64::from);
            writer.key(database, &name, expires_at_ms, &written(kind, RdbVersion::REDIS_7_4, &elements));
            bytes.extend(writer.take());
            expected.push(Record::Key(KeyRecord { database, name, expires_at_ms, used: None, kind: Ok(kind), is_marked: false }));
            expected.extend(elements.into_iter().map(Record::Element));
            expected.push(Record::KeyEnd { lost: None });
        }
        bytes.extend(writer.finish());
        expected.push(Record::End(Checksum::Right));
        let (read, end) = records(&bytes, chunk);
        prop_assert_eq!(end, Ok(()));
        prop_assert_eq!(read, expected);
        let cut = records(&bytes[..bytes.len() - 1], chunk);
        prop_assert_eq!(cut.1, Err(format!("the file is truncated (at byte {})", bytes.len() - 1)));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..300), number in 0..40u8, version in 0..90u16) {
        let mut file = format!("REDIS{:04}", version.min(17)).into_bytes();
        file.extend([number, 1, b'k']);
        file.extend(&bytes);
        let (whole, cut) = (records(&file, file.len()), records(&file, 7));
        prop_assert_eq!(whole, cut);
        if let Ok(mut reader) = PayloadReader::new(&[&[number][..], &bytes].concat(), RdbVersion(version)) {
            while let Ok(Some(_)) = reader.next_element() {}
        }
    }
}

#[test]
fn reading_resumes_at_bookmark() {
    let mut writer = FileWriter::new(RdbVersion::REDIS_7);
    for number in 0..20u64 {
        let key = number.to_string();
        writer.key(
            number / 10,
            key.as_bytes(),
            Some(5),
            &written(RdbKind::List, RdbVersion::REDIS_7, &[Element::Item(b"a".to_vec())]),
        );
    }
    let bytes = writer.finish();
    let (all, _) = records(&bytes, bytes.len());
    let (mut reader, mut before, mut tried) = (FileReader::new(), 0, 0);
    reader.feed(&bytes);
    while let Some(record) = reader.next_record().unwrap() {
        before += 1;
        let Some(bookmark) = reader.bookmark() else { continue };
        assert_eq!(record, Record::KeyEnd { lost: None });
        let mut resumed = FileReader::resume(bookmark);
        resumed.feed(&bytes[bookmark.at as usize..]);
        let rest: Vec<Record> = std::iter::from_fn(|| resumed.next_record().unwrap()).collect();
        assert_eq!(rest, all[before..]);
        tried += 1;
    }
    assert_eq!(tried, 20);
}

#[test]
fn long_strings_are_yielded_in_chunks() {
    let long = vec![b'x'; 5 << 20];
    let mut writer = FileWriter::new(RdbVersion::REDIS_7);
    writer.key(0, b"k", None, &written(RdbKind::String, RdbVersion::REDIS_7, &[Element::Text(long.clone())]));
    let (records, end) = records(&writer.finish(), 100_000);
    assert_eq!(end, Ok(()));
    let parts: Vec<Vec<u8>> = records
        .into_iter()
        .filter_map(|record| if let Record::Element(Element::Text(part)) = record { Some(part) } else { None })
        .collect();
    assert_eq!(parts.len(), 5);
    assert!(parts.concat() == long);
}

/// The test data is built from the format descriptions, because these encodings come from old or unreleased servers.
#[test]
fn encodings_of_other_releases_are_decoded() {
    let elements = |number: u8, version: RdbVersion, value: &[u8]| {
        let body = [&[number][..], value].concat();
        let mut reader = PayloadReader::new(&body, version).unwrap();
        let mut found = Vec::new();
        while let Some(element) = reader.next_element().unwrap_or_else(|stop| panic!("type {number}: {stop:?}")) {
            found.push(element);
        }
        found
    };
    let redis = RdbVersion(17);
    let scored = |member: &[u8], score| Element::Scored { member: member.to_vec(), score };
    let field = |field: &[u8], value: &[u8], expires_at_ms| Element::Field {
        field: field.to_vec(),
        value: value.to_vec(),
        expires_at_ms,
    };
    assert_eq!(
        elements(types::SORTED_SET_TEXT, redis, b"\x03\x01a\x033.5\x01b\xfe\x01c\xff"),
        [scored(b"a", 3.5), scored(b"b", f64::INFINITY), scored(b"c", f64::NEG_INFINITY)]
    );
    assert_eq!(elements(types::HASH_ZIPMAP, redis, b"\x07\x01\x01f\x01\x00v\xff"), [field(b"f", b"v", None)]);
    let ziplist = b"\0\0\0\0\0\0\0\0\0\0\x00\x01a\x03\xf3\xff";
    let ziplist = [&[ziplist.len() as u8][..], ziplist].concat();
    assert_eq!(elements(types::HASH_ZIPLIST, redis, &ziplist), [field(b"a", b"2", None)]);
    assert_eq!(elements(types::SORTED_SET_ZIPLIST, redis, &ziplist), [scored(b"a", 2.0)]);
    let items = [Element::Item(b"a".to_vec()), Element::Item(b"2".to_vec())];
    assert_eq!(elements(types::LIST_ZIPLIST, redis, &ziplist), items);
    assert_eq!(elements(types::LIST_OF_ZIPLISTS, redis, &[&[1], &ziplist[..]].concat()), items);
    let listpack = b"\0\0\0\0\0\0\x81a\x02\x02\x01\xff";
    let listpack = [&[listpack.len() as u8][..], listpack].concat();
    let soonest = 1000u64.to_le_bytes();
    let member = [Element::Member(b"a".to_vec())];
    assert_eq!(elements(types::SET_WITH_EXPIRIES_PACKED, redis, &[&soonest, &listpack[..]].concat()), member);
    assert_eq!(elements(types::SET_WITH_EXPIRIES, redis, &[&soonest, &b"\x01\x01\x01a"[..]].concat()), member);
    // Inline field names are stored as a listpack or individually. The listpack of values starts with the template's
    // ID.
    let names = b"\x01\x01\x04name";
    let values = b"\x0b\0\0\0\0\0\0\x07\x01\x05\x01\xff";
    assert_eq!(
        elements(types::HASH_TEMPLATE_PACKED, redis, &[&names[..], values].concat()),
        [field(b"name", b"5", None)]
    );
    assert_eq!(elements(types::HASH_TEMPLATE, redis, &[&names[..], b"\x01v"].concat()), [field(b"name", b"v", None)]);
}

#[test]
fn auxiliary_records_are_skipped() {
    let mut file = b"REDIS0017\xfa\x03ctm\xc0\x05\xfb\x01\x00\xf4\x01\x01\x00\xf2\x07\x01\x04name".to_vec();
    // A module's auxiliary data, then two keys: a hash that uses the template, and a module value.
    file.extend(b"\xf7\x81\0\0\0\0\0\0\0\x01\x02\x02\x05\x01x\x02\x03\x00");
    file.extend(b"\xfd\x02\0\0\0\xf8\x09\xf1\xf3\x01meta\x02\x05\x00\x20\x01h\x07\x01v");
    file.extend(b"\xf9\x08\x07\x01m\x09\x04\0\0\0\0\0\0\0\0\x01\x05\x00");
    file.extend(b"\xff\0\0\0\0\0\0\0\0");
    let key = |name: &[u8], expires_at_ms, used, kind| {
        Record::Key(KeyRecord {
            database: 0,
            name: name.to_vec(),
            expires_at_ms,
            used: Some(used),
            kind,
            is_marked: false,
        })
    };
    let end = Record::KeyEnd { lost: None };
    let expected = [
        Record::Note { name: b"ctm".to_vec(), value: b"5".to_vec() },
        key(b"h", Some(2000), LastUse::SecondsAgo(9), Ok(RdbKind::Hash)),
        Record::Element(Element::Field { field: b"name".to_vec(), value: b"v".to_vec(), expires_at_ms: None }),
        end.clone(),
        key(b"m", None, LastUse::Frequency(8), Err("a value of a module")),
        end,
        Record::End(Checksum::None),
    ];
    for chunk in [1, 7, file.len()] {
        let (records, end) = records(&file, chunk);
        assert_eq!((&records[..], end), (&expected[..], Ok(())));
    }
}

#[test]
fn unsupported_files_are_rejected_immediately() {
    let why = |bytes: &[u8]| records(bytes, 9).1.expect_err("not a supported RDB file");
    assert_eq!(why(b""), "the file is empty (at byte 0)");
    assert_eq!(why(b"GIF89a......"), "the file is not an RDB file (at byte 0)");
    assert_eq!(why(b"*2\r\n$6\r\nSELECT"), "the file is an append-only file (AOF), not an RDB file (at byte 0)");
    assert_eq!(
        why(b"VCS\x01\x01\0\x01......"),
        "whole-file compression (Valkey 9.2 or later) is not supported; save the file without it (at byte 0)"
    );
    assert!(why(b"REDIS0018\xff").contains("newer than this release supports"));
    assert!(why(b"VALKEY083\xff").contains("newer than this release supports"));
    assert!(why(b"REDIS0009\xc8").contains("SAVE RDB"));
    assert_eq!(why(b"REDIS0011\x06\x01k"), "unsupported module value format from a Redis 4 prerelease (at byte 9)");
}

#[test]
fn file_version_is_raised_when_required() {
    let hash = |expires_at_ms| {
        let field = Element::Field { field: b"f".to_vec(), value: b"v".to_vec(), expires_at_ms };
        written(RdbKind::Hash, RdbVersion::REDIS_7_4, &[field])
    };
    for (expires_at_ms, version) in [(None, RdbVersion::REDIS_7), (Some(5), RdbVersion::REDIS_7_4)] {
        let mut writer = FileWriter::rising(RdbVersion::REDIS_7, RdbVersion::REDIS_7_4);
        let mut file = writer.take();
        let written = hash(expires_at_ms);
        writer.raise_to(written.version);
        writer.key(0, b"h", None, &written);
        let head = writer.raised_head();
        file.extend(writer.finish());
        if let Some(head) = head {
            file[..head.len()].copy_from_slice(&head);
        }
        let mut reader = FileReader::new();
        reader.feed(&file);
        let last = std::iter::from_fn(|| reader.next_record().unwrap()).last();
        assert_eq!((reader.version(), last), (version, Some(Record::End(Checksum::Right))));
    }
}
