//! Interprets a CSV table as people and spreadsheets write it: its separator, its header row and its cells.

use super::text::{is_comment, without_place};
use crate::rows::{KEPT_COLUMN, NEGATIVE_EXPIRY, NO_EXPIRY, Row, RowValue};
use dcache_protocol::text::counted;
use serde_json::{Map, Value};

/// The CSV columns that are imported.
const COLUMNS: [&str; 10] =
    ["key", "keyEncoding", "type", "value", "encoding", "expiresAtMs", "ttlMs", "ttl", "database", KEPT_COLUMN];

/// The separators that are detected. Spreadsheets use semicolons in many locales. The last one wins a tie.
const SEPARATORS: [u8; 3] = *b";\t,";

/// The labels of a spreadsheet's row of totals.
const TOTALS: [&str; 4] = ["total", "totals", "grand total", "sum"];

/// The dialect of a table, and the position of its header row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Layout {
    pub separator: u8,
    /// The byte offset and the line number of the header row.
    pub offset: u64,
    pub line: u64,
    /// Whether the header row has a space after a separator. Spaces before a field are then not part of it.
    pub is_padded: bool,
}

impl Layout {
    /// Finds the header row in the start of a table. Lines above it are titles. Fails if the table is ambiguous.
    pub fn detect(head: &[u8]) -> Result<Layout, String> {
        let lines = lines_of(head);
        let declared = lines.first().and_then(|line| declared_separator(line.text));
        let lines = &lines[usize::from(declared.is_some())..];

        // Without a header row, the first line stands in for it, so that the error quotes that line.
        let position = lines.iter().position(|line| is_header(line.text, declared)).unwrap_or(0);
        let Some(header) = lines.get(position) else { return Err("the file has no header row".into()) };
        let separator = declared.unwrap_or_else(|| separator_of(header.text));
        let names = fields_of(header.text, separator);
        let is_padded = names.iter().skip(1).any(|name| starts_with_space(name) && !name.trim_ascii().is_empty());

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
            let mut filled = fields.iter().skip(1).filter(|field| !field.is_empty()).peekable();
            fields.len() == names.len() && filled.peek().is_some() && filled.all(|field| starts_with_space(field))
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

fn starts_with_space(field: &[u8]) -> bool {
    matches!(field, [b' ' | b'\t', ..])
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
pub fn trim_like_header(record: &mut csv::ByteRecord, header: &csv::ByteRecord) {
    let is_padded = |name: &[u8]| name.ends_with(b" ") || name.ends_with(b"\t");
    if record.len() != header.len() || !header.iter().any(is_padded) {
        return;
    }

    let fields = record.iter().zip(header);
    *record = fields.map(|(field, name)| if is_padded(name) { field.trim_ascii_end() } else { field }).collect();
}

/// Returns whether `record` is the header row again, as in files that were joined with `cat`.
pub fn repeats_header(record: &csv::ByteRecord, header: &csv::ByteRecord) -> bool {
    let is_same = |(field, name): (&[u8], &[u8])| field.strip_prefix("\u{feff}".as_bytes()).unwrap_or(field) == name;

    record.len() == header.len() && record.iter().zip(header).all(is_same)
}

/// Returns the reason to doubt that a valid row means what it says. JSON quotes its text, so only its name is checked.
pub fn doubt_about(row: &Row) -> Option<&'static str> {
    match &row.value {
        _ if row.key.trim_matches([' ', '\t']) != row.key => Some("a space at the start or end of the name"),
        RowValue::Json(_) => None,
        _ if is_comment(row.key.as_bytes()) => Some("a name that looks like a comment"),
        _ if TOTALS.iter().any(|label| row.key.eq_ignore_ascii_case(label)) => Some("a name that looks like a total"),
        RowValue::Text(text) if text.trim_matches([' ', '\t']) != text => {
            Some("a space at the start or end of the value")
        }
        _ => None,
    }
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
pub fn is_table(text: &[u8]) -> bool {
    let lines = lines_of(text);
    let is_declared = lines.first().is_some_and(|line| declared_separator(line.text).is_some());

    // A JSON object can contain the words of a header row.
    let mut lines = lines.iter().take_while(|line| !line.text.trim_ascii_start().starts_with(b"{"));
    is_declared || lines.any(|line| !is_comment(line.text) && is_header(line.text, None))
}

#[derive(PartialEq)]
pub enum Column {
    /// One of [`COLUMNS`].
    Known(&'static str),
    /// Any other column, with its description for the report.
    Extra(String),
}

/// Interprets a header row. Case and punctuation are ignored, so `Expires At ms` means `expiresAtMs`.
pub fn columns_of(header: &csv::ByteRecord) -> Result<Vec<Column>, String> {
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
pub fn row_of<'a>(columns: &'a [Column], record: &csv::ByteRecord, omitted: &mut Vec<&'a str>) -> Result<Row, String> {
    if record.len() != columns.len() {
        return Err(format!("the row has {}, but the header has {}", counted(record.len(), "field"), columns.len()));
    }

    let mut fields = Map::new();
    let mut value_text = "";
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
            "value" => {
                value_text = text;
                continue;
            }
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

    let row: Row = serde_json::from_value(Value::Object(fields)).map_err(|error| without_place(&error))?;
    Ok(row.with_text(value_text))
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
            ("key,ttl,value\na,,\t1\n", "line 2 has a space after each separator"),
            ("key,value\na, 1\nb, 2\n", "line 2 has a space after each separator"),
        ] {
            assert!(Layout::detect(table.as_bytes()).is_err_and(|error| error.contains(why)), "{table}");
        }
    }
}
