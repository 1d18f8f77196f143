//! Deletion that takes consumer groups into account: `XDELEX`, `XACKDEL`, and trimming with `DELREF` or `ACKED`.

use super::parse_id;
use crate::Context;
use crate::collection::{error, is, when};
use crate::number::parse_integer;
use dcache_engine::{Edit, Keep, Kind, Precision, Stream, StreamId};
use dcache_protocol::error::WireError;
use std::ops::Range;

/// Implements `XDELEX key [KEEPREF|DELREF|ACKED] IDS numids id [id ...]`.
pub fn xdelex(context: &mut Context<'_>) -> Result<(), WireError> {
    delete(context, None)
}

/// Implements `XACKDEL key group [KEEPREF|DELREF|ACKED] IDS numids id [id ...]`.
pub fn xackdel(context: &mut Context<'_>) -> Result<(), WireError> {
    delete(context, Some(context.arg(2)))
}

/// The treatment of an entry that consumer groups still refer to.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum References {
    /// `KEEPREF`: the entry is deleted, but stays in the groups' pending lists.
    #[default]
    Keep,
    /// `DELREF`: the entry is deleted from the pending lists too.
    Delete,
    /// `ACKED`: the entry stays until every group has read and acknowledged it.
    Respect,
}

/// The reply for one ID.
#[derive(Clone, Copy)]
enum Outcome {
    Missing = -1,
    Deleted = 1,
    Referenced = 2,
}

impl References {
    pub fn named(option: &[u8]) -> Option<References> {
        match () {
            () if is(option, "keepref") => Some(References::Keep),
            () if is(option, "delref") => Some(References::Delete),
            () if is(option, "acked") => Some(References::Respect),
            () => None,
        }
    }

    /// Trims a stream, and returns the number of entries removed.
    pub fn trim(self, edit: &mut Edit, keep: Keep, precision: Precision) -> u64 {
        if self == References::Keep {
            return edit.trim_entries(keep, precision);
        }

        let stream = edit.stream();
        let ids = self.trimmable(stream, keep, precision);
        let last_id = stream.last_id();
        let entries_added = stream.entries_added();
        let max_deleted_id = stream.max_deleted_id();

        // Entries at the front are removed, and replicated, in one operation.
        let entries = stream.range(StreamId::MIN..=StreamId::MAX);
        let leading = ids.iter().zip(entries).take_while(|(id, entry)| **id == entry.id).count();
        edit.trim_entries(Keep::Length(stream.len() - leading as u64), Precision::Exact);
        if leading < ids.len() {
            for id in &ids[leading..] {
                edit.delete_entry(*id);
            }
            // Trimming does not raise the highest deleted ID.
            edit.set_stream(last_id, entries_added, max_deleted_id);
        }

        for id in &ids {
            self.release(edit, *id);
        }
        ids.len() as u64
    }

    /// Returns the IDs to trim. As in Redis, `~` only limits their number, and the search ends with the first node that
    /// the threshold does not cover completely.
    fn trimmable(self, stream: &Stream, keep: Keep, precision: Precision) -> Vec<StreamId> {
        let read_by_all = stream.groups().map(|(_, group)| group.last_delivered()).min();
        let is_unread = |id| self == References::Respect && read_by_all.is_some_and(|last| id > last);
        let is_excess = |id, removed: usize| match keep {
            Keep::Length(length) => stream.len() - removed as u64 > length,
            Keep::From(first) => id < first,
        };

        let mut ids = Vec::new();
        for node in stream.by_node() {
            let node: Vec<StreamId> = node.map(|entry| entry.id).collect();
            let most = ids.len() + node.len();
            if matches!(precision, Precision::Nodes { limit: Some(limit) } if most as u64 > limit) {
                break;
            }

            let is_last = node.last().is_some_and(|last| !is_excess(*last, most - 1) || is_unread(*last));
            for id in node {
                if is_excess(id, ids.len()) && !self.protects(stream, id) {
                    ids.push(id);
                }
            }
            if is_last {
                break;
            }
        }
        ids
    }

    /// Returns whether the entry must stay for the sake of a group.
    fn protects(self, stream: &Stream, id: StreamId) -> bool {
        self == References::Respect
            && stream.groups().any(|(_, group)| id > group.last_delivered() || group.pending_at(id).is_some())
    }

    /// Removes a deleted entry from all pending lists, if `DELREF` was given.
    fn release(self, edit: &mut Edit, id: StreamId) {
        if self == References::Delete {
            let groups = edit.stream().groups().filter(|(_, group)| group.pending_at(id).is_some());
            let names: Vec<Vec<u8>> = groups.map(|(name, _)| name.to_vec()).collect();
            for name in &names {
                edit.remove_pending(name, id);
            }
        }
    }
}

/// Deletes the request's entries. With a `group`, acknowledges them first and skips those that are not pending in it.
fn delete(context: &mut Context<'_>, group: Option<&[u8]>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let exists = match group {
        Some(group) => context.stream(&mut guard, key)?.is_some_and(|stream| stream.group(group).is_some()),
        None => context.stream_unread(&mut guard, key)?.is_some(),
    };

    let (references, indexes) = parse(context, 2 + usize::from(group.is_some()))?;
    let mut outcomes = vec![Outcome::Missing; indexes.len()];
    if exists {
        let ids = indexes.map(|at| parse_id(context.arg(at), 0)).collect::<Result<Vec<StreamId>, _>>()?;
        let events = |has_deleted: &bool| when(*has_deleted, &["xdel"]);
        context.edit_in(&mut guard, key, Kind::Stream, 0, events, |edit| {
            let length = edit.stream().len();
            for (id, outcome) in ids.into_iter().zip(&mut outcomes) {
                if group.is_some_and(|group| !edit.remove_pending(group, id)) {
                    continue;
                }

                references.release(edit, id);
                if references.protects(edit.stream(), id) {
                    *outcome = Outcome::Referenced;
                } else if edit.delete_entry(id) || group.is_some() {
                    *outcome = Outcome::Deleted;
                }
            }
            Ok(edit.stream().len() < length)
        })?;
    }

    context.reply.array(outcomes.len());
    for outcome in outcomes {
        context.reply.integer(outcome as i64);
    }
    Ok(())
}

/// Parses the options from index `at`. The range holds the indexes of the IDs.
fn parse(context: &Context<'_>, mut at: usize) -> Result<(References, Range<usize>), WireError> {
    let end = context.args.len();
    let mut references = None;
    let mut ids = None;
    while at < end {
        if references.is_none()
            && let Some(named) = References::named(context.arg(at))
        {
            references = Some(named);
            at += 1;
        } else if is(context.arg(at), "ids") && at + 1 < end {
            let count = parse_integer(context.arg(at + 1)).and_then(|count| usize::try_from(count).ok());
            let count =
                count.filter(|count| *count > 0).ok_or_else(|| error("Number of IDs must be a positive integer"))?;
            if count > end - (at + 2) {
                return Err(error("The `numids` parameter must match the number of arguments"));
            }
            ids = Some(at + 2..at + 2 + count);
            at += 2 + count;
        } else {
            return Err(WireError::Syntax);
        }
    }

    Ok((references.unwrap_or_default(), ids.ok_or_else(|| error("IDS option is required"))?))
}
