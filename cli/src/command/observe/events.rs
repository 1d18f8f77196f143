//! `dcache events`: shows the events committed to the cluster's metadata, oldest first.

use crate::args::observe::{EventLevel, EventsArgs as Args};
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_protocol::control::{ClusterEvent, Severity};
use dcache_protocol::time::rfc3339;
use serde::Serialize;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Poll interval for `--follow`.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

const COLUMNS: &[Column] = &[
    Column::new("TIME", "time of the event, by the metadata leader's clock"),
    Column::new("LEVEL", "info, warning or critical"),
    Column::new("NODE", "node that the event refers to"),
    Column::new("EVENT", "description of the event"),
    Column::new("SEQ", "sequence number").number().wide(),
];

/// An event in machine-readable output.
#[derive(Serialize)]
struct EventRow<'a> {
    #[serde(flatten)]
    event: &'a ClusterEvent,
    message: String,
}

pub async fn events(app: &App, args: &Args) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["seq", "atUnixMs", "level", "kind", "node", "count", "of", "detail", "message"];
        app.out.describe(COLUMNS, "Event", &fields)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let since_ms = args.since.map_or(0, |since| now_ms.saturating_sub(since.as_millis() as u64));
    let is_wanted = |event: &&ClusterEvent| {
        event.at_unix_ms >= since_ms
            && event.level >= args.level.map_or(Severity::Info, EventLevel::level)
            && args.node.as_ref().is_none_or(|name| event.node.as_ref() == Some(name))
    };

    let mut seen = control.events(0).await?;
    let mut last = seen.last().map_or(0, |event| event.seq);
    if !args.follow {
        let wanted: Vec<&ClusterEvent> = seen.iter().filter(is_wanted).collect();
        return show(app, &wanted);
    }

    loop {
        for event in seen.iter().filter(is_wanted) {
            if app.out.is_machine() {
                app.out.json_line(&EventRow { event, message: event.message() })?;
            } else {
                app.out.line(&line(event))?;
            }
        }
        last = seen.last().map_or(last, |event| event.seq);

        tokio::time::sleep(FOLLOW_INTERVAL).await;
        seen = match control.events(last).await {
            Ok(events) => events,
            Err(error) => {
                app.out.error(&error.into());
                Vec::new()
            }
        };
    }
}

fn show(app: &App, events: &[&ClusterEvent]) -> Result<Exit> {
    if app.out.is_machine() {
        let rows: Vec<EventRow<'_>> = events.iter().map(|event| EventRow { event, message: event.message() }).collect();
        app.out.list("EventList", &rows)?;
        return Ok(Exit::Ok);
    }
    let mut table = Table::new(COLUMNS);
    for event in events {
        let node = event.node.as_ref().map_or_else(|| "-".into(), |node| clean(node));
        table.row(vec![rfc3339(event.at_unix_ms), level(event), node, clean(&event.message()), event.seq.to_string()]);
    }
    app.out.table(&table)?;
    Ok(Exit::Ok)
}

fn level(event: &ClusterEvent) -> String {
    match event.level {
        Severity::Info => "info".into(),
        Severity::Warning => paint(Style::Yellow, "warning"),
        Severity::Critical => paint(Style::Red, "critical"),
    }
}

fn line(event: &ClusterEvent) -> String {
    let node = event.node.as_ref().map(|node| format!("{} ", clean(node))).unwrap_or_default();
    format!("{}  {:<8}  {node}{}", rfc3339(event.at_unix_ms), level(event), clean(&event.message()))
}
