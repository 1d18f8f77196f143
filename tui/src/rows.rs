//! Builds the dashboard's tables from API responses.

pub mod activity;
pub mod cluster;
pub mod keys;
pub mod namespaces;
pub mod nodes;

use crate::table::Cell;
use crate::theme::{Meaning, Theme};
use crate::widget::bars::gauge;
use dcache_protocol::size::{format_duration_ms, format_size};

/// Formats a Unix time in milliseconds as `HH:MM:SS` in UTC.
pub fn clock(unix_ms: u64) -> String {
    let seconds = unix_ms / 1000 % 86_400;
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Formats microseconds as milliseconds, with fewer decimals for larger values so that the width stays nearly constant.
pub fn ms(us: f64) -> String {
    match us / 1000.0 {
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 10.0 => format!("{v:.1}"),
        v => format!("{v:.2}"),
    }
}

pub fn percent(share: f64) -> String {
    format!("{:.1}", share * 100.0)
}

fn time(unix_ms: f64) -> String {
    clock(unix_ms as u64)
}

fn size(bytes: f64) -> String {
    format_size(bytes as u64)
}

fn duration(ms: f64) -> String {
    format_duration_ms(ms as u64)
}

fn whole(number: f64) -> String {
    number.to_string()
}

fn or_dash(text: Option<&str>) -> String {
    text.filter(|text| !text.is_empty()).unwrap_or("-").into()
}

/// Returns a cell with a bar of `width` cells and a percentage.
fn meter(theme: &Theme, share: Option<f64>, width: usize) -> Cell {
    Cell::number(share, |share| format!("{}{:>4.0}%", gauge(theme, share, width), share * 100.0))
        .styled(Meaning::Series(0))
}

/// Returns a number cell that stands out unless it is zero.
fn alarming(value: Option<f64>) -> Cell {
    let meaning = if value.is_some_and(|value| value > 0.0) { Meaning::Warning } else { Meaning::Plain };
    Cell::number(value, dcache_protocol::size::format_count).styled(meaning)
}
