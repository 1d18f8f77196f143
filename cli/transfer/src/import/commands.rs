//! Parses the write commands of a replication stream or an append-only file, which share one format.

use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::parse_value;

/// Maximum number of commands in one batch.
const BATCH_COMMANDS: usize = 1000;

/// Maximum length of an annotation line in an append-only file.
pub const ANNOTATION_BYTES_MAX: usize = 4096;

/// A write command, with the source database that it applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceWrite {
    pub database: u64,
    /// The command's name in upper case.
    pub name: String,
    /// The arguments, starting with the name as it was sent.
    pub args: Vec<Vec<u8>>,
    /// The offset in the stream at which the command ends.
    pub end: u64,
}

/// The part of a value that an expiry applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Key,
    HashField,
}

/// The argument of a command that sets an expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryArg {
    pub index: usize,
    pub value: u64,
    /// Milliseconds per unit of `value`.
    pub unit_ms: u64,
    /// Whether `value` is a TTL instead of a Unix time.
    pub is_relative: bool,
    pub scope: Scope,
}

impl ExpiryArg {
    /// Returns the expiry in Unix milliseconds, if the command runs at `now_ms`.
    pub fn at_ms(&self, now_ms: u64) -> u64 {
        self.value.saturating_mul(self.unit_ms).saturating_add(if self.is_relative { now_ms } else { 0 })
    }
}

impl SourceWrite {
    /// Creates a command from its arguments, which start with the name.
    pub fn new(database: u64, args: Vec<Vec<u8>>, end: u64) -> SourceWrite {
        let name = args.first().map(|name| String::from_utf8_lossy(name).to_ascii_uppercase()).unwrap_or_default();
        let mut command = SourceWrite { database, name, args, end };

        command.drop_settled_options();
        command
    }

    /// Returns argument `index`, or an empty slice if there is none.
    pub fn arg(&self, index: usize) -> &[u8] {
        self.args.get(index).map_or(&[], Vec::as_slice)
    }

    /// Returns argument `index` as a number.
    pub fn number(&self, index: usize) -> Option<u64> {
        std::str::from_utf8(self.arg(index)).ok()?.parse().ok()
    }

    /// Returns the index of the first argument from `from` onwards that equals `option`, ignoring case.
    pub fn option(&self, from: usize, option: &str) -> Option<usize> {
        (from..self.args.len()).find(|index| self.arg(*index).eq_ignore_ascii_case(option.as_bytes()))
    }

    /// Returns whether the command is `DEL` or `UNLINK`.
    pub fn is_delete(&self) -> bool {
        matches!(&*self.name, "DEL" | "UNLINK")
    }

    /// Returns whether the command publishes a message, and therefore changes no data.
    pub fn is_message(&self) -> bool {
        matches!(&*self.name, "PUBLISH" | "SPUBLISH")
    }

    /// Returns whether the command's result is independent of the previous value and TTL of its keys.
    pub fn overwrites(&self) -> bool {
        match &*self.name {
            "DEL" | "UNLINK" | "SETEX" | "PSETEX" | "MSET" | "GETSET" => true,
            "SET" => self.args.len() == 3 || (self.args.len() == 5 && self.expiry().is_some()),
            "DELEX" => self.args.len() == 2,
            "MSETEX" => ["NX", "XX", "KEEPTTL"].iter().all(|option| self.option(self.pairs_end(), option).is_none()),
            _ => false,
        }
    }

    /// Returns the database and name of the key that `MOVE` or `COPY … DB` writes.
    pub fn key_in_other_database(&self) -> Option<(u64, Vec<u8>)> {
        match &*self.name {
            "MOVE" => Some((self.number(2)?, self.arg(1).to_vec())),
            "COPY" => Some((self.number(self.option(3, "DB")? + 1)?, self.arg(2).to_vec())),
            _ => None,
        }
    }

