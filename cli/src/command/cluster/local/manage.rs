//! `dcache cluster list|start|stop`: manages the processes of existing local clusters. None of these deletes a file.

use super::launch::{await_node, launch};
use super::stay::{self, StopMode};
use super::{LocalOutput, POLL_INTERVAL, announce, control, init, print_plan, undo, warn};
use crate::args::cluster::{ClusterInit, ClusterStart, ClusterStop, LocalSelection};
use crate::local::ports::local_address;
use crate::local::record::{LocalCluster, LocalNode, lock, names};
use dcache_app::auth::profile::Profiles;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::signals::CliSignals;
use dcache_app::{App, is_describing};
use dcache_protocol::control::ClusterStatus;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

/// Maximum time to wait for one node to report the status of the cluster.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

const COLUMNS: &[Column] = &[
    Column::new("CLUSTER", "name of the local cluster and its context"),
    Column::new("STATE", "running, stopped, or partial if only some nodes are running"),
    Column::new("NODES", "running nodes, out of all nodes").number(),
    Column::new("GATEWAY", "address of the first node's gateway"),
    Column::new("PIDS", "process ids of the running nodes"),
    Column::new("DATA", "data directory").wide(),
];

/// A local cluster in machine-readable output. Only running nodes have a process id.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LocalClusterRow<'a> {
    name: &'a str,
    state: &'static str,
    data_dir: &'a Path,
    nodes: Vec<LocalNode>,
}

impl LocalClusterRow<'_> {
    fn of(cluster: &LocalCluster) -> LocalClusterRow<'_> {
        let current =
            |node: &LocalNode| LocalNode { pid: node.pid.filter(|_| LocalCluster::is_running(node)), ..node.clone() };
        let nodes: Vec<LocalNode> = cluster.nodes.iter().map(current).collect();
        let state = match nodes.iter().filter(|node| node.pid.is_some()).count() {
            0 => "stopped",
            running if running == nodes.len() => "running",
            _ => "partial",
        };
        LocalClusterRow { name: &cluster.name, state, data_dir: &cluster.data_dir, nodes }
    }

    fn pids(&self) -> Vec<String> {
        self.nodes.iter().filter_map(|node| node.pid).map(|pid| pid.to_string()).collect()
    }
}

pub fn list(app: &App) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "LocalClusterList", &["items", "each with name, state, dataDir, nodes"])?;
        return Ok(Exit::Ok);
    }

    let clusters =
        names().iter().filter_map(|name| LocalCluster::load(name).transpose()).collect::<Result<Vec<_>>>()?;
    let rows: Vec<LocalClusterRow<'_>> = clusters.iter().map(LocalClusterRow::of).collect();
    if app.out.is_machine() {
        app.out.list("LocalClusterList", &rows)?;
        return Ok(Exit::Ok);
    }

    let mut table = Table::new(COLUMNS);
    for row in &rows {
        let pids = row.pids();
        table.row(vec![
            clean(row.name),
            row.state.into(),
            format!("{}/{}", pids.len(), row.nodes.len()),
            row.nodes.first().map(|node| local_address(node.ports.gateway)).unwrap_or_default(),
            if pids.is_empty() { "-".into() } else { pids.join(",") },
            clean(&row.data_dir.display().to_string()),
        ]);
    }
    app.out.table(&table)?;

    if rows.is_empty() {
        app.out.next("for other clusters: dcache context list        for a cluster's nodes: dcache node list");
    }
    Ok(Exit::Ok)
}

/// A locked local cluster, and the nodes of it that the command line names.
struct SelectedNodes {
    cluster: LocalCluster,
    /// Indexes into the cluster's nodes.
    indexes: Vec<usize>,
    /// The selection in messages, such as `local` or `n2 of local`.
    label: String,
    guard: File,
}

