//! Owned and borrowed values: strings, and collections in packed or large form.
//!
//! ```text
//!   in a segment       │ header │ key │ value │
//!   string             the value is its bytes
//!   compressed string  the value is a frame (`stripe/frames.rs`)
//!   small collection   the value is a packed block (`packed`)
//!   large collection   │ 0x80 + kind │ handle u32 │ ─► stripe ─► `large`, on the heap and charged to the same budget
//! ```
//!
//! A stream is always large. [`HashRef`], [`ListRef`], [`SetRef`] and [`SortedSetRef`] read a collection in either
//! form, and an [`Edit`] modifies it. Locking is in `guard.rs`, and client commands are outside this crate.

mod buckets;
mod edit;
mod large;
mod limits;
mod op;
pub(crate) mod packed;
mod patch;
mod read;
mod relocate;
mod sequence;
mod stream;
#[cfg(test)]
mod tests;

pub use edit::Edit;
pub(crate) use edit::{EditedCollection, JournalNote};
pub use large::Large;
pub(crate) use large::PLACE_BITS;
pub use limits::Limit;
pub(crate) use limits::{Fits, PackingLimits};
pub use op::{Op, ops_in};
pub use patch::Patch;
pub use read::{HashRef, ListRef, ScannedElement, SetRef, SortedSetRef};
pub use relocate::Relocation;
pub use stream::{Consumer, Group, Keep, PendingEntry, Precision, Stream, StreamEntry, StreamId};

/// An owned value.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Value {
    /// A string.
    String(Box<[u8]>),
    /// A small collection, as one packed block.
    Packed(Box<[u8]>),
    /// A large collection.
    Large(Box<Large>),
}

/// The data type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A byte string.
    String = 0,
    /// A map from fields to values.
    Hash = 1,
    /// A sequence of items.
    List = 2,
    /// A set of members.
    Set = 3,
    /// A set of members ordered by score.
    SortedSet = 4,
    /// A log of entries ordered by ID.
    Stream = 5,
}

impl Kind {
    /// Returns the name that the `TYPE` command reports.
    pub fn name(self) -> &'static str {
        match self {
            Kind::String => "string",
            Kind::Hash => "hash",
            Kind::List => "list",
            Kind::Set => "set",
            Kind::SortedSet => "zset",
            Kind::Stream => "stream",
        }
    }

    /// Returns the tag byte of a collection of this type.
    pub(crate) fn tag(self) -> u8 {
        match self {
            Kind::String => 0,
            Kind::Hash => packed::HASH,
            Kind::List => packed::LIST,
            Kind::Set => packed::SET,
            Kind::SortedSet => packed::SORTED_SET,
            Kind::Stream => STREAM,
        }
    }

    /// Returns the type for a packed block's first byte.
    pub(crate) fn of_tag(tag: u8) -> Option<Kind> {
        Some(match tag {
            packed::HASH | packed::HASH_WITH_EXPIRIES => Kind::Hash,
            packed::LIST | packed::INTEGER_LIST => Kind::List,
            packed::SET | packed::INTEGERS => Kind::Set,
            packed::SORTED_SET => Kind::SortedSet,
            STREAM => Kind::Stream,
            _ => return None,
        })
    }

    /// Returns the byte that identifies this type in messages to other nodes.
    pub fn number(self) -> u8 {
        self.tag()
    }

    /// Returns the collection type with this [`Kind::number`], or `None` if there is none.
    pub fn of_number(number: u8) -> Option<Kind> {
        Kind::of_tag(number).filter(|kind| kind.tag() == number)
    }
}

/// The tag for streams. No packed block starts with it, because a stream is always large.
const STREAM: u8 = 7;

/// Flag in a stored value's first byte: the value is a handle to a large collection.
pub(crate) const IS_LARGE: u8 = 0x80;

/// Size of a stored value that is a handle.
pub(crate) const HANDLE_BYTES: usize = 5;

/// Returns the real size of an allocation of `bytes`. Models glibc, with an 8-byte header and 16-byte granularity.
pub(crate) fn allocated(bytes: usize) -> usize {
    match bytes {
        0 => 0,
        // From 128 KiB, glibc maps whole pages.
        0x20000.. => (bytes + 16).next_multiple_of(4096),
        _ => (bytes + 8).next_multiple_of(16).max(32),
    }
}

impl Value {
    /// Creates a string value.
    pub fn string(bytes: impl Into<Box<[u8]>>) -> Value {
        Value::String(bytes.into())
    }

    /// Returns the value's type.
    pub fn kind(&self) -> Kind {
        ValueRef::from(self).kind()
    }

    /// Returns the value's size in bytes. For a large collection, this is its heap size.
    pub fn bytes(&self) -> u64 {
        ValueRef::from(self).bytes()
    }

    /// Returns the bytes of a string, or `None` for any other type.
    pub fn as_string(&self) -> Option<&[u8]> {
        ValueRef::from(self).as_string()
    }
}

