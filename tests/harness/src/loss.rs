//! Checks that a node failure loses no more writes of an eventual namespace than the reported replication lag, and that
//! the replicas match afterwards.
//!
//! The check that a `strong` namespace loses nothing is in `history.rs`.

#![allow(clippy::print_stdout)]

use super::history::{History, Over, TIMEOUT, rounds, time_to_write, wait_until_healthy};
use super::resp::RespClient;
use super::*;
use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;

/// The number of acknowledged writes to the victim's keys before the fault is injected.
const WRITES: usize = 500;

const OK: &str = "+OK\r\n";

/// A primary's reported lag, and the number of acknowledged writes to its keys just before it was sampled.
#[derive(Clone, Copy, Debug, Default)]
struct Shown {
    entries: u64,
    acknowledged: usize,
}

/// Samples one node's replication lag while a fault is injected.
pub struct Watch<'a> {
    history: &'a History,
    control: String,
    /// The indexes in `history.keys` of the keys that the node serves.
    keys: Vec<usize>,
    /// All samples, oldest first.
    shown: Mutex<Vec<Shown>>,
}

impl Watch<'_> {
    fn acknowledged(&self) -> usize {
        self.keys.iter().map(|key| self.history.keys[*key].confirmed.lock().unwrap().len()).sum()
    }

    /// Takes a sample. Returns `false` if the node did not respond.
    pub fn poll(&self) -> bool {
        let acknowledged = self.acknowledged();
        let Some(entries) = lag_entries(&self.control) else { return false };
        self.shown.lock().unwrap().push(Shown { entries, acknowledged });
        true
    }
}

/// Writes `keys` through their primary at `address`, one request at a time, until a write fails or the run ends.
fn write(history: &History, address: &str, keys: &[usize]) {
    let mut client = RespClient::connect(address);
    client.be_patient_for(TIMEOUT);
    for key in keys.iter().cycle().map(|key| &history.keys[*key]) {
        let value = key.tried.fetch_add(1, SeqCst) + 1;
        if history.is_over.load(SeqCst)
            || client.try_request(&["SET", &key.name, &value.to_string()]).ok() != Some(OK.into())
        {
            return;
        }
        key.confirmed.lock().unwrap().insert(value);
    }
}

/// Returns the replication lag in entries from the node's `/metrics`, summed over all its links.
fn lag_entries(control: &str) -> Option<u64> {
    let timeout = Duration::from_secs(2);
    let mut stream = std::net::TcpStream::connect_timeout(&control.parse().unwrap(), timeout).ok()?;
    stream.set_read_timeout(Some(timeout)).unwrap();
    write!(stream, "GET /metrics HTTP/1.1\r\nHost: {control}\r\nConnection: close\r\n\r\n").ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    let values = text.lines().filter_map(|line| line.strip_prefix("dcache_replication_lag_entries{"));
    Some(values.map(|line| line.split_whitespace().next_back().unwrap().parse::<u64>().unwrap()).sum())
}

