//! All output of the CLI: data to stdout and status messages to stderr, as tables, JSON, YAML or NDJSON.
//!
//! If the reader closes the pipe, as `| head -1` does, the command exits silently with a dedicated exit code. Any other
//! write failure is an ordinary error.
//!
//! [`paint`] represents colors as zero-width marker characters, so that table columns still align. The markers are
//! replaced with escape codes, or removed, when the text is written. Control characters in user data are escaped before
//! it is displayed.
//!
//! Values are passed as [`Printable`] trait objects, so that each type is compiled once for all output formats.

mod jsonpath;
mod progress;
mod yaml;

pub use erased_serde::Serialize as Printable;
pub use jsonpath::Template;
pub use progress::{Board, BoardReading, LiveLine, TransferProgress, WorkProgress};
pub use yaml::to_yaml;

use crate::error::{CliError, Result, nearest};
use crate::exit::Exit;
use crate::flags::{Colour, Format, Global};
use comfy_table::{CellAlignment, TableStyle};
use dcache_protocol::control::{Envelope, List};
pub use dcache_protocol::text::quoted;
use dcache_protocol::text::{escape_json, escape_unsafe, is_unsafe_to_display};
use serde::Serialize;
use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};

/// The output settings of a command, and the methods that print with them.
#[derive(Clone, Debug)]
pub struct Output {
    /// The format selected by `--output`.
    pub format: Format,
    /// Whether stdout is a terminal.
    pub is_terminal: bool,
    /// Whether stderr is a terminal.
    pub stderr_is_terminal: bool,
    /// Whether `--quiet` suppresses status messages.
    pub quiet: bool,
    /// The number of times that `--verbose` was given.
    pub verbose: u8,
    template: Option<Template>,
    headers: bool,
    columns: Vec<String>,
    colour_data: bool,
    colour_stderr: bool,
}

impl Output {
    /// Creates the output for the given global flags.
    pub fn new(global: &Global) -> Output {
        let is_terminal = io::stdout().is_terminal();
        let stderr_is_terminal = io::stderr().is_terminal();

        Output {
            format: global.output.format,
            template: global.output.template.clone(),
            is_terminal,
            stderr_is_terminal,
            quiet: global.quiet,
            verbose: global.verbose,
            headers: !global.no_headers,
            columns: global.columns.clone(),
            colour_data: colour_for(global.color, is_terminal),
            colour_stderr: colour_for(global.color, stderr_is_terminal),
        }
    }

    /// Creates an output for reporting errors before the flags have been parsed.
    pub fn before_parsing(format: Format, colour: Colour) -> Output {
        let is_terminal = io::stdout().is_terminal();
        let stderr_is_terminal = io::stderr().is_terminal();

        Output {
            format,
            is_terminal,
            stderr_is_terminal,
            quiet: false,
            verbose: 0,
            template: None,
            headers: true,
            columns: Vec::new(),
            colour_data: colour_for(colour, is_terminal),
            colour_stderr: colour_for(colour, stderr_is_terminal),
        }
    }

    /// Sets the table columns to show, unless the user has selected columns with `--columns`.
    pub fn with_columns(self, columns: Vec<String>) -> Output {
        if self.columns.is_empty() { Output { columns, ..self } } else { self }
    }

    /// Disables the header row of tables.
    pub fn without_headers(self) -> Output {
        Output { headers: false, ..self }
    }

    /// Returns whether `--no-headers` is set, in which case commands print only table rows, for tools such as awk.
    pub fn is_bare(&self) -> bool {
        !self.headers
    }

    /// Returns whether color is enabled on stdout.
    pub fn has_colour(&self) -> bool {
        self.colour_data
    }

    /// Returns whether the format is machine-readable: JSON, YAML or NDJSON.
    pub fn is_machine(&self) -> bool {
        matches!(self.format, Format::Json | Format::Yaml | Format::Ndjson)
    }

    /// Returns whether `-o wide` is selected.
    pub fn is_wide(&self) -> bool {
        self.format == Format::Wide
    }

