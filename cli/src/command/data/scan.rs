//! `dcache scan`: lists the keys of the whole cluster.
//!
//! Keys are fetched in batches, so a pipe that closes early wastes at most one batch.

use crate::args::data::{Scan, With};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::gateway::glob_of_prefix;
use dcache_app::gateway::{BATCH, GatewayClient};
use dcache_app::output::{Column, Output, Table, show_bytes};
use dcache_app::{App, is_describing};
use dcache_client::Value;
use dcache_protocol::PartitionId;
use dcache_protocol::control::PartitionTable;
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_transfer::encoding::Encoded;
use serde::Serialize;
use std::os::unix::ffi::OsStrExt;

/// A cursor-based iteration over the keyspace using `SCAN`.
pub struct ScanWalk {
    pattern: Option<Vec<u8>>,
    cursor: u64,
    count: u64,
    is_over: bool,
}

impl ScanWalk {
    /// Starts a scan at `cursor`, with `count` as the `COUNT` hint. Without a pattern, the scan is limited to the
    /// prefix of the selected namespace, if it has one.
    pub fn new(gateway: &GatewayClient, pattern: Option<&[u8]>, cursor: u64, count: u64) -> ScanWalk {
        let pattern =
            pattern.map(<[u8]>::to_vec).or_else(|| gateway.prefix().map(|prefix| glob_of_prefix(prefix.as_bytes())));
        ScanWalk { pattern, cursor, count: count.clamp(1, BATCH as u64), is_over: false }
    }

    /// Lowers the `COUNT` hint for later batches to at most `count`.
    fn set_count(&mut self, count: u64) {
        self.count = self.count.min(count.max(1));
    }

    /// Returns the next batch of matching keys, which may be empty, or `None` when the scan is complete.
    pub async fn next(&mut self, gateway: &mut GatewayClient) -> Result<Option<Vec<Vec<u8>>>> {
        if self.is_over {
            return Ok(None);
        }

        let cursor = self.cursor.to_string();
        let count = self.count.to_string();
        let mut request: Vec<&[u8]> = vec![b"SCAN", cursor.as_bytes()];
        if let Some(pattern) = &self.pattern {
            request.extend([b"MATCH", pattern.as_slice()]);
        }
        request.extend([b"COUNT", count.as_bytes()]);
        let reply = gateway.call(&request).await?;

        let wrong = || CliError::failed("unexpected reply to SCAN from the node");
        let [next, found] = reply.as_slice().ok_or_else(wrong)? else { return Err(wrong()) };
        let next = next.as_bytes().and_then(|text| std::str::from_utf8(text).ok()).and_then(|text| text.parse().ok());
        self.cursor = next.ok_or_else(wrong)?;
        self.is_over = self.cursor == 0;

        let keys: Vec<Vec<u8>> = found
            .as_slice()
            .ok_or_else(wrong)?
            .iter()
            .filter_map(|key| key.as_bytes().map(<[u8]>::to_vec))
            .filter(|key| gateway.is_inside(key))
            .collect();
        if keys.is_empty() {
            // Matches are sparse, so examine more keys per request.
            self.count = (self.count * 2).min(BATCH as u64);
        }
        Ok(Some(keys))
    }
}

const COLUMNS: &[Column] = &[
    Column::new("KEY", "key name"),
    Column::new("SIZE", "length of a string, or memory usage of a collection (--with size)").number(),
    Column::new("TTL", "remaining TTL (--with ttl)").number(),
    Column::new("NODE", "primary node for the key (--with node)"),
];

/// A key in machine-readable output.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ScanRow {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_bytes: Option<u64>,
    /// `None` without `--with ttl`, and `Some(None)` if the key has no TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<Option<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
}