/// Writes to an eventual namespace while `fault` is applied to the busiest node in each round, and asserts that the
/// loss is within the reported lag.
///
/// `fault` must poll the [`Watch`] for as long as the node accepts writes, and must leave the node unreachable for its
/// peers. `heal` restores the node after its partitions have failed over.
pub fn lose_no_more_than_was_shown(
    what: &str,
    home: &Home,
    mut nodes: Vec<Node>,
    fault: impl Fn(&Node, &Watch),
    heal: impl Fn(&mut Node),
) {
    let (mut lost_at_all, mut shown_at_all) = (0, 0);
    for round in 0..rounds() {
        let history = History::new(&format!("e{round}:"), &nodes);
        let before = status(home, &nodes[0]);
        let victim = busiest(&before, &nodes, |_| true);
        let witness = (victim + 1) % nodes.len();
        let name = &nodes[victim].name;
        let keys_of = |name: &str| -> Vec<usize> {
            let serves = |key: &usize| owner_of(&before, &history.keys[*key].name) == name;
            (0..history.keys.len()).filter(serves).collect()
        };
        let (control, keys) = (nodes[victim].control.clone(), keys_of(name));
        let watch = Watch { history: &history, control, keys, shown: Mutex::default() };
        let probe = key_of(&before, name, "e:probe:");
        let writers: Vec<_> = nodes.iter().map(|node| (node.gateway.clone(), keys_of(&node.name))).collect();
        let acknowledged = std::thread::scope(|scope| {
            for (address, keys) in &writers {
                let history = &history;
                scope.spawn(move || write(history, address, keys));
            }
            let _over = Over(&history.is_over);
            wait_until("enough writes are acknowledged", || {
                watch.poll();
                (watch.acknowledged() > WRITES).then_some(())
            });
            // On a busy machine, a replica may have just fallen out of sync, which would leave the victim as the only
            // holder.
            wait_until_healthy(home, &nodes[witness]);
            watch.poll();
            fault(&nodes[victim], &watch);
            watch.acknowledged()
        });
        // The writers have stopped, so these keys no longer change.
        time_to_write(&nodes[witness].gateway, &probe);
        let values = values(&history, &nodes[witness].gateway);
        let lost: usize = watch.keys.iter().map(|key| lost(&history, *key, values[*key])).sum();
        let shown = watch.shown.lock().unwrap().last().copied().unwrap();
        let bound = shown.entries as usize + acknowledged.saturating_sub(shown.acknowledged) + 1;
        let since = bound - shown.entries as usize;
        println!(
            "{what}: lost {lost} acknowledged writes; reported lag: {} entries, plus {since} writes since",
            shown.entries
        );
        assert!(lost <= bound, "{what}: lost {lost} of {acknowledged} acknowledged writes; last sample: {shown:?}");
        for (number, key) in history.keys.iter().enumerate().filter(|(number, _)| !watch.keys.contains(number)) {
            assert_eq!(
                lost_of(key, values[number]),
                0,
                "{what}: {} lost writes, but its primary did not fail",
                key.name
            );
        }
        lost_at_all += lost;
        shown_at_all += bound;
        heal(&mut nodes[victim]);
        wait_until_healthy(home, &nodes[witness]);
        assert_replicas_match(home, &nodes, &history);
    }
    println!("{what}: {lost_at_all} acknowledged writes lost in total, with a bound of {shown_at_all}");
}

fn lost(history: &History, key: usize, value: u64) -> usize {
    lost_of(&history.keys[key], value)
}

/// Returns the number of acknowledged writes that are newer than the surviving `value`.
fn lost_of(key: &super::history::Key, value: u64) -> usize {
    key.confirmed.lock().unwrap().range(value + 1..).count()
}

fn values(history: &History, address: &str) -> Vec<u64> {
    let mut client = RespClient::connect(address);
    let value = |reply: String| reply.split("\r\n").nth(1).and_then(|text| text.parse().ok()).unwrap_or(0);
    let read = |key: &super::history::Key| {
        wait_until("a key is read", || {
            let reply = client.request(&["GET", &key.name]);
            (!reply.starts_with('-')).then(|| value(reply))
        })
    };
    history.keys.iter().map(read).collect()
}

/// Switches each node's partitions over in turn, so that the replicas serve them, and asserts that no value changes.
pub fn assert_replicas_match(home: &Home, nodes: &[Node], history: &History) {
    let before = values(history, &nodes[0].gateway);
    for node in nodes {
        node.ok(home, &["cluster", "failover", &node.name]);
        wait_until_healthy(home, node);
        assert_eq!(before, values(history, &node.gateway), "after the switchover from {}", node.name);
    }
}

/// Returns the name of the node that serves `key`.
fn owner_of(status: &serde_json::Value, key: &str) -> String {
    let slot = u64::from(slot_of(key.as_bytes()).number());
    let has = |node: &&serde_json::Value| {
        let mut ranges = node["slotRanges"].as_array().unwrap().iter();
        ranges.any(|range| (range["first"].as_u64().unwrap()..=range["last"].as_u64().unwrap()).contains(&slot))
    };
    let owner = status["nodes"].as_array().unwrap().iter().find(has);
    owner.map(|node| node["name"].as_str().unwrap().to_string()).unwrap_or_default()
}