    /// Writes `bytes` to stdout unchanged.
    pub fn data(&self, bytes: &[u8]) -> Result<()> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| write_failed(&error))
    }

    /// Writes a line to stdout, rendering any colors added by [`paint`].
    pub fn line(&self, text: &str) -> Result<()> {
        self.data(format!("{}\n", render(text, self.colour_data)).as_bytes())
    }

    /// Writes styled text from clap, such as a help page, to stdout.
    pub fn page(&self, text: &clap::builder::StyledStr) -> Result<()> {
        match self.colour_data {
            true => self.data(text.ansi().to_string().as_bytes()),
            false => self.data(text.to_string().as_bytes()),
        }
    }

    /// Writes a status line to stderr, unless `--quiet` is set.
    pub fn status(&self, text: &str) {
        if !self.quiet {
            self.write_stderr(text);
        }
    }

    /// Suggests a next step on stderr, but only if it is a terminal.
    pub fn next(&self, text: &str) {
        if self.stderr_is_terminal {
            self.status(&format!("  next: {text}"));
        }
    }

    /// Writes a prompt to stderr without a trailing newline.
    pub fn prompt(&self, text: &str) {
        write_stderr_bytes(render(text, self.colour_stderr).as_bytes());
    }

    /// Writes a dimmed line of `--verbose` output to stderr.
    pub fn trace(&self, text: &str) {
        self.write_stderr(&paint(Style::Dim, text));
    }

    fn write_stderr(&self, text: &str) {
        let text = as_called(text, &program());
        write_stderr_bytes(format!("{}\n", render(&text, self.colour_stderr)).as_bytes());
    }

    /// Writes one object to stdout, in the same envelope that the control API uses.
    pub fn object(&self, kind: &str, body: &dyn Printable) -> Result<()> {
        self.serialized(&Envelope::new(kind, body))
    }

    /// Writes a list to stdout: as one object with an `items` field, or as one line per item for NDJSON.
    pub fn list<T: Printable>(&self, kind: &str, items: &[T]) -> Result<()> {
        let mut erased: Vec<&dyn Printable> = Vec::with_capacity(items.len());
        for item in items {
            erased.push(item);
        }
        self.erased_list(kind, erased)
    }

    fn erased_list(&self, kind: &str, items: Vec<&dyn Printable>) -> Result<()> {
        match self.format {
            Format::Ndjson => items.into_iter().try_for_each(|item| self.json_line(item)),
            _ => self.object(kind, &List { items }),
        }
    }

    /// Writes one item of a stream to stdout as a line of JSON.
    pub fn json_line(&self, item: &dyn Printable) -> Result<()> {
        if let Some(template) = &self.template {
            return self.templated(template, item, true);
        }
        let mut text = serde_json::to_string(item).map_err(|error| CliError::new(Exit::Bug, error.to_string()))?;
        text.push('\n');
        self.data(&escape_json(text.as_bytes()))
    }

    /// Writes the parts of `value` that `template` selects. If `ends_line` is set, adds a missing final newline.
    fn templated(&self, template: &Template, value: &dyn Printable, ends_line: bool) -> Result<()> {
        let value = serde_json::to_value(value).map_err(|error| CliError::new(Exit::Bug, error.to_string()))?;
        let mut text = String::new();
        if !template.render(&value, &mut text) {
            self.status("the template matched nothing; to see the fields, use -o json");
        }
        if ends_line && !text.ends_with('\n') {
            text.push('\n');
        }
        match self.is_terminal {
            true => self.data(escape_unsafe(&text, &['\n', '\t']).as_bytes()),
            false => self.data(text.as_bytes()),
        }
    }

    fn serialized(&self, value: &dyn Printable) -> Result<()> {
        if let Some(template) = &self.template {
            return self.templated(template, value, self.is_terminal);
        }
        let bug = |why: String| CliError::new(Exit::Bug, "cannot serialize the result in the selected format").why(why);
        let text = match self.format {
            Format::Yaml => to_yaml(value).map_err(|error| bug(error.to_string()))?,
            Format::Json if self.is_terminal => {
                serde_json::to_string_pretty(value).map_err(|error| bug(error.to_string()))? + "\n"
            }
            _ => serde_json::to_string(value).map_err(|error| bug(error.to_string()))? + "\n",
        };
        self.data(&escape_json(text.as_bytes()))
    }

    /// Writes a table to stdout. With `-o name`, writes only the first column.
    pub fn table(&self, table: &Table) -> Result<()> {
        let text = self.table_text(table)?;
        self.data(render(&text, self.colour_data).as_bytes())
    }

    /// Formats a table as newline-terminated lines, which still contain the color markers from [`paint`].
    pub fn table_text(&self, table: &Table) -> Result<String> {
        if self.format == Format::Name {
            return Ok(table.rows.iter().map(|row| format!("{}\n", row[0])).collect());
        }

        let chosen = self.choose(table.columns)?;
        let mut drawn = comfy_table::Table::new();
        drawn.load_style(TableStyle::new());
        if self.headers && self.format != Format::Name {
            drawn.set_header(chosen.iter().map(|&index| table.columns[index].name));
        }
        for row in &table.rows {
            drawn.add_row(chosen.iter().map(|&index| row[index].as_str()));
        }

        for (position, &index) in chosen.iter().enumerate() {
            if let Some(column) = drawn.column_mut(position) {
                column.set_padding((0, 2));
                if table.columns[index].is_number {
                    column.set_cell_alignment(CellAlignment::Right);
                }
            }
        }

        let mut text = String::new();
        if drawn.is_empty() && drawn.header().is_none() {
            return Ok(text);
        }
        for line in drawn.lines() {
            text.push_str(line.trim_end());
            text.push('\n');
        }
        Ok(text)
    }

    /// Returns the indices of the columns to show.
    fn choose(&self, columns: &[Column]) -> Result<Vec<usize>> {
        if self.columns.is_empty() {
            let shown = columns.iter().enumerate().filter(|(_, column)| !column.is_wide || self.is_wide());
            return Ok(shown.map(|(index, _)| index).collect());
        }
        let find = |name: &String| {
            columns.iter().position(|column| column.name.eq_ignore_ascii_case(name)).ok_or_else(|| {
                let known: Vec<&str> = columns.iter().map(|column| column.name).collect();
                let error = CliError::usage(format!("no column named {name:?}"));
                match nearest(name, &known).first() {
                    Some(near) => error.hint(format!("did you mean {near}?")),
                    None => error.hint(format!("available columns: {}", known.join(", "))),
                }
            })
        };
        self.columns.iter().map(find).collect()
    }

    /// Prints the output of `-o help`: a command's table columns, and the kind and fields of its JSON object.
    pub fn describe(&self, columns: &[Column], kind: &str, fields: &[&str]) -> Result<()> {
        let mut text = String::new();
        let width = columns.iter().map(|column| column.name.len()).max().unwrap_or_default();
        if !columns.is_empty() {
            text.push_str("Table columns (select with --columns A,B):\n");
        }
        for column in columns {
            let wide = if column.is_wide { " (only with -o wide)" } else { "" };
            let _ = writeln!(text, "  {:width$}  {}{wide}", column.name, column.about);
        }
        let _ = writeln!(text, "JSON, YAML: kind {kind}, with {}", fields.join(", "));
        self.data(text.as_bytes())
    }

    /// Writes an error to stderr, as JSON if the format is JSON or NDJSON, and as text otherwise.
    pub fn error(&self, error: &CliError) {
        match self.format {
            _ if error.exit == Exit::ClosedPipe => {}
            Format::Json | Format::Ndjson if self.template.is_none() => {
                write_stderr_bytes(error_json(error).as_bytes())
            }
            _ if error.is_brief && self.quiet => {}
            _ if error.is_brief => self.write_stderr(&format!("dcache: {}", clean(&error.message))),
            _ => self.write_stderr(error_text(error).trim_end()),
        }
    }
}

