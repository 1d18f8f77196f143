//! Authentication and access control.
//!
//! [`Access`] holds a client's identity, [`permissions`] defines what each user may do, `acl_log` records denials,
//! and `failed_logins` slows down password guessing. Requests are checked in `session/access.rs`.

pub mod acl_log;
pub mod failed_logins;
pub mod permissions;

pub use failed_logins::LoginAttempt;

use dcache_cluster::metadata::Command as Change;
use dcache_cluster::metadata::users::Users;
use dcache_commands::Command;
use permissions::{Denied, Permissions, UserPermissions};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

static WHILE_UNKNOWN: LazyLock<Arc<Permissions>> = LazyLock::new(|| Arc::new(Permissions::while_unknown()));

/// The file behind `ACL LOAD` and `ACL SAVE`. Its methods run on a script thread and may block. Their errors are sent
/// to the client.
pub trait AclStore: std::fmt::Debug + Send + Sync {
    /// Reads the file, and returns the change that replaces `users` with its contents.
    fn load(&self, users: &Users) -> Result<Change, String>;

    /// Replaces the file's contents with `users`.
    fn save(&self, users: &Users) -> Result<(), String>;
}

/// A client's authentication state. The default value is unrestricted and stands for a peer node, which has already
/// checked the request.
#[derive(Debug, Default)]
pub struct Access {
    /// The version of the user table in which the client was last looked up.
    users: Option<Arc<UserPermissions>>,
    /// The user that the client authenticated as, or `default` if that user needed no password when the client
    /// connected.
    user: Option<Arc<Permissions>>,
    /// The checks that the client's requests must pass.
    pub limits: AccessChecks,
    /// The permissions that limit database-wide requests, such as `DBSIZE`, to the user's namespaces. `None` if those
    /// requests cover all namespaces. Also set for requests forwarded by a peer.
    pub database_limits: Option<Arc<Permissions>>,
    /// Set if the reply to the current request must be delayed to slow down password guessing.
    pub login_delay: Option<LoginDelay>,
}

/// The delay that the logins in one request have incurred.
#[derive(Clone, Copy, Debug)]
pub struct LoginDelay {
    /// The time for which the reply is held.
    pub duration: Duration,
    /// Whether a password in the request was wrong.
    pub has_failed: bool,
}

/// The check to perform before a request runs.
#[derive(Clone, Debug, Default)]
pub enum AccessChecks {
    /// No check is needed.
    #[default]
    None,
    /// The client must authenticate first.
    Login,
    /// Each request is checked against the user's permissions.
    Permissions(Arc<Permissions>),
}

impl Access {
    /// Returns the state for a client that has just connected or been reset.
    pub fn begin(users: &Arc<UserPermissions>) -> Access {
        let who = users.without_login().filter(|_| users.are_known()).cloned();
        let mut access = Access { users: Some(Arc::clone(users)), user: who, ..Access::default() };
        access.find_limits();
        access
    }

    /// Returns the state for a request that has already been authorized and runs with `permissions`.
    pub fn checked(permissions: Option<&Arc<Permissions>>) -> Access {
        Access {
            database_limits: permissions.filter(|permissions| permissions.have_namespaces).cloned(),
            ..Access::default()
        }
    }

    /// Records that the client has authenticated as `user`.
    pub fn log_in(&mut self, user: &Arc<Permissions>) {
        self.user = Some(Arc::clone(user));
        self.find_limits();
    }

    /// Returns `true` if the client was last looked up in this version of the user table.
    #[inline]
    pub fn is_of(&self, users: &Arc<UserPermissions>) -> bool {
        self.users.as_ref().is_some_and(|known| Arc::ptr_eq(known, users))
    }

    /// Looks the client up again after the user table has changed. Returns `false` if the client's user was deleted.
    pub fn follow(&mut self, users: &Arc<UserPermissions>) -> bool {
        let were_known = self.users.replace(Arc::clone(users)).is_some_and(|before| before.are_known());
        if users.are_known()
            && let Some(who) = self.user.take()
        {
            match users.numbered(who.account.number) {
                // If the client connected before the cluster's users were known, the account must be identical: in
                // another cluster, the same name is a different user.
                Some(now) if were_known || now.account == who.account => self.user = Some(Arc::clone(now)),
                None if were_known => return false,
                _ => {}
            }
        }
        if !were_known && self.user.is_none() {
            *self = Access::begin(users);
        }
        self.find_limits();
        true
    }

    fn find_limits(&mut self) {
        let Some(users) = &self.users else { return };
        self.limits = match self.user() {
            // A node's own password protects it until it knows the users of its cluster.
            None => AccessChecks::Login,
            Some(_) if !users.are_known() => AccessChecks::Permissions(Arc::clone(&WHILE_UNKNOWN)),
            Some(user) if user.are_unlimited => AccessChecks::None,
            Some(user) => AccessChecks::Permissions(Arc::clone(user)),
        };
        self.database_limits = self.user().filter(|permissions| permissions.have_namespaces).cloned();
    }

    /// Returns the user whose permissions apply to the client, or `None` if the client must authenticate.
    pub fn user(&self) -> Option<&Arc<Permissions>> {
        self.user.as_ref().or_else(|| self.users.as_ref()?.without_login())
    }

    /// Returns the permissions that the client's scripts must be checked against, if there are any to check.
    pub fn permissions(&self) -> Option<Arc<Permissions>> {
        match &self.limits {
            AccessChecks::Permissions(permissions) => Some(Arc::clone(permissions)),
            AccessChecks::None | AccessChecks::Login => None,
        }
    }

    /// Returns the numeric ID of the client's user, which is sent to the nodes that run the client's scripts. 0 means
    /// unrestricted.
    pub fn number(&self) -> u64 {
        match &self.limits {
            AccessChecks::Permissions(permissions) => permissions.account.number,
            AccessChecks::None | AccessChecks::Login => 0,
        }
    }
}

/// Returns the error text that follows `NOPERM `. The text omits the key or channel, which only `ACL LOG` reveals.
pub fn denied_text(denied: Denied, user: &Permissions, command: &Command) -> String {
    match denied {
        Denied::Command => format!("User {} has no permissions to run the '{}' command", user.name, command.name),
        Denied::Key(_) => "No permissions to access a key".into(),
        Denied::Channel(_) => "No permissions to access a channel".into(),
    }
}

/// Returns the error for a `BY` or `GET` option of `SORT` that the user may not use.
pub fn sort_text(option: &str) -> String {
    format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")
}
