//! Reads NDJSON or CSV rows, and converts them into the same requests as an RDB import.
//!
//! An invalid row is skipped and reported with its line number. If no row is valid, the import fails, because
//! the file is probably the wrong one. Unknown CSV columns are left out, and reported with the keys that had a value
//! in them.

use super::requests::{ImportBatch, ImportRequests};
use super::whole_rows::WholeRows;
use crate::rows::{KEPT_COLUMN, NEGATIVE_EXPIRY, NO_EXPIRY, Row};
use dcache_protocol::text::counted;
use dcache_rdb::RdbVersion;
use dcache_rdb::file::Bookmark;
use serde_json::{Map, Value};
use std::io::{self, BufRead, BufReader};

/// The format of an import file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FileFormat {
    /// A dump saved by Redis, Valkey or KeyDB
    Rdb,
    /// An append-only file, with or without an RDB preamble
    Aof,
    /// One JSON object per line
    Ndjson,
    /// A CSV table with a header row
    Csv,
}

/// Number of consecutive invalid rows after which reading aborts.
const WRONG_MAX: u32 = 1000;

/// The CSV columns that are imported.
const COLUMNS: [&str; 10] =
    ["key", "keyEncoding", "type", "value", "encoding", "expiresAtMs", "ttlMs", "ttl", "database", KEPT_COLUMN];

/// The separators that are detected. Spreadsheets use semicolons in many locales. The last one wins a tie.
const SEPARATORS: [u8; 3] = [b';', b'\t', b','];

const BOM: &[u8] = b"\xEF\xBB\xBF";

/// The reason why reading stopped early.
pub enum ReadingEnd {
    /// The receiver of the batches asked to stop.
    Unwanted,
    /// Reading the input failed.
    Io(io::Error),
    /// The file is not in a supported format. Holds the explanation.
    Foreign(String),
    /// A row does not end properly, so the rows after it cannot be found. Holds the explanation.
    Broken(String),
}

impl From<io::Error> for ReadingEnd {
    fn from(error: io::Error) -> ReadingEnd {
        match error.kind() {
            io::ErrorKind::InvalidData => ReadingEnd::Broken(error.to_string()),
            _ => ReadingEnd::Io(error),
        }
    }
}

/// Detects the format of a file from its first bytes and its name.
pub fn format_of(begin: &[u8], name: &str) -> FileFormat {
    let text = begin.strip_prefix(BOM).unwrap_or(begin).trim_ascii_start();
    match text.first() {
        _ if begin.starts_with(b"REDIS") || begin.starts_with(b"VALKEY") => FileFormat::Rdb,
        _ if matches!(begin, [b'*', b'1'..=b'9', ..]) || begin.starts_with(b"#TS:") => FileFormat::Aof,
        Some(b'{' | b'[') => FileFormat::Ndjson,
        _ if name.to_ascii_lowercase().ends_with(".csv") || name.to_ascii_lowercase().ends_with(".tsv") => {
            FileFormat::Csv
        }
        // Pass UTF-16, which PowerShell's `>` writes, to the text reader, because it gives a specific error.
        _ if begin.starts_with(b"\xFF\xFE") || begin.starts_with(b"\xFE\xFF") => FileFormat::Ndjson,
        _ if is_table(text) => FileFormat::Csv,
        _ if has_json_after_comments(text) => FileFormat::Ndjson,
        Some(_) if [".ndjson", ".jsonl", ".json"].iter().any(|ending| name.to_ascii_lowercase().ends_with(ending)) => {
            FileFormat::Ndjson
        }
        _ => FileFormat::Rdb,
    }
}

/// A reader that converts NDJSON or CSV rows into batches of requests.
pub struct TextReader<'a> {
    /// The converter that receives the records of each row.
    pub requests: &'a mut ImportRequests,
    /// The current Unix time in milliseconds, from which relative TTLs are measured.
    pub now_ms: u64,
    /// The byte offset at which to resume. Rows that end at or before it were already imported.
    pub from: u64,
    /// The receiver of each full batch. It returns `false` to stop reading.
    pub send: &'a mut dyn FnMut(ImportBatch) -> bool,
    /// Number of invalid rows since the last valid one.
    wrong: u32,
    /// Whether a row was valid, or was imported before a resume.
    has_valid_row: bool,
    /// The description of the first invalid row.
    first_error: Option<String>,
}