/// Formats an error as text, with its message, cause, hints and exit code.
fn error_text(error: &CliError) -> String {
    let mut text = format!("{} {}\n", paint(Style::Red, "error:"), clean_lines(&error.message));
    match &error.why {
        // A cause that starts with a newline is a file excerpt, and is printed without a label.
        Some(why) if why.starts_with('\n') => {
            for line in why.lines().skip(1) {
                let _ = writeln!(text, "  {}", clean(line));
            }
        }
        Some(why) => {
            let _ = writeln!(text, "  why   {}", clean_lines(why).replace('\n', "\n        "));
        }
        None => {}
    }

    for hint in &error.hints {
        let _ = writeln!(text, "  hint  {}", clean_lines(hint).replace('\n', "\n        "));
    }
    let _ = writeln!(text, "  code  {} (exit {})", error.exit.name(), error.exit.code());
    text
}

fn error_json(error: &CliError) -> String {
    #[derive(Serialize)]
    struct PrintedError<'a> {
        code: &'a str,
        exit: u8,
        message: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        hint: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        details: Option<&'a str>,
    }

    let hint = (!error.hints.is_empty()).then(|| error.hints.join("\n"));
    let code = error.exit.name();
    let exit = error.exit.code();
    let details = error.why.as_deref().map(str::trim);
    let body = PrintedError { code, exit, message: &error.message, hint, details };

    let value = serde_json::json!({ "error": body });
    format!("{value}\n")
}

