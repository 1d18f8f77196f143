//! The control state machine, which reacts to committed metadata and to changes of leader.
//!
//! [`ControlInput`] and [`ControlOutput`] list every input and every action of the control path. The server selects an
//! input, calls [`ControlMachine::step`] and performs the outputs; the machine itself never blocks or performs I/O. The
//! server handles cluster formation and operator requests directly against the metadata log, and their results arrive
//! here as [`ControlInput::Committed`]. Failure detection is in [`crate::heartbeat`].

use crate::metadata::Metadata;
use dcache_protocol::NodeId;
use std::sync::Arc;

/// An input to the [`ControlMachine`].
#[derive(Clone, Debug)]
pub enum ControlInput {
    /// The metadata log has been applied up to this state.
    Committed(Arc<Metadata>),
    /// This node's view of the metadata leader has been updated.
    Leadership {
        /// The leader, or `None` if no leader is known.
        leader: Option<NodeId>,
    },
}

/// An action requested by the [`ControlMachine`].
#[derive(Clone, Debug, PartialEq)]
pub enum ControlOutput {
    /// Publishes a new view of the cluster to the workers.
    Publish {
        /// The latest committed metadata.
        metadata: Arc<Metadata>,
        /// The metadata leader, if known.
        leader: Option<NodeId>,
    },
    /// Logs an event for operators.
    Report(ControlEvent),
}

/// A control path event that is written to the node's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlEvent {
    /// The metadata leader has changed.
    Leader {
        /// The new leader's name, or `None` if no leader is known.
        name: Option<String>,
    },
}

/// The control state machine. Owned exclusively by the control loop.
#[derive(Debug)]
pub struct ControlMachine {
    metadata: Arc<Metadata>,
    leader: Option<NodeId>,
    /// The leader named in the last [`ControlEvent::Leader`].
    reported: Option<NodeId>,
}

impl ControlMachine {
    /// Creates a machine that starts from `metadata`, with no known leader.
    pub fn new(metadata: Arc<Metadata>) -> ControlMachine {
        ControlMachine { metadata, leader: None, reported: None }
    }

    /// Processes one input and appends the resulting actions to `out`.
    pub fn step(&mut self, input: ControlInput, out: &mut Vec<ControlOutput>) {
        match input {
            ControlInput::Committed(metadata) => self.committed(metadata, out),
            ControlInput::Leadership { leader } => self.leadership(leader, out),
        }
    }

    fn committed(&mut self, metadata: Arc<Metadata>, out: &mut Vec<ControlOutput>) {
        // Ignore stale states from log replay or duplicate delivery. Metadata without a cluster ID always originates on
        // this node, so it is never stale.
        let is_old = metadata.epoch <= self.metadata.epoch && metadata.cluster_id == self.metadata.cluster_id;
        if metadata.is_formed() && is_old {
            return;
        }
        self.metadata = metadata;
        self.report_leader(out);
        out.push(ControlOutput::Publish { metadata: self.metadata.clone(), leader: self.leader });
    }

    fn leadership(&mut self, leader: Option<NodeId>, out: &mut Vec<ControlOutput>) {
        if leader == self.leader {
            return;
        }
        self.leader = leader;
        self.report_leader(out);
        out.push(ControlOutput::Publish { metadata: self.metadata.clone(), leader });
    }

    /// Reports a change of leader once the leader's name is known. A node that forms or joins a cluster learns the
    /// leader's ID before its name.
    fn report_leader(&mut self, out: &mut Vec<ControlOutput>) {
        let record = self.leader.and_then(|id| self.metadata.nodes.get(&id));
        if self.leader != self.reported && record.is_some() == self.leader.is_some() {
            self.reported = self.leader;
            out.push(ControlOutput::Report(ControlEvent::Leader { name: record.map(|node| node.name.clone()) }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Command;
    use crate::metadata::tests::{cluster, node};

    fn step(control: &mut ControlMachine, input: ControlInput) -> Vec<ControlOutput> {
        let mut out = Vec::new();
        control.step(input, &mut out);
        out
    }

    #[test]
    fn metadata_change_is_published_once() {
        let before = Arc::new(cluster(3));
        let mut control = ControlMachine::new(before.clone());
        let mut after = (*before).clone();
        let member = node(2, 1);
        let expire = Command::Expire { node: member.id, incarnation: member.incarnation };
        after.apply(&expire, 0).expect("the node was up");
        let after = Arc::new(after);
        let out = step(&mut control, ControlInput::Committed(after.clone()));
        assert_eq!(out, [ControlOutput::Publish { metadata: after.clone(), leader: None }]);
        assert_eq!(step(&mut control, ControlInput::Committed(after)), []);
    }

    #[test]
    fn leader_is_reported_and_published_once() {
        let metadata = Arc::new(cluster(3));
        let mut control = ControlMachine::new(metadata.clone());
        let leader = Some(NodeId(3));
        let out = step(&mut control, ControlInput::Leadership { leader });
        let report = ControlOutput::Report(ControlEvent::Leader { name: Some("n3".into()) });
        assert_eq!(out, [report, ControlOutput::Publish { metadata, leader }]);
        assert_eq!(step(&mut control, ControlInput::Leadership { leader }), []);
    }

    #[test]
    fn leader_report_waits_for_its_name() {
        let alone = Arc::new(Metadata::standalone(node(1, 1)));
        let mut control = ControlMachine::new(alone.clone());
        let leader = Some(NodeId(3));
        let out = step(&mut control, ControlInput::Leadership { leader });
        assert_eq!(out, [ControlOutput::Publish { metadata: alone, leader }]);
        let out = step(&mut control, ControlInput::Committed(Arc::new(cluster(3))));
        assert_eq!(out[0], ControlOutput::Report(ControlEvent::Leader { name: Some("n3".into()) }));
        let out = step(&mut control, ControlInput::Leadership { leader: None });
        assert_eq!(out[0], ControlOutput::Report(ControlEvent::Leader { name: None }));
    }
}
