//! State shared by all threads of a node, including the core node, the address book, buffer accounting and the stop
//! signal.
//!
//! Everything here is either read-mostly or a single atomic value.

pub mod account_token;
pub mod admin_token;
pub mod api_queue;
pub mod buffers;
pub mod compression;
pub mod host;
pub mod leaving;
pub mod memory;
pub mod protected_mode;
pub mod replica_links;
pub mod watchdog;
pub mod zone_traffic;

pub use buffers::Buffers;

use crate::net::tls::ListenerTls;
use crate::net::tls::links::LinkTls;
use crate::net::tls::secret::ClusterSecret;
use crate::persist::Store;
use crate::telemetry::SpanCounts;
use crate::telemetry::audit::Audit;
use admin_token::AdminToken;
use api_queue::ApiRequests;
use dcache_core::ListenerKind;
use dcache_protocol::tls::TlsMode;
use dcache_protocol::{Addresses, FailureTimeout, NodeId};
use parking_lot::RwLock;
use replica_links::ReplicationLinks;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;
use watchdog::Watchdog;

/// The node's shared state. There is one per process, behind an `Arc`.
pub struct Shared {
    /// The core node, which holds the data and runs commands.
    pub core: Arc<dcache_core::Node>,
    /// This node's ID.
    pub id: NodeId,
    /// The addresses of other nodes.
    pub book: AddressBook,
    /// The nodes that are being removed.
    pub leaving: leaving::LeavingNodes,
    /// Accounting of the memory in connection buffers.
    pub buffers: Buffers,
    /// The monitor of the process's memory.
    pub memory: memory::Monitor,
    /// Counts of clients that were disconnected for exceeding a limit.
    pub cut: CutCounters,
    /// The source of host metrics.
    pub host: crate::state::host::Host,
    /// Connection counters for each listener.
    pub connections: Connections,
    /// TLS state of the client and control API ports, or `None` if TLS is not configured.
    pub tls: Option<Arc<ListenerTls>>,
    /// TLS state of peer connections.
    pub links: Arc<LinkTls>,
    /// The secret that authenticates nodes without a certificate.
    pub secret: ClusterSecret,
    /// The outgoing replication links.
    pub replication_links: ReplicationLinks,
    /// The bytes exchanged with each zone.
    pub zone_traffic: zone_traffic::ZoneTraffic,
    /// The links over which other nodes forward requests to this one.
    pub inbound_data_links: LinkCount,
    /// The on-disk store.
    pub store: Arc<Store>,
    /// The watchdog that detects stalled threads.
    pub watchdog: Watchdog,
    /// The shutdown signal.
    pub stop: watch::Receiver<StopPhase>,
    /// Whether `--insecure` is set, so that peers need no credential until the cluster is secured.
    pub is_insecure: bool,
    /// Whether this node may take part in a cluster whose peer connections are not encrypted yet.
    pub tolerates_unencrypted_cluster: bool,
    /// Whether remote clients and operators are served while no password is set.
    pub allows_anonymous: bool,
    /// Whether `protected-mode no` admits remote gateway clients without a password.
    pub is_gateway_open: bool,
    /// Whether gateway connections close after their next reply, so that Sentinel clients leave a stopping node.
    pub is_shedding: std::sync::atomic::AtomicBool,
    /// Whether the node started as a member of a cluster that required a login.
    pub needed_login: bool,
    /// Whether the ports that Redis would not have refuse even local callers that have no credential.
    pub guards_extra_ports: bool,
    /// The token that passes that guard while no password is set.
    pub account_token: Option<AdminToken>,
    /// The token that grants local admin access to the control API.
    pub admin_token: AdminToken,
    /// The audit log.
    pub audit: Arc<Audit>,
    /// Span export counters, or `None` if spans are not exported.
    pub spans: Option<Arc<SpanCounts>>,
    /// The queue of data requests from the control API.
    pub requests: ApiRequests,
}

impl Shared {
    /// Returns the cluster's failure timeout.
    pub fn failure_timeout(&self) -> FailureTimeout {
        self.core.failure_timeout()
    }

