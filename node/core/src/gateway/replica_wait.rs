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

use super::{ForwardError, Origin, PendingReply, ReplyPlan};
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

/// Initial polling delay. It doubles up to `AGAIN_AFTER_MAX`.
const AGAIN_AFTER: Duration = Duration::from_millis(2);
const AGAIN_AFTER_MAX: Duration = Duration::from_millis(50);

/// State of a `WAIT`: the log position awaited in each partition, and its acknowledgement count at the last poll.
#[derive(Clone, Debug)]
pub(super) struct AwaitedReplicas {
    least: u64,
    until: Duration,
    again_after: Duration,
    partitions: BTreeMap<PartitionId, Reached>,
    /// The cluster's partition count, to which the numbers refer.
    count: u16,
    /// The session's record of its writes.
    writes: Arc<Mutex<UnconfirmedWrites>>,
    /// The partitions covered by each sub-request.
    queried: Vec<Vec<PartitionId>>,
    /// Whether the command is `WAITAOF`.
    needs_sync: bool,
    syncing: Option<Syncing>,
}

/// The state of a `WAITAOF` while the nodes are syncing their logs.
#[derive(Clone, Copy, Debug)]
struct Syncing {
    /// The number of replicas that had the writes before.
    replicas: u64,
    /// The end of this node's log at that time.
    offset: u64,
}

/// Plans `WAIT numreplicas timeout`.
pub(crate) fn wait(
    node: &Node,
    view: &View,
    origin: Origin,
    written: &mut WrittenPartitions,
    args: Args<'_>,
) -> Result<PendingReply, WireError> {
    let arg = |index: usize| number::parse_integer(args.get(index).unwrap_or_default());
    let least = arg(1).ok_or(WireError::NotInteger)?;
    let timeout = match arg(2) {
        None => return Err(WireError::Other("ERR timeout is not an integer or out of range".into())),
        Some(timeout) if timeout < 0 => return Err(WireError::Other("ERR timeout is negative".into())),
        Some(0) => WAIT_MAX,
        Some(timeout) => Duration::from_millis(timeout.unsigned_abs()).min(WAIT_MAX),
    };

    let awaited = AwaitedReplicas::new(view, written, u64::try_from(least).unwrap_or(0), node.now() + timeout);
    Ok(awaited.into_pending_reply(view, origin, Duration::ZERO))
}

/// Plans `WAITAOF numlocal numreplicas timeout` in a cluster that has a write log.
pub(crate) fn wait_for_logs(
    node: &Node,
    view: &View,
    origin: Origin,
    written: &mut WrittenPartitions,
    args: Args<'_>,
) -> Result<PendingReply, WireError> {
    let AofWait { is_local, replicas, timeout } = parse_waitaof(args)?;
    written.unlogged.check(view, origin.client(node).as_deref())?;

    let timeout = if is_local || replicas > 0 { timeout.unwrap_or(WAIT_MAX).min(WAIT_MAX) } else { Duration::ZERO };
    let until = node.now() + timeout;

    let awaited = AwaitedReplicas { needs_sync: true, ..AwaitedReplicas::new(view, written, replicas, until) };
    Ok(awaited.into_pending_reply(view, origin, Duration::ZERO))
}

fn unpolled(writes: &UnconfirmedWrites) -> BTreeMap<PartitionId, Reached> {
    writes.iter().map(|number| (number, Reached::default())).collect()
}

impl AwaitedReplicas {
    fn new(view: &View, written: &mut WrittenPartitions, least: u64, until: Duration) -> AwaitedReplicas {
        let writes = written.for_wait(view);
        let is_lost = writes.lock().may_be_lost(view);
        let partitions: BTreeMap<_, _> = match is_lost {
            true => BTreeMap::new(),
            false => unpolled(&writes.lock()),
        };

        AwaitedReplicas {
            least,
            until,
            again_after: AGAIN_AFTER,
            partitions,
            count: view.metadata.partitions,
            writes,
            queried: Vec::new(),
            needs_sync: false,
            syncing: None,
        }
    }

    /// Builds a pending reply that polls the primaries of the remote partitions.
    fn into_pending_reply(mut self, view: &View, origin: Origin, delay: Duration) -> PendingReply {
        let mut by_owner: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
        for number in self.partitions.keys() {
            if let Owner::Other(owner) = view.owner(number.slots(view.metadata.partitions).first) {
                by_owner.entry(owner.id).or_default().push(*number);
            }
        }
        let mut sub_requests = Vec::new();
        self.queried.clear();
        for (owner, numbers) in by_owner {
            let args = numbers.iter().flat_map(|number| {
                let Reached { term, seq, .. } = self.partitions[number];
                [u64::from(number.0), term, seq].map(|number| number.to_string().into_bytes())
            });
            let args: Vec<Vec<u8>> = std::iter::once(PeerCommand::ReplicaAcks.word().to_vec()).chain(args).collect();
            sub_requests.push(origin.sub_request(owner, &args.iter().map(Vec::as_slice).collect::<Vec<_>>()));
            self.queried.push(numbers);
        }
        PendingReply {
            sub_requests,
            barrier: true,
            delay,
            ..PendingReply::new(origin, ReplyPlan::WaitForReplicas(self))
        }
    }

