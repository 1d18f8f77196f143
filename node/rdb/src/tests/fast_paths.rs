//! The readers that skip or borrow elements agree with the general one, also on damaged input.

use super::{records, text, value, written};
use crate::RdbVersion;
use crate::bytes::{put_length, put_text};
use crate::file::{FileReader, KeyRecord, NextKey, Record, WholeKey};
use crate::pack::PackWriter;
use crate::payload::{ElementRef, PayloadReader, body_of, visit_elements};
use crate::types;
use crate::value::Element;
use crate::write::FileWriter;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

const VERSION: RdbVersion = RdbVersion::REDIS_7_4;

fn decoded(body: &[u8]) -> Option<Vec<Element>> {
    let mut reader = PayloadReader::new(body, VERSION).ok()?;
    let mut elements = Vec::new();

    while let Some(element) = reader.next_element().ok()? {
        elements.push(element);
    }
    Some(elements)
}

/// Generates the type byte and the encoding of a value, either plain or as a listpack.
fn body() -> impl Strategy<Value = Vec<u8>> {
    let plain = value().prop_map(|(kind, elements)| {
        let value = written(kind, VERSION, &elements);
        [vec![value.number], value.value].concat()
    });

    let numbers = select(&[types::LIST_PACKED, types::SET_PACKED, types::SORTED_SET_PACKED, types::HASH_PACKED][..]);
    let element = prop_oneof![text(), any::<i32>().prop_map(|number| number.to_string().into_bytes())];
    let packed = (numbers, vec(element, 0..5)).prop_map(|(number, elements)| {
        let mut pack = PackWriter::new();
        for element in &elements {
            pack.text(element);
        }

        let mut body = vec![number];
        if number == types::LIST_PACKED {
            put_length(1, &mut body);
            put_length(2, &mut body);
        }
        put_text(&pack.finish(), &mut body);
        body
    });

    prop_oneof![plain, packed]
}

/// Returns the records of a file, reading whole keys wherever possible.
fn records_of_whole_keys(bytes: &[u8], chunk: usize) -> Vec<Record> {
    let mut reader = FileReader::new();
    let mut chunks = bytes.chunks(chunk);
    let mut found = Vec::new();

    while !reader.is_over() {
        match reader.next_whole_key() {
            NextKey::Whole(key) => {
                let mut payload = Vec::new();
                key.value.write_payload(&mut payload);
                let elements = decoded(body_of(&payload).unwrap().0).unwrap();

                let WholeKey { database, expires_at_ms, .. } = key;
                let name = key.name.to_vec();
                found.push(Record::Key(KeyRecord {
                    database,
                    name,
                    expires_at_ms,
                    used: key.used,
                    kind: Ok(key.kind),
                    is_marked: key.value.is_marked(),
                }));
                found.extend(elements.into_iter().map(Record::Element));
                found.push(Record::KeyEnd { lost: None });
            }
            NextKey::Incomplete => reader.feed(chunks.next().unwrap()),
            NextKey::Other => match reader.next_record().unwrap() {
                Some(record) => found.push(record),
                None => reader.feed(chunks.next().unwrap()),
            },
        }
    }

    found
}

proptest! {
    #[test]
    fn borrowed_elements_match_decoded_ones(mut body in body(), damage: Option<(Index, u8)>) {
        if let Some((index, byte)) = damage {
            *index.get_mut(&mut body) = byte;
        }

        let mut elements = Vec::new();
        let is_valid = visit_elements(&body, |element| {
            elements.push(match element {
                ElementRef::Item(item) => Element::Item(item.into()),
                ElementRef::Member(member) => Element::Member(member.into()),
                ElementRef::Scored(member, score) => Element::Scored { member: member.into(), score },
                ElementRef::Field(field, value) => {
                    Element::Field { field: field.into(), value: value.into(), expires_at_ms: None }
                }
            });
            true
        });

        if let Some(is_valid) = is_valid {
            prop_assert_eq!(is_valid.then_some(elements), decoded(&body));
        }
    }

    #[test]
    fn whole_keys_match_decoded_ones(keys in vec((0..2u64, text(), any::<Option<u32>>(), body()), 0..6), chunk in 50..500usize) {
        let mut writer = FileWriter::new(VERSION);
        for (database, name, expiry, body) in keys.iter().filter(|key| decoded(&key.3).is_some()) {
            writer.key_of(*database, name, expiry.map(u64::from), body[0], &body[1..]);
        }

        let bytes = writer.finish();
        prop_assert_eq!(records_of_whole_keys(&bytes, chunk), records(&bytes, chunk).0);
    }
}
