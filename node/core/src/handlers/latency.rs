//! Handlers for `SLOWLOG`, `COMMANDLOG` and `LATENCY`, which report this node's slow and large requests and its command
//! latencies.

use super::CommandContext;
use dcache_commands::{COMMANDS, Command, lookup, lookup_subcommand};
use dcache_keyspace::number::parse_integer;
use dcache_keyspace::{help, unknown_subcommand_or_arity};
use dcache_protocol::error::WireError;
use dcache_state::monitoring::slow::{SlowEntry, SlowLogKind};
use dcache_state::monitoring::stats::Latencies;
use std::time::Duration;

fn other(text: impl Into<String>) -> WireError {
    WireError::Other(text.into())
}

/// Handles `SLOWLOG GET [count]`. A count of -1 returns all entries.
pub fn slowlog_get(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let most = match context.args.get(2) {
        None => 10,
        Some(count) => parse_integer(count).unwrap_or(-2),
    };
    if context.args.len() > 3 {
        return Err(unknown_subcommand_or_arity("SLOWLOG", context.arg(1)));
    }
    if most < -1 {
        return Err(other("ERR count should be greater than or equal to -1"));
    }
    show(context, SlowLogKind::Slow, most);
    Ok(())
}

fn show(context: &mut CommandContext<'_>, log: SlowLogKind, most: i64) {
    let entries = context.node.slow.entries(log, usize::try_from(most).unwrap_or(usize::MAX));
    context.reply.array(entries.len());
    for SlowEntry { id, unix_ms, value, args, remote, name, .. } in entries {
        context.reply.array(6);
        for number in [id, unix_ms / 1000, value] {
            context.reply.integer(i64::try_from(number).unwrap_or(i64::MAX));
        }
        context.reply.array(args.len());
        for arg in &args {
            context.reply.bulk(arg);
        }
        context.reply.bulk(remote);
        context.reply.bulk(name);
    }
}

pub fn slowlog_len(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.integer(context.node.slow.len(SlowLogKind::Slow) as i64);
    Ok(())
}

pub fn slowlog_reset(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.node.slow.clear(SlowLogKind::Slow);
    context.reply.ok();
    Ok(())
}

pub fn slowlog_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    help::of(
        &mut context.reply,
        "SLOWLOG",
        &[
            ("GET [<count>]", "Return top <count> entries from the slowlog (default: 10, -1 mean all)."),
            ("LEN", "Return the length of the slowlog."),
            ("RESET", "Reset the slowlog."),
        ],
    );
    Ok(())
}

fn log_of(arg: &[u8]) -> Result<SlowLogKind, WireError> {
    let found = SlowLogKind::ALL.into_iter().find(|log| arg.eq_ignore_ascii_case(log.name().as_bytes()));
    found.ok_or_else(|| other("ERR type should be one of the following: slow, large-request, large-reply"))
}

pub fn commandlog_get(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let most = parse_integer(context.arg(2)).ok_or(WireError::NotInteger)?;
    if most < -1 {
        return Err(other("ERR count should be greater than or equal to -1"));
    }
    let log = log_of(context.arg(3))?;
    show(context, log, most);
    Ok(())
}

pub fn commandlog_len(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.integer(context.node.slow.len(log_of(context.arg(2))?) as i64);
    Ok(())
}

pub fn commandlog_reset(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.node.slow.clear(log_of(context.arg(2))?);
    context.reply.ok();
    Ok(())
}

pub fn commandlog_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    help::of(
        &mut context.reply,
        "COMMANDLOG",
        &[
            (
                "GET <count> <type>",
                "Return top <count> entries of the specified <type> from the commandlog (-1 mean all).",
            ),
            ("LEN <type>", "Return the length of the specified type of commandlog."),
            ("RESET <type>", "Reset the specified type of commandlog."),
        ],
    );
    Ok(())
}

pub fn latency_latest(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let latencies = context.node.slow.latencies();
    context.reply.array(latencies.len());
    for (kind, latency) in latencies {
        let (at, ms) = latency.samples.back().copied().unwrap_or_default();
        context.reply.array(4);
        context.reply.bulk(kind);
        for number in [at, ms, latency.worst_ms] {
            context.reply.integer(i64::try_from(number).unwrap_or(i64::MAX));
        }
    }
    Ok(())
}

pub fn latency_history(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let latencies = context.node.slow.latencies();
    let requested = latencies.iter().find(|(kind, _)| kind.as_bytes() == context.arg(2));
    let samples = requested.map(|(_, latency)| latency.samples.clone()).unwrap_or_default();
    context.reply.array(samples.len());
    for (at, ms) in samples {
        context.reply.array(2);
        context.reply.integer(i64::try_from(at).unwrap_or(i64::MAX));
        context.reply.integer(i64::try_from(ms).unwrap_or(i64::MAX));
    }
    Ok(())
}

pub fn latency_reset(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let kinds: Vec<&[u8]> = context.args.iter().skip(2).collect();
    context.reply.integer(context.node.slow.forget_latencies(&kinds) as i64);
    Ok(())
}

