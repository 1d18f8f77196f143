//! `dcache import redis://HOST:PORT`: imports the keys of a running server, and the writes that it receives meanwhile.
//!
//! ```text
//! source ─► link ─► spool ─► stream: the RDB file, then the commands ─► replay ─────────────► cluster
//!    │                                                                    │ stale keys          ▲
//!    ├──► scan: key names, if the source refuses replicas ────────────────┤                     │
//!    └──► DUMP ◄───────────────────────────────────────────────────── refresh ─► RESTORE ───────┘
//! ```
//!
//! A command is replayed only if that must give the same result as on the source. In every other case its keys become
//! *stale*, and are copied from the source again. This one mechanism covers lost replies, commands that the cluster
//! refuses, keys that expired in the cluster too early (`deadlines.rs`), and slots that move in a source cluster
//! (`slots.rs`).
//!
//! `--switch` is another process (`switch.rs`). It sends a request through the cluster (`channel.rs`), and the import
//! compares a sample of keys (`verify.rs`). From then on, the import leaves keys alone that the cluster's own clients
//! have changed (`guard.rs`).

mod address;
mod channel;
mod connections;
mod guard;
mod keys;
mod link;
mod push;
mod refresh;
mod replay;
mod scan;
mod slots;
mod spool;
mod stream;
mod switch;
mod verify;

use super::App;
use super::deadlines::Deadlines;
use super::expiry::ExpiryRules;
use super::report::ImportReport;
use super::requests::ImportFilter;
use crate::args::{Import, OnConflict};
pub use address::SourceServer;
use channel::{Mailbox, Status};
use connections::{ClusterClient, SourceClient};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{LiveLine, Style, clean, paint, show_bytes};
use dcache_app::signals::CliSignals;
use dcache_protocol::size::format_size;
use dcache_protocol::text::{counted, counted_as};
use guard::Guard;
use keys::{KeyTable, SourceKey};
use refresh::StaleKeys;
use scan::Scan;
use slots::Slots;
use std::cell::RefCell;
use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};
use stream::Stream;

/// The longest wait for new writes, and the shortest interval between two reads of a key that stays stale.
const TICK: Duration = Duration::from_millis(50);

/// Interval between updates of the source's identity, which changes at a failover.
const IDENTIFY_INTERVAL: Duration = Duration::from_secs(5);

/// Time for which a deadline is remembered after it has passed, and the interval at which old ones are removed.
const PRUNE_AGE: Duration = Duration::from_secs(60);

/// Time limit for copying the stale keys after Ctrl-C.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn import(app: &App, args: &Import, server: SourceServer) -> Result<Exit> {
    if let Some(time) = args.switch {
        return switch::switch(app, server, time, !args.no_pause).await;
    }

    if args.pattern.is_some() || args.on_conflict == OnConflict::Keep || args.dry_run || args.format.is_some() {
        let message =
            "--match, --on-conflict keep, --dry-run and --format apply only to files, not to a running server";
        return Err(CliError::usage(message)
            .hint("import a dump instead: redis-cli --rdb dump.rdb, then dcache import dump.rdb"));
    }
    app.confirm_if_protected(&format!("Import {}? {}", server.name, args.on_conflict.consequence()))?;

    let mailbox = RefCell::new(Mailbox::default());
    let mut live = Live::connect(app, args, server, &mailbox).await?;
    let mut signals = CliSignals::listen()?;
    let ended = tokio::select! {
        ended = live.run(args) => ended.map(|()| Exit::Ok),
        never = channel::listen(app, &mailbox), if args.live => match never {},
        signal = signals.next() => Ok(signal),
    };

    live.line.finish();
    if ended.as_ref().is_ok_and(|exit| *exit != Exit::Ok) {
        live.stop().await;
    }
    if ended == Ok(Exit::Ok) || live.report.bytes > 0 {
        live.report.print(&app.out, "imported")?;
    }
    ended.map(|exit| if exit == Exit::Ok && !live.report.is_whole() { Exit::Partial } else { exit })
}

