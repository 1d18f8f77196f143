//! Replays an append-only file (AOF), and converts the resulting keys into the same requests as an RDB import.
//!
//! ```text
//! RDB preamble, commands ─► an in-process node ─► SCAN, DUMP … ─► records ─► requests
//! ```
//!
//! The commands are not sent to the cluster. There they could span nodes, mix with existing keys, or find a key expired
//! whose renewal comes later in the file. The in-process node holds the whole data set, and its clock is frozen.

pub mod files;

use super::commands::{CommandReader, SourceWrite};
use super::report::ImportReport;
use super::requests::{ImportBatch, ImportFilter, ImportRequests, Purpose};
use super::snapshot::send_requests;
use super::source::{READ_BYTES, read_rdb, unreadable};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::show_bytes;
use dcache_client::Value;
use dcache_node::snapshot::LoadedSnapshot;
use dcache_protocol::resp::value::owned_args;
use dcache_rdb::file::Record;
use dcache_rdb::payload::libraries_of;
use std::collections::BTreeMap;
use std::io::{Cursor, Read};

/// The Unix time in milliseconds at which the in-process node's clock is frozen.
const FROZEN_MS: u64 = 1000;

/// Limits on the libraries in one `FUNCTION RESTORE`.
const LIBRARIES_MAX: usize = 10_000;
const LIBRARY_BYTES_MAX: usize = 64 << 20;

/// The state of a server that has loaded some parts of an append-only file.
pub struct Replay {
    node: LoadedSnapshot,
    wanted: ImportFilter,
    now_ms: u64,
    /// The source code of the function libraries, by name.
    libraries: BTreeMap<Vec<u8>, Vec<u8>>,
    report: ImportReport,
}

impl Replay {
    /// Creates an empty server with enough memory for `bytes` of input. Relative TTLs count from `now_ms`.
    pub fn new(wanted: ImportFilter, bytes: u64, now_ms: u64) -> Replay {
        Replay {
            node: LoadedSnapshot::without_files(bytes),
            wanted,
            now_ms,
            libraries: BTreeMap::new(),
            report: ImportReport::default(),
        }
    }

    /// Loads the next part, which holds RDB data, commands, or both. The data before an error stays loaded.
    pub fn load(&mut self, name: &str, mut input: impl Read) -> Result<()> {
        let mut reader = CommandReader::default();
        let read = |input: &mut dyn Read, to: &mut Vec<u8>| {
            // An incomplete command is parsed again after each read, so doubling keeps a long one linear.
            input.take(READ_BYTES.max(to.len()) as u64).read_to_end(to).map_err(|error| unreadable(name, &error))
        };

        read(&mut input, &mut reader.rest)?;
        let before = self.report.bytes;
        if reader.rest.starts_with(b"REDIS") || reader.rest.starts_with(b"VALKEY") {
            let begin = Cursor::new(std::mem::take(&mut reader.rest));
            (reader.offset, reader.rest) = self.load_rdb(name, &mut begin.chain(&mut input))?;
        }

        loop {
            let at = reader.offset;
            self.report.bytes = before + at;
            let damaged = |why: &str| {
                CliError::new(Exit::Partial, format!("cannot read {name} past byte {at}"))
                    .why(why)
                    .hint("the commands before that position were replayed")
            };
            for command in reader.next(u64::MAX).map_err(|why| damaged(&why))? {
                self.apply(command)?;
            }
            if reader.offset == at && read(&mut input, &mut reader.rest)? == 0 {
                return if reader.rest.is_empty() { Ok(()) } else { Err(damaged("the file is truncated")) };
            }
        }
    }

    /// Converts the loaded keys into requests and passes each batch to `send`, until it returns `false`.
    pub fn finish(mut self, send: &mut dyn FnMut(ImportBatch) -> bool) -> Result<()> {
        let bytes = self.report.bytes;
        // The databases have already been mapped.
        let mut requests = ImportRequests::new(ImportFilter { databases: Vec::new(), ..self.wanted }, self.now_ms);
        requests.report(self.report);
        for code in self.libraries.into_values() {
            requests.take(Record::Library(code), bytes, None);
        }

        if send_requests(&mut self.node, &mut requests, send)? {
            requests.flush();
            let _is_sent = requests.ready.into_iter().all(send);
        }
        Ok(())
    }