/// Returns the name to use for this program in suggested commands: its path if it was invoked by path, or else
/// `dcache`.
fn program() -> String {
    // A path that is not valid UTF-8 cannot be displayed in a form that can be copied.
    let called = std::env::args_os().next().and_then(|called| called.into_string().ok());
    // Under the name `redis-server`, the program has no other commands.
    let called = called.filter(|called| called.contains('/') && !called.ends_with("-server"));
    called.map_or_else(|| "dcache".into(), |path| quoted(&path))
}

/// Replaces `dcache` with `program` in the command lines within `text`, so that they work when copied and pasted.
fn as_called(text: &str, program: &str) -> String {
    let is_verb = |word: &str| crate::verbs::GROUPS.iter().any(|(_, verbs)| verbs.contains(&word));

    let mut changed = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find("dcache ") {
        let before = &rest[..at];
        let behind = &rest[at + "dcache ".len()..];
        let word = behind.split(|c: char| !c.is_ascii_lowercase()).next().unwrap_or_default();
        let stands_alone = before.chars().next_back().is_none_or(|c| matches!(c, ' ' | '(' | '`' | '\n'));

        changed.push_str(before);
        changed.push_str(if stands_alone && is_verb(word) { program } else { "dcache" });
        changed.push(' ');
        rest = behind;
    }

    changed + rest
}

/// Writes `text` to stderr from the panic hook, where no [`Output`] is available.
pub fn write_panic_message(text: &str) {
    write_stderr_bytes(text.as_bytes());
}

/// Writes to stderr and ignores errors, because there is nowhere else to report them.
fn write_stderr_bytes(bytes: &[u8]) {
    let mut stderr = io::stderr().lock();
    let _ = stderr.write_all(bytes).and_then(|()| stderr.flush());
}

fn write_failed(error: &io::Error) -> CliError {
    match error.kind() {
        io::ErrorKind::BrokenPipe => CliError::new(Exit::ClosedPipe, "the output pipe was closed"),
        io::ErrorKind::StorageFull => CliError::failed("cannot write the output: no space left on the device"),
        _ => CliError::failed("cannot write the output").why(error),
    }
}

/// Returns whether to use color on a stream. The flag overrides the environment, and `NO_COLOR` overrides
/// `CLICOLOR_FORCE`.
fn colour_for(flag: Colour, is_terminal: bool) -> bool {
    let set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    match flag {
        Colour::Always => true,
        Colour::Never => false,
        Colour::Auto if set("NO_COLOR") => false,
        Colour::Auto if set("CLICOLOR_FORCE") && std::env::var_os("CLICOLOR_FORCE").is_some_and(|v| v != "0") => true,
        Colour::Auto => is_terminal && std::env::var_os("TERM").is_none_or(|term| term != "dumb"),
    }
}

