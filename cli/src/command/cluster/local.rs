//! `dcache cluster init --local` and `cluster destroy`: development clusters that run as processes on this machine.
//!
//! The cluster is recorded in `local/NAME/cluster.json` in the state directory (see `crate::local::record`) before any
//! node starts. Even if this process dies, `init` can find the nodes again and `destroy` can stop them. Nodes log to
//! files in the same directory, and a foreground cluster relays new lines to the terminal.
//!
//! Running `init` again starts only the nodes that are not running. A restarted node keeps its data directory, and
//! keeps its ports unless another process has taken them. A process is signaled only if its command line identifies it
//! as one of the cluster's nodes.

pub mod add;
mod launch;
pub mod manage;
mod stay;

use crate::args::cluster::{ClusterDestroy, ClusterInit};
use crate::local::ports::{PortAllocator, Ports, expected_gateway, local_address};
use crate::local::record::{FORMAT, LocalCluster, LocalNode, lock, names};
use anyhow::Context as _;
use dcache_app::App;
use dcache_app::auth::profile::{Profiles, Target};
use dcache_app::auth::secret;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, WorkProgress, paint};
use dcache_app::signals::CliSignals;
use dcache_base::paths::expand_dir;
use dcache_client::{Control, Login};
use dcache_node::{RECOVERY_DELAY, holder_of};
use dcache_protocol::control::{ClusterStatus, InitRequest, NodeStatus, default_replicas, partitions_for};
use dcache_protocol::namespace::is_name;
use dcache_protocol::text::counted;
use launch::{await_node, launch};
use serde::Serialize;
use stay::{StopMode, stay, stop};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Child;
use std::time::{Duration, Instant};

const MEMORY: &str = "256MiB";

/// Maximum time to wait for the replicas of a new cluster to be in sync.
const REPLICA_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result in machine-readable output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LocalOutput<'a> {
    name: &'a str,
    outcome: &'a str,
    nodes: &'a [LocalNode],
}

pub async fn init(app: &App, args: &ClusterInit, count: u16) -> Result<Exit> {
    let name = args.name.as_str();
    if !is_name(name) || name.bytes().all(|byte| byte == b'.') {
        return Err(CliError::usage(format!("invalid cluster name {name:?}"))
            .why("a name must consist of 1 to 64 letters, digits, '-', '_' or '.'"));
    }
    let guard = lock(name)?;
    let (mut cluster, is_new) = match LocalCluster::load(name)? {
        Some(cluster) => {
            check_same(&cluster, args, count)?;
            (cluster, false)
        }
        None => (plan(args, count)?, true),
    };
    let missing: Vec<usize> =
        (0..cluster.nodes.len()).filter(|&index| !LocalCluster::is_running(&cluster.nodes[index])).collect();
    if args.dry_run {
        return print_plan(app, args, &cluster, &missing);
    }
    if missing.is_empty() {
        return already_running(app, &cluster).await;
    }
    if is_new {
        cluster.context_before = Profiles::load()?.current;
    } else if missing.len() == cluster.nodes.len() {
        // Ctrl-C must never delete data that existed before this command.
        cluster.keeps_data = true;
    }
    cluster.save()?;
    let in_foreground = !args.detach && missing.len() == cluster.nodes.len();

    dcache_app::note_dev_build(&app.out);
    announce(app, &cluster, is_new, &missing);
    let mut signals = CliSignals::listen()?;
    let mut children = BTreeMap::new();
    let started = tokio::select! {
        result = start(app, args, &mut cluster, &missing, &mut children) => result,
        exit = signals.next() => {
            app.out.status("stopping");
            undo(&mut cluster, is_new, &missing, &mut signals).await?;
            return Ok(exit);
        }
    };
    if let Err(error) = started {
        undo(&mut cluster, is_new, &missing, &mut signals).await?;
        return Err(error);
    }

    if args.keeps_selected_context {
        cluster.update_context()?;
    } else {
        cluster.save_context()?;
        app.out.status(&format!("  {} context {name:?} saved and selected", paint(Style::Green, "✔")));
    }

    if app.out.is_machine() {
        let outcome = if is_new { "formed" } else { "restarted" };
        app.out.object("LocalCluster", &LocalOutput { name, outcome, nodes: &cluster.nodes })?;
    }
    drop(guard);
    if in_foreground {
        return stay(app, cluster, children, signals).await;
    }
    if args.keeps_selected_context {
        return Ok(Exit::Ok);
    }

    if args.detach {
        app.out.status(&format!("Running in the background; to stop: dcache cluster stop {name}"));
    } else {
        app.out.status("Running in the background, because the cluster's other nodes are already running.");
    }
    app.out.next("dcache set hello world        dcache top");
    Ok(Exit::Ok)
}

