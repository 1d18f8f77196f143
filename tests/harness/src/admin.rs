//! A blocking control API client for tests. It plans and starts operations and polls the cluster status with a
//! deadline, without using the CLI.

use super::{DEADLINE, Node, wait_until};
use dcache_client::{Control, Error};
use dcache_protocol::control::{ClusterStatus, Health};
use dcache_protocol::operation::{
    OperationId, OperationKind, OperationState, OperationStatus, Pace, Plan, PlanRequest, StartRequest,
};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Returns a pace with no rate limit and no latency guard, and with `concurrent_moves` moves at a time.
pub const fn unbounded(concurrent_moves: u16) -> Pace {
    Pace { rate_bytes: 0, moves_at_once: concurrent_moves, guard_p99_us: 0 }
}

/// A blocking wrapper around the control API client.
pub struct Admin {
    runtime: tokio::runtime::Runtime,
    /// The async client. Pass its futures to [`Admin::call`].
    pub control: Control,
}

impl Admin {
    /// Creates a client that uses the first of `nodes` that responds.
    pub fn of<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Admin {
        let addresses: Vec<String> = nodes.into_iter().map(|node| node.control.clone()).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Admin { runtime, control: Control::new(&addresses, Duration::from_secs(10)).unwrap() }
    }

    /// Runs a request of [`Admin::control`] to completion.
    pub fn call<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.runtime.block_on(call)
    }

    /// Returns the cluster status, retrying until a node responds.
    pub fn status(&self) -> ClusterStatus {
        wait_until("a node returns the cluster status", || self.call(self.control.cluster()).ok())
    }

    /// Plans an operation of `kind` on the named nodes.
    pub fn plan(&self, kind: OperationKind, nodes: &[&str]) -> Plan {
        let nodes = nodes.iter().map(|name| name.to_string()).collect();
        let request = PlanRequest { nodes, ..PlanRequest::of(kind) };
        self.call(self.control.plan(&request)).unwrap()
    }

    /// Plans and starts an operation. Waits for `nodes` to be reachable first, because the contacted node may not know
    /// a node that has just joined.
    pub fn begin(&self, kind: OperationKind, nodes: &[&str], pace: Pace) -> (Plan, OperationStatus) {
        wait_until("they are members", || {
            let status = self.status();
            let is_up = |name: &&str| status.nodes.iter().any(|node| node.name == **name && node.reachable);
            nodes.iter().all(is_up).then_some(())
        });
        let plan = self.plan(kind, nodes);
        let request = StartRequest { plan: plan.clone(), pace, force: Vec::new() };
        let begun = self.call(self.control.start_operation(&request)).unwrap();
        (plan, begun)
    }

    /// Returns the status of an operation, retrying until a node responds.
    pub fn operation(&self, id: OperationId) -> OperationStatus {
        wait_until("a node returns the operation's status", || self.call(self.control.operation(id, false)).ok())
    }

    /// Waits for an operation to end. Panics if it makes no progress for [`DEADLINE`].
    pub fn wait_over(&self, id: OperationId) -> OperationStatus {
        let (mut until, mut seen) = (Instant::now() + DEADLINE, (0, 0));
        loop {
            let operation = self.operation(id);
            if operation.state.is_over() {
                return operation;
            }
            let now = (operation.moves_done, operation.bytes_done);
            if now != std::mem::replace(&mut seen, now) {
                until = Instant::now() + DEADLINE;
            }
            assert!(Instant::now() < until, "the operation makes no progress: {operation:#?}");
        }
    }

    /// Waits for an operation to end, and asserts that it succeeded with no failed move.
    pub fn wait_done(&self, id: OperationId) -> OperationStatus {
        let operation = self.wait_over(id);
        assert_eq!((operation.state, operation.moves_failed), (OperationState::Done, 0), "{operation:#?}");
        operation
    }

    /// Waits until the cluster is healthy and no operation is in progress, and returns its status.
    pub fn wait_healthy(&self) -> ClusterStatus {
        let is_settled = |status: &ClusterStatus| status.health == Health::Healthy && status.operation.is_none();
        wait_until("the cluster is healthy", || Some(self.status()).filter(is_settled))
    }

    /// Returns, by node name, the number of partitions that the node is primary of and the total number that it holds.
    /// Nodes that hold none are omitted.
    pub fn held(&self) -> BTreeMap<String, (u16, u16)> {
        let held =
            self.status().nodes.into_iter().map(|node| (node.name, (node.partitions, node.partitions + node.backups)));
        held.filter(|(_, (_, replicas))| *replicas > 0).collect()
    }

    /// Asserts that every slot is served by exactly one node, and waits until all `nodes` report the same slot map.
    pub fn every_slot_is_served(&self, nodes: &[Node]) {
        let status = self.status();
        assert!(status.slots_unserved.is_empty(), "{:?}", status.slots_unserved);
        let mut owners = vec![Vec::new(); usize::from(dcache_protocol::SLOTS)];
        for node in &status.nodes {
            let slots = node.slot_ranges.iter().flat_map(|range| range.first.number()..=range.last.number());
            slots.for_each(|slot| owners[usize::from(slot)].push(&node.name));
        }
        let wrong = owners.iter().position(|owners| owners.len() != 1);
        assert_eq!(wrong, None, "slot owners: {owners:?}");
        let slots = |node: &Node| super::resp::RespClient::connect(&node.cluster).request(&["CLUSTER", "SLOTS"]);
        wait_until("all nodes report the same slot map", || {
            let first = slots(&nodes[0]);
            nodes.iter().all(|node| slots(node) == first).then_some(())
        });
    }
}
