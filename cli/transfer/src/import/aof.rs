//! Replays an append-only file (AOF), and converts the resulting keys into the same requests as an RDB import.
//!
//! ```text
//! RDB preamble, commands ─► an in-process node ─► its keys ─► requests
//! ```
//!
//! The commands are not sent to the cluster. There they could span nodes, mix with existing keys, or find a key evicted,
//! or expired although its renewal comes later in the file. The clock of the in-process node is frozen.
//!
//! At a node's first start, the keys of the preamble that no command uses bypass the in-process node.

pub mod files;
mod reader;
mod touched;

use super::at_startup::StartupRules;
use super::commands::SourceWrite;
use super::encoded::{EncodedPipeline, Replies};
use super::report::ImportReport;
use super::requests::{ImportBatch, ImportFilter, ImportRequests, Purpose};
use super::source::{READ_BYTES, gzip, read_rdb, unreadable};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::show_bytes;
use dcache_commands::Renames;
use dcache_node::snapshot::LoadedSnapshot;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::value::owned_args;
use dcache_rdb::RdbKind;
use dcache_rdb::file::{FileReader, KeyRecord, Record, WHOLE_BYTES_MAX, WholeKey, WholeValue};
use dcache_rdb::payload::{PayloadReader, body_of, libraries_of};
use dcache_rdb::value::Element;
use reader::{Ending, PartReader, is_named};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;
use touched::TouchedKeys;

/// The Unix time in milliseconds at which the in-process node's clock is frozen.
const FROZEN_MS: u64 = 1000;

/// Limits on the libraries in one `FUNCTION RESTORE`.
const LIBRARIES_MAX: usize = 10_000;
const LIBRARY_BYTES_MAX: usize = 64 << 20;

/// Size at which the pending commands are run. They should stay in the CPU cache.
const PENDING_BYTES_MAX: usize = 64 << 10;

/// Frequent commands that are replayed exactly as they were logged.
const VERBATIM: [&str; 24] = [
    "DEL",
    "HSET",
    "PEXPIREAT",
    "ZADD",
    "ZREM",
    "SADD",
    "SREM",
    "LPUSH",
    "RPUSH",
    "LPOP",
    "RPOP",
    "UNLINK",
    "INCR",
    "INCRBY",
    "HINCRBY",
    "HMSET",
    "HDEL",
    "ZINCRBY",
    "LREM",
    "LTRIM",
    "LMOVE",
    "RPOPLPUSH",
    "MSET",
    "XACK",
];

/// The state of a server that has loaded some parts of an append-only file.
pub struct Replay<'a> {
    server: Server,
    output: Output<'a>,
    wanted: ImportFilter,
    startup: Option<&'a StartupRules>,
    now_ms: u64,
    /// The source database that the last `SELECT` chose.
    database: u64,
    /// The files that are being replayed. Empty if the input can be read only once.
    parts: &'a [PathBuf],
    /// The keys that the commands use. It is computed when the first key of the RDB data is read.
    touched: Option<TouchedKeys>,
}

/// The in-process node, with the rest of the state that the file describes.
struct Server {
    node: LoadedSnapshot,
    /// The commands that have not run yet.
    pending: EncodedPipeline,
    /// The source code of the function libraries, by name.
    libraries: BTreeMap<Vec<u8>, Vec<u8>>,
    report: ImportReport,
}

/// The requests for the cluster.
struct Output<'a> {
    requests: ImportRequests,
    send: &'a mut dyn FnMut(ImportBatch) -> bool,
}

impl<'a> Replay<'a> {
    /// Creates an empty server with enough memory for `bytes` of input. Relative TTLs count from `now_ms`. The resulting
    /// batches are passed to `send`, until it returns `false`.
    pub fn new(
        wanted: ImportFilter,
        bytes: u64,
        now_ms: u64,
        startup: Option<&'a StartupRules>,
        send: &'a mut dyn FnMut(ImportBatch) -> bool,
    ) -> Replay<'a> {
        let server = Server {
            node: LoadedSnapshot::without_files(bytes),
            pending: EncodedPipeline::default(),
            libraries: BTreeMap::new(),
            report: ImportReport::default(),
        };

        // The databases are mapped during the replay.
        let requests = ImportRequests::new(ImportFilter { databases: Vec::new(), ..wanted.clone() }, now_ms);
        let output = Output { requests, send };