/// Returns the command that restarts the stopped nodes of the local cluster `name`. Returns `None` if all of its nodes
/// are running, or if there is no such local cluster.
pub fn start_again(name: &str) -> Option<String> {
    let cluster = LocalCluster::load(name).ok().flatten()?;
    let is_whole = cluster.nodes.iter().all(LocalCluster::is_running);
    (!is_whole).then(|| format!("dcache cluster start {name}"))
}

/// Records that `member` has left the selected cluster, if it is a stopped node of a local cluster. A stopped node
/// cannot record its own removal, so `cluster start` would otherwise bring it back as a new node.
pub fn record_removal(app: &App, member: &NodeStatus) {
    let Ok(LocalCluster { name, .. }) = manage::chosen(app, None) else { return };
    let update = || {
        let _guard = lock(&name)?;
        let mut cluster = manage::chosen(app, Some(&name))?;
        cluster.retire(|node| node.is(member));
        cluster.save()?;
        cluster.update_context()
    };

    if let Err(error) = update() {
        warn(app, &format!("cannot update the record of the local cluster {name}: {}", error.message));
    }
}

fn warn(app: &App, text: &str) {
    app.out.status(&format!("{} {text}", paint(Style::Yellow, "▲")));
}

/// Chooses the node names, ports and directories of a new cluster without writing anything.
fn plan(args: &ClusterInit, count: u16) -> Result<LocalCluster> {
    let name = args.name.clone();
    let partitions = args.partitions.unwrap_or_else(|| partitions_for(count.into()));
    if !partitions.is_power_of_two() || partitions > dcache_protocol::SLOTS {
        return Err(CliError::usage(format!("invalid number of partitions: {partitions}"))
            .why("it must be a power of two from 1 to 16384"));
    }
    if Profiles::load()?.contexts.contains_key(&name) {
        return Err(CliError::new(
            Exit::Conflict,
            format!("context {name:?} already exists and does not belong to a local cluster"),
        )
        .hint("choose another name: --name NAME")
        .hint(format!("or remove that context: dcache context remove {name}")));
    }
    let data_dir = match &args.data_dir {
        Some(dir) => std::path::absolute(expand_dir(dir.clone())?).context("cannot resolve the data directory")?,
        None => dcache_base::xdg::data_dir()
            .ok_or_else(|| {
                CliError::failed("cannot determine the default data directory").hint("specify one with --data-dir DIR")
            })?
            .join("dcache")
            .join("local")
            .join(&name),
    };

    let mut ports = PortAllocator::new(BTreeSet::new())?;
    let mut nodes = Vec::new();
    for number in 1..=count {
        nodes.push(LocalNode::new(&name, &data_dir, format!("n{number}"), ports.allocate()?)?);
    }

    Ok(LocalCluster {
        format: FORMAT,
        name,
        partitions,
        replicas: args.replicas.unwrap_or_else(default_replicas),
        failure_timeout: args.failure_timeout.unwrap_or_default(),
        memory: args.memory.clone().unwrap_or_else(|| MEMORY.into()),
        keeps_data: args.data_dir.is_some() || nodes.iter().any(|node| node.data_dir.exists()),
        data_dir,
        context_before: None,
        nodes,
        removed: Vec::new(),
        initial_count: None,
        is_known: false,
    })
}

