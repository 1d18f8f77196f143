//! The node's identity: its data directory, its id, and the lock that keeps a second process out of the directory.
//!
//! `node.json` holds the random [`NodeId`] and the information needed to find the cluster again. Ids are never reused,
//! so a wiped directory becomes a different node. The Raft files are in the `raft/` subdirectory, and are written by
//! `node/raft`.

mod replace;

pub(crate) use replace::{replace_file, reserve_space};

use dcache_base::disk::{Disk, LocalDisk};
use dcache_base::error::ConfigError;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::metadata::users::Users;
use dcache_node_io::sys::process::random_u64;
use dcache_protocol::level::level_first;
use dcache_protocol::{
    Addresses, FailureTimeout, Incarnation, LEVEL, LEVEL_OLDEST, NamespaceSpec, NodeId, NodeRecord, VERSION,
};
use dcache_storage::directory::Owners;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// An open, locked data directory.
#[derive(Debug)]
pub struct Identity {
    /// Path of the data directory.
    pub dir: PathBuf,
    /// Random id of this process, generated at each start.
    pub incarnation: Incarnation,
    /// The contents of `node.json`. Call [`Identity::save`] to persist changes.
    pub state: IdentityFile,
    _lock: File,
}

/// The contents of `node.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IdentityFile {
    /// Version of the file format.
    pub format: u32,
    /// The node's permanent id.
    pub id: NodeId,
    /// The cluster that this node belongs to, or `None` if it is standalone.
    #[serde(default)]
    pub cluster: Option<KnownMembership>,
    /// The metadata of a standalone node, preserved across restarts.
    #[serde(default)]
    pub standalone: Option<Metadata>,
    /// The initial users of a standalone node. They apply until its first metadata change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<Users>,
    /// The configured users that were last applied, or `None` if an earlier release wrote the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied_users: Option<AppliedUsers>,
    /// Whether the cluster required a login when this member last knew its users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needs_login: Option<bool>,
    /// Last known addresses of the other nodes, used as hints at the next start.
    #[serde(default)]
    pub known: BTreeMap<NodeId, Addresses>,
    /// Whether the node was removed from its cluster. If so, its id can never be used again.
    #[serde(default)]
    pub is_removed: bool,
    /// The protocol level that a build needs to open the directory: the highest that this node has seen in its cluster,
    /// and at least [`LEVEL_OLDEST`] once this build has opened it.
    #[serde(default = "level_first")]
    pub level: u16,
    /// The last process of release 0.3.0 or earlier that opened the directory. Its files may be complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<Incarnation>,
}

/// A record of the users in a node's configuration. See `cluster/configured_users.rs`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppliedUsers {
    /// The cluster that they were applied to, or `None` for the node alone.
    pub cluster: Option<NodeId>,
    /// The SHA-256 hash of each user's rules, by user name.
    pub digests: BTreeMap<String, String>,
}

/// The cluster details that a member needs before it opens its metadata log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KnownMembership {
    /// Id of the cluster.
    pub cluster_id: NodeId,
    /// Name of the cluster.
    pub cluster_name: String,
    /// The cluster's failure timeout, which is needed to open the log.
    #[serde(default, rename = "failureTimeoutMs", skip_serializing_if = "FailureTimeout::is_default")]
    pub failure_timeout: FailureTimeout,
}

const FORMAT: u32 = 1;

impl IdentityFile {
    /// Returns the metadata with which the process `me` starts as a standalone node.
    pub fn standalone_metadata(&self, me: &NodeRecord) -> Metadata {
        let fresh = Metadata::standalone(me.clone());
        match &self.standalone {
            // This process serves every partition, regardless of the previous process's partition table.
            Some(before) => Metadata {
                level: fresh.level,
                partitions: fresh.partitions,
                nodes: fresh.nodes,
                table: fresh.table,
                ..before.clone()
            },
            None => {
                let default = NamespaceSpec::initial();
                let namespaces = BTreeMap::from([(default.name.clone(), default)]);
                Metadata { users: self.users.clone().unwrap_or_default(), namespaces, ..fresh }
            }
        }
    }

