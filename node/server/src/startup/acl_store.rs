//! Connects `ACL LOAD` and `ACL SAVE` to the `aclfile` of a Redis configuration.
//!
//! A load replaces all users in one metadata change, or changes nothing. Both commands record the file's users
//! in `redis-conf.json`, so that removing a line and restarting revokes a user.

use super::redis::{changed_rules, record_users};
use crate::cluster::Cluster;
use crate::config::Config;
use crate::config::data_dir::replace_file;
use crate::config::redis::{UserSources, check_command_names};
use dcache_base::new_file::replaceable;
use dcache_cluster::metadata::users::{Users, all, changed};
use dcache_cluster::metadata::{ChangeSet, Command};
use dcache_protocol::Epoch;
use dcache_protocol::user::DEFAULT_USER;
use dcache_state::access::AclStore;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fs, io};

/// Gives the node its `aclfile`, if the configuration has one.
pub fn install(config: &Config, cluster: &Arc<Cluster>) {
    let sources = config.redis.user_sources.clone();
    let Some(path) = sources.path.clone() else { return };

    cluster.shared.core.set_acl_store(Box::new(FileAclStore {
        path,
        sources,
        data_dir: config.data_dir.clone(),
        started_standalone: config.redis.is_standalone,
        cluster: Arc::downgrade(cluster),
        files: Mutex::default(),
    }));
}

#[derive(Debug)]
struct FileAclStore {
    path: PathBuf,
    sources: UserSources,
    data_dir: PathBuf,
    started_standalone: bool,
    cluster: Weak<Cluster>,
    /// The lock on the ACL file and `redis-conf.json`.
    files: Mutex<()>,
}

impl FileAclStore {
    fn is_standalone(&self) -> bool {
        self.started_standalone && self.cluster.upgrade().is_some_and(|cluster| !cluster.is_member())
    }
}

impl AclStore for FileAclStore {
    fn load(&self, users: &Users) -> Result<Command, String> {
        if !self.is_standalone() {
            return Err(
                "the members of a cluster share their users, so aclfile is not loaded. Run dcache user import".into()
            );
        }

        let _files = self.files.lock();
        let failed = |why: String| format!("{why}. No user was changed");
        let file = self.sources.read().map_err(|error| match error.why {
            Some(why) => failed(format!("{}: {why}", error.message)),
            None => failed(error.message),
        })?;
        check_command_names(&file.users).map_err(failed)?;
        // Check the size limits before anything is recorded.
        changed(&Users::new(), &file.users, Epoch(1)).map_err(failed)?;

        let names = file.users.keys().cloned().collect();
        let recorded = record_users(&self.data_dir, names, users).map_err(|error| failed(format!("{error:#}")))?;

        let is_removed = |name: &&String| *name != DEFAULT_USER && !file.users.contains_key(*name);
        let deleted_users = users.keys().filter(is_removed).cloned().collect();
        let rules = changed_rules(file.users, &recorded, users);
        Ok(Command::Apply { set: Box::new(ChangeSet { rules, deleted_users, ..ChangeSet::default() }) })
    }

    fn save(&self, users: &Users) -> Result<(), String> {
        let _files = self.files.lock();
        let text = self.sources.file_contents(users)?;
        replace(&self.path, &text).map_err(|error| format!("cannot write {}: {error}", self.path.display()))?;

        // Recording a user that did not reach the file would delete it at the next start.
        if self.is_standalone() {
            let names = all(users).map(|(name, _)| name.to_owned()).collect();
            record_users(&self.data_dir, names, users).map_err(|error| format!("{error:#}"))?;
        }
        Ok(())
    }
}

/// Replaces a file atomically. Keeps its permissions, and any symbolic link to it.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = replaceable(path)?;
    let before = fs::metadata(&path).ok();

    let dir = path.parent().ok_or(io::ErrorKind::InvalidFilename)?;
    let name = path.file_name().and_then(|name| name.to_str()).ok_or(io::ErrorKind::InvalidFilename)?;
    replace_file(dir, name, text.as_bytes())?;

    if let Some(before) = before {
        // Some file systems have no permissions. Elsewhere, a failure leaves the file private.
        let _ = fs::set_permissions(&path, before.permissions());
    }
    Ok(())
}
