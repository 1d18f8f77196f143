//! The memcached `stats` command and its subcommands.
//!
//! The stats use memcached's names, which exporters and other tools rely on. Key stats cover the keys that this node
//! serves, whichever protocol accessed them. Command stats count only the operations of memcached clients on those
//! keys.

use super::{VALUE_BYTES_MAX, VERSION};
use crate::node::Node;
use dcache_protocol::control::Traffic;
use dcache_protocol::{Eviction, NamespaceSpec, Slot};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::monitoring::memcached::{MemcachedCounter, NodeTotals};
use dcache_state::view::View;
use std::fmt::{Display, Write};
use std::sync::atomic::Ordering::Relaxed;

/// A buffer of `STAT name value` lines.
#[derive(Default)]
struct StatLines(String);

impl StatLines {
    fn add(&mut self, name: &str, value: impl Display) {
        write!(self.0, "STAT {name} {value}\r\n").expect("writing to a String cannot fail");
    }

    fn end(mut self) -> String {
        self.0.push_str("END\r\n");
        self.0
    }
}

/// Returns the namespace of the keys in database 0 that match no namespace prefix.
fn namespace(view: &View) -> &NamespaceSpec {
    view.namespace(view.namespace_of(0, b""))
}

fn memory_limit(node: &Node, view: &View) -> u64 {
    let limit = node.engine().limit_bytes();
    namespace(view).memory_max_bytes.map_or(limit, |most| most.min(limit))
}

/// Returns the number of keys in database 0 that this node serves.
fn items(node: &Node, view: &View) -> u64 {
    match view.has_replicas() {
        false => node.engine().count(0),
        true => node.engine().count_where(0, &|slot| Slot::new(slot).is_some_and(|slot| view.is_mine(slot))),
    }
}

/// Returns the total size of all keys and values, and the memory used to store them, in bytes.
fn bytes(node: &Node) -> (u64, u64) {
    let stats = node.engine().stats();
    (stats.iter().map(|f| f.stored_bytes).sum(), stats.iter().map(|f| f.bytes).sum())
}

/// Handles `stats reset`. Reports, metrics and `INFO` are not affected.
pub(crate) fn reset(node: &Node) {
    node.memcached.reset();
    *node.memcached.node_base.lock() = NodeTotals {
        traffic: node.traffic(),
        connections: node.clients().total(),
        rejected: node.clients().rejected(),
    };
}

/// Builds the reply to `stats`.
pub(crate) fn general(node: &Node, view: &View) -> String {
    let base = node.memcached.node_base.lock();
    let now = node.traffic();
    let since = |of: fn(&Traffic) -> u64| of(&now).saturating_sub(of(&base.traffic));
    let count = |what| node.memcached.read(what);
    let clients = node.clients();
    let [system, user] = node.process().cpu_seconds();

    let mut lines = StatLines::default();
    lines.add("pid", node.config().process_id);
    lines.add("uptime", node.uptime().as_secs());
    lines.add("time", node.wall_ms() / 1000);
    lines.add("version", VERSION);
    lines.add("pointer_size", usize::BITS);
    lines.add("rusage_user", format_args!("{user:.6}"));
    lines.add("rusage_system", format_args!("{system:.6}"));
    lines.add("max_connections", clients.limit());
    lines.add("curr_connections", clients.count());
    lines.add("total_connections", clients.total().saturating_sub(base.connections));
    lines.add("rejected_connections", clients.rejected().saturating_sub(base.rejected));
    lines.add("connection_structures", clients.count());

    lines.add("cmd_get", count(MemcachedCounter::GetHits) + count(MemcachedCounter::GetMisses));
    lines.add("cmd_set", count(MemcachedCounter::SetCommands));
    lines.add("cmd_flush", count(MemcachedCounter::FlushCommands));
    lines.add("cmd_touch", count(MemcachedCounter::TouchHits) + count(MemcachedCounter::TouchMisses));
    lines.add("cmd_meta", count(MemcachedCounter::MetaCommands));
    for (name, what) in [
        ("get_hits", MemcachedCounter::GetHits),
        ("get_misses", MemcachedCounter::GetMisses),
        ("get_expired", MemcachedCounter::GetExpired),
        ("delete_misses", MemcachedCounter::DeleteMisses),
        ("delete_hits", MemcachedCounter::DeleteHits),
        ("incr_misses", MemcachedCounter::IncrMisses),
        ("incr_hits", MemcachedCounter::IncrHits),
        ("decr_misses", MemcachedCounter::DecrMisses),
        ("decr_hits", MemcachedCounter::DecrHits),
        ("cas_misses", MemcachedCounter::CasMisses),
        ("cas_hits", MemcachedCounter::CasHits),
        ("cas_badval", MemcachedCounter::CasBadValues),
        ("touch_hits", MemcachedCounter::TouchHits),
        ("touch_misses", MemcachedCounter::TouchMisses),
        ("store_too_large", MemcachedCounter::TooLarge),
        ("store_no_memory", MemcachedCounter::NoMemory),
        ("auth_cmds", MemcachedCounter::AuthCommands),
        ("auth_errors", MemcachedCounter::AuthErrors),
    ] {
        lines.add(name, count(what));
    }

    lines.add("bytes_read", since(|t| t.bytes_in));
    lines.add("bytes_written", since(|t| t.bytes_out));
    lines.add("limit_maxbytes", memory_limit(node, view));
    lines.add("threads", node.config().workers);
    lines.add("bytes", bytes(node).0);
    lines.add("curr_items", items(node, view));
    lines.add("total_items", count(MemcachedCounter::ItemsStored));
    lines.add("evictions", since(|t| t.evictions));
    lines.add("reclaimed", since(|t| t.expirations));

    // These counters are always 0. The listener is never disabled, flushed entries are removed immediately, and there
    // are no slabs to move.
    for name in [
        "get_flushed",
        "listen_disabled_num",
        "time_in_listen_disabled_us",
        "conn_yields",
        "lrutail_reflocked",
        "malloc_fails",
        "slab_reassign_running",
        "slabs_moved",
        "log_watchers",
        "lru_crawler_running",
    ] {
        lines.add(name, 0);
    }

    lines.add("accepting_conns", 1);
    lines.end()
}

