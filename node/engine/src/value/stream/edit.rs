//! Changes to a stream: applies operations, and provides the [`Edit`] methods that journal them and can roll them back.
//!
//! Command semantics are outside this crate.

use super::{Group, Keep, Node, Op, Precision, Stream, StreamId};
use crate::value::edit::{Edit, Undo};
use crate::value::large::Collection;
use crate::value::packed::{put_item, take_item};

static NOTHING: Stream = Stream::new();

fn items(fields: &[(&[u8], &[u8])], out: &mut Vec<u8>) {
    for (name, value) in fields {
        put_item(name, out);
        put_item(value, out);
    }
}

fn pairs(mut items: &[u8]) -> Vec<(&[u8], &[u8])> {
    std::iter::from_fn(|| Some((take_item(&mut items)?, take_item(&mut items)?))).collect()
}

impl Stream {
    pub(in crate::value) fn apply(&mut self, op: &Op<'_>) {
        match *op {
            Op::Entry { id, begins, added, fields } => {
                self.put(id, &pairs(fields), begins);
                if let Some(added) = added {
                    self.last_id = id;
                    self.entries_added = added;
                }
            }
            Op::Gone { id } => _ = self.take_out(id),
            Op::Before { id } => _ = self.trim(Keep::From(id), Precision::Exact),
            Op::State { last_id, max_deleted_id, entries_added } => {
                self.set(last_id, Some(entries_added), Some(max_deleted_id));
            }
            Op::Group { name, last_delivered, entries_read } => {
                self.groups.get_or_insert_default().set(name, last_delivered, entries_read);
            }
            Op::Ungroup { name } => {
                if let Some(groups) = &mut self.groups {
                    groups.remove(name);
                    if groups.is_empty() {
                        self.groups = None;
                    }
                }
            }
            Op::Consumer { group, name, seen_ms, active_ms } => {
                self.change_group(group, |group| group.set_consumer(name, seen_ms, active_ms));
            }
            Op::Leave { group, name } => self.change_group(group, |group| group.remove_consumer(name)),
            Op::Pending { group, consumer, id, delivered_ms, count } => {
                self.change_group(group, |group| group.set_pending(id, consumer, delivered_ms, count));
            }
            Op::Acked { group, id } => self.change_group(group, |group| group.remove_pending(id)),
            _ => {}
        }
    }

    /// Encodes the operations that restore the entries of `nodes` that have been trimmed from this stream.
    pub(in crate::value) fn encode_trimmed(&self, nodes: &[Node], ops: &mut Vec<u8>) {
        let first = (!self.is_empty()).then(|| self.first_id());
        let entries = nodes.iter().flat_map(|node| node.entries().enumerate());
        for (index, entry) in entries.take_while(|(_, entry)| first.is_none_or(|first| entry.id < first)) {
            let mut fields = Vec::new();
            items(&entry.fields().collect::<Vec<_>>(), &mut fields);
            Op::Entry { id: entry.id, begins: index == 0, added: None, fields: &fields }.encode(ops);
        }
    }

    fn change_group(&mut self, name: &[u8], change: impl FnOnce(&mut Group)) {
        if let Some(groups) = &mut self.groups {
            groups.change(name, change);
        }
    }

    pub(super) fn state(&self) -> Op<'static> {
        let Stream { last_id, max_deleted_id, entries_added, .. } = *self;
        Op::State { last_id, max_deleted_id, entries_added }
    }
}

impl Edit {
    /// Returns the stream in its current state.
    pub fn stream(&self) -> &Stream {
        self.value().as_stream().unwrap_or(&NOTHING)
    }

    fn stream_mut(&mut self) -> Option<&mut Stream> {
        if let Collection::Stream(stream) = &mut self.grow().0 { Some(stream) } else { None }
    }

    /// Applies an operation, and records it and its inverse if the edit is journaled.
    fn perform(&mut self, op: &Op<'_>, undo: impl FnOnce(&Stream, &mut Vec<u8>)) {
        self.is_changed = true;
        if self.notes {
            let mut bytes = Vec::new();
            undo(self.stream(), &mut bytes);
            op.encode(&mut self.ops);
            self.undo.push(Undo::Op(bytes));
        }
        if let Some(stream) = self.stream_mut() {
            stream.apply(op);
        }
    }

