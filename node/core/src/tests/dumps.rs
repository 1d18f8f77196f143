//! Point-in-time dumps of a node while clients write and flush.

use super::fixture::Cluster;
use dcache_rdb::file::{FileReader, Record};
use dcache_rdb::value::Element;
use dcache_replication::dump::{Dump, DumpStep};
use dcache_state::clients::listener_kind::ListenerKind::Gateway;

/// Returns the keys in an RDB file, each with its text or its number of elements.
fn keys_in(file: &[u8]) -> Vec<(String, String)> {
    let mut reader = FileReader::new();
    reader.feed(file);

    let mut keys: Vec<(String, String)> = Vec::new();
    while let Some(record) = reader.next_record().expect("the file is valid") {
        match (record, keys.last_mut()) {
            (Record::Key(key), _) => keys.push((String::from_utf8_lossy(&key.name).into(), String::new())),
            (Record::Element(Element::Text(text) | Element::Item(text)), Some((_, value))) => {
                value.push_str(&String::from_utf8_lossy(&text));
            }
            _ => {}
        }
    }

    reader.finish().expect("the file is complete");
    keys.sort();
    keys
}

#[test]
fn dump_has_the_keys_as_of_its_start() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, Gateway);
    let mut expected = Vec::new();
    for number in 0..2000 {
        client.run(&format!("SET s{number} old"));
        client.run(&format!("RPUSH l{number} a b"));
        expected.extend([(format!("s{number}"), "old".to_string()), (format!("l{number}"), "ab".into())]);
    }
    expected.sort();

    let replicator = cluster.nodes[0].replicator();
    let mut dump = Dump::for_save();
    let mut file = Vec::new();
    let mut out = Vec::new();
    let mut numbers = 0..2000;

    while replicator.dump_on(&mut dump, &mut out) == DumpStep::More {
        file.append(&mut out);
        for number in numbers.by_ref().take(500) {
            let change =
                ["SET s# new", "DEL s#", "RENAME s# t#", "LMOVE l# m# LEFT LEFT", "PEXPIREAT l# 1"][number % 5];
            assert!(!client.run(&change.replace('#', &number.to_string())).starts_with('-'));
        }
    }
    file.append(&mut out);
    replicator.end_dump(dump);

    assert!(numbers.start >= 1000, "too few changes overlapped with the dump");
    assert_eq!(keys_in(&file), expected);
}

#[test]
fn dump_keeps_a_database_that_is_flushed() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, Gateway);
    for number in 0..1000 {
        client.run(&format!("SET key{number} old"));
    }

    let replicator = cluster.nodes[0].replicator();
    let mut dump = Dump::for_save();
    let mut file = Vec::new();
    let mut out = Vec::new();

    for step in 0.. {
        let result = replicator.dump_on(&mut dump, &mut out);
        file.append(&mut out);
        if result != DumpStep::More {
            break;
        }

        if step > 0 {
            client.run("FLUSHDB");
            client.run("SET key1 new");
        }
    }

    let keys = keys_in(&file);
    assert_eq!(client.run("DBSIZE"), ":1\r\n");
    assert!(keys.len() == 1000 && keys.iter().all(|(_, value)| value == "old"), "{keys:?}");
}

#[test]
fn flushall_interrupts_a_dump() {
    let cluster = Cluster::new(1);
    let replicator = cluster.nodes[0].replicator();
    let mut dump = Dump::for_save();

    assert_eq!(replicator.dump_on(&mut dump, &mut Vec::new()), DumpStep::More);
    cluster.client(0, Gateway).run("FLUSHALL");
    assert_eq!(
        replicator.dump_on(&mut dump, &mut Vec::new()),
        DumpStep::Failed(dcache_replication::frozen::FrozenError::Flushed)
    );
}