    /// Writes the reply, or returns the pending reply for the next poll.
    pub(super) fn settle(
        mut self,
        node: &Node,
        view: &View,
        origin: Origin,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
    ) -> Option<PendingReply> {
        if self.can_never_confirm(view) {
            self.write_reply(&origin, None, out);
            if let Some(client) = origin.client(node) {
                client.end();
            }
            return None;
        }

        if let Some(syncing) = self.syncing.take() {
            if let Err(error) = check_script_writes(node, view, origin.context.writer, &replies) {
                Reply::new(out, origin.context.version).error(&error);
                return None;
            }

            let are_others_synced = replies.iter().all(|reply| reply.as_deref() == Ok(b"+OK\r\n"));
            let is_synced = are_others_synced
                && node.replication().write_log.has_synced(syncing.offset)
                && !node.replicator().is_replacing_replicas();
            if is_synced {
                self.writes.lock().confirm_scripts();
                if let Some(client) = origin.client(node) {
                    client.unsynced.confirm();
                }
            }
            if is_synced || node.now() >= self.until {
                self.write_reply(&origin, is_synced.then_some(syncing.replicas), out);
                return None;
            }

            // A node that has not replied may have lost its replicas, so they are counted again.
            return Some(match are_others_synced {
                true => self.into_sync(origin, syncing, Vec::new(), AGAIN_AFTER),
                false => self.into_pending_reply(view, origin, AGAIN_AFTER_MAX),
            });
        }

        // After a split, the replies are for partitions that no longer exist.
        if std::mem::replace(&mut self.count, view.metadata.partitions) != view.metadata.partitions {
            self.partitions = unpolled(&self.writes.lock());
            self.queried.clear();
        }

        self.collect_counts(node, view, replies);
        self.validate_counts(view);

        let least = match self.partitions.is_empty() {
            // The client has no unconfirmed writes, so every in-sync replica counts.
            true => view.metadata.table.iter().map(|config| config.in_sync.len().saturating_sub(1) as u64).min(),
            false => self.partitions.values().map(|reached| reached.replicas).min(),
        };
        let least = least.unwrap_or(0);
        let now = node.now();
        let is_over = least >= self.least || now >= self.until;
        if is_over && self.needs_sync {
            return Some(self.begin_sync(node, view, origin, least));
        }
        if is_over {
            self.write_reply(&origin, Some(least), out);
            return None;
        }

        let delay = self.again_after.min(self.until - now);
        self.again_after = (self.again_after * 2).min(AGAIN_AFTER_MAX);
        Some(self.into_pending_reply(view, origin, delay))
    }

    fn can_never_confirm(&self, view: &View) -> bool {
        let mut writes = self.writes.lock();
        writes.may_be_lost(view) || (self.needs_sync && writes.may_lack_script_records(view))
    }

    /// Builds a pending reply that has every node sync its write log.
    fn begin_sync(self, node: &Node, view: &View, origin: Origin, replicas: u64) -> PendingReply {
        let log = &node.replication().write_log;
        let offset = log.end();
        log.request_sync(offset);

        let others = view.nodes().iter().filter(|other| other.id != view.me && (other.is_up || other.is_waited_for));
        // A node with an older view might not log the client's keys yet.
        let request = [PeerCommand::SyncLog.word()];
        let sub_requests = others.map(|other| origin.slot_sub_request(view, other.id, &request)).collect();
        self.into_sync(origin, Syncing { replicas, offset }, sub_requests, Duration::ZERO)
    }

    fn into_sync(
        mut self,
        origin: Origin,
        syncing: Syncing,
        sub_requests: Vec<SubRequest>,
        delay: Duration,
    ) -> PendingReply {
        self.syncing = Some(syncing);
        PendingReply {
            sub_requests,
            barrier: true,
            delay,
            ..PendingReply::new(origin, ReplyPlan::WaitForReplicas(self))
        }
    }

    /// Writes the reply. `replicas` is `None` if not even the primaries are known to have the writes.
    fn write_reply(&self, origin: &Origin, replicas: Option<u64>, out: &mut Vec<u8>) {
        let mut reply = Reply::new(out, origin.context.version);
        if self.needs_sync {
            reply.array(2);
            reply.integer(i64::from(replicas.is_some()));
        }
        reply.integer(i64::try_from(replicas.unwrap_or(0)).unwrap_or(i64::MAX));
    }

    /// Stores the results of a poll. A partition whose primary has not replied counts no replica.
    fn collect_counts(&mut self, node: &Node, view: &View, replies: Vec<Result<Vec<u8>, ForwardError>>) {
        for (number, reached) in &mut self.partitions {
            reached.replicas = 0;
            if view.is_mine(number.slots(view.metadata.partitions).first) {
                *reached = reached_here(node, *number, reached.term, reached.seq);
            }
        }

        for (numbers, reply) in self.queried.iter().zip(replies) {
            let Some(counts) = reply.ok().as_deref().and_then(numbers_of) else { continue };
            for (number, &[term, seq, replicas]) in numbers.iter().zip(counts.as_chunks().0) {
                self.partitions.insert(*number, Reached { term, seq, replicas });
            }
        }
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
fn check_script_writes(
    node: &Node,
    view: &View,
    writer: u64,
    replies: &[Result<Vec<u8>, ForwardError>],
) -> Result<(), WireError> {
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