    /// Returns the users that the node has, or had, outside a cluster.
    pub fn own_users(&self) -> Users {
        let stored = self.standalone.as_ref().map(|metadata| &metadata.users);
        stored.or(self.users.as_ref()).cloned().unwrap_or_default()
    }

    /// Replaces the metadata of a standalone node, and returns the previous one.
    pub fn set_standalone(&mut self, metadata: Metadata) -> Option<Metadata> {
        // An older release would misread the files that newer settings have left, even after those are turned off.
        self.level = metadata.namespaces.values().map(NamespaceSpec::level).fold(self.level, u16::max);

        self.standalone.replace(metadata)
    }

    /// Writes `node.json` in `dir` atomically: a crash leaves either the old file or the new one.
    pub fn write_to(&self, dir: &Path) -> std::io::Result<()> {
        replace_file(dir, "node.json", &serde_json::to_vec_pretty(self)?)
    }
}

/// The entries of the data directory that belong to one node id. `node.json` is last, so that an interrupted
/// [`Identity::retire`] is completed at the next start.
const NODE_FILES: [&str; 8] =
    ["raft", "store", "tls", "marks.log", "empty.json", "unserved.json", "keys.json", "node.json"];

impl Identity {
    /// Reads `node.json` without locking the directory, which a running node may be using. Returns `None` if the file
    /// does not exist.
    pub fn peek(dir: &Path) -> Result<Option<IdentityFile>, ConfigError> {
        let path = dir.join("node.json");
        match fs::read(&path) {
            Ok(bytes) => read_state(&path, &bytes).map(Some),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(ConfigError::failed(format!("cannot read {}", path.display())).why(error.to_string())),
        }
    }

    /// Returns `true` if `dir` belongs to a node that was removed from its cluster.
    pub fn is_removed(dir: &Path) -> bool {
        removed_id(dir).is_some()
    }

    /// Moves the files of a removed node into a subdirectory, so that a new node can use `dir`. Returns that
    /// subdirectory, or `None` if `dir` does not belong to a removed node.
    pub fn retire(dir: &Path) -> Result<Option<PathBuf>, ConfigError> {
        let Some(id) = removed_id(dir) else { return Ok(None) };
        let _lock = lock(dir)?;

        let retired = dir.join(format!("removed-{id}"));
        let move_files = || {
            fs::create_dir_all(&retired)?;
            for name in NODE_FILES.into_iter().filter(|name| dir.join(name).exists()) {
                fs::rename(dir.join(name), retired.join(name))?;
                LocalDisk.sync_dir(dir)?;
            }
            std::io::Result::Ok(())
        };
        move_files().map_err(|error| {
            ConfigError::failed(format!("cannot move the files of a removed node to {}", retired.display()))
                .why(error.to_string())
                .hint("empty the data directory, or choose another: --data-dir DIR")
        })?;
        Ok(Some(retired))
    }

    /// Opens the data directory and locks it until the `Identity` is dropped. On the first start, creates the directory
    /// and uses `first`, or a random id, as the node id.
    pub fn open(dir: &Path, first: Option<NodeId>) -> Result<Identity, ConfigError> {
        let failed = |what: &str, error: std::io::Error| {
            ConfigError::failed(format!("cannot {what} {}", dir.display()))
                .why(error.to_string())
                .hint("check its permissions and free space, or choose another: --data-dir DIR")
        };

        fs::create_dir_all(dir).map_err(|e| failed("create data directory", e))?;
        // Some file systems have no permissions.
        if let Err(error) = keep_private(dir) {
            tracing::warn!("cannot restrict the permissions of the files in {}: {error}", dir.display());
        }
        let lock = lock(dir)?;

        let path = dir.join("node.json");
        let state = match fs::read(&path) {
            Ok(bytes) => read_state(&path, &bytes)?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let random = || random_u64().map(NodeId).map_err(|e| failed("generate a node id for", e));
                let id = first.map_or_else(random, Ok)?;
                IdentityFile {
                    format: FORMAT,
                    id,
                    cluster: None,
                    standalone: None,
                    users: None,
                    applied_users: None,
                    needs_login: None,
                    known: BTreeMap::new(),
                    is_removed: false,
                    level: level_first(),
                    incarnation: None,
                }
            }
            Err(error) => return Err(failed("read node.json in", error)),
        };