    /// Returns `true` if `node` is a member of the cluster or is joining it. Until this node has the cluster's
    /// metadata, any node in the address book counts.
    pub fn is_of_cluster(&self, node: NodeId) -> bool {
        let view = self.core.view();
        match view.metadata.is_formed() {
            true => view.metadata.admits(node),
            false => node == self.id || self.book.peer_address(node).is_some(),
        }
    }

    /// Fails if the peer of an open link is no longer a cluster member. `node` is `None` for an unencrypted link, whose
    /// peer is unauthenticated and passes until the cluster requires TLS.
    pub fn still_admits(&self, node: Option<NodeId>) -> io::Result<()> {
        match node {
            Some(node) if !self.is_of_cluster(node) => Err(io::Error::other("the peer is no longer a cluster member")),
            None if self.links.mode() == TlsMode::Required => Err(io::Error::other("the cluster now requires TLS")),
            _ => Ok(()),
        }
    }

    /// Returns `true` if `node` may forward requests although it is no longer a member.
    pub fn is_leaving(&self, node: Option<NodeId>) -> bool {
        node.is_some_and(|node| self.leaving.contains(node, std::time::Instant::now()))
    }
}

/// The phase of a node's shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopPhase {
    /// The node is running.
    #[default]
    No,
    /// Graceful shutdown: stop accepting connections, finish outstanding requests, then close.
    Orderly,
}

/// The last known addresses of other nodes. The most recently learned address is tried first.
///
/// Each node has up to two candidates. The committed address is the one that the node registered in the metadata. The
/// reported address comes from the node itself, from another node, or from this node's previous run. Either can be
/// stale: if all nodes restart at new addresses, they must reach a quorum before they can commit them, and a node that
/// was down remembers outdated addresses. If one candidate fails, the other is tried next.
#[derive(Debug, Default)]
pub struct AddressBook {
    entries: RwLock<BTreeMap<NodeId, AddressEntry>>,
}

#[derive(Debug, Default)]
struct AddressEntry {
    reported: Option<Addresses>,
    /// Whether `reported` came directly from the node and has not failed since. Second-hand reports do not replace such
    /// an address.
    is_first_hand: bool,
    committed: Option<Addresses>,
    /// Whether `committed` is tried before `reported`.
    prefers_committed: bool,
}

impl AddressEntry {
    fn first(&self) -> Option<&Addresses> {
        match self.prefers_committed {
            true => self.committed.as_ref().or(self.reported.as_ref()),
            false => self.reported.as_ref().or(self.committed.as_ref()),
        }
    }
}

impl AddressBook {
    /// Returns the peer address to try next for `node`.
    pub fn peer_address(&self, node: NodeId) -> Option<String> {
        self.entries.read().get(&node)?.first().map(|addresses| addresses.peers.clone())
    }

    /// Records a second-hand address for `node`, from another node or from this node's previous run.
    pub fn learn(&self, node: NodeId, addresses: &Addresses) {
        let knows_better = |entry: &AddressEntry| entry.is_first_hand || entry.reported.as_ref() == Some(addresses);
        if self.entries.read().get(&node).is_some_and(knows_better) {
            return;
        }

        let mut entries = self.entries.write();
        let entry = entries.entry(node).or_default();
        entry.reported = Some(addresses.clone());
        entry.prefers_committed = false;
    }

    /// Records an address that `node` reported itself.
    pub fn meet(&self, node: NodeId, addresses: &Addresses) {
        let is_known = |entry: &AddressEntry| entry.is_first_hand && entry.reported.as_ref() == Some(addresses);
        if self.entries.read().get(&node).is_some_and(is_known) {
            return;
        }

        let mut entries = self.entries.write();
        let entry = entries.entry(node).or_default();
        entry.reported = Some(addresses.clone());
        entry.is_first_hand = true;
        entry.prefers_committed = false;
    }

