//! `dcache cluster init`: creates a cluster from the running nodes listed in a file.
//!
//! With `--local`, the command is handled by `local.rs` instead.

use super::{local, spec_files};
use crate::args::cluster::ClusterInit;
use dcache_app::auth::profile::{Context, Profiles, Target};
use dcache_app::auth::trust::{TrustFiles, is_https};
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::control::{ClusterSpec, ClusterSpecNode, Finding, InitOutcome, InitRequest, InitResult};
use dcache_protocol::text::counted;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

/// Maximum time to wait for the replicas of a new cluster to be in sync.
const REPLICA_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of nodes from the cluster file to probe for a control API.
const NODES_PROBED: usize = 8;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn init(app: &App, args: &ClusterInit) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "InitResult", &["outcome", "clusterId", "plan"])?;
        return Ok(Exit::Ok);
    }
    match (&args.file, args.local) {
        (Some(path), _) => from_file(app, args, path).await,
        (None, Some(count)) => local::init(app, args, count).await,
        (None, None) => Err(CliError::usage("specify either --local N or -f FILE")),
    }
}

const COLUMNS: &[Column] = &[
    Column::new("NODE", "node name"),
    Column::new("ZONE", "zone of the node"),
    Column::new("ADDRESS", "address for cluster-aware Redis clients"),
    Column::new("PARTITIONS", "number of partitions that the node will serve as primary").number(),
    Column::new("REPLICAS", "number of replicas that the node will hold").number(),
];

async fn from_file(app: &App, args: &ClusterInit, path: &Path) -> Result<Exit> {
    let mut spec = spec_files::load_cluster(path)?;
    spec.failure_timeout = args.failure_timeout.unwrap_or(spec.failure_timeout);
    let timeout = args.wait_timeout(spec.failure_timeout).max(app.global.timeout);
    let (control, target) = find_node(app, &spec, timeout).await?;
    let control = control.scale_timeout(false);

    let request = InitRequest { spec, dry_run: true, drop_keys: args.drop_keys };
    let planned = control.init(&request).await.map_err(|error| with_hint(error.into(), &request.spec))?;
    let name = clean(&request.spec.name);

    if planned.outcome == InitOutcome::AlreadyFormed {
        app.out.status(&format!(
            "{name} (id {}) is already initialized with this file; nothing to do",
            planned.cluster_id
        ));
        if app.out.is_machine() {
            app.out.object("InitResult", &planned)?;
        }
        if !args.dry_run {
            remember(app, &request.spec.name, &control, &target).await?;
        }
        return Ok(Exit::Ok);
    }

    show_plan(app, args, &request.spec, &planned)?;
    if args.dry_run {
        app.out.status("no changes made");
        return Ok(if args.exit_code { Exit::Changes } else { Exit::Ok });
    }

    let question = format!("Initialize {name} with this plan?");
    app.confirm(&question, Danger::Moderate, &target)?;

    let formed = control.init(&InitRequest { dry_run: false, ..request.clone() }).await?;
    app.out.status(&format!("  {} {name} created, id {}", paint(Style::Green, "✔"), formed.cluster_id));
    await_replicas(app, &control).await;

    if app.out.is_machine() {
        app.out.object("InitResult", &formed)?;
    }
    remember(app, &request.spec.name, &control, &target).await?;
    Ok(Exit::Ok)
}

fn show_plan(app: &App, args: &ClusterInit, spec: &ClusterSpec, planned: &InitResult) -> Result<()> {
    // The plan goes to stdout only with `--dry-run`. Otherwise it is part of the confirmation prompt, on stderr.
    if app.out.is_machine() {
        return if args.dry_run { app.out.object("InitResult", planned) } else { Ok(()) };
    }

    let mut table = Table::new(COLUMNS);
    for share in &planned.plan {
        let zone = if share.zone.is_empty() { "-".into() } else { clean(&share.zone) };
        table.row(vec![
            clean(&share.node),
            zone,
            clean(&share.address),
            share.partitions.to_string(),
            share.backups.to_string(),
        ]);
    }

    let name = clean(&spec.name);
    let partitions = spec.partitions;
    let nodes = match spec.nodes.len() {
        1 => "on 1 node".into(),
        count => format!("across {count} nodes"),
    };
    app.out.status(&format!("Plan for {name}: {} {nodes}", counted(partitions, "partition")));
    if !spec.failure_timeout.is_default() {
        app.out.status(&format!("failure-timeout: {}", spec.failure_timeout));
    }
    note_two_nodes(app, spec.nodes.len());

    match args.dry_run {
        true => app.out.table(&table),
        false => {
            app.out.status(app.out.table_text(&table)?.trim_end());
            Ok(())
        }
    }
}

/// Says that a cluster of two nodes has no quorum after one failure.
pub(super) fn note_two_nodes(app: &App, nodes: usize) {
    if nodes == 2 {
        app.out.status(&format!(
            "  {} a cluster of two nodes serves nothing while one is down, because the other has no quorum; three \
             nodes tolerate a failure",
            paint(Style::Yellow, "▲")
        ));
    }
}

