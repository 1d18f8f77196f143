//! The tables of keys, key groups and the elements of a collection. Estimates are shown with their margin of error.

use super::{duration, or_dash, percent, size};
use crate::query::{ListedKey, Preview};
use crate::table::{Builder, Cell, Table, Target};
use crate::theme::{Meaning, Theme};
use crate::value::preview;
use dcache_protocol::size::format_count;
use dcache_protocol::text::counted;
use dcache_protocol::usage::{LargestKeys, Usage, UsageRow};

pub fn hot(theme: &Theme, usage: &Usage) -> Table {
    let sample = match format_count(usage.sampled as f64) {
        sampled if usage.requests == 1 => sampled,
        sampled if usage.sampled == usage.requests => format!("all {sampled}"),
        sampled => format!("{sampled} of {}", format_count(usage.requests as f64)),
    };
    let title = format!(
        "Hottest, from {} in the last {} s (dcache keys hot)",
        counted(sample, "request"),
        usage.window_ms / 1000
    );
    requests(theme, &title, "KEY", usage)
        .number("OUT/S", 6, size, |row| Some(row.bytes_out_a_second))
        .text("NODE", 5, |row| or_dash(row.node.as_deref()))
        .text("NAMESPACE", 7, |row| or_dash(row.namespace.as_deref()))
        .text("MOSTLY FROM", 4, |row| row.clients.join(", "))
        .targets(|row| (row.name.clone(), Target::ReportedKey(row.name.clone())))
        .or_else("none found")
        .without(&usage.missing)
}

pub fn groups(theme: &Theme, usage: &Usage) -> Table {
    requests(theme, "Groups (dcache keys groups)", "GROUP", usage)
        .number("KEYS", 4, format_count, |row| Some(row.keys? as f64))
        .number("KEY+VALUE", 4, size, |row| Some(row.memory_bytes? as f64))
        .number("TTL", 5, duration, |row| Some(row.ttl_ms? as f64))
        .targets(|row| (row.name.clone(), Target::Group(row.name.clone())))
        .or_else("none found")
        .without(&usage.missing)
}

pub fn largest(largest: &LargestKeys) -> Table {
    Table::of("Largest (dcache keys big)", &largest.items)
        .text("KEY", 0, |key| key.name.clone())
        .number("KEY+VALUE", 1, size, |key| Some(key.bytes as f64))
        .text_cells("TYPE", 2, &|key| kind(&key.kind))
        .number("TTL", 4, duration, |key| Some(key.ttl_ms? as f64))
        .text("NODE", 3, |key| or_dash(key.node.as_deref()))
        .targets(|key| (key.name.clone(), Target::ReportedKey(key.name.clone())))
        .or_else("none found")
        .without(&largest.missing)
}

pub fn listed(title: String, keys: &[ListedKey], placeholder: &str) -> Table {
    Table::of(title, keys)
        .text("KEY", 0, |key| preview(&key.key.name))
        .text_cells("TYPE", 1, &|key| kind(key.kind.as_deref().unwrap_or("-")))
        .number("MEMORY", 2, size, |key| Some(key.bytes? as f64))
        .number_cells("TTL", 3, &ttl)
        .text_cells("VALUE", 4, &value)
        .targets(|key| (preview(&key.key.name), Target::Key(key.key.clone())))
        .or_else(placeholder)
}

pub fn elements(title: String, [label, value]: [&str; 2], elements: &[[Vec<u8>; 2]]) -> Table {
    let cell = |[label, _]: &[Vec<u8>; 2]| {
        let text = preview(label);
        Cell { value: text.parse().ok(), text, meaning: Meaning::Series(0) }
    };
    let table = Table::of(title, elements);
    let table = match label {
        "" => table,
        "INDEX" | "SCORE" => table.number_cells(label, 0, &cell),
        _ => table.text_cells(label, 0, &cell),
    };
    table
        .text(value, 0, |[_, value]| preview(value))
        .targets(|[label, value]| {
            (preview(if label.is_empty() { value } else { label }), Target::Element(value.clone()))
        })
        .or_else("no elements on this page")
}

pub fn ttl(key: &ListedKey) -> Cell {
    match key.ttl_ms {
        Some(-1) => Cell::number(Some(f64::INFINITY), |_| "none".into()).styled(Meaning::Dim),
        ttl => Cell::number(ttl.filter(|ms| *ms >= 0).map(|ms| ms as f64), duration),
    }
}

/// Starts a table with the columns that keys, groups and clients share.
pub(super) fn requests<'a>(theme: &Theme, title: &str, name: &str, usage: &'a Usage) -> Builder<'a, UsageRow> {
    let around = if theme.ascii { "+-" } else { "±" };
    Table::of(title, &usage.items)
        .text(name, 0, |row| row.name.clone())
        .number("REQ/S", 1, format_count, |row| Some(row.requests_a_second))
        .number_cells("SHARE", 2, &|row| Cell::number(Some(row.share), |_| row.format_share(around)))
        .number_cells("LOAD", 9, &|row| {
            Cell::number(Some(row.share), |share| crate::widget::bars::gauge(theme, share, 20))
                .styled(Meaning::Series(0))
        })
        .number("HIT%", 3, percent, |row| row.hit_ratio)
}

fn value(key: &ListedKey) -> Cell {
    match &key.preview {
        Some(Preview::Prefix(bytes)) => Cell::text(&preview(bytes)),
        Some(Preview::Length(text)) => Cell::text(text).styled(Meaning::Dim),
        None => Cell::text("-").styled(Meaning::Dim),
    }
}

fn kind(kind: &str) -> Cell {
    let colour = ["string", "hash", "list", "set", "zset", "stream"].iter().position(|known| *known == kind);
    Cell::text(kind).styled(colour.map_or(Meaning::Dim, Meaning::Series))
}
