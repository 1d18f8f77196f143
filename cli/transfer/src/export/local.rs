//! Finds the server to export if the user has selected none.
//!
//! Several servers that were started from Redis configurations can share a host, and only the first gets the default
//! control API port. Each keeps a data directory such as `dcache-dump@6379` in its `dir`. An export that is run in such a
//! `dir`, or that writes into one, is meant for the server of that directory.

use dcache_app::App;
use dcache_app::auth::profile::BUILT_IN;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_node::config::data_dir::Identity;
use dcache_protocol::NodeId;
use dcache_protocol::control::NodeIdentity;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

/// A server that has its data directory on this machine.
pub struct LocalServer {
    dir: PathBuf,
    /// The node's ID, unless this user may not read the directory.
    id: Option<NodeId>,
    /// The address of the control API, if the directory records it.
    endpoint: Option<String>,
}

impl LocalServer {
    /// Returns the server of the current directory, or of the directory of `output`. Returns `None` if the user has
    /// selected a cluster, or if those directories belong to no server.
    pub fn find(app: &App, output: &Path) -> Result<Option<LocalServer>> {
        if !app.target()?.is_built_in() {
            return Ok(None);
        }

        let output = Path::new(".").join(output);
        let places = [Some(Path::new(".")), output.parent()];
        let dirs: BTreeSet<PathBuf> = places.into_iter().flatten().flat_map(data_dirs_in).collect();
        let Some(first) = dirs.first() else { return Ok(None) };

        let mut running: Vec<LocalServer> =
            dirs.iter().filter(|dir| may_be_in_use(dir)).map(|dir| LocalServer::read(dir)).collect();
        match running.len() {
            0 => Err(CliError::new(Exit::Unreachable, format!("the server of {} is not running", first.display()))
                .hint(format!("to export its saved keys, pass --data-dir {}", first.display()))
                .hint(format!("start it, or export another server with --endpoint {BUILT_IN}"))),
            1 => Ok(running.pop()),
            _ => Err(ambiguous(&running)),
        }
    }

    /// Returns `app` with this server selected.
    pub fn select(&self, app: &App) -> App {
        let mut app = app.clone();
        app.global.endpoints.extend(self.endpoint.clone());
        app
    }

    /// Fails unless `node`, which has responded, is this server.
    pub fn check(&self, node: &NodeIdentity) -> Result<()> {
        let is_same = match self.id {
            Some(id) => id == node.id,
            None => Path::new(&node.data_dir) == self.dir,
        };
        if is_same {
            return Ok(());
        }

        Err(CliError::usage(format!("cannot find the server of {}", self.dir.display()))
            .why(format!("the server at {} uses {}", node.addresses.control, node.data_dir))
            .hint("run this command as the server's user, or pass the control API address from its log as --endpoint"))
    }

    fn read(dir: &Path) -> LocalServer {
        let state = Identity::peek(dir).ok().flatten();
        let id = state.as_ref().map(|state| state.id);

        let metadata = state.filter(|state| state.cluster.is_none()).and_then(|state| state.standalone);
        let endpoint = metadata.and_then(|metadata| Some(metadata.nodes.get(&id?)?.addresses.control.clone()));

        LocalServer { dir: dir.into(), id, endpoint }
    }
}

fn data_dirs_in(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let named = entries.filter(|entry| {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        name.starts_with("dcache-") && name.contains('@')
    });

    named.filter_map(|entry| entry.path().canonicalize().ok()).filter(|path| path.is_dir()).collect()
}

/// Returns whether a node holds the lock of `dir`, or this user may not check it.
fn may_be_in_use(dir: &Path) -> bool {
    match File::open(dir.join("lock")) {
        Ok(lock) => lock.try_lock_shared().is_err(),
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

fn ambiguous(servers: &[LocalServer]) -> CliError {
    let mut error = CliError::usage("cannot decide which server to export")
        .why(format!("{} servers keep their data here", servers.len()));

    for LocalServer { dir, endpoint, .. } in servers {
        let endpoint = endpoint.as_deref().unwrap_or("HOST:PORT");
        error = error.hint(format!("for {}, pass --endpoint {endpoint}", dir.display()));
    }
    error
}
