//! The control machine: what a node does about what the cluster agreed on, as `step(Input) → Outputs`.
//!
//! [`ControlInput`] and [`ControlOutput`] together list everything the control path can be told and can do. The node crate selects an
//! input, steps this, and performs the outputs; the machine waits for nothing and touches nothing. Forming a cluster and
//! answering operators are requests the node crate carries out with the metadata log directly; they end up here as
//! [`ControlInput::Committed`]. Who is up is found out in [`crate::heartbeat`].

use crate::metadata::Metadata;
use dcache_protocol::NodeId;
use std::sync::Arc;

/// What a node is told.
#[derive(Clone, Debug)]
pub enum ControlInput {
    /// The metadata log applied up to this state.
    Committed(Arc<Metadata>),
    /// Who leads the metadata log, as far as this node knows.
    Leadership { leader: Option<NodeId> },
}

/// What a node does.
#[derive(Clone, Debug, PartialEq)]
pub enum ControlOutput {
    /// Workers act on this from now on.
    Publish { metadata: Arc<Metadata>, leader: Option<NodeId> },
    /// Something an operator may want to read in the log.
    Report(ControlEvent),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlEvent {
    Leader { name: Option<String> },
}

/// The machine. Owned by the control loop alone.
#[derive(Debug)]
pub struct ControlMachine {
    metadata: Arc<Metadata>,
    leader: Option<NodeId>,
    /// The leader that was reported last.
    reported: Option<NodeId>,
}

impl ControlMachine {
    pub fn new(metadata: Arc<Metadata>) -> ControlMachine {
        ControlMachine { metadata, leader: None, reported: None }
    }

    pub fn step(&mut self, input: ControlInput, out: &mut Vec<ControlOutput>) {
        match input {
            ControlInput::Committed(metadata) => self.committed(metadata, out),
            ControlInput::Leadership { leader } => self.leadership(leader, out),
        }
    }

    fn committed(&mut self, metadata: Arc<Metadata>, out: &mut Vec<ControlOutput>) {
        // A log that is replayed or answers twice tells nothing new; an unformed state is always this node's own doing.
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

    /// A node that forms or joins a cluster knows the leader before it knows the leader's name. The report waits for the name.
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
    fn a_change_is_published_once() {
        let before = Arc::new(cluster(3));
        let mut control = ControlMachine::new(before.clone());
        let mut after = (*before).clone();
        let member = node(2, 1);
        let expire = Command::Expire { node: member.id, incarnation: member.incarnation };
        after.apply(&expire, 0).expect("up before");
        let after = Arc::new(after);
        let out = step(&mut control, ControlInput::Committed(after.clone()));
        assert_eq!(out, [ControlOutput::Publish { metadata: after.clone(), leader: None }]);
        assert_eq!(step(&mut control, ControlInput::Committed(after)), []);
    }

    #[test]
    fn a_leader_is_reported_and_published_once() {
        let metadata = Arc::new(cluster(3));
        let mut control = ControlMachine::new(metadata.clone());
        let leader = Some(NodeId(3));
        let out = step(&mut control, ControlInput::Leadership { leader });
        let report = ControlOutput::Report(ControlEvent::Leader { name: Some("n3".into()) });
        assert_eq!(out, [report, ControlOutput::Publish { metadata, leader }]);
        assert_eq!(step(&mut control, ControlInput::Leadership { leader }), []);
    }

    #[test]
    fn a_leader_without_a_name_yet_is_not_reported_as_missing() {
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