    /// Appends a stream entry. Returns `false` if `id` is not greater than the last ID.
    pub fn append_entry(&mut self, id: StreamId, fields: &[(&[u8], &[u8])]) -> bool {
        self.append_beginning(id, fields, false)
    }

    /// Like [`Edit::append_entry`], but always starts a new node.
    pub fn begin_node(&mut self, id: StreamId, fields: &[(&[u8], &[u8])]) -> bool {
        self.append_beginning(id, fields, true)
    }

    fn append_beginning(&mut self, id: StreamId, fields: &[(&[u8], &[u8])], begins: bool) -> bool {
        let before = self.stream().state();
        let begins = begins || self.stream().last_node_entries() >= self.fits.elements;
        let appended = self.stream_mut().and_then(|stream| stream.append_at_node(id, fields, begins));
        let Some(begins) = appended else { return false };

        self.is_changed = true;
        if self.notes {
            let mut text = Vec::new();
            let mut undo = Vec::new();
            items(fields, &mut text);
            let added = Some(self.stream().entries_added());
            Op::Entry { id, begins, added, fields: &text }.encode(&mut self.ops);
            Op::Gone { id }.encode(&mut undo);
            before.encode(&mut undo);
            self.undo.push(Undo::Op(undo));
        }
        true
    }

    /// Deletes a stream entry. Returns `false` if it does not exist.
    pub fn delete_entry(&mut self, id: StreamId) -> bool {
        let Some(entry) = self.stream().get(id) else { return false };

        let mut undo = Vec::new();
        let before = self.stream().state();
        if self.notes {
            let mut text = Vec::new();
            items(&entry.fields().collect::<Vec<_>>(), &mut text);
            Op::Entry { id, begins: false, added: None, fields: &text }.encode(&mut undo);
            before.encode(&mut undo);
        }

        let Some(stream) = self.stream_mut() else { return false };
        stream.delete(id);
        let state = stream.state();
        self.is_changed = true;

        if self.notes {
            Op::Gone { id }.encode(&mut self.ops);
            state.encode(&mut self.ops);
            self.undo.push(Undo::Op(undo));
        }
        true
    }

    /// Removes entries from the front of the stream and returns their number.
    pub fn trim_entries(&mut self, keep: Keep, precision: Precision) -> u64 {
        let notes = self.notes;
        let mut nodes = Vec::new();
        let Some(stream) = self.stream_mut() else { return 0 };
        let gone = stream.trim_keeping(keep, precision, notes.then_some(&mut nodes));
        if gone == 0 {
            return 0;
        }

        let is_empty = stream.is_empty();
        let first = stream.first_id();
        self.is_changed = true;
        if notes {
            let first = if is_empty { StreamId::MAX } else { first };
            Op::Before { id: first }.encode(&mut self.ops);
            if is_empty {
                Op::Gone { id: first }.encode(&mut self.ops);
            }
            self.undo.push(Undo::Front(nodes));
        }
        gone
    }

    /// Overrides the stream's metadata, as `XSETID` does.
    pub fn set_stream(&mut self, last_id: StreamId, entries_added: u64, max_deleted_id: StreamId) {
        let op = Op::State { last_id, max_deleted_id, entries_added };
        self.perform(&op, |stream, undo| stream.state().encode(undo));
    }

    /// Creates a consumer group, or updates its position.
    pub fn put_group(&mut self, name: &[u8], last_delivered: StreamId, entries_read: Option<u64>) {
        self.perform(&Op::Group { name, last_delivered, entries_read }, |stream, undo| match stream.group(name) {
            Some(group) => group_op(name, group).encode(undo),
            None => Op::Ungroup { name }.encode(undo),
        });
    }

