//! The model behind every list in the dashboard: columns, rows, and the user's filter, order and selection.
//!
//! `rows/` builds the tables, and `widget/table.rs` draws them. Text is escaped when it enters a cell.

use crate::query::KeyRef;
use crate::theme::Meaning;
use dcache_protocol::text::escape_unsafe;
use ratatui::text::Span;

/// The identity of a table, under which its filter, order and selection are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pane {
    Nodes,
    NodeCommands,
    NodeNamespaces,
    Owners,
    Lag,
    Replicas,
    Failovers,
    Operations,
    Hot,
    Groups,
    Largest,
    Events,
    Namespaces,
    Browser,
    Clients,
    Connections,
    Slow,
    Large,
    Logs,
    Contexts,
    /// The value of the open key.
    Value,
    Trace,
    /// A command's reply, one element of a collection, or the details of a row.
    Text,
}

#[derive(Clone, Debug, Default)]
pub struct Table {
    pub title: String,
    pub columns: Vec<Column>,
    pub rows: Vec<Row>,
    /// The text to show if there are no rows.
    pub placeholder: String,
    /// The reason why rows are missing.
    pub warning: Option<String>,
}

#[derive(Clone, Debug)]
pub struct Column {
    pub title: String,
    /// Columns with higher values are dropped first if the table is too narrow.
    pub priority: u8,
    pub is_number: bool,
    /// Width of the widest cell.
    pub width: usize,
}

#[derive(Clone, Debug)]
pub struct Row {
    /// The identity that the selection follows when the order changes.
    pub id: String,
    pub cells: Vec<Cell>,
    pub meaning: Meaning,
    pub target: Target,
}

#[derive(Clone, Debug)]
pub struct Cell {
    pub text: String,
    /// The value by which a number column is sorted.
    pub value: Option<f64>,
    pub meaning: Meaning,
}

/// The object that a row stands for, on which keys act.
#[derive(Clone, Debug, PartialEq)]
pub enum Target {
    None,
    Node(String),
    Key(KeyRef),
    /// A key as nodes report it: escaped, perhaps truncated, and without its database.
    ReportedKey(String),
    Group(String),
    Namespace(String),
    Client(String),
    Connection {
        id: String,
        address: String,
    },
    Context(String),
    /// An element of a collection, in full.
    Element(Vec<u8>),
}

/// The user's view of a table.
#[derive(Clone, Debug, Default)]
pub struct TableState {
    pub filter: String,
    /// Index of the column to sort by, or `None` for the order of the source.
    pub sort: Option<usize>,
    pub reverse: bool,
    /// The selected row's position and id. Until a row is selected, the cursor stays at the top.
    pub selected: Option<(usize, String)>,
}

/// Builds a table column by column.
pub struct Builder<'a, T> {
    table: Table,
    items: &'a [T],
}

impl Table {
    pub fn of<T>(title: impl Into<String>, items: &[T]) -> Builder<'_, T> {
        let row = |index: usize| Row {
            id: index.to_string(),
            cells: Vec::new(),
            meaning: Meaning::Plain,
            target: Target::None,
        };
        Builder { table: Table { rows: (0..items.len()).map(row).collect(), ..Table::empty(title, "none") }, items }
    }

    pub fn empty(title: impl Into<String>, placeholder: &str) -> Table {
        Table { title: title.into(), placeholder: placeholder.into(), ..Table::default() }
    }

    pub fn failed(title: impl Into<String>, why: &str) -> Table {
        Table { warning: Some(why.into()), ..Table::empty(title, "") }
    }

    /// Creates a table of one column without a heading.
    pub fn lines(title: impl Into<String>, lines: &[String]) -> Table {
        Table::of(title, lines).text("", 0, String::clone).or_else("(empty)")
    }

    /// Adds a warning if some nodes did not contribute their rows.
    pub fn without(self, missing: &[String]) -> Table {
        let warning = (!missing.is_empty()).then(|| format!("incomplete: no response from {}", missing.join(", ")));
        Table { warning: self.warning.or(warning), ..self }
    }

    /// Returns the rows that match the filter, in display order. Numbers sort in descending order.
    ///
    /// A row must contain each word of the filter, and no word that is prefixed with `!`.
    pub fn listed(&self, state: &TableState) -> Vec<&Row> {
        let filter = state.filter.to_lowercase();
        let contains = |row: &Row, word: &str| row.cells.iter().any(|cell| cell.text.to_lowercase().contains(word));
        let matches = |row: &&Row| {
            filter.split_whitespace().all(|word| match word.strip_prefix('!') {
                Some(word) => word.is_empty() || !contains(row, word),
                None => contains(row, word),
            })
        };
        let mut rows: Vec<&Row> = self.rows.iter().filter(|row| filter.is_empty() || matches(row)).collect();

        if let Some(index) = state.sort.filter(|index| *index < self.columns.len()) {
            let value = |row: &Row| row.cells[index].value.unwrap_or(f64::NEG_INFINITY);
            match self.columns[index].is_number {
                true => rows.sort_by(|a, b| value(b).total_cmp(&value(a))),
                false => rows.sort_by(|a, b| a.cells[index].text.cmp(&b.cells[index].text)),
            }
        }
        if state.reverse {
            rows.reverse();
        }
        rows
    }
}

