//! What all threads of a node share: the core node, the address book, buffer accounts, the stop signal.
//! Everything here is read often and changed seldom, or is one atomic number.

pub mod admin_token;
pub mod api_queue;
pub mod host;
pub mod memory;
pub mod protected_mode;
pub mod replica_links;
pub mod watchdog;

use crate::net::tls::ListenerTls;
use crate::net::tls::links::LinkTls;
use crate::persist::Store;
use crate::telemetry::SpanCounts;
use crate::telemetry::audit::Audit;
use admin_token::AdminToken;
use api_queue::ApiRequests;
use dcache_core::ListenerKind;
use dcache_protocol::{Addresses, FailureTimeout, NodeId};
use parking_lot::RwLock;
use replica_links::ReplicationLinks;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;
use watchdog::Watchdog;

/// One per process, behind an `Arc`.
pub struct Shared {
    pub core: Arc<dcache_core::Node>,
    pub id: NodeId,
    pub book: AddressBook,
    pub buffers: Buffers,
    pub cut: CutCounters,
    pub host: crate::state::host::Host,
    pub connections: Connections,
    /// None: no door takes encrypted connections.
    pub tls: Option<Arc<ListenerTls>>,
    /// Of links to other nodes.
    pub links: Arc<LinkTls>,
    pub replication_links: ReplicationLinks,
    /// The links over which other nodes forward requests to this one.
    pub inbound_data_links: LinkCount,
    /// Keys on this node's disk.
    pub store: Arc<Store>,
    pub watchdog: Watchdog,
    pub stop: watch::Receiver<StopPhase>,
    /// Other machines are served without a login.
    pub is_insecure: bool,
    pub admin_token: AdminToken,
    pub audit: Arc<Audit>,
    /// What became of spans; none: nobody is sent any.
    pub spans: Option<Arc<SpanCounts>>,
    /// Of clients that come by the control API.
    pub requests: ApiRequests,
}

impl Shared {
    /// Returns the cluster's failure timeout.
    pub fn failure_timeout(&self) -> FailureTimeout {
        self.core.failure_timeout()
    }

    /// Whether a node is a member, or about to be one, as far as this one knows. One that has not heard from its cluster yet goes by whom it remembers.
    pub fn is_of_cluster(&self, node: NodeId) -> bool {
        let view = self.core.view();
        match view.metadata.is_formed() {
            true => view.metadata.admits(node),
            false => self.book.peer_address(node).is_some(),
        }
    }

    /// Ends the link of a node that was a member when it opened it. None: the link is plain, and its node has proved nothing.
    pub fn still_admits(&self, node: Option<NodeId>) -> io::Result<()> {
        match node.is_none_or(|node| self.is_of_cluster(node)) {
            true => Ok(()),
            false => Err(io::Error::other("its node is no member any more")),
        }
    }
}

/// How far a node's stop has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopPhase {
    #[default]
    No,
    /// Accept nothing new, answer what was sent, close.
    Orderly,
}

/// Where each node may be: hints, of which the newest is tried first.
///
/// A record that is agreed on tells where its node was when it registered; what nodes say of each other may be newer, or older, as
/// what this node remembers of its last life. When all nodes come back at other addresses at once, they agree on something before
/// their records are new; a node that was away remembers what has changed since. So who is not reached at one place is looked for
/// at the other.
#[derive(Debug, Default)]
pub struct AddressBook {
    entries: RwLock<BTreeMap<NodeId, AddressEntry>>,
}

#[derive(Debug, Default)]
struct AddressEntry {
    reported: Option<Addresses>,
    /// `reported` is the node's own word to this process, and it was reached there since: no hearsay is newer.
    is_first_hand: bool,
    committed: Option<Addresses>,
    /// Which of the two is tried.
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
    pub fn peer_address(&self, node: NodeId) -> Option<String> {
        self.entries.read().get(&node)?.first().map(|addresses| addresses.peers.clone())
    }

    /// A node says where another one is, or this one remembers it.
    pub fn learn(&self, node: NodeId, addresses: &Addresses) {
        let knows_better = |entry: &AddressEntry| entry.is_first_hand || entry.reported.as_ref() == Some(addresses);
        if self.entries.read().get(&node).is_some_and(knows_better) {
            return;
        }
        let mut entries = self.entries.write();
        let entry = entries.entry(node).or_default();
        (entry.reported, entry.prefers_committed) = (Some(addresses.clone()), false);
    }