    /// Returns the addresses that nodes have reported themselves to this process and that have not failed since.
    pub fn met(&self) -> BTreeMap<NodeId, Addresses> {
        let entries = self.entries.read();
        let met = entries.iter().filter(|(_, entry)| entry.is_first_hand);
        met.filter_map(|(node, entry)| Some((*node, entry.reported.clone()?))).collect()
    }

    /// Updates the committed addresses of the other cluster members, and forgets nodes that have left.
    pub fn follow<'a>(&self, others: impl Iterator<Item = (NodeId, &'a Addresses)>) {
        let others: BTreeMap<NodeId, &Addresses> = others.collect();
        let mut entries = self.entries.write();
        entries.retain(|node, entry| entry.committed.is_none() || others.contains_key(node));
        for (node, addresses) in others {
            let entry = entries.entry(node).or_default();
            if entry.committed.as_ref() != Some(addresses) {
                entry.committed = Some(addresses.clone());
                entry.prefers_committed = true;
            }
        }
    }

    /// Records that `node` was unreachable at `peer_address`, and switches to its other address if it has one.
    pub fn missed(&self, node: NodeId, peer_address: &str) {
        let was_there = |entry: &AddressEntry| {
            entry.is_first_hand && entry.reported.as_ref().is_some_and(|reported| reported.peers == peer_address)
        };
        if self.entries.read().get(&node).is_some_and(was_there)
            && let Some(entry) = self.entries.write().get_mut(&node).filter(|entry| was_there(entry))
        {
            entry.is_first_hand = false;
        }

        let is_there =
            |addresses: &Option<Addresses>| addresses.as_ref().is_none_or(|known| known.peers == peer_address);
        let may_turn = |entry: &AddressEntry| {
            let (first, other) = match entry.prefers_committed {
                true => (&entry.committed, &entry.reported),
                false => (&entry.reported, &entry.committed),
            };
            is_there(first) && !is_there(other)
        };
        if self.entries.read().get(&node).is_some_and(may_turn)
            && let Some(entry) = self.entries.write().get_mut(&node).filter(|entry| may_turn(entry))
        {
            entry.prefers_committed = !entry.prefers_committed;
        }
    }

    /// Returns the preferred addresses of all known nodes.
    pub fn all(&self) -> BTreeMap<NodeId, Addresses> {
        let entries = self.entries.read();
        entries.iter().filter_map(|(node, entry)| Some((*node, entry.first()?.clone()))).collect()
    }
}

/// Counts of clients that this node disconnected, by reason.
#[derive(Debug, Default)]
pub struct CutCounters {
    /// Clients that exceeded the limit on unread replies.
    pub unread: AtomicU64,
    /// Clients that read none of their pending replies before the timeout.
    pub stalled: AtomicU64,
    /// Clients that held too much of the memory that all clients share.
    pub buffers_full: AtomicU64,
}

impl CutCounters {
    /// Returns the total over all reasons.
    pub fn all(&self) -> u64 {
        [&self.unread, &self.stalled, &self.buffers_full].iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }
}

/// A count of open links.
#[derive(Debug, Default)]
pub struct LinkCount(Arc<()>);

/// A guard that keeps one link in a [`LinkCount`].
#[derive(Debug)]
pub struct OpenLink {
    _count: Arc<()>,
}

impl LinkCount {
    /// Counts a link until the returned guard is dropped.
    pub fn open(&self) -> OpenLink {
        OpenLink { _count: self.0.clone() }
    }

    /// Returns `true` if no link is open.
    pub fn is_zero(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
}

/// Connection counters for each listener since the node started.
#[derive(Debug, Default)]
pub struct Connections {
    gateway: ConnectionCounts,
    cluster: ConnectionCounts,
    memcached: ConnectionCounts,
    /// Counters of the control API port.
    pub control: ConnectionCounts,
}

/// Connection counters of one listener.
#[derive(Debug, Default)]
pub struct ConnectionCounts {
    /// Accepted unencrypted connections.
    pub plain: AtomicU64,
    /// Accepted TLS connections.
    pub encrypted: AtomicU64,
    /// Failed TLS handshakes.
    pub failed: AtomicU64,
    /// Unencrypted connections that were rejected because the port requires TLS.
    pub refused: AtomicU64,
}

impl Connections {
    /// Returns the counters of a client listener.
    pub fn of(&self, listener_kind: ListenerKind) -> &ConnectionCounts {
        match listener_kind {
            ListenerKind::Gateway => &self.gateway,
            // Peers connect to their own port and are not counted as clients.
            ListenerKind::Cluster | ListenerKind::Peer => &self.cluster,
            ListenerKind::Memcached => &self.memcached,
        }
    }