/// A text style for [`paint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Bold text, for names and headings.
    Bold,
    /// Dim text, for verbose output.
    Dim,
    /// Green text, for success.
    Green,
    /// Yellow text, for warnings.
    Yellow,
    /// Red text, for errors.
    Red,
}

/// The zero-width marker and ANSI escape code of each style. The markers are Unicode invisible operators and deprecated
/// format characters, which [`clean`] removes from user data.
const MARKS: [(char, Style, &str); 5] = [
    ('\u{2061}', Style::Bold, "\x1b[1m"),
    ('\u{2062}', Style::Dim, "\x1b[2m"),
    ('\u{2063}', Style::Green, "\x1b[32m"),
    ('\u{2064}', Style::Yellow, "\x1b[33m"),
    ('\u{206a}', Style::Red, "\x1b[31m"),
];
const END_MARK: char = '\u{2060}';

/// Marks `text` to be shown in `style` if color is enabled.
pub fn paint(style: Style, text: &str) -> String {
    let mark = MARKS.iter().find(|(_, marked, _)| *marked == style).map_or(END_MARK, |(mark, ..)| *mark);
    format!("{mark}{text}{END_MARK}")
}

fn render(text: &str, in_colour: bool) -> String {
    let mut rendered = String::with_capacity(text.len());
    for c in text.chars() {
        let code = match MARKS.iter().find(|(mark, ..)| *mark == c) {
            Some((_, _, code)) => *code,
            None if c == END_MARK => "\x1b[0m",
            None => {
                rendered.push(c);
                continue;
            }
        };
        if in_colour {
            rendered.push_str(code);
        }
    }
    rendered
}

/// Makes untrusted text safe to display on one line, by escaping control and bidirectional formatting characters and
/// removing color markers.
pub fn clean(text: &str) -> String {
    let is_mark = |c: char| c == END_MARK || MARKS.iter().any(|(mark, ..)| *mark == c);
    let mut cleaned = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            c if is_unsafe_to_display(c) => cleaned.extend(c.escape_default()),
            c if is_mark(c) => {}
            c => cleaned.push(c),
        }
    }
    cleaned
}

fn clean_lines(text: &str) -> String {
    text.lines().map(clean).collect::<Vec<_>>().join("\n")
}

/// Converts bytes to displayable text, replacing invalid UTF-8 and escaping control characters.
pub fn show_bytes(bytes: &[u8]) -> String {
    clean(&String::from_utf8_lossy(bytes))
}

/// The definition of a table column.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    /// The column's header, which is also its name for `--columns`.
    pub name: &'static str,
    /// The description that `-o help` shows.
    pub about: &'static str,
    is_wide: bool,
    is_number: bool,
}

impl Column {
    /// Creates a left-aligned column that is shown by default.
    pub const fn new(name: &'static str, about: &'static str) -> Column {
        Column { name, about, is_wide: false, is_number: false }
    }

    /// Hides the column unless `-o wide` is set or `--columns` selects it.
    pub const fn wide(self) -> Column {
        Column { is_wide: true, ..self }
    }

    /// Aligns the column to the right.
    pub const fn number(self) -> Column {
        Column { is_number: true, ..self }
    }
}

/// A table of text cells. The first cell of a row is its name, which `-o name` prints.
#[derive(Clone, Debug)]
pub struct Table {
    columns: &'static [Column],
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates an empty table with the given columns.
    pub fn new(columns: &'static [Column]) -> Table {
        Table { columns, rows: Vec::new() }
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        self.rows.len()
    }

    /// Appends a row. Panics unless `cells` has exactly one cell per column.
    pub fn row(&mut self, cells: Vec<String>) {
        assert_eq!(cells.len(), self.columns.len(), "a row must have one cell per column");
        self.rows.push(cells);
    }
}

