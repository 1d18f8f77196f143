//! Cross-node requests that are computed on the gateway, such as `SINTERSTORE`, `BITOP`, `SORT` with patterns and
//! `COPY`.
//!
//! Each of these writes at most one key, except for `RENAME`. The gateway fetches the values, runs the request on a
//! scratch node and writes the result back:
//!
//! ```text
//! SINTERSTORE d a b ─┬─ DUMP a ─► n1 ─┐                                   ┌─► RESTORE d ─► n2 ─► :2
//!                    ├─ DUMP b ─► n3 ─┼─► the scratch node runs the ──────┘
//!                    └─ DUMP d ─► n2 ─┘    unmodified request
//! ```
//!
//! `SET … TAGSOF` fetches only tags and then runs on the owner of its key. None of this is atomic: a concurrent write
//! to a source key may be missed, and one to the destination key may be overwritten. `route.rs` decides which requests
//! take this path.

mod scratch;

use crate::node::ScratchNode;

use super::retry::CompletedFanout;
use super::{Fanout, FanoutPlan, ForwardError, Origin, RETRY_INTERVAL, own_request, wait_for_all};
use crate::command::{Command, InternalFlags, keys_of, string};
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use crate::route;
use crate::view::{Owner, View};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Args, Limits, Parser};
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_protocol::{level, slot_in};
use scratch::ScratchOutcome;
use std::collections::BTreeSet;
use std::time::Duration;

/// State of a cross-node request in progress.
#[derive(Debug)]
pub(super) struct Fetched {
    /// The client's encoded request.
    request: Vec<u8>,
    keys: Vec<FetchedKey>,
    /// Whether `keys` includes the keys that the request's patterns refer to.
    is_complete: bool,
    computed: Option<ComputedWrites>,
}

/// The computed reply and the writes that apply the result.
#[derive(Debug)]
struct ComputedWrites {
    /// The reply for the client, or `None` if the client gets the reply to the only write instead.
    reply: Option<Vec<u8>>,
    /// Arguments of the remaining writes, which run last to first. The key is the second argument of each.
    writes: Vec<Vec<Vec<u8>>>,
}

/// A key, the commands that fetch it, and their replies once they have arrived.
#[derive(Debug)]
struct FetchedKey {
    key: Vec<u8>,
    questions: Questions,
    replies: Vec<Vec<u8>>,
}

