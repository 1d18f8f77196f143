//! Fuzzes the readers of RDB files and `DUMP` payloads.
//!
//! Checks that there is no panic, endless loop or allocation out of proportion to the input, and that the records do
//! not depend on how the input is split. A decoded value must survive being encoded and decoded again.
#![no_main]

use dcache_rdb::RdbVersion;
use dcache_rdb::file::{FileReader, Record};
use dcache_rdb::payload::{PayloadReader, body_of, of_value};
use dcache_rdb::value::Element;
use dcache_rdb::write::ValueWriter;
use libfuzzer_sys::fuzz_target;

/// Maximum number of records to examine. A few compressed bytes can expand to many elements.
const RECORDS_MAX: usize = 100_000;

fn records(bytes: &[u8], chunk: usize) -> (Vec<Record>, bool) {
    let (mut reader, mut found) = (FileReader::new(), Vec::new());
    for chunk in bytes.chunks(chunk) {
        reader.feed(chunk);
        loop {
            match reader.next_record() {
                Ok(Some(record)) => found.push(record),
                Ok(None) => break,
                Err(_) => return (found, false),
            }
            if found.len() > RECORDS_MAX {
                return (found, false);
            }
        }
    }
    (found, reader.finish().is_ok())
}

/// Returns the type and elements of a payload's value, or `None` if the payload is invalid or too large.
fn elements(body: &[u8], version: RdbVersion) -> Option<(dcache_rdb::RdbKind, Vec<Element>)> {
    let mut reader = PayloadReader::new(body, version).ok()?;
    let (kind, mut found) = (reader.kind()?, Vec::new());
    while let Some(element) = reader.next_element().ok()? {
        found.push(element);
        if found.len() > RECORDS_MAX {
            return None;
        }
    }
    Some((kind, found))
}

fuzz_target!(|input: (u8, u16, &[u8])| {
    let (chunk, version, bytes) = input;
    let version = RdbVersion(version % 90);
    let magic = if version.is_valkey() { format!("VALKEY{:03}", version.0) } else { format!("REDIS{:04}", version.0) };
    let file = [magic.as_bytes(), bytes].concat();
    assert_eq!(records(&file, file.len()), records(&file, usize::from(chunk).max(1)));
    let _ = records(bytes, usize::from(chunk).max(1));
    if let Some((kind, found)) = elements(bytes, version) {
        let write = |elements: &[Element]| {
            let mut writer = ValueWriter::new(kind, RdbVersion::REDIS_7_4);
            elements.iter().for_each(|element| writer.element(element));
            of_value(writer.finish())
        };
        let payload = write(&found);
        let (body, version) = body_of(&payload).expect("it was just written");
        let (_, again) = elements(body, version).expect("it was just written");
        assert!(write(&again) == payload);
    }
});
