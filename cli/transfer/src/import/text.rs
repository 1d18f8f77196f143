//! Reads NDJSON or CSV rows, and converts them into the same requests as an RDB import.
//!
//! An invalid row is skipped and reported with its line number. If no row is valid, the import fails, because
//! the file is probably the wrong one. Unknown CSV columns are left out, and reported with the keys that had a value
//! in them.

use super::requests::{ImportBatch, ImportRequests};
use super::source::READ_BYTES;
use super::table::{Layout, columns_of, doubt_about, is_table, repeats_header, row_of, trim_like_header};
use super::whole_rows::{ScannedRow, WholeRows};
use crate::rows::Row;
use dcache_base::text;
use dcache_rdb::RdbVersion;
use dcache_rdb::file::Bookmark;
use std::io::{self, BufRead, BufReader, Read};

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

/// Length of the start of a table that is searched for its header row.
const HEAD_BYTES: u64 = 4096;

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
    let text = text::decode_lossy(begin);
    let text = text.as_bytes().trim_ascii_start();
    match text.first() {
        _ if begin.starts_with(b"REDIS") || begin.starts_with(b"VALKEY") => FileFormat::Rdb,
        _ if matches!(begin, [b'*', b'1'..=b'9', ..]) || begin.starts_with(b"#TS:") => FileFormat::Aof,
        Some(b'{' | b'[') => FileFormat::Ndjson,
        _ if name.to_ascii_lowercase().ends_with(".csv") || name.to_ascii_lowercase().ends_with(".tsv") => {
            FileFormat::Csv
        }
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
    pub fn read(mut self, input: impl Read, format: FileFormat) -> Result<(), ReadingEnd> {
        let mut input = text::stream(input);
        let mut head = Vec::new();
        input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        if head.iter().take(2).any(|byte| *byte == 0) {
            let why = "the file is binary, or UTF-16 without a byte order mark; save it as UTF-8";
            return Err(ReadingEnd::Foreign(why.into()));
        }

        let input = BufReader::with_capacity(READ_BYTES, head.as_slice().chain(input));
        match format {
            FileFormat::Csv => self.read_table(input, Layout::detect(&head).map_err(ReadingEnd::Foreign)?)?,
            _ => self.read_lines(BufReader::new(WholeRows::new(input, None)))?,
        }

        match self.first_error {
            Some(why) if !self.has_valid_row => Err(ReadingEnd::Foreign(why)),
            _ => Ok(()),
        }
    }

    fn read_lines(&mut self, mut input: impl BufRead) -> Result<(), ReadingEnd> {
        let mut at = 0;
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
            let other_shape = match text {
                [b'[', ..] => Some("an array; convert it with `jq -c '.[]'`"),
                b"{" => Some("one on several lines; convert it with `jq -c .`"),
                _ => None,
            };
            if is_first && let Some(shape) = other_shape {
                return Err(ReadingEnd::Foreign(format!("expected one JSON object per line, found {shape}")));
            }

            let row = std::str::from_utf8(text).map_err(|_| "invalid UTF-8".to_owned());
            let row = row.and_then(parse_line);
            self.take(row, &[], number, at)?;
        }
        Ok(())
    }

    fn read_table(&mut self, mut input: impl BufRead, layout: Layout) -> Result<(), ReadingEnd> {
        let Layout { separator, offset, line, is_padded } = layout;
        io::copy(&mut input.by_ref().take(offset), &mut io::sink())?;

        let input = WholeRows::new(input, Some(separator)).starting_at(line).dropping_padding(is_padded);
        let mut reader =
            csv::ReaderBuilder::new().delimiter(separator).has_headers(false).flexible(true).from_reader(input);

        let mut columns = Vec::new();
        let mut header = csv::ByteRecord::new();
        let foreign = ReadingEnd::Foreign;
        let mut record = csv::ByteRecord::new();
        loop {
            let read = reader.read_byte_record(&mut record);
            // The parser's own count is wrong after an empty line or a CR.
            let ScannedRow { line, is_misquoted } = reader.get_mut().take_row();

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

            let at = offset + reader.position().byte();
            // Spreadsheets save an empty row as a line of separators.
            let is_blank = record.iter().all(|field| field.trim_ascii().is_empty());
            if is_blank {
                continue;
            }

            if columns.is_empty() {
                columns = columns_of(&record).map_err(foreign)?;
                header = record.clone();
            } else if at > self.from {
                let mut omitted = Vec::new();
                let row = if is_misquoted {
                    Err("text follows a closing quote; write a quote inside a quoted field as \"\"".into())
                } else if repeats_header(&record, &header) {
                    Err("the row repeats the header row".into())
                } else {
                    trim_like_header(&mut record, &header);
                    row_of(&columns, &record, &mut omitted)
                };
                self.take(row, &omitted, line, at)?;
            }
        }
    }

    /// Imports a row. `omitted` describes the columns that were left out of it.
    fn take(&mut self, row: Result<Row, String>, omitted: &[&str], line: u64, at: u64) -> Result<(), ReadingEnd> {
        let doubt = row.as_ref().ok().and_then(doubt_about);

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
                        self.requests.suspect(doubt);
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

fn parse_line(text: &str) -> Result<Row, String> {
    serde_json::from_str(text).map_err(|error| {
        let at_error = text.get(text.floor_char_boundary(error.column().saturating_sub(1))..).unwrap_or_default();

        if error.is_syntax() && at_error.starts_with(['\'', '“', '”', '‘', '’']) {
            return "JSON needs straight double quotes".into();
        }
        without_place(&error)
    })
}

pub(super) fn is_comment(line: &[u8]) -> bool {
    line.starts_with(b"#") || line.starts_with(b"//")
}

fn has_json_after_comments(text: &[u8]) -> bool {
    let mut lines = text.split(|byte| matches!(byte, b'\r' | b'\n')).map(<[u8]>::trim_ascii);
    lines.find(|line| !line.is_empty() && !is_comment(line)).is_some_and(|line| line.starts_with(b"{"))
}

/// Returns the error message without its line and column, which are relative to the single line that was parsed.
pub(super) fn without_place(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.split(" at line ").next().unwrap_or_default().to_owned()
}