/// The commands that fetch one key from its owner, each without its key argument.
type Questions = &'static [&'static [&'static [u8]]];

const VALUE: Questions = &[&[b"DUMP"], &[b"PEXPIRETIME"]];
const TAGS: Questions = &[&[b"TAG", b"DUMP"]];
/// Fetches the tags first, so that an invalidation between the two reads is newer than the tags' invalidation time.
const TAGS_AND_VALUE: Questions = &[TAGS[0], VALUE[0], VALUE[1]];

impl ComputedWrites {
    /// Records the reply to the last entry in `writes`. An error cancels the remaining writes.
    fn on_reply(&mut self, reply: Vec<u8>) {
        self.writes.pop();
        if self.reply.is_none() || reply.starts_with(b"-") {
            (self.reply, self.writes) = (Some(reply), Vec::new());
        }
    }
}

impl FetchedKey {
    fn new(key: &[u8], questions: Questions) -> FetchedKey {
        FetchedKey { key: key.to_vec(), questions, replies: Vec::new() }
    }

    /// Returns the request's keys, each with the commands needed to fetch it.
    fn all_of(view: &View, command: &'static Command, args: Args<'_>) -> Vec<FetchedKey> {
        if command.internal_flags.has(InternalFlags::TAGS_OF_PARTS) {
            return keys_of(command, args).skip(1).map(|key| FetchedKey::new(key, TAGS)).collect();
        }
        let keeps_tags = command.internal_flags.has(InternalFlags::KEEPS_TAGS) && view.level() >= level::TAGS;
        let names: BTreeSet<&[u8]> = keys_of(command, args).collect();
        let questions = |key| if keeps_tags && args.get(1) == Some(key) { TAGS_AND_VALUE } else { VALUE };
        names.into_iter().map(|key| FetchedKey::new(key, questions(key))).collect()
    }

    fn requests(&self) -> impl Iterator<Item = Vec<&[u8]>> {
        self.questions.iter().map(|question| [question, &[&self.key[..]][..]].concat())
    }

    fn held(&self) -> DumpedValue {
        let [payload, expires_at] = self.replies.last_chunk()?;
        match parse_value(expires_at, &Limits::default()) {
            Ok(Some((Value::Integer(expires_at), _))) => Some((bulk_of(payload)?, expires_at)),
            _ => None,
        }
    }

    fn tag_dump(&self) -> Option<Vec<u8>> {
        bulk_of(self.replies.first().filter(|_| self.questions != VALUE)?)
    }
}

fn bulk_of(reply: &[u8]) -> Option<Vec<u8>> {
    match parse_value(reply, &Limits::default()) {
        Ok(Some((Value::Bulk(bytes), _))) => Some(bytes),
        _ => None,
    }
}

/// Rewrites `SET … TAGSOF n key…`, replacing the keys with their fetched tags.
fn with_tag_dumps(args: Args<'_>, sub_requests: &[FetchedKey]) -> ComputedWrites {
    let keys = string::parts_of_set(args);
    let others = args.iter().take(keys.start - 2).chain(args.iter().skip(keys.end)).map(<[u8]>::to_vec);
    let dumps =
        sub_requests.iter().flat_map(|sub_request| [b"TAGDUMP".to_vec(), sub_request.tag_dump().unwrap_or_default()]);
    ComputedWrites { reply: None, writes: vec![others.chain(dumps).collect()] }
}

/// A key's `DUMP` payload and its expiry in Unix milliseconds (-1 for none), or `None` if the key does not exist.
type DumpedValue = Option<(Vec<u8>, i64)>;

/// Plans a cross-node request. Returns `None` if the reply is already in `out`.
pub(crate) fn fetched(
    node: &Node,
    view: &View,
    origin: Origin,
    args: Args<'_>,
    out: &mut Vec<u8>,
    commit_waits: &mut Vec<CommitWait>,
) -> Result<Option<Fanout>, WireError> {
    let argv: Vec<&[u8]> = args.iter().collect();
    let mut request = Vec::new();
    encode_request(&argv, &mut request);
    if origin.command.internal_flags.has(InternalFlags::TAGS_OF_PARTS) {
        dcache_keyspace::tag::check_level(view.level())?;
    }
    let keys = FetchedKey::all_of(view, origin.command, args);
    let (start, mut held) = (out.len(), Vec::new());
    let fetched = Fetched { request, keys, is_complete: false, computed: None };
    let planned = fetched.bring(node, view, origin, out, &mut held)?;
    wait_for_all(start..out.len(), held, commit_waits);
    Ok(planned)
}

impl Fetched {
    /// Fetches the keys that have no replies yet. `commit_waits` must belong to this request alone, because it moves
    /// into the fan-out.
    fn bring(
        mut self,
        node: &Node,
        view: &View,
        origin: Origin,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<Option<Fanout>, WireError> {
        let mut sub_requests = Vec::new();
        for brought in self.keys.iter_mut().filter(|brought| brought.replies.is_empty()) {
            match view.owner(slot_in(origin.database, &brought.key)) {
                Owner::Me => {
                    let replies = brought.requests().map(|args| origin.run_here(node, view, &args, commit_waits));
                    brought.replies = replies.collect::<Result<_, _>>()?;
                }
                Owner::Other(owner) => {
                    sub_requests.extend(brought.requests().map(|args| origin.sub_request(owner.id, &args)))
                }
                Owner::Down(owner) => return Err(route::down(owner)),
                Owner::Unassigned => return Err(route::unassigned_slot()),
            }
        }
        let fanout = self.with(origin, sub_requests, std::mem::take(commit_waits));
        match fanout.sub_requests.is_empty() {
            true => fanout.settle(node, Vec::new(), out, commit_waits),
            false => Ok(Some(fanout)),
        }
    }

    fn with(self, origin: Origin, sub_requests: Vec<super::SubRequest>, commit_waits: Vec<CommitWait>) -> Fanout {
        Fanout { sub_requests, barrier: true, commit_waits, ..Fanout::new(origin, FanoutPlan::Fetched(Box::new(self))) }
    }
}

impl CompletedFanout<'_> {
    pub(super) fn settle_fetched(
        &self,
        mut fetched: Fetched,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<Option<Fanout>, WireError> {
        let failed =
            replies.iter().enumerate().find_map(|(index, reply)| Some((index, reply.as_ref().err().copied()?)));
        if let Some((index, error)) = failed {
            let is_late =
                self.node.now().saturating_sub(self.origin.started) >= self.node.failure_timeout().gateway_retry();
            let is_known = matches!(error, ForwardError::NotOwner | ForwardError::Unreachable);
            return match fetched.computed {
                _ if is_late => Err(self.explain(index, error)),
                Some(made) if is_known => self.write(made, &fetched.request, RETRY_INTERVAL, out, commit_waits),
                Some(_) => Err(self.explain(index, error)),
                None => self.restart(&fetched.request, Some((index, error)), out, commit_waits),
            };
        }
        let mut replies = replies.into_iter().flatten();
        if let Some(mut made) = fetched.computed {
            made.on_reply(replies.next().unwrap_or_default());
            return self.write(made, &fetched.request, Duration::ZERO, out, commit_waits);
        }
        for brought in fetched.keys.iter_mut().filter(|brought| brought.replies.is_empty()) {
            brought.replies = replies.by_ref().take(brought.questions.len()).collect();
        }
        let refused = fetched.keys.iter().flat_map(|brought| &brought.replies).find(|reply| reply.starts_with(b"-"));
        if let Some(refused) = refused {
            out.extend_from_slice(refused);
            return Ok(None);
        }
        let request = fetched.request.clone();
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, &request);
        let Origin { command, version, .. } = self.origin;
        if command.internal_flags.has(InternalFlags::TAGS_OF_PARTS) {
            return self.write(with_tag_dumps(args, &fetched.keys), &request, Duration::ZERO, out, commit_waits);
        }
        let done = self
            .node
            .scratch
            .get_or_init(|| ScratchNode::of(self.node))
            .run(command, args, &request, version, &fetched)?;
        match done {
            ScratchOutcome::Wants(keys) => {
                fetched.is_complete = true;
                fetched.keys.extend(keys.into_iter().map(|key| FetchedKey::new(&key, VALUE)));
                match fetched.bring(self.node, self.view, self.retried(), out, commit_waits) {
                    Err(WireError::NotServing | WireError::NoLease) => self.restart(&request, None, out, commit_waits),
                    brought => brought,
                }
            }
            ScratchOutcome::Computed(made) => self.write(made, &request, Duration::ZERO, out, commit_waits),
        }
    }

    /// Sends the computed writes one at a time, then writes the client's reply.
    fn write(
        &self,
        mut made: ComputedWrites,
        request: &[u8],
        mut delay: Duration,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<Option<Fanout>, WireError> {
        let origin = self.retried();
        while let Some(args) = made.writes.last() {
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let to = match self.view.owner(slot_in(origin.database, args[1])) {
                Owner::Me => match origin.run_here(self.node, self.view, &args, commit_waits) {
                    Ok(reply) => {
                        made.on_reply(reply);
                        continue;
                    }
                    // This node is about to serve the slot, so retry after a delay.
                    Err(WireError::NotServing | WireError::NoLease) => {
                        delay = RETRY_INTERVAL;
                        self.view.me
                    }
                    Err(error) => return Err(error),
                },
                Owner::Other(owner) => owner.id,
                Owner::Down(owner) => return Err(route::down(owner)),
                Owner::Unassigned => return Err(route::unassigned_slot()),
            };
            let sub_requests = vec![origin.sub_request(to, &args)];
            let sent = Fetched { request: request.to_vec(), keys: Vec::new(), is_complete: true, computed: Some(made) };
            return Ok(Some(Fanout { delay, ..sent.with(origin, sub_requests, std::mem::take(commit_waits)) }));
        }
        out.extend_from_slice(&made.reply.unwrap_or_default());
        Ok(None)
    }

    /// Restarts the request after a short delay. Called if a fetch fails before anything has been written, typically
    /// because a slot is moving.
    fn restart(
        &self,
        request: &[u8],
        failed: Option<(usize, ForwardError)>,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<Option<Fanout>, WireError> {
        if self.node.now().saturating_sub(self.origin.started) >= self.node.failure_timeout().gateway_retry() {
            return Err(match failed {
                Some((index, error)) => self.explain(index, error),
                None => WireError::TryAgain { reason: "Hash slot is changing hands: the request did not run".into() },
            });
        }
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, request);
        match self::fetched(self.node, self.view, self.retried(), args, out, commit_waits) {
            // This node is not serving its partitions yet. Address the sub-requests to it anyway, which causes another
            // retry after the delay.
            Err(WireError::NotServing | WireError::NoLease) => {
                let (keys, origin) = (FetchedKey::all_of(self.view, self.origin.command, args), self.retried());
                let requests = keys.iter().flat_map(FetchedKey::requests);
                let sub_requests = requests.map(|argv| origin.sub_request(self.view.me, &argv)).collect();
                let request = request.to_vec();
                let again = Fetched { request, keys, is_complete: false, computed: None }.with(
                    origin,
                    sub_requests,
                    Vec::new(),
                );
                Ok(Some(Fanout { delay: RETRY_INTERVAL, ..again }))
            }
            planned => planned.map(|planned| planned.map(|fanout| Fanout { delay: RETRY_INTERVAL, ..fanout })),
        }
    }
}
