//! Attached entries, which hold metadata for the entry with the same key in database 0.
//!
//! A value that has lost its metadata would be misread, so an attached entry is not evicted while its owner exists. It
//! follows the owner from queue to queue instead, and is evicted in the first pass after it.

use super::*;
use crate::ATTACHED_DATABASE;

impl Stripe {
    /// Returns the queue of the entry's owner, if the entry is attached to one.
    #[inline]
    pub(super) fn queue_of_owner(&self, word: Word) -> Option<u8> {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        if layout.database(bytes) != ATTACHED_DATABASE {
            return None;
        }

        let key = &bytes[layout.key()];
        let owner = self.find(layout.slot(bytes, self.slot_of), self.hasher.hash(0, key), 0, key)?;
        Some(self.segment(owner.word.segment()).queue)
    }
}
