//! Records access denials and failed logins, and disconnects clients whose access is revoked or has expired.

use super::Node;
use dcache_commands::{Command, name_of};
use dcache_protocol::resp::parse::Args;
use dcache_state::access::LoginAttempt;
use dcache_state::access::acl_log::{DenialContext, DenialReason};
use dcache_state::access::permissions::{Denied, Permissions};
use dcache_state::clients::Client;
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::monitoring::audited::Audited;
use dcache_state::view::View;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

impl Node {
    /// Registers `listener` to receive every audit event. The listener must not block. Only the first registration
    /// takes effect.
    pub fn on_audited(&self, listener: impl Fn(&Audited<'_>) + Send + Sync + 'static) {
        self.audit.set(listener);
    }

    /// Records a login with a password, and returns the time for which the reply must be delayed to slow down guessing.
    /// The delay applies even if the password was accepted.
    pub fn login_delay(&self, attempt: LoginAttempt<'_>) -> Duration {
        self.failed_logins.delay(attempt, self.now())
    }

    /// Adds a failed login to the ACL log, for a connection that has no session on this node.
    pub fn note_failed_login(&self, user: &str, remote: SocketAddr, local: SocketAddr) {
        let client = format!("addr={remote} laddr={local}");
        self.acl_log.note(DenialReason::Auth, DenialContext::TopLevel, user, b"AUTH", client, self.wall_ms());
    }

    /// Records a denied request in the ACL log and the audit log.
    #[cold]
    pub(crate) fn note_denied(
        &self,
        denied: Denied,
        within: DenialContext,
        user: &Permissions,
        command: &Command,
        args: Args<'_>,
        client: Option<&Client>,
    ) {
        let (reason, object) = match denied {
            Denied::Command => (DenialReason::Command, command.name.as_bytes()),
            Denied::Key(place) => (DenialReason::Key, args.get(place).unwrap_or_default()),
            Denied::Channel(place) => (DenialReason::Channel, args.get(place).unwrap_or_default()),
        };
        self.audit.emit(&Audited {
            event: "refused",
            user: &user.name,
            client,
            target: &command.name.replace('|', " "),
            result: "refused",
            reason: Some(reason.name()),
        });
        self.note_refused_user(reason, within, &user.name, object, client);
    }

    pub(crate) fn note_refused_user(
        &self,
        reason: DenialReason,
        within: DenialContext,
        user: &str,
        object: &[u8],
        client: Option<&Client>,
    ) {
        if reason == DenialReason::Auth {
            let event = "login.failed";
            let target = "";
            self.audit.emit(&Audited { event, user, client, target, result: "refused", reason: None });
        }

        let client = client.map(|client| client.line(self.now(), name_of)).unwrap_or_default();
        self.acl_log.note(reason, within, user, object, client.trim_end().into(), self.wall_ms());
    }

    /// Applies changed users to the connected clients. A client whose user or token was deleted, or that is subscribed
    /// to a channel it may no longer access, is disconnected after its pending replies. A client blocked on a key that
    /// it may no longer access gets an error.
    pub(crate) fn follow_users(&self, before: &View, next: &View) {
        if Arc::ptr_eq(&before.users, &next.users) || !next.users.are_known() {
            return;
        }

        // Wait for running batches to finish. They were authorized under the old rules and may add subscriptions.
        for worker in 0..self.config().workers {
            drop(self.view_of_worker(worker));
        }

        let now_ms = self.unix_ms();
        for client in self.clients().list() {
            // Hold the lock, so that a concurrent login cannot pair this user with another user's token.
            let mut user = client.user.lock();
            let Some(known) = user.clone() else { continue };

            // If the client connected before this node knew the cluster's users, its account must be unchanged.
            let is_same = |now: &&Arc<Permissions>| before.users.are_known() || now.account == known.account;
            let now = next.users.numbered(known.account.number).filter(is_same);
            let now = now.filter(|now| !has_lost_token(now, &client, now_ms));
            if let Some(now) = now {
                *user = Some(Arc::clone(now));
            }
            drop(user);

            if !now.is_some_and(|now| allows_subscriptions(now, &client)) {
                self.disconnect(&client);
            }
        }

        self.blocking.follow_users(self);
    }

    /// Disconnects the clients that logged in with a token that has since expired.
    pub(super) fn end_clients_of_expired_tokens(&self) {
        let view = self.view();
        let now_ms = self.unix_ms();
        if !view.users.iter().flat_map(|user| &user.account.tokens).any(|token| token.is_over(now_ms)) {
            return;
        }

        for client in self.clients().list() {
            // Hold the lock, so that a concurrent login cannot pair this user with another user's token.
            let user = client.user.lock();
            let is_expired = user.as_ref().is_some_and(|user| has_lost_token(user, &client, now_ms));
            drop(user);
            if is_expired {
                self.disconnect(&client);
            }
        }
    }

    /// Removes the client from the registry now, and closes its connection after its pending replies.
    fn disconnect(&self, client: &Client) {
        self.clients().unregister(client.id);
        client.end();
    }
}

/// Returns `true` if the client logged in with a token that `user` no longer has or that has expired.
fn has_lost_token(user: &Permissions, client: &Client, now_ms: u64) -> bool {
    let is_valid = |id: &str| user.account.tokens.iter().any(|token| token.id == id && !token.is_over(now_ms));
    client.token.lock().as_deref().is_some_and(|id| !is_valid(id))
}

fn allows_subscriptions(permissions: &Permissions, client: &Client) -> bool {
    let subscribed = client.subscribed.lock();
    SubscriptionKind::ALL.into_iter().all(|kind| {
        subscribed.names(kind).iter().all(|name| permissions.allow_channel(name, kind == SubscriptionKind::Pattern))
    })
}