/// Checks that a repeated `init` matches the existing cluster. Flags that were omitted are not compared.
fn check_same(cluster: &LocalCluster, args: &ClusterInit, count: u16) -> Result<()> {
    let mut differences = Vec::new();
    let nodes = cluster.nodes.len();
    if nodes != usize::from(count) && cluster.initial_count != Some(count.into()) {
        differences.push(format!("nodes: {nodes} -> {count}"));
    }
    if let Some(partitions) = args.partitions.filter(|partitions| *partitions != cluster.partitions) {
        differences.push(format!("partitions: {} -> {partitions}", cluster.partitions));
    }
    if let Some(replicas) = args.replicas.filter(|replicas| *replicas != cluster.replicas) {
        differences.push(format!("replicas: {} -> {replicas}", cluster.replicas));
    }
    if let Some(timeout) = args.failure_timeout.filter(|timeout| *timeout != cluster.failure_timeout) {
        differences.push(format!("failure-timeout: {} -> {timeout}", cluster.failure_timeout));
    }
    if let Some(memory) = args.memory.as_ref().filter(|memory| **memory != cluster.memory) {
        differences.push(format!("memory: {} -> {memory}", cluster.memory));
    }
    if let Some(dir) = &args.data_dir {
        let dir = std::path::absolute(expand_dir(dir.clone())?).context("cannot resolve the data directory")?;
        if dir != cluster.data_dir {
            differences.push(format!("data-dir: {} -> {}", cluster.data_dir.display(), dir.display()));
        }
    }
    if differences.is_empty() {
        return Ok(());
    }
    let name = &cluster.name;
    let mut error =
        CliError::new(Exit::Conflict, format!("local cluster {name:?} already exists with different settings"));
    if let Some(more @ 1..) = usize::from(count).checked_sub(nodes) {
        error = error.hint(format!("add nodes to it: dcache cluster add --local {more} --context {name}"));
    }

    Err(error
        .why(differences.join("; "))
        .hint(format!("start a second cluster with --name NAME, or remove this one: dcache cluster destroy {name}")))
}

fn print_plan(app: &App, args: &ClusterInit, cluster: &LocalCluster, missing: &[usize]) -> Result<Exit> {
    if app.out.is_machine() {
        app.out
            .object("LocalCluster", &LocalOutput { name: &cluster.name, outcome: "planned", nodes: &cluster.nodes })?;
    }
    for &index in missing {
        app.out.status(&format!("would start  {}", describe(&cluster.nodes[index])));
    }
    app.out.status("no changes made");
    Ok(if args.exit_code && !missing.is_empty() { Exit::Changes } else { Exit::Ok })
}

fn describe(node: &LocalNode) -> String {
    let Ports { gateway, cluster, control, .. } = node.ports;
    format!("{}  {}  gateway {gateway}  control {control}", node.name, local_address(cluster))
}

fn announce(app: &App, cluster: &LocalCluster, is_new: bool, missing: &[usize]) {
    let name = &cluster.name;
    let nodes = cluster.nodes.len();
    if is_new {
        let plural = if nodes == 1 { "" } else { "s" };
        app.out.status(&format!("Starting a local cluster {name:?} ({nodes} node{plural}, {} each)", cluster.memory));
        super::init::note_two_nodes(app, nodes);

        if let Some(expected) = expected_gateway()
            && let Some(first) = cluster.nodes.first()
            && first.ports.gateway != expected
        {
            // A user who is evaluating a Redis replacement often has Redis on this port, and could connect to it by
            // mistake.
            let holder = holder_of(expected).unwrap_or_else(|| "another process".into());
            let gateway = first.ports.gateway;
            app.out.status(&format!(
                "  port {expected} is in use by {holder}, so the gateway is on port {gateway}: \
                     redis-cli -p {gateway}"
            ));
        }
        return;
    }

    let gone: Vec<&str> = missing.iter().map(|&index| cluster.nodes[index].name.as_str()).collect();
    let what = if gone.len() == 1 { "is" } else { "are" };
    app.out.status(&format!("{} of {name:?} {what} not running; restarting with the existing data", gone.join(", ")));
}

