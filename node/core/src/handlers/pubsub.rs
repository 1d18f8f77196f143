//! Pub/sub handlers. Channels and patterns are cluster-wide, and shard channels belong to a slot.
//!
//! Any node accepts subscriptions and messages on both the gateway and cluster ports. On the gateway port, `PUBLISH`
//! and `PUBSUB` count the subscribers of the whole cluster. On the cluster port they count only this node's
//! subscribers, as in Redis Cluster. A client can subscribe to a shard channel on the owner of its slot or on any
//! gateway port.

use super::CommandContext;
use dcache_commands::Command;
use dcache_keyspace::{help, unknown_subcommand_or_arity};
use dcache_notifications::pubsub::{SubscriptionChange, confirmation};
use dcache_notifications::receipt::{Awaited, Purpose, Receipt};
use dcache_protocol::error::WireError;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::sub_request::Broadcast;
use dcache_state::sub_request::PeerRequests;
use dcache_state::sub_request::ReplyPolicy;
use std::sync::Arc;

pub fn subscribe(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    begin(context, SubscriptionKind::Channel)
}

pub fn psubscribe(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    begin(context, SubscriptionKind::Pattern)
}

pub fn ssubscribe(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    begin(context, SubscriptionKind::Shard)
}

fn begin(context: &mut CommandContext<'_>, kind: SubscriptionKind) -> Result<(), WireError> {
    let Some(client) = context.client.client.clone() else { return Err(needs_connection()) };
    let notifier = context.node.notifier();
    if !notifier.has_lease(context.view) {
        return Err(WireError::NoLease);
    }

    for name in context.args.iter().skip(1) {
        if notifier.subscribe(&client, kind, name) == SubscriptionChange::Refused {
            let error = WireError::Other("ERR this node has reached its subscription limit".into());
            context.reply.error(&error);
        } else {
            confirmation(kind.words().0, Some(name), count_of(&client, kind), &mut context.reply);
        }
    }

    context.client.is_special = true;
    await_peers(context, Purpose::Subscription, notifier.await_interest(Purpose::Subscription));
    Ok(())
}

/// Returns the subscription count for a confirmation message. As in Redis, channels and patterns are counted together,
/// and shard channels separately.
fn count_of(client: &dcache_state::clients::Client, kind: SubscriptionKind) -> usize {
    match kind {
        SubscriptionKind::Shard => client.subscriptions_of(SubscriptionKind::Shard),
        SubscriptionKind::Channel | SubscriptionKind::Pattern => {
            client.subscriptions_of(SubscriptionKind::Channel) + client.subscriptions_of(SubscriptionKind::Pattern)
        }
    }
}

fn needs_connection() -> WireError {
    WireError::Other("ERR subscriptions require a client connection".into())
}

pub fn unsubscribe(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    end(context, SubscriptionKind::Channel)
}

pub fn punsubscribe(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    end(context, SubscriptionKind::Pattern)
}

pub fn sunsubscribe(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    end(context, SubscriptionKind::Shard)
}

/// Unsubscribes from the names in the request, or from all names of this `kind` if none are given.
fn end(context: &mut CommandContext<'_>, kind: SubscriptionKind) -> Result<(), WireError> {
    let Some(client) = context.client.client.clone() else { return Err(needs_connection()) };
    let word = kind.words().1;
    let names: Vec<Box<[u8]>> = match context.args.len() {
        1 => client.subscribed.lock().names(kind).iter().cloned().collect(),
        _ => context.args.iter().skip(1).map(Box::from).collect(),
    };
    if names.is_empty() {
        confirmation(word, None, count_of(&client, kind), &mut context.reply);
    }
    for name in &names {
        context.node.notifier().end_subscription(&client, kind, name);
        confirmation(word, Some(name), count_of(&client, kind), &mut context.reply);
    }
    Ok(())
}

pub fn publish(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    spread(context, SubscriptionKind::Channel)
}

pub fn spublish(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    spread(context, SubscriptionKind::Shard)
}

fn spread(context: &mut CommandContext<'_>, kind: SubscriptionKind) -> Result<(), WireError> {
    let channel = context.arg(1);
    let message = context.arg(2);
    let is_counted = context.listener_kind == ListenerKind::Gateway;
    let notifier = context.node.notifier();
    notifier.admit_message(context.view)?;

    let mut receipt = None;
    context.reply.integer(notifier.publish(context.view, kind, channel, message, &mut receipt) as i64);
    await_peers(context, if is_counted { Purpose::CountedMessage } else { Purpose::Message }, receipt);
    Ok(())
}

