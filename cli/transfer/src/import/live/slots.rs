//! Follows slot migrations in a source cluster, where each primary has its own import.
//!
//! When a key moves, one stream deletes it and another creates it, and the two imports can apply them in either order.
//! Commands are therefore replayed only for a *settled* slot, which the source owned outright both before and after the
//! batch. Keys of any other slot are read again. If the source redirects the read, the import hands the key over to
//! the import of its new owner, which copies it after this one has stopped writing it.

use super::Live;
use super::channel::{CHANNEL, ImportMessage, Offer};
use super::connections::{SourceClient, offset_in};
use super::keys::SourceKey;
use crate::import::commands::SourceWrite;
use dcache_app::App;
use dcache_app::error::Result;
use dcache_client::Value;
use dcache_protocol::resp::value::owned_args;
use dcache_protocol::slot::SLOTS;
use dcache_protocol::slot_of;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of keys in one message.
const MESSAGE_KEYS: usize = 1000;

/// Interval at which unconfirmed keys are handed over again.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);

/// The source's relation to a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ownership {
    Foreign,
    Owned,
    Migrating,
    Importing,
}

/// The slots of the source, and the keys that are being handed over.
#[derive(Debug, Default)]
pub struct Slots {
    /// The IDs of the cluster's nodes, with the source's first.
    nodes: Vec<String>,
    /// The slot list of the source or its primary, as `CLUSTER NODES` shows it.
    list: String,
    ownership: Vec<Ownership>,
    /// For each slot, the replication offset after which it has been settled, or `u64::MAX` if it is not.
    settled_after: Vec<u64>,
    /// Whether a slot moved away while the RDB file was imported.
    moved_while_loading: bool,
    /// The keys that another import must copy, each with the number of the first offer that can include it. A copy
    /// made for an earlier offer may have been overwritten by this import.
    pub moved_away: BTreeMap<SourceKey, u64>,
    next_offer: u64,
    /// The last key that was offered, and the time at which the last pass over `moved_away` ended.
    offered: Option<SourceKey>,
    offered_at: Option<Instant>,
    /// The keys that this import has been asked to copy, and those of them that it must still confirm.
    handed_over: BTreeMap<SourceKey, Offer>,
    copied: BTreeMap<Offer, Vec<SourceKey>>,
}

impl Slots {
    /// Reads the source's slots. Returns `None` if it is not a cluster node, or does not reveal them.
    pub async fn load(app: &App, source: &mut SourceClient) -> Result<Option<Slots>> {
        if !source.is_cluster {
            return Ok(None);
        }
        let Value::Bulk(nodes) = source.call(&["CLUSTER", "NODES"]).await? else {
            app.out.status("the source refuses CLUSTER NODES, so its slots must not move during the import");
            return Ok(None);
        };
        let mut slots = Slots::default();
        slots.apply(&String::from_utf8_lossy(&nodes), 0);
        Ok(Some(slots))
    }

    /// Reads the source's slots after its RDB file has been imported.
    pub async fn finish_loading(&mut self, source: &mut SourceClient) -> Result<()> {
        let before = self.ownership.clone();
        self.update(source).await?;
        self.moved_while_loading = before
            .iter()
            .zip(&self.ownership)
            .any(|(before, now)| *before != Ownership::Foreign && *now == Ownership::Foreign);
        Ok(())
    }

    /// Returns whether the slot of `key` has been settled since before the command that ends at `offset`.
    pub fn is_settled(&self, key: &SourceKey, offset: u64) -> bool {
        self.settled_after[slot_of(&key.name).index()] < offset
    }

    pub fn is_importing(&self, key: &SourceKey) -> bool {
        self.of(key) == Ownership::Importing
    }

    pub fn is_handed_over(&self, key: &SourceKey) -> bool {
        self.handed_over.contains_key(key)
    }

    /// Returns a slot that is being migrated to or from the source.
    pub fn in_migration(&self) -> Option<usize> {
        self.ownership.iter().position(|slot| matches!(slot, Ownership::Migrating | Ownership::Importing))
    }

