//! Opens the data directory of a stopped standalone node for `dcache export`, without changing it.

use crate::KeySource;
use crate::config::data_dir::Identity;
use dcache_base::error::ConfigError;
use dcache_node_io::persist::StoppedNode;
use dcache_node_io::sys::threads;
use dcache_protocol::{Incarnation, NamespaceSpec, NodeRecord};
use dcache_storage::REPLACED_DIR;
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The saved keys of a data directory, loaded into this process.
pub struct SavedKeys {
    /// A connection on which Redis commands read the keys. Closing it frees them.
    pub socket: UnixStream,
    /// The node's namespaces.
    pub namespaces: Vec<NamespaceSpec>,
}

impl SavedKeys {
    /// Loads the keys in `dir`. `keys` are the encryption keys, if the node had any.
    pub fn load(dir: &Path, keys: &[KeySource]) -> Result<SavedKeys, ConfigError> {
        let failed = |why: String| ConfigError::failed(format!("cannot load the keys in {}", dir.display())).why(why);

        // The lock keeps a node from starting until the files have been read. A copy may lack the lock file.
        let lock = File::open(dir.join("lock")).ok();
        if lock.as_ref().is_some_and(|lock| matches!(lock.try_lock_shared(), Err(std::fs::TryLockError::WouldBlock))) {
            return Err(failed("its node is running".into()).hint("omit --data-dir to export from the running node"));
        }

        let Some(state) = Identity::peek(dir)? else {
            return Err(ConfigError::usage(format!("{} is not a data directory", dir.display()))
                .why(if dir.is_dir() { "it has no node.json" } else { "there is no such directory" })
                .hint("a server with a redis.conf has one inside its dir, with a name such as dcache-dump@6379"));
        };
        if dir.join(REPLACED_DIR).exists() {
            return Err(failed("a restore was interrupted".into()).hint("start the node once"));
        }

        let incarnation = Incarnation(state.incarnation.unwrap_or_default().0.wrapping_add(1));
        let me = NodeRecord::new(state.id, incarnation, "export");
        let metadata = state.standalone_metadata(&me);
        let namespaces = metadata.namespaces.values().cloned().collect();

        let loaded = StoppedNode::load(dir, &me, metadata, state.incarnation, keys);

        // A member's own files cannot be loaded here, but those from before it joined can.
        if state.cluster.is_some() && !loaded.as_ref().is_ok_and(StoppedNode::has_keys) {
            return Err(failed("its node belongs to a cluster, and may have only a part of the keys".into())
                .hint("start the cluster, and export without --data-dir"));
        }

        let node = loaded.map_err(failed)?;
        let (socket, served) = UnixStream::pair().map_err(|error| failed(error.to_string()))?;

        // After an error the socket is closed, which fails the export.
        threads::spawn_beside("export", move || _ = node.serve(served)).map_err(|error| failed(error.to_string()))?;
        Ok(SavedKeys { socket, namespaces })
    }
}