        let incarnation = Incarnation(random_u64().map_err(|e| failed("generate an incarnation id for", e))?);

        // Keys are persisted in the formats of `LEVEL_OLDEST` even while the cluster's level is lower.
        let level = state.level.max(LEVEL_OLDEST);
        let state = IdentityFile { level, ..state };

        let identity = Identity { dir: dir.to_path_buf(), incarnation, state, _lock: lock };
        identity.save().map_err(|e| failed("write node.json in", e))?;
        Ok(identity)
    }

    /// Returns the metadata that the node starts with, until its metadata log provides a newer state.
    pub fn first_metadata(&self, me: &NodeRecord, is_joining: bool) -> Metadata {
        if self.state.cluster.is_some() {
            return Metadata::empty();
        }
        if is_joining {
            // While the node waits for a cluster, an operator running `cluster init` authenticates as on any new node.
            return Metadata { users: self.state.own_users(), ..Metadata::empty() };
        }

        self.state.standalone_metadata(me)
    }

    /// Returns the IDs that the node's saved keys may carry.
    pub fn owners(&self) -> Owners {
        let cluster = self.state.cluster.as_ref().map(|cluster| cluster.cluster_id);

        Owners { node: self.state.id, cluster, earlier_process: self.state.incarnation }
    }

    /// Writes `node.json`.
    pub fn save(&self) -> std::io::Result<()> {
        self.state.write_to(&self.dir)
    }

    /// Returns the directory that holds the metadata log.
    pub fn raft_dir(&self) -> PathBuf {
        self.dir.join("raft")
    }
}

/// Restricts the node's files to their owner, because they contain password hashes. Files written by older releases may
/// be readable by others, depending on the umask. Unrelated files in the directory are left unchanged.
fn keep_private(dir: &Path) -> std::io::Result<()> {
    let log = dir.join("raft");
    let mut own: Vec<PathBuf> = ["node.json", "lock"].map(|name| dir.join(name)).into();
    if log.is_dir() {
        fs::set_permissions(&log, Permissions::from_mode(0o700))?;
        for entry in fs::read_dir(&log)? {
            own.push(entry?.path());
        }
    }
    own.iter()
        .filter(|path| path.is_file())
        .try_for_each(|path| fs::set_permissions(path, Permissions::from_mode(0o600)))
}

fn removed_id(dir: &Path) -> Option<NodeId> {
    let state: IdentityFile = serde_json::from_slice(&fs::read(dir.join("node.json")).ok()?).ok()?;
    state.is_removed.then_some(state.id)
}

fn read_state(path: &Path, bytes: &[u8]) -> Result<IdentityFile, ConfigError> {
    let damaged = |why: String| {
        ConfigError::failed(format!("cannot use {}", path.display()))
            .why(why)
            .hint("restore the file, or start a new node with an empty directory: --data-dir DIR")
    };
    let state: IdentityFile = serde_json::from_slice(bytes).map_err(|e| damaged(e.to_string()))?;
    if state.format != FORMAT {
        return Err(damaged(format!("the file has format {}, but this build reads format {FORMAT}", state.format)));
    }

    if state.is_removed {
        let cluster = state.cluster.as_ref().map(|cluster| cluster.cluster_name.as_str()).unwrap_or_default();
        return Err(ConfigError::failed(format!(
            "{} belongs to a node that was removed from cluster {cluster:?}",
            path.display()
        ))
        .why("a removed node cannot rejoin with its old id")
        .hint("to join as a new node: dcache node start --join HOST:PORT")
        .hint("to run as a single node, move the data directory away"));
    }
    if state.level > LEVEL {
        return Err(ConfigError::failed(format!(
            "{} belongs to a cluster at protocol level {}, but {VERSION} supports only up to level {LEVEL}",
            path.display(),
            state.level
        ))
        .why("once every node has run a newer release, the cluster cannot be downgraded")
        .hint("start the newer build with this data directory"));
    }
    if let Some(metadata) = &state.standalone {
        metadata.check().map_err(damaged)?;
    }
    Ok(state)
}