    /// Removes a consumer group. Returns `false` if it does not exist.
    pub fn remove_group(&mut self, name: &[u8]) -> bool {
        if self.stream().group(name).is_none() {
            return false;
        }
        self.perform(&Op::Ungroup { name }, |stream, undo| {
            let Some(group) = stream.group(name) else { return };
            group_op(name, group).encode(undo);
            for (consumer, _) in group.consumers() {
                consumer_op(name, group, consumer).encode(undo);
                pending_ops(name, group, consumer, undo);
            }
        });
        true
    }

    /// Creates a consumer in an existing group, or updates its timestamps.
    pub fn put_consumer(&mut self, group: &[u8], name: &[u8], seen_ms: u64, active_ms: Option<u64>) {
        self.perform(&Op::Consumer { group, name, seen_ms, active_ms }, |stream, undo| match stream.group(group) {
            Some(of) if of.consumer(name).is_some() => consumer_op(group, of, name).encode(undo),
            _ => Op::Leave { group, name }.encode(undo),
        });
    }

    /// Updates the last-seen time of an existing consumer. This change is not journaled.
    pub fn note_consumer(&mut self, group: &[u8], name: &[u8], seen_ms: u64) {
        let Some(stream) = self.stream_mut() else { return };
        stream.change_group(group, |group| group.note_seen(name, seen_ms));
    }

    /// Removes a consumer and returns the number of entries that were pending for it, or `None` if it does not exist.
    pub fn remove_consumer(&mut self, group: &[u8], name: &[u8]) -> Option<usize> {
        let pending = self.stream().group(group)?.consumer(name)?.pending_len();
        self.perform(&Op::Leave { group, name }, |stream, undo| {
            let Some(of) = stream.group(group) else { return };
            consumer_op(group, of, name).encode(undo);
            pending_ops(group, of, name, undo);
        });
        Some(pending)
    }

    /// Makes an entry pending for `consumer` in an existing group, taking it from any other consumer.
    pub fn put_pending(&mut self, group: &[u8], id: StreamId, consumer: &[u8], delivered_ms: u64, count: u64) {
        let op = Op::Pending { group, consumer, id, delivered_ms, count };
        self.perform(&op, |stream, undo| {
            pending_op(stream, group, id, undo);
            if stream.group(group).is_some_and(|of| of.consumer(consumer).is_none()) {
                Op::Leave { group, name: consumer }.encode(undo);
            }
        });
    }

    /// Removes an entry from a group's pending entries. Returns `false` if it is not pending.
    pub fn remove_pending(&mut self, group: &[u8], id: StreamId) -> bool {
        if self.stream().group(group).and_then(|group| group.pending_at(id)).is_none() {
            return false;
        }
        self.perform(&Op::Acked { group, id }, |stream, undo| pending_op(stream, group, id, undo));
        true
    }
}

fn group_op<'a>(name: &'a [u8], group: &Group) -> Op<'a> {
    Op::Group { name, last_delivered: group.last_delivered(), entries_read: group.entries_read() }
}

fn consumer_op<'a>(group: &'a [u8], of: &Group, name: &'a [u8]) -> Op<'a> {
    let (seen_ms, active_ms) = of.consumer(name).map(|of| (of.seen_ms, of.active_ms)).unwrap_or_default();
    Op::Consumer { group, name, seen_ms, active_ms }
}

/// Encodes the operation that restores an entry's current pending state.
fn pending_op(stream: &Stream, group: &[u8], id: StreamId, undo: &mut Vec<u8>) {
    match stream.group(group).and_then(|of| of.pending_at(id)) {
        Some(pending) => {
            let consumer = &pending.consumer[..];
            let delivered_ms = pending.delivered_ms;
            Op::Pending { group, consumer, id, delivered_ms, count: pending.count }.encode(undo);
        }
        None => Op::Acked { group, id }.encode(undo),
    }
}

fn pending_ops(group: &[u8], of: &Group, consumer: &[u8], undo: &mut Vec<u8>) {
    for (id, pending) in of.pending_of(consumer, ..) {
        let delivered_ms = pending.delivered_ms;
        Op::Pending { group, consumer, id, delivered_ms, count: pending.count }.encode(undo);
    }
}
