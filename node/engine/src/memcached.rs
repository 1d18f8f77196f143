//! memcached's metadata of a string: client flags, CAS ID and state.
//!
//! An entry stores it beside its tags (`tags.rs`), so it goes wherever the value goes. It describes one version of the
//! value: a write drops it, unless the writer supplies a new one ([`crate::Guard::describe`]).
//!
//! Release 0.3.0 keeps the metadata in a second entry, a [`Note`], which has the same key in [`NOTES_DATABASE`]. This
//! engine stores no notes. While [`crate::Engine::share_classes`] is off, it reports them with its changes
//! (`stripe/notes.rs`).

/// The database in which release 0.3.0 stores its notes about the strings of database 0.
pub const NOTES_DATABASE: u16 = 16;

/// Size of an encoded [`Note`] in bytes.
pub(crate) const NOTE_BYTES: usize = 4 + 8 + 1 + 8;

/// The metadata of a memcached item. The default stands for a string that has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ItemMeta {
    /// The client's flags.
    pub flags: u32,
    /// The CAS ID, or 0 if none has been assigned yet.
    pub id: u64,
    /// The state bits of the meta commands.
    pub state: u8,
}

/// An item's metadata in the form of release 0.3.0. It applies only while the key has the value that it was made for.
///
/// ```text
///  flags u32 │ CAS ID u64 │ state u8 │ hash of the value u64
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Note {
    /// The metadata.
    pub item: ItemMeta,
    value_hash: u64,
}

impl Note {
    /// Returns the note that gives `value` the metadata `item`.
    pub fn new(item: ItemMeta, value: &[u8]) -> Note {
        Note { item, value_hash: value_hash(value) }
    }

    /// Decodes a note. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Note> {
        let (flags, rest) = bytes.split_first_chunk()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (state, value_hash) = rest.split_first()?;

        let item = ItemMeta { flags: u32::from_le_bytes(*flags), id: u64::from_le_bytes(*id), state: *state };
        Some(Note { item, value_hash: u64::from_le_bytes(value_hash.try_into().ok()?) })
    }

    /// Returns the value of the note's entry.
    pub fn encode(&self) -> [u8; NOTE_BYTES] {
        let mut bytes = [0; NOTE_BYTES];
        bytes[..4].copy_from_slice(&self.item.flags.to_le_bytes());
        bytes[4..12].copy_from_slice(&self.item.id.to_le_bytes());
        bytes[12] = self.item.state;
        bytes[13..].copy_from_slice(&self.value_hash.to_le_bytes());
        bytes
    }

    /// Returns whether the note was made for `value`.
    pub fn is_for(&self, value: &[u8]) -> bool {
        self.value_hash == value_hash(value)
    }
}

/// Hashes a value as release 0.3.0 does: FNV-1a over 8-byte words, with a splitmix64-style finalizer.
fn value_hash(value: &[u8]) -> u64 {
    let (words, rest) = value.as_chunks::<8>();
    let last = (!rest.is_empty()).then(|| rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));

    let mut hash = 0xcbf2_9ce4_8422_2325_u64 ^ value.len() as u64;
    for word in words.iter().map(|word| u64::from_be_bytes(*word)).chain(last) {
        hash = (hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        hash ^= hash >> 29;
    }

    hash = (hash ^ (hash >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    (hash ^ (hash >> 31)) >> 1 | 1
}
