//! The Curve screen: a namespace's miss ratio at other memory sizes, estimated from sampled keys.

use crate::app::App;
use crate::theme::Meaning;
use crate::widget::plot::plot;
use crate::widget::wrap::wrap;
use dcache_protocol::advice::{Advice, CurvePoint, NamespaceCurve};
use dcache_protocol::size::format_size;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

/// Minimum width for showing the advice next to the table of sizes.
const WIDE: u16 = 110;

/// Height of the table of sizes, including its heading and border.
const SIZES_HEIGHT: u16 = 8;

/// Minimum height at which the chart is readable.
const CHART_HEIGHT_MIN: u16 = 9;

/// Width of the vertical axis and its labels, in cells.
const AXIS: usize = 7;

pub fn draw(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let draw_lines = |lines: Vec<Line<'static>>, frame: &mut Frame<'_>| {
        frame.render_widget(Paragraph::new(lines).block(app.theme.block("Miss ratio by memory (dcache advise)")), area);
    };

    let advice = match &app.curve.advice {
        None => return draw_lines(vec![Line::from(" querying nodes ...")], frame),
        Some(Err(why)) => {
            return draw_lines(vec![Line::styled(format!(" {why}"), app.theme.style(Meaning::Warning))], frame);
        }
        Some(Ok(advice)) => advice,
    };

    let Some(curve) = app.curve.shown() else {
        let width = usize::from(area.width).saturating_sub(4);
        let open = advice.open.iter().flat_map(|why| wrap(why, width, 3));
        let lines = std::iter::once("no namespace has a curve yet".into()).chain(open);
        return draw_lines(lines.map(|line| Line::from(format!(" {line}"))).collect(), frame);
    };
    if area.height < SIZES_HEIGHT + CHART_HEIGHT_MIN {
        return sizes(app, curve, frame, area);
    }

    let [top, bottom] = Layout::vertical([Constraint::Min(5), Constraint::Length(SIZES_HEIGHT)]).areas(area);
    let shares =
        if area.width >= WIDE { [Constraint::Fill(1); 2] } else { [Constraint::Fill(1), Constraint::Length(0)] };
    let [left, right] = Layout::horizontal(shares).areas(bottom);

    chart(app, curve, frame, top);
    sizes(app, curve, frame, left);
    if right.width > 0 {
        reading(app, advice, curve, frame, right);
    }
}

/// Interpolates the miss ratio linearly over the logarithm of the memory size, because each doubling of memory lowers
/// misses by a similar amount.
fn ratio_at(points: &[CurvePoint], times: f64) -> Option<f64> {
    let after = points.iter().position(|point| point.times >= times)?;
    let before = points.get(after.checked_sub(1)?)?;
    let after = points.get(after)?;
    let part = (times / before.times).log2() / (after.times / before.times).log2();
    Some(before.miss_ratio.share + (after.miss_ratio.share - before.miss_ratio.share) * part)
}

fn chart(app: &App, curve: &NamespaceCurve, frame: &mut Frame<'_>, area: Rect) {
    let title = format!(
        "Miss ratio of {} by memory, estimated (dcache advise)",
        super::short(&curve.namespace, 30, &app.theme)
    );

    let width = usize::from(area.width).saturating_sub(AXIS + 4);
    let height = usize::from(area.height).saturating_sub(4);
    let most = curve.points.last().map_or(1.0, |point| point.times);
    let highest = curve.points.iter().map(|point| point.miss_ratio.share).fold(0.01, f64::max);
    let rows = plot(&app.theme, |x| Some(ratio_at(&curve.points, x * most)? / highest), width, height, false);
    let chosen = app.curve.chosen();
    let column = |times: f64| ((times / most * width as f64) as usize).min(width.saturating_sub(1));
    let cursor = chosen.map(|point| column(point.times));

    let (tick, side, line, corner, bar) = match app.theme.ascii {
        true => ("+", "|", "-", "+", ':'),
        false => ("┤", "│", "─", "└", '┊'),
    };

    let mut lines: Vec<Line<'static>> = Vec::new();
    for (number, row) in rows.iter().enumerate() {
        let share = match number {
            0 => Some(highest),
            number if number + 1 == height => Some(0.0),
            number if number == height / 2 => Some(highest * (1.0 - number as f64 / (height - 1) as f64)),
            _ => None,
        };
        let axis = match share {
            Some(share) => format!("{:>5.1}%{tick}", share * 100.0),
            None => format!("{:>7}", side),
        };
        let cell = |(place, cell): (usize, char)| if cell == ' ' && Some(place) == cursor { bar } else { cell };
        let row: String = row.chars().enumerate().map(cell).collect();
        lines.push(Span::styled(axis, app.theme.old()) + Span::styled(row, app.theme.style(Meaning::Series(0))));
    }

    lines.push(Line::styled(format!("{corner:>7}{}", line.repeat(width)), app.theme.old()));
    let mut labels = "0".to_string();
    for point in curve.points.iter().filter(|point| point.times >= 1.0) {
        let label = format_size(point.memory_bytes);
        let place = column(point.times).min(width.saturating_sub(label.len()));
        if place > labels.len() {
            labels = format!("{labels:<place$}{label}");
        }
    }
    lines.push(Line::styled(format!("{:>7}{labels}", ""), app.theme.old()));

    frame.render_widget(Paragraph::new(lines).block(app.theme.block(title)), area);
}

fn sizes(app: &App, curve: &NamespaceCurve, frame: &mut Frame<'_>, area: Rect) {
    let around = if app.theme.ascii { "+-" } else { "±" };
    let chosen = app.curve.chosen().map(|point| point.times);
    let title = format!("Estimates: {}", super::short(&curve.namespace, 30, &app.theme));

    let mut lines = vec![Line::from(format!("  {:>9}{:>16}{:>8}  {:>12}", "MEMORY", "MISS", "HIT", "BACKEND LOAD"))];
    for point in &curve.points {
        let load = match point.times == 1.0 {
            true => "now".into(),
            false => format!("{:+.0}%", (point.misses.share - 1.0) * 100.0),
        };
        let is_chosen = Some(point.times) == chosen;
        let text = format!(
            " {}{:>9}{:>16}{:>7.1}%  {load:>12}",
            if is_chosen { '>' } else { ' ' },
            format_size(point.memory_bytes),
            point.miss_ratio.text(around),
            (1.0 - point.miss_ratio.share) * 100.0,
        );
        lines.push(Line::styled(text, app.theme.style(if is_chosen { Meaning::Selected } else { Meaning::Plain })));
    }

    frame.render_widget(Paragraph::new(lines).block(app.theme.block(title)), area);
}

fn reading(app: &App, advice: &Advice, curve: &NamespaceCurve, frame: &mut Frame<'_>, area: Rect) {
    let width = usize::from(area.width).saturating_sub(4);
    let mut lines: Vec<String> = Vec::new();
    for item in advice.items.iter().filter(|item| item.namespace == curve.namespace) {
        lines.extend(wrap(&item.message, width, 3));
        lines.extend(item.command.iter().flat_map(|command| wrap(&format!("try: {command}"), width, 2)));
    }
    if lines.is_empty() {
        lines.push("no recommendation for this namespace".into());
    }
    let lines: Vec<Line<'static>> = lines.into_iter().map(|line| Line::from(format!(" {line}"))).collect();
    frame.render_widget(Paragraph::new(lines).block(app.theme.block("Advice")), area);
}
