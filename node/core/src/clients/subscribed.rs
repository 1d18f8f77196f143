//! What one client is subscribed to. Who gets a message: [`crate::notifications::pubsub`].

use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Channel,
    Pattern,
    Shard,
}

impl Kind {
    pub const ALL: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Shard];

    /// What stands at the head of a confirmation: of a subscription, of its end.
    pub fn words(self) -> (&'static str, &'static str) {
        match self {
            Kind::Channel => ("subscribe", "unsubscribe"),
            Kind::Pattern => ("psubscribe", "punsubscribe"),
            Kind::Shard => ("ssubscribe", "sunsubscribe"),
        }
    }
}

/// What one client is subscribed to.
#[derive(Debug, Default)]
pub(crate) struct Subscribed {
    pub names: [BTreeSet<Box<[u8]>>; 3],
}

impl Subscribed {
    pub fn names(&self, kind: Kind) -> &BTreeSet<Box<[u8]>> {
        &self.names[kind as usize]
    }
}
