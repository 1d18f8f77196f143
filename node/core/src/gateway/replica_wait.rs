//! `WAIT`: blocks until enough replicas have this client's writes, on whichever nodes they ran.
//!
//! The session records the partitions that it has written to. Each partition's primary reports the end of its log,
//! which is at or after the client's last write, and the number of replicas that have acknowledged that position. The
//! primaries are polled until enough replicas have, or until the timeout. The reply is the minimum over all partitions,
//! so every write is on at least that many replicas. As in Redis (<https://redis.io/docs/latest/commands/wait/>),
//! `WAIT` does not change which writes survive a failover.
//!
//! After a switchover, the new primary's log contains all writes, and is awaited instead. After a failover it may not,
//! so `WAIT` replies 0 and the connection closes, as it would have with a Redis primary. The reply comes first, because
//! a client that resent `WAIT` on a new connection would have no writes there, and would get a confirmation.
//!
//! `WAITAOF` waits in the same way, and then has every node sync its write log. A replica logs what it acknowledges.
//!
//! ```text
//! request  dcache.copies, then for each partition: number, term, seq (term 0 means the current end of the log)
//! reply    for each partition: term, seq, replicas
//! ```

use super::coroutine::{Backoff, Coroutine, Peers, Response, Traits};
use super::{Origin, PendingReply};
use crate::handlers::saves::{AofWait, parse_waitaof};
use crate::node::Node;
use dcache_keyspace::number;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::{PeerCommand, RequestContext};
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::{NodeId, PartitionId};
use dcache_replication::Reached;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_replication::unlogged;
use dcache_replication::written::{UnconfirmedWrites, WrittenPartitions};
use dcache_state::sub_request::SubRequest;
use dcache_state::view::{Owner, View};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum wait, which also applies if the timeout is 0.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// The first and the longest polling delay.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// The writes that a `WAIT` or a `WAITAOF` waits for.
struct AwaitedWrites {
    /// The number of replicas that must have them.
    least: u64,
    until: Duration,
    /// The log position awaited in each partition, and its number of replicas at the last poll.
    partitions: BTreeMap<PartitionId, Reached>,
    /// The cluster's partition count, to which the numbers refer.
    count: u16,
    /// The session's record of its writes.
    writes: Arc<Mutex<UnconfirmedWrites>>,
    /// Whether the command is `WAITAOF`.
    needs_sync: bool,
}

/// The outcome of a wait for writes that may have been lost in a failover.
struct MayBeLost;

/// Runs `WAIT numreplicas timeout`. Returns `None` if the reply is already in `out`.
pub(crate) fn wait(
    node: &Node,
    view: &View,
    origin: Origin,
    written: &mut WrittenPartitions,
    args: Args<'_>,
    out: &mut Vec<u8>,
) -> Result<Option<PendingReply>, WireError> {
    let arg = |index: usize| number::parse_integer(args.get(index).unwrap_or_default());
    let least = arg(1).ok_or(WireError::NotInteger)?;
    let timeout = match arg(2) {
        None => return Err(WireError::Other("ERR timeout is not an integer or out of range".into())),
        Some(timeout) if timeout < 0 => return Err(WireError::Other("ERR timeout is negative".into())),
        Some(0) => WAIT_MAX,
        Some(timeout) => Duration::from_millis(timeout.unsigned_abs()).min(WAIT_MAX),
    };

    let awaited = AwaitedWrites::new(view, written, u64::try_from(least).unwrap_or(0), node.now() + timeout);
    awaited.start(node, origin, out)
}

/// Like [`wait`], for `WAITAOF numlocal numreplicas timeout` in a cluster that has a write log.
pub(crate) fn wait_for_logs(
    node: &Node,
    view: &View,
    origin: Origin,
    written: &mut WrittenPartitions,
    args: Args<'_>,
    out: &mut Vec<u8>,
) -> Result<Option<PendingReply>, WireError> {
    let AofWait { is_local, replicas, timeout } = parse_waitaof(args)?;
    written.unlogged.check(view, origin.client(node).as_deref())?;

    let timeout = if is_local || replicas > 0 { timeout.unwrap_or(WAIT_MAX).min(WAIT_MAX) } else { Duration::ZERO };
    let awaited =
        AwaitedWrites { needs_sync: true, ..AwaitedWrites::new(view, written, replicas, node.now() + timeout) };
    awaited.start(node, origin, out)
}

fn unpolled(writes: &UnconfirmedWrites) -> BTreeMap<PartitionId, Reached> {
    writes.iter().map(|number| (number, Reached::default())).collect()
}

impl AwaitedWrites {
    fn new(view: &View, written: &mut WrittenPartitions, least: u64, until: Duration) -> AwaitedWrites {
        let writes = written.for_wait(view);
        let partitions = unpolled(&writes.lock());

        AwaitedWrites { least, until, partitions, count: view.metadata.partitions, writes, needs_sync: false }
    }