    /// Returns whether `command` only coordinates an atomic slot migration, or removes the source's copy of slots that
    /// it has lost. Such a removal names no keys, so it is not harmless if the RDB file has overwritten newer values.
    pub fn is_migration_step(&self, command: &SourceWrite) -> bool {
        let is_unsettled = |slot: u64| self.settled_after.get(slot as usize).is_some_and(|after| *after >= command.end);
        match (&*command.name, &*command.arg(1).to_ascii_uppercase()) {
            ("CLUSTER", b"SYNCSLOTS") => true,
            ("CLUSTER", b"FLUSHSLOT") => !self.moved_while_loading && command.number(2).is_some_and(is_unsettled),
            ("TRIMSLOTS", _) => !self.moved_while_loading,
            _ => false,
        }
    }

    /// Records that `key` has been read and restored. Returns whether the source has lost its slot.
    pub fn finish_read(&mut self, key: &SourceKey) -> bool {
        if let Some((key, offer)) = self.handed_over.remove_entry(key) {
            self.copied.entry(offer).or_default().push(key);
        }
        self.of(key) == Ownership::Foreign
    }

    /// Records that the import of the new owner of `key` must copy it.
    pub fn hand_over(&mut self, key: SourceKey) {
        self.moved_away.insert(key, self.next_offer);
    }

    /// Records that `keys` were copied after `offer` was made.
    fn confirm(&mut self, offer: &Offer, keys: &[SourceKey]) {
        for key in keys.iter().filter(|_| self.nodes.first() == Some(&offer.node)) {
            if self.moved_away.get(key).is_some_and(|first| *first <= offer.number) {
                self.moved_away.remove(key);
            }
        }
    }

    fn of(&self, key: &SourceKey) -> Ownership {
        self.ownership[slot_of(&key.name).index()]
    }

    async fn update(&mut self, source: &mut SourceClient) -> Result<()> {
        let requests = [owned_args(&[b"CLUSTER", b"NODES"]), owned_args(&[b"INFO", b"replication"])];
        let [Value::Bulk(nodes), info] = &source.pipeline(&requests).await?[..] else {
            return Err(source.server.refused("CLUSTER NODES", "the reply has no list of nodes"));
        };
        self.apply(&String::from_utf8_lossy(nodes), offset_in(info).unwrap_or_default());
        Ok(())
    }

    /// Applies a reply to `CLUSTER NODES` that the source sent before it reached the replication offset `offset`.
    fn apply(&mut self, nodes: &str, offset: u64) {
        // The fields are the ID, address, flags, primary, ping time, pong time, epoch, link state and slots.
        let mut lines: Vec<Vec<&str>> = nodes.lines().map(|line| line.splitn(9, ' ').collect()).collect();
        lines.retain(|fields| fields.len() >= 8);
        lines.sort_by_key(|fields| !fields[2].contains("myself"));
        self.nodes = lines.iter().map(|fields| fields[0].into()).collect();

        let primary = lines.first().and_then(|own| lines.iter().find(|fields| fields[0] == own[3]));
        let list = primary.or(lines.first()).and_then(|fields| fields.get(8)).copied().unwrap_or_default();
        if list == self.list && !self.ownership.is_empty() {
            return;
        }

        self.list = list.into();
        self.ownership = vec![Ownership::Foreign; usize::from(SLOTS)];
        // The list has ranges such as `0-5460`, followed by migrations such as `[93->-ID]` and `[77-<-ID]`.
        for item in list.split_whitespace() {
            let (first, rest) = item.split_once('-').unwrap_or((item, item));
            let (first, last, ownership) = match first.strip_prefix('[') {
                Some(slot) if rest.starts_with('>') => (slot, slot, Ownership::Migrating),
                Some(slot) => (slot, slot, Ownership::Importing),
                None => (first, rest, Ownership::Owned),
            };
            if let Ok(first) = first.parse::<usize>()
                && let Ok(last) = last.parse::<usize>()
                && let Some(slots) = self.ownership.get_mut(first..=last)
            {
                slots.fill(ownership);
            }
        }

        self.settled_after.resize(usize::from(SLOTS), u64::MAX);
        for (after, ownership) in self.settled_after.iter_mut().zip(&self.ownership) {
            *after = if *ownership == Ownership::Owned { offset.min(*after) } else { u64::MAX };
        }
    }

