//! Reads one page of a key of any type.

use super::scan::{ListedKey, attributes};
use super::{KeyRef, call, check_key_names, connect, describe, scanned, select, strings, text};
use crate::cluster::Cluster;
use crate::value::{PAGE_BYTES, first_page};
use dcache_client::{Data, Value};
use dcache_protocol::control::Location;
use dcache_protocol::namespace::DATABASES;

/// Maximum number of elements to request for one page.
const ELEMENTS_PER_PAGE: usize = 100;

/// Approximate size of a page of large elements.
const ELEMENT_BYTES_PER_PAGE: usize = 256 << 10;

#[derive(Clone, Debug)]
pub struct KeyPage {
    pub listed: ListedKey,
    pub location: Location,
    /// Other databases that hold a key of this name. Set only for a key from a usage report.
    pub also_in: Vec<u16>,
    /// Number of bytes or elements in the whole value.
    pub length: usize,
    pub content: Content,
    /// The cursor of the next page.
    pub next: Option<String>,
}

#[derive(Clone, Debug)]
pub enum Content {
    Missing,
    Bytes(Vec<u8>),
    /// The headings of two columns, and a label and a value per element.
    Elements([&'static str; 2], Vec<[Vec<u8>; 2]>),
}

pub async fn read(cluster: &Cluster, mut key: KeyRef, is_reported: bool, cursor: &str) -> Result<KeyPage, String> {
    let mut data = connect(cluster, key.database).await?;
    let mut also_in = Vec::new();
    if is_reported {
        check_key_names(cluster).await?;
        also_in = databases_with(&mut data, &key.name).await?;
        key.database = also_in.first().copied().filter(|_| !also_in.contains(&key.database)).unwrap_or(key.database);
        also_in.retain(|database| *database != key.database);
        data = connect(cluster, key.database).await?;
    }

    let kind = text(&call(&mut data, &[b"TYPE", &key.name]).await?);
    let listed = attributes(&mut data, key.database, std::slice::from_ref(&key.name)).await?.remove(0);
    let location = cluster.control.locate(key.database, &key.name).await.map_err(describe)?;
    let mut page = KeyPage { listed, location, also_in, length: 0, content: Content::Missing, next: None };
    if kind != "none" {
        read_content(&mut data, &kind, cursor, &mut page).await?;
    }
    Ok(page)
}

async fn databases_with(data: &mut Data, name: &[u8]) -> Result<Vec<u16>, String> {
    let mut found = Vec::new();
    for database in 0..DATABASES {
        // A user who may not select databases sees only the first.
        if select(data, database).await.is_ok() && text(&call(data, &[b"TYPE", name]).await?) != "none" {
            found.push(database);
        }
    }
    Ok(found)
}

async fn read_content(data: &mut Data, kind: &str, cursor: &str, page: &mut KeyPage) -> Result<(), String> {
    let (length, read, headings) = match kind {
        "string" => ("STRLEN", "GETRANGE", ["", ""]),
        "list" => ("LLEN", "LRANGE", ["INDEX", "ELEMENT"]),
        "zset" => ("ZCARD", "ZRANGE", ["SCORE", "MEMBER"]),
        "hash" => ("HLEN", "HSCAN", ["FIELD", "VALUE"]),
        "set" => ("SCARD", "SSCAN", ["", "MEMBER"]),
        "stream" => ("XLEN", "XRANGE", ["ID", "FIELDS"]),
        other => return Err(format!("this version cannot show a value of type {other}")),
    };

    let name = &page.listed.key.name[..];
    page.length = call(data, &[length.as_bytes(), name]).await?.as_integer().unwrap_or_default() as usize;
    let element_bytes = page.listed.bytes.unwrap_or_default() as usize / page.length.max(1);
    let count = match kind {
        "string" => PAGE_BYTES,
        _ => (ELEMENT_BYTES_PER_PAGE / element_bytes.max(1)).clamp(1, ELEMENTS_PER_PAGE),
    };

    let cursor = if cursor.is_empty() { "0" } else { cursor };
    let start: usize = cursor.parse().unwrap_or_default();
    let range = match kind {
        "hash" | "set" => format!("{cursor} COUNT {count}"),
        // One more entry is read, whose ID is the next cursor.
        "stream" => format!("{cursor} + COUNT {}", count + 1),
        "zset" => format!("{start} {} WITHSCORES", start + count - 1),
        _ => format!("{start} {}", start + count - 1),
    };
    let args: Vec<&[u8]> = [read.as_bytes(), name].into_iter().chain(range.split(' ').map(str::as_bytes)).collect();
    let reply = call(data, &args).await?;

    let after = |count: usize| Some(start + count).filter(|end| *end < page.length).map(|end| end.to_string());
    let (items, mut next) = if read.ends_with("SCAN") { scanned(&reply)? } else { (strings(&reply), after(count)) };
    let elements = match kind {
        "string" => {
            let bytes = first_page(reply.as_bytes().unwrap_or_default());
            page.next = after(bytes.len());
            page.content = Content::Bytes(bytes.into());
            return Ok(());
        }
        "list" => (start..).zip(items).map(|(index, item)| [index.to_string().into(), item]).collect(),
        "set" => items.into_iter().map(|member| [Vec::new(), member]).collect(),
        "hash" => items.as_chunks().0.to_vec(),
        "zset" => items.as_chunks().0.iter().map(|[member, score]| [score.clone(), member.clone()]).collect(),
        _ => {
            let mut entries: Vec<_> = reply.as_slice().unwrap_or_default().iter().filter_map(stream_entry).collect();
            next = entries.get(count).map(|[id, _]| String::from_utf8_lossy(id).into());
            entries.truncate(count);
            entries
        }
    };
    page.next = next;
    page.content = Content::Elements(headings, elements);
    Ok(())
}

fn stream_entry(entry: &Value) -> Option<[Vec<u8>; 2]> {
    let [id, fields] = entry.as_slice()? else { return None };
    let fields: Vec<Vec<u8>> = strings(fields).chunks(2).map(|pair| pair.join(&b'=')).collect();
    Some([id.as_bytes()?.into(), fields.join(&b' ')])
}
