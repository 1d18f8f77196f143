//! The on-disk record of a local cluster: its nodes, with their process ids, ports and directories.
//!
//! The record is written before any node starts.

use crate::local::ports::{Ports, local_address};
use crate::local::process;
use anyhow::Context as _;
use clap_complete::engine::CompletionCandidate;
use dcache_app::auth::profile::{self, Profiles};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_base::new_file::write_private;
use dcache_node::config::data_dir::Identity;
use dcache_protocol::FailureTimeout;
use dcache_protocol::control::{ClusterSpec, ClusterSpecNode, NodeStatus, default_replicas, rebuild_after_default};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// Maximum number of nodes in a local cluster.
pub const NODES_MAX: u16 = 64;

/// Version of the `cluster.json` format.
pub const FORMAT: u32 = 1;

/// The contents of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalCluster {
    pub format: u32,
    pub name: String,
    pub partitions: u16,
    #[serde(rename = "copies", default = "default_replicas")]
    pub replicas: u8,
    #[serde(default, rename = "failureTimeoutMs", skip_serializing_if = "FailureTimeout::is_default")]
    pub failure_timeout: FailureTimeout,
    pub memory: String,
    pub data_dir: PathBuf,
    /// Whether the data is kept when a foreground cluster stops.
    pub keeps_data: bool,
    /// The context that was selected before this cluster was created.
    #[serde(default)]
    pub context_before: Option<String>,
    pub nodes: Vec<LocalNode>,
    /// Nodes that have left the cluster. They are never started again, and their files are deleted with the cluster's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<LocalNode>,
    /// The number of nodes that the cluster was created with, if nodes have been added or removed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_count: Option<usize>,
    /// Whether the cluster has been started before. If so, nodes start with `--join`, so that one that lost its data
    /// rejoins the others instead of running on its own.
    #[serde(skip)]
    pub is_known: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalNode {
    pub name: String,
    pub pid: Option<u32>,
    pub ports: Ports,
    pub data_dir: PathBuf,
    pub log: PathBuf,
}

impl LocalNode {
    /// Returns a node of `cluster` that has not been started, with its data in a subdirectory of `data_dir`.
    pub fn new(cluster: &str, data_dir: &Path, name: String, ports: Ports) -> Result<LocalNode> {
        let log = LocalCluster::dir(cluster)?.join(format!("{name}.log"));
        Ok(LocalNode { data_dir: data_dir.join(&name), name, pid: None, ports, log })
    }

    /// Returns whether `member` is this node.
    pub fn is(&self, member: &NodeStatus) -> bool {
        member.name == self.name && member.addresses.peers == local_address(self.ports.peers)
    }

    /// Returns the path of the node's join token, which exists while it joins a cluster with mutual TLS.
    pub fn join_token_file(&self) -> PathBuf {
        self.log.with_extension("token")
    }
}

pub fn root() -> Result<PathBuf> {
    Ok(profile::state_dir()?.join("local"))
}

/// Returns the names of this user's local clusters, or an empty list if the state directory cannot be read.
pub fn names() -> Vec<String> {
    let Ok(entries) = root().and_then(|root| fs::read_dir(root).map_err(|e| CliError::failed(e.to_string()))) else {
        return Vec::new();
    };
    let mut names: Vec<String> = entries
        .flatten()
        .filter(|entry| entry.path().join("cluster.json").exists())
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    names.sort_unstable();
    names
}

impl LocalCluster {
    pub fn dir(name: &str) -> Result<PathBuf> {
        Ok(root()?.join(name))
    }

    pub fn load(name: &str) -> Result<Option<LocalCluster>> {
        let path = LocalCluster::dir(name)?.join("cluster.json");
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(CliError::failed(format!("cannot read {}", path.display())).why(error)),
        };
        let damaged = |why: String| {
            CliError::failed(format!("cannot load {}", path.display()))
                .why(why)
                .hint("stop the nodes manually and remove the file's directory")
        };
        let mut cluster: LocalCluster = serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
        if cluster.format != FORMAT {
            return Err(damaged(format!(
                "the file has format {}, but this version supports format {FORMAT}",
                cluster.format
            )));
        }