impl SelectedNodes {
    fn lock(app: &App, selection: &LocalSelection) -> Result<SelectedNodes> {
        let mut wanted = selection.nodes.clone();
        let name = match (chosen(app, selection.name.as_deref()), &selection.name) {
            // A name that is not a cluster's may be that of a node in the selected cluster.
            (Err(error), Some(name)) if error.exit == Exit::NotFound => {
                let Ok(selected) = chosen(app, None) else { return Err(error) };
                let known = node_names(&selected);
                if !known.contains(&name.as_str()) {
                    return Err(CliError::new(Exit::NotFound, format!("no local cluster or node named {name:?}"))
                        .hint(format!("the nodes of {} are {}", selected.name, known.join(", ")))
                        .hint("list the local clusters: dcache cluster list"));
                }

                wanted.push(name.clone());
                selected.name
            }
            (found, _) => found?.name,
        };

        // Load the record again under the lock, because another command may have restarted a node.
        let guard = lock(&name)?;
        let cluster = chosen(app, Some(&name))?;
        let known = node_names(&cluster);
        if let Some(unknown) = wanted.iter().find(|node| !known.contains(&node.as_str())) {
            return Err(CliError::no_such("local node", unknown, known));
        }

        let is_wanted = |index: &usize| wanted.is_empty() || wanted.contains(&cluster.nodes[*index].name);
        let indexes = (0..cluster.nodes.len()).filter(is_wanted).collect();
        let label = if wanted.is_empty() { name } else { format!("{} of {name}", wanted.join(", ")) };
        Ok(SelectedNodes { cluster, indexes, label, guard })
    }
}

/// Starts the selected nodes that are not running.
pub async fn start(app: &App, args: &ClusterStart) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }

    let SelectedNodes { mut cluster, mut indexes, label, guard } = SelectedNodes::lock(app, &args.selection)?;
    indexes.retain(|&index| !LocalCluster::is_running(&cluster.nodes[index]));
    let resume = ClusterInit {
        name: cluster.name.clone(),
        detach: true,
        dry_run: args.dry_run,
        wait_timeout: args.wait_timeout,
        keeps_selected_context: label != cluster.name,
        ..ClusterInit::default()
    };

    // If no node stays stopped, wait for the whole cluster as `init` does.
    let running = running_count(&cluster);
    let is_node_running = indexes.is_empty() && label != cluster.name;
    if running + indexes.len() == cluster.nodes.len() && !is_node_running {
        drop(guard);
        return init(app, &resume, cluster.nodes.len() as u16).await;
    }

    if args.dry_run {
        return print_plan(app, &resume, &cluster, &indexes);
    }
    if indexes.is_empty() {
        app.out.status(&format!("{label} is already running; nothing to do"));
        return print_outcome(app, &cluster, "alreadyRunning");
    }

    announce(app, &cluster, false, &indexes);
    let until = Instant::now() + resume.wait_timeout(cluster.failure_timeout);
    let mut signals = CliSignals::listen()?;
    let outcome = tokio::select! {
        started = start_some(app, &mut cluster, &indexes, until) => started.map(|()| Exit::Ok),
        exit = signals.next() => Ok(exit),
    };

    if !matches!(outcome, Ok(Exit::Ok)) {
        undo(&mut cluster, false, &indexes, &mut signals).await?;
        return outcome;
    }

    app.out.next(&format!("start the other nodes: dcache cluster start {}", cluster.name));
    print_outcome(app, &cluster, "restarted")
}

