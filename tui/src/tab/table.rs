//! The node table of the Overview and Nodes screens.
//!
//! Columns are added in priority order for as long as they fit. A node that does not respond shows dashes.

use super::{is_current, ms, percent, serves};
use crate::app::{App, Sort, memory_share};
use crate::history::Sample;
use crate::theme::Meaning;
use crate::widget::bars::{gauge, sparkline};
use dcache_protocol::control::NodeStatus;
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::{NodeState, Share};
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::text::Line;
use ratatui::widgets::Paragraph;

struct TableColumn {
    title: &'static str,
    width: usize,
    right: bool,
    /// Display priority. Columns with higher values are dropped first.
    priority: u8,
    sort: Option<Sort>,
    text: fn(&App, &NodeStatus) -> String,
}

/// Title of the sparkline column, which shows ops/s over time.
const TREND: &str = "trend";

/// The columns that are still shown when the data is stale.
const LASTING: [&str; 4] = ["NODE", "ZONE", "STATE", TREND];

/// Number of samples in the trend column of a table that is at least [`WIDE`] cells wide.
const TREND_MAX: usize = 20;
const WIDE: usize = 98;

const COLUMNS: [TableColumn; 14] = [
    TableColumn {
        title: "NODE",
        width: 12,
        right: false,
        priority: 0,
        sort: Some(Sort::Name),
        text: |_, node| node.name.clone(),
    },
    TableColumn { title: "ZONE", width: 5, right: false, priority: 7, sort: None, text: |_, node| or_dash(&node.zone) },
    TableColumn {
        title: "STATE",
        width: 9,
        right: false,
        priority: 1,
        sort: None,
        text: |app, node| {
            let (word, meaning) = state(app, node);
            format!("{} {word}", app.theme.mark(meaning))
        },
    },
    TableColumn {
        title: "ROLE",
        width: 6,
        right: false,
        priority: 10,
        sort: None,
        text: |_, node| {
            if node.leader {
                "leader"
            } else if node.voter {
                "voter"
            } else {
                ""
            }
            .into()
        },
    },
    TableColumn {
        title: "PART",
        width: 5,
        right: true,
        priority: 8,
        sort: None,
        text: |_, node| node.partitions.to_string(),
    },
    TableColumn {
        title: "OPS/S",
        width: 7,
        right: true,
        priority: 4,
        sort: Some(Sort::Ops),
        text: |app, node| sampled(app, node, |sample| Some(format_count(sample.ops_per_second))),
    },
    TableColumn {
        title: TREND,
        width: 10,
        right: true,
        priority: 6,
        sort: None,
        text: |app, node| {
            let values =
                app.nodes.get(&node.name).map(|h| h.last(TREND_MAX, |s| Some(s.ops_per_second))).unwrap_or_default();
            sparkline(&app.theme, &values, TREND_MAX, None)
        },
    },
    TableColumn {
        title: "HIT%",
        width: 5,
        right: true,
        priority: 3,
        sort: Some(Sort::Hit),
        text: |app, node| sampled(app, node, |sample| Some(percent(sample.hit_ratio))),
    },
    TableColumn {
        title: "P50ms",
        width: 6,
        right: true,
        priority: 11,
        sort: None,
        text: |_, node| reported(node, |r| latency(r, r.latency.p50_us)),
    },
    TableColumn {
        title: "P99ms",
        width: 6,
        right: true,
        priority: 2,
        sort: Some(Sort::P99),
        text: |_, node| reported(node, |r| latency(r, r.latency.p99_us)),
    },
    TableColumn {
        title: "MEMORY",
        width: 9,
        right: true,
        priority: 9,
        sort: Some(Sort::Memory),
        text: |_, node| reported(node, |r| format_size(r.memory_used_bytes)),
    },
    TableColumn {
        title: "USED",
        width: 9,
        right: false,
        priority: 5,
        sort: None,
        text: |app, node| match node.report.as_ref().filter(|_| node.serves()) {
            Some(report) => {
                let share = memory_share(report);
                format!("{}{:>4.0}%", gauge(&app.theme, share, 4), share * 100.0)
            }
            None => "-".into(),
        },
    },
    TableColumn {
        title: "CONN",
        width: 5,
        right: true,
        priority: 12,
        sort: None,
        text: |_, node| reported(node, |r| format_count(r.connections as f64)),
    },
    TableColumn {
        title: "UPTIME",
        width: 7,
        right: true,
        priority: 13,
        sort: None,
        text: |_, node| reported(node, |r| format_duration_ms(r.uptime_ms)),
    },
];

/// Returns a node's state label and its severity.
pub fn state(app: &App, node: &NodeStatus) -> (&'static str, Meaning) {
    if !is_current(app) {
        return ("unknown", Meaning::Warning);
    }
    let is_worked_on = node.maintenance_until_unix_ms > 0;
    match (node.state, node.reachable) {
        (NodeState::Down, _) if is_worked_on => ("away", Meaning::Warning),
        (NodeState::Down, _) => ("lost", Meaning::Critical),
        (NodeState::Up, false) => ("silent", Meaning::Critical),
        (NodeState::Up, true) if node.restarted => ("starts", Meaning::Warning),
        (NodeState::Up, true) if is_worked_on => ("maint.", Meaning::Warning),
        (NodeState::Up, true) => match node.share {
            Share::Full => ("up", Meaning::Good),
            Share::Joined => ("joined", Meaning::Warning),
            Share::Drained if node.partitions > 0 || node.backups > 0 => ("drains", Meaning::Warning),
            Share::Drained => ("drained", Meaning::Warning),
        },
    }
}

