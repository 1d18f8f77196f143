//! Handlers for `MEMORY`, which reports the node's memory usage. `MEMORY USAGE` is in [`dcache_keyspace::key`].

use super::info::human;
use super::server::served_keys;
use super::{CommandContext, function};
use dcache_keyspace::help;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;

/// Typical overhead of an entry in addition to its key and value: a 7-byte header and 10 bytes in the hash table.
const OVERHEAD_BYTES: u64 = 17;

/// Handles `MEMORY STATS`, which returns a breakdown of the node's memory usage.
pub fn memory_stats(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let node = context.node;
    let used = node.engine().used_bytes();
    let resident = node.process().resident_bytes();
    let peak = node.process().note_peak(used);
    let keys = node.items();
    let scripts = node.scripts.cache.lock().bytes() as u64;
    let functions = function::bytes(&context.view.metadata.libraries);

    let integers = [
        ("peak.allocated", peak),
        ("total.allocated", used),
        ("startup.allocated", 0),
        ("replication.backlog", 0),
        ("clients.slaves", 0),
        ("clients.normal", node.process().buffer_bytes()),
        ("cluster.links", 0),
        ("aof.buffer", 0),
        ("lua.caches", scripts),
        ("functions.caches", functions),
        ("overhead.total", node.process().buffer_bytes()),
        ("keys.count", keys),
        ("keys.bytes-per-key", used / keys.max(1)),
        ("dataset.bytes", used),
    ];
    let doubles = [
        ("dataset.percentage", 100.0),
        ("peak.percentage", used as f64 * 100.0 / peak.max(1) as f64),
        ("fragmentation", resident as f64 / used.max(1) as f64),
    ];

    let counts = (0..DATABASES).map(|database| (database, served_keys(context, context.view.database(database))));
    let counts: Vec<(u16, u64)> = counts.filter(|(_, keys)| *keys > 0).collect();

    context.reply.map(integers.len() + doubles.len() + 1 + counts.len());
    for (field, value) in integers {
        context.reply.bulk(field);
        context.reply.integer(i64::try_from(value).unwrap_or(i64::MAX));
    }
    for (field, value) in doubles {
        context.reply.bulk(field);
        context.reply.double(value);
    }
    context.reply.bulk("fragmentation.bytes");
    context.reply.integer(resident as i64 - used as i64);

    // Report the per-entry overhead of each database. There is no separate hash table for keys with a TTL.
    for (database, keys) in counts {
        context.reply.bulk(format!("db.{database}"));
        context.reply.map(2);
        context.reply.bulk("overhead.hashtable.main");
        context.reply.integer((keys * OVERHEAD_BYTES) as i64);
        context.reply.bulk("overhead.hashtable.expires");
        context.reply.integer(0);
    }
    Ok(())
}

pub fn memory_doctor(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let node = context.node;
    let used = node.engine().used_bytes();
    let limit = node.engine().limit_bytes();
    let resident = node.process().resident_bytes();

    let mut text =
        format!("Keys and tables use {} of {}. Resident memory is {}.\n", human(used), human(limit), human(resident));
    if used >= limit / 100 * 95 {
        text += "The memory limit has been reached. Writes evict keys according to each namespace's policy (dcache \
             namespace list).\n";
    }
    if resident > used + used / 2 && resident > 256 << 20 {
        text += "Resident memory is much higher than the keys need. Check the client buffers (INFO memory, \
             mem_clients_normal).\n";
    }

    context.reply.verbatim("txt", &text);
    Ok(())
}

/// Handles `MEMORY PURGE`, which has no effect because unused memory is released automatically.
pub fn memory_purge(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.ok();
    Ok(())
}

pub fn memory_malloc_stats(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context
        .reply
        .verbatim("txt", "Entries and tables are stored in pages that the node manages itself. See MEMORY STATS.\n");
    Ok(())
}

pub fn memory_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let usage = ("USAGE <key> [SAMPLES <count>]", "Return the bytes charged for <key>. <count> is ignored.");
    help::of(
        &mut context.reply,
        "MEMORY",
        &[
            ("DOCTOR", "Return memory problems reports."),
            ("MALLOC-STATS", "Describe how memory for entries is allocated."),
            ("PURGE", "Has no effect: unused memory is released automatically."),
            ("STATS", "Return information about the memory usage of the node."),
            usage,
        ],
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Cluster;
    use dcache_state::clients::listener_kind::ListenerKind;

    #[test]
    fn memory_stats_reports_overhead_of_nonempty_databases() {
        let cluster = Cluster::new(1);
        let client = &mut cluster.client(0, ListenerKind::Gateway);
        client.run("MSET a 1 b 2");
        let stats = client.request("MEMORY STATS");
        assert!(stats.contains("$4|db.0|*4|$23|overhead.hashtable.main|:34|"), "{stats}");
        assert!(!stats.contains("db.1|"));
    }

    #[test]
    fn memory_usage_reports_charged_bytes() {
        let cluster = Cluster::new(1);
        let client = &mut cluster.client(0, ListenerKind::Gateway);
        // The overhead is a 7-byte header, one more byte for a length above 255, and 10 bytes in the hash table.
        client.run("SET a 1");
        assert_eq!(client.run("MEMORY USAGE a"), ":19\r\n");
        client.run(&format!("SET a {}", "x".repeat(1000)));
        assert_eq!(client.run("memory usage a samples 5"), ":1019\r\n");
    }
}
