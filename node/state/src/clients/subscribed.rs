//! A client's subscriptions. Messages are routed to subscribers in `dcache-notifications`.

use crate::clients::memory::Charge;
use dcache_commands::Command;
use std::collections::BTreeSet;

/// The kind of a subscription. The discriminants are part of a hash that nodes exchange, and must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubscriptionKind {
    /// A channel (`SUBSCRIBE`).
    Channel = 0,
    /// A pattern of channels (`PSUBSCRIBE`).
    Pattern = 1,
    /// A shard channel (`SSUBSCRIBE`).
    Shard = 2,
}

impl SubscriptionKind {
    /// Returns the kind of channel that `command` publishes to, if it is `PUBLISH` or `SPUBLISH`.
    pub fn published_by(command: &Command) -> Option<SubscriptionKind> {
        match command.name {
            "publish" => Some(SubscriptionKind::Channel),
            "spublish" => Some(SubscriptionKind::Shard),
            _ => None,
        }
    }

    /// All kinds, in the order of their values.
    pub const ALL: [SubscriptionKind; 3] =
        [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];

    /// Returns the first element of the subscribe confirmation and of the unsubscribe confirmation.
    pub fn words(self) -> (&'static str, &'static str) {
        match self {
            SubscriptionKind::Channel => ("subscribe", "unsubscribe"),
            SubscriptionKind::Pattern => ("psubscribe", "punsubscribe"),
            SubscriptionKind::Shard => ("ssubscribe", "sunsubscribe"),
        }
    }
}

/// One client's subscribed channels, patterns and shard channels.
#[derive(Debug, Default)]
pub struct Subscribed {
    /// The names of each [`SubscriptionKind`].
    pub names: [BTreeSet<Box<[u8]>>; 3],
    /// The memory of the subscriptions, from the first one on.
    pub charge: Option<Charge>,
}

impl Subscribed {
    /// Returns the names of one kind.
    pub fn names(&self, kind: SubscriptionKind) -> &BTreeSet<Box<[u8]>> {
        &self.names[kind as usize]
    }
}
