//! A filter that passes a text file on one complete row at a time.
//!
//! The parsers hold a row in memory, and the CSV parser accepts a quote that is never closed. This filter rejects such
//! a quote and any oversized row before a parser sees them. It buffers long rows on disk until their end is found.
//! It also reports text after a closing quote, which the parser would join to the field without its quotes.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::{self, BufRead, Read, Seek, Write};
use std::ops::Range;
use tempfile::SpooledTempFile;

/// Maximum length of a row: the largest value in base64, plus its key.
const ROW_BYTES_MAX: u64 = 700 << 20;

/// Length above which an incomplete row is buffered in a temporary file.
const MEMORY_BYTES_MAX: usize = 8 << 20;

/// The facts about a CSV row that its parser does not report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScannedRow {
    /// The line on which the row starts.
    pub line: u64,
    /// Whether text follows the closing quote of a field.
    pub is_misquoted: bool,
}

/// A reader that fails with [`io::ErrorKind::InvalidData`] at the first row that does not end properly.
pub struct WholeRows<R> {
    input: R,
    scanner: Scanner,
    /// Complete rows that have not been read yet.
    ready: SpooledTempFile,
    /// The start of the next row.
    pending: SpooledTempFile,
    /// The result that follows `ready`, once it is known.
    end: Option<Result<(), String>>,
}

impl<R: BufRead> WholeRows<R> {
    /// Wraps `input`, which is CSV if it has a `separator`, and has one row per line otherwise.
    pub fn new(input: R, separator: Option<u8>) -> WholeRows<R> {
        let scanner = Scanner {
            separator,
            state: State::FieldStart,
            line: 1,
            row_line: 1,
            quote_line: 1,
            length: 0,
            follows_cr: false,
            rows: VecDeque::new(),
            drops_padding: false,
            padding: Vec::new(),
        };
        WholeRows { input, scanner, ready: buffer(), pending: buffer(), end: None }
    }

    /// Sets the number of the first line.
    pub fn starting_at(mut self, line: u64) -> WholeRows<R> {
        self.scanner.line = line;
        self.scanner.row_line = line;
        self
    }

    /// Sets whether the spaces before a CSV field are dropped. The parser accepts a quote only at the start of a field.
    pub fn dropping_padding(mut self, drops_padding: bool) -> WholeRows<R> {
        self.scanner.drops_padding = drops_padding;
        self
    }

    /// Describes the next CSV row. Call it once for each row, after the row has been read.
    pub fn take_row(&mut self) -> ScannedRow {
        self.scanner.rows.pop_front().unwrap_or(ScannedRow { line: self.scanner.line, is_misquoted: false })
    }

    fn fill(&mut self) -> io::Result<()> {
        let chunk = self.input.fill_buf()?;
        self.scanner.padding.clear();
        let (whole, error) = match chunk {
            [] if self.scanner.state == State::Quoted => (None, Some(self.scanner.unclosed())),
            [] => (Some(0), None),
            _ => self.scanner.scan(chunk),
        };
        self.end = error.map(Err).or(chunk.is_empty().then_some(Ok(())));

        if let Some(whole) = whole {
            self.pending.write_all(&self.scanner.unpadded(chunk, 0..whole))?;
            self.pending.rewind()?;
            self.ready = std::mem::replace(&mut self.pending, buffer());
        }

        self.pending.write_all(&self.scanner.unpadded(chunk, whole.unwrap_or(0)..chunk.len()))?;
        let length = chunk.len();
        self.input.consume(length);
        Ok(())
    }
}

impl<R: BufRead> Read for WholeRows<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        loop {
            match (self.ready.read(to)?, &self.end) {
                (0, None) if !to.is_empty() => self.fill()?,
                (0, Some(Err(why))) => return Err(io::Error::new(io::ErrorKind::InvalidData, why.clone())),
                (length, _) => return Ok(length),
            }
        }
    }
}