    /// Returns the argument that sets an expiry, if the command has one.
    pub fn expiry(&self) -> Option<ExpiryArg> {
        let scope = if self.name.starts_with('H') { Scope::HashField } else { Scope::Key };
        let by_option = |from: usize| {
            let end = self.option(from, "FIELDS").unwrap_or(self.args.len());
            let options = [("EX", 1000, true), ("PX", 1, true), ("EXAT", 1000, false), ("PXAT", 1, false)];
            options.into_iter().find_map(|(option, unit_ms, is_relative)| {
                Some((self.option(from, option).filter(|index| *index < end)? + 1, unit_ms, is_relative))
            })
        };

        let (index, unit_ms, is_relative) = match &*self.name {
            "EXPIRE" | "HEXPIRE" | "SETEX" => (2, 1000, true),
            "PEXPIRE" | "HPEXPIRE" | "PSETEX" => (2, 1, true),
            "EXPIREAT" | "HEXPIREAT" => (2, 1000, false),
            "PEXPIREAT" | "HPEXPIREAT" => (2, 1, false),
            "RESTORE" if self.number(2) != Some(0) => (2, 1, self.option(4, "ABSTTL").is_none()),
            "SET" => by_option(3)?,
            "MSETEX" => by_option(self.pairs_end())?,
            "GETEX" | "HGETEX" | "HSETEX" => by_option(2)?,
            _ => return None,
        };
        Some(ExpiryArg { index, value: self.number(index)?, unit_ms, is_relative, scope })
    }

    /// Returns the index after the last value of `MSETEX`.
    fn pairs_end(&self) -> usize {
        2 + 2 * self.number(1).unwrap_or(0).min(self.args.len() as u64) as usize
    }

    /// Removes options that have already had their effect on the source.
    fn drop_settled_options(&mut self) {
        let (mut at, is_stream) = match &*self.name {
            "SET" => (3, false),
            "XADD" | "XTRIM" => (2, true),
            _ => return,
        };
        while at + 1 < self.args.len() {
            match (&*self.arg(at).to_ascii_uppercase(), is_stream) {
                // The source logs `SET` only if its comparison held. It logs approximate trimming with an exact
                // threshold, but keeps a `LIMIT` that is then invalid.
                (b"IFEQ" | b"IFNE" | b"IFDEQ" | b"IFDNE", false) | (b"LIMIT", true) => _ = self.args.drain(at..at + 2),
                (b"MAXLEN" | b"MINID", true) if self.arg(at + 1) == b"=" => at += 3,
                (b"NOMKSTREAM" | b"KEEPREF" | b"DELREF" | b"ACKED", true) | (_, false) => at += 1,
                _ => return,
            }
        }
    }
}

/// An incremental parser for a stream of commands.
#[derive(Debug, Default)]
pub struct CommandReader {
    /// Input that has not been parsed yet.
    pub rest: Vec<u8>,
    /// The selected database.
    pub database: u64,
    /// The offset in the stream at which `rest` starts.
    pub offset: u64,
    /// Whether the last call to `next` stopped because `rest` holds no complete command.
    pub is_starved: bool,
}

impl CommandReader {
    /// Parses commands until the offset `until` is reached, the batch is full or the input runs out. Invalid input is
    /// an error only once all the commands before it have been returned.
    pub fn next(&mut self, until: u64) -> Result<Vec<SourceWrite>, String> {
        let mut commands = Vec::new();
        let mut at = 0;
        self.is_starved = false;

        while commands.len() < BATCH_COMMANDS && self.offset < until {
            let (args, length) = match parse(&self.rest[at..]) {
                Ok(Some(parsed)) => parsed,
                Err(why) if at == 0 => return Err(why),
                stopped => {
                    self.is_starved = stopped.is_ok();
                    break;
                }
            };
            at += length;
            self.offset += length as u64;

            if args.is_empty() {
                continue;
            }

            let command = SourceWrite::new(self.database, args, self.offset);
            match &*command.name {
                "SELECT" => self.database = command.number(1).ok_or("SELECT has no valid database number")?,
                // The commands of a transaction are applied individually.
                "PING" | "REPLCONF" | "MULTI" | "EXEC" => {}
                _ => commands.push(command),
            }
        }

        self.rest.drain(..at);
        Ok(commands)
    }
}

/// A command's arguments and its encoded length.
type Parsed = (Vec<Vec<u8>>, usize);