/// Formats a latency given in microseconds, such as `0.21ms`, `18ms` or `1.2s`.
pub fn format_us(us: f64) -> String {
    match us {
        us if us < 9_995.0 => format!("{:.2}ms", us / 1000.0),
        us if us < 999_500.0 => format!("{:.0}ms", us / 1000.0),
        us => format!("{:.1}s", us / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column] = &[
        Column::new("NODE", "node name"),
        Column::new("OPS/S", "requests per second").number(),
        Column::new("ID", "node id").wide(),
    ];

    fn output(format: Format) -> Output {
        Output { format, ..Output::before_parsing(Format::Table, Colour::Never) }
    }

    fn table() -> Table {
        let mut table = Table::new(COLUMNS);
        table.row(vec![paint(Style::Red, "n1"), "5".into(), "00".into()]);
        table.row(vec!["cache-a2".into(), "1200".into(), "01".into()]);
        table
    }

    #[test]
    fn colored_columns_align_without_trailing_spaces() {
        let text = output(Format::Table).table_text(&table()).expect("drawn");
        assert_eq!(render(&text, false), "NODE      OPS/S\nn1            5\ncache-a2   1200\n");
        assert!(render(&text, true).contains("\x1b[31mn1\x1b[0m"));
    }

    #[test]
    fn format_and_columns_flags_select_columns() {
        let text = |output: Output| output.table_text(&table()).map(|text| render(&text, false));
        assert!(text(output(Format::Wide)).expect("drawn").starts_with("NODE      OPS/S  ID\n"));
        assert_eq!(text(output(Format::Name)).expect("drawn"), "n1\ncache-a2\n");
        let chosen = Output { columns: vec!["id".into(), "node".into()], headers: false, ..output(Format::Table) };
        assert_eq!(text(chosen).expect("drawn"), "00  n1\n01  cache-a2\n");
        let wrong = Output { columns: vec!["nod".into()], ..output(Format::Table) };
        assert_eq!(text(wrong).expect_err("unknown").hints, ["did you mean NODE?"]);
    }

    #[test]
    fn control_characters_in_user_data_are_escaped() {
        assert_eq!(clean("a\x1b[31m\nb\u{2061}"), "a\\u{1b}[31m\\nb");
        assert_eq!(clean("a\u{202e}b"), "a\\u{202e}b");
        assert_eq!(show_bytes(&[b'k', 0xff, 7]), "k\u{fffd}\\u{7}");
    }

    #[test]
    fn suggested_commands_use_invoked_program_path() {
        let called = |text: &str| as_called(text, "target/release/dcache");
        assert_eq!(called("dcache set a b   dcache top"), "target/release/dcache set a b   target/release/dcache top");
        assert_eq!(called("see it: dcache cluster status"), "see it: target/release/dcache cluster status");
        assert_eq!(called("another dcache is starting"), "another dcache is starting");
        assert_eq!(called("/usr/bin/dcache top"), "/usr/bin/dcache top");
        assert_eq!((quoted("key:1").as_str(), quoted("key:*").as_str()), ("key:1", "'key:*'"));
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }

    #[test]
    fn errors_include_message_cause_hints_and_code() {
        let error = CliError::new(Exit::Conflict, "cannot").why("two\nlines").hint("do this").hint("or that");
        let text = render(&error_text(&error), false);
        let expected =
            "error: cannot\n  why   two\n        lines\n  hint  do this\n  hint  or that\n  code  CONFLICT (exit 7)\n";
        assert_eq!(text, expected);
        let excerpt = render(&error_text(&CliError::usage("wrong").why("\n --> a.yaml:1:1\n 1 | x")), false);
        assert_eq!(excerpt, "error: wrong\n   --> a.yaml:1:1\n   1 | x\n  code  USAGE (exit 2)\n");
        let json: serde_json::Value = serde_json::from_str(&error_json(&error)).expect("JSON");
        assert_eq!(json["error"]["code"], "CONFLICT");
        assert_eq!(json["error"]["exit"], 7);
        assert_eq!(json["error"]["hint"], "do this\nor that");
    }
}
