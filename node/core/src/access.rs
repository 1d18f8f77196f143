//! Who a client is ([`Access`]), what each user may do ([`permissions`]), and what is kept of refusals (`acl_log`).
//! A request is checked in `session/access.rs`.

pub(crate) mod acl_log;
pub mod permissions;

use crate::command::Command;
use permissions::{Denied, Permissions, UserPermissions};
use std::sync::{Arc, LazyLock};

static WHILE_UNKNOWN: LazyLock<Arc<Permissions>> = LazyLock::new(|| Arc::new(Permissions::while_unknown()));

/// Who a client is. Without a value it is another node, whose gateway has checked.
#[derive(Debug, Default)]
pub(crate) struct Access {
    /// Those it was looked up in.
    users: Option<Arc<UserPermissions>>,
    /// It logged in as this one, or came when `default` needed no password.
    user: Option<Arc<Permissions>>,
    pub limits: AccessChecks,
    /// Whose namespaces requests about a whole database are limited to; none: they have all. Also for requests of another node.
    pub database_limits: Option<Arc<Permissions>>,
    /// The password was wrong: the answer waits a little.
    pub was_wrong: bool,
}

/// What is to be checked before a request runs.
#[derive(Clone, Debug, Default)]
pub(crate) enum AccessChecks {
    /// Nothing.
    #[default]
    None,
    /// It has to log in.
    Login,
    Permissions(Arc<Permissions>),
}

impl Access {
    /// Of a client that has just connected, or begins anew.
    pub fn begin(users: &Arc<UserPermissions>) -> Access {
        let who = users.without_login().filter(|_| users.are_known()).cloned();
        let mut access = Access { users: Some(Arc::clone(users)), user: who, ..Access::default() };
        access.find_limits();
        access
    }

    /// Of a request that runs with these rights, and was checked.
    pub fn checked(permissions: Option<&Arc<Permissions>>) -> Access {
        Access {
            database_limits: permissions.filter(|permissions| permissions.have_namespaces).cloned(),
            ..Access::default()
        }
    }

    /// The client gave the right password of this user.
    pub fn log_in(&mut self, user: &Arc<Permissions>) {
        self.user = Some(Arc::clone(user));
        self.find_limits();
    }

    /// Whether it was looked up in these users.
    #[inline]
    pub fn is_of(&self, users: &Arc<UserPermissions>) -> bool {
        self.users.as_ref().is_some_and(|known| Arc::ptr_eq(known, users))
    }

    /// Looks the client up in users that have changed. False: its own user is gone.
    pub fn follow(&mut self, users: &Arc<UserPermissions>) -> bool {
        let were_known = self.users.replace(Arc::clone(users)).is_some_and(|before| before.are_known());
        if users.are_known()
            && let Some(who) = self.user.take()
        {
            match users.numbered(who.account.number) {
                // In another cluster the same name is somebody else.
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
            _ if !users.are_known() => AccessChecks::Permissions(Arc::clone(&WHILE_UNKNOWN)),
            None => AccessChecks::Login,
            Some(user) if user.are_unlimited => AccessChecks::None,
            Some(user) => AccessChecks::Permissions(Arc::clone(user)),
        };
        self.database_limits = self.user().filter(|permissions| permissions.have_namespaces).cloned();
    }

    /// Whose rights it has.
    pub fn user(&self) -> Option<&Arc<Permissions>> {
        self.user.as_ref().or_else(|| self.users.as_ref()?.without_login())
    }

    /// What scripts that run for it are to check.
    pub fn permissions(&self) -> Option<Arc<Permissions>> {
        match &self.limits {
            AccessChecks::Permissions(permissions) => Some(Arc::clone(permissions)),
            AccessChecks::None | AccessChecks::Login => None,
        }
    }

    /// The number of its user, for the nodes where its scripts run; 0: it may do everything.
    pub fn number(&self) -> u64 {
        match &self.limits {
            AccessChecks::Permissions(permissions) => permissions.account.number,
            AccessChecks::None | AccessChecks::Login => 0,
        }
    }
}

/// What a client is told, behind `NOPERM `: which key it was only `ACL LOG` says.
pub(crate) fn denied_text(denied: Denied, user: &Permissions, command: &Command) -> String {
    match denied {
        Denied::Command => format!("User {} has no permissions to run the '{}' command", user.name, command.name),
        Denied::Key(_) => "No permissions to access a key".into(),
        Denied::Channel(_) => "No permissions to access a channel".into(),
    }
}

pub(crate) fn sort_text(option: &str) -> String {
    format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")
}