    /// A node says itself where it is.
    pub fn meet(&self, node: NodeId, addresses: &Addresses) {
        let is_known = |entry: &AddressEntry| entry.is_first_hand && entry.reported.as_ref() == Some(addresses);
        if self.entries.read().get(&node).is_some_and(is_known) {
            return;
        }
        let mut entries = self.entries.write();
        let entry = entries.entry(node).or_default();
        (entry.reported, entry.is_first_hand, entry.prefers_committed) = (Some(addresses.clone()), true, false);
    }

    /// Nodes that said themselves where they are, since this process started.
    pub fn met(&self) -> BTreeMap<NodeId, Addresses> {
        let entries = self.entries.read();
        let met = entries.iter().filter(|(_, entry)| entry.is_first_hand);
        met.filter_map(|(node, entry)| Some((*node, entry.reported.clone()?))).collect()
    }

    /// The other nodes of the cluster, as is agreed on now.
    pub fn follow<'a>(&self, others: impl Iterator<Item = (NodeId, &'a Addresses)>) {
        let others: BTreeMap<NodeId, &Addresses> = others.collect();
        let mut entries = self.entries.write();
        entries.retain(|node, entry| entry.committed.is_none() || others.contains_key(node));
        for (node, addresses) in others {
            let entry = entries.entry(node).or_default();
            if entry.committed.as_ref() != Some(addresses) {
                (entry.committed, entry.prefers_committed) = (Some(addresses.clone()), true);
            }
        }
    }

    /// The node was not reached there.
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

    pub fn all(&self) -> BTreeMap<NodeId, Addresses> {
        let entries = self.entries.read();
        entries.iter().filter_map(|(node, entry)| Some((*node, entry.first()?.clone()))).collect()
    }
}

/// Bytes clients made this node buffer: requests that are not complete, replies that are not read.
///
/// Above a limit for all of them together a client that needs much waits until others have read theirs; it is not ended for that.
/// One of them has its turn all the same, so that somebody always comes to an end, however large its request or reply is. Clients
/// that need little go on, up to twice the limit.
#[derive(Debug)]
pub struct Buffers {
    held: AtomicU64,
    limit: u64,
    /// Most bytes of replies one client may leave unread.
    pub unread_bytes_max: usize,
    /// Who goes on above the limit; 0: nobody.
    turn: AtomicU64,
    accounts: AtomicU64,
}

/// What needs more than this may have to wait.
pub const LARGE_BYTES: usize = 256 << 10;

impl Buffers {
    /// An eighth of the cache memory for all clients, within 8 MiB and 4 GiB: the process is to stay near its limit. One client may leave
    /// as much unread, within 32 MiB and 256 MiB.
    pub fn new(memory_bytes: u64) -> Buffers {
        Buffers {
            held: AtomicU64::new(0),
            limit: (memory_bytes / 8).clamp(8 << 20, 4 << 30),
            unread_bytes_max: (memory_bytes / 8).clamp(32 << 20, 256 << 20) as usize,
            turn: AtomicU64::new(0),
            accounts: AtomicU64::new(0),
        }
    }

    pub fn held(&self) -> u64 {
        self.held.load(Ordering::Relaxed)
    }

    pub fn is_full(&self) -> bool {
        self.held() > self.limit
    }

    fn change(&self, before: usize, after: usize) {
        // Two's complement addition makes a decrease of an increase by the wrapped difference.
        self.held.fetch_add((after as u64).wrapping_sub(before as u64), Ordering::Relaxed);
    }
}

/// One connection's part of [`Buffers`]; given back when dropped.
pub struct BufferAccount {
    shared: Arc<Shared>,
    number: u64,
    held: usize,
}

impl BufferAccount {
    pub fn new(shared: Arc<Shared>) -> BufferAccount {
        let number = shared.buffers.accounts.fetch_add(1, Ordering::Relaxed) + 1;
        BufferAccount { shared, number, held: 0 }
    }

    /// This connection now holds `bytes`.
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.held {
            self.shared.buffers.change(self.held, bytes);
            self.held = bytes;
        }
        if bytes <= LARGE_BYTES {
            self.end_turn();
        }
    }

    /// Whether to [`BufferAccount::set`] so many bytes would change nothing.
    pub fn is_set(&self, bytes: usize) -> bool {
        bytes == self.held && self.shared.buffers.turn.load(Ordering::Relaxed) != self.number
    }

    /// Whether it may buffer more now; `is_much`: more than [`LARGE_BYTES`], probably. Above the limit one may, which has its turn
    /// until it holds little.
    pub fn may_grow(&self, is_much: bool) -> bool {
        let buffers = &self.shared.buffers;
        let held = buffers.held();
        if held <= buffers.limit || !is_much && held <= buffers.limit * 2 {
            return true;
        }
        let taken = buffers.turn.compare_exchange(0, self.number, Ordering::Relaxed, Ordering::Relaxed);
        taken.is_ok() || taken == Err(self.number)
    }

    fn end_turn(&self) {
        if self.shared.buffers.turn.load(Ordering::Relaxed) == self.number {
            self.shared.buffers.turn.store(0, Ordering::Relaxed);
        }
    }
}