    /// Loads RDB data. Returns its length, and the bytes that were read beyond it.
    fn load_rdb(&mut self, name: &str, input: &mut dyn Read) -> Result<(u64, Vec<u8>)> {
        let filter = ImportFilter { databases: self.wanted.databases.clone(), replaces: true, ..Default::default() };
        let mut database = 0;
        let mut store = |batch: ImportBatch| {
            self.report.add(batch.report);
            for request in batch.requests {
                match request.purpose {
                    Purpose::Select(selected) => database = selected,
                    Purpose::Library => self.add_library(request.args.last().cloned().unwrap_or_default()),
                    _ => {
                        let key = request.args[1].clone();
                        if let Some(Value::Error(text)) = self.node.request(database, &[request.args]).pop() {
                            self.report.skipped(&CliError::from_reply(&text).message, &key);
                        }
                    }
                }
            }
            true
        };

        let reader = read_rdb(name, input, None, ImportRequests::new(filter, 0), &mut store)?;
        Ok((reader.position(), reader.unread().to_vec()))
    }

    fn apply(&mut self, mut command: SourceWrite) -> Result<()> {
        self.report.commands += 1;
        if let Some(expiry) = command.expiry().filter(|expiry| expiry.is_relative) {
            let ttl = expiry.at_ms(self.now_ms.saturating_sub(FROZEN_MS)).div_ceil(expiry.unit_ms);
            command.args[expiry.index] = ttl.to_string().into_bytes();
        }

        let outcome = match (&*command.name, self.wanted.target(command.database)) {
            ("FUNCTION", _) => self.change_libraries(&command),
            ("FLUSHALL", _) => self.run(0, &owned_args(&[b"FLUSHALL"]))?,
            _ if command.is_message() => Ok(()),
            _ if !self.wanted.databases.is_empty() && command.key_in_other_database().is_some() => {
                Err("not supported with --database".into())
            }
            ("SWAPDB", _) => Err("not supported".into()),
            (_, None) => Ok(()),
            (_, Some(Err(why))) => Err(why),
            (_, Some(Ok(database))) => self.run(database, &command.args)?,
        };

        if let Err(why) = outcome {
            // The rest of an unknown command's error repeats its arguments, and would make each reason unique.
            let why = why.split(", with args").next().unwrap_or_default();
            self.report.skipped(&format!("{}: {why}", command.name), command.arg(1));
        }
        Ok(())
    }

    /// Runs a command. The inner error is the node's refusal.
    fn run(&mut self, database: u16, args: &[Vec<u8>]) -> Result<std::result::Result<(), String>> {
        match self.node.request(database, &[args.to_vec()]).pop() {
            Some(Value::Error(text)) => Ok(Err(CliError::from_reply(&text).message)),
            Some(_) => Ok(Ok(())),
            None => Err(CliError::new(Exit::Partial, format!("cannot replay {}", show_bytes(&args[0])))
                .hint("load the file into Redis, and import its dump instead")),
        }
    }

    fn change_libraries(&mut self, command: &SourceWrite) -> std::result::Result<(), String> {
        match &*command.arg(1).to_ascii_uppercase() {
            b"LOAD" => self.add_library(command.arg(command.args.len() - 1).to_vec()),
            b"DELETE" => _ = self.libraries.remove(command.arg(2)),
            b"FLUSH" => self.libraries.clear(),
            b"RESTORE" => {
                let libraries = libraries_of(command.arg(2), LIBRARIES_MAX, LIBRARY_BYTES_MAX)?;
                if command.option(3, "FLUSH").is_some() {
                    self.libraries.clear();
                }
                for code in libraries {
                    self.add_library(code);
                }
            }
            _ => return Err("unknown subcommand".into()),
        }
        Ok(())
    }

    /// Adds a library under the name in its first line, such as `#!lua name=mine`.
    fn add_library(&mut self, code: Vec<u8>) {
        let name = code.split(u8::is_ascii_whitespace).find_map(|word| word.strip_prefix(b"name="));
        self.libraries.insert(name.unwrap_or(&code).to_vec(), code);
    }
}
