//! Splits one part of an append-only file into its RDB data and its commands.
//!
//! As in Redis, a transaction is passed on only if its `EXEC` is in the file.

use crate::import::commands::ANNOTATION_BYTES_MAX;
use crate::import::source::{READ_BYTES, unreadable};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_protocol::resp::parse::{Args, Limits, Parser, Progress};
use dcache_rdb::file::FileReader;
use std::io::{Cursor, Read};

/// A reader for one part of an append-only file.
pub struct PartReader<'a> {
    name: &'a str,
    input: &'a mut dyn Read,
    /// The bytes that have been read. Those before `parsed` have been passed on.
    buffer: Vec<u8>,
    parsed: usize,
    /// The offset in the part at which `buffer` starts.
    offset: u64,
}

/// The way in which a part ends.
pub enum Ending {
    Complete,
    /// The last command or transaction is incomplete, as after a crash. Holds the error to report.
    Truncated(CliError),
}

/// The next item in a part.
enum Frame {
    /// A command of this length, whose arguments are in the parser.
    Command(usize),
    /// An annotation or a line break of this length.
    Ignored(usize),
    Incomplete,
}

impl<'a> PartReader<'a> {
    pub fn new(name: &'a str, input: &'a mut dyn Read) -> Result<PartReader<'a>> {
        let mut reader = PartReader { name, input, buffer: Vec::new(), parsed: 0, offset: 0 };
        reader.fill()?;
        Ok(reader)
    }

    /// Returns the number of bytes that have been passed on.
    pub fn position(&self) -> u64 {
        self.offset + self.parsed as u64
    }

    /// Calls `read` with the RDB data at the start of the part, if there is any.
    pub fn read_preamble(&mut self, read: impl FnOnce(&mut dyn Read) -> Result<FileReader>) -> Result<()> {
        if self.buffer.starts_with(b"REDIS") || self.buffer.starts_with(b"VALKEY") {
            let begin = Cursor::new(std::mem::take(&mut self.buffer));
            let reader = read(&mut begin.chain(&mut *self.input))?;

            self.offset = reader.position();
            self.buffer = reader.unread().to_vec();
        }
        Ok(())
    }

    /// Passes the arguments and the bytes of each command to `visit`, except for `MULTI` and `EXEC`.
    pub fn read_commands(&mut self, visit: &mut dyn FnMut(Args<'_>, &[u8]) -> Result<()>) -> Result<Ending> {
        let mut parser = Parser::new(Limits::default());
        let mut is_in_transaction = false;

        loop {
            let rest = &self.buffer[self.parsed..];
            let why = match next_frame(&mut parser, rest).map_err(|why| self.damaged(&why))? {
                Frame::Incomplete => "the file is truncated",
                Frame::Ignored(length) => {
                    self.parsed += length;
                    continue;
                }
                Frame::Command(length) => {
                    let args = parser.args(rest);
                    let is_multi = is_named(args, "MULTI");
                    let is_exec = is_named(args, "EXEC");

                    let begins = is_multi && !is_in_transaction;
                    if !begins || has_exec(&rest[length..]).map_err(|why| self.damaged(&why))? {
                        if !is_multi && !is_exec {
                            visit(args, &rest[..length])?;
                        }
                        is_in_transaction = is_multi || (is_in_transaction && !is_exec);
                        self.parsed += length;
                        continue;
                    }
                    "the file is truncated inside a transaction, which is left out"
                }
            };

            if !self.fill()? {
                return Ok(if self.buffer.is_empty() {
                    Ending::Complete
                } else {
                    Ending::Truncated(self.damaged(why))
                });
            }
        }
    }

    /// Drops the parsed bytes and reads more. Returns `false` at the end of the part.
    fn fill(&mut self) -> Result<bool> {
        self.buffer.drain(..self.parsed);
        self.offset += std::mem::take(&mut self.parsed) as u64;

        // An incomplete transaction is parsed again after each read, so doubling keeps a long one linear.
        let wanted = READ_BYTES.max(self.buffer.len()) as u64;
        let read = (&mut *self.input).take(wanted).read_to_end(&mut self.buffer);
        Ok(read.map_err(|error| unreadable(self.name, &error))? > 0)
    }

    fn damaged(&self, why: &str) -> CliError {
        CliError::new(Exit::Partial, format!("cannot read {} past byte {}", self.name, self.position()))
            .why(why)
            .hint("the commands before that position were replayed")
    }
}

