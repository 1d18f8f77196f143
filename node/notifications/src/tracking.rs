//! Client-side caching: determines which clients receive an invalidation when a key changes.
//!
//! The node that a tracking client is connected to records the keys that the client reads, wherever those keys are
//! stored. In broadcast mode, it records the client's prefixes instead. A key is recorded before it is read, so that no
//! later change is missed, and the invalidation follows the read's reply in the client's output. Other nodes report
//! their changes through [`crate::interests`]. As in Redis, the table is bounded, and a key that is
//! evicted from it is reported as changed.
//!
//! See <https://redis.io/docs/latest/develop/reference/client-side-caching/>.

use dcache_keyspace::namespaces::Namespaces;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::{Incarnation, NodeId};
use dcache_state::access::permissions::Permissions;
use dcache_state::clients::Client;
use dcache_state::clients::memory::{Charge, ClientMemory};
use dcache_state::clients::push::{Payload, Push};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of tracked keys, equivalent to Redis's `tracking-table-max-keys`.
pub const KEYS_MAX: usize = 1_000_000;

/// Bytes charged for a tracked key in addition to its length, and for each of its readers.
const KEY_BYTES: usize = 192;
const READER_BYTES: usize = 16;

/// Maximum number of broadcast prefixes per client.
pub const PREFIXES_MAX: usize = 1024;

/// The lowest cluster-wide writer id. Writer ids are above all client ids.
pub const WRITER_MIN: u64 = 1 << 63;

/// The error for a redirect to an unknown client.
pub const NO_TARGET: &str = "ERR The client ID you want redirect to does not exist";

/// The channel on which RESP2 clients receive invalidations.
pub(super) const CHANNEL: &[u8] = b"__redis__:invalidate";

/// A client's tracking options, from `CLIENT TRACKING ON`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mode {
    /// The ID of the client that receives the invalidations (`REDIRECT`).
    pub redirect: Option<u64>,
    /// Set if `redirect` is a client of another node.
    pub remote: Option<RemoteTarget>,
    /// Whether all changes are reported, not only those of keys that the client has read (`BCAST`).
    pub broadcasts: bool,
    /// The prefixes that limit a broadcast (`PREFIX`).
    pub prefixes: Vec<Box<[u8]>>,
    /// Whether a read is tracked only after `CLIENT CACHING yes` (`OPTIN`).
    pub opts_in: bool,
    /// Whether a read is tracked unless it follows `CLIENT CACHING no` (`OPTOUT`).
    pub opts_out: bool,
    /// Whether the client's own writes are left out (`NOLOOP`).
    pub no_loop: bool,
    /// The ID by which a `NOLOOP` client recognizes its own writes. See [`dcache_protocol::peer::RequestContext::writer`].
    pub writer: u64,
    /// The `CLIENT CACHING` setting for the next request.
    pub caching: Option<bool>,
    /// Whether the reads of the running request are tracked. Its `caching` expires as soon as it starts.
    pub tracks_request: bool,
}

/// A client of another node that receives a tracking client's invalidations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteTarget {
    /// The node that the client is connected to.
    pub node: NodeId,
    /// The node's process. A later one uses the same client IDs again.
    pub process: Incarnation,
    /// The client's ID.
    pub id: u64,
}

impl Mode {
    /// Returns `true` if the keys of the current request should be tracked.
    pub fn remembers(&self) -> bool {
        !self.broadcasts
            && match self.caching {
                Some(notice) => notice,
                None => !self.opts_in,
            }
    }

    /// Tracks the reads of the running request from now on, and those of its next attempt, even in `OPTIN` mode.
    pub fn opt_in(&mut self) {
        if self.opts_in {
            self.caching = Some(true);
            self.tracks_request = true;
        }
    }
}

/// The tracking clients and their tracked keys.
#[derive(Debug, Default)]
pub struct Tracking {
    clients: BTreeMap<u64, Tracker>,
    /// The ids of the clients that have read each key.
    keys: BTreeMap<Box<[u8]>, BTreeSet<u64>>,
    /// The memory of `keys`, from the first key on.
    charge: Option<Charge>,
}

