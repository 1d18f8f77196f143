//! Parses the source's replication stream and translates its commands into requests for the cluster.

use crate::import::requests::ImportFilter;
use dcache_app::error::{CliError, Result};
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, owned_args, parse_value};

/// Maximum number of commands in one batch, and of bytes read from the spool at once.
const BATCH_COMMANDS: usize = 1000;
pub const BATCH_BYTES: u64 = 4 << 20;

/// A write command from the replication stream, with the source database that it applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceWrite {
    pub database: u64,
    pub args: Vec<Vec<u8>>,
}

impl SourceWrite {
    /// Returns the command name in upper case.
    pub fn name(&self) -> String {
        String::from_utf8_lossy(&self.args[0]).to_ascii_uppercase()
    }

    /// Returns whether the command is `FLUSHALL` or `FLUSHDB`, which are idempotent and affect whole databases.
    pub fn is_flush(&self) -> bool {
        matches!(&*self.name(), "FLUSHALL" | "FLUSHDB")
    }
}

/// An incremental parser for the replication stream.
#[derive(Debug, Default)]
pub struct CommandReader {
    /// Input that has not been parsed yet.
    pub rest: Vec<u8>,
    database: u64,
}

impl CommandReader {
    /// Parses commands until about `bytes_max` bytes are consumed or the batch is full. Returns the writes and the
    /// number of bytes consumed.
    pub fn next(&mut self, bytes_max: u64) -> Result<(Vec<SourceWrite>, u64)> {
        let (mut commands, mut at) = (Vec::new(), 0);
        let limits = Limits::default();
        while commands.len() < BATCH_COMMANDS && (at as u64) < bytes_max {
            // The source may send an empty line between commands.
            if matches!(self.rest.get(at), Some(b'\n' | b'\r')) {
                at += 1;
                continue;
            }
            let parsed = parse_value(&self.rest[at..], &limits);
            let strange = |why: &str| CliError::failed("cannot parse the source's replication stream").why(why);
            let Some((value, length)) = parsed.map_err(|error| strange(&error.to_string()))? else { break };
            at += length;
            let args: Option<Vec<Vec<u8>>> =
                value.as_slice().and_then(|args| args.iter().map(|arg| arg.as_bytes().map(<[u8]>::to_vec)).collect());
            let args =
                args.filter(|args| !args.is_empty()).ok_or_else(|| strange("expected a non-empty array of strings"))?;
            let command = SourceWrite { database: self.database, args };
            match &*command.name() {
                "SELECT" => {
                    let number = command.args.get(1).and_then(|arg| std::str::from_utf8(arg).ok()?.parse().ok());
                    self.database = number.ok_or_else(|| strange("SELECT has no valid database number"))?;
                }
                // The commands of a transaction are applied individually.
                "PING" | "REPLCONF" | "MULTI" | "EXEC" => {}
                _ => commands.push(command),
            }
        }
        self.rest.drain(..at);
        Ok((commands, at as u64))
    }
}

/// A builder that translates source commands into a batch of requests for the cluster.
pub struct CommandTranslator<'a> {
    wanted: &'a ImportFilter,
    /// The database selected on the connection. `None` if it is unknown, as on a new connection.
    selected: Option<u16>,
    pub args: Vec<Vec<Vec<u8>>>,
    /// The index of each request's source command. `None` for an inserted `SELECT`.
    pub of: Vec<Option<usize>>,
}

