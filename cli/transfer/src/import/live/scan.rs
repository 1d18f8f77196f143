//! Copies a source that refuses replicas, as many managed services do.
//!
//! `SCAN` lists the keys, and each is marked as stale, so that `refresh.rs` copies it with `DUMP` and `RESTORE`. With
//! `--live`, the source reports the name of every key that changes through client-side caching (`CLIENT TRACKING`).
//! Those reports do not name the database, so the key is read in each database that is in use.

use super::Live;
use super::connections::SourceClient;
use super::keys::{SourceKey, strings};
use super::push::PushConnection;
use crate::import::ledger::Ledger;
use crate::import::pipeline::Pipeline;
use crate::import::report::ImportReport;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_client::Value;
use dcache_protocol::resp::value::owned_args;
use dcache_protocol::text::counted;
use dcache_rdb::payload::{PayloadReader, body_of};
use std::collections::{BTreeSet, HashSet};

/// The `COUNT` argument of `SCAN`.
const PAGE_KEYS: &[u8] = b"1000";

/// The state of an import by `SCAN`.
#[derive(Default)]
pub struct Scan {
    /// The connection on which the source reports changed keys. `None` without `--live`.
    changes: Option<PushConnection>,
    /// The source databases in which keys have been seen.
    databases: BTreeSet<u64>,
    /// The keys that this import has written and not deleted, by `key_id`. It deletes no others.
    copied: HashSet<u64>,
    /// The keys to check after the first pass. `None` from then on.
    ledger: Option<Ledger>,
}

impl Scan {
    pub fn has_copied(&self, key: &SourceKey) -> bool {
        self.copied.contains(&key.id())
    }

    /// Records that the cluster has run `request`, which restores or deletes `key` in `database`. The key
    /// cannot expire before `deadline_ms`.
    pub fn record(
        &mut self,
        key: &SourceKey,
        database: u16,
        request: &[Vec<u8>],
        (now_ms, deadline_ms): (u64, u64),
        report: &mut ImportReport,
    ) {
        let [_, _, _, payload, ..] = request else {
            self.copied.remove(&key.id());
            if let Some(ledger) = &mut self.ledger {
                ledger.forget(database, &key.name);
            }
            return;
        };

        let is_new = self.copied.insert(key.id());
        let Some(ledger) = &mut self.ledger else {
            report.commands += 1;
            return;
        };

        let reader = body_of(payload).ok().and_then(|(body, version)| PayloadReader::new(body, version).ok());
        let Some(kind) = reader.and_then(|reader| reader.kind()) else { return };
        ledger.record(database, &key.name, kind, Some(deadline_ms), now_ms);
        if is_new {
            report.imported(kind.name());
            report.bytes += payload.len() as u64;
        }
    }
}

/// An iterator over the source's keys, a page at a time.
pub struct KeyPages {
    /// The databases that remain, with the current one last.
    databases: Vec<u64>,
    cursor: Vec<u8>,
}

impl KeyPages {
    pub fn new(databases: impl IntoIterator<Item = u64>) -> KeyPages {
        KeyPages { databases: databases.into_iter().collect(), cursor: b"0".to_vec() }
    }

    /// Returns the next page, which may be empty, or `None` after the last one.
    pub async fn next(&mut self, source: &mut SourceClient) -> Result<Option<Vec<SourceKey>>> {
        let Some(&database) = self.databases.last() else { return Ok(None) };
        let mut pipeline = Pipeline::default();
        let index = pipeline.push(database, owned_args(&[b"SCAN", &self.cursor, b"COUNT", PAGE_KEYS]));
        let reply = source.pipeline(&pipeline.requests).await?.swap_remove(index);
        let Some([Value::Bulk(cursor), names]) = reply.as_slice() else {
            let why = if let Value::Error(text) = &reply { text } else { "the reply has no cursor" };
            return Err(source.server.refused("SCAN", why));
        };
        self.cursor.clone_from(cursor);
        if cursor == b"0" {
            self.databases.pop();
        }
        Ok(Some(strings(names).into_iter().map(|name| SourceKey { database, name }).collect()))
    }
}