#[derive(Debug)]
struct Tracker {
    client: Arc<Client>,
    redirect: Option<u64>,
    remote: Option<RemoteTarget>,
    broadcasts: bool,
    prefixes: Vec<Box<[u8]>>,
    no_loop: bool,
    writer: u64,
    /// The memory of the prefixes.
    _charge: Charge,
}

/// Pushes to deliver.
pub(crate) type Notices = Vec<Notice>;

/// A push and its recipient.
pub enum Notice {
    /// A push for a client of this node.
    Local(Arc<Client>, Push),
    /// A push for a client of another node.
    Remote(Relay),
}

/// An invalidation for a client of another node.
pub struct Relay {
    /// The client that tracks the keys.
    pub tracker: Arc<Client>,
    /// The client that receives the invalidation.
    pub target: RemoteTarget,
    /// `None` for all keys.
    pub keys: Option<Vec<Box<[u8]>>>,
}

/// The subject of an invalidation message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Invalidated<'a> {
    Keys(&'a [&'a [u8]]),
    Everything,
}

impl Tracking {
    /// Returns the number of clients that track keys.
    pub fn count(&self) -> usize {
        self.clients.len()
    }

    /// Returns the number of tracked keys and the number of distinct key and client pairs.
    pub fn size(&self) -> (usize, usize) {
        (self.keys.len(), self.keys.values().map(BTreeSet::len).sum())
    }

    /// Returns the total number of their prefixes.
    pub fn prefixes(&self) -> usize {
        self.clients.values().map(|tracker| tracker.prefixes.len()).sum()
    }

    /// Turns on a client's tracking.
    pub fn begin(&mut self, client: &Arc<Client>, mode: &Mode, charge: Charge) {
        let tracker = Tracker {
            client: Arc::clone(client),
            redirect: mode.redirect,
            remote: mode.remote,
            broadcasts: mode.broadcasts,
            prefixes: mode.prefixes.clone(),
            no_loop: mode.no_loop,
            writer: mode.writer,
            _charge: charge,
        };
        self.clients.insert(client.id, tracker);
    }

    /// Turns off tracking for a client. Its keys are removed lazily, when they change.
    pub fn end(&mut self, id: u64) {
        self.clients.remove(&id);
        if self.clients.is_empty() {
            self.keys.clear();
            self.charge = None;
        }
    }

