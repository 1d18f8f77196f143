//! Handlers for `MONITOR` and the `CLIENT` subcommands that list, kill, pause and unblock clients or configure
//! tracking.
//!
//! On the gateway port, `LIST`, `KILL`, `PAUSE`, `UNPAUSE` and `UNBLOCK` cover the clients of all nodes. Tracking covers
//! keys on all nodes, whichever node the client is connected to.

use super::CommandContext;
use super::pubsub::await_peers;
use crate::node::pause::Pause;
use dcache_commands::name_of;
use dcache_keyspace::events::WatchReason;
use dcache_keyspace::number::parse_integer;
use dcache_keyspace::{help, unknown_subcommand_or_arity};
use dcache_notifications::receipt::Purpose;
use dcache_notifications::tracking::{Mode, NO_TARGET, PREFIXES_MAX};
use dcache_protocol::error::WireError;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::memory::Charge;
use dcache_state::clients::traced::TraceParent;
use dcache_state::clients::{Client, ID_TAG_SHIFT};
use dcache_state::sub_request::ReplyPolicy;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Maximum duration of a `CLIENT PAUSE`.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

fn other(text: impl Into<String>) -> WireError {
    WireError::Other(text.into())
}

fn is(arg: &[u8], argument: &str) -> bool {
    arg.eq_ignore_ascii_case(argument.as_bytes())
}

fn shown(arg: &[u8]) -> String {
    String::from_utf8_lossy(&arg[..arg.len().min(128)]).into_owned()
}

/// The filters of `CLIENT LIST` or `CLIENT KILL`. A client must match all of them.
#[derive(Default)]
struct Filter<'a> {
    ids: Option<BTreeSet<u64>>,
    is_pubsub: Option<bool>,
    /// Whether the filter names a Redis client type that dcache does not have, such as `master`.
    matches_none: bool,
    remote: Option<&'a [u8]>,
    local: Option<&'a [u8]>,
    age_min: Option<u64>,
    skips_me: Option<bool>,
    user: Option<Arc<str>>,
}

