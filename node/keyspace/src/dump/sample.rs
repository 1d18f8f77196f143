//! Dumps part of a set or a sorted set, so that another node can compute with it without receiving all of it.

use crate::Context;
use crate::intersection::Members;
use crate::number::parse_integer;
use dcache_engine::ValueRef;
use dcache_protocol::error::WireError;
use dcache_rdb::payload::{PayloadReader, body_of, of_value};
use dcache_rdb::value::Element;
use dcache_rdb::write::ValueWriter;
use dcache_rdb::{RdbKind, RdbVersion};
use std::collections::BTreeMap;

/// Implements the internal request `SAMPLE key length [member ...]`.
///
/// Replies with the number of members and a `DUMP` payload, or with null if the key does not exist. The payload has
/// those of the listed members that exist, and as many others as it takes to reach `length`. A value of another type is
/// reported as an empty string without members.
pub(crate) fn sample(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let length = context.args.get(2).and_then(parse_integer).and_then(|length| usize::try_from(length).ok());
    let length = length.filter(|length| *length > 0).ok_or(WireError::NotInteger)?;

    let mut guard = context.lock(key);
    let Some(value) = context.value(&mut guard, key) else {
        context.reply.null();
        return Ok(());
    };

    let (size, payload) = match Members::new(value) {
        None => (0, super::dumped(ValueRef::String(b""), 0)),
        Some(members) if members.len() <= length => (members.len(), super::dumped(value, 0)),
        Some(members) => (members.len(), dump_part(members, context.args.iter().skip(3), length)),
    };

    context.reply.array(2);
    context.reply.integer(size as i64);
    context.reply.bulk(payload);
    Ok(())
}

/// Returns the members in the payload of a sample, or `None` if it is malformed.
pub fn members_of(payload: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (body, version) = body_of(payload).ok()?;
    let mut reader = PayloadReader::new(body, version).ok()?;

    let mut members = Vec::new();
    while let Some(element) = reader.next_element().ok()? {
        if let Element::Member(member) | Element::Scored { member, .. } = element {
            members.push(member.to_vec());
        }
    }
    Some(members)
}

fn dump_part<'a>(members: Members<'_>, wanted: impl Iterator<Item = &'a [u8]>, length: usize) -> Vec<u8> {
    let found = wanted.filter_map(|member| Some((member.to_vec(), members.score(member)?)));
    let mut chosen: BTreeMap<Vec<u8>, f64> = found.collect();

    let mut cursor = 0;
    while chosen.len() < length {
        cursor = members.walk(cursor, length - chosen.len(), |member, score| {
            if chosen.len() < length {
                chosen.insert(member.to_vec(), score);
            }
        });
        if cursor == 0 {
            break;
        }
    }

    let is_sorted = matches!(members, Members::Scored(_));
    let kind = if is_sorted { RdbKind::SortedSet } else { RdbKind::Set };
    let mut writer = ValueWriter::new(kind, RdbVersion::REDIS_7_4);
    for (member, score) in &chosen {
        match is_sorted {
            true => writer.scored(member, *score),
            false => writer.text(member),
        }
    }
    of_value(writer.finish())
}
