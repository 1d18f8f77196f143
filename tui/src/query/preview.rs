//! Reads the previews of values in the key browser.
//!
//! A collection is shown by its length, because a single element can be arbitrarily large.

use super::{ListedKey, checked, describe};
use crate::value::CELL_BYTES;
use dcache_client::{Data, Value};
use dcache_protocol::text::counted_as;

/// A summary of a value that fits in a table cell.
#[derive(Clone, Debug)]
pub enum Preview {
    /// The first bytes of a string.
    Prefix(Vec<u8>),
    /// The length of a collection, such as `3 fields`.
    Length(String),
}

/// Sets the preview of each key that the user may read.
pub async fn read(data: &mut Data, keys: &mut [ListedKey]) -> Result<(), String> {
    // If ACL rules deny this, listing keys would count as hits and protect them from eviction.
    let reply = data.call(&["CLIENT", "NO-TOUCH", "ON"]).await.map_err(describe)?;
    if checked(reply).is_err() {
        return Ok(());
    }

    // The range is inclusive. The extra byte shows that the value continues.
    let last = CELL_BYTES.to_string();
    let mut requests: Vec<Vec<&[u8]>> = Vec::new();
    let mut requested = Vec::new();

    for ListedKey { key, kind, preview, .. } in keys {
        let name = &key.name[..];
        let (request, units): (Vec<&[u8]>, _) = match kind.as_deref() {
            Some("string") => (vec![b"GETRANGE", name, b"0", last.as_bytes()], ["byte", "bytes"]),
            Some("hash") => (vec![b"HLEN", name], ["field", "fields"]),
            Some("list") => (vec![b"LLEN", name], ["element", "elements"]),
            Some("set") => (vec![b"SCARD", name], ["member", "members"]),
            Some("zset") => (vec![b"ZCARD", name], ["member", "members"]),
            Some("stream") => (vec![b"XLEN", name], ["entry", "entries"]),
            _ => continue,
        };
        requests.push(request);
        requested.push((preview, units));
    }

    let replies = data.pipeline(&requests).await.map_err(describe)?;
    for ((preview, [singular, plural]), reply) in requested.into_iter().zip(replies) {
        *preview = match reply {
            Value::Bulk(bytes) => Some(Preview::Prefix(bytes)),
            Value::Integer(length) => Some(Preview::Length(counted_as(length, singular, plural))),
            _ => None,
        };
    }

    Ok(())
}
