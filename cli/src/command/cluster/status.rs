//! `dcache cluster status` and `cluster failover`: shows the cluster's health, nodes and findings, and triggers a
//! switchover.
//!
//! Cluster creation is in `init.rs`, and membership changes are in `membership.rs`.

use super::node;
use crate::args::cluster::{ClusterFailover, ClusterStatusArgs};
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Style, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::Share;
use dcache_protocol::control::{
    ClusterStatus, DiskStats, Envelope, FailoverResult, Finding, Health, NodeStatus, OperationBrief, Severity,
};
use dcache_protocol::size::format_duration_ms;
use dcache_protocol::text::{counted, counted_as};
use dcache_protocol::tls::{LinkStatus, TlsMode};
use std::time::Duration;

/// Findings that fail `--check` even without `--strict`: a missing replica, a lost voter, an unreachable node or an
/// unfinished operation. A passing check must mean that the cluster can lose another node without losing data, and that
/// no follow-up is needed.
const NEVER_GREEN: [&str; 5] = ["COPY-02", "META-04", "NODE-02", "OPER-01", "OPER-02"];

pub async fn status(app: &App, args: &ClusterStatusArgs) -> Result<Exit> {
    if is_describing(app) {
        let fields = [
            "name",
            "id",
            "formed",
            "epoch",
            "level",
            "failureTimeoutMs",
            "leader",
            "quorum",
            "health",
            "findings",
            "partitions",
            "partitionsServed",
            "copies",
            "partitionsInSync",
            "partitionsMoving",
            "operation",
            "links",
            "slotsUnserved",
            "nodes",
            "answeredBy",
            "atUnixMs",
            "collectedInMs",
        ];
        app.out.describe(node::COLUMNS, "ClusterStatus", &fields)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    if let Some(interval) = args.watch {
        let print = |status: &ClusterStatus| match app.out.format {
            Format::Json | Format::Ndjson => app.out.json_line(&Envelope::new("ClusterStatus", status)),
            _ => print(app, status),
        };
        return watch(app, &control, interval, &print).await;
    }

    let status = control.cluster().await?;
    if !(args.check && app.out.quiet) {
        print(app, &status)?;
    }
    Ok(if args.check && !is_well(&status, args.strict) { Exit::Unhealthy } else { Exit::Ok })
}

fn is_well(status: &ClusterStatus, strict: bool) -> bool {
    let is_grave = |finding: &Finding| NEVER_GREEN.contains(&finding.check.as_str());
    match status.health {
        Health::Healthy => !status.findings.iter().any(is_grave),
        Health::Degraded => !strict && !status.findings.iter().any(is_grave),
        Health::Critical => false,
    }
}

/// Switches the partitions that a node serves over to their in-sync replicas.
pub async fn failover(app: &App, args: &ClusterFailover) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "FailoverResult", &["node", "moved", "kept", "tookMs"])?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let status = control.cluster().await?;
    let Some(node) = status.nodes.iter().find(|node| node.name == args.node) else {
        return Err(CliError::no_such("node", &args.node, status.nodes.iter().map(|node| node.name.as_str())));
    };

    let name = clean(&node.name);
    if node.partitions == 0 {
        app.out.status(&format!("{name} is not the primary of any partition"));
    } else if args.dry_run {
        app.out.status(&format!(
            "would switch over the {} that {name} serves, except those without an in-sync replica",
            counted(node.partitions, "partition")
        ));
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    } else {
        let question =
            format!("Switch the {} that {name} serves over to other nodes?", counted(node.partitions, "partition"));
        let target = app.target()?;
        if target.protected {
            app.confirm(&question, Danger::Moderate, &target)?;
        }
    }

    let result = control.failover(&args.node).await?;
    if app.out.is_machine() {
        app.out.object("FailoverResult", &result)?;
    }
    Ok(print_failover(app, &result))
}

/// Reports how many partitions were switched over. Returns [`Exit::Partial`] if any stayed on the node.
pub fn print_failover(app: &App, result: &FailoverResult) -> Exit {
    let name = clean(&result.node);
    let seconds = result.took_ms as f64 / 1000.0;
    if result.moved > 0 {
        let sign = paint(Style::Green, "✔");
        app.out.status(&format!(
            "{sign} {} of {name} switched over in {seconds:.2} s",
            counted(result.moved, "partition")
        ));
    }

    if result.kept > 0 {
        app.out.status(&format!(
            "{} {} not switched over: no in-sync replica",
            paint(Style::Yellow, "▲"),
            counted_as(result.kept, "partition was", "partitions were")
        ));
        return Exit::Partial;
    }
    Exit::Ok
}

