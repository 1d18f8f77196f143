//! Key tags: labels that many keys can share, so that they can be invalidated together.
//!
//! The engine applies invalidations (`Invalidations`), and `core` broadcasts them to all nodes. Only the hash of a tag
//! name is stored, so a client can test whether a key has a tag but cannot list the names.

mod inherit;

pub(crate) use inherit::NewTags;
pub use inherit::dump;

use crate::events::EventClass;
use crate::number::parse_integer;
use crate::{Context, refused};
use dcache_engine::{TAGS_MAX, TagHash};
use dcache_protocol::error::WireError;
use std::collections::BTreeSet;

/// Maximum length of a tag name, in bytes.
pub const TAG_BYTES_MAX: usize = 1024;

/// Maximum number of keys from which one value can inherit tags.
const PARTS_MAX: usize = 1024;

fn error(text: impl std::fmt::Display) -> WireError {
    WireError::Other(format!("ERR {text}"))
}

/// Validates and hashes tag names.
pub fn hashes_of<'a>(names: impl Iterator<Item = &'a [u8]>) -> Result<Vec<TagHash>, WireError> {
    let hash = |name: &[u8]| match name.len() {
        0 => Err(error("tag name must not be empty")),
        1..=TAG_BYTES_MAX => Ok(TagHash::of(name)),
        _ => Err(error(format_args!("tag name must be at most {TAG_BYTES_MAX} bytes"))),
    };
    names.map(hash).collect()
}

/// Parses the tag count that follows `TAGS` or `TAGHASHES`.
pub(crate) fn count_of(arg: Option<&[u8]>) -> Result<usize, WireError> {
    let count = arg.ok_or(WireError::Syntax).and_then(|arg| parse_integer(arg).ok_or(WireError::NotInteger))?;
    usize::try_from(count).ok().filter(|count| *count <= TAGS_MAX).ok_or_else(too_many)
}

/// Parses the key count that follows `TAGSOF`.
pub(crate) fn count_of_parts(arg: Option<&[u8]>) -> Result<usize, WireError> {
    let count = parse_integer(arg.ok_or(WireError::Syntax)?).ok_or(WireError::NotInteger)?;
    let count = usize::try_from(count).ok().filter(|count| *count <= PARTS_MAX);
    count.ok_or_else(|| error(format_args!("TAGSOF takes 0 to {PARTS_MAX} keys")))
}

fn too_many() -> WireError {
    error(format_args!("a key can have at most {TAGS_MAX} tags"))
}

/// Implements `TAG ADD key tag [tag ...]`.
pub fn add(context: &mut Context<'_>) -> Result<(), WireError> {
    // A full engine still relocates a protected entry, so the memory for its growth is checked here.
    let key = context.arg(2);
    let namespace = context.namespaces.of(context.database, key);
    drop(context.reserve_and_lock(key, namespace, dcache_engine::max_tag_bytes(TAGS_MAX))?);

    change(context, |tags, tag| !has_tag(tags, tag) && tags.insert(tag))
}

/// Implements `TAG REMOVE key tag [tag ...]`.
pub fn remove(context: &mut Context<'_>) -> Result<(), WireError> {
    change(context, |tags, tag| tags.extract_if(.., |own| own.matches(tag)).count() > 0)
}

fn has_tag(tags: &BTreeSet<TagHash>, tag: TagHash) -> bool {
    tags.iter().any(|own| own.matches(tag))
}

/// Applies `change` to the key's tags for each named tag, and replies with the number added or removed. The new
/// tags get the current invalidation time.
fn change(
    context: &mut Context<'_>,
    change: impl Fn(&mut BTreeSet<TagHash>, TagHash) -> bool,
) -> Result<(), WireError> {
    let named = hashes_of(context.args.iter().skip(3))?;
    let key = context.arg(2);

    let mut guard = context.lock(key);
    let Some(entry) = guard.peek(context.database, key, context.now_ms) else {
        context.reply.integer(0);
        return Ok(());
    };

    let mut tags: BTreeSet<TagHash> = entry.tags().hashes().collect();
    let mut changed = 0;
    for tag in named {
        changed += usize::from(change(&mut tags, context.keyspace.engine.shared_tag(tag)));
        if tags.len() > TAGS_MAX {
            return Err(too_many());
        }
    }

    if changed > 0 {
        let count_before = entry.tags().hashes().len();
        let is_added = tags.len() > count_before;
        guard.set_tags(context.database, key, tags, context.now_ms).map_err(refused)?;

        let is_kept = !is_added || context.check_added_tags(&mut guard, key, count_before == 0)?;
        context.notify(EventClass::GENERIC, if is_kept { "tag" } else { "del" }, key);
    }

    context.reply.integer(changed as i64);
    Ok(())
}

/// Implements `TAG HAS key tag [tag ...]`, which replies with the number of listed tags that the key has.
pub fn has(context: &mut Context<'_>) -> Result<(), WireError> {
    let named = hashes_of(context.args.iter().skip(3))?;
    let key = context.arg(2);

    let mut guard = context.lock(key);
    let entry = guard.peek(context.database, key, context.now_ms);
    let tags: BTreeSet<TagHash> = entry.iter().flat_map(|entry| entry.tags().hashes()).collect();

    context.reply.integer(named.iter().filter(|tag| has_tag(&tags, **tag)).count() as i64);
    Ok(())
}

/// Implements `STALE key [key ...]`, which marks the keys as expired. They are deleted unless their namespace has a
/// stale-while-revalidate window.
pub fn stale(context: &mut Context<'_>) -> Result<(), WireError> {
    for key in context.args.iter().skip(1) {
        let mut guard = context.lock(key);
        context.note_deletion(&mut guard, key, true);
        let was_fresh = guard.expire_now(context.database, key, context.now_ms).map_err(refused)?;
        if was_fresh {
            context.notify(EventClass::GENERIC, "expire", key);
        }
    }

    context.reply.ok();
    Ok(())
}

/// Implements `TAG HELP`.
pub fn help(context: &mut Context<'_>) -> Result<(), WireError> {
    crate::help::of(
        &mut context.reply,
        "TAG",
        &[
            (
                "ADD <key> <tag> [<tag> ...]",
                "Add tags to a key and return the number added. Earlier invalidations apply only to a late fill.",
            ),
            ("DUMP <key>", "Return the serialized tags of a key, for the TAGDUMP option of SET and RESTORE."),
            ("HAS <key> <tag> [<tag> ...]", "Return the number of the given tags that a key has."),
            ("REMOVE <key> <tag> [<tag> ...]", "Remove tags from a key and return the number removed."),
        ],
    );
    Ok(())
}