pub fn is_named(args: Args<'_>, name: &str) -> bool {
    args[0].eq_ignore_ascii_case(name.as_bytes())
}

fn next_frame(parser: &mut Parser, input: &[u8]) -> std::result::Result<Frame, String> {
    const NO_COMMAND: &str = "expected a non-empty array of strings";

    match input.first() {
        None => Ok(Frame::Incomplete),
        Some(b'\n' | b'\r') => Ok(Frame::Ignored(1)),
        Some(b'#') => match input.iter().take(ANNOTATION_BYTES_MAX).position(|byte| *byte == b'\n') {
            Some(end) => Ok(Frame::Ignored(end + 1)),
            None if input.len() >= ANNOTATION_BYTES_MAX => Err("an annotation is too long".into()),
            None => Ok(Frame::Incomplete),
        },
        Some(b'*') => match parser.parse(input).map_err(|error| error.to_string())? {
            Progress::Request { consumed } => Ok(Frame::Command(consumed)),
            Progress::Incomplete { .. } => Ok(Frame::Incomplete),
            Progress::Empty { .. } => Err(NO_COMMAND.into()),
        },
        Some(_) => Err(NO_COMMAND.into()),
    }
}

/// Returns whether `input`, which follows a `MULTI`, holds the rest of the transaction.
fn has_exec(mut input: &[u8]) -> std::result::Result<bool, String> {
    let mut parser = Parser::new(Limits::default());

    loop {
        match next_frame(&mut parser, input).map_err(|why| format!("a transaction is damaged: {why}"))? {
            Frame::Incomplete => return Ok(false),
            Frame::Command(_) if is_named(parser.args(input), "EXEC") => return Ok(true),
            Frame::Command(length) | Frame::Ignored(length) => input = &input[length..],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::resp::value::encode_request;

    /// Returns the keys of the commands in `bytes`, and whether the input is complete.
    fn keys_in(mut bytes: &[u8]) -> Result<(String, bool)> {
        let mut keys = String::new();
        let ending = PartReader::new("part", &mut bytes)?.read_commands(&mut |args, _| {
            keys += &String::from_utf8_lossy(&args[1]);
            Ok(())
        })?;

        Ok((keys, matches!(ending, Ending::Complete)))
    }

    #[test]
    fn transactions_are_whole_at_any_cut() {
        let mut bytes = b"#TS:1\r\n".to_vec();
        let mut ends = vec![(0, ""), (bytes.len(), "")];
        for (unit, keys) in [("DEL a", "a"), ("multi,DEL b,DEL c,exec", "abc"), ("MULTI,DEL d,EXEC", "abcd")] {
            for line in unit.split(',') {
                encode_request(&line.split(' ').collect::<Vec<_>>(), &mut bytes);
            }
            ends.push((bytes.len(), keys));
        }

        for cut in 0..=bytes.len() {
            let (end, keys) = ends.iter().rfind(|(end, _)| *end <= cut).expect("the start");
            assert_eq!(keys_in(&bytes[..cut]).ok(), Some((keys.to_string(), *end == cut)), "{cut}");
        }
    }

    #[test]
    fn transaction_may_span_several_reads() {
        let value = "v".repeat(READ_BYTES);
        let mut bytes = Vec::new();
        for args in [&["SET", "a", &value][..], &["MULTI"], &["SET", "b", &value], &["SET", "c", &value], &["EXEC"]] {
            encode_request(args, &mut bytes);
        }

        assert_eq!(keys_in(&bytes).ok(), Some(("abc".into(), true)));
        assert!(keys_in(&[&bytes[..], b"DEL a\r\n"].concat()).is_err());
    }
}
