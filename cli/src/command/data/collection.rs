//! `dcache get` for hashes, lists, sets, sorted sets and streams.
//!
//! A collection is read in pages, so that a large one does not block its node. The result is therefore not a snapshot
//! if the key changes meanwhile.

use super::key_value::{no_such_key, unexpected};
use super::reply;
use crate::args::data::Get;
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::gateway::{BATCH, GatewayClient};
use dcache_app::output::{Column, Table, show_bytes};
use dcache_client::Value;
use dcache_transfer::encoding::Encoded;
use serde::Serialize;

const FIELD: Column = Column::new("FIELD", "field name");
const VALUE: Column = Column::new("VALUE", "value");
const MEMBER: Column = Column::new("MEMBER", "member of the set");
const SCORE: Column = Column::new("SCORE", "score of the member").number();
const ID: Column = Column::new("ID", "id of the stream entry");

/// A collection in machine-readable output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CollectionEntry {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<&'static str>,
    #[serde(rename = "type")]
    kind: String,
    value: serde_json::Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    node: Option<String>,
}

pub async fn get(app: &App, gateway: &mut GatewayClient, key: &[u8], args: &Get) -> Result<Exit> {
    let kind = show_bytes(bytes(&gateway.call(&[b"TYPE", key]).await?));
    let (columns, rows): (&[Column], _) = match kind.as_str() {
        "hash" => (&[FIELD, VALUE], by_cursor(gateway, b"HSCAN", key, 2).await?),
        "set" => (&[MEMBER], by_cursor(gateway, b"SSCAN", key, 1).await?),
        "list" => (&[VALUE], by_index(gateway, b"LRANGE", key, None).await?),
        "zset" => (&[MEMBER, SCORE], by_index(gateway, b"ZRANGE", key, Some(b"WITHSCORES")).await?),
        "stream" => (&[ID, FIELD, VALUE], by_id(gateway, key).await?),
        "none" => return Err(no_such_key(key)),
        _ => return Err(CliError::failed(format!("the key's type has changed to {kind}")).hint("try again")),
    };

    if let Some(ttl) = args.touch {
        gateway.call(&[b"PEXPIRE", key, ttl.as_millis().to_string().as_bytes()]).await?;
    }

    if app.out.is_machine() {
        let value = reply::to_json(&match kind.as_str() {
            "hash" => Value::Map(rows.iter().map(|row| (row[0].clone(), row[1].clone())).collect()),
            "set" | "list" => Value::Array(rows.concat()),
            _ => Value::Array(rows.into_iter().map(Value::Array).collect()),
        });
        let ttl = gateway.pipeline(&[vec![b"PTTL", key]]).await?;
        let ttl_ms = ttl.first().and_then(Value::as_integer).and_then(|ms| u64::try_from(ms).ok());
        let node = gateway.control()?.locate(gateway.database(), key).await?.node;
        let key = Encoded::new(key);
        app.out.object(
            "Entry",
            &CollectionEntry { key_encoding: key.unusual(), key: key.text, kind, value, ttl_ms, node },
        )?;
    } else if app.out.format == Format::Name {
        app.out.line(&show_bytes(key))?;
    } else if args.raw {
        app.out.data(&reply::raw(&Value::Array(rows.concat())))?;
    } else {
        let mut table = Table::new(columns);
        for row in &rows {
            table.row(row.iter().map(|cell| reply::escaped(bytes(cell))).collect());
        }
        app.out.table(&table)?;
    }
    Ok(Exit::Ok)
}

/// Scans a hash or set into sorted rows of `width` cells.
async fn by_cursor(gateway: &mut GatewayClient, command: &[u8], key: &[u8], width: usize) -> Result<Vec<Vec<Value>>> {
    let mut cursor = b"0".to_vec();
    let mut rows = Vec::new();
    loop {
        let page = gateway.call(&[command, key, &cursor, b"COUNT", BATCH.to_string().as_bytes()]).await?;
        let Some([next, Value::Array(items)]) = page.as_slice() else { return Err(unexpected(&page)) };
        rows.extend(items.chunks_exact(width).map(<[Value]>::to_vec));
        cursor = bytes(next).to_vec();

        if cursor == b"0" {
            rows.sort_by(|a, b| bytes(&a[0]).cmp(bytes(&b[0])));
            // A scan may return an element more than once.
            rows.dedup_by(|a, b| a[0] == b[0]);
            return Ok(rows);
        }
    }
}

/// Reads a list or sorted set in order. `option` adds a second cell to each row.
async fn by_index(
    gateway: &mut GatewayClient,
    command: &[u8],
    key: &[u8],
    option: Option<&[u8]>,
) -> Result<Vec<Vec<Value>>> {
    let mut rows = Vec::new();
    loop {
        let end = rows.len() + BATCH;
        let first = rows.len().to_string();
        let last = (end - 1).to_string();
        let page =
            gateway.call(&[&[command, key, first.as_bytes(), last.as_bytes()], option.as_slice()].concat()).await?;
        let items = page.as_slice().ok_or_else(|| unexpected(&page))?;
        rows.extend(items.chunks_exact(1 + usize::from(option.is_some())).map(<[Value]>::to_vec));

        if rows.len() < end {
            return Ok(rows);
        }
    }
}

/// Reads a stream, with one row for each field of each entry.
async fn by_id(gateway: &mut GatewayClient, key: &[u8]) -> Result<Vec<Vec<Value>>> {
    let mut start = b"-".to_vec();
    let mut rows = Vec::new();
    loop {
        let page = gateway.call(&[b"XRANGE", key, &start, b"+", b"COUNT", BATCH.to_string().as_bytes()]).await?;
        let entries = page.as_slice().ok_or_else(|| unexpected(&page))?;
        for entry in entries {
            let Some([id, Value::Array(fields)]) = entry.as_slice() else { return Err(unexpected(entry)) };
            rows.extend(fields.as_chunks::<2>().0.iter().map(|pair| [std::slice::from_ref(id), pair].concat()));
            start = [b"(", bytes(id)].concat();
        }

        if entries.len() < BATCH {
            return Ok(rows);
        }
    }
}

fn bytes(value: &Value) -> &[u8] {
    value.as_bytes().unwrap_or_default()
}