/// An import from a server. Its methods are spread over this module's files.
struct Live<'a> {
    app: &'a App,
    wanted: ImportFilter,
    source: SourceClient,
    cluster: ClusterClient<'a>,
    rules: ExpiryRules,
    mailbox: &'a RefCell<Mailbox>,
    /// The replication stream. `None` if the keys are copied by `scan` instead.
    stream: Option<Stream>,
    scan: Option<Scan>,
    key_table: KeyTable,
    deadlines: Deadlines,
    stale: StaleKeys,
    /// The source's slots, if it is a node of a cluster.
    slots: Option<Slots>,
    /// The record of other clients' writes. `None` until `--switch` has succeeded.
    guard: Option<Guard>,
    /// The most recently written keys, which are part of the sample.
    recent: VecDeque<SourceKey>,
    /// The keys that have been reported as skipped, by `key_id`.
    skipped: HashSet<u64>,
    /// The cluster's count of evictions at the start, if the user may read it.
    evictions: Option<u64>,
    started: Instant,
    report: ImportReport,
    line: LiveLine,
}

impl<'a> Live<'a> {
    async fn connect(
        app: &'a App,
        args: &Import,
        server: SourceServer,
        mailbox: &'a RefCell<Mailbox>,
    ) -> Result<Live<'a>> {
        // Connect to the cluster first, so that the source does not start a full sync in vain.
        let mut cluster = ClusterClient::connect(app).await?;
        let rules = ExpiryRules::of(cluster.gateway().await?).await?;
        let evictions = cluster.evictions().await?;

        let mut source = SourceClient::connect(server, app.global.timeout).await?;
        let identity = source.identity().await?;
        mailbox.borrow_mut().source = identity;