/// Finds a node from the cluster file to send the request to.
///
/// An endpoint or context given by a flag or environment variable is used as is. Otherwise this tries the port just
/// below each node's peer port, which is the default control API port, and then the selected cluster's endpoints. It
/// accepts only a node that the file lists, so that an unrelated cluster is never modified.
async fn find_node(app: &App, spec: &ClusterSpec, timeout: Duration) -> Result<(Control, Target)> {
    let target = app.target()?;
    if matches!(target.source, "--endpoint" | "--context" | "DCACHE_ENDPOINTS" | "DCACHE_CONTEXT") {
        return Ok((app.control_at(&target.endpoints, timeout)?, target));
    }

    let beside = |node: &ClusterSpecNode| {
        let (host, port) = node.peers.rsplit_once(':')?;
        Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_sub(1)?))
    };
    let addresses: Vec<String> = spec.nodes.iter().filter_map(beside).take(NODES_PROBED).collect();
    for endpoint in addresses.iter().chain(&target.endpoints) {
        let quick = app.control_at(std::slice::from_ref(endpoint), Duration::from_secs(2).min(timeout))?;
        if let Ok(found) = quick.node().await
            && is_listed(spec, &found.addresses.peers).await
        {
            let endpoints = vec![endpoint.clone()];
            let target = Target { endpoints, context: None, protected: false, source: "the cluster file", ..target };
            return Ok((app.control_at(&target.endpoints, timeout)?, target));
        }
    }

    Err(CliError::new(Exit::Unreachable, format!("cannot reach any node of {}", clean(&spec.name)))
        .why(format!("none of its nodes responded at {}", addresses.join(", ")))
        .hint("start each node on an address that this machine can reach: dcache node start --bind ADDRESS")
        .hint("or pass the control API address of one of them: --endpoint HOST:PORT"))
}

/// Returns whether the cluster file lists the peer address `peers`, possibly under a different hostname.
async fn is_listed(spec: &ClusterSpec, peers: &str) -> bool {
    if spec.nodes.iter().any(|node| node.peers == peers) {
        return true;
    }
    let resolve = async |address: &str| -> Vec<SocketAddr> {
        let found = tokio::time::timeout(Duration::from_secs(1), tokio::net::lookup_host(address.to_string())).await;
        found.ok().and_then(std::result::Result::ok).into_iter().flatten().collect()
    };
    let own = resolve(peers).await;
    for node in spec.nodes.iter().filter(|node| node.peers.rsplit(':').next() == peers.rsplit(':').next()) {
        if resolve(&node.peers).await.iter().any(|address| own.contains(address)) {
            return true;
        }
    }
    false
}

fn with_hint(error: CliError, spec: &ClusterSpec) -> CliError {
    let is_wrong_node = error.exit == Exit::Unreachable || error.message.contains("not in the list");
    match spec.nodes.first() {
        Some(node) if is_wrong_node => error.hint(format!(
            "send the request to the first node in the file: set --endpoint to the control API address of {}",
            node.peers
        )),
        _ => error,
    }
}

/// Waits for the replicas to be in sync, so that a health check right after `init` passes. Until then, a node failure
/// could lose data. A timeout only prints a warning, because the cluster has already been created.
async fn await_replicas(app: &App, control: &Control) {
    let until = Instant::now() + REPLICA_SYNC_TIMEOUT;
    let lacks = |finding: &Finding| finding.check.starts_with("COPY-");
    while Instant::now() < until {
        match control.cluster().await {
            Ok(status) if status.formed && !status.findings.iter().any(lacks) => {
                app.out.status(&format!("  {} all replicas in sync", paint(Style::Green, "✔")));
                return;
            }
            // Retry on errors too.
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }

    app.out.status(&format!(
        "  {} replicas are still syncing; check with: dcache cluster status",
        paint(Style::Yellow, "▲")
    ));
}

/// Saves the cluster as a context, and reports which context is now selected.
async fn remember(app: &App, name: &str, control: &Control, target: &Target) -> Result<()> {
    let status = control.cluster().await?;
    let endpoints: Vec<String> = status.nodes.iter().map(|node| control.beside(&node.addresses.control)).collect();
    // The context lists advertised addresses, which can differ from the one that the caller logged in at.
    if control.whoami().await?.user.is_some() {
        app.target()?.logins.extend_saved(&endpoints)?;
    }

    let mut profiles = Profiles::load()?;
    let shown = clean(name);
    let is_ours = |endpoint: &String| endpoints.contains(endpoint) || target.endpoints == [endpoint.as_str()];
    let is_other = |known: &Context| !known.endpoints.iter().any(is_ours);
    if let Some(known) = profiles.contexts.get(name).filter(|known| is_other(known)) {
        let sign = paint(Style::Yellow, "▲");
        let addresses = clean(&known.endpoints.join(", "));
        app.out.status(&format!(
            "  {sign} no context saved: context {shown} already refers to another cluster ({addresses})"
        ));
        app.out.status(&format!("    save it under another name: dcache context add NAME {}", endpoints.join(" ")));
        return Ok(());
    }

    let is_new = !profiles.contexts.contains_key(name);
    let is_first = profiles.current.is_none();
    let context = profiles.contexts.entry(name.into()).or_default();
    *context = match endpoints.iter().any(|endpoint| is_https(endpoint)) {
        true => {
            let TrustFiles { cacert, cert, cert_key } = app.target()?.trust.in_full()?;
            Context { endpoints, cacert, cert, cert_key, ..context.clone() }
        }
        false => Context { endpoints, ..context.clone() },
    };

    // Do not change an existing selection, because the user's next commands may be intended for that cluster.
    let selected = profiles.current.get_or_insert_with(|| name.into()).clone();
    profiles.save()?;

    let sign = paint(Style::Green, "✔");
    match (selected == name, is_new || is_first) {
        (true, true) => app.out.status(&format!("  {sign} context {shown} saved and selected")),
        (true, false) => {}
        (false, _) => app.out.status(&format!(
            "  {sign} context {shown} saved; {} is still selected; to switch: dcache context use {shown}",
            clean(&selected)
        )),
    }
    app.out.next("dcache cluster status");
    Ok(())
}