impl<'a> CommandTranslator<'a> {
    pub fn new(wanted: &'a ImportFilter, selected: Option<u16>) -> CommandTranslator<'a> {
        CommandTranslator { wanted, selected, args: Vec::new(), of: Vec::new() }
    }

    fn push(&mut self, args: Vec<Vec<u8>>, of: Option<usize>) {
        self.args.push(args);
        self.of.push(of);
    }

    pub fn select(&mut self, database: u16) {
        if self.selected != Some(database) {
            self.push(owned_args(&[b"SELECT", database.to_string().as_bytes()]), None);
            self.selected = Some(database);
        }
    }

    pub fn selected(&self) -> Option<u16> {
        self.selected
    }

    /// Adds the requests for `command`, or returns the reason why it cannot be applied. Ignores commands on databases
    /// that are not being imported.
    pub fn add(&mut self, index: usize, command: &SourceWrite) -> std::result::Result<(), String> {
        let name = command.name();
        let is_renumbered = !self.wanted.databases.is_empty();
        if name == "FLUSHALL" && is_renumbered {
            for (_, to) in &self.wanted.databases {
                self.select(*to);
                self.push(owned_args(&[b"FLUSHDB"]), Some(index));
            }
            return Ok(());
        }
        let Some(target) = self.wanted.target(command.database) else { return Ok(()) };
        let has_number = match &*name {
            "MOVE" | "SWAPDB" => true,
            "COPY" => command.args.iter().any(|arg| arg.eq_ignore_ascii_case(b"DB")),
            _ => false,
        };
        if has_number && is_renumbered {
            return Err(format!("{name} between databases is not supported with --database"));
        }
        self.select(target?);
        self.push(command.args.clone(), Some(index));
        Ok(())
    }
}

/// Returns the keys in a reply to `COMMAND GETKEYS`. A command without keys gets an error reply, which yields no keys.
pub fn keys_in(reply: &Value) -> Vec<Vec<u8>> {
    let args = reply.as_slice().unwrap_or_default();
    args.iter().filter_map(|arg| arg.as_bytes().map(<[u8]>::to_vec)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use dcache_protocol::resp::value::encode_request;

    fn stream(commands: &[&str]) -> Vec<u8> {
        let mut bytes = Vec::new();
        commands.iter().for_each(|text| encode_request(&text.split(' ').collect::<Vec<_>>(), &mut bytes));
        bytes
    }

    fn requests(wanted: &ImportFilter, commands: &[SourceWrite]) -> (Vec<String>, usize) {
        let mut requests = CommandTranslator::new(wanted, None);
        let refused =
            commands.iter().enumerate().filter(|(index, command)| requests.add(*index, command).is_err()).count();
        let text =
            |args: &Vec<Vec<u8>>| args.iter().map(|arg| String::from_utf8_lossy(arg)).collect::<Vec<_>>().join(" ");
        (requests.args.iter().map(text).collect(), refused)
    }

    #[test]
    fn commands_parse_at_any_chunk_size() {
        let bytes = stream(&["SELECT 3", "SET a 1", "PING", "MULTI", "INCR a", "EXEC", "SELECT 0", "DEL a"]);
        for step in 1..bytes.len() {
            let (mut reader, mut commands, mut taken) = (CommandReader::default(), Vec::new(), 0);
            for chunk in bytes.chunks(step) {
                reader.rest.extend_from_slice(chunk);
                let (more, length) = reader.next(u64::MAX).unwrap();
                commands.extend(more);
                taken += length;
            }
            let expected: Vec<_> = commands.iter().map(|command| (command.database, command.name())).collect();
            assert_eq!(expected, [(3, "SET".into()), (3, "INCR".into()), (0, "DEL".into())], "{step}");
            assert_eq!(taken, bytes.len() as u64);
        }
        let mut reader = CommandReader { rest: b"+OK\r\n".to_vec(), database: 0 };
        assert!(reader.next(u64::MAX).is_err());
    }

    #[test]
    fn databases_are_filtered_and_remapped() {
        let commands: Vec<SourceWrite> =
            [(0, "SET a 1"), (3, "SET b 2"), (3, "MOVE b 4"), (0, "FLUSHALL"), (20, "DEL c")]
                .map(|(database, text)| SourceWrite { database, args: text.split(' ').map(|arg| arg.into()).collect() })
                .into();
        let all = ["SELECT 0", "SET a 1", "SELECT 3", "SET b 2", "MOVE b 4", "SELECT 0", "FLUSHALL"];
        assert_eq!(requests(&ImportFilter::default(), &commands), (all.map(String::from).into(), 1));
        let some = ImportFilter { databases: vec![(3, 0), (20, 1)], ..ImportFilter::default() };
        let expected = ["SELECT 0", "SET b 2", "FLUSHDB", "SELECT 1", "FLUSHDB", "DEL c"];
        assert_eq!(requests(&some, &commands), (expected.map(String::from).into(), 1));
    }
}