pub async fn scan(app: &App, args: &Scan) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["items", "each with key", "sizeBytes", "ttlMs", "node", "cursor (to resume from)"];
        app.out.describe(COLUMNS, "KeyList", &fields)?;
        return Ok(Exit::Ok);
    }

    let cursor: u64 = args.cursor.parse().map_err(|_| {
        CliError::usage(format!("invalid cursor {:?}", args.cursor))
            .hint("use the cursor from the `more:` line of the previous scan")
    })?;

    let mut gateway = GatewayClient::open(app, args.namespace.as_deref()).await?;
    gateway.select(args.db).await?;
    let partitions = match args.with.contains(&With::Node) {
        true => Some(gateway.control()?.partitions().await?),
        false => None,
    };

    let limit = args.limit.unwrap_or(u64::MAX);
    let mut walk = ScanWalk::new(&gateway, args.pattern.as_ref().map(|p| p.as_bytes()), cursor, limit);
    let mut printer = Printer::new(app, args);
    let mut seen = 0;
    while seen < limit
        && let Some(keys) = walk.next(&mut gateway).await?
    {
        seen += keys.len() as u64;
        walk.set_count(limit.saturating_sub(seen));
        if !keys.is_empty() {
            let rows = describe_keys(&mut gateway, &keys, &args.with, partitions.as_ref()).await?;
            printer.print(&keys, rows)?;
        }
    }
    printer.finish(walk.cursor)?;

    if seen > 0 && !app.out.is_terminal && app.out.format == Format::Table && !app.out.is_bare() && !args.null {
        app.out.next("the first line is a header; for keys only, add -o name");
    }
    if walk.cursor != 0 {
        app.out.status(&format!("more: --cursor {}", walk.cursor));
    }
    Ok(Exit::Ok)
}

/// Builds a row for each key, fetching the fields that `--with` selects.
async fn describe_keys(
    gateway: &mut GatewayClient,
    keys: &[Vec<u8>],
    with: &[With],
    partitions: Option<&PartitionTable>,
) -> Result<Vec<ScanRow>> {
    let request =
        |command: &str| keys.iter().map(|key| vec![command.as_bytes().to_vec(), key.clone()]).collect::<Vec<_>>();
    let sizes = match with.contains(&With::Size) {
        true => {
            let types = gateway.pipeline(&request("TYPE")).await?;
            let sizes = keys.iter().zip(types).map(|(key, kind)| match kind.as_bytes() {
                Some(b"string") | None => vec![&b"STRLEN"[..], key],
                Some(_) => vec![&b"MEMORY"[..], b"USAGE", key],
            });
            gateway.pipeline(&sizes.collect::<Vec<_>>()).await?
        }
        false => Vec::new(),
    };

    let ttls = match with.contains(&With::Ttl) {
        true => gateway.pipeline(&request("PTTL")).await?,
        false => Vec::new(),
    };

    let rows = keys.iter().enumerate().map(|(position, key)| {
        let encoded = Encoded::new(key);
        ScanRow {
            key_encoding: encoded.unusual(),
            key: encoded.text,
            size_bytes: sizes.get(position).and_then(Value::as_integer).and_then(|n| u64::try_from(n).ok()),
            // `PTTL` returns -1 for a key without a TTL, and -2 for one that is stale or has just expired.
            ttl_ms: ttls
                .get(position)
                .and_then(Value::as_integer)
                .map(|ms| (ms != -1).then(|| u64::try_from(ms).unwrap_or(0))),
            node: partitions.and_then(|table| owner(table, key)),
        }
    });
    Ok(rows.collect())
}

fn owner(table: &PartitionTable, key: &[u8]) -> Option<String> {
    let count = u16::try_from(table.primary.len()).ok().filter(|count| count.is_power_of_two())?;
    let node = (*table.primary.get(PartitionId::of(table.slot_of(key), count).index())?)?;
    table.nodes.get(usize::from(node)).cloned()
}

/// A printer that writes batches of keys in the selected output format.
struct Printer<'a> {
    app: &'a App,
    args: &'a Scan,
    tables: Output,
    /// Table rows that have not been printed yet. Columns are aligned within each group of about [`BATCH`] rows.
    pending: Table,
    /// Rows collected for the single JSON or YAML object that is printed at the end.
    collected: Vec<ScanRow>,
}