impl Drop for BufferAccount {
    fn drop(&mut self) {
        self.shared.buffers.change(self.held, 0);
        self.end_turn();
    }
}

/// Clients this node closed, by reason.
#[derive(Debug, Default)]
pub struct CutCounters {
    /// Left more replies unread than one client may.
    pub unread: AtomicU64,
    /// Read nothing for too long while replies waited.
    pub stalled: AtomicU64,
    /// Stood still in the middle of a large request, or of reading a reply, while all clients' buffers together were full.
    pub buffers_full: AtomicU64,
}

impl CutCounters {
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

/// Connections that each door took since the node's start.
#[derive(Debug, Default)]
pub struct Connections {
    gateway: ConnectionCounts,
    cluster: ConnectionCounts,
    memcached: ConnectionCounts,
    pub control: ConnectionCounts,
}

#[derive(Debug, Default)]
pub struct ConnectionCounts {
    pub plain: AtomicU64,
    pub encrypted: AtomicU64,
    /// TLS handshakes that came to nothing.
    pub failed: AtomicU64,
    /// Plain clients at a door that takes TLS only.
    pub refused: AtomicU64,
}

impl Connections {
    pub fn of(&self, listener_kind: ListenerKind) -> &ConnectionCounts {
        match listener_kind {
            ListenerKind::Gateway => &self.gateway,
            // Other nodes have a port of their own, and are no clients.
            ListenerKind::Cluster | ListenerKind::Peer => &self.cluster,
            ListenerKind::Memcached => &self.memcached,
        }
    }

    /// By the names of the doors.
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
    fn what_nodes_say_of_themselves_outlives_what_was_agreed_on_before() {
        let book = AddressBook::default();
        commit(&book, 2);
        assert_eq!(peer_address(&book), Some(at(2).peers), "the only hint there is");
        book.learn(OTHER, &at(3));
        commit(&book, 2);
        assert_eq!(peer_address(&book), Some(at(3).peers), "nothing new is agreed on about where it is");
        commit(&book, 4);
        assert_eq!(peer_address(&book), Some(at(4).peers));
        book.follow(std::iter::empty());
        assert_eq!(peer_address(&book), None, "it is a node of this cluster no more");
        book.learn(OTHER, &at(5));
        book.follow(std::iter::empty());
        assert_eq!(peer_address(&book), Some(at(5).peers), "it never was one: it may become one");
    }

    #[test]
    fn who_is_not_reached_is_looked_for_where_else_it_may_be() {
        let book = AddressBook::default();
        // From its last life.
        book.learn(OTHER, &at(1));
        book.missed(OTHER, &at(1).peers);
        assert_eq!(peer_address(&book), Some(at(1).peers), "there is nothing else");
        commit(&book, 2);
        assert_eq!(peer_address(&book), Some(at(2).peers), "it moved meanwhile");
        // Who remembers too says so.
        book.learn(OTHER, &at(9));
        book.missed(OTHER, &at(2).peers);
        assert_eq!(peer_address(&book), Some(at(9).peers), "that was not the place that is tried");
        book.missed(OTHER, &at(9).peers);
        assert_eq!(peer_address(&book), Some(at(2).peers));
        book.missed(OTHER, &at(2).peers);
        assert_eq!(peer_address(&book), Some(at(9).peers), "in turn");
        assert_eq!(book.all(), BTreeMap::from([(OTHER, at(9))]));
    }

    #[test]
    fn a_nodes_own_word_counts_more_than_what_others_remember() {
        let book = AddressBook::default();
        book.learn(OTHER, &at(1));
        assert_eq!(book.met(), BTreeMap::new());
        book.meet(OTHER, &at(2));
        book.learn(OTHER, &at(1));
        assert_eq!(peer_address(&book), Some(at(2).peers), "another node knows only where it was");
        assert_eq!(book.met(), BTreeMap::from([(OTHER, at(2))]));
        book.missed(OTHER, &at(2).peers);
        assert_eq!(book.met(), BTreeMap::new());
        book.learn(OTHER, &at(3));
        assert_eq!(peer_address(&book), Some(at(3).peers), "it moved on, and another one met it there");
    }
}