    fn start(self, node: &Node, origin: Origin, out: &mut Vec<u8>) -> Result<Option<PendingReply>, WireError> {
        let traits = Traits { waits_for_replicas: true, ..Traits::default() };

        Coroutine::reply(node, origin, traits, out, async |peers| self.reply(peers).await)
    }

    async fn reply(mut self, peers: &Peers) -> Result<Vec<u8>, WireError> {
        let origin = peers.origin();
        let outcome = match self.needs_sync {
            true => self.await_logs(peers).await?,
            false => self.await_replicas(peers).await.map(Some),
        };
        if outcome.is_err()
            && let Some(client) = origin.client(&peers.node)
        {
            client.end();
        }

        let replicas = outcome.unwrap_or(None);
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, origin.context.version);
        if self.needs_sync {
            reply.array(2);
            reply.integer(i64::from(replicas.is_some()));
        }
        reply.integer(i64::try_from(replicas.unwrap_or(0)).unwrap_or(i64::MAX));
        Ok(out)
    }

    /// Polls until enough replicas have the writes or the time is up, and returns their number.
    async fn await_replicas(&mut self, peers: &Peers) -> Result<u64, MayBeLost> {
        let mut backoff = Backoff { next: POLL_INTERVAL, max: POLL_INTERVAL_MAX };

        loop {
            let replicas = self.count_replicas(peers).await?;
            let remaining = self.until.saturating_sub(peers.node.now());
            if replicas >= self.least || remaining.is_zero() {
                return Ok(replicas);
            }
            peers.sleep(backoff.next().min(remaining)).await;
        }
    }

    /// Waits for the replicas, and then until every node has synced its log. Returns the number of replicas, or `None`
    /// if not even the primaries are known to have the writes on disk.
    async fn await_logs(&mut self, peers: &Peers) -> Result<Result<Option<u64>, MayBeLost>, WireError> {
        let node = &*peers.node;
        let log = &node.replication().write_log;

        loop {
            let Ok(replicas) = self.await_replicas(peers).await else { return Ok(Err(MayBeLost)) };
            let offset = log.end();
            log.request_sync(offset);

            // A node with an older view might not log the client's keys yet.
            let view = peers.view();
            let origin = peers.origin();
            let others =
                view.nodes().iter().filter(|other| other.id != view.me && (other.is_up || other.is_waited_for));
            let requests = others.map(|other| origin.slot_sub_request(&view, other.id, &[PeerCommand::SyncLog.word()]));
            let responses = peers.ask(requests.collect()).await;

            let are_others_synced = responses.iter().all(|response| response.as_deref() == Ok(b"+OK\r\n"));
            let is_synced = || log.has_synced(offset) && !node.replicator().is_replacing_replicas();
            while are_others_synced && !is_synced() && node.now() < self.until && self.check(&node.view()).is_ok() {
                peers.sleep(POLL_INTERVAL).await;
            }

            let view = peers.view();
            if let Err(lost) = self.check(&view) {
                return Ok(Err(lost));
            }
            check_script_writes(node, &view, origin.context.writer, &responses)?;

            if are_others_synced && is_synced() {
                self.writes.lock().confirm_scripts();
                origin.client(node).inspect(|client| client.unsynced.confirm());
                return Ok(Ok(Some(replicas)));
            }
            if node.now() >= self.until {
                return Ok(Ok(None));
            }

            // A node that has not replied may have lost its replicas, so they are counted again.
            peers.sleep(POLL_INTERVAL_MAX).await;
        }
    }

    /// Fails if the writes can never be confirmed.
    fn check(&self, view: &View) -> Result<(), MayBeLost> {
        let mut writes = self.writes.lock();
        let is_lost = writes.may_be_lost(view) || (self.needs_sync && writes.may_lack_script_records(view));

        if is_lost { Err(MayBeLost) } else { Ok(()) }
    }

    /// Asks each primary once, and returns the number of replicas that have all the writes. A partition whose primary
    /// has not replied counts no replica.
    async fn count_replicas(&mut self, peers: &Peers) -> Result<u64, MayBeLost> {
        let view = peers.view();
        self.follow(&view)?;

        let mut by_owner: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
        for (number, reached) in &mut self.partitions {
            reached.replicas = 0;
            match view.owner(number.slots(self.count).first) {
                Owner::Me => *reached = reached_here(&peers.node, *number, reached.term, reached.seq),
                Owner::Other(owner) => by_owner.entry(owner.id).or_default().push(*number),
                Owner::Down(_) | Owner::Unassigned => {}
            }
        }

        let queries = by_owner.iter().map(|(owner, numbers)| self.query(peers.origin(), *owner, numbers));
        let responses = peers.ask(queries.collect()).await;
        for (numbers, response) in by_owner.values().zip(responses) {
            let counts = response.ok().as_deref().and_then(numbers_of).unwrap_or_default();
            for (number, &[term, seq, replicas]) in numbers.iter().zip(counts.as_chunks().0) {
                self.partitions.insert(*number, Reached { term, seq, replicas });
            }
        }

        let view = peers.view();
        self.follow(&view)?;
        self.validate_counts(&view);

        // If the client has no unconfirmed writes, every in-sync replica counts.
        let in_sync = || view.metadata.table.iter().map(|config| config.in_sync.len().saturating_sub(1) as u64).min();
        Ok(self.partitions.values().map(|reached| reached.replicas).min().or_else(in_sync).unwrap_or(0))
    }

    /// Starts over after a split, because the positions are of partitions that no longer exist.
    fn follow(&mut self, view: &View) -> Result<(), MayBeLost> {
        self.check(view)?;

        if std::mem::replace(&mut self.count, view.metadata.partitions) != view.metadata.partitions {
            self.partitions = unpolled(&self.writes.lock());
        }
        Ok(())
    }

    fn query(&self, origin: Origin, owner: NodeId, numbers: &[PartitionId]) -> SubRequest {
        let mut args = vec![PeerCommand::ReplicaAcks.word().to_vec()];
        for number in numbers {
            let Reached { term, seq, .. } = self.partitions[number];
            args.extend([u64::from(number.0), term, seq].map(|number| number.to_string().into_bytes()));
        }

        origin.sub_request(owner, &args.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }

    /// Discards the counts that are not of the view's term, and confirms the writes that all replicas have.
    fn validate_counts(&mut self, view: &View) {
        let mut writes = self.writes.lock();
        for (number, reached) in &mut self.partitions {
            // A later term may have begun with a failover that this node has not learned of yet.
            let Some(config) = view.metadata.table.get(number.index()).filter(|config| config.term == reached.term)
            else {
                reached.replicas = 0;
                continue;
            };

            if reached.replicas > 0 && reached.replicas >= config.backups().count() as u64 {
                writes.confirm(*number);
            }
        }
    }
}

