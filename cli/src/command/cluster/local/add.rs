//! `dcache cluster add --local`: starts more nodes for a local cluster, and moves partitions to them.
//!
//! Nodes are recorded, started and joined one at a time. If the command fails or is interrupted, a node that has not
//! joined is stopped and deleted. A node that has joined keeps running, because it may already be a voter. It is in the
//! record, so `cluster stop` and `cluster destroy` find it.

use super::launch::{await_node, launch};
use super::stay::{StopMode, last_lines, stop};
use super::{LocalOutput, POLL_INTERVAL, describe, manage, start_again, warn};
use crate::args::operation::StartFlags;
use crate::command::cluster::operation::{self, Confirmation};
use crate::command::cluster::plan;
use crate::local::ports::PortAllocator;
use crate::local::record::{LocalCluster, LocalNode, NODES_MAX, lock, remove_dir};
use anyhow::Context as _;
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, paint};
use dcache_app::signals::CliSignals;
use dcache_base::new_file::write_private;
use dcache_client::Control;
use dcache_protocol::control::ClusterStatus;
use dcache_protocol::operation::{OperationKind, Pace, Plan, PlanRequest, StartRequest};
use dcache_protocol::text::counted;
use dcache_protocol::tls::{JoinTokenRequest, TlsMode};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Validity period of the single-use token that admits a node to a cluster with mutual TLS.
const JOIN_TOKEN_TTL: Duration = Duration::from_secs(600);

/// Adds `count` new nodes to the selected local cluster.
pub async fn add(app: &App, count: u16, flags: &StartFlags) -> Result<Exit> {
    let Some(name) = app.target()?.context else {
        return Err(CliError::usage("no local cluster is selected")
            .hint("select one with --context NAME; to list them: dcache cluster list")
            .hint("or create one: dcache cluster init --local"));
    };
    manage::chosen(app, Some(&name))?;
    let guard = lock(&name)?;
    let mut cluster = manage::chosen(app, Some(&name))?;

    let control = app.control()?;
    let status = control.cluster().await?;
    check_can_grow(&cluster, &status, count)?;
    if let Some(running) = operation::in_progress(&control).await? {
        return Err(operation::in_progress_error(&running));
    }

    let nodes = plan_nodes(&cluster, &status, count)?;
    if status.nodes.iter().any(|member| !member.zone.is_empty()) {
        warn(app, "new nodes have no zone; assign one afterwards: dcache cluster zone NODE ZONE");
    }
    if status.nodes.len() + nodes.len() == 2 {
        warn(app, "a cluster of two loses its quorum if either node stops; failover needs three");
    }
    if let Some(command) = start_again(&name) {
        warn(app, &format!("moves to and from stopped nodes will wait; to start those nodes: {command}"));
    }

    if flags.dry_run {
        return print_plan(app, &cluster, &nodes);
    }

    let what = counted(nodes.len(), "node");
    app.confirm_if_protected(&format!("Add {what} to {name}?"))?;
    app.out.status(&format!("Adding {what} to the local cluster {name:?} ({} each)", cluster.memory));

    let first_new = cluster.nodes.len();
    let needs_token = status.links.mode != TlsMode::Off;
    let default_timeout = cluster.failure_timeout.bootstrap() * 2;
    let timeout = flags.wait.watch.wait_timeout.unwrap_or(default_timeout);
    let mut signals = CliSignals::listen()?;
    for node in nodes {
        let index = cluster.push(node);
        let outcome = tokio::select! {
            joined = join(app, &control, &mut cluster, index, needs_token, timeout) => joined.map(|()| Exit::Ok),
            exit = signals.next() => Ok(exit),
        };

        if !matches!(outcome, Ok(Exit::Ok)) {
            roll_back(&control, &mut cluster, index, &mut signals).await?;
            report_unfinished(app, &cluster.nodes[first_new..]);
            return outcome;
        }
    }

    // Other commands may stop and start nodes while partitions move.
    drop(guard);

    let names: Vec<String> = cluster.nodes[first_new..].iter().map(|node| node.name.clone()).collect();
    let retry = format!("the new nodes have joined; to finish: dcache cluster add {}", names.join(" "));
    assign_partitions(app, &control, names, flags).await.map_err(|error| error.hint(retry))
}

fn check_can_grow(cluster: &LocalCluster, status: &ClusterStatus, count: u16) -> Result<()> {
    let name = &cluster.name;

    // Another cluster may have taken the ports of a stopped one.
    if status.name != *name || !cluster.nodes.iter().any(LocalCluster::is_running) {
        return Err(CliError::new(Exit::Conflict, format!("another cluster responds at the addresses of {name}"))
            .hint(format!("start the stopped nodes: dcache cluster start {name}")));
    }

    let total = status.nodes.len() + usize::from(count);
    if total > usize::from(NODES_MAX) {
        return Err(CliError::usage(format!("{name} would have {total} nodes, but the limit is {NODES_MAX}"))
            .why(format!("a local cluster has at most {NODES_MAX} nodes")));
    }

    if !status.quorum || manage::quorum_loss(cluster, status, &[]).is_some() {
        return Err(CliError::new(Exit::Conflict, format!("no node can join {name}, because it has no quorum"))
            .hint(format!("start the stopped nodes: dcache cluster start {name}")));
    }

    Ok(())
}