        Replay { server, output, wanted, startup, now_ms, database: 0, parts: &[], touched: None }
    }

    /// Replays files, oldest first. The data before an error is imported too.
    pub fn read_parts(mut self, parts: &'a [PathBuf]) -> Result<()> {
        self.parts = parts;

        let loaded = parts.iter().enumerate().try_for_each(|(index, part)| {
            let name = part.display().to_string();
            let mut input = gzip::open(part, 0).map_err(|error| unreadable(&name, &error))?;
            self.load(&name, &mut input, index + 1 == parts.len())
        });
        self.finish().and(loaded)
    }

    /// Replays a single input. The data before an error is imported too.
    pub fn read_stream(mut self, name: &str, mut input: impl Read) -> Result<()> {
        let loaded = self.load(name, &mut input, true);
        self.finish().and(loaded)
    }

    /// Loads the next part, which holds RDB data, commands, or both.
    fn load(&mut self, name: &str, input: &mut dyn Read, is_last: bool) -> Result<()> {
        let before = self.server.report.bytes;
        let mut reader = PartReader::new(name, input)?;
        reader.read_preamble(|input| self.load_rdb(name, input))?;

        self.database = 0;
        let ending = reader.read_commands(&mut |args, request| self.replay(args, request));
        self.server.report.bytes = before + reader.position();
        self.server.run_pending()?;

        let Ending::Truncated(error) = ending? else { return Ok(()) };
        match self.startup {
            Some(rules) if is_last && rules.loads_truncated => {
                let why = error.why.unwrap_or_default();
                tracing::warn!("{}: {why}; loading the rest, because aof-load-truncated is yes", error.message);
                Ok(())
            }
            Some(_) => {
                let why = error.why.clone().unwrap_or_default();
                Err(error.why(format!("{why}; aof-load-truncated yes accepts that, but only in the last file")))
            }
            None => Err(error),
        }
    }

    fn load_rdb(&mut self, name: &str, input: &mut dyn Read) -> Result<FileReader> {
        let Replay { server, output, startup, parts, touched, .. } = self;

        let mut take_whole = |key: &WholeKey<'_>, requests: &mut ImportRequests| {
            let is_untouched = startup.filter(|_| !parts.is_empty()).is_some_and(|rules| {
                let touched = touched.get_or_insert_with(|| TouchedKeys::in_parts(parts, &rules.renames));
                !touched.contains(&key.name)
            });

            if is_untouched {
                output.requests.take_whole(key);
                output.send_ready();
            } else {
                requests.take_whole(key);
            }
        };

        let mut database = 0;
        let mut store = |batch: ImportBatch| {
            server.store(batch, &mut database);
            true
        };

        let filter = ImportFilter { databases: self.wanted.databases.clone(), replaces: true, ..Default::default() };
        read_rdb(name, input, None, ImportRequests::new(filter, 0), Some(&mut take_whole), &mut store)
    }

    /// Replays one command, given its arguments and its encoding.
    fn replay(&mut self, args: Args<'_>, request: &[u8]) -> Result<()> {
        // Redis logs a renamed command under its new name.
        let original = self.startup.and_then(|rules| original_name(&rules.renames, &args[0]));

        if original.is_none()
            && is_verbatim(args)
            && let Some(Ok(database)) = self.wanted.target(self.database)
        {
            self.server.report.commands += 1;
            self.server.pending.push_encoded(database, request);
        } else {
            let name = original.map_or(&args[0], str::as_bytes);
            let args = [name].into_iter().chain(args.iter().skip(1)).map(<[u8]>::to_vec).collect();
            self.apply(SourceWrite::new(self.database, args, 0))?;
        }

        if self.server.pending.bytes().len() >= PENDING_BYTES_MAX {
            self.server.run_pending()?;
        }
        Ok(())
    }

    fn apply(&mut self, mut command: SourceWrite) -> Result<()> {
        match &*command.name {
            "PING" | "REPLCONF" => return Ok(()),
            "SELECT" => {
                let invalid =
                    || CliError::new(Exit::Partial, "cannot replay SELECT").why("it has no valid database number");
                self.database = command.number(1).ok_or_else(invalid)?;
                return Ok(());
            }
            _ => self.server.report.commands += 1,
        }

        if let Some(expiry) = command.expiry().filter(|expiry| expiry.is_relative) {
            let ttl = expiry.at_ms(self.now_ms.saturating_sub(FROZEN_MS)).div_ceil(expiry.unit_ms);
            command.args[expiry.index] = ttl.to_string().into_bytes();
        }

        let server = &mut self.server;
        let mut run = |database: u16, args: &[Vec<u8>]| {
            server.pending.push(database, args);
            Ok(())
        };
        let outcome = match (&*command.name, self.wanted.target(command.database)) {
            ("FUNCTION", _) => server.change_libraries(&command),
            ("FLUSHALL", _) => run(0, &owned_args(&[b"FLUSHALL"])),
            _ if command.is_message() => Ok(()),
            _ if !self.wanted.databases.is_empty() && command.key_in_other_database().is_some() => {
                Err("not supported with --database".into())
            }
            ("SWAPDB", _) => Err("not supported".into()),
            (_, None) => Ok(()),
            (_, Some(Err(why))) => Err(why),
            (_, Some(Ok(database))) => run(database, &command.args),
        };

        if let Err(why) = outcome {
            server.report.skipped_command(&command.name, &why, command.arg(1));
        }
        Ok(())
    }

    /// Converts the loaded keys into requests.
    fn finish(self) -> Result<()> {
        let Replay { server, mut output, startup, now_ms, .. } = self;
        let bytes = server.report.bytes;

        output.requests.report(server.report);
        for code in server.libraries.into_values() {
            output.requests.take(Record::Library(code), bytes, None);
        }

        let mut is_readable = true;
        server.node.for_each_key(&mut |key| {
            let length = match &key.value {
                WholeValue::Text { text, .. } => text.len(),
                WholeValue::Encoded { bytes, .. } => bytes.len(),
            };

            if startup.is_some() && key.kind != RdbKind::Stream && length <= WHOLE_BYTES_MAX {
                output.requests.take_whole(&key);
            } else {
                is_readable = output.take_decoded(key, now_ms).is_some();
            }
            is_readable && output.send_ready()
        });
        if !is_readable {
            return Err(CliError::new(Exit::Bug, "cannot read a replayed value"));
        }

        output.requests.flush();
        output.send_ready();
        Ok(())
    }
}