/// Builds the reply to `stats settings`. `listener` is the local address that the client connected to.
pub(crate) fn settings(node: &Node, view: &View, listener: &str) -> String {
    let yes = |is| if is { "yes" } else { "no" };
    let (host, port) = listener.rsplit_once(':').unwrap_or((listener, "0"));

    let mut lines = StatLines::default();
    lines.add("maxbytes", memory_limit(node, view));
    lines.add("maxconns", node.clients().limit());
    lines.add("tcpport", port);
    lines.add("udpport", 0);
    lines.add("inter", host);
    lines.add("verbosity", 0);
    lines.add("evictions", if namespace(view).eviction == Eviction::None { "off" } else { "on" });
    lines.add("domain_socket", "NULL");
    lines.add("shutdown_command", "no");
    lines.add("num_threads", node.config().workers);
    lines.add("stat_key_prefix", ":");
    lines.add("detail_enabled", yes(node.memcached.has_details()));
    lines.add("cas_enabled", "yes");
    lines.add("binding_protocol", "auto-negotiate");
    lines.add("auth_enabled_sasl", yes(!view.users.have_no_password()));
    lines.add("auth_enabled_ascii", yes(!view.users.have_no_password()));
    lines.add("item_size_max", VALUE_BYTES_MAX);
    lines.add("maxconns_fast", "yes");
    lines.add("slab_reassign", "no");
    lines.add("slab_automove", 0);
    lines.add("lru_crawler", "yes");
    lines.add("flush_enabled", "yes");
    lines.add("dump_enabled", "yes");
    lines.add("idle_timeout", node.idle_seconds_max.load(Relaxed));
    lines.add("track_sizes", "no");
    lines.add("ssl_enabled", "no");
    lines.end()
}

/// Builds the reply to `stats items`, with all items in one slab class.
pub(crate) fn by_class(node: &Node, view: &View) -> String {
    let count = items(node, view);
    let mut lines = StatLines::default();
    if count > 0 {
        let base = node.memcached.node_base.lock();
        let now = node.traffic();
        lines.add("items:1:number", count);
        lines.add("items:1:mem_requested", bytes(node).0);
        lines.add("items:1:evicted", now.evictions.saturating_sub(base.traffic.evictions));
        lines.add("items:1:outofmemory", node.memcached.read(MemcachedCounter::NoMemory));
        lines.add("items:1:reclaimed", now.expirations.saturating_sub(base.traffic.expirations));
    }
    lines.end()
}

/// Builds the reply to `stats slabs`, with one slab class whose chunk size is the average entry size.
pub(crate) fn slabs(node: &Node, view: &View) -> String {
    const PAGE_BYTES: u64 = 1 << 20;

    let entries = items(node, view);
    let (_, taken) = bytes(node);
    let count = |what| node.memcached.read(what);
    let mut lines = StatLines::default();
    if entries > 0 {
        let chunk = taken.div_ceil(entries).max(1);
        lines.add("1:chunk_size", chunk);
        lines.add("1:chunks_per_page", (PAGE_BYTES / chunk).max(1));
        lines.add("1:total_pages", taken.div_ceil(PAGE_BYTES));
        lines.add("1:total_chunks", entries);
        lines.add("1:used_chunks", entries);
        lines.add("1:free_chunks", 0);
        lines.add("1:free_chunks_end", 0);
        for (name, what) in [
            ("1:get_hits", MemcachedCounter::GetHits),
            ("1:cmd_set", MemcachedCounter::SetCommands),
            ("1:delete_hits", MemcachedCounter::DeleteHits),
            ("1:incr_hits", MemcachedCounter::IncrHits),
            ("1:decr_hits", MemcachedCounter::DecrHits),
            ("1:cas_hits", MemcachedCounter::CasHits),
            ("1:cas_badval", MemcachedCounter::CasBadValues),
            ("1:touch_hits", MemcachedCounter::TouchHits),
        ] {
            lines.add(name, count(what));
        }
    }
    lines.add("active_slabs", u8::from(entries > 0));
    lines.add("total_malloced", taken);
    lines.end()
}

/// Builds the reply to `stats sizes`, which reports that size tracking is disabled.
pub(crate) fn sizes() -> String {
    let mut lines = StatLines::default();
    lines.add("sizes_status", "disabled");
    lines.end()
}

/// Builds the reply to `stats conns`, which lists the clients of the memcached port.
pub(crate) fn connections(node: &Node) -> String {
    let now_ms = dcache_state::clients::millis(node.now());
    let mut lines = StatLines::default();
    for client in node.clients().list().iter().filter(|client| client.listener_kind == ListenerKind::Memcached) {
        let id = client.id;
        let state = if client.waiting_bytes.load(Relaxed) > 0 { "conn_nread" } else { "conn_read" };
        let idle_ms = now_ms.saturating_sub(client.active_ms.load(Relaxed));
        lines.add(&format!("{id}:addr"), format_args!("tcp:{}", client.remote));
        lines.add(&format!("{id}:listen_addr"), format_args!("tcp:{}", client.local));
        lines.add(&format!("{id}:state"), state);
        lines.add(&format!("{id}:secs_since_last_cmd"), idle_ms / 1000);
    }
    lines.end()
}
