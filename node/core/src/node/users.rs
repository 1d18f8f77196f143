//! Records access denials, and disconnects clients when a change to their user revokes their access.

use super::Node;
use crate::access::acl_log::{DenialContext, DenialReason};
use crate::access::permissions::{Denied, Permissions};
use crate::clients::Client;
use crate::clients::subscribed::SubscriptionKind;
use crate::command::{Command, name_of};
use crate::monitoring::audited::Audited;
use crate::view::View;
use dcache_protocol::resp::parse::Args;
use std::sync::Arc;

impl Node {
    /// Registers `listener` to receive every audit event. The listener must not block. Only the first registration
    /// takes effect.
    pub fn on_audited(&self, listener: impl Fn(&Audited<'_>) + Send + Sync + 'static) {
        self.audit.set(listener);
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
            let (event, target) = ("login.failed", "");
            self.audit.emit(&Audited { event, user, client, target, result: "refused", reason: None });
        }
        let client = client.map(|client| client.line(self.now(), name_of)).unwrap_or_default();
        self.acl_log.note(reason, within, user, object, client.trim_end().into(), self.wall_ms());
    }

    /// Applies changed users to the connected clients. A client whose user was deleted, or that is subscribed to a
    /// channel it may no longer access, is disconnected after its pending replies. A client blocked on a key that it
    /// may no longer access gets an error.
    pub(crate) fn follow_users(&self, before: &View, next: &View) {
        if Arc::ptr_eq(&before.users, &next.users) || !next.users.are_known() {
            return;
        }
        // Wait for running batches to finish. They were authorized under the old rules and may add subscriptions.
        (0..self.config().workers).for_each(|worker| drop(self.view_of_worker(worker)));
        for client in self.clients().list() {
            let Some(known) = client.user.lock().clone() else { continue };
            // If the client connected before this node knew the cluster's users, its account must be unchanged.
            let is_same = |now: &&Arc<Permissions>| before.users.are_known() || now.account == known.account;
            let now = next.users.numbered(known.account.number).filter(is_same);
            match now.filter(|now| allows_subscriptions(now, &client)) {
                Some(now) => *client.user.lock() = Some(Arc::clone(now)),
                None => {
                    // Remove the client from the registry now, even though it may still have a reply to read.
                    self.clients().unregister(client.id);
                    client.end();
                }
            }
        }
        self.blocking.follow_users(self);
    }
}

fn allows_subscriptions(permissions: &Permissions, client: &Client) -> bool {
    let subscribed = client.subscribed.lock();
    SubscriptionKind::ALL.into_iter().all(|kind| {
        subscribed.names(kind).iter().all(|name| permissions.allow_channel(name, kind == SubscriptionKind::Pattern))
    })
}
