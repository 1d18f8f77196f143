//! `dcache cluster list|start|stop`: manages the processes of existing local clusters. None of these deletes a file.

use super::{LocalOutput, init, stay};
use crate::args::cluster::{ClusterInit, ClusterStart, ClusterStop};
use crate::local::record::{LocalCluster, LocalNode, local_address, lock, names};
use dcache_app::auth::profile::Profiles;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::signals::CliSignals;
use dcache_app::{App, is_describing};
use serde::Serialize;
use std::path::Path;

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

pub async fn start(app: &App, args: &ClusterStart) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }
    let cluster = chosen(app, args.name.as_deref())?;
    let resume = ClusterInit {
        name: cluster.name,
        detach: true,
        dry_run: args.dry_run,
        wait_timeout: args.wait_timeout,
        ..ClusterInit::default()
    };
    init(app, &resume, cluster.nodes.len() as u16).await
}

pub async fn stop(app: &App, args: &ClusterStop) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }
    let name = chosen(app, args.name.as_deref())?.name;
    let _guard = lock(&name)?;
    // Load the record again under the lock, because another command may have restarted a node.
    let mut cluster = chosen(app, Some(&name))?;
    let pids = LocalClusterRow::of(&cluster).pids();
    let outcome = if pids.is_empty() {
        app.out.status(&format!("{name} is already stopped; nothing to do"));
        "alreadyStopped"
    } else if args.dry_run {
        app.out.status(&format!("would stop {name}: processes {}", pids.join(", ")));
        app.out.status("no changes made");
        "planned"
    } else {
        let target = Profiles::load()?.target_named(&name, &app.global).unwrap_or_default();
        if target.protected {
            app.confirm(&format!("Stop {name}? Keys that are not persisted are lost."), Danger::Moderate, &target)?;
        }
        // If the cluster runs in the foreground elsewhere, Ctrl-C there must no longer delete the data.
        cluster.keeps_data = true;
        cluster.save()?;
        stay::stop(&cluster.nodes, true, &mut CliSignals::listen()?).await;
        let (sign, dir) = (paint(Style::Green, "✔"), cluster.data_dir.display());
        app.out.status(&format!("{sign} {name} stopped; its settings and persisted keys are kept in {dir}"));
        app.out.next(&format!("dcache cluster start {name}"));
        "stopped"
    };
    if app.out.is_machine() {
        let nodes = LocalClusterRow::of(&cluster).nodes;
        app.out.object("LocalCluster", &LocalOutput { name: &name, outcome, nodes: &nodes })?;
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
fn chosen(app: &App, name: Option<&str>) -> Result<LocalCluster> {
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