impl<'a> TextReader<'a> {
    /// Creates a reader that resumes at byte offset `from`.
    pub fn new(
        requests: &'a mut ImportRequests,
        now_ms: u64,
        from: u64,
        send: &'a mut dyn FnMut(ImportBatch) -> bool,
    ) -> TextReader<'a> {
        TextReader { requests, now_ms, from, send, wrong: 0, has_valid_row: from > 0, first_error: None }
    }

    /// Reads all rows of `input`: as CSV if `format` is `Csv`, and as NDJSON otherwise.
    pub fn read(mut self, mut input: impl BufRead, format: FileFormat) -> Result<(), ReadingEnd> {
        let begin = input.fill_buf()?;
        if begin.starts_with(b"\xFF\xFE") || begin.starts_with(b"\xFE\xFF") {
            let why = "the file is UTF-16, as written by PowerShell's `>`; save it as UTF-8 (Out-File -Encoding utf8)";
            return Err(ReadingEnd::Foreign(why.into()));
        }
        let skipped = if begin.starts_with(BOM) { BOM.len() } else { 0 };
        input.consume(skipped);
        match format {
            FileFormat::Csv => self.read_table(input, skipped as u64)?,
            _ => self.read_lines(BufReader::new(WholeRows::new(input, None)), skipped as u64)?,
        }

        match self.first_error {
            Some(why) if !self.has_valid_row => Err(ReadingEnd::Foreign(why)),
            _ => Ok(()),
        }
    }

    fn read_lines(&mut self, mut input: impl BufRead, mut at: u64) -> Result<(), ReadingEnd> {
        let mut line = Vec::new();
        for number in 1u64.. {
            line.clear();
            let length = read_line(&mut input, &mut line)? as u64;
            if length == 0 {
                break;
            }
            at += length;
            let text = line.trim_ascii();
            if text.is_empty() || is_comment(text) || at <= self.from {
                continue;
            }

            let is_first = !self.has_valid_row && self.first_error.is_none();
            if is_first && text.starts_with(b"[") {
                let why = "expected one JSON object per line, found an array; convert it with `jq -c '.[]'`";
                return Err(ReadingEnd::Foreign(why.into()));
            }

            let row = std::str::from_utf8(text).map_err(|_| "invalid UTF-8".to_owned());
            let row = row.and_then(|text| serde_json::from_str::<Row>(text).map_err(|error| without_place(&error)));
            self.take(row, &[], number, at)?;
        }
        Ok(())
    }

    fn read_table(&mut self, mut input: impl BufRead, begins_at: u64) -> Result<(), ReadingEnd> {
        let first = first_line(input.fill_buf()?);
        let separator = separator_of(first);
        let mut is_declaration = declared_separator(first).is_some();
        let input = WholeRows::new(input, Some(separator));
        let mut reader =
            csv::ReaderBuilder::new().delimiter(separator).has_headers(false).flexible(true).from_reader(input);

        let mut columns = Vec::new();
        let foreign = ReadingEnd::Foreign;
        let mut record = csv::ByteRecord::new();
        loop {
            let read = reader.read_byte_record(&mut record);
            // The parser's own count is wrong after an empty line or a CR.
            let line = reader.get_mut().take_row_line();

            match read {
                Ok(false) if columns.is_empty() => return Err(foreign("the file has no header row".into())),
                Ok(false) => return Ok(()),
                Ok(true) => {}
                Err(error) => {
                    return Err(match error.into_kind() {
                        csv::ErrorKind::Io(error) => error.into(),
                        other => foreign(format!("line {line}: {other:?}")),
                    });
                }
            }

            let at = begins_at + reader.position().byte();
            // Spreadsheets save an empty row as a line of separators.
            let is_blank = record.iter().all(|field| field.trim_ascii().is_empty());
            if is_blank || std::mem::take(&mut is_declaration) {
                continue;
            }

            if columns.is_empty() {
                columns = columns_of(&record).map_err(foreign)?;
            } else if at > self.from {
                let mut omitted = Vec::new();
                let row = row_of(&columns, &record, &mut omitted);
                self.take(row, &omitted, line, at)?;
            }
        }
    }

    /// Imports a row. `omitted` describes the columns that were left out of it.
    fn take(&mut self, row: Result<Row, String>, omitted: &[&str], line: u64, at: u64) -> Result<(), ReadingEnd> {
        match row.and_then(|row| row.records(self.now_ms)) {
            Ok(records) => {
                self.wrong = 0;
                self.has_valid_row = true;

                let last = records.len() - 1;
                for (index, record) in records.into_iter().enumerate() {
                    let bookmark = (index == last).then_some(Bookmark {
                        at,
                        version: RdbVersion::REDIS_7,
                        database: 0,
                        checksum: 0,
                    });
                    self.requests.take(record, at, bookmark);
                    if index == 0 {
                        for column in omitted {
                            self.requests.omit(column);
                        }
                    }
                }
            }
            Err(why) => {
                self.first_error.get_or_insert_with(|| format!("line {line}: {why}"));
                self.wrong += 1;
                if self.wrong >= WRONG_MAX {
                    return Err(ReadingEnd::Foreign(format!(
                        "line {line}: {why}; aborting after {WRONG_MAX} consecutive invalid rows"
                    )));
                }
                self.requests.skip(&why, format!("line {line}").as_bytes());
            }
        }

        for batch in self.requests.ready.drain(..) {
            if !(self.send)(batch) {
                return Err(ReadingEnd::Unwanted);
            }
        }
        Ok(())
    }
}

