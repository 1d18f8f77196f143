//! Tests of the Keys, Events and Curve screens.

use super::*;
use crate::event::KeyUsage;
use dcache_protocol::advice::{Advice, CurvePoint, NamespaceCurve, Suggestion};
use dcache_protocol::misses::Fraction;
use dcache_protocol::usage::{LargestKeys, StoredKey, Usage, UsageBy, UsageRow};

fn row(name: &str, share: f64, hit: Option<f64>) -> UsageRow {
    UsageRow {
        name: name.into(),
        namespace: Some("default".into()),
        requests_a_second: share * 183_000.0,
        share,
        share_error: (share / 30_000.0).sqrt() * 2.0,
        hit_ratio: hit,
        errors_a_second: 0.0,
        bytes_in_a_second: share * 5e6,
        bytes_out_a_second: share * 9e8,
        node: Some("cache-2".into()),
        clients: vec!["web".into(), "job-7".into(), "10.0.0.7".into()],
        keys: None,
        memory_bytes: None,
        ttl_ms: None,
    }
}

fn usage(hot: Result<(), String>) -> KeyUsage {
    let usage =
        |by, items| Usage { by, window_ms: 60_000, requests: 11_000_000, sampled: 98_000, items, missing: Vec::new() };
    let group = |name: &str, share, keys, ttl_ms| UsageRow {
        keys: Some(keys),
        memory_bytes: Some(keys * 1200),
        ttl_ms,
        ..row(name, share, Some(0.97))
    };
    let key = |name: &str, bytes, kind: &str| StoredKey {
        name: name.into(),
        namespace: "default".into(),
        kind: kind.into(),
        bytes,
        ttl_ms: Some(21_600_000),
        node: Some("cache-1".into()),
    };
    let long = "feed:9182:page:1:of:a:name:that:is:longer:than:any:column:has:room:for:on:a:terminal";
    KeyUsage {
        hot: hot.map(|()| {
            usage(
                UsageBy::Keys,
                vec![row("cfg:flags", 0.15, Some(1.0)), row(long, 0.021, Some(0.5)), row("ключ", 0.0051, None)],
            )
        }),
        groups: Ok(usage(
            UsageBy::Groups,
            vec![group("user:*:profile", 0.52, 4_400_000, Some(3_600_000)), group("sess:*", 0.33, 1_900_000, None)],
        )),
        largest: Ok(LargestKeys {
            items: vec![key("report:2026-11:full", 19 << 20, "hash"), key("export:tmp:881", 900 << 10, "string")],
            others_at_most: 900 << 10,
            missing: Vec::new(),
        }),
    }
}

fn polled(app: &mut App, second: u64, usage: KeyUsage) {
    tick(app, second);
    match fetched(second, Ok(status(second)), None) {
        Event::Fetched(fetched) => app.update(Event::Fetched(Box::new(PollResult { usage: Some(usage), ..*fetched }))),
        other => app.update(other),
    };
}

#[test]
fn keys_and_events_match_golden_frames() {
    for (width, height) in [(120, 40), (80, 24)] {
        let mut app = app_with_a_lost_node();
        press(&mut app, "7");
        golden(&format!("events-{width}x{height}"), &frame(&app, width, height));
        press(&mut app, "6");
        assert!(frame(&app, width, height).contains("querying nodes"));
        polled(&mut app, 34, usage(Ok(())));
        golden(&format!("keys-{width}x{height}"), &frame(&app, width, height));
    }
}

fn curve(namespace: &str, misses: [f64; 5]) -> NamespaceCurve {
    let present = misses[2];
    let point = |(times, misses): (f64, f64)| CurvePoint {
        times,
        memory_bytes: (times * 3.0 * f64::from(1 << 30)) as u64,
        miss_ratio: Fraction { share: misses, error: (misses - present).abs() / 8.0 },
        misses: Fraction { share: misses / present, error: (misses / present - 1.0).abs() / 8.0 },
    };
    NamespaceCurve {
        namespace: namespace.into(),
        memory_bytes: 3 << 30,
        reads_a_second: 41_000.0,
        reads: 9_000_000,
        miss_ratio: present,
        sampled: 88_000,
        points: [0.25, 0.5, 1.0, 2.0, 4.0].into_iter().zip(misses).map(point).collect(),
    }
}

fn advised(app: &mut App, second: u64, advice: Result<Advice, String>) {
    tick(app, second);
    match fetched(second, Ok(status(second)), None) {
        Event::Fetched(fetched) => {
            app.update(Event::Fetched(Box::new(PollResult { advice: Some(advice), ..*fetched })))
        }
        other => app.update(other),
    };
}

#[test]
fn curve_matches_golden_frames_and_follows_cursor() {
    let suggestion = Suggestion {
        id: "MEM-A1".into(),
        namespace: "default".into(),
        message: "twice the memory, 6GiB instead of 3GiB, would save 42.1% ± 5.3 of the misses of default".into(),
        command: Some("dcache node start --memory 8GiB".into()),
    };
    let curves = vec![curve("default", [0.48, 0.24, 0.12, 0.07, 0.04]), curve("sess", [0.021, 0.02, 0.02, 0.02, 0.02])];
    let advice = Advice { items: vec![suggestion], curves, ..Advice::default() };
    for (width, height) in [(120, 40), (80, 24), (60, 15)] {
        let mut app = app();
        press(&mut app, "8");
        assert!(app.wants().advice && frame(&app, width, height).contains("querying nodes"));
        advised(&mut app, 31, Ok(advice.clone()));
        assert!(!app.wants().advice);
        golden(&format!("curve-{width}x{height}"), &frame(&app, width, height));
        app.update(Event::Key(KeyEvent::new(KeyCode::Right, KeyModifiers::NONE)));
        assert!(frame(&app, width, height).contains("> 6.00 GiB"), "{}", frame(&app, width, height));
        press(&mut app, "n");
        assert!(frame(&app, width, height).contains("Estimates: sess"));
        press(&mut app, "n");
        assert!(frame(&app, width, height).contains("Estimates: default"));
    }
    let mut app = app();
    press(&mut app, "8");
    advised(&mut app, 31, Ok(Advice { open: vec!["default: no recent evictions".into()], ..Advice::default() }));
    assert!(frame(&app, 80, 24).contains("no recent evictions"));
}

#[test]
fn key_usage_is_not_fetched_on_every_poll() {
    let mut app = app();
    assert!(!app.wants().usage);
    press(&mut app, "6");
    assert!(app.wants().usage);
    polled(&mut app, 31, usage(Ok(())));
    assert!(!app.wants().usage);
    tick(&mut app, 36);
    assert!(app.wants().usage);
}

#[test]
fn groups_are_shown_when_key_names_are_forbidden() {
    let mut app = app();
    press(&mut app, "6");
    polled(&mut app, 31, usage(Err("this needs the role operate, and viewer has view".into())));
    let seen = frame(&app, 120, 40);
    assert!(seen.contains("needs the role operate") && seen.contains("sess:*"), "{seen}");
}
