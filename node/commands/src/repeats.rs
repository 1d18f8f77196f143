//! Decides which requests may be sent again after an attempt got no reply.
//!
//! A write never is. Its first attempt may have run, or may still arrive after the client's next write. A read is,
//! unless it can take far more memory or time than the values that it names. Such a read may be the reason why its node
//! failed, and would do the same to the promoted replica.

use super::{Command, InternalFlags, Routing, keys_of};
use dcache_protocol::resp::parse::Args;
use std::collections::BTreeSet;

impl Command {
    /// Returns `true` if the request may be sent again although it may have run.
    #[cold]
    pub fn may_repeat(&'static self, args: Args<'_>) -> bool {
        !self.may_write() && !self.may_amplify(args)
    }

    /// Returns `true` if the cost of the request is not bounded by its own size and that of its values.
    #[cold]
    pub fn may_amplify(&'static self, args: Args<'_>) -> bool {
        let is_open_ended = self.routing == Routing::Script || self.internal_flags.has(InternalFlags::BY_PATTERN);
        if is_open_ended || self.draws_with_repetition(args) {
            return true;
        }

        match self.name {
            "lcs" => true,
            "hmget" => has_duplicates(args.iter().skip(2)),
            _ => self.is_read() && has_duplicates(keys_of(self, args)),
        }
    }

    /// Returns `true` if the request asks for random elements with a negative count, which allows repetition.
    #[inline]
    pub fn draws_with_repetition(&self, args: Args<'_>) -> bool {
        self.is_read()
            && args.get(2).is_some_and(|count| count.starts_with(b"-"))
            && matches!(self.name, "srandmember" | "hrandfield" | "zrandmember")
    }
}

fn has_duplicates<'a>(mut names: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut seen = BTreeSet::new();
    names.any(|name| !seen.insert(name))
}