/// Chooses unused names, directories and ports for `count` nodes without writing anything.
fn plan_nodes(cluster: &LocalCluster, status: &ClusterStatus, count: u16) -> Result<Vec<LocalNode>> {
    let is_unused = |name: &String| {
        let is_recorded = cluster.nodes.iter().chain(&cluster.removed).any(|node| node.name == *name);
        let is_member = status.nodes.iter().any(|member| member.name == *name);
        !is_recorded && !is_member && !cluster.data_dir.join(name).exists()
    };
    let names = (1u32..).map(|number| format!("n{number}")).filter(is_unused);

    let mut ports = PortAllocator::new(cluster.ports())?;
    let mut nodes = Vec::new();
    for name in names.take(count.into()) {
        nodes.push(LocalNode::new(&cluster.name, &cluster.data_dir, name, ports.allocate()?)?);
    }

    Ok(nodes)
}

fn print_plan(app: &App, cluster: &LocalCluster, nodes: &[LocalNode]) -> Result<Exit> {
    if app.out.is_machine() {
        let nodes = [&cluster.nodes, nodes].concat();
        app.out.object("LocalCluster", &LocalOutput { name: &cluster.name, outcome: "planned", nodes: &nodes })?;
    }

    for node in nodes {
        app.out.status(&format!("would start  {}", describe(node)));
    }
    app.out.status("would move an equal share of the partitions to each new node");
    app.out.status("no changes made");

    Ok(Exit::Ok)
}

/// Starts the node at `index`, and waits until it is a member of the cluster.
async fn join(
    app: &App,
    control: &Control,
    cluster: &mut LocalCluster,
    index: usize,
    needs_token: bool,
    timeout: Duration,
) -> Result<()> {
    let begun = Instant::now();
    let until = begun + timeout;

    let token_file = cluster.nodes[index].join_token_file();
    if needs_token {
        let request = JoinTokenRequest { lasts_ms: JOIN_TOKEN_TTL.as_millis() as u64, uses: 1 };
        let token = control.create_join_token(request).await?.token;
        write_private(&token_file, token.as_bytes()).context("cannot save the join token")?;
    }

    let mut children = BTreeMap::new();
    launch(app, cluster, &[index], &mut children).await?;
    await_node(app, cluster, index, &mut children, until).await?;

    let node = &cluster.nodes[index];
    await_membership(app, control, node, until).await?;
    if needs_token {
        std::fs::remove_file(&token_file).context("cannot remove the used join token")?;
    }

    app.target()?.logins.extend_saved(&cluster.endpoints())?;
    cluster.update_context()?;

    let seconds = begun.elapsed().as_secs_f64();
    app.out.status(&format!("  {} {}   {seconds:.2} s", paint(Style::Green, "✔"), describe(node)));
    Ok(())
}

async fn await_membership(app: &App, control: &Control, node: &LocalNode, until: Instant) -> Result<()> {
    let own_control = super::control(app, node, Duration::from_secs(1))?;

    while LocalCluster::is_running(node) && Instant::now() < until {
        if matches!(own_control.is_ready().await, Ok(true))
            && let Ok(status) = control.cluster().await
            && status.nodes.iter().any(|member| node.is(member) && member.serves())
        {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    Err(CliError::failed(format!("node {} did not join the cluster", node.name))
        .why(format!("\n{}", last_lines(&node.log, 8)))
        .hint(format!("see its log: {}", node.log.display())))
}

/// Stops and deletes the node at `index`, unless it may have joined the cluster. Its log is kept.
async fn roll_back(
    control: &Control,
    cluster: &mut LocalCluster,
    index: usize,
    signals: &mut CliSignals,
) -> Result<()> {
    let node = cluster.nodes[index].clone();
    let is_member = async || {
        let status = control.cluster().await.ok()?;
        Some(status.nodes.iter().any(|member| node.is(member)))
    };

    if is_member().await != Some(true) {
        stop(std::slice::from_ref(&node), StopMode::Kill, signals).await;

        // Check again, because the node may have joined just before it was killed.
        if node.pid.is_none() || is_member().await == Some(false) {
            cluster.nodes.remove(index);
            remove_dir(&node.data_dir)?;
            // The file exists only in a cluster with mutual TLS.
            let _ = std::fs::remove_file(node.join_token_file());
        }
    }

    cluster.save()?;
    cluster.update_context()
}

/// Explains how to continue with the new nodes that remain after a failure.
fn report_unfinished(app: &App, nodes: &[LocalNode]) {
    if nodes.is_empty() {
        app.out.status("no node was added");
    }

    for node in nodes {
        let name = &node.name;
        if LocalCluster::is_running(node) {
            app.out.status(&format!("{name} has joined but holds no partitions; to finish: dcache cluster add {name}"));
        } else {
            app.out.status(&format!("{name} is stopped; to finish: dcache cluster start, then dcache cluster add"));
        }
    }
}

async fn assign_partitions(app: &App, control: &Control, nodes: Vec<String>, flags: &StartFlags) -> Result<Exit> {
    let wanted = PlanRequest { nodes, ..PlanRequest::of(OperationKind::Add) };
    let pace = flags.pace.on(Pace::default());
    let force = flags.force.iter().map(|check| check.name().to_string()).collect();
    let request = StartRequest { plan: control.plan(&wanted).await?, pace, force };

    // A protected context was confirmed before the nodes started.
    let show = |made: &Plan| {
        for line in plan::nodes_lines(made, &pace, "Plan:") {
            app.out.status(&line);
        }
        Ok(())
    };

    operation::start(app, control, request, &flags.wait, Confirmation::new(wanted, &show)).await
}
