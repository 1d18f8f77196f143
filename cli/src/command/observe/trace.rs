//! `dcache trace`: prints one line for each matching request that any node completes.

use super::{key_usage, slowlog};
use crate::args::observe::TraceArgs as Args;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::clean;
use dcache_app::output::format_us;
use dcache_app::{App, is_describing};
use dcache_protocol::time::rfc3339;
use dcache_protocol::trace::{A_SECOND, TraceFilter, TracedRequests};
use dcache_protocol::usage::SlowRequest;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Poll interval for traced requests. Nodes discard a trace that is not polled for a few seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A per-second limit on the lines printed for all nodes together. Each node also applies its own limit.
#[derive(Default)]
struct TraceLines {
    second: u64,
    of_second: u32,
}

impl TraceLines {
    fn has_capacity(&mut self, at_unix_ms: u64) -> bool {
        if self.second != at_unix_ms / 1000 {
            *self = TraceLines { second: at_unix_ms / 1000, of_second: 0 };
        }
        self.of_second += 1;
        self.of_second <= A_SECOND
    }
}

pub async fn run(app: &App, args: &Args) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(
            &[],
            "Request",
            &["atUnixMs", "node", "value (microseconds)", "stages", "client", "request"],
        )?;
        return Ok(Exit::Ok);
    }

    let filter = TraceFilter {
        client: args.client.clone(),
        key: args.key.clone(),
        group: args.group.clone(),
        slower_us: args.slower.map_or(0, |slower| slower.as_micros() as u64),
    };
    if filter == TraceFilter::default() {
        return Err(CliError::usage(
            "a filter is required, because tracing every request would produce too much output",
        )
        .hint("pass --client, --key, --group or --slower, for example: dcache trace --slower 5ms"));
    }

    let control = app.control()?;
    let id = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
    let id = id ^ (u64::from(std::process::id()) << 40);
    let begun = Instant::now();

    // The first request starts the trace on the nodes.
    let mut missing = control.traced(id, &filter).await?.missing;
    if !missing.is_empty() {
        key_usage::warn_missing_nodes(app, &missing);
    }

    let mut lines = TraceLines::default();
    // The error from the previous poll, kept so that a repeated error is printed only once.
    let mut silence: Option<String> = None;
    let is_over = || args.lasts.is_some_and(|lasts| begun.elapsed() >= lasts);
    while !is_over() {
        let left = args.lasts.map_or(POLL_INTERVAL, |lasts| lasts.saturating_sub(begun.elapsed()));
        tokio::time::sleep(left.min(POLL_INTERVAL)).await;

        match control.traced(id, &filter).await {
            Ok(found) => {
                silence = None;
                show(app, &found, &mut lines)?;
                if found.missing != missing {
                    missing = found.missing;
                    key_usage::warn_missing_nodes(app, &missing);
                }
            }
            Err(error) => {
                let why = error.to_string();
                if silence.as_ref() != Some(&why) {
                    app.out.error(&error.into());
                }
                silence = Some(why);
            }
        }
    }

    Ok(if missing.is_empty() && silence.is_none() { Exit::Ok } else { Exit::Partial })
}

fn show(app: &App, found: &TracedRequests, lines: &mut TraceLines) -> Result<()> {
    let mut left_out = found.left_out;
    for request in &found.items {
        if !lines.has_capacity(request.at_unix_ms) {
            left_out += 1;
        } else if app.out.is_machine() {
            app.out.json_line(request)?;
        } else {
            app.out.line(&line(request))?;
        }
    }
    if left_out > 0 {
        app.out.status(&format!(
            "{} skipped: a trace is limited to {A_SECOND} requests per second",
            dcache_protocol::text::counted(left_out, "request")
        ));
    }
    Ok(())
}

fn line(request: &SlowRequest) -> String {
    let SlowRequest { at_unix_ms, node, value, stages, client, request, .. } = request;
    let stages = slowlog::stages(*stages);
    let waited = ["queue", "run", "remote", "copies"].iter().zip(&stages).filter(|(_, time)| *time != "-");
    let waited: Vec<String> = waited.map(|(stage, time)| format!("{stage} {time}")).collect();
    let waited = waited.join(", ");
    let waited = if waited.is_empty() { waited } else { format!("  ({waited})") };

    let took = format_us(*value as f64);
    format!("{}  {}  {took:>7}  {}  {}{waited}", rfc3339(*at_unix_ms), clean(node), clean(client), clean(request))
}