    /// Tracks `keys` for client `id`. Returns the invalidations for any keys evicted from the table.
    pub fn remember<'k>(
        &mut self,
        memory: &Arc<ClientMemory>,
        id: u64,
        keys: impl Iterator<Item = &'k [u8]>,
        find: FindClient<'_>,
    ) -> Notices {
        let mut notices = Notices::new();
        self.charge.get_or_insert_with(|| Charge::new(memory, None));

        for key in keys {
            self.insert(key, id);

            while (self.keys.len() > KEYS_MAX || self.bytes() > memory.buffer_limit())
                && let Some(first) = self.keys.keys().next().cloned()
            {
                notices.extend(self.forget(&first, 0, find));
            }
        }

        notices
    }

    fn bytes(&self) -> usize {
        self.charge.as_ref().map_or(0, Charge::bytes)
    }

    fn insert(&mut self, key: &[u8], id: u64) {
        let added = match self.keys.get_mut(key) {
            Some(readers) => usize::from(readers.insert(id)) * READER_BYTES,
            None => {
                self.keys.insert(key.into(), BTreeSet::from([id]));
                key.len() + KEY_BYTES + READER_BYTES
            }
        };

        if let Some(charge) = &mut self.charge {
            charge.set(charge.bytes() + added);
        }
    }

    /// Returns the invalidations for changed keys. Each key is paired with the client id or writer id that changed it,
    /// or 0 if unknown. As in Redis, a broadcast client gets one message for all keys that match one of its prefixes.
    pub fn changed(&mut self, keys: &[(&[u8], u64)], namespaces: &Namespaces, find: FindClient<'_>) -> Notices {
        let mut notices: Notices = keys.iter().flat_map(|(key, by)| self.forget(key, *by, find)).collect();
        for tracker in self.clients.values().filter(|tracker| tracker.broadcasts) {
            let received = keys.iter().filter(|(_, by)| !tracker.passes_over(*by)).map(|(key, _)| *key);
            let restricted = tracker.client.user.lock().clone().filter(|user| user.have_namespaces);
            let mut notify = |prefix: &[u8]| {
                let mut stale: Vec<&[u8]> = received.clone().filter(|key| key.starts_with(prefix)).collect();
                if restricted.as_ref().is_some_and(|user| !retain_visible(&mut stale, user, namespaces)) {
                    notices.extend(tracker.notify(Invalidated::Everything, find));
                    return;
                }
                if !stale.is_empty() {
                    notices.extend(tracker.notify(Invalidated::Keys(&stale), find));
                }
            };

            match tracker.prefixes.is_empty() {
                true => notify(b""),
                false => {
                    for prefix in &tracker.prefixes {
                        notify(prefix);
                    }
                }
            }
        }

        notices
    }

    /// Stops tracking `key` and returns the invalidations for the clients that read it. Broadcast clients are not
    /// included.
    pub fn forget(&mut self, key: &[u8], by: u64, find: FindClient<'_>) -> Notices {
        let Some(readers) = self.keys.remove(key) else { return Notices::new() };
        if let Some(charge) = &mut self.charge {
            charge.shrink(key.len() + KEY_BYTES + readers.len() * READER_BYTES);
        }

        let mut notices = Notices::new();
        for id in readers {
            let Some(tracker) = self.clients.get(&id).filter(|tracker| !tracker.broadcasts) else { continue };
            if tracker.passes_over(by) {
                // Keep tracking the key for its `NOLOOP` writer, which may have read it again since the write.
                self.insert(key, id);
            } else {
                notices.extend(tracker.notify(Invalidated::Keys(&[key]), find));
            }
        }
        notices
    }

    /// Clears the table and returns an invalidation of all keys for every tracking client.
    pub fn changed_all(&mut self, find: FindClient<'_>) -> Notices {
        self.keys.clear();
        self.charge = None;
        self.clients.values().filter_map(|tracker| tracker.notify(Invalidated::Everything, find)).collect()
    }

    /// Returns an invalidation of all keys for the client `id`, if it uses tracking.
    pub fn invalidate_all_for(&self, id: u64, find: FindClient<'_>) -> Notices {
        let notice = self.clients.get(&id).and_then(|tracker| tracker.notify(Invalidated::Everything, find));
        notice.into_iter().collect()
    }

    /// Marks the redirects to the client `id` of `node` as broken, and returns the pushes that report it.
    pub fn break_redirects(&self, node: NodeId, id: u64) -> Notices {
        let is_broken =
            |tracker: &&Tracker| tracker.remote.is_some_and(|target| target.node == node && target.id == id);
        self.clients.values().filter(is_broken).filter_map(|tracker| report_broken(&tracker.client, id)).collect()
    }

    /// Returns the invalidations for the tracked keys that match `is_stale`.
    pub fn changed_where(&mut self, is_stale: &dyn Fn(&[u8]) -> bool, find: FindClient<'_>) -> Notices {
        let stale: Vec<Box<[u8]>> = self.keys.keys().filter(|key| is_stale(key)).cloned().collect();
        let notices: Notices = stale.iter().flat_map(|key| self.forget(key, 0, find)).collect();
        // The keys cached by broadcast clients are unknown, so invalidate all of them.
        let broadcasts = self.clients.values().filter(|tracker| tracker.broadcasts);
        notices
            .into_iter()
            .chain(broadcasts.filter_map(|tracker| tracker.notify(Invalidated::Everything, find)))
            .collect()
    }
}

