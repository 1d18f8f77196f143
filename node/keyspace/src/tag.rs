//! Tags of keys: names that many keys share, by which they are invalidated together. What ends them is in the engine (`Invalidations`), and
//! who has all nodes do it in `core`.
//!
//! Names are kept as hashes alone. So it can be told whether a key has a tag, and not which ones it has.

mod inherit;

pub(crate) use inherit::NewTags;
pub use inherit::dump;

use crate::events::EventClass;
use crate::number::parse_integer;
use crate::{Context, refused};
use dcache_engine::{TAGS_MAX, TagHash};
use dcache_protocol::error::WireError;
use dcache_protocol::level::TAGS;
use std::collections::BTreeSet;

/// Longest name of a tag.
pub const TAG_BYTES_MAX: usize = 1024;

/// Most keys whose tags one value takes over.
const PARTS_MAX: usize = 1024;

fn error(text: impl std::fmt::Display) -> WireError {
    WireError::Other(format!("ERR {text}"))
}

/// Tags by their names.
pub fn hashes_of<'a>(names: impl Iterator<Item = &'a [u8]>) -> Result<Vec<TagHash>, WireError> {
    let hash = |name: &[u8]| match name.len() {
        0 => Err(error("a tag has a name")),
        1..=TAG_BYTES_MAX => Ok(TagHash::of(name)),
        _ => Err(error(format_args!("a tag has at most {TAG_BYTES_MAX} bytes"))),
    };
    names.map(hash).collect()
}

/// How many tags follow, as `TAGS` says.
pub(crate) fn count_of(arg: Option<&[u8]>) -> Result<usize, WireError> {
    let count = arg.ok_or(WireError::Syntax).and_then(|arg| parse_integer(arg).ok_or(WireError::NotInteger))?;
    usize::try_from(count).ok().filter(|count| *count <= TAGS_MAX).ok_or_else(too_many)
}

/// How many keys follow, as `TAGSOF` says.
pub(crate) fn count_of_parts(arg: Option<&[u8]>) -> Result<usize, WireError> {
    let count = parse_integer(arg.ok_or(WireError::Syntax)?).ok_or(WireError::NotInteger)?;
    let count = usize::try_from(count).ok().filter(|count| *count <= PARTS_MAX);
    count.ok_or_else(|| error(format_args!("TAGSOF takes 0 to {PARTS_MAX} keys")))
}

fn too_many() -> WireError {
    error(format_args!("a key has at most {TAGS_MAX} tags"))
}

impl Context<'_> {
    pub fn may_have_tags(&self) -> Result<(), WireError> {
        check_level(self.level)
    }
}

/// Nodes of a release before do not know of tags.
pub fn check_level(level: u16) -> Result<(), WireError> {
    match level >= TAGS {
        true => Ok(()),
        false => Err(error("keys can have tags once all nodes of the cluster run this release")),
    }
}

pub fn add(context: &mut Context<'_>) -> Result<(), WireError> {
    context.may_have_tags()?;
    change(context, |tags, named| named.iter().filter(|tag| tags.insert(**tag)).count())
}

pub fn remove(context: &mut Context<'_>) -> Result<(), WireError> {
    change(context, |tags, named| named.iter().filter(|tag| tags.remove(*tag)).count())
}

/// Answers how many tags came or went; what the key has counts from now on.
fn change(
    context: &mut Context<'_>,
    change: impl Fn(&mut BTreeSet<TagHash>, &[TagHash]) -> usize,
) -> Result<(), WireError> {
    let named = hashes_of(context.args.iter().skip(3))?;
    let key = context.arg(2);
    let mut guard = context.lock(key);
    let Some(entry) = guard.peek(context.database, key, context.now_ms) else {
        context.reply.integer(0);
        return Ok(());
    };
    let mut tags: BTreeSet<TagHash> = entry.tags().hashes().collect();
    let changed = change(&mut tags, &named);
    if tags.len() > TAGS_MAX {
        return Err(too_many());
    }
    if changed > 0 {
        let is_added = tags.len() > entry.tags().hashes().len();
        guard.set_tags(context.database, key, tags, context.now_ms).map_err(refused)?;
        if is_added {
            context.check_stored_fill(&mut guard, key, false)?;
        }
        context.notify(EventClass::GENERIC, "tag", key);
    }
    context.reply.integer(changed as i64);
    Ok(())
}

/// How many of the tags the key has.
pub fn has(context: &mut Context<'_>) -> Result<(), WireError> {
    let named = hashes_of(context.args.iter().skip(3))?;
    let key = context.arg(2);
    let mut guard = context.lock(key);
    let entry = guard.peek(context.database, key, context.now_ms);
    let tags: BTreeSet<TagHash> = entry.iter().flat_map(|entry| entry.tags().hashes()).collect();
    context.reply.integer(named.iter().filter(|tag| tags.contains(tag)).count() as i64);
    Ok(())
}

/// The time of these keys is over. Where their namespace keeps nothing past its time they are gone.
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

pub fn help(context: &mut Context<'_>) -> Result<(), WireError> {
    crate::help::of(
        &mut context.reply,
        "TAG",
        &[
            (
                "ADD <key> <tag> [<tag> ...]",
                "Give a key tags; answer how many it did not have. They count from now on.",
            ),
            ("DUMP <key>", "Answer the tags of a key as a text for TAGDUMP of SET and RESTORE."),
            ("HAS <key> <tag> [<tag> ...]", "Answer how many of these tags a key has."),
            ("REMOVE <key> <tag> [<tag> ...]", "Take tags from a key; answer how many it had."),
        ],
    );
    Ok(())
}