    /// Returns the messages that are due: confirmations, and the next part of the keys that are not confirmed yet.
    fn outgoing(&mut self) -> Vec<ImportMessage> {
        let node = self.nodes.first().cloned().unwrap_or_default();
        let copied = |(Offer { node, number }, keys)| ImportMessage::Copied { node, offer: number, keys };
        let mut messages: Vec<_> = std::mem::take(&mut self.copied).into_iter().map(copied).collect();
        if self.moved_away.is_empty() || self.offered_at.is_some_and(|at| at.elapsed() < RESEND_INTERVAL) {
            return messages;
        }
        let rest = self.offered.take().map_or_else(|| self.moved_away.range(..), |last| self.moved_away.range(last..));
        let keys: Vec<SourceKey> = rest.take(MESSAGE_KEYS).map(|(key, _)| key.clone()).collect();
        self.offered = keys.get(MESSAGE_KEYS - 1).cloned();
        self.offered_at = self.offered.is_none().then(Instant::now);
        messages.push(ImportMessage::Moved { node, offer: self.next_offer, keys });
        self.next_offer += 1;
        messages
    }
}

impl Live<'_> {
    /// Reads the source's slots again, if it is a cluster node.
    pub(super) async fn update_slots(&mut self) -> Result<()> {
        match &mut self.slots {
            Some(slots) => slots.update(&mut self.source).await,
            None => Ok(()),
        }
    }

    /// Handles the other imports' messages about moved keys, and sends this one's.
    pub(super) async fn exchange_moved_keys(&mut self) -> Result<()> {
        let inbox = std::mem::take(&mut self.mailbox.borrow_mut().inbox);
        if !inbox.is_empty() {
            self.update_slots().await?;
        }

        let Some(slots) = &mut self.slots else { return Ok(()) };
        for message in inbox {
            match message {
                ImportMessage::Moved { node, offer: number, mut keys } if slots.nodes.contains(&node) => {
                    let offer = Offer { node, number };
                    keys.retain(|key| matches!(slots.of(key), Ownership::Owned | Ownership::Importing));
                    keys.retain(|key| self.wanted.target(key.database).is_some());
                    slots.handed_over.extend(keys.iter().map(|key| (key.clone(), offer.clone())));
                    self.stale.mark_all(keys, 0);
                }
                ImportMessage::Copied { node, offer: number, keys } => slots.confirm(&Offer { node, number }, &keys),
                _ => {}
            }
        }

        for message in slots.outgoing() {
            // A message that is lost or refused leaves its keys unconfirmed, which `--switch` reports.
            let request = owned_args(&[b"PUBLISH", CHANNEL.as_bytes(), message.encode()?.as_bytes()]);
            self.cluster.attempt(&[request]).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_copy_does_not_confirm_a_handover() {
        let keys = [SourceKey { database: 0, name: b"a".to_vec() }];
        let mut slots = Slots { nodes: vec!["own".into(), "other".into()], ..Slots::default() };
        slots.hand_over(keys[0].clone());
        assert_eq!(slots.outgoing().len(), 1);
        // The key returns, is written by this import, and moves away again.
        slots.hand_over(keys[0].clone());
        for (node, number, unconfirmed) in [("own", 0, 1), ("other", 1, 1), ("own", 1, 0)] {
            slots.confirm(&Offer { node: node.into(), number }, &keys);
            assert_eq!(slots.moved_away.len(), unconfirmed, "{node} {number}");
        }
    }

    #[test]
    fn slot_settles_after_its_migration() {
        let key = SourceKey { database: 0, name: b"a".to_vec() };
        let mut slots = Slots::default();
        for (list, offset, is_settled) in [
            ("0-16383", 0, [true, true]),
            ("0-16383 [15495->-other]", 10, [false, false]),
            ("0-15494 16000", 20, [false, false]),
            ("0-15494 [15495-<-other]", 30, [false, false]),
            ("0-15495", 40, [false, true]),
            ("1-15495", 50, [false, true]),
        ] {
            let nodes =
                format!("other h:2@3 master - 0 0 1 connected\nown h:1@2 myself,master - 0 0 2 connected {list}\n");
            slots.apply(&nodes, offset);
            assert_eq!([40, 41].map(|offset| slots.is_settled(&key, offset)), is_settled, "{list}");
            assert_eq!(slots.in_migration(), list.contains('[').then_some(15495));
        }
    }
}