impl Output<'_> {
    /// Sends the full batches. Returns `false` if the receiver has asked to stop.
    fn send_ready(&mut self) -> bool {
        self.requests.ready.is_empty() || self.requests.ready.drain(..).all(&mut *self.send)
    }

    /// Adds a key one element at a time. Returns `None` if its value is invalid.
    fn take_decoded(&mut self, key: WholeKey<'_>, now_ms: u64) -> Option<()> {
        let WholeKey { database, name, expires_at_ms, used, kind, value } = key;
        let is_marked = value.is_marked();
        let record = KeyRecord { database, name: name.into_owned(), expires_at_ms, used, kind: Ok(kind), is_marked };
        self.requests.take_inner(Record::Key(record));

        if let WholeValue::Text { text, .. } = &value {
            for chunk in text.chunks(READ_BYTES) {
                self.take_element(Element::Text(chunk.to_vec()));
            }
        } else {
            let mut payload = Vec::new();
            value.write_payload(&mut payload);

            let (body, version) = body_of(&payload).ok()?;
            let mut reader = PayloadReader::new(body, version).ok()?;
            while let Some(mut element) = reader.next_element().ok()? {
                thaw(&mut element, now_ms);
                self.take_element(element);
            }
        }

        self.requests.take_inner(Record::KeyEnd { lost: None });
        Some(())
    }

    fn take_element(&mut self, element: Element) {
        self.requests.take_inner(Record::Element(element));
        self.send_ready();
    }
}

/// Replaces the frozen time in a stream's consumer groups with `now_ms`, as if the commands had run now.
fn thaw(element: &mut Element, now_ms: u64) {
    if let Element::Consumer { seen_ms: at_ms, .. } | Element::Pending { delivered_ms: at_ms, .. } = element
        && (*at_ms <= FROZEN_MS || *at_ms > now_ms)
    {
        *at_ms = now_ms;
    }
}

/// Returns the original name of a command that was logged as `name`, if it was renamed.
fn original_name(renames: &Renames, name: &[u8]) -> Option<&'static str> {
    if renames.is_empty() {
        return None;
    }
    renames.lookup(name)?.name_instead_of(name)
}

fn is_verbatim(args: Args<'_>) -> bool {
    match args.len() {
        3 if is_named(args, "SET") => true,
        5 if is_named(args, "SET") => args[3].eq_ignore_ascii_case(b"PXAT"),
        _ => VERBATIM.iter().any(|name| is_named(args, name)),
    }
}

impl Server {
    /// Stores a batch of RDB data. `database` is the one that the previous batch left selected.
    fn store(&mut self, batch: ImportBatch, database: &mut u16) {
        let mut pipeline = batch.whole_keys;
        self.report.add(batch.report);

        for request in batch.requests {
            match request.purpose {
                Purpose::Select(selected) => *database = selected,
                Purpose::Library => self.add_library(request.args.last().cloned().unwrap_or_default()),
                _ => pipeline.push(*database, &request.args),
            }
        }

        let mut replies = Replies::default();
        self.node.run(pipeline.bytes(), &mut |reply| replies.add(reply));
        pipeline.for_each_failure(replies, |args, error| {
            let why = error.map_or_else(|| "cannot be stored".into(), |error| error.message);
            self.report.skipped(&why, args.get(1).unwrap_or_default());
        });
    }

    /// Runs the pending commands, and reports those that the node refuses.
    fn run_pending(&mut self) -> Result<()> {
        let mut replies = Replies::default();
        self.node.run(self.pending.bytes(), &mut |reply| replies.add(reply));

        let mut result = Ok(());
        self.pending.for_each_failure(replies, |args, error| {
            let name = args.get(0).unwrap_or_default().to_ascii_uppercase();
            let Some(error) = error else {
                result = Err(CliError::new(Exit::Partial, format!("cannot replay {}", show_bytes(&name)))
                    .hint("load the file into Redis, and import its dump instead"));
                return;
            };

            // The rest of an unknown command's error repeats its arguments, and would make each reason unique.
            let why = error.message.split(", with args").next().unwrap_or_default();
            self.report.skipped_command(&String::from_utf8_lossy(&name), why, args.get(1).unwrap_or_default());
        });

        self.pending.clear();
        result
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