impl Live<'_> {
    /// Copies all keys and function libraries. If `is_live` is set, also starts to track changes.
    pub(super) async fn copy_by_scan(&mut self, is_live: bool) -> Result<()> {
        let changes = if is_live { Some(self.track_source().await?) } else { None };
        let databases = self.source_databases().await?;
        let mut pages = KeyPages::new(databases.clone());
        self.scan = Some(Scan { changes, databases, ledger: Some(Ledger::default()), ..Scan::default() });

        self.report.libraries = self.copy_libraries().await?;
        while let Some(keys) = pages.next(&mut self.source).await? {
            self.stale.mark_all(keys, 0);
            self.note_changed_keys().await?;
            while !self.stale.is_empty() {
                self.refresh(true).await?;
            }
            self.line.show(format!("copied {}", counted(self.report.keys(), "key")));
        }

        let ledger = self.scan.as_mut().and_then(|scan| scan.ledger.take()).unwrap_or_default();
        ledger.verify(self.app, self.cluster.gateway().await?, &self.rules, &mut self.report).await
    }

    /// Marks the keys that the source has changed so far as stale. Does nothing unless changes are tracked.
    pub(super) async fn note_changed_keys(&mut self) -> Result<()> {
        let Some(changes) = self.scan.as_mut().and_then(|scan| scan.changes.as_mut()) else { return Ok(()) };
        let lost = |why: String| {
            CliError::new(
                Exit::Partial,
                format!("cannot determine which keys have changed on {}", self.source.server.name),
            )
            .why(why)
            .hint("run the import again; keys deleted on the source stay in the cluster until you delete them")
        };

        let names = changes.changed_keys().await.map_err(|error| lost(error.message))?;
        let names = names.ok_or_else(|| lost("a database was flushed".into()))?;
        if names.is_empty() {
            return Ok(());
        }

        let in_use = self.source_databases().await?;
        let Some(scan) = &mut self.scan else { return Ok(()) };
        scan.databases.extend(in_use);
        for database in scan.databases.iter().copied() {
            self.stale.mark_all(names.iter().map(|name| SourceKey { database, name: name.clone() }), 0);
        }
        Ok(())
    }

    /// Returns the source's databases that are being imported and hold keys.
    pub(super) async fn source_databases(&mut self) -> Result<BTreeSet<u64>> {
        let info = self.source.expect(&["INFO", "keyspace"]).await?;
        let info = String::from_utf8_lossy(info.as_bytes().unwrap_or_default());
        let numbers = info.lines().filter_map(|line| line.strip_prefix("db")?.split_once(':')?.0.parse().ok());
        Ok(numbers.filter(|number| self.wanted.target(*number).is_some()).collect())
    }

    /// Copies the source's function libraries, whose changes are not tracked. Returns their number.
    pub(super) async fn copy_libraries(&mut self) -> Result<u64> {
        let list = self.source.call(&["FUNCTION", "LIST", "WITHCODE"]).await?;
        if let Value::Error(text) = &list
            && !text.starts_with("ERR unknown command")
        {
            self.warn("function libraries are not imported, because the source refuses FUNCTION LIST");
        }

        let code = |library: &Value| {
            let mut fields = library.as_slice()?.iter().map(Value::as_bytes);
            fields.find(|field| *field == Some(b"library_code"))?;
            Some(owned_args(&[b"FUNCTION", b"LOAD", b"REPLACE", fields.next()??]))
        };
        let requests: Vec<_> = list.as_slice().unwrap_or_default().iter().filter_map(code).collect();

        let mut loaded = 0;
        for reply in self.cluster.pipeline(&requests).await? {
            match reply {
                Value::Error(text) => self.report.skipped(&CliError::from_reply(&text).message, b"a function library"),
                _ => loaded += 1,
            }
        }
        Ok(loaded)
    }

    async fn track_source(&self) -> Result<PushConnection> {
        let server = &self.source.server;
        let timeout = self.source.timeout;
        let tracked = async {
            let mut changes = PushConnection::open(server.connect(timeout).await?, timeout).await?;
            changes.call(&["CLIENT", "TRACKING", "ON", "BCAST"]).await?;
            Ok(changes)
        };

        tracked.await.map_err(|error: CliError| {
            CliError::new(error.exit, format!("cannot follow the writes to {} without CLIENT TRACKING", server.name))
                .why(error.message)
                .hint("allow the source user +client|tracking, or stop the writers and import without --live")
        })
    }
}
