//! Starts the processes of local nodes, and moves a node to other ports if its own are taken.

use super::stay::last_lines;
use super::{POLL_INTERVAL, control, warn};
use crate::local::ports::{PortAllocator, Ports, local_address};
use crate::local::record::{LocalCluster, LocalNode};
use anyhow::Context as _;
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::WorkProgress;
use dcache_protocol::control::NodeIdentity;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Maximum number of attempts to start a node if other processes keep taking its ports first.
const PORT_TRIES: usize = 5;

/// Number of free port sets that a retry chooses from, by process id. If every retry took the lowest free set, two
/// concurrent `init` commands would collide again.
const PORT_SPREAD: u32 = 16;

/// Spawns the nodes at `indexes` and records their process ids. A node whose ports are taken gets new ones.
pub(super) async fn launch(
    app: &App,
    cluster: &mut LocalCluster,
    indexes: &[usize],
    children: &mut BTreeMap<usize, Child>,
) -> Result<()> {
    for &index in indexes {
        await_free(&cluster.nodes[index]).await;
        replace_ports_in_use(app, cluster, index)?;

        children.insert(index, spawn(cluster, index)?);
        cluster.save()?;
    }

    Ok(())
}

/// Waits until a node responds. If it exited because another process took its ports, restarts it on different ports.
pub(super) async fn await_node(
    app: &App,
    cluster: &mut LocalCluster,
    index: usize,
    children: &mut BTreeMap<usize, Child>,
    until: Instant,
) -> Result<NodeIdentity> {
    let spinner = WorkProgress::start(&app.out, &format!("waiting for {}", cluster.nodes[index].name), 0);
    let mut tries = 1;

    let result = loop {
        let node = &cluster.nodes[index];
        let response = control(app, node, Duration::from_secs(1))?.node().await;
        if let Ok(identity) = response
            && Some(identity.pid) == node.pid
        {
            break Ok(identity);
        }

        if let Some(child) = children.get_mut(&index)
            && let Some(status) = child.try_wait().context("cannot check the status of a node process")?
        {
            let log = last_lines(&node.log, 8);
            if tries < PORT_TRIES && lost_a_port(&log) {
                tries += 1;
                move_ports(cluster, index, child.id() % PORT_SPREAD)?;
                children.insert(index, spawn(cluster, index)?);
                cluster.save()?;
                continue;
            }

            break Err(CliError::failed(format!("node {} exited during startup ({status})", node.name))
                .why(format!("\n{log}"))
                .hint(format!("see its log: {}", node.log.display())));
        }

        if Instant::now() >= until {
            break Err(CliError::new(Exit::Timeout, format!("node {} did not respond in time", node.name))
                .why(format!("\n{}", last_lines(&node.log, 8)))
                .hint("increase the timeout: --wait-timeout 2m"));
        }

        spinner.tick();
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    spinner.finish();
    result
}

/// Waits up to a second for the node's ports to be released. A process that was just killed holds them briefly.
async fn await_free(node: &LocalNode) {
    let until = Instant::now() + Duration::from_secs(1);
    while node.pid.is_some() && !node.ports.are_free() && Instant::now() < until {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Moves a node off the ports that another process has taken. If that is only the gateway port, the node keeps the
/// others, which running clients of the control API still use.
fn replace_ports_in_use(app: &App, cluster: &mut LocalCluster, index: usize) -> Result<()> {
    let before = cluster.nodes[index].ports;
    let in_use = before.in_use();
    let Some(first) = in_use.first() else { return Ok(()) };

    if in_use == [before.gateway] {
        cluster.nodes[index].ports.gateway = PortAllocator::new(cluster.ports())?.allocate_gateway()?;
    } else {
        move_ports(cluster, index, 0)?;
    }

    let LocalNode { name, ports, .. } = &cluster.nodes[index];
    let mut message = format!("port {first} is in use, so the gateway of {name} is now on port {}", ports.gateway);
    if ports.control != before.control {
        message += &format!(", its cluster port is {}, and its control API port is {}", ports.cluster, ports.control);
    }

    warn(app, &message);
    Ok(())
}

/// Assigns new ports to a node, skipping the first `skipped` free sets. The node reports them to the cluster itself.
fn move_ports(cluster: &mut LocalCluster, index: usize, skipped: u32) -> Result<()> {
    let mut ports = PortAllocator::new(cluster.ports())?;
    for _ in 0..=skipped {
        cluster.nodes[index].ports = ports.allocate()?;
    }
    Ok(())
}

/// Returns whether a node exited because one of its ports was in use. This checks the log rather than the ports,
/// because the process that held the port may have exited since.
fn lost_a_port(log: &str) -> bool {
    log.lines()
        .rfind(|line| line.trim_start().starts_with("error:"))
        .is_some_and(|line| line.ends_with("address in use"))
}

fn spawn(cluster: &mut LocalCluster, index: usize) -> Result<Child> {
    let memory = cluster.memory.clone();
    let others = cluster.nodes.iter().enumerate().filter(|(other, _)| cluster.is_known && *other != index);
    let others: Vec<String> = others.map(|(_, node)| local_address(node.ports.peers)).collect();
    let node = &mut cluster.nodes[index];

    let program = std::env::current_exe().context("cannot find the dcache executable")?;
    let open_log = || -> std::io::Result<File> {
        fs::create_dir_all(node.log.parent().unwrap_or(Path::new(".")))?;
        File::options().append(true).create(true).mode(0o600).open(&node.log)
    };
    let log = open_log().with_context(|| format!("cannot open {}", node.log.display()))?;

    let mut command = Command::new(program);
    command.args(["node", "start", "--name", &node.name, "--memory", &memory, "--log-format", "text"]);
    command.arg("--data-dir").arg(&node.data_dir);
    let Ports { gateway, cluster, control, peers } = node.ports;
    for (flag, port) in [("--gateway", gateway), ("--listen", cluster), ("--control", control), ("--peers", peers)] {
        command.args([flag, &local_address(port)]);
    }

    for address in &others {
        command.args(["--join", address]);
    }
    if node.join_token_file().exists() {
        command.arg("--join-token-file").arg(node.join_token_file());
    }

    // Environment variables intended for this command must not configure the nodes.
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("DCACHE_") && variable != "DCACHE_LOG" {
            command.env_remove(variable);
        }
    }

    // Use a separate process group, so that Ctrl-C reaches only this process, which then stops the nodes gracefully.
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    let child = command.spawn().with_context(|| format!("cannot start node {}", node.name))?;
    node.pid = Some(child.id());
    Ok(child)
}