/// Removes the keys that are outside the namespaces of `user`.
///
/// A change does not name its database. Returns `false` if a key is visible in some databases but not in others: its
/// name must not be revealed, yet the client may have cached it, so the caller must invalidate everything.
fn retain_visible(keys: &mut Vec<&[u8]>, user: &Permissions, namespaces: &Namespaces) -> bool {
    let mut is_certain = true;
    keys.retain(|key| {
        let is_visible = |database| user.sees_namespace(&namespaces.spec(namespaces.of(database, key)).name);
        let in_first = is_visible(0);
        is_certain &= (1..DATABASES).all(|database| is_visible(database) == in_first);
        in_first
    });
    is_certain
}

/// Looks up a connected client by id.
pub(crate) type FindClient<'a> = &'a dyn Fn(u64) -> Option<Arc<Client>>;

impl Tracker {
    /// Returns `true` if the client uses `NOLOOP` and made the change itself.
    fn passes_over(&self, by: u64) -> bool {
        self.no_loop && by != 0 && (by == self.client.id || by == self.writer)
    }

    fn notify(&self, stale: Invalidated<'_>, find: FindClient<'_>) -> Option<Notice> {
        if let Some(target) = self.remote {
            let keys = match stale {
                Invalidated::Keys(keys) => Some(keys.iter().map(|key| Box::<[u8]>::from(*key)).collect()),
                Invalidated::Everything => None,
            };
            return Some(Notice::Remote(Relay { tracker: Arc::clone(&self.client), target, keys }));
        }

        let Some(id) = self.redirect else {
            // A RESP2 client cannot receive invalidations without a redirect.
            return is_resp3(&self.client)
                .then(|| Notice::Local(Arc::clone(&self.client), Push::Versioned(invalidate(stale))));
        };
        let Some(target) = find(id).filter(|target| !target.is_killed()) else {
            return report_broken(&self.client, id);
        };
        let push = push_for(&target, stale)?;
        Some(Notice::Local(target, push))
    }
}

/// Encodes an invalidation for the target of a redirect. Returns `None` if the target cannot receive it.
pub(super) fn push_for(target: &Client, stale: Invalidated<'_>) -> Option<Push> {
    match is_resp3(target) {
        true => Some(Push::Versioned(invalidate(stale))),
        false => target.is_subscriber().then(|| Push::Versioned(invalidate_message(stale))),
    }
}

/// Marks the redirect of `tracker` to the client `id` as broken, and returns the push that reports it in RESP3.
pub(super) fn report_broken(tracker: &Arc<Client>, id: u64) -> Option<Notice> {
    tracker.redirect_broken.store(true, Relaxed);
    is_resp3(tracker).then(|| Notice::Local(Arc::clone(tracker), Push::Versioned(broken(id))))
}

fn is_resp3(client: &Client) -> bool {
    client.resp.load(Relaxed) == 3
}

fn write_stale(reply: &mut Reply<'_>, stale: Invalidated<'_>) {
    match stale {
        Invalidated::Keys(keys) => {
            reply.array(keys.len());
            for key in keys {
                reply.bulk(key);
            }
        }
        Invalidated::Everything => reply.null(),
    }
}

fn invalidate(stale: Invalidated<'_>) -> Arc<Payload> {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, Version::Resp3);
    reply.push(2);
    reply.bulk("invalidate");
    write_stale(&mut reply, stale);
    Payload::new(bytes)
}

/// Encodes an invalidation as a pub/sub message for a RESP2 client.
fn invalidate_message(stale: Invalidated<'_>) -> Arc<Payload> {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, Version::Resp2);
    reply.push(3);
    reply.bulk("message");
    reply.bulk(CHANNEL);
    write_stale(&mut reply, stale);
    Payload::new(bytes)
}

/// Encodes the push that reports that the redirect target `id` has disconnected.
fn broken(id: u64) -> Arc<Payload> {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, Version::Resp3);
    reply.push(2);
    reply.bulk("tracking-redir-broken");
    reply.integer(i64::try_from(id).unwrap_or(i64::MAX));
    Payload::new(bytes)
}