impl TableState {
    /// Returns the cursor's position in `rows`.
    pub fn position(&self, rows: &[&Row]) -> usize {
        let Some((last, id)) = &self.selected else { return 0 };
        // Ids need not be unique, so the nearest match counts.
        let matches = (0..rows.len()).filter(|index| rows[*index].id == *id);
        matches.min_by_key(|index| index.abs_diff(*last)).unwrap_or(*last).min(rows.len().saturating_sub(1))
    }
}

impl Cell {
    pub fn text(text: &str) -> Cell {
        Cell { text: escape_unsafe(text, &[]).into(), value: None, meaning: Meaning::Plain }
    }

    /// Creates a number cell. A missing value is shown as a dash.
    pub fn number(value: Option<f64>, format: impl Fn(f64) -> String) -> Cell {
        Cell { text: value.map_or_else(|| "-".into(), format), value, meaning: Meaning::Plain }
    }

    pub fn styled(self, meaning: Meaning) -> Cell {
        Cell { meaning, ..self }
    }
}

impl<T> Builder<'_, T> {
    pub fn text(self, title: &str, priority: u8, text: impl Fn(&T) -> String) -> Self {
        self.text_cells(title, priority, &|item| Cell::text(&text(item)))
    }

    pub fn number(
        self,
        title: &str,
        priority: u8,
        format: fn(f64) -> String,
        value: impl Fn(&T) -> Option<f64>,
    ) -> Self {
        self.number_cells(title, priority, &|item| Cell::number(value(item), format))
    }

    pub fn text_cells(self, title: &str, priority: u8, cell: &dyn Fn(&T) -> Cell) -> Self {
        self.column(Column { title: title.into(), priority, is_number: false, width: 0 }, cell)
    }

    pub fn number_cells(self, title: &str, priority: u8, cell: &dyn Fn(&T) -> Cell) -> Self {
        // Most numbers fit the initial width, so the layout stays still when they change.
        self.column(Column { title: title.into(), priority, is_number: true, width: 5 }, cell)
    }

    /// Sets each row's id and target.
    pub fn targets(mut self, target: impl Fn(&T) -> (String, Target)) -> Self {
        for (row, item) in self.table.rows.iter_mut().zip(self.items) {
            (row.id, row.target) = target(item);
        }
        self
    }

    pub fn meanings(mut self, meaning: impl Fn(&T) -> Meaning) -> Self {
        for (row, item) in self.table.rows.iter_mut().zip(self.items) {
            row.meaning = meaning(item);
        }
        self
    }

    /// Finishes the table, which shows `placeholder` if it has no rows.
    pub fn or_else(self, placeholder: &str) -> Table {
        Table { placeholder: placeholder.into(), ..self.table }
    }

    fn column(mut self, mut column: Column, cell: &dyn Fn(&T) -> Cell) -> Self {
        for (row, item) in self.table.rows.iter_mut().zip(self.items) {
            let cell = cell(item);
            column.width = column.width.max(width_of(&cell.text));
            row.cells.push(cell);
        }
        self.table.columns.push(column);
        self
    }
}

/// Returns the width of `text` in terminal cells.
pub fn width_of(text: &str) -> usize {
    if text.is_ascii() { text.len() } else { Span::raw(text).width() }
}
