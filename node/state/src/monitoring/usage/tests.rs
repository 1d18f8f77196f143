//! Tests usage estimates against known workloads, and the composition of key groups.

use super::sampler::{LookupResult, SampledKey, SampledRequest, Sampler};
use super::*;
use dcache_protocol::usage::ROWS_MAX;
use std::sync::Arc;
use std::time::Duration;

fn one(key: &str, weight: u32) -> SampledRequest {
    SampledRequest {
        at: Duration::ZERO,
        weight,
        key: Some(SampledKey { name: key.into(), namespace: "default".into(), partition: 1 }),
        client: "web".into(),
        bytes_in: 30,
        bytes_out: 100,
        found: LookupResult::Hit,
    }
}

/// Samples one minute of traffic on one worker, with `counts[n]` requests per second for key `n`.
fn sampled(counts: &[u32]) -> SampledUsage {
    let requests = Sampler::new(1, 7);
    let all: u32 = counts.iter().sum();
    for second in 0..60u64 {
        for number in 0..all {
            // Interleave the keys as evenly as integer arithmetic allows.
            let mut at = (u64::from(number) * 7919 % u64::from(all)) as u32;
            let key = counts.iter().position(|count| {
                let is_it = at < *count;
                at = at.saturating_sub(*count);
                is_it
            });
            if let Some(weight) = requests.worker(0).sample() {
                let key = format!("key:{}", key.expect("every request maps to a key"));
                requests.worker(0).keep(SampledRequest { at: Duration::from_secs(second), ..one(&key, weight) });
            }
        }
        requests.follow_load();
    }
    sum(requests.since(Duration::ZERO), UsageBy::Keys, Duration::from_secs(60), ROWS_MAX)
}

fn query(by: UsageBy) -> Question {
    Question { by, namespace: None, rows: 20 }
}

#[test]
fn estimated_shares_are_within_error_bounds() {
    let counts = [4000, 2000, 1000, 500, 500, 200, 100, 100, 50, 50];
    let all: u32 = counts.iter().sum();
    let usage = merge(&query(UsageBy::Keys), vec![sampled(&counts)], Vec::new(), Vec::new(), |_| Some("n1".into()));
    assert!(usage.sampled > 20_000 && usage.sampled < 45_000, "{}", usage.sampled);
    let off = usage.requests as f64 / f64::from(all * 60);
    assert!((0.95..1.05).contains(&off), "{off}");
    for (number, count) in counts.iter().enumerate() {
        let row = usage
            .items
            .iter()
            .find(|row| row.name == format!("key:{number}"))
            .expect("every key is frequent enough to be listed");
        let share = f64::from(*count) / f64::from(all);
        // Allow twice the 95% confidence interval, because the seed is arbitrary.
        assert!((row.share - share).abs() <= 2.0 * row.share_error, "{number}: {share} is shown as {row:?}");
        assert!(row.share_error < 0.01 && row.hit_ratio == Some(1.0) && row.node.as_deref() == Some("n1"), "{row:?}");
    }
}

#[test]
fn low_load_is_sampled_completely() {
    let usage = merge(&query(UsageBy::Keys), vec![sampled(&[30, 10])], Vec::new(), Vec::new(), |_| None);
    assert_eq!((usage.sampled, usage.requests), (2400, 2400));
    let shares: Vec<(f64, f64)> = usage.items.iter().map(|row| (row.share, row.share_error)).collect();
    assert_eq!(shares, [(0.75, 0.0), (0.25, 0.0)]);
}

#[test]
fn sudden_burst_reduces_sampling_rate() {
    let requests = Sampler::new(1, 7);
    let sampled = (0..1_000_000).filter(|_| requests.worker(0).sample().is_some()).count();
    assert!((1000..20_000).contains(&sampled), "{sampled}");
    // The sampling rate recovers soon after the burst ends.
    (0..10).for_each(|_| requests.follow_load());
    assert_eq!((0..100).filter(|_| requests.worker(0).sample().is_some()).count(), 100);
}

#[test]
fn groups_include_requested_and_stored_keys() {
    let keys = (0..100).map(|n| one(&format!("user:{n}:profile"), 3)).chain([one("config", 100)]);
    let usage = sum(keys.map(Arc::new).collect(), UsageBy::Groups, Duration::from_secs(60), ROWS_MAX);
    let key = |name: String, bytes, ttl_ms| StoredKey {
        name,
        namespace: "default".into(),
        kind: "string".into(),
        bytes,
        ttl_ms,
        node: None,
    };
    let keys = (0..50).map(|n| key(format!("user:{}:profile", n + 1000), 100, Some(5000)));
    let keys: Vec<StoredKey> = keys.chain((0..50).map(|n| key(format!("old:{n}"), 10, None))).collect();
    let stored = vec![SampledKeys { keys, items: 1000 }];
    let usage = merge(&query(UsageBy::Groups), vec![usage], stored, vec!["n3".into()], |_| None);
    let rows: Vec<_> =
        usage.items.iter().map(|row| (row.name.as_str(), row.keys, row.memory_bytes, row.ttl_ms)).collect();
    let expected = [
        ("user:*:profile", Some(500), Some(50_000), Some(5000)),
        ("config", None, None, None),
        ("old:*", Some(500), Some(5000), None),
    ];
    assert_eq!(rows, expected);
    assert!((usage.items[0].share - 0.75).abs() < 1e-9, "{:?}", usage.items[0]);
    assert_eq!(usage.missing, ["n3"]);
}

#[test]
fn groups_keep_shares_when_keys_exceed_row_limit() {
    let random = dcache_keyspace::SplitMix::new(3);
    let key = |_| match (random.draw() % 10, random.draw() % 1_000_000) {
        (0, _) => "config".to_string(),
        (1..=2, id) => format!("cart:{id}"),
        (3..=5, id) => format!("user:{id}:avatar"),
        (_, id) => format!("user:{id}:profile"),
    };
    let sample: Vec<_> = (0..30_000).map(key).map(|key| Arc::new(one(&key, 40))).collect();
    for nodes in [1, 3, 100] {
        let usage = sum(sample.clone(), UsageBy::Groups, Duration::from_secs(60), rows_of_a_node(nodes));
        assert!(usage.rows.len() <= rows_of_a_node(nodes) + 1, "{} rows", usage.rows.len());
        let usage = merge(&query(UsageBy::Groups), vec![usage], Vec::new(), Vec::new(), |_| None);
        assert!((usage.items.iter().map(|row| row.share).sum::<f64>() - 1.0).abs() < 1e-9, "{:?}", usage.items);
        for (name, share) in [("config", 0.1), ("cart:*", 0.2), ("user:*:avatar", 0.3), ("user:*:profile", 0.4)] {
            let row = usage.items.iter().find(|row| row.name == name).expect("a group");
            assert!((row.share - share).abs() <= 2.0 * row.share_error, "{nodes} nodes: {row:?}");
        }
    }
}
