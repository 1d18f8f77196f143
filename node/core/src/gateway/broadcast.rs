//! Requests that run locally and are broadcast to other nodes before the reply is sent, such as `PUBSUB`, `INFO` and
//! `CLIENT LIST`.

use super::{ForwardError, Origin, PendingReply, ReplyPlan};
use crate::handlers::info::joined;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::{Value, parse_value};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::sub_request::{Broadcast, ReplyPolicy};
use std::collections::BTreeSet;
use std::time::Duration;

/// A reply that is held until the other nodes have responded.
#[derive(Debug)]
pub(crate) struct BroadcastReply {
    reply: Vec<u8>,
    policy: ReplyPolicy,
}

impl PendingReply {
    /// Creates a pending reply that only delays `reply`, which depends on `commit_waits`, by `delay`.
    pub(crate) fn late(origin: Origin, reply: ReplyBuffer, delay: Duration) -> PendingReply {
        let ReplyBuffer { bytes: reply, commit_waits } = reply;
        let plan = ReplyPlan::Broadcast(BroadcastReply { reply, policy: ReplyPolicy::Awaited });
        PendingReply { barrier: true, delay, commit_waits, ..PendingReply::new(origin, plan) }
    }

    pub(crate) fn notify(origin: Origin, broadcast: Broadcast, reply: Vec<u8>) -> PendingReply {
        // Some statistics depend on the client's selected database.
        let database = if broadcast.policy == ReplyPolicy::Stats { origin.context.database } else { 0 };

        // A pause belongs to the client's node, which the client's ID names.
        let writer = if origin.command.name == "client|pause" { origin.context.client } else { 0 };
        let context = RequestContext { writer, ..RequestContext::default() }.with_database(database);
        let sub_request = |(to, request)| super::SubRequest::new(to, context, request);
        let sub_requests = broadcast.requests.into_iter().map(sub_request);
        let plan = ReplyPlan::Broadcast(BroadcastReply { reply, policy: broadcast.policy });
        PendingReply { sub_requests: sub_requests.collect(), barrier: true, ..PendingReply::new(origin, plan) }
    }
}

/// Decodes an integer reply.
pub(crate) fn integer_of(reply: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(reply.strip_prefix(b":")?).ok()?;
    text.trim_end().parse().ok()
}

fn elements_of(reply: &[u8]) -> Option<Vec<Value>> {
    match parse_value(reply, &Limits::default()) {
        Ok(Some((Value::Array(elements), _))) => Some(elements),
        _ => None,
    }
}

/// Decodes a RESP2 bulk string or a RESP3 verbatim string.
fn text_of(reply: &[u8]) -> Option<String> {
    let text = reply.strip_prefix(b"$").or_else(|| reply.strip_prefix(b"="))?;
    let text = std::str::from_utf8(text).ok()?.split_once("\r\n")?.1;
    Some(text.strip_prefix("txt:").unwrap_or(text).strip_suffix("\r\n")?.into())
}

fn name_of(value: Value) -> Option<Vec<u8>> {
    if let Value::Bulk(name) = value { Some(name) } else { None }
}

impl BroadcastReply {
    pub fn new(reply: Vec<u8>, policy: ReplyPolicy) -> BroadcastReply {
        BroadcastReply { reply, policy }
    }

    pub fn settle(
        self,
        version: Version,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let arrays = || {
            let others = replies.iter().flatten().map(Vec::as_slice);
            std::iter::once(&self.reply[..]).chain(others).filter_map(elements_of)
        };
        let incomplete =
            || WireError::TryAgain { reason: "not all nodes in the cluster could be notified in time".into() };

        match self.policy {
            ReplyPolicy::Names | ReplyPolicy::NamesCounted => {
                let names: BTreeSet<Vec<u8>> = arrays().flatten().filter_map(name_of).collect();
                let mut reply = Reply::new(out, version);
                if self.policy == ReplyPolicy::NamesCounted {
                    reply.integer(names.len() as i64);
                    return Ok(());
                }
                reply.array(names.len());
                for name in &names {
                    reply.bulk(name);
                }
            }
            ReplyPolicy::Counts => {
                let arrays: Vec<Vec<Value>> = arrays().collect();
                let names: Vec<&Value> = arrays.first().into_iter().flatten().step_by(2).collect();
                let mut reply = Reply::new(out, version);
                reply.array(names.len() * 2);
                for (index, name) in names.into_iter().enumerate() {
                    reply.bulk(name_of(name.clone()).unwrap_or_default());
                    let counts = arrays.iter().filter_map(|array| array.get(2 * index + 1));
                    reply.integer(counts.map(|count| if let Value::Integer(count) = count { *count } else { 0 }).sum());
                }
            }
            ReplyPolicy::Stats => {
                let others = replies.iter().flatten().filter_map(|reply| text_of(reply));
                match text_of(&self.reply) {
                    Some(own) => {
                        let texts: Vec<String> = std::iter::once(own).chain(others).collect();
                        Reply::new(out, version).verbatim("txt", &joined::join(&texts));
                    }
                    // The local reply is an acknowledgement with no statistics to merge.
                    None => out.extend_from_slice(&self.reply),
                }
            }
            ReplyPolicy::Lines => {
                let texts = std::iter::once(&self.reply).chain(replies.iter().flatten()).filter_map(|it| text_of(it));
                Reply::new(out, version).verbatim("txt", &texts.collect::<String>());
            }
            ReplyPolicy::AnyOk => {
                let is_ok = |reply: &&Vec<u8>| reply.starts_with(b"+");
                let refusal = || replies.iter().flatten().next().filter(|_| replies.iter().all(Result::is_ok));
                out.extend_from_slice(replies.iter().flatten().find(is_ok).or_else(refusal).ok_or_else(incomplete)?);
            }
            ReplyPolicy::Added | ReplyPolicy::Confirmed
                if replies.iter().any(|reply| reply.as_ref().map_or(true, |reply| reply.starts_with(b"-"))) =>
            {
                return Err(incomplete());
            }
            ReplyPolicy::Added => {
                let others: i64 = replies.iter().flatten().filter_map(|reply| integer_of(reply)).sum();
                let here = integer_of(&self.reply).unwrap_or(0);
                Reply::new(out, version).integer(here + others);
            }
            ReplyPolicy::Awaited | ReplyPolicy::Confirmed => out.extend_from_slice(&self.reply),
        }
        Ok(())
    }
}
