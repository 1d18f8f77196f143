//! The tables of events, operations and contexts.

use super::{duration, or_dash, size, time};
use crate::app::{App, SeenEvent, seen_of};
use crate::table::{Cell, Table, Target};
use crate::theme::Meaning;
use dcache_protocol::control::{ClusterEvent, EventKind};
use dcache_protocol::operation::{OperationState, OperationStatus};

pub fn events(app: &App) -> Table {
    event_table(app, "Events, newest first (dcache events)", &app.events())
}

/// Returns the events that concern primaries and replicas.
pub fn failovers(app: &App) -> Table {
    use EventKind::*;
    let is_relevant = |event: &&ClusterEvent| {
        matches!(event.kind, NodeReplaced | NodeRestarted | NodeUp | NodeDown | NodeStopping | HandedOver)
            || matches!(event.kind, ReplicasInSync | ReplicasLate | ReplicasRebuilt)
            || matches!(event.kind, KeysLost | RecoveredFromDisk | BegunEmpty)
    };
    let events: Vec<SeenEvent> = app.log.iter().flatten().flatten().rev().filter(is_relevant).map(seen_of).collect();
    event_table(app, "Failovers and replicas (dcache events)", &events)
}

fn event_table(app: &App, title: &str, events: &[SeenEvent]) -> Table {
    let level = |event: &SeenEvent| match event.meaning {
        Meaning::Critical => "critical",
        Meaning::Warning => "warning",
        _ => "info",
    };
    let table = Table::of(title, events)
        .number("TIME", 0, time, |event| Some(event.unix_ms as f64))
        .text("LEVEL", 1, |event| level(event).into())
        .text("EVENT", 0, |event| event.text.clone())
        .targets(|event| (format!("{} {}", event.unix_ms, event.text), Target::None))
        .meanings(|event| event.meaning)
        .or_else(if app.log.is_some() { "no events yet" } else { "loading ..." });
    Table { warning: app.log.as_ref().and_then(|log| log.as_ref().err()).cloned(), ..table }
}

pub fn operations(app: &App) -> Table {
    let over: Vec<&OperationStatus> =
        app.operations.iter().flat_map(|poll| &poll.all).filter(|op| op.state.is_over()).collect();
    let between = |from: u64, to: u64| Some((to.saturating_sub(from) / 1000 * 1000) as f64);
    let took = |op: &&OperationStatus| Some(op.ended_unix_ms?.saturating_sub(op.started_unix_ms) as f64);

    Table::of("Past operations", &over)
        .text("ID", 0, |op| op.id.to_string())
        .text("KIND", 0, |op| op.kind.to_string())
        .text_cells("STATE", 0, &|op| {
            let meaning = match op.state {
                OperationState::Done => Meaning::Good,
                OperationState::Failed => Meaning::Critical,
                _ => Meaning::Warning,
            };
            Cell::text(&format!("{} {}", app.theme.mark(meaning), op.state)).styled(meaning)
        })
        .text("NODES", 3, |op| or_dash(Some(&op.nodes.join(","))))
        .number_cells("STEPS", 1, &|op| {
            let (done, total) = op.steps();
            Cell::number(Some(done as f64), |_| format!("{done}/{total}"))
        })
        .number("MOVED", 6, size, |op| Some(op.bytes_done as f64))
        .number("TOOK", 5, duration, took)
        .number("AGO", 2, duration, |op| between(op.ended_unix_ms?, app.unix_ms))
        .text("REASON", 4, |op| or_dash(op.why.as_deref()))
        .targets(|op| (op.id.to_string(), Target::None))
        .or_else("no recent operations")
}

pub fn contexts(app: &App) -> Table {
    Table::of("Contexts (dcache context list)", &app.contexts)
        .text("NAME", 0, String::clone)
        .text("SHOWN", 1, |name| if *name == app.context { "*" } else { "" }.into())
        .targets(|name| (name.clone(), Target::Context(name.clone())))
        .or_else("none; add one: dcache context add NAME HOST:PORT")
}
