//! Reads NDJSON or CSV rows, and converts them into the same requests as an RDB import.
//!
//! An invalid row is skipped and reported with its line number. If no row is valid, the import fails, because
//! the file is probably the wrong one. Unknown CSV columns are left out, and reported with the keys that had a value
//! in them.

use super::requests::{ImportBatch, ImportRequests};
use super::source::READ_BYTES;
use super::whole_rows::WholeRows;
use crate::rows::{KEPT_COLUMN, NEGATIVE_EXPIRY, NO_EXPIRY, Row};
use dcache_base::text;
use dcache_protocol::text::counted;
use dcache_rdb::RdbVersion;
use dcache_rdb::file::Bookmark;
use serde_json::{Map, Value};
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

/// The CSV columns that are imported.
const COLUMNS: [&str; 10] =
    ["key", "keyEncoding", "type", "value", "encoding", "expiresAtMs", "ttlMs", "ttl", "database", KEPT_COLUMN];

/// The separators that are detected. Spreadsheets use semicolons in many locales. The last one wins a tie.
const SEPARATORS: [u8; 3] = [b';', b'\t', b','];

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
                trim_like_header(&mut record, &header);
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
                        self.requests.check_padding();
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

/// The dialect of a table, and the position of its header row.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Layout {
    separator: u8,
    /// The byte offset and the line number of the header row.
    offset: u64,
    line: u64,
    /// Whether the header row has a space after a separator. Spaces before a field are then not part of it.
    is_padded: bool,
}

impl Layout {
    /// Finds the header row in the start of a table. Lines above it are titles. Fails if the table is ambiguous.
    fn detect(head: &[u8]) -> Result<Layout, String> {
        let lines = lines_of(head);
        let declared = lines.first().and_then(|line| declared_separator(line.text));
        let lines = &lines[usize::from(declared.is_some())..];

        // Without a header row, the first line stands in for it, so that the error quotes that line.
        let position = lines.iter().position(|line| is_header(line.text, declared)).unwrap_or(0);
        let Some(header) = lines.get(position) else { return Err("the file has no header row".into()) };
        let separator = declared.unwrap_or_else(|| separator_of(header.text));
        let names = fields_of(header.text, separator);
        let is_padded = names.iter().skip(1).any(|name| name.starts_with(b" ") && !name.trim_ascii().is_empty());

        let is_row = |line: &&Line<'_>| {
            let fields = fields_of(line.text, separator);
            !is_comment(line.text) && fields.len() == names.len() && fields.iter().all(|field| !field.is_empty())
        };
        if let Some(row) = lines[..position].iter().find(is_row) {
            return Err(format!(
                "line {} could be a title or a row, because the header row is on line {}; delete it or move it down",
                row.number, header.number
            ));
        }

        let rows = &lines[position + 1..];
        let has_spaces = |line: &Line<'_>| {
            let fields = fields_of(line.text, separator);
            fields.len() == names.len() && fields.iter().skip(1).all(|field| field.starts_with(b" "))
        };
        // The last line may be cut off, so it counts only if it is the only row.
        let whole_rows = &rows[..rows.len().saturating_sub(1).max(1).min(rows.len())];
        if !is_padded && is_header(header.text, declared) && !rows.is_empty() && whole_rows.iter().all(has_spaces) {
            return Err(format!(
                "line {} has a space after each separator, but the header row has none; add the spaces to the header \
                 row to ignore them, or quote the fields to keep them",
                rows[0].number
            ));
        }

        Ok(Layout { separator, offset: header.offset, line: header.number, is_padded })
    }
}

/// A line of a table, without its line ending.
struct Line<'a> {
    text: &'a [u8],
    offset: u64,
    number: u64,
}

/// Returns the lines of `text` that are not empty rows.
fn lines_of(text: &[u8]) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    let mut offset = 0;
    let mut number = 1;

    for line in text.split(|byte| matches!(byte, b'\r' | b'\n')) {
        if line.iter().any(|byte| !SEPARATORS.contains(byte) && !b" \"".contains(byte)) {
            lines.push(Line { text: line, offset: offset as u64, number });
        }

        offset += line.len();
        number += u64::from(!text[offset..].starts_with(b"\r\n"));
        offset += 1;
    }
    lines
}

/// Splits `line` at every separator, even inside quotes.
fn fields_of(line: &[u8], separator: u8) -> Vec<&[u8]> {
    line.split(|byte| *byte == separator).collect()
}

/// Returns whether `line` names the columns key and value.
fn is_header(line: &[u8], separator: Option<u8>) -> bool {
    let names = fields_of(line, separator.unwrap_or_else(|| separator_of(line)));
    let has =
        |wanted: &str| names.iter().any(|name| letters_of(&String::from_utf8_lossy(name)).eq_ignore_ascii_case(wanted));

    has("key") && has("value")
}

fn letters_of(name: &str) -> String {
    name.chars().filter(|letter| letter.is_alphanumeric()).collect()
}

/// Removes the trailing spaces of each field whose column name has some too, as in a table with aligned columns.
fn trim_like_header(record: &mut csv::ByteRecord, header: &csv::ByteRecord) {
    let is_padded = |name: &[u8]| name.ends_with(b" ") || name.ends_with(b"\t");
    if record.len() != header.len() || !header.iter().any(is_padded) {
        return;
    }

    let fields = record.iter().zip(header);
    *record = fields.map(|(field, name)| if is_padded(name) { field.trim_ascii_end() } else { field }).collect();
}

/// Returns the separator that a line such as `sep=;` declares for Excel.
fn declared_separator(line: &[u8]) -> Option<u8> {
    let (name, rest) = line.strip_prefix(b"\"").unwrap_or(line).split_at_checked(4)?;
    rest.first().copied().filter(|_| name.eq_ignore_ascii_case(b"sep="))
}

/// Returns the separator of a table, given its header row.
fn separator_of(line: &[u8]) -> u8 {
    let count = |separator: &u8| line.iter().filter(|byte| *byte == separator).count();
    SEPARATORS.into_iter().max_by_key(count).unwrap_or(b',')
}

/// Returns whether `text` starts like a table of keys.
fn is_table(text: &[u8]) -> bool {
    let lines = lines_of(text);
    let is_declared = lines.first().is_some_and(|line| declared_separator(line.text).is_some());

    // A JSON object can contain the words of a header row.
    let mut lines = lines.iter().take_while(|line| !line.text.trim_ascii_start().starts_with(b"{"));
    is_declared || lines.any(|line| !is_comment(line.text) && is_header(line.text, None))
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
        let letters = letters_of(name);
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
    // A spreadsheet's `6.00E+02` is exact only if it shows every digit.
    if let Some((mantissa, exponent)) = text.split_once("E+") {
        let (first, others) = mantissa.split_once(['.', ','])?;
        let is_exact = exponent.parse() == Ok(others.len());
        return format!("{first}{others}").parse().ok().filter(|_| is_exact);
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_row_is_found_below_titles() {
        let layout = Layout::detect(b"Keys, \"March\r\n\r\n;;\r\nkey; value\r\na; 1\r\n");
        assert_eq!(layout, Ok(Layout { separator: b';', offset: 20, line: 4, is_padded: true }));
    }

    #[test]
    fn ambiguous_tables_name_the_line() {
        for (table, why) in [
            ("a,1\nkey,value\nb,2\n", "line 1 could be a title or a row"),
            ("key,value\na, 1\nb, 2\n", "line 2 has a space after each separator"),
        ] {
            assert!(Layout::detect(table.as_bytes()).is_err_and(|error| error.contains(why)), "{table}");
        }
    }
}