/// Prints the status at each `interval` until a signal ends the process. A failed poll prints its error and the loop
/// continues.
pub async fn watch(
    app: &App,
    control: &Control,
    interval: Duration,
    print: &dyn Fn(&ClusterStatus) -> Result<()>,
) -> Result<Exit> {
    loop {
        let response = control.cluster().await;
        let is_drawing = app.out.is_terminal && !app.out.is_machine();
        if is_drawing {
            // Move the cursor to the top left and clear the screen.
            app.out.data(b"\x1b[H\x1b[2J")?;
        }
        match response {
            Ok(status) => {
                print(&status)?;
                if !is_drawing && !app.out.is_machine() {
                    app.out.line("")?;
                }
            }
            Err(error) => app.out.error(&error.into()),
        }
        tokio::time::sleep(interval).await;
    }
}

/// Prints the cluster status in the selected output format.
pub fn print(app: &App, status: &ClusterStatus) -> Result<()> {
    let out = &app.out;
    if out.is_machine() {
        return out.object("ClusterStatus", status);
    }
    if out.format == Format::Name || out.is_bare() {
        return out.table(&node::table(status));
    }

    out.line(&head(status))?;
    if let Some(operation) = &status.operation {
        out.line(&operation_line(operation))?;
    }
    out.table(&node::table(status))?;

    // A single node has no peer connections.
    if status.nodes.len() > 1 || status.links.mode != TlsMode::Off {
        out.line(&links_line(&status.links))?;
    }
    if !status.failure_timeout.is_default() {
        out.line(&format!("failure-timeout: {}", status.failure_timeout))?;
    }
    if let Some(disks) = disks_line(status) {
        out.line(&disks)?;
    }

    for (node, share) in status.idle_nodes() {
        let name = clean(&node.name);
        let partitions = node.partitions;
        out.line(&format!(
            "{name} serves only {} instead of {share}; to fix: dcache rebalance",
            counted(partitions, "partition")
        ))?;
    }
    for node in status.nodes.iter().filter(|node| node.share == Share::Joined && node.serves()) {
        out.line(&format!(
            "{0} has joined but holds no partitions; to fix: dcache cluster add {0}",
            clean(&node.name)
        ))?;
    }

    for finding in &status.findings {
        finding_lines(finding).iter().try_for_each(|line| out.line(line))?;
    }
    if let Some(open) = status.open_nodes() {
        out.line(&format!("{}; see dcache help security", clean(&open)))?;
    }

    let context = app.target().ok().and_then(|target| target.context);
    if let Some(again) = context.and_then(|name| super::local::start_again(&name)) {
        out.next(&format!("restart the stopped nodes with their existing data: {again}"));
    } else if let Some(node) = status.findings.iter().find_map(|finding| finding.node.as_deref()) {
        out.next(&format!("dcache node show {}", clean(node)));
    }
    Ok(())
}

fn head(status: &ClusterStatus) -> String {
    let health = match status.health {
        Health::Healthy => paint(Style::Green, "✔ HEALTHY"),
        Health::Degraded => paint(Style::Yellow, "▲ DEGRADED"),
        Health::Critical => paint(Style::Red, "✖ CRITICAL"),
    };
    let responding = status.nodes.iter().filter(|node| node.reachable).count();
    let moving = match status.partitions_moving {
        0 => String::new(),
        count => format!("   {count} moving"),
    };

    format!(
        "{}   {health}   {responding}/{} nodes   {}/{} partitions{moving}   epoch {}",
        paint(Style::Bold, &clean(&status.name)),
        status.nodes.len(),
        status.partitions_served,
        status.partitions,
        status.epoch
    )
}