/// Fails if a script of the client has made an unlogged write on this node, or on one that has replied to a sync request.
fn check_script_writes(node: &Node, view: &View, writer: u64, replies: &[Response]) -> Result<(), WireError> {
    node.scripts.undeclared_writes.check(view, writer)?;

    let mut errors = replies.iter().flatten().filter_map(|reply| reply.strip_prefix(b"-"));
    match errors.find(|text| text.starts_with(unlogged::REFUSAL.as_bytes())) {
        Some(text) => Err(WireError::Other(String::from_utf8_lossy(text.trim_ascii_end()).into())),
        None => Ok(()),
    }
}

/// Counts the replicas that have reached a position in a local partition's log. Counts none without a lease, because
/// the writes may then have run on a successor.
fn reached_here(node: &Node, number: PartitionId, term: u64, seq: u64) -> Reached {
    match node.serves(number) {
        true => node.replication().reached(number, term, seq),
        false => Reached { term, seq, replicas: 0 },
    }
}

/// Handles [`PeerCommand::ReplicaAcks`], which asks how many replicas have a client's writes, for `WAIT`.
pub(super) fn respond(node: &Node, version: Version, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
    let argv: Option<Vec<u64>> = args.iter().skip(1).map(|arg| std::str::from_utf8(arg).ok()?.parse().ok()).collect();
    let argv = argv.filter(|argv| argv.len().is_multiple_of(3)).ok_or(WireError::Syntax)?;
    let mut reply = Reply::new(out, version);
    reply.array(argv.len());
    for arg in argv.as_chunks::<3>().0 {
        let number = u16::try_from(arg[0]).map(PartitionId).map_err(|_| WireError::Syntax)?;
        let Reached { term, seq, replicas } = reached_here(node, number, arg[1], arg[2]);
        for number in [term, seq, replicas] {
            reply.integer(i64::try_from(number).unwrap_or(i64::MAX));
        }
    }
    Ok(())
}

/// Handles [`PeerCommand::SyncLog`].
pub(super) fn respond_when_synced(
    node: &Node,
    view: &View,
    context: RequestContext,
    out: &mut ReplyBuffer,
) -> Result<(), WireError> {
    node.scripts.undeclared_writes.check(view, context.writer)?;

    let log = &node.replication().write_log;
    let has_all_keys = !log.has_uncovered_keys() && !node.replicator().is_replacing_replicas();
    let wait = log.wait_for_sync().filter(|_| has_all_keys).ok_or(WireError::NotServing)?;

    let start = out.len();
    Reply::new(out, context.version).ok();
    out.hold_until(start, vec![wait]);
    Ok(())
}

/// Parses an array of integers. Returns `None` for any other reply.
fn numbers_of(reply: &[u8]) -> Option<Vec<u64>> {
    let mut lines = std::str::from_utf8(reply).ok()?.split("\r\n");
    let count: usize = lines.next()?.strip_prefix('*')?.parse().ok()?;
    let numbers: Option<Vec<u64>> =
        lines.take_while(|line| !line.is_empty()).map(|line| line.strip_prefix(':')?.parse().ok()).collect();
    numbers.filter(|numbers| numbers.len() == count)
}