        // A removal can finish while no command is watching, so only the node's own files show it.
        cluster.retire(|node| Identity::is_removed(&node.data_dir));
        Ok(Some(LocalCluster { is_known: true, ..cluster }))
    }

    /// Appends a node and returns its index.
    pub fn push(&mut self, node: LocalNode) -> usize {
        self.initial_count.get_or_insert(self.nodes.len());
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Moves the stopped nodes that match `has_left` to the removed nodes. At least one node always remains.
    pub fn retire(&mut self, has_left: impl Fn(&LocalNode) -> bool) {
        while self.nodes.len() > 1
            && let Some(index) = self.nodes.iter().position(|node| !LocalCluster::is_running(node) && has_left(node))
        {
            self.initial_count.get_or_insert(self.nodes.len());
            self.removed.push(self.nodes.remove(index));
        }
    }

    /// Returns the ports of all nodes, including stopped ones.
    pub fn ports(&self) -> BTreeSet<u16> {
        self.nodes.iter().flat_map(|node| node.ports.all()).collect()
    }

    /// Returns the control API addresses of all nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| local_address(node.ports.control)).collect()
    }

    pub fn save(&self) -> Result<()> {
        let path = LocalCluster::dir(&self.name)?.join("cluster.json");
        let bytes = serde_json::to_vec_pretty(self).context("cannot serialize the local cluster's record")?;
        write_private(&path, &bytes).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(())
    }

    pub fn is_running(node: &LocalNode) -> bool {
        node.pid.is_some_and(|pid| process::is_node(pid, &node.data_dir))
    }

    pub fn spec(&self) -> ClusterSpec {
        let node = |node: &LocalNode| ClusterSpecNode {
            peers: local_address(node.ports.peers),
            name: Some(node.name.clone()),
            weight: None,
            zone: None,
        };
        ClusterSpec {
            name: self.name.clone(),
            partitions: self.partitions,
            replicas: self.replicas,
            rebuild_after_ms: rebuild_after_default(),
            failure_timeout: self.failure_timeout,
            auto_rebalance: false,
            nodes: self.nodes.iter().map(node).collect(),
            namespaces: Vec::new(),
        }
    }

    /// Removes all of the cluster's files, including the nodes' data, and its context.
    pub fn remove(&self) -> Result<()> {
        for node in self.nodes.iter().chain(&self.removed) {
            remove_dir(&node.data_dir)?;
        }
        // This fails if the directory is not empty, which preserves unrelated files in a user-supplied directory.
        let _ = fs::remove_dir(&self.data_dir);
        self.forget()
    }

    /// Removes the cluster's record, logs and context, but keeps the nodes' data.
    pub fn forget(&self) -> Result<()> {
        self.forget_context()?;
        remove_dir(&LocalCluster::dir(&self.name)?)
    }

    pub fn forget_context(&self) -> Result<()> {
        let mut profiles = Profiles::load()?;
        if profiles.contexts.remove(&self.name).is_none() {
            return Ok(());
        }
        if profiles.current.as_ref() == Some(&self.name) {
            profiles.current = self.context_before.clone().filter(|name| profiles.contexts.contains_key(name));
        }
        profiles.save()
    }

    /// Saves the nodes' addresses in the cluster's context, without selecting it.
    pub fn update_context(&self) -> Result<()> {
        let mut profiles = Profiles::load()?;
        profiles.contexts.entry(self.name.clone()).or_default().endpoints = self.endpoints();
        profiles.save()
    }

    /// Saves and selects the cluster's context.
    pub fn save_context(&self) -> Result<()> {
        self.update_context()?;

        let mut profiles = Profiles::load()?;
        profiles.current = Some(self.name.clone());
        profiles.save()
    }
}

pub fn remove_dir(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(CliError::failed(format!("cannot remove {}", dir.display())).why(error))
        }
        _ => Ok(()),
    }
}

/// Locks the cluster `name` against a concurrent `init` or `destroy` until the returned file is dropped.
pub fn lock(name: &str) -> Result<File> {
    let path = root()?.join(format!("{name}.lock"));
    let failed = |error: std::io::Error| CliError::failed(format!("cannot open {}", path.display())).why(error);
    fs::create_dir_all(root()?).map_err(failed)?;
    let file = File::options().write(true).create(true).truncate(false).open(&path).map_err(failed)?;
    file.try_lock().map_err(|_| {
        CliError::new(
            Exit::Conflict,
            format!("another dcache process is starting or stopping the local cluster {name:?}"),
        )
        .hint("wait for it to finish, then try again")
    })?;
    Ok(file)
}

/// Returns the names of the local clusters for shell completion.
pub fn candidates() -> Vec<CompletionCandidate> {
    names().into_iter().map(CompletionCandidate::new).collect()
}

/// Returns node names for shell completion, from the local cluster that the line names or selects. Reads only the
/// record, so it also works while the cluster is stopped.
pub fn node_candidates() -> Vec<CompletionCandidate> {
    // clap does not pass the line to a completer. It is in the process arguments.
    let named = names().into_iter().find(|name| {
        let mut words = std::env::args_os().skip_while(|word| word != "start" && word != "stop");
        words.any(|word| word == name.as_str())
    });

    let name = named.or_else(dcache_app::candidates::selected_context);
    let cluster = name.and_then(|name| LocalCluster::load(&name).ok().flatten());
    let nodes = cluster.map(|cluster| cluster.nodes).unwrap_or_default();
    nodes.into_iter().map(|node| CompletionCandidate::new(node.name)).collect()
}

/// Returns the names of the local clusters and of the selected cluster's nodes for shell completion.
pub fn cluster_and_node_candidates() -> Vec<CompletionCandidate> {
    candidates().into_iter().chain(node_candidates()).collect()
}