/// Summarizes persistence, such as `keys on disk: oldest file is on n2, 14m old; loaded at startup: 29 partitions on
/// n1`. Returns `None` if no node reports disk statistics.
fn disks_line(status: &ClusterStatus) -> Option<String> {
    let disk = |node: &NodeStatus| Some((clean(&node.name), node.report.as_ref()?.disk.clone()?));
    let disks: Vec<(String, DiskStats)> = status.nodes.iter().filter_map(disk).collect();

    let with_files = disks.iter().filter(|(_, disk)| disk.partitions > 0);
    let oldest = match with_files.max_by_key(|(_, disk)| disk.oldest_ms) {
        Some((name, disk)) => {
            format!("oldest file is on {name}, {} old", format_duration_ms(disk.oldest_ms))
        }
        None => "none yet".into(),
    };

    let by = |(name, disk): &(String, DiskStats)| format!("{} on {name}", counted(disk.partitions_read, "partition"));
    let read: Vec<String> = disks.iter().filter(|(_, disk)| disk.partitions_read > 0).map(by).collect();
    let read = if read.is_empty() { String::new() } else { format!("; loaded at startup: {}", read.join(", ")) };

    let locked = disks.iter().filter(|(_, disk)| disk.locked.is_some()).map(|(name, _)| name.as_str());
    let locked = match locked.collect::<Vec<&str>>().join(", ") {
        names if names.is_empty() => names,
        names => format!("; files cannot be opened on {names}, see dcache node show"),
    };

    (!disks.is_empty()).then(|| format!("keys on disk: {oldest}{read}{locked}"))
}

/// Describes whether peer connections are encrypted, with counts while encryption is being enabled.
fn links_line(links: &LinkStatus) -> String {
    let LinkStatus { mode, plain, encrypted } = links;
    let how = match mode {
        TlsMode::Off => "unencrypted (to encrypt them: dcache cluster secure)".into(),
        TlsMode::Optional => format!("{encrypted} encrypted, {plain} still unencrypted"),
        TlsMode::Required => "encrypted".to_string(),
    };
    format!("peer connections: {how}")
}

/// Summarizes an operation, such as `operation 0b58   drain of n2   running   338 of 512 moves`.
pub fn operation_line(operation: &OperationBrief) -> String {
    let OperationBrief { id, kind, nodes, state, held, .. } = operation;
    let nodes: Vec<String> = nodes.iter().map(|name| clean(name)).collect();
    let of = if nodes.is_empty() { String::new() } else { format!(" of {}", nodes.join(", ")) };
    let waits = held.as_ref().map(|why| format!("   waiting: {}", clean(why))).unwrap_or_default();
    format!("operation {id}   {kind}{of}   {state}   {}{waits}", operation.how_far())
}

/// Formats a finding as one line, followed by a line with its hint if it has one.
pub fn finding_lines(finding: &Finding) -> Vec<String> {
    let sign = match finding.level {
        Severity::Info => "·".to_string(),
        Severity::Warning => paint(Style::Yellow, "▲"),
        Severity::Critical => paint(Style::Red, "✖"),
    };
    let mut lines = vec![format!("  {sign} {}  {}", clean(&finding.check), clean(&finding.message))];
    lines.extend(finding.hint.iter().map(|hint| format!("      do: {}", clean(hint))));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::Epoch;

    #[test]
    fn check_fails_on_serious_warnings_without_strict() {
        let well = |level, health, check: &str, strict| {
            let finding = Finding { level, check: check.into(), message: "x".into(), hint: None, node: None };
            let status = ClusterStatus {
                name: "c".into(),
                sources: Vec::new(),
                id: String::new(),
                formed: true,
                epoch: Epoch(1),
                level: 1,
                failure_timeout: dcache_protocol::FailureTimeout::DEFAULT,
                leader: None,
                quorum: true,
                health,
                findings: vec![finding],
                partitions: 1,
                partitions_served: 1,
                replicas: 1,
                partitions_in_sync: 1,
                partitions_moving: 0,
                operation: None,
                links: Default::default(),
                slots_unserved: Vec::new(),
                nodes: Vec::new(),
                reported_by: "n1".into(),
                at_unix_ms: 0,
                collected_in_ms: 0,
            };
            is_well(&status, strict)
        };
        for check in NEVER_GREEN {
            assert!(!well(Severity::Warning, Health::Degraded, check, false), "{check}");
        }
        assert!(well(Severity::Warning, Health::Degraded, "VERS-01", false));
        assert!(!well(Severity::Warning, Health::Degraded, "VERS-01", true));
        assert!(!well(Severity::Critical, Health::Critical, "META-01", false));
        assert!(well(Severity::Info, Health::Healthy, "NODE-09", true));
        assert!(!well(Severity::Info, Health::Healthy, "OPER-01", false));
    }
}