        Ok(Live {
            app,
            wanted: ImportFilter { databases: args.database.clone(), replaces: true, ..ImportFilter::default() },
            key_table: KeyTable::load(&mut source, &mut cluster).await?,
            slots: Slots::load(app, &mut source).await?,
            source,
            cluster,
            rules,
            mailbox,
            stream: None,
            scan: None,
            deadlines: Deadlines::default(),
            stale: StaleKeys::default(),
            guard: None,
            recent: VecDeque::new(),
            skipped: HashSet::new(),
            evictions,
            started: Instant::now(),
            report: ImportReport::default(),
            line: LiveLine::start(&app.out),
        })
    }

    async fn run(&mut self, args: &Import) -> Result<()> {
        if args.scan || !self.load_file(args.spool.as_deref()).await? {
            self.copy_by_scan(args.live).await?;
        }
        if !args.live {
            let received = self.stream.as_ref().map_or(0, Stream::received);
            self.replay_until(received).await?;
            return self.refresh_all().await;
        }

        let name = self.source.server.name.clone();
        let keys = self.report.keys();
        self.app
            .out
            .status(&format!("copied {} from {name}; replicating its writes until Ctrl-C", counted(keys, "key")));
        if !self.report.is_whole() {
            self.warn(&format!("{}; --switch will fail", self.failure().unwrap_or_default()));
        }
        self.app.out.next(&format!("to switch clients over: dcache import redis://{name} --switch"));

        self.follow().await
    }

    /// Applies the source's writes until an error occurs.
    async fn follow(&mut self) -> Result<()> {
        let mut identified = Instant::now();
        let mut pruned = Instant::now();

        loop {
            self.update_guard().await;
            self.note_changed_keys().await?;
            self.replay_batch(u64::MAX).await?;
            self.exchange_moved_keys().await?;
            if self.stale.is_due(TICK) {
                self.refresh(true).await?;
            }

            self.show_status();
            self.answer_check().await?;

            if identified.elapsed() >= IDENTIFY_INTERVAL {
                identified = Instant::now();
                let identity = self.source.identity().await?;
                self.mailbox.borrow_mut().source = identity;
            }

            if self.behind() > 0 || self.stale.is_due(TICK) {
                // Let the channel and the signals be served, even if the next step does not wait.
                tokio::task::yield_now().await;
                continue;
            }

            // After a switch, the deadlines are needed to recognize the source's late deletions of expired keys.
            if pruned.elapsed() >= PRUNE_AGE && self.guard.is_none() {
                pruned = Instant::now();
                self.deadlines.prune(self.rules.now_ms().saturating_sub(PRUNE_AGE.as_millis() as u64));
            }

            match &mut self.stream {
                // Each batch from a cluster node costs two `CLUSTER NODES` requests, so let its writes accumulate.
                Some(stream) if self.slots.is_none() => {
                    if let Ok(received) = tokio::time::timeout(TICK, stream.wait()).await {
                        received?;
                    }
                }
                stream => {
                    stream.as_mut().map_or(Ok(()), Stream::expect_link)?;
                    tokio::time::sleep(TICK).await;
                }
            }
        }
    }

    /// Copies the stale keys after a signal, and reports anything that remains unapplied.
    async fn stop(&mut self) {
        if !self.stale.is_empty() {
            // The signal may have interrupted a request on either connection. A failure is reported below.
            self.source.disconnect();
            self.cluster.disconnect();
            let _ = tokio::time::timeout(STOP_TIMEOUT, self.refresh_all()).await;
        }
        if let Some(backlog) = self.backlog() {
            self.warn(&format!("stopped before everything was applied: {backlog}"));
        }
    }

    /// Returns the number of bytes of the replication stream that have been received but not replayed.
    fn behind(&self) -> u64 {
        self.stream.as_ref().map_or(0, Stream::behind)
    }

    /// Describes the work that is known to remain, or returns `None` if there is none.
    fn backlog(&self) -> Option<String> {
        let moved = self.slots.as_ref().map_or(0, |slots| slots.moved_away.len());
        match (self.behind(), self.stale.len(), moved) {
            (0, 0, 0) => None,
            (0, 0, _) => {
                Some(format!("{} moved to another primary, and no import of it has copied them", counted(moved, "key")))
            }
            (0, stale, _) => Some(format!("{} must be read from the source again", counted(stale, "key"))),
            (bytes, ..) => Some(format!("behind by {}", format_size(bytes))),
        }
    }

    /// Describes the first group of skipped keys, which make the cluster differ from the source permanently.
    fn failure(&self) -> Option<String> {
        let Some((reason, group)) = self.report.skipped.first_key_value() else {
            return (self.report.checksum == Some(false)).then(|| "the source's RDB file was corrupt".into());
        };
        Some(format!(
            "{} not imported ({}): {}",
            counted_as(group.keys, "key was", "keys were"),
            group.first.join(", "),
            clean(reason)
        ))
    }

    /// Publishes the import's progress to the terminal, to `--switch` and to the source.
    fn show_status(&mut self) {
        let backlog = self.backlog();
        if let Some(stream) = self.stream.as_ref().filter(|_| self.stale.is_empty()) {
            stream.acknowledge();
        }
        let backlog = backlog.unwrap_or_else(|| "behind by 0 B".into());
        self.line.show(format!("{backlog}, {} applied", counted(self.report.commands, "command")));
        self.mailbox.borrow_mut().status = self.failure().map_or(Status::Following(backlog), Status::Failed);
    }

    /// Reports that the cluster will not have the source's value of `key`. The first key of each reason is also
    /// printed at once.
    fn skip(&mut self, reason: &str, key: &SourceKey) {
        if !self.skipped.insert(key.id()) {
            return;
        }
        let reasons = self.report.skipped.len();
        self.report.skipped(reason, &key.name);
        if self.report.skipped.len() > reasons {
            self.warn(&format!("skipped {}: {}", show_bytes(&key.name), clean(reason)));
        }
    }

    fn warn(&self, text: &str) {
        self.app.out.status(&format!("{} {text}", paint(Style::Yellow, "!")));
    }
}