    /// Returns each listener's name and counters.
    pub fn all(&self) -> [(&'static str, &ConnectionCounts); 4] {
        [
            ("gateway", &self.gateway),
            ("cluster", &self.cluster),
            ("control", &self.control),
            ("memcached", &self.memcached),
        ]
    }
}

impl ConnectionCounts {
    /// Counts an accepted connection.
    pub fn accept(&self, is_encrypted: bool) {
        let counter = if is_encrypted { &self.encrypted } else { &self.plain };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OTHER: NodeId = NodeId(2);

    fn at(port: u16) -> Addresses {
        Addresses { peers: format!("10.0.0.1:{port}"), ..Addresses::default() }
    }

    fn peer_address(book: &AddressBook) -> Option<String> {
        book.peer_address(OTHER)
    }

    fn commit(book: &AddressBook, port: u16) {
        book.follow([(OTHER, &at(port))].into_iter());
    }

    #[test]
    fn reported_address_overrides_older_committed_address() {
        let book = AddressBook::default();
        commit(&book, 2);
        assert_eq!(peer_address(&book), Some(at(2).peers), "the only known address");
        book.learn(OTHER, &at(3));
        commit(&book, 2);
        assert_eq!(peer_address(&book), Some(at(3).peers), "the committed address has not changed");
        commit(&book, 4);
        assert_eq!(peer_address(&book), Some(at(4).peers));
        book.follow(std::iter::empty());
        assert_eq!(peer_address(&book), None, "the node has left the cluster");
        book.learn(OTHER, &at(5));
        book.follow(std::iter::empty());
        assert_eq!(peer_address(&book), Some(at(5).peers), "the node was never a member and may still join");
    }

    #[test]
    fn unreachable_node_falls_back_to_other_address() {
        let book = AddressBook::default();
        // An address remembered from the previous run.
        book.learn(OTHER, &at(1));
        book.missed(OTHER, &at(1).peers);
        assert_eq!(peer_address(&book), Some(at(1).peers), "there is no alternative address");
        commit(&book, 2);
        assert_eq!(peer_address(&book), Some(at(2).peers), "the node has moved");
        // Another node reports an address that it remembers.
        book.learn(OTHER, &at(9));
        book.missed(OTHER, &at(2).peers);
        assert_eq!(peer_address(&book), Some(at(9).peers), "the failed address was not the current one");
        book.missed(OTHER, &at(9).peers);
        assert_eq!(peer_address(&book), Some(at(2).peers));
        book.missed(OTHER, &at(2).peers);
        assert_eq!(peer_address(&book), Some(at(9).peers), "the addresses alternate");
        assert_eq!(book.all(), BTreeMap::from([(OTHER, at(9))]));
    }

    #[test]
    fn first_hand_address_overrides_second_hand_report() {
        let book = AddressBook::default();
        book.learn(OTHER, &at(1));
        assert_eq!(book.met(), BTreeMap::new());
        book.meet(OTHER, &at(2));
        book.learn(OTHER, &at(1));
        assert_eq!(
            peer_address(&book),
            Some(at(2).peers),
            "a second-hand report must not replace a first-hand address"
        );
        assert_eq!(book.met(), BTreeMap::from([(OTHER, at(2))]));
        book.missed(OTHER, &at(2).peers);
        assert_eq!(book.met(), BTreeMap::new());
        book.learn(OTHER, &at(3));
        assert_eq!(
            peer_address(&book),
            Some(at(3).peers),
            "a second-hand report applies once the first-hand address has failed"
        );
    }
}
