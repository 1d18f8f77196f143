//! Charts of metrics over time, with labelled axes and a colour per series.

use super::plot::plot;
use crate::app::App;
use crate::history::{Sample, SampleRing};
use crate::theme::Meaning;
use dcache_protocol::size::{format_count, format_duration_ms};
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::text::{Line, Span};

/// Width of the vertical axis and its labels, in cells.
const AXIS: u16 = 6;

/// A quantity that can be charted.
#[derive(Clone, Copy)]
pub struct Metric {
    pub name: &'static str,
    pub value: fn(&Sample) -> Option<f64>,
    /// The top of the axis, or `None` to scale to the data.
    pub top: Option<f64>,
}

pub const OPS: Metric = Metric { name: "ops/s", value: |sample| Some(sample.ops_per_second), top: None };
pub const HITS: Metric = Metric { name: "hit %", value: |sample| Some(sample.hit_ratio? * 100.0), top: Some(100.0) };
pub const P99: Metric = Metric { name: "p99 ms", value: |sample| Some(sample.p99_us? / 1000.0), top: None };
pub const MEMORY: Metric = Metric { name: "memory %", value: |sample| Some(sample.memory * 100.0), top: Some(100.0) };
pub const EVICTIONS: Metric =
    Metric { name: "evictions/s", value: |sample| Some(sample.evictions_per_second), top: None };
pub const ERRORS: Metric = Metric { name: "errors/s", value: |sample| Some(sample.errors_per_second), top: None };

/// One line of a chart.
pub struct Series<'a> {
    pub label: &'a str,
    /// The index of its colour.
    pub colour: usize,
    pub samples: &'a SampleRing,
}

/// Draws a chart in a panel. A single series is drawn as an area, and several as lines.
pub fn draw(app: &App, title: &str, metric: Metric, series: &[Series<'_>], frame: &mut Frame<'_>, area: Rect) {
    if area.height < 4 || area.width < AXIS + 12 {
        return;
    }

    let theme = &app.theme;
    let colour = |series: &Series<'_>| theme.style(Meaning::Series(series.colour));
    let labels = series.iter().filter(|series| !series.label.is_empty());
    let legend: Line<'_> = labels.map(|series| Span::styled(format!(" {} ", series.label), colour(series))).collect();
    let fits = legend.width() + title.len() + 4 <= usize::from(area.width);
    let block = theme.block(title).title(if fits { legend.right_aligned() } else { Line::default() });
    let inner = block.inner(area);
    frame.render_widget(block, area);

    let width = inner.width - AXIS;
    let height = inner.height;
    let span = app.span();
    let points = usize::from(width) * 2;
    let end = if app.is_current() { app.fetched_at } else { app.now };
    let resample = |series: &Series<'_>| series.samples.resample(end, span, points, metric.value);
    let values: Vec<Vec<Option<f64>>> = series.iter().map(resample).collect();
    let top = metric.top.unwrap_or_else(|| round_up(values.iter().flatten().flatten().copied().fold(0.0, f64::max)));

    let buffer = frame.buffer_mut();
    for (one, values) in series.iter().zip(&values).rev() {
        let curve = |x: f64| Some(values[(x * points as f64) as usize]? / top);
        for (y, row) in (inner.y..).zip(plot(theme, curve, width.into(), height.into(), series.len() == 1)) {
            for (x, symbol) in (inner.x + AXIS..).zip(row.chars()).filter(|(_, symbol)| *symbol != ' ') {
                buffer[(x, y)].set_char(symbol).set_style(colour(one));
            }
        }
    }

    let (tick, side) = if theme.ascii { ('+', '|') } else { ('┤', '│') };
    for row in 0..height {
        let text = match row {
            0 => format!("{:>5}{tick}", label(top)),
            _ if row + 1 == height => format!("{:>5}{tick}", 0),
            _ if row == height / 2 && height >= 5 => format!("{:>5}{tick}", label(top / 2.0)),
            _ => format!("{side:>6}"),
        };
        buffer.set_stringn(inner.x, inner.y + row, text, AXIS.into(), theme.old());
    }

    let steps = (1 + width / 30).next_power_of_two().min(4);
    for step in 0..=steps {
        let age_ms = span.as_millis() as u64 * u64::from(steps - step) / u64::from(steps);
        let text = if age_ms == 0 { " now ".into() } else { format!(" -{} ", format_duration_ms(age_ms)) };
        let centre = inner.x + AXIS + width * step / steps;
        let x = (centre - text.len() as u16 / 2).min(inner.right() - text.len() as u16);
        buffer.set_string(x, inner.bottom(), text, theme.old());
    }
}

/// Returns a round number that is at least `value`.
fn round_up(value: f64) -> f64 {
    if value <= 0.0 {
        return 1.0;
    }
    let unit = 10f64.powf(value.log10().floor());
    [1.0, 1.5, 2.0, 3.0, 4.0, 6.0, 8.0].into_iter().find(|step| step * unit >= value).unwrap_or(10.0) * unit
}

fn label(value: f64) -> String {
    if value < 1000.0 { ((value * 1000.0).round() / 1000.0).to_string() } else { format_count(value) }
}