impl<'a> Printer<'a> {
    fn new(app: &'a App, args: &'a Scan) -> Printer<'a> {
        let mut shown = vec!["KEY".to_string()];
        for (with, name) in [(With::Size, "SIZE"), (With::Ttl, "TTL"), (With::Node, "NODE")] {
            if args.with.contains(&with) {
                shown.push(name.into());
            }
        }
        let tables = app.out.clone().with_columns(shown);
        Printer { app, args, tables, pending: Table::new(COLUMNS), collected: Vec::new() }
    }

    fn print(&mut self, keys: &[Vec<u8>], rows: Vec<ScanRow>) -> Result<()> {
        let out = &self.app.out;
        match out.format {
            // `--null` overrides the format, because keys can contain newlines and whitespace.
            _ if self.args.null => out.data(&joined(keys, 0)),
            Format::Name if !out.is_terminal => out.data(&joined(keys, b'\n')),
            Format::Ndjson => rows.iter().try_for_each(|row| out.json_line(row)),
            Format::Json | Format::Yaml => {
                self.collected.extend(rows);
                Ok(())
            }
            _ => self.table(keys, &rows),
        }
    }

    fn table(&mut self, keys: &[Vec<u8>], rows: &[ScanRow]) -> Result<()> {
        for (key, row) in keys.iter().zip(rows) {
            let ttl = match row.ttl_ms {
                Some(Some(ms)) => format_duration_ms(ms),
                Some(None) => "none".into(),
                None => "-".into(),
            };
            let size = row.size_bytes.map_or_else(|| "-".into(), format_size);
            self.pending.row(vec![show_bytes(key), size, ttl, row.node.clone().unwrap_or_else(|| "-".into())]);
        }
        if self.pending.rows() >= BATCH { self.flush() } else { Ok(()) }
    }

    /// Prints the pending rows. The header is printed only on the first call.
    fn flush(&mut self) -> Result<()> {
        let table = std::mem::replace(&mut self.pending, Table::new(COLUMNS));
        self.tables.table(&table)?;
        self.tables = self.tables.clone().without_headers();
        Ok(())
    }

    fn finish(mut self, cursor: u64) -> Result<()> {
        #[derive(Serialize)]
        struct KeyList {
            items: Vec<ScanRow>,
            #[serde(skip_serializing_if = "Option::is_none")]
            cursor: Option<String>,
        }
        match self.app.out.format {
            Format::Json | Format::Yaml if !self.args.null => {
                let cursor = (cursor != 0).then(|| cursor.to_string());
                self.app.out.object("KeyList", &KeyList { items: self.collected, cursor })
            }
            Format::Table | Format::Wide | Format::Name if !self.args.null && self.pending.rows() > 0 => self.flush(),
            _ => Ok(()),
        }
    }
}

fn joined(keys: &[Vec<u8>], end: u8) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(keys.iter().map(|key| key.len() + 1).sum());
    for key in keys {
        bytes.extend_from_slice(key);
        bytes.push(end);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_glob_escapes_special_characters() {
        assert_eq!(glob_of_prefix(b"a*[b]?\\:"), br"a\*\[b\]\?\\:*");
    }

    #[test]
    fn owner_is_looked_up_in_partition_table() {
        let table = PartitionTable {
            nodes: vec!["n1".into(), "n2".into()],
            primary: vec![Some(0), Some(1)],
            ..PartitionTable::default()
        };
        // The CRC16 of `123456789` is 0x31C3, or slot 12739, which is in the second partition.
        assert_eq!(owner(&table, b"123456789").as_deref(), Some("n2"));
        assert_eq!(owner(&PartitionTable::default(), b"x"), None);
    }

    #[test]
    fn missing_ttl_is_null_and_unrequested_is_omitted() {
        let row = |ttl_ms| ScanRow { key: "k".into(), key_encoding: None, size_bytes: None, ttl_ms, node: None };
        assert_eq!(serde_json::to_string(&row(None)).expect("JSON"), r#"{"key":"k"}"#);
        assert_eq!(serde_json::to_string(&row(Some(None))).expect("JSON"), r#"{"key":"k","ttlMs":null}"#);
    }
}