/// Makes the session hold the reply until `receipt` is complete.
pub(super) fn await_peers(context: &mut CommandContext<'_>, purpose: Purpose, receipt: Option<Arc<Receipt>>) {
    // On a single node the command can run inside `EXEC`, which cannot wait for a peer that is just joining.
    if let Some(receipt) = receipt
        && context.view.nodes().len() > 1
    {
        context.client.awaited = Some(Box::new(Awaited { purpose, receipt }));
    }
}

/// Schedules requests to other nodes, which the session sends before it replies to the client.
pub(super) fn broadcast(context: &mut CommandContext<'_>, broadcast: Broadcast) {
    if !broadcast.requests.is_empty() {
        context.client.broadcast = Some(Box::new(broadcast));
    }
}

pub fn pubsub_channels(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    names(context, SubscriptionKind::Channel)
}

pub fn pubsub_shardchannels(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    names(context, SubscriptionKind::Shard)
}

fn names(context: &mut CommandContext<'_>, kind: SubscriptionKind) -> Result<(), WireError> {
    if context.args.len() > 3 {
        return Err(unknown_subcommand_or_arity("PUBSUB", context.arg(1)));
    }
    let pattern = context.args.get(2);
    context.node.notifier().subscribed_names(kind, pattern, &mut context.reply);
    query_all(context, &[b"names", kind.words().0.as_bytes()], pattern, ReplyPolicy::Names);
    Ok(())
}

pub fn pubsub_numsub(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    counts(context, SubscriptionKind::Channel)
}

pub fn pubsub_shardnumsub(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    counts(context, SubscriptionKind::Shard)
}

fn counts(context: &mut CommandContext<'_>, kind: SubscriptionKind) -> Result<(), WireError> {
    let names = context.args.iter().skip(2);
    context.node.notifier().subscribed_counts(kind, names.clone(), &mut context.reply);
    query_all(context, &[b"counts", kind.words().0.as_bytes()], names, ReplyPolicy::Counts);
    Ok(())
}

pub fn pubsub_numpat(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let requests = requests_for_all(context, &[b"names", SubscriptionKind::Pattern.words().0.as_bytes()], None);
    if requests.is_empty() {
        context.reply.integer(context.node.interests.subscriptions.count_names(SubscriptionKind::Pattern) as i64);
        return Ok(());
    }
    context.node.notifier().subscribed_names(SubscriptionKind::Pattern, None, &mut context.reply);
    broadcast(context, Broadcast { requests, policy: ReplyPolicy::NamesCounted });
    Ok(())
}

/// Schedules a query for the other nodes' subscriptions, whose results are merged into the reply.
fn query_all<'a>(
    context: &mut CommandContext<'_>,
    question: &[&'a [u8]],
    more: impl IntoIterator<Item = &'a [u8]>,
    policy: ReplyPolicy,
) {
    let requests = requests_for_all(context, question, more);
    broadcast(context, Broadcast { requests, policy });
}

fn requests_for_all<'a>(
    context: &CommandContext<'_>,
    question: &[&'a [u8]],
    more: impl IntoIterator<Item = &'a [u8]>,
) -> PeerRequests {
    match context.listener_kind == ListenerKind::Gateway {
        true => context.node.notifier().subscriber_queries(context.view, question, more),
        false => PeerRequests::new(),
    }
}

pub fn pubsub_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    const LINES: &[&str] = &[
        "PUBSUB <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "CHANNELS [<pattern>]",
        "    Return the currently active channels matching a <pattern> (default: '*').",
        "NUMPAT",
        "    Return number of subscriptions to patterns.",
        "NUMSUB [<channel> ...]",
        "    Return the number of subscribers for the specified channels, excluding",
        "    pattern subscriptions(default: no channels).",
        "SHARDCHANNELS [<pattern>]",
        "    Return the currently active shard level channels matching a <pattern> (default: '*').",
        "SHARDNUMSUB [<shardchannel> ...]",
        "    Return the number of subscribers for the specified shard level channel(s)",
        "HELP",
        "    Print this help.",
    ];
    help::lines(&mut context.reply, LINES);
    Ok(())
}

/// Returns `true` if a RESP2 client may run `command` while it is subscribed.
pub(crate) fn is_for_subscribers(command: &Command) -> bool {
    let names = [
        "ping",
        "subscribe",
        "unsubscribe",
        "psubscribe",
        "punsubscribe",
        "ssubscribe",
        "sunsubscribe",
        "quit",
        "reset",
    ];
    names.contains(&command.name)
}

/// Returns `true` if the client uses RESP2 and has subscriptions, which changes the format of some replies.
pub(super) fn is_in_subscriber_mode(context: &CommandContext<'_>) -> bool {
    let is_resp2 = context.client.context.version == dcache_protocol::resp::reply::Version::Resp2;
    is_resp2 && context.client.is_special && context.client.client.as_ref().is_some_and(|c: &Arc<_>| c.is_subscriber())
}

#[cfg(test)]
mod tests;