async fn already_running(app: &App, cluster: &LocalCluster) -> Result<Exit> {
    for node in &cluster.nodes {
        if let Err(error) = control(app, node, cluster.failure_timeout.request())?.node().await {
            let pid = node.pid.unwrap_or_default();
            return Err(CliError::from(error)
                .hint(format!(
                    "node {} (process {pid}) is running but not responding; see {}",
                    node.name,
                    node.log.display()
                ))
                .hint(format!("stop all nodes: dcache cluster stop {}", cluster.name)));
        }
    }

    cluster.save_context()?;
    app.out.status(&format!("{} is already running; nothing to do", cluster.name));
    if app.out.is_machine() {
        let response = LocalOutput { name: &cluster.name, outcome: "alreadyRunning", nodes: &cluster.nodes };
        app.out.object("LocalCluster", &response)?;
    }
    Ok(Exit::Ok)
}

/// Returns a control API client for `node`. It logs in with the node's `admin.token`, so a user who can read the node's
/// files needs no password to restart the cluster.
fn control(app: &App, node: &LocalNode, timeout: Duration) -> Result<Control> {
    let control = app.control_at(&[local_address(node.ports.control)], timeout)?.scale_timeout(false);
    match secret::token_from_file(&node.data_dir.join("admin.token")) {
        Ok(token) => Ok(control.logged_in(Some(Login::Token(token)))),
        // The file does not exist while the node is still starting.
        Err(_) => Ok(control),
    }
}

/// Starts the nodes in `missing` and waits until every partition is served.
async fn start(
    app: &App,
    args: &ClusterInit,
    cluster: &mut LocalCluster,
    missing: &[usize],
    children: &mut BTreeMap<usize, Child>,
) -> Result<()> {
    let begun = Instant::now();
    let until = begun + args.wait_timeout(cluster.failure_timeout);
    launch(app, cluster, missing, children).await?;

    let mut identities = Vec::new();
    for index in 0..cluster.nodes.len() {
        identities.push(await_node(app, cluster, index, children, until).await?);
        if missing.contains(&index) {
            let sign = paint(Style::Green, "✔");
            let seconds = begun.elapsed().as_secs_f64();
            app.out.status(&format!("  {sign} {}   {seconds:.2} s", describe(&cluster.nodes[index])));
        }
    }

    // A node that lost its data rejoins the others automatically.
    let member = identities.iter().find(|identity| !identity.cluster_id.is_empty());
    let is_formed = member.is_some();
    match member {
        None => form(app, cluster, until).await?,
        // The nodes started from an earlier cluster's `--data-dir`, whose failure timeout still applies.
        Some(member) if member.failure_timeout != cluster.failure_timeout => {
            cluster.failure_timeout = member.failure_timeout;
            cluster.save()?;
            check_same(cluster, args, cluster.nodes.len() as u16)?;
        }
        Some(_) => {}
    }

    // Recovery may wait for a node whose files are unusable.
    let until = if is_formed && args.wait_timeout.is_none() { until + RECOVERY_DELAY } else { until };

    // Wait for replicas only in a new cluster, where they are empty. A restarted cluster may have a lot of data to
    // sync.
    let status = await_ready(app, cluster, until, !is_formed).await?;

    let sign = paint(Style::Green, "✔");
    let count = status.partitions;
    let in_sync = status.partitions_in_sync;
    let verb = if is_formed { "all nodes running" } else { "created" };
    let replicas = match cluster.replicas {
        0 => String::new(),
        _ if in_sync == count => ", all replicas in sync".into(),
        _ => format!(", {in_sync} fully replicated, the rest still syncing"),
    };
    let seconds = begun.elapsed().as_secs_f64();
    app.out.status(&format!("  {sign} {verb}, {count}/{count} partitions covered{replicas}   {seconds:.2} s"));
    Ok(())
}

async fn form(app: &App, cluster: &LocalCluster, until: Instant) -> Result<()> {
    let timeout = until.saturating_duration_since(Instant::now()).max(Duration::from_secs(1));
    let first = control(app, &cluster.nodes[0], timeout)?;
    first.init(&InitRequest { spec: cluster.spec(), dry_run: false, drop_keys: false }).await?;
    Ok(())
}