fn buffer() -> SpooledTempFile {
    SpooledTempFile::new(MEMORY_BYTES_MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    FieldStart,
    Unquoted,
    Quoted,
    /// After a quote inside a quoted field, which either ends the field or is the first of a pair.
    Closed,
    /// Between the end of a quoted field and the next separator.
    Trailing,
}

/// A state machine that finds the ends of rows.
struct Scanner {
    separator: Option<u8>,
    state: State,
    /// The current line, and the lines on which the current row and the last quoted field start.
    line: u64,
    row_line: u64,
    quote_line: u64,
    /// Bytes of the current row so far.
    length: u64,
    follows_cr: bool,
    /// The CSV rows that have not been parsed yet. An empty line is not a row.
    rows: VecDeque<ScannedRow>,
    drops_padding: bool,
    /// The positions of the bytes to drop from the last chunk, in ascending order.
    padding: Vec<usize>,
}

impl Scanner {
    /// Returns the end of the last valid row in `chunk`, and the error that follows it.
    fn scan(&mut self, chunk: &[u8]) -> (Option<usize>, Option<String>) {
        let mut whole = None;
        let is_csv = self.separator.is_some();
        for (index, &byte) in chunk.iter().enumerate() {
            let is_space = matches!(byte, b' ' | b'\t') && Some(byte) != self.separator;
            if self.drops_padding && self.state == State::FieldStart && is_space {
                self.padding.push(index);
                continue;
            }

            if is_csv && self.length == 0 && !matches!(byte, b'\n' | b'\r') {
                self.rows.push_back(ScannedRow { line: self.line, is_misquoted: false });
            }

            let follows_cr = std::mem::replace(&mut self.follows_cr, byte == b'\r');
            self.line += u64::from(byte == b'\r' || (byte == b'\n' && !follows_cr));
            self.length += 1;
            self.state = match (self.state, byte) {
                (State::Quoted, b'"') => State::Closed,
                (State::Quoted, _) | (State::Closed, b'"') => State::Quoted,
                (_, b'\n' | b'\r') => {
                    whole = Some(index + 1);
                    self.row_line = self.line;
                    self.length = 0;
                    State::FieldStart
                }
                (State::FieldStart, b'"') if is_csv => {
                    self.quote_line = self.line;
                    State::Quoted
                }
                _ if Some(byte) == self.separator => State::FieldStart,
                // Text follows the quote, so it was meant to open a field of a later row.
                (State::Closed | State::Trailing, _) if !is_space && self.quote_line < self.line => {
                    return (whole, Some(self.unclosed()));
                }
                (State::Closed | State::Trailing, _) => {
                    if let Some(row) = self.rows.back_mut() {
                        row.is_misquoted |= !is_space;
                    }
                    self.padding.push(index);
                    State::Trailing
                }
                _ => State::Unquoted,
            };
        }

        let error = (self.length > ROW_BYTES_MAX).then(|| match self.state {
            State::Quoted => self.unclosed(),
            _ => format!("line {} exceeds the maximum line length of {} MiB", self.row_line, ROW_BYTES_MAX >> 20),
        });
        (whole, error)
    }

    /// Returns a range of the chunk that was scanned last, without its padding.
    fn unpadded<'a>(&self, chunk: &'a [u8], range: Range<usize>) -> Cow<'a, [u8]> {
        if self.padding.is_empty() {
            return Cow::Borrowed(&chunk[range]);
        }

        let mut padding = self.padding.iter().skip_while(|index| **index < range.start).peekable();
        range
            .clone()
            .filter(|index| padding.next_if(|space| **space == *index).is_none())
            .map(|index| chunk[index])
            .collect()
    }

    fn unclosed(&self) -> String {
        format!("line {}: a quote is never closed; write a quote inside a quoted field as \"\"", self.quote_line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::BufReader;

    /// Returns the text that passes the filter, and the start of the error message.
    fn filter(text: &str, chunk: usize) -> (String, Option<String>) {
        let mut passed = Vec::new();
        let ended =
            WholeRows::new(BufReader::with_capacity(chunk, text.as_bytes()), Some(b',')).read_to_end(&mut passed);
        (String::from_utf8_lossy(&passed).into(), ended.err().map(|error| error.to_string()[..6].into()))
    }

    #[test]
    fn rows_after_an_unclosed_quote_are_withheld() {
        for chunk in [1, 3, 100] {
            for valid in ["a,\"1\n2\"\r\nb,\"x\"\"y\"", "a,5\" disk\n", "a,1\rb,\"\""] {
                assert_eq!(filter(valid, chunk), (valid.into(), None));
            }
            for broken in ["a,1\nb,\"2\nc,3\n", "a,1\nb,\"2\nc,\"3\"\n"] {
                assert_eq!(filter(broken, chunk), ("a,1\n".into(), Some("line 2".into())));
            }
        }
    }

    #[test]
    fn text_after_a_closing_quote_is_reported() {
        for chunk in [1, 3, 100] {
            let input = BufReader::with_capacity(chunk, &b"\"a\" ,1\nb,\"x\" \"y\nc,3"[..]);
            let mut rows = WholeRows::new(input, Some(b','));

            assert_eq!(io::read_to_string(&mut rows).expect("valid"), "\"a\",1\nb,\"x\"\nc,3");
            assert_eq!([(); 3].map(|()| rows.take_row().is_misquoted), [false, true, false]);
        }
    }

    #[test]
    fn padding_is_dropped_only_before_fields() {
        for chunk in [1, 3, 100] {
            let input = BufReader::with_capacity(chunk, &b"a,  \" 1, 2\"\n b, x y"[..]);
            let rows = WholeRows::new(input, Some(b',')).dropping_padding(true);
            assert_eq!(io::read_to_string(rows).expect("valid"), "a,\" 1, 2\"\nb,x y");
        }
    }

    #[test]
    fn oversized_row_is_rejected() {
        let mut scanner = WholeRows::new(&b""[..], None).scanner;
        scanner.length = ROW_BYTES_MAX;
        assert!(scanner.scan(b"x").1.is_some_and(|why| why.contains("maximum line length")));
    }
}