/// Locks the data directory. If it is already locked, the error names the process that holds the lock.
fn lock(dir: &Path) -> Result<File, ConfigError> {
    let path = dir.join("lock");
    let mut file = File::options().read(true).write(true).create(true).truncate(false).open(&path).map_err(|e| {
        ConfigError::failed(format!("cannot open {}", path.display())).why(e.to_string()).hint("check its permissions")
    })?;

    let locked = file.try_lock();
    if let Err(TryLockError::Error(error)) = &locked {
        return Err(ConfigError::failed(format!("cannot lock data directory {}", dir.display()))
            .why(error.to_string())
            .hint("use a file system that supports locks (NFS needs its lock service): --data-dir DIR"));
    }
    if locked.is_err() {
        let mut holder = String::new();
        // If the read fails, the error message just omits the PID.
        let _ = file.read_to_string(&mut holder);
        let holder = holder.trim();
        let by = if holder.is_empty() { "another process".into() } else { format!("process {holder}") };
        return Err(ConfigError::failed(format!("data directory {} is in use", dir.display()))
            .why(format!("locked by {by}"))
            .hint("query the running node: dcache stats")
            .hint(
                "or start another node: dcache node start --name n2 --gateway 127.0.0.1:0 --listen 127.0.0.1:0 \
                 --control 127.0.0.1:0 --peers 127.0.0.1:0",
            ));
    }

    file.set_len(0).and_then(|()| write!(file, "{}", std::process::id())).map_err(|e| {
        ConfigError::failed(format!("cannot write {}", path.display())).why(e.to_string()).hint("check free space")
    })?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_private_restricts_only_node_files() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mode = |name: &str| fs::metadata(dir.path().join(name)).expect("file exists").permissions().mode() & 0o777;
        fs::create_dir(dir.path().join("raft")).expect("made");
        for name in ["node.json", "raft/log", "script.sh"] {
            fs::write(dir.path().join(name), "").expect("written");
            fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o755)).expect("set");
        }
        let before = mode(".");
        keep_private(dir.path()).expect("done");
        let own = ["node.json", "raft/log", "raft"].map(mode);
        assert_eq!((own, mode("script.sh"), mode(".")), ([0o600, 0o600, 0o700], 0o755, before));
    }

    #[test]
    fn reopening_keeps_id_and_changes_incarnation() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let first = Identity::open(dir.path(), None).expect("first start");
        let (id, incarnation) = (first.state.id, first.incarnation);
        let error = Identity::open(dir.path(), None).expect_err("locked");
        assert!(error.why.expect("lock holder").contains(&std::process::id().to_string()));
        drop(first);
        let second = Identity::open(dir.path(), None).expect("second start");
        assert_eq!(second.state.id, id);
        assert_ne!(second.incarnation, incarnation);
    }

    #[test]
    fn opening_raises_the_level_to_the_oldest_supported() {
        let dir = tempfile::tempdir().expect("temporary directory");

        for (stored, expected) in [(3, LEVEL_OLDEST), (LEVEL_OLDEST, LEVEL_OLDEST), (LEVEL, LEVEL)] {
            let text = format!(r#"{{"format": 1, "id": "0000000000000001", "level": {stored}}}"#);
            fs::write(dir.path().join("node.json"), text).expect("written");

            drop(Identity::open(dir.path(), None).expect("opened"));

            let state = Identity::peek(dir.path()).expect("readable").expect("saved");
            assert_eq!(state.level, expected);
        }
    }

    #[test]
    fn corrupt_identity_file_is_rejected_and_preserved() {
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::write(dir.path().join("node.json"), "{").expect("write");
        let error = Identity::open(dir.path(), None).expect_err("damaged");
        assert!(!error.usage && error.message.contains("node.json"));
        assert_eq!(fs::read_to_string(dir.path().join("node.json")).expect("still there"), "{");
    }
}