/// Describes a node that is in maintenance, newly joined, draining or drained. Returns `None` for any other node.
pub fn describe_state(node: &NodeStatus) -> Option<String> {
    if node.maintenance_until_unix_ms > 0 {
        return Some(format!("in maintenance until {}Z", super::clock(node.maintenance_until_unix_ms)));
    }
    match node.share {
        Share::Full => None,
        Share::Joined => Some("joined, no partitions yet: dcache cluster add".into()),
        Share::Drained if node.partitions > 0 || node.backups > 0 => {
            Some(format!("draining: still holds {} partitions and {} replicas", node.partitions, node.backups))
        }
        Share::Drained => Some("drained: acts only as a proxy".into()),
    }
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".into() } else { text.into() }
}

fn reported(node: &NodeStatus, metric: fn(&dcache_protocol::control::NodeReport) -> String) -> String {
    node.report.as_ref().filter(|_| node.serves()).map_or("-".into(), metric)
}

/// Formats a latency, or returns a dash if the node had no requests in the last 10 s.
fn latency(report: &dcache_protocol::control::NodeReport, us: f64) -> String {
    if report.latency.count == 0 { "-".into() } else { ms(us) }
}

fn sampled(app: &App, node: &NodeStatus, metric: fn(&Sample) -> Option<String>) -> String {
    let sample = app.nodes.get(&node.name).and_then(|history| history.latest()).filter(|_| node.serves());
    sample.as_ref().and_then(metric).unwrap_or_else(|| "-".into())
}

/// Returns the width of `column` in a table of `width` cells. The trend column is twice as wide in a wide table.
fn least(column: &TableColumn, width: usize) -> usize {
    if column.title == TREND && width >= WIDE { TREND_MAX } else { column.width }
}

/// Returns the columns that fit in `width`, with their widths.
fn columns(width: usize) -> Vec<(&'static TableColumn, usize)> {
    let mut chosen: Vec<usize> = Vec::new();
    let mut used = 1;
    let mut order: Vec<usize> = (0..COLUMNS.len()).collect();
    order.sort_by_key(|index| COLUMNS[*index].priority);
    for index in order {
        let need = least(&COLUMNS[index], width) + 1;
        if used + need > width {
            break;
        }
        used += need;
        chosen.push(index);
    }
    chosen.sort_unstable();
    let sized = |index: usize| (&COLUMNS[index], least(&COLUMNS[index], width));
    chosen.into_iter().map(sized).collect()
}

/// Draws the table in a bordered panel.
pub fn draw(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let nodes = app.listed();
    let total = app.status.as_ref().map_or(0, |status| status.nodes.len());
    // By default, names sort in ascending order and metrics in descending order.
    let arrow = app.theme.arrow((app.sort == Sort::Name) != app.reverse);
    let order = format!("by {} {arrow}", app.sort.title());
    let title = match app.filter.is_empty() {
        true => format!("Nodes ({total}) {order}"),
        false => format!("Nodes ({} of {total}, filter {:?}) {order}", nodes.len(), app.filter),
    };
    let block = app.theme.block(title);
    let inner = block.inner(area);
    let columns = columns(usize::from(inner.width));
    let mut head = String::from(" ");
    for (column, width) in &columns {
        let mark = if column.sort == Some(app.sort) { arrow } else { "" };
        head.push_str(&cell(column, *width, format!("{}{mark}", column.title)));
    }
    let mut lines = vec![Line::styled(head, app.theme.style(Meaning::Dim))];
    let available = usize::from(inner.height).saturating_sub(1);
    let first = (app.selected + 1).saturating_sub(available);
    for (index, node) in nodes.iter().enumerate().skip(first).take(available) {
        let is_selected = index == app.selected;
        let mut text = String::from(if is_selected { ">" } else { " " });
        for (column, width) in &columns {
            let is_known = is_current(app) || LASTING.contains(&column.title);
            let shown = if is_known { (column.text)(app, node) } else { "-".into() };
            text.push_str(&cell(column, *width, shown));
        }
        let meaning = match (serves(app, node), is_selected) {
            (false, _) if is_current(app) => Meaning::Critical,
            (_, true) => Meaning::Selected,
            (_, false) => Meaning::Plain,
        };
        lines.push(Line::styled(text, app.theme.style(meaning)));
    }
    if nodes.is_empty() {
        lines.push(Line::from(" no node matches; esc clears the filter"));
    }
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

/// Pads or truncates `text` to `width`. A right-aligned column is truncated on the left, which keeps a trend's newest
/// samples.
fn cell(column: &TableColumn, width: usize, text: String) -> String {
    let more = text.chars().count().saturating_sub(width);
    let text: String = text.chars().skip(if column.right { more } else { 0 }).take(width).collect();
    match column.right {
        true => format!("{text:>width$} "),
        false => format!("{text:<width$} "),
    }
}