/// Parses one command, or returns `None` if it is incomplete. An empty line or an annotation has no arguments.
fn parse(input: &[u8]) -> Result<Option<Parsed>, String> {
    match input.first() {
        None => return Ok(None),
        Some(b'\n' | b'\r') => return Ok(Some((Vec::new(), 1))),
        Some(b'#') => {
            return match input.iter().take(ANNOTATION_BYTES_MAX).position(|byte| *byte == b'\n') {
                None if input.len() >= ANNOTATION_BYTES_MAX => Err("an annotation is too long".into()),
                end => Ok(end.map(|end| (Vec::new(), end + 1))),
            };
        }
        Some(_) => {}
    }

    let parsed = parse_value(input, &Limits::default()).map_err(|error| error.to_string())?;
    let Some((value, length)) = parsed else { return Ok(None) };
    let args: Option<Vec<Vec<u8>>> =
        value.as_slice().and_then(|args| args.iter().map(|arg| arg.as_bytes().map(<[u8]>::to_vec)).collect());
    Ok(Some((args.filter(|args| !args.is_empty()).ok_or("expected a non-empty array of strings")?, length)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub mod tests {
    use super::*;
    use dcache_protocol::resp::value::encode_request;

    fn stream(commands: &[&str]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for text in commands {
            encode_request(&text.split(' ').collect::<Vec<_>>(), &mut bytes);
        }
        bytes
    }

    /// Parses a command whose arguments are separated by spaces.
    pub fn command(text: &str) -> SourceWrite {
        CommandReader { rest: stream(&[text]), ..CommandReader::default() }.next(u64::MAX).unwrap().remove(0)
    }

    #[test]
    fn commands_parse_at_any_chunk_size() {
        let mut bytes = b"#TS:1700000000\r\n".to_vec();
        bytes.extend(stream(&["SELECT 3", "SET a 1", "PING", "MULTI", "INCR a", "EXEC", "SELECT 0", "DEL a"]));
        for step in 1..bytes.len() {
            let mut reader = CommandReader::default();
            let mut commands = Vec::new();
            for chunk in bytes.chunks(step) {
                reader.rest.extend_from_slice(chunk);
                commands.extend(reader.next(u64::MAX).unwrap());
            }
            let expected: Vec<_> = commands.iter().map(|command| (command.database, &*command.name)).collect();
            assert_eq!(expected, [(3, "SET"), (3, "INCR"), (0, "DEL")], "{step}");
            assert_eq!(reader.offset, bytes.len() as u64);
        }
        let mut reader = CommandReader { rest: b"+OK\r\n".to_vec(), ..CommandReader::default() };
        assert!(reader.next(u64::MAX).is_err());
    }

    #[test]
    fn settled_options_are_dropped() {
        for (logged, replayed) in [
            ("SET k ifne ifne x KEEPTTL", "SET k ifne KEEPTTL"),
            ("XTRIM s ACKED MAXLEN = 7 LIMIT 4", "XTRIM s ACKED MAXLEN = 7"),
            ("XADD s MINID = 1-0 limit 4 2-0 limit 5", "XADD s MINID = 1-0 2-0 limit 5"),
        ] {
            assert_eq!(command(logged).args.join(&b' '), replayed.as_bytes());
        }
    }

    #[test]
    fn expiries_are_found_in_every_form() {
        for (text, at_ms) in [
            ("SET ex ex", None),
            ("SET k v NX EX 2", Some(2100)),
            ("set k v pxat 7", Some(7)),
            ("SET k v IFNE ex PXAT 7", Some(7)),
            ("MSETEX 2 a 1 px 2 NX PXAT 7", Some(7)),
            ("MSETEX 1 ex 2", None),
            ("EXPIREAT k 7", Some(7000)),
            ("PSETEX k 7 v", Some(107)),
            ("RESTORE k 0 payload", None),
            ("RESTORE k 7 payload REPLACE ABSTTL", Some(7)),
            ("HSETEX k PXAT 7 FIELDS 1 f v", Some(7)),
            ("HSETEX k FIELDS 1 px 7", None),
        ] {
            assert_eq!(command(text).expiry().map(|expiry| expiry.at_ms(100)), at_ms, "{text}");
        }
    }
}
