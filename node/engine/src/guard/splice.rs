//! Changes part of a string, in place if possible.

use super::{Guard, Spliced};
use crate::item::{Draft, Layout, NEVER, pin_of, tick_of};
use crate::journal::EntryChange;
use crate::stripe::GROWTH_PADDING_DIVISOR;
use crate::tags::Tags;
use crate::value::{Kind, ValueRef};
use crate::{Class, Refused};

/// Maximum size of a string that `splice` relocates without asking the caller to reserve space.
const INLINE_MOVE_BYTES: usize = 4 << 10;

impl Guard<'_> {
    /// Writes `patch` into a string at offset `at`, extending the string if necessary. `at` must not be past the
    /// string's end.
    ///
    /// The rest of the string is not read or copied unless the string outgrows its place. It is then relocated, with an
    /// eighth of its size as padding for further growth. Set `has_capacity` if the guard has reserved the space that
    /// [`Spliced::NeedsSpace`] asked for. A compressed string is stored uncompressed, because more changes often follow.
    /// A memcached item loses its metadata, so it is relocated and journaled whole.
    pub fn splice(
        &mut self,
        (database, key): (u16, &[u8]),
        at: usize,
        patch: &[u8],
        has_capacity: bool,
        now_ms: u64,
    ) -> Result<Spliced, Refused> {
        let (hash, Some(mut found)) = self.present(database, key, now_ms) else { return Ok(Spliced::Missing) };
        let value = self.entry(found).value;
        let is_compressed = self.is_compressed(&found);
        let before = value.bytes() as usize;
        if value.kind() != Kind::String || before < at {
            return Ok(Spliced::Missing);
        }

        let after = before.max(at + patch.len());
        let is_item = self.entry(found).tags().item().is_some();
        let fits = !is_compressed && !is_item && (after == before || self.stripe.may_lengthen(&found, after));
        if !fits && !has_capacity && (is_compressed || after > INLINE_MOVE_BYTES) {
            return Ok(Spliced::NeedsSpace(after + after / GROWTH_PADDING_DIVISOR));
        }

        self.save_range((database, key, hash), &found, at, patch.len())?;
        let namespace = self.stripe.namespace_of(found.word);
        let is_journaled = self.stripe.begin_change(self.slot);
        let may_gain_protection =
            is_journaled && found.layout.class() == Class::Cached && !self.stripe.is_protected(found.word);
        let change = EntryChange::Splice { database, key, hash, at: at as u64, bytes: patch, namespace };

        if fits {
            if is_journaled && !self.stripe.record(self.slot, change) {
                return Err(Refused::Journal);
            }

            self.stripe.touch(hash, &mut found, tick_of(now_ms));
            let is_done = self.stripe.splice(self.slot, &found, at, patch);
            debug_assert!(is_done, "the patch was checked to fit");
            self.stripe.stats_of(namespace).sets += self.counts();
            if may_gain_protection {
                self.journal_if_protected((database, key, hash), found.word);
            }
            return Ok(Spliced::Done);
        }

        self.stripe.touch(hash, &mut found, tick_of(now_ms));
        let bytes = self.stripe.bytes_at(found.word);
        let mut value = self.stripe.copy_string(&found);
        value.reserve_exact(after - before);
        value.resize(after, 0);
        value[at..at + patch.len()].copy_from_slice(patch);

        let expires_at_ms = found.layout.expires_at_ms(bytes);
        let used = tick_of(now_ms);
        let tags = self.kept_tags(&found).bytes().to_vec();
        let tags = Tags::of_own(&tags);
        let draft = Draft {
            database,
            pin: pin_of(self.slot),
            key,
            value: &value,
            is_collection: false,
            class: Class::Data,
            grows: true,
            expires_at_ms,
            used,
            tags,
        };

        let target = self.stripe.present_target(&found);
        let word = self.append(namespace, target, hash, &draft, now_ms)?;

        // Making space may have evicted the old entry, in which case the journal has already recorded its removal.
        let found = self.stripe.find(self.slot, hash, database, key);
        let value = ValueRef::String(&value);
        let expires_at_ms = Some(expires_at_ms).filter(|at| *at != NEVER);
        let class = self.engine.shared_class(Class::Data);
        let is_whole = found.is_none() || is_item || (may_gain_protection && self.stripe.is_protected(word));
        let change = match is_whole {
            false => change,
            true => EntryChange::Set { database, key, hash, value, class, expires_at_ms, tags, namespace },
        };
        if is_journaled && !self.stripe.record(self.slot, change) {
            let layout = Layout::read(self.stripe.bytes_at(word));
            self.stripe.kill(word, layout);
            return Err(Refused::Journal);
        }

        match found {
            Some(found) => self.stripe.replace(&found, word),
            None => self.stripe.enter(self.slot, hash, word),
        }

        self.stripe.stats_of(namespace).sets += self.counts();
        Ok(Spliced::Done)
    }
}
