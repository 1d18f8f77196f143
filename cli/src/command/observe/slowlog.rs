//! `dcache slowlog`: shows slow and large requests from all nodes. Values are never included.

use super::key_usage;
use crate::args::observe::{SlowBy, SlowLog};
use crate::command::cluster::node;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::format_us;
use dcache_app::output::{Column, Table, clean};
use dcache_app::{App, is_describing};
use dcache_protocol::size::format_size;
use dcache_protocol::time::rfc3339_seconds;
use dcache_protocol::usage::{SlowLogReason, SlowRequest, StageTimes};
use std::time::{SystemTime, UNIX_EPOCH};

/// Number of entries to fetch when `--node` or `--since` is set, because those filters are applied locally.
const ALL: u16 = 1000;

const COLUMNS: &[Column] = &[
    Column::new("TIME", "time of the reply"),
    Column::new("NODE", "node that the client was connected to"),
    Column::new("TOOK", "total time that the client waited").number(),
    Column::new("QUEUE", "time queued behind a script on the same slot, a slot migration or a pause").number(),
    Column::new("RUN", "execution time of the command").number(),
    Column::new("REMOTE", "round-trip time to another node").number(),
    Column::new("REPLICAS", "time spent waiting for replicas to acknowledge").number(),
    Column::new("LAST", "node of the slowest replica"),
    Column::new("CLIENT", "client name (CLIENT SETNAME) or address"),
    Column::new("REQUEST", "command, keys, and the size of the remaining arguments"),
];

const SIZE_COLUMNS: &[Column] =
    &[COLUMNS[0], COLUMNS[1], Column::new("SIZE", "size of the request or reply").number(), COLUMNS[8], COLUMNS[9]];

/// Formats the queue, run, remote and replication times. A time below 5 µs is shown as `-`.
pub(super) fn stages(stages: Option<StageTimes>) -> [String; 4] {
    let StageTimes { queue_us, run_us, node_us, replication_us } = stages.unwrap_or_default();
    [queue_us, run_us, node_us, replication_us].map(|us| if us < 5 { "-".into() } else { format_us(us as f64) })
}

pub async fn run(app: &App, args: &SlowLog) -> Result<Exit> {
    if is_describing(app) {
        let fields = [
            "items",
            "each with atUnixMs, node, value (microseconds or bytes), stages, lastCopy, client, request",
            "missing",
        ];
        app.out.describe(COLUMNS, "SlowLog", &fields)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    if let Some(name) = &args.node {
        node::find(&control.cluster().await?, name)?;
    }

    let which = match args.by {
        SlowBy::Time => SlowLogReason::Slow,
        SlowBy::Waited => SlowLogReason::Waited,
        SlowBy::Request => SlowLogReason::LargeRequest,
        SlowBy::Reply => SlowLogReason::LargeReply,
    };
    let is_filtered = args.node.is_some() || args.since.is_some();
    let limit = if is_filtered { ALL } else { args.limit };
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let from_ms = args.since.map_or(0, |since| now_ms.saturating_sub(since.as_millis() as u64));
    let is_selected = |request: &SlowRequest| {
        request.at_unix_ms >= from_ms && args.node.as_ref().is_none_or(|node| *node == request.node)
    };

    let mut slow = control.slow_requests(which, limit).await?;
    slow.items.retain(is_selected);
    slow.items.truncate(usize::from(args.limit));

    if app.out.is_machine() {
        app.out.object("SlowLog", &slow)?;
    } else {
        let is_time = matches!(args.by, SlowBy::Time | SlowBy::Waited);
        let mut table = Table::new(if is_time { COLUMNS } else { SIZE_COLUMNS });
        for request in &slow.items {
            let mut row = vec![rfc3339_seconds(request.at_unix_ms), clean(&request.node)];
            if is_time {
                row.push(format_us(request.value as f64));
                row.extend(stages(request.stages));
                let waited_for = request.stages.is_some_and(|stages| stages.replication_us > 0);
                let slowest_replica = request.slowest_replica.as_ref().filter(|_| waited_for);
                row.push(slowest_replica.map_or("-".into(), |node| clean(node)));
            } else {
                row.push(format_size(request.value));
            }
            row.extend([clean(&request.client), clean(&request.request)]);
            table.row(row);
        }
        app.out.table(&table)?;

        if args.by == SlowBy::Time
            && control.slow_requests(SlowLogReason::Waited, limit).await?.items.iter().any(is_selected)
        {
            app.out.status("other requests were slow because they waited; see dcache slowlog waited");
        }
    }

    Ok(key_usage::warn_missing_nodes(app, &slow.missing))
}