/// Appends the next line to `line`, with its ending of LF, CR LF or CR. Returns the line's length.
fn read_line(input: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<usize> {
    loop {
        let available = input.fill_buf()?;
        let end = available.iter().position(|byte| matches!(byte, b'\r' | b'\n'));
        let length = end.map_or(available.len(), |end| end + 1);

        line.extend_from_slice(&available[..length]);
        input.consume(length);
        if end.is_some() || length == 0 {
            break;
        }
    }

    if line.ends_with(b"\r") && input.fill_buf()?.starts_with(b"\n") {
        line.push(b'\n');
        input.consume(1);
    }
    Ok(line.len())
}

fn is_comment(line: &[u8]) -> bool {
    line.starts_with(b"#") || line.starts_with(b"//")
}

fn has_json_after_comments(text: &[u8]) -> bool {
    let mut lines = text.split(|byte| matches!(byte, b'\r' | b'\n')).map(<[u8]>::trim_ascii);
    lines.find(|line| !line.is_empty() && !is_comment(line)).is_some_and(|line| line.starts_with(b"{"))
}

/// Returns the error message without its line and column, which are relative to the single line that was parsed.
fn without_place(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.split(" at line ").next().unwrap_or_default().to_owned()
}

/// Returns the first line of `text` that is not an empty row.
fn first_line(text: &[u8]) -> &[u8] {
    let mut lines = text.split(|byte| matches!(byte, b'\r' | b'\n'));
    lines.find(|line| line.iter().any(|byte| !SEPARATORS.contains(byte) && !b" \"".contains(byte))).unwrap_or_default()
}

/// Returns the separator that a line such as `sep=;` declares for Excel.
fn declared_separator(line: &[u8]) -> Option<u8> {
    let (name, rest) = line.strip_prefix(b"\"").unwrap_or(line).split_at_checked(4)?;
    rest.first().copied().filter(|_| name.eq_ignore_ascii_case(b"sep="))
}

/// Returns the separator of a table, given its first line.
fn separator_of(line: &[u8]) -> u8 {
    let count = |separator: &u8| line.iter().filter(|byte| *byte == separator).count();
    declared_separator(line).or(SEPARATORS.into_iter().max_by_key(count)).unwrap_or(b',')
}

/// Returns whether `text` starts like a table of keys.
fn is_table(text: &[u8]) -> bool {
    let line = first_line(text);
    let separator = separator_of(line);
    declared_separator(line).is_some() || columns_of(&line.split(|byte| *byte == separator).collect()).is_ok()
}

#[derive(PartialEq)]
enum Column {
    /// One of [`COLUMNS`].
    Known(&'static str),
    /// Any other column, with its description for the report.
    Extra(String),
}

/// Interprets a header row. Case and punctuation are ignored, so `Expires At ms` means `expiresAtMs`.
fn columns_of(header: &csv::ByteRecord) -> Result<Vec<Column>, String> {
    let names = header.iter().map(String::from_utf8_lossy).collect::<Vec<_>>();
    let mut columns = Vec::new();
    for name in &names {
        let letters: String = name.chars().filter(|letter| letter.is_alphanumeric()).collect();
        columns.push(match COLUMNS.into_iter().find(|known| known.eq_ignore_ascii_case(&letters)) {
            Some(known) if columns.contains(&Column::Known(known)) => {
                return Err(format!("the header row has more than one {known} column"));
            }
            Some(known) => Column::Known(known),
            None if name.trim().is_empty() => Column::Extra(format!("the unnamed column {}", columns.len() + 1)),
            None => Column::Extra(format!("the column {name:?}")),
        });
    }

    if !columns.contains(&Column::Known("key")) || !columns.contains(&Column::Known("value")) {
        return Err(format!("the header row must include the columns key and value, but is {:?}", names.join(", ")));
    }
    Ok(columns)
}

/// Parses a whole number. pandas writes `600.0` if the column has an empty cell. Three zeros are rejected, because they
/// may follow a thousands separator.
fn whole_number(text: &str) -> Option<u64> {
    let (whole, decimals) = text.split_once(['.', ',']).unwrap_or((text, ""));
    whole.parse().ok().filter(|_| decimals.len() != 3 && decimals.bytes().all(|digit| digit == b'0'))
}

/// Converts a CSV record into a row, and adds the extra columns in which it has data to `omitted`. An empty field counts
/// as missing, except in the `value` column.
fn row_of<'a>(columns: &'a [Column], record: &csv::ByteRecord, omitted: &mut Vec<&'a str>) -> Result<Row, String> {
    if record.len() != columns.len() {
        return Err(format!("the row has {}, but the header has {}", counted(record.len(), "field"), columns.len()));
    }

    let mut fields = Map::new();
    for (column, field) in columns.iter().zip(record) {
        let name = match column {
            Column::Known(name) => *name,
            Column::Extra(description) => {
                omitted.extend((!field.is_empty()).then_some(description.as_str()));
                continue;
            }
        };

        let text = std::str::from_utf8(field)
            .map_err(|_| format!("{name} is not valid UTF-8; save the table as CSV UTF-8"))?;
        let value = match name {
            "value" => Value::String(text.into()),
            _ if text.is_empty() => continue,
            KEPT_COLUMN => match text.trim().to_ascii_lowercase().parse() {
                Ok(is_kept) => Value::Bool(is_kept),
                Err(_) => return Err(format!("{name} is {text:?}; write true or false")),
            },
            "expiresAtMs" | "ttlMs" | "database" | "ttl" => match whole_number(text.trim()) {
                Some(number) => number.into(),
                None if text.trim().is_empty() => continue,
                None if name != "database" && text.trim().starts_with('-') => match whole_number(&text.trim()[1..]) {
                    Some(1) => NO_EXPIRY.into(),
                    _ => return Err(format!("{name} is {text:?}; {NEGATIVE_EXPIRY}")),
                },
                None if name == "ttl" && text.trim().ends_with(char::is_alphabetic) => text.trim().into(),
                None => {
                    return Err(format!("{name} is {text:?}; write a whole number without separators or an exponent"));
                }
            },
            _ => Value::String(text.into()),
        };
        let name = if name == KEPT_COLUMN { "kept" } else { name };
        fields.insert(name.into(), value);
    }

    let is_text =
        fields.get("type").is_none_or(|kind| kind.as_str().is_some_and(|kind| kind.eq_ignore_ascii_case("string")));
    if !is_text && let Some(Value::String(text)) = fields.get("value") {
        let value =
            serde_json::from_str(text).map_err(|_| "the value must be JSON unless its type is string".to_owned())?;
        fields.insert("value".into(), value);
    }

    serde_json::from_value(Value::Object(fields)).map_err(|error| without_place(&error))
}
