//! Draws a table in a panel, with as many columns as fit, and registers its rows and headings for the mouse.

use super::wrap::wrap;
use crate::app::{App, Click};
use crate::table::{Pane, Table, width_of};
use crate::theme::Meaning;
use dcache_protocol::text::escape_unsafe;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::{Modifier, Style};
use ratatui::text::Line;

/// Width to which a text column may be truncated to make space for other columns.
const TEXT_WIDTH_MIN: usize = 22;

/// Maximum space between columns.
const GAP_MAX: usize = 5;

pub fn draw(app: &App, pane: Pane, frame: &mut Frame<'_>, area: Rect) {
    if area.height < 3 || area.width < 10 {
        return;
    }

    let table = app.table(pane);
    let state = app.state(pane);
    let theme = &app.theme;
    let rows = table.listed(&state);
    let position = state.position(&rows);
    let has_focus = app.focused() == Some(pane);

    let filter = match state.filter.as_str() {
        "" => String::new(),
        filter => format!(" /{filter}: {} of {} ", rows.len(), table.rows.len()),
    };
    let count = if rows.is_empty() { String::new() } else { format!(" {}/{} ", position + 1, rows.len()) };
    let block = theme
        .block(escape_unsafe(&table.title, &[]))
        .border_style(theme.style(if has_focus { Meaning::Series(0) } else { Meaning::Dim }))
        .title_bottom(Line::styled(filter, theme.style(Meaning::Warning)))
        .title_bottom(Line::styled(count, theme.old()).right_aligned());
    let inner = block.inner(area);
    frame.render_widget(block, area);
    app.on_click(area, Click::Pane(pane));

    let available = usize::from(inner.width) - 2;
    let mut lines = inner.rows();
    let placeholder = if table.rows.is_empty() { &table.placeholder } else { "no row matches; esc clears the filter" };
    let warning = table.warning.as_deref().map(|warning| (warning, Meaning::Warning));
    for (text, meaning) in warning.into_iter().chain(rows.is_empty().then_some((placeholder, Meaning::Plain))) {
        for (text, line) in wrap(&escape_unsafe(text, &[]), available, 0).into_iter().zip(&mut lines) {
            frame.render_widget(Line::styled(format!(" {text}"), theme.style(meaning)), line);
        }
    }
    if rows.is_empty() {
        return;
    }

    let columns = layout(&table, state.sort, available);
    let place = |line: Rect, (_, x, width): Placed| Rect { x: line.x + 1 + x as u16, width: width as u16, ..line };
    let buffer = frame.buffer_mut();
    let mut put = |area: Rect, text: &str, is_number: bool, style: Style| {
        let width = usize::from(area.width);
        let needed = width_of(text);
        let padding = if is_number { width.saturating_sub(needed) as u16 } else { 0 };
        let (end, _) = buffer.set_stringn(area.x + padding, area.y, text, width - usize::from(needed > width), style);
        if needed > width {
            buffer.set_string(end, area.y, if theme.ascii { "~" } else { "…" }, style);
        }
    };

    if table.columns.iter().any(|column| !column.title.is_empty())
        && let Some(line) = lines.next()
    {
        for placed in &columns {
            let column = &table.columns[placed.0];
            let is_sorted = state.sort == Some(placed.0);
            let arrow = if is_sorted { theme.arrow(column.is_number == state.reverse) } else { "" };
            let style = theme.style(if is_sorted { Meaning::Selected } else { Meaning::Dim });
            put(
                place(line, *placed),
                &format!("{}{arrow}", column.title),
                column.is_number,
                style.add_modifier(Modifier::BOLD),
            );
            app.on_click(place(line, *placed), Click::Heading(pane, placed.0));
        }
    }

    // Scroll by whole pages, so that a click does not move the row under the pointer.
    let lines: Vec<Rect> = lines.collect();
    let first = position - position % lines.len().max(1);
    let mut highlighted = None;
    for ((index, row), line) in rows.iter().enumerate().skip(first).zip(lines) {
        for placed in &columns {
            let cell = &row.cells[placed.0];
            let meaning = if row.meaning == Meaning::Plain { cell.meaning } else { row.meaning };
            put(place(line, *placed), &cell.text, table.columns[placed.0].is_number, theme.style(meaning));
        }
        if index == position && has_focus {
            put(Rect { width: 1, ..line }, ">", false, Style::new());
            highlighted = Some((line, row.meaning));
        }
        app.on_click(line, Click::Row(pane, index));
    }

    if let Some((line, meaning)) = highlighted {
        buffer.set_style(line, theme.highlight(meaning));
    }
}

/// A column's index, offset and width.
type Placed = (usize, usize, usize);

/// Chooses the columns that fit, by priority. The sorted column is always among them.
fn layout(table: &Table, sort: Option<usize>, available: usize) -> Vec<Placed> {
    // A heading needs one more cell for the sort arrow.
    let wanted = |index: usize| table.columns[index].width.max(table.columns[index].title.len() + 1);
    let mut order: Vec<usize> = (0..table.columns.len()).collect();
    order.sort_by_key(|index| if sort == Some(*index) { 0 } else { table.columns[*index].priority });

    let mut chosen: Vec<Placed> = Vec::new();
    let mut left = available + 1;
    for index in order {
        let limit = if table.columns[index].is_number { available } else { TEXT_WIDTH_MIN.min(available) };
        let width = wanted(index).min(limit);
        if width >= left {
            break;
        }
        left -= width + 1;
        chosen.push((index, 0, width));
    }

    for (index, _, width) in &mut chosen {
        let more = (wanted(*index) - *width).min(left);
        *width += more;
        left -= more;
    }

    chosen.sort_unstable();
    let gap = (1 + left / chosen.len().max(1)).min(GAP_MAX);
    let mut x = 0;
    for (_, offset, width) in &mut chosen {
        *offset = x;
        x += *width + gap;
    }
    chosen
}