impl<'a> Filter<'a> {
    fn parse(context: &CommandContext<'a>, first: usize) -> Result<Filter<'a>, WireError> {
        let mut filter = Filter::default();
        let mut at = first;
        while at < context.args.len() {
            let argument = context.arg(at);
            let value = context.args.get(at + 1).ok_or(WireError::Syntax)?;
            at += 2;

            if is(argument, "id") {
                let ids = filter.ids.get_or_insert_default();
                ids.insert(id_of(value, first)?);
                while let Some(id) = context.args.get(at).filter(|arg| arg.first().is_some_and(u8::is_ascii_digit)) {
                    ids.insert(id_of(id, first)?);
                    at += 1;
                }
            } else if is(argument, "type") {
                match () {
                    _ if is(value, "normal") => filter.is_pubsub = Some(false),
                    _ if is(value, "pubsub") => filter.is_pubsub = Some(true),
                    _ if ["master", "replica", "slave"].iter().any(|kind| is(value, kind)) => {
                        filter.matches_none = true
                    }
                    _ => return Err(other(format!("ERR Unknown client type '{}'", shown(value)))),
                }
            } else if is(argument, "user") {
                let user = std::str::from_utf8(value).ok().and_then(|name| context.view.users.find(name));
                let user = user.ok_or_else(|| other(format!("ERR No such user '{}'", shown(value))))?;
                filter.user = Some(Arc::clone(&user.name));
            } else if is(argument, "addr") {
                filter.remote = Some(value);
            } else if is(argument, "laddr") {
                filter.local = Some(value);
            } else if is(argument, "maxage") {
                let age = parse_integer(value).ok_or_else(|| other("ERR maxage is not an integer or out of range"))?;
                let age = u64::try_from(age).ok().filter(|age| *age > 0);
                filter.age_min = Some(age.ok_or_else(|| other("ERR maxage should be greater than 0"))?);
            } else if is(argument, "skipme") && (is(value, "yes") || is(value, "no")) {
                filter.skips_me = Some(is(value, "yes"));
            } else {
                return Err(WireError::Syntax);
            }
        }

        if let Some(ids) = &mut filter.ids {
            ids.retain(|id| may_be_here(context, *id));
        }
        Ok(filter)
    }

    fn fits(&self, client: &Client, now: Duration) -> bool {
        let is_of_type = self.is_pubsub.is_none_or(|is_pubsub| client.is_subscriber() == is_pubsub);
        !self.matches_none
            && is_of_type
            && self.ids.as_ref().is_none_or(|ids| ids.contains(&client.id))
            && self.remote.is_none_or(|remote| client.remote.as_bytes() == remote)
            && self.local.is_none_or(|local| client.local.as_bytes() == local)
            && self.user.as_ref().is_none_or(|user| client.user_name() == *user)
            && self.age_min.is_none_or(|age| now.saturating_sub(client.since).as_secs() >= age)
    }
}

/// Returns whether `id` can name a client of this node. An ID from before the node joined a cluster is not unique, so
/// it applies only to the node that receives the command.
fn may_be_here(context: &CommandContext<'_>, id: u64) -> bool {
    context.listener_kind != ListenerKind::Peer || id >> ID_TAG_SHIFT != 0
}

/// Passes a request from the gateway port on to all other nodes. Returns `false` if there is none to ask.
fn ask_other_nodes(context: &mut CommandContext<'_>, policy: ReplyPolicy) -> bool {
    if context.listener_kind == ListenerKind::Gateway {
        context.client.broadcast = context.view.broadcast(&context.args.encoded(), policy);
    }
    context.client.broadcast.is_some()
}

/// Parses a client ID. `first` is the index of the first filter and selects the wording of the error.
fn id_of(value: &[u8], first: usize) -> Result<u64, WireError> {
    let id = parse_integer(value).and_then(|id| u64::try_from(id).ok()).filter(|id| *id > 0);
    id.ok_or_else(|| match first {
        LIST_FIRST => other("ERR Invalid client ID"),
        _ => other("ERR client-id should be greater than 0"),
    })
}

/// Index of the first filter argument in `CLIENT LIST` and `CLIENT KILL`.
const LIST_FIRST: usize = 2;

/// Handles `CLIENT LIST`, with the optional filters `ID`, `TYPE`, `USER`, `ADDR`, `LADDR`, `MAXAGE` and `SKIPME`.
pub fn client_list(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let filter = Filter::parse(context, LIST_FIRST)?;
    let now = context.node.now();
    let me = context.client.context.client;
    let clients = context.node.clients().list();
    let listed = clients.iter().filter(|client| filter.fits(client, now));
    let listed = listed.filter(|client| client.id != me || filter.skips_me != Some(true));
    let lines: String = listed.map(|client| line_of(context, client)).collect();

    context.reply.verbatim("txt", &lines);
    ask_other_nodes(context, ReplyPolicy::Lines);
    Ok(())
}

pub fn client_info(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let line = context.client.client.as_ref().map(|client| line_of(context, client)).unwrap_or_default();
    context.reply.verbatim("txt", &line);
    Ok(())
}

fn line_of(context: &CommandContext<'_>, client: &Client) -> String {
    client.line(context.node.now(), name_of)
}

/// Handles `CLIENT KILL`, with either an address or the filters of `CLIENT LIST`. The filter form skips the calling
/// client unless `SKIPME no` is given.
pub fn client_kill(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if context.args.len() == 3 {
        let address = context.arg(2);
        let clients = context.node.clients().list();
        let found = clients.iter().find(|client| client.remote.as_bytes() == address);
        match found {
            Some(client) => kill(context, client),
            None if ask_other_nodes(context, ReplyPolicy::AnyOk) => {}
            None => return Err(other("ERR No such client")),
        }
        context.reply.ok();
        return Ok(());
    }

    let filter = Filter::parse(context, LIST_FIRST).map_err(|error| match error {
        WireError::Other(text) if text.contains("Invalid client ID") => other("ERR client-id should be greater than 0"),
        error => error,
    })?;

    let now = context.node.now();
    let me = context.client.context.client;
    let mut doomed = context.node.clients().list();
    doomed.retain(|client| filter.fits(client, now) && (client.id != me || filter.skips_me == Some(false)));
    for client in &doomed {
        kill(context, client);
    }

    context.reply.integer(doomed.len() as i64);
    ask_other_nodes(context, ReplyPolicy::Added);
    Ok(())
}

/// Closes a client's connection. The calling client is closed only after it has received its reply.
fn kill(context: &mut CommandContext<'_>, client: &Arc<Client>) {
    if client.id == context.client.context.client {
        context.client.closing = true;
    } else {
        client.kill();
    }
}

/// Handles `CLIENT PAUSE timeout [WRITE|ALL]`. Each node measures the timeout from when it receives the request.
pub fn client_pause(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if context.args.len() > 4 {
        return Err(unknown_subcommand_or_arity("CLIENT", context.arg(1)));
    }
    let is_for_all = match context.args.get(3) {
        None => true,
        Some(mode) if is(mode, "all") => true,
        Some(mode) if is(mode, "write") => false,
        Some(_) => return Err(other("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let timeout =
        parse_integer(context.arg(2)).ok_or_else(|| other("ERR timeout is not an integer or out of range"))?;
    let timeout = u64::try_from(timeout).map_err(|_| other("ERR timeout is negative"))?;
    let node = context.node;
    let until = node.now() + Duration::from_millis(timeout).min(PAUSE_MAX);

    let is_forwarded = context.listener_kind == ListenerKind::Peer;
    let origin = node.notifier().remote_target(context.view, context.client.context.writer).filter(|_| is_forwarded);
    node.pause.add(origin.map(|client| (client.node, client.process)), Pause { until, is_for_all });

    context.reply.ok();
    ask_other_nodes(context, ReplyPolicy::Confirmed);
    Ok(())
}

pub fn client_unpause(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.node.pause.unpause();
    context.reply.ok();
    ask_other_nodes(context, ReplyPolicy::Confirmed);
    Ok(())
}

/// Handles `CLIENT UNBLOCK id [TIMEOUT|ERROR]`, which wakes a blocked client with a timeout reply or an error.
pub fn client_unblock(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if context.args.get(3).is_some_and(|reason| !is(reason, "timeout") && !is(reason, "error")) {
        return Err(other("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
    }
    if context.args.len() > 4 {
        return Err(unknown_subcommand_or_arity("CLIENT", context.arg(1)));
    }
    let id = parse_integer(context.arg(2)).ok_or(WireError::NotInteger)?;
    let with_error = context.args.get(3).is_some_and(|reason| is(reason, "error"));
    let is_ended =
        u64::try_from(id).is_ok_and(|id| may_be_here(context, id) && context.node.blocking.unblock(id, with_error));
    context.reply.integer(i64::from(is_ended));
    if !is_ended {
        ask_other_nodes(context, ReplyPolicy::Added);
    }
    Ok(())
}

/// Handles `MONITOR`, which streams the commands that run on this node to the client.
pub fn monitor(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if let Some(client) = &context.client.client {
        client.is_monitor.store(true, Relaxed);
        context.node.interests.monitors.lock().insert(client.id, Arc::clone(client));
        context.node.keyspace.events.set(WatchReason::MONITORED, true);
    }
    context.reply.ok();
    Ok(())
}

/// Handles `CLIENT TRACKING ON|OFF [REDIRECT id] [PREFIX prefix ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`.
pub fn client_tracking(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let Some(client) = context.client.client.clone() else { return Err(WireError::Syntax) };
    let mut requested = parse_tracking(context)?;
    let on = context.arg(2);
    if is(on, "off") {
        context.client.set_tracking(None);
        context.node.notifier().end_tracking(&client);
        context.reply.ok();
        return Ok(());
    }
    if !is(on, "on") {
        return Err(WireError::Syntax);
    }
    if !requested.broadcasts && !requested.prefixes.is_empty() {
        return Err(other("ERR PREFIX option requires BCAST mode to be enabled"));
    }
    let before = context.client.tracking.as_deref();
    const SWITCH: &str = "before disabling tracking for this client, and then re-enabling it with a different mode.";
    if before.is_some_and(|before| before.broadcasts != requested.broadcasts) {
        return Err(other(format!("ERR You can't switch BCAST mode on/off {SWITCH}")));
    }
    if requested.broadcasts && (requested.opts_in || requested.opts_out) {
        return Err(other("ERR OPTIN and OPTOUT are not compatible with BCAST"));
    }
    if requested.opts_in && requested.opts_out {
        return Err(other("ERR You can't specify both OPTIN mode and OPTOUT mode"));
    }
    if before.is_some_and(|before| requested.opts_in && before.opts_out || requested.opts_out && before.opts_in) {
        return Err(other(format!("ERR You can't switch OPTIN/OPTOUT mode {SWITCH}")));
    }
    let known = before.map(|before| before.prefixes.clone()).unwrap_or_default();
    check_prefixes(&requested.prefixes, &known)?;
    requested.prefixes.extend(known);
    requested.prefixes.sort();
    if requested.prefixes.len() > PREFIXES_MAX {
        return Err(other(format!("ERR a client can track at most {PREFIXES_MAX} prefixes")));
    }

    // The session and the tracking table each keep a copy of the prefixes.
    let mut charge = Charge::new(context.node.clients().memory(), Some(&client));
    charge.try_grow(requested.prefixes.iter().map(|prefix| 2 * (prefix.len() + size_of_val(prefix))).sum())?;

    if requested.no_loop {
        requested.writer = context.client.writer_id(context.node);
    }
    client.tracks.store(true, Relaxed);
    client.broadcasts.store(requested.broadcasts, Relaxed);
    client.redirect.store(requested.redirect.unwrap_or(0), Relaxed);
    client.redirect_broken.store(false, Relaxed);
    context.node.interests.tracking.lock().begin(&client, &requested, charge);
    let remote = requested.remote;
    context.client.set_tracking(Some(requested));
    context.client.is_special = true;
    context.reply.ok();
    // The other nodes must know about the tracking before the client gets its reply, or a change could be missed.
    let notifier = context.node.notifier();
    notifier.review_tracking();
    let mut receipt = notifier.await_interest(Purpose::Tracking);
    if let Some(target) = remote {
        notifier.register_target(target, receipt.get_or_insert_default());
    }
    await_peers(context, if remote.is_some() { Purpose::Redirect } else { Purpose::Tracking }, receipt);
    Ok(())
}

fn parse_tracking(context: &CommandContext<'_>) -> Result<Mode, WireError> {
    let mut mode = Mode::default();
    let mut args = context.args.iter().skip(3);
    while let Some(arg) = args.next() {
        if is(arg, "redirect") && args.len() > 0 {
            if mode.redirect.is_some() {
                return Err(other("ERR A client can only redirect to a single other client"));
            }
            let id = parse_integer(args.next().unwrap_or_default()).ok_or(WireError::NotInteger)?;
            let id = u64::try_from(id).map_err(|_| other(NO_TARGET))?;
            mode.redirect = Some(id);
            if context.node.clients().find(id).is_none() {
                let is_gateway = context.listener_kind == ListenerKind::Gateway;
                let target = context.node.notifier().remote_target(context.view, id).filter(|_| is_gateway);
                mode.remote = Some(target.ok_or_else(|| other(NO_TARGET))?);
            }
        } else if is(arg, "prefix") && args.len() > 0 {
            mode.prefixes.push(args.next().unwrap_or_default().into());
        } else if is(arg, "bcast") {
            mode.broadcasts = true;
        } else if is(arg, "optin") {
            mode.opts_in = true;
        } else if is(arg, "optout") {
            mode.opts_out = true;
        } else if is(arg, "noloop") {
            mode.no_loop = true;
        } else {
            return Err(WireError::Syntax);
        }
    }
    Ok(mode)
}

fn check_prefixes(requested: &[Box<[u8]>], known: &[Box<[u8]>]) -> Result<(), WireError> {
    let overlaps = |one: &[u8], two: &[u8]| one.starts_with(two) || two.starts_with(one);
    let text = |one: &[u8], with: &str, two: &[u8]| {
        let one = shown(one);
        let two = shown(two);
        other(format!(
            "ERR Prefix '{one}' overlaps with {with} prefix '{two}'. Prefixes for a single client must not overlap."
        ))
    };

    for (index, prefix) in requested.iter().enumerate() {
        if let Some(clash) = known.iter().find(|known| overlaps(known, prefix)) {
            return Err(text(prefix, "an existing", clash));
        }
        if let Some(clash) = requested[index + 1..].iter().find(|later| overlaps(later, prefix)) {
            return Err(text(prefix, "another provided", clash));
        }
    }
    Ok(())
}

/// Handles `CLIENT CACHING YES|NO`, which applies to the next request.
pub fn client_caching(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let mode = context.client.tracking.as_deref_mut().filter(|mode| mode.opts_in || mode.opts_out);
    let Some(mode) = mode else {
        let text = "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled";
        return Err(other(text));
    };
    let arg = context.args.get(2).unwrap_or_default();
    mode.caching = match (is(arg, "yes"), is(arg, "no")) {
        (true, _) if mode.opts_in => Some(true),
        (true, _) => return Err(other("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.")),
        (_, true) if mode.opts_out => Some(false),
        (_, true) => return Err(other("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.")),
        _ => return Err(WireError::Syntax),
    };
    context.reply.ok();
    Ok(())
}

/// Handles `CLIENT TRACEPARENT 00-…`, which sets the parent span of the next request other than `CLIENT`. If that
/// request begins a transaction, the parent applies to the transaction.
pub fn client_traceparent(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let parent = TraceParent::parse(context.arg(2)).map_err(|why| {
        other(format!(
            "ERR invalid traceparent: {why}; expected 00-<trace id>-<span id>-<flags>, as in W3C Trace CommandContext"
        ))
    })?;
    // Ignore the parent if the trace is not sampled or span reporting is off.
    let is_reported = parent.is_sampled && context.node.spans.is_on();
    context.client.parent = is_reported.then(|| Box::new(parent));
    context.client.is_special |= is_reported;
    context.reply.ok();
    Ok(())
}

pub fn client_getredir(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let redirection = context.client.client.as_ref().map_or(-1, |client| client.redirection());
    context.reply.integer(redirection);
    Ok(())
}

pub fn client_trackinginfo(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let redirection = context.client.client.as_ref().map_or(-1, |client| client.redirection());
    let is_broken = context.client.client.as_ref().is_some_and(|client| client.redirect_broken.load(Relaxed));
    let mode = context.client.tracking.as_deref();

    let mut flags = vec![if mode.is_some() { "on" } else { "off" }];
    if let Some(mode) = mode {
        let more = [
            (mode.broadcasts, "bcast"),
            (mode.opts_in, "optin"),
            (mode.opts_in && mode.caching == Some(true), "caching-yes"),
            (mode.opts_out, "optout"),
            (mode.opts_out && mode.caching == Some(false), "caching-no"),
            (mode.no_loop, "noloop"),
            (is_broken, "broken_redirect"),
        ];
        flags.extend(more.iter().filter(|(set, _)| *set).map(|(_, flag)| flag));
    }

    let mut prefixes = mode.map(|mode| mode.prefixes.clone()).unwrap_or_default();
    if prefixes.is_empty() && mode.is_some_and(|mode| mode.broadcasts) {
        // Report the empty prefix, which matches every key.
        prefixes.push(Box::default());
    }

    let reply = &mut context.reply;
    reply.map(3);
    reply.bulk("flags");
    reply.set(flags.len());
    for flag in &flags {
        reply.bulk(flag);
    }

    reply.bulk("redirect");
    reply.integer(redirection);

    reply.bulk("prefixes");
    reply.array(prefixes.len());
    for prefix in &prefixes {
        reply.bulk(prefix);
    }
    Ok(())
}

pub fn client_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    help::of(
        &mut context.reply,
        "CLIENT",
        &[
            ("CACHING (YES|NO)", "Enable/disable tracking of the keys for next command in OPTIN/OPTOUT modes."),
            ("CAPA <capability> [...]", "Announce capabilities of the client library."),
            ("GETREDIR", "Return the client ID we are redirecting to when tracking is enabled."),
            ("GETNAME", "Return the name of the current connection."),
            ("ID", "Return the ID of the current connection."),
            ("INFO", "Return information about the current client connection."),
            ("KILL <ip:port>", "Kill connection made from <ip:port>."),
            (
                "KILL <option> <value> [<option> <value> [...]]",
                "Kill connections. Options are: ADDR (<ip:port>|<unixsocket>:0), LADDR (<ip:port>|<unixsocket>:0), TYPE (NORMAL|MASTER|REPLICA|PUBSUB), USER <username>, SKIPME (YES|NO), ID <client-id>, MAXAGE <seconds>",
            ),
            ("LIST [options ...]", "Return information about client connections. Accepts the same options as KILL."),
            (
                "MAINT_NOTIFICATIONS (ON|OFF)",
                "Enable or disable notifications when another node takes over the slots of a failed node.",
            ),
            ("NO-EVICT (ON|OFF)", "Protect current client connection from eviction."),
            ("NO-TOUCH (ON|OFF)", "Will not touch LRU/LFU stats when this mode is on."),
            ("PAUSE <timeout> [WRITE|ALL]", "Suspend all, or just write, clients for <timeout> milliseconds."),
            ("REPLY (ON|OFF|SKIP)", "Control the replies sent to the current connection."),
            ("SETINFO <option> <value>", "Set client meta attr. Options are LIB-NAME and LIB-VER."),
            ("SETNAME <name>", "Assign the name <name> to the current connection."),
            ("TRACEPARENT <traceparent>", "Set the parent trace span for the next request."),
            (
                "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> [...]] [OPTIN] [OPTOUT] [NOLOOP]",
                "Control server assisted client side caching.",
            ),
            ("TRACKINGINFO", "Report tracking status for the current connection."),
            ("UNBLOCK <clientid> [TIMEOUT|ERROR]", "Unblock the specified blocked client."),
            ("UNPAUSE", "Stop the current client pause, resuming traffic."),
        ],
    );

    Ok(())
}

/// Returns `true` if the client's listener presents the node as part of a cluster, which all but the gateway listener
/// do.
pub(super) fn is_cluster(context: &CommandContext<'_>) -> bool {
    context.listener_kind != ListenerKind::Gateway
}

#[cfg(test)]
mod tests;
