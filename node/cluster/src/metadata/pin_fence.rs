//! The fence around a change of the pins.
//!
//! Pinning decides where keys are stored, and no data moves when it changes. A change is therefore accepted only while
//! none of the keys that it would relocate exists:
//!
//! 1. A node raises the fence. From then on, primaries refuse writes to those keys.
//! 2. The node has every primary look for them.
//! 3. If there are none, it proposes the change, which lowers the fence. Otherwise it only lowers the fence.
//!
//! The fence also falls if that node goes down. A change whose fence has fallen is refused.

use super::{ChangeRefused, Command, Metadata};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::namespace::Pinning;
use dcache_protocol::{NodeId, NodeState};
use serde::{Deserialize, Serialize};

/// A change of the pins that is being checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinFence {
    /// The node that checks the change.
    pub node: NodeId,
    /// The pins after the change.
    pub pinning: Pinning,
}

impl Metadata {
    /// Returns the pinned namespaces and the pin rules.
    pub fn pinning(&self) -> Pinning {
        Pinning::new(self.namespaces.values(), &self.pin_rules)
    }

    /// Returns the pins after `command`, or `None` if it would be refused for another reason than a missing fence.
    pub fn pinning_after(&self, command: &Command) -> Option<Pinning> {
        let mut after = self.clone();
        after.change_namespaces(command, 0).ok()?;

        Some(after.pinning())
    }

    pub(super) fn raise_pin_fence(&mut self, fence: &PinFence) -> Result<(), ChangeRefused> {
        match &self.pin_fence {
            Some(raised) if raised == fence => Err(ChangeRefused::NoChange),
            Some(_) => Err(ChangeRefused::PinsChanging),
            None if !self.is_up(fence.node) => Err(ChangeRefused::NoSuchNode(fence.node)),
            None => {
                self.pin_fence = Some(fence.clone());
                Ok(())
            }
        }
    }

    pub(super) fn lower_pin_fence(&mut self, node: NodeId) -> Result<(), ChangeRefused> {
        self.pin_fence.take_if(|fence| fence.node == node).map(drop).ok_or(ChangeRefused::NoChange)
    }

    /// Lowers the fence of a node that can no longer do so.
    pub(super) fn drop_abandoned_pin_fence(&mut self) {
        if self.pin_fence.as_ref().is_some_and(|fence| !self.is_up(fence.node)) {
            self.pin_fence = None;
        }
    }

    /// Applies a command that may change the pins. Leaves the metadata as it is if the command is refused.
    pub(super) fn change_behind_fence(&mut self, command: &Command, at_unix_ms: u64) -> Result<(), ChangeRefused> {
        let mut next = self.clone();
        next.change_namespaces(command, at_unix_ms)?;

        // Logs of earlier levels have changes without a fence.
        let pinning = next.pinning();
        if self.level >= SAFE_DEFAULTS
            && pinning != self.pinning()
            && next.pin_fence.take().is_none_or(|fence| fence.pinning != pinning)
        {
            return Err(ChangeRefused::PinsChanging);
        }

        next.request_backfill(&self.namespaces);
        *self = next;
        Ok(())
    }

    fn change_namespaces(&mut self, command: &Command, at_unix_ms: u64) -> Result<(), ChangeRefused> {
        match command {
            Command::SetNamespace { spec } => self.set_namespace(spec),
            Command::DeleteNamespace { name } => self.delete_namespace(name),
            Command::ChangePinRules { change } => self.change_pin_rules(change),
            Command::Apply { set } => self.apply_set(set, at_unix_ms),
            _ => Err(ChangeRefused::NoChange),
        }
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|record| record.state == NodeState::Up)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::PinRuleChange;
    use crate::metadata::tests::cluster;

    fn add(pattern: &str) -> Command {
        Command::ChangePinRules { change: PinRuleChange { added: [pattern.into()].into(), ..Default::default() } }
    }

    /// Returns a cluster in which the first node has raised the fence for the rule `q:*:`.
    fn fenced() -> (Metadata, NodeId) {
        let mut metadata = cluster(3);
        let node = *metadata.nodes.keys().next().expect("three nodes");
        let pinning = Pinning { rules: ["q:*:".into()].into(), ..Pinning::default() };

        metadata.apply(&Command::RaisePinFence { fence: PinFence { node, pinning } }, 0).expect("no other fence");
        (metadata, node)
    }

    #[test]
    fn only_the_fenced_change_is_accepted() {
        assert_eq!(cluster(3).apply(&add("q:*:"), 0), Err(ChangeRefused::PinsChanging));

        let (mut metadata, _) = fenced();
        assert_eq!(metadata.apply(&add("r:*:"), 0), Err(ChangeRefused::PinsChanging));

        metadata.apply(&add("q:*:"), 0).expect("fenced");
        assert_eq!((metadata.pin_rules.len(), metadata.pin_fence), (1, None));
    }

    #[test]
    fn fence_falls_with_its_node() {
        let (mut metadata, node) = fenced();
        let incarnation = metadata.nodes[&node].incarnation;

        metadata.apply(&Command::Expire { node, incarnation }, 0).expect("it was up");
        assert_eq!(metadata.apply(&add("q:*:"), 0), Err(ChangeRefused::PinsChanging));
    }
}