/// Waits until every partition is served. If `waits_for_replicas` is set, also waits up to [`REPLICA_SYNC_TIMEOUT`] for
/// the replicas. Returns the last status.
async fn await_ready(
    app: &App,
    cluster: &LocalCluster,
    until: Instant,
    waits_for_replicas: bool,
) -> Result<ClusterStatus> {
    let replicas_deadline =
        if waits_for_replicas { until.min(Instant::now() + REPLICA_SYNC_TIMEOUT) } else { Instant::now() };
    let spinner = WorkProgress::start(&app.out, "waiting until every partition is served", 0);
    let first = control(app, &cluster.nodes[0], cluster.failure_timeout.request())?;

    loop {
        let mut is_ready = true;
        for node in &cluster.nodes {
            is_ready &= matches!(control(app, node, Duration::from_secs(1))?.is_ready().await, Ok(true));
        }
        if is_ready
            && let Ok(status) = first.cluster().await
            && status.formed
            && status.nodes.iter().filter(|node| node.serves()).count() >= cluster.nodes.len()
            && status.partitions_served == status.partitions
            && (status.partitions_in_sync == status.partitions || Instant::now() >= replicas_deadline)
        {
            spinner.finish();
            return Ok(status);
        }

        if Instant::now() >= until {
            spinner.finish();
            return Err(CliError::new(
                Exit::Timeout,
                "the nodes started, but some partitions were still not served at the timeout",
            )
            .hint("check the nodes' logs")
            .hint("increase the timeout: --wait-timeout 2m"));
        }

        spinner.tick();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Rolls back a failed start. A new cluster is removed; in an existing cluster, only the nodes just started are
/// stopped.
async fn undo(cluster: &mut LocalCluster, is_new: bool, missing: &[usize], signals: &mut CliSignals) -> Result<()> {
    let started: Vec<LocalNode> = missing.iter().map(|&index| cluster.nodes[index].clone()).collect();
    stop(&started, StopMode::keeping_data(cluster.keeps_data || !is_new), signals).await;
    match (is_new, cluster.keeps_data) {
        (false, _) => Ok(()),
        // The directory may contain earlier data, so keep it.
        (true, true) => cluster.forget(),
        (true, false) => cluster.remove(),
    }
}

pub async fn destroy(app: &App, args: &ClusterDestroy) -> Result<Exit> {
    let name = args.name.as_str();
    if dcache_app::is_describing(app) {
        app.out.describe(&[], "LocalCluster", &["name", "outcome", "nodes"])?;
        return Ok(Exit::Ok);
    }

    let known = names();
    if !known.iter().any(|other| other == name) {
        let is_context = Profiles::load()?.contexts.contains_key(name);
        let error = CliError::no_such("local cluster", name, known.iter().map(String::as_str));
        return Err(match is_context {
            true => error
                .why("this context refers to a cluster that was not started by `cluster init --local`")
                .hint(format!("to remove only the context: dcache context remove {name}")),
            false => error,
        });
    }

    let _guard = lock(name)?;
    let Some(cluster) = LocalCluster::load(name)? else {
        return Err(CliError::no_such("local cluster", name, []));
    };

    let running = cluster.nodes.iter().filter(|node| LocalCluster::is_running(node)).count();
    let what = format!(
        "{running} of {} running, data in {}",
        counted(cluster.nodes.len(), "node"),
        cluster.data_dir.display()
    );
    if args.dry_run {
        app.out.status(&format!("would stop and remove {name}: {what}"));
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }

    let protected = Profiles::load()?.contexts.get(name).is_some_and(|context| context.protected);
    let target = Target { context: Some(name.into()), protected, source: "the command line", ..Target::default() };
    app.out.status(&format!("{name}: {what}"));
    app.confirm(&format!("Stop {name} and delete its data?"), Danger::Moderate, &target)?;

    let mut signals = CliSignals::listen()?;
    stop(&cluster.nodes, StopMode::Immediate, &mut signals).await;
    cluster.remove()?;

    app.out.status(&format!("{} {name} stopped, data deleted, context removed", paint(Style::Green, "✔")));
    if app.out.is_machine() {
        app.out.object("LocalCluster", &LocalOutput { name, outcome: "destroyed", nodes: &[] })?;
    }
    Ok(Exit::Ok)
}