/// Handles `LATENCY GRAPH`, which draws one bar per sample, oldest first, with a length proportional to its latency.
pub fn latency_graph(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    const WIDTH: u64 = 60;
    let latencies = context.node.slow.latencies();
    let requested = latencies.iter().find(|(kind, _)| kind.as_bytes() == context.arg(2));
    let Some((kind, latency)) = requested else {
        let name = String::from_utf8_lossy(context.arg(2)).into_owned();
        return Err(other(format!("ERR No samples available for event '{name}'")));
    };
    let mut text = format!("{kind} - high {} ms (all time high {} ms)\n", most_of(latency), latency.worst_ms);
    for (at, ms) in &latency.samples {
        let length = (ms * WIDTH / most_of(latency).max(1)) as usize;
        text += &format!("{at} {ms:>6} ms {}\n", "#".repeat(length.max(1)));
    }
    context.reply.verbatim("txt", &text);
    Ok(())
}

fn most_of(latency: &dcache_state::monitoring::slow::LatencySpikes) -> u64 {
    latency.samples.iter().map(|(_, ms)| *ms).max().unwrap_or(0)
}

pub fn latency_doctor(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let bound = context.node.slow.latency_bound_ms();
    let latencies = context.node.slow.latencies();
    let mut text = String::new();
    if bound == 0 {
        text += "Latency monitoring is disabled on this node. Enable it with CONFIG SET latency-monitor-threshold \
             <milliseconds>.\n";
    } else if latencies.is_empty() {
        text += &format!("No event has taken {bound} ms or longer since monitoring was enabled.\n");
    }
    for (kind, latency) in &latencies {
        let count = latency.samples.len() as u64;
        let mean = latency.samples.iter().map(|(_, ms)| *ms).sum::<u64>() / count.max(1);
        text += &format!(
            "{kind}: {count} samples of {bound} ms or longer, mean {mean} ms, longest {} ms. SLOWLOG GET shows the requests.\n",
            latency.worst_ms
        );
    }
    context.reply.verbatim("txt", &text);
    Ok(())
}

/// Handles `LATENCY HISTOGRAM [command ...]`. For each command that was called, it returns cumulative call counts in
/// power-of-two microsecond buckets.
pub fn latency_histogram(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let names: Vec<&[u8]> = context.args.iter().skip(2).collect();
    let is_requested = |command: &Command| {
        names.is_empty()
            || names.iter().any(|name| {
                let mut parts = name.splitn(2, |byte| *byte == b'|');
                let container = parts.next().and_then(lookup);
                let found = match (container, parts.next()) {
                    (Some(container), Some(own)) => lookup_subcommand(container, own),
                    (container, _) => container,
                };
                // Naming a parent command, such as `CLIENT`, selects all its subcommands.
                found.is_some_and(|found| {
                    found.id == command.id || (found.is_container && command.container() == Some(found.name))
                })
            })
    };

    let stats = context.node.stats();
    let base = context.node.info_base.lock();
    let of = |command: &'static Command| {
        let latencies = stats.latencies(usize::from(command.id))?;
        let since = match base.commands.get(&command.id) {
            Some((_, Some(before))) => latencies.since(before),
            _ => latencies,
        };
        (since.count() > 0).then_some((command, since))
    };
    let requested: Vec<(&Command, Latencies)> =
        COMMANDS.iter().filter(|row| is_requested(row)).filter_map(of).collect();

    context.reply.map(requested.len());
    for (command, latencies) in requested {
        let bounds: Vec<Duration> = (0..36).map(|power| Duration::from_micros(1 << power)).collect();
        let mut cumulative: Vec<(u64, u64)> =
            (0..36).map(|power| 1 << power).zip(latencies.cumulative(&bounds)).collect();
        cumulative.dedup_by_key(|(_, count)| *count);
        cumulative.retain(|(_, count)| *count > 0);
        let total = latencies.count();

        context.reply.bulk(command.name);
        context.reply.map(2);
        context.reply.bulk("calls");
        context.reply.integer(total as i64);
        context.reply.bulk("histogram_usec");
        context.reply.map(cumulative.len());
        for (us, count) in cumulative {
            context.reply.integer(us as i64);
            context.reply.integer(count as i64);
        }
    }
    Ok(())
}

pub fn latency_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    help::of(
        &mut context.reply,
        "LATENCY",
        &[
            ("DOCTOR", "Return a human readable latency analysis report."),
            ("GRAPH <event>", "Return an ASCII latency graph for the <event> class."),
            ("HISTORY <event>", "Return time-latency samples for the <event> class."),
            ("LATEST", "Return the latest latency samples for all events."),
            ("RESET [<event> ...]", "Reset latency data of one or more <event> classes."),
            ("HISTOGRAM [COMMAND ...]", "Return a cumulative distribution of latencies in the format of a histogram."),
        ],
    );
    Ok(())
}

#[cfg(test)]
mod tests;