/// Starts the nodes at `indexes` while others stay stopped. Waits until they have rejoined, unless there is no quorum.
async fn start_some(app: &App, cluster: &mut LocalCluster, indexes: &[usize], until: Instant) -> Result<()> {
    let mut children = BTreeMap::new();
    launch(app, cluster, indexes, &mut children).await?;
    for &index in indexes {
        await_node(app, cluster, index, &mut children, until).await?;
        app.out.status(&format!("  {} {}", paint(Style::Green, "✔"), super::describe(&cluster.nodes[index])));
    }
    cluster.update_context()?;

    while Instant::now() < until {
        if let Some(status) = fetch_status(app, cluster).await {
            if let Some(warning) = quorum_loss(cluster, &status, &[]) {
                warn(app, &warning);
                return Ok(());
            }

            let serves = |node: &LocalNode| status.nodes.iter().any(|member| node.is(member) && member.serves());
            let are_listed = status.quorum && indexes.iter().all(|&index| serves(&cluster.nodes[index]));
            if are_listed && all_know_their_cluster(app, cluster).await {
                return Ok(());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    Err(CliError::new(Exit::Timeout, "the nodes did not rejoin the cluster in time")
        .hint(format!("start all nodes: dcache cluster start {}", cluster.name))
        .hint("or increase the timeout: --wait-timeout 2m"))
}

/// Returns whether every running node has applied the cluster's metadata. After a crash, the others may still list a
/// node as up while it waits for the log.
async fn all_know_their_cluster(app: &App, cluster: &LocalCluster) -> bool {
    for node in cluster.nodes.iter().filter(|node| LocalCluster::is_running(node)) {
        let Ok(control) = control(app, node, STATUS_TIMEOUT) else { return false };
        if !control.cluster().await.is_ok_and(|status| status.formed) {
            return false;
        }
    }

    true
}

/// Stops or kills the selected nodes that are running.
pub async fn stop(app: &App, args: &ClusterStop) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }

    let SelectedNodes { mut cluster, indexes, label, guard: _guard } = SelectedNodes::lock(app, &args.selection)?;
    let selected = indexes.iter().map(|&index| cluster.nodes[index].clone());
    let nodes: Vec<LocalNode> = selected.filter(LocalCluster::is_running).collect();
    if nodes.is_empty() {
        app.out.status(&format!("{label} is already stopped; nothing to do"));
        return print_outcome(app, &cluster, "alreadyStopped");
    }

    let stops_all = nodes.len() == running_count(&cluster);
    if !stops_all {
        warn_before_stop(app, &cluster, &nodes).await;
    }

    if args.dry_run {
        let verb = if args.kill { "kill" } else { "stop" };
        let pids: Vec<String> = nodes.iter().filter_map(|node| node.pid).map(|pid| pid.to_string()).collect();
        let noun = if pids.len() == 1 { "process" } else { "processes" };
        app.out.status(&format!("would {verb} {label}: {noun} {}", pids.join(", ")));
        app.out.status("no changes made");
        return print_outcome(app, &cluster, "planned");
    }

    let target = Profiles::load()?.target_named(&cluster.name, &app.global).unwrap_or_default();
    if target.protected {
        let verb = if args.kill { "Kill" } else { "Stop" };
        let loss = if stops_all { " Keys that are not persisted are lost." } else { "" };
        app.confirm(&format!("{verb} {label}?{loss}"), Danger::Moderate, &target)?;
    }

    if stops_all {
        // If the cluster runs in the foreground elsewhere, Ctrl-C there must no longer delete the data.
        cluster.keeps_data = true;
        cluster.save()?;
    }

    let (mode, outcome) = if args.kill { (StopMode::Kill, "killed") } else { (StopMode::Graceful, "stopped") };
    let unsaved = stay::stop(&nodes, mode, &mut CliSignals::listen()?).await;
    if mode == StopMode::Graceful {
        stay::require_saved(&cluster, &unsaved)?;
    }

    let sign = paint(Style::Green, "✔");
    let dir = cluster.data_dir.display();
    let kept = if args.kill { "files" } else { "settings and persisted keys" };
    app.out.status(&format!("{sign} {label} {outcome}; its {kept} are kept in {dir}"));
    app.out.next(&format!("dcache cluster start {}", cluster.name));
    print_outcome(app, &cluster, outcome)
}

/// Warns if the rest of the cluster would lose its quorum, or could lose keys, without `nodes`.
async fn warn_before_stop(app: &App, cluster: &LocalCluster, nodes: &[LocalNode]) {
    let Some(status) = fetch_status(app, cluster).await else {
        return warn(app, "cannot check the quorum, because no node responds");
    };

    if let Some(warning) = quorum_loss(cluster, &status, nodes) {
        warn(app, &warning);
    }

    let stopping = status.nodes.iter().filter(|member| nodes.iter().any(|node| node.is(member)));
    let holders = stopping.filter(|member| member.partitions > 0 || member.backups > 0).count();
    let is_degraded = status.partitions_in_sync < status.partitions;
    if holders > usize::from(status.replicas) || (holders > 0 && is_degraded) {
        warn(app, "some partitions may have no in-sync replica left; they lose the keys that are not persisted");
    }
}

/// Returns a warning if the cluster has no quorum without its stopped nodes and those in `stopping`.
pub(super) fn quorum_loss(cluster: &LocalCluster, status: &ClusterStatus, stopping: &[LocalNode]) -> Option<String> {
    let mut voters = 0;
    let mut running = 0;
    for voter in status.nodes.iter().filter(|member| member.voter) {
        let is_running = match cluster.nodes.iter().find(|node| node.name == voter.name) {
            Some(node) => LocalCluster::is_running(node) && !stopping.contains(node),
            None => voter.reachable,
        };
        voters += 1;
        running += usize::from(is_running);
    }

    let is_lost = voters > 0 && running <= voters / 2;
    is_lost.then(|| format!("no quorum with {running} of {voters} voters running: writes fail, and nothing fails over"))
}

/// Returns the cluster's status from the first running node that responds.
async fn fetch_status(app: &App, cluster: &LocalCluster) -> Option<ClusterStatus> {
    for node in cluster.nodes.iter().filter(|node| LocalCluster::is_running(node)) {
        if let Ok(status) = control(app, node, STATUS_TIMEOUT).ok()?.cluster().await {
            return Some(status);
        }
    }

    None
}

fn node_names(cluster: &LocalCluster) -> Vec<&str> {
    cluster.nodes.iter().map(|node| node.name.as_str()).collect()
}

fn running_count(cluster: &LocalCluster) -> usize {
    cluster.nodes.iter().filter(|node| LocalCluster::is_running(node)).count()
}

fn print_outcome(app: &App, cluster: &LocalCluster, outcome: &str) -> Result<Exit> {
    if app.out.is_machine() {
        let nodes = LocalClusterRow::of(cluster).nodes;
        app.out.object("LocalCluster", &LocalOutput { name: &cluster.name, outcome, nodes: &nodes })?;
    }

    Ok(Exit::Ok)
}

/// Replaces the hints of `error` if the selected cluster is unreachable because it is a stopped local cluster.
pub fn explain_if_stopped(app: &App, error: CliError) -> CliError {
    let is_stopped = |cluster: &LocalCluster| !cluster.nodes.iter().any(LocalCluster::is_running);
    match (error.exit == Exit::Unreachable).then(|| chosen(app, None).ok()).flatten().filter(is_stopped) {
        Some(LocalCluster { name, .. }) => {
            let hint = format!("the local cluster {name} is stopped; start it: dcache cluster start {name}");
            CliError { hints: vec![hint], ..error }
        }
        None => error,
    }
}

fn describe(app: &App) -> Result<Exit> {
    app.out.describe(&[], "LocalCluster", &["name", "outcome", "nodes"])?;
    Ok(Exit::Ok)
}

/// Loads the local cluster `name`, or the one that the selected context refers to.
pub fn chosen(app: &App, name: Option<&str>) -> Result<LocalCluster> {
    let name = match name {
        Some(name) => name.to_owned(),
        None => app.target()?.context.ok_or_else(|| {
            CliError::usage("no local cluster is selected").hint("pass its name; to list them: dcache cluster list")
        })?,
    };
    let known = names();
    let found = if known.contains(&name) { LocalCluster::load(&name)? } else { None };
    found.ok_or_else(|| {
        CliError::no_such("local cluster", &name, known.iter().map(String::as_str))
            .hint("this command manages only clusters that were created by dcache cluster init --local")
    })
}