/// A borrowed value.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum ValueRef<'a> {
    /// A string.
    String(&'a [u8]),
    /// A small collection, as one packed block.
    Packed(&'a [u8]),
    /// A large collection.
    Large(&'a Large),
    /// A compressed string with this original length. Only [`crate::Engine::scan`] leaves values in this form, in which
    /// their type and size are known but not their contents.
    Compressed(usize),
}

impl<'a> ValueRef<'a> {
    /// Returns the value's type.
    pub fn kind(self) -> Kind {
        match self {
            ValueRef::String(_) | ValueRef::Compressed(_) => Kind::String,
            ValueRef::Packed(block) => Kind::of_tag(block[0]).unwrap_or(Kind::String),
            ValueRef::Large(large) => large.kind(),
        }
    }

    /// Returns a large collection's version stamp, or `None` for other values. The stamp changes with every edit and is
    /// never reused within a stripe.
    pub fn stamp(self) -> Option<u64> {
        if let ValueRef::Large(large) = self { Some(large.1) } else { None }
    }

    /// Returns the bytes stored inline after the key. Empty for a large collection.
    pub fn beside_key(self) -> &'a [u8] {
        match self {
            ValueRef::String(bytes) | ValueRef::Packed(bytes) => bytes,
            ValueRef::Large(_) | ValueRef::Compressed(_) => &[],
        }
    }

    /// Returns the bytes to reserve before the value is stored. If these fit, its heap memory does too, so that the write
    /// evicts nothing in vain.
    pub fn bytes_to_reserve(self) -> usize {
        match self {
            ValueRef::Large(large) => large.heap_bytes() + crate::pages::PAGE,
            _ => self.beside_key().len(),
        }
    }

    /// Returns the value's size in bytes. For a large collection, this is its heap size.
    pub fn bytes(self) -> u64 {
        match self {
            ValueRef::String(bytes) | ValueRef::Packed(bytes) => bytes.len() as u64,
            ValueRef::Large(large) => large.heap_bytes() as u64,
            ValueRef::Compressed(length) => length as u64,
        }
    }

    /// Returns the bytes of a string, or `None` for any other type.
    pub fn as_string(self) -> Option<&'a [u8]> {
        match self {
            ValueRef::String(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Returns a view of a hash without the fields that have expired by `now_ms`, or `None` for any other type.
    pub fn as_hash(self, now_ms: u64) -> Option<HashRef<'a>> {
        (self.kind() == Kind::Hash).then(|| HashRef::new(self, now_ms))
    }

    /// Returns a view of a list, or `None` for any other type.
    pub fn as_list(self) -> Option<ListRef<'a>> {
        (self.kind() == Kind::List).then(|| ListRef::new(self))
    }

    /// Returns a view of a set, or `None` for any other type.
    pub fn as_set(self) -> Option<SetRef<'a>> {
        (self.kind() == Kind::Set).then(|| SetRef::new(self))
    }

    /// Returns a view of a sorted set, or `None` for any other type.
    pub fn as_sorted_set(self) -> Option<SortedSetRef<'a>> {
        (self.kind() == Kind::SortedSet).then(|| SortedSetRef::new(self))
    }

    /// Returns the stream, or `None` for any other type.
    pub fn as_stream(self) -> Option<&'a Stream> {
        match self {
            ValueRef::Large(large) => large.as_stream(),
            _ => None,
        }
    }

    /// Returns Redis's name for a collection's encoding. Returns `None` for a string, whose encoding depends on its
    /// contents.
    pub fn encoding(self) -> Option<&'static str> {
        match self {
            ValueRef::String(_) | ValueRef::Compressed(_) => None,
            ValueRef::Packed([packed::INTEGERS, ..]) => Some("intset"),
            ValueRef::Packed([packed::HASH_WITH_EXPIRIES, ..]) => Some("listpackex"),
            ValueRef::Packed(_) => Some("listpack"),
            ValueRef::Large(large) => Some(match large.kind() {
                Kind::List => "quicklist",
                Kind::SortedSet => "skiplist",
                Kind::Stream => "stream",
                _ => "hashtable",
            }),
        }
    }

    /// Returns an owned copy.
    pub fn to_owned(self) -> Value {
        match self {
            ValueRef::String(bytes) => Value::String(bytes.into()),
            ValueRef::Packed(block) => Value::Packed(block.into()),
            ValueRef::Large(large) => Value::Large(Box::new(large.clone())),
            ValueRef::Compressed(_) => unreachable!("a scan does not provide the contents of a value"),
        }
    }
}

impl<'a> From<&'a Value> for ValueRef<'a> {
    fn from(value: &'a Value) -> ValueRef<'a> {
        match value {
            Value::String(bytes) => ValueRef::String(bytes),
            Value::Packed(block) => ValueRef::Packed(block),
            Value::Large(large) => ValueRef::Large(large),
        }
    }
}
