//! Tests of how operations are displayed, and of how cluster changes are previewed, confirmed and refused.

use super::*;
use crate::change::{Accepted, ClusterChange};
use crate::event::{ApiCall, ApiResponse};
use dcache_protocol::control::{FailoverResult, OperationBrief};
use dcache_protocol::operation::{
    Balance, MoveState, MoveStatus, Note, OperationId, OperationKind, OperationState, OperationStatus, Pace, Plan,
    PlannedMove, PlannedShare,
};

const ID: OperationId = OperationId(0xb57);

fn moving(partition: u16, from: &[&str], to: &[&str], percent: u8) -> MoveStatus {
    let names = |nodes: &[&str]| nodes.iter().map(ToString::to_string).collect();
    MoveStatus {
        partition: PartitionId(partition),
        from: names(from),
        to: names(to),
        state: MoveState::Moving,
        bytes: 7_400_000,
        percent,
    }
}

fn running() -> OperationStatus {
    let note = |second: u64, text: &str| Note { at_unix_ms: OPENED + second * 1000, text: text.into() };
    OperationStatus {
        id: ID,
        kind: OperationKind::Drain,
        nodes: vec!["cache-2".into()],
        state: OperationState::Running,
        plan: "9c1e0a77".into(),
        started_unix_ms: OPENED - 37_000,
        ended_unix_ms: None,
        pace: Pace::default(),
        held: None,
        why: None,
        moves_total: 256,
        moves_done: 128,
        moves_failed: 0,
        bytes_total: 2_470_000_000,
        bytes_done: 1_235_000_000,
        bytes_a_second: 18_455_000,
        p99_rise_us: 310,
        upgrade: None,
        snapshot: None,
        purpose: None,
        to: None,
        moving: vec![
            moving(300, &["cache-2", "cache-1"], &["cache-3", "cache-1"], 82),
            moving(301, &["cache-2", "cache-1"], &["cache-1", "cache-3"], 34),
            moving(302, &["cache-1", "cache-2"], &["cache-1", "cache-3"], 97),
            moving(303, &["cache-3", "cache-1"], &["cache-1", "cache-3"], 0),
        ],
        moves: Vec::new(),
        notes: vec![
            note(0, "started with plan 9c1e0a77"),
            note(9, "client p99 rose by 2.3 ms; the limit is 2.0 ms"),
            note(14, "resumed"),
        ],
    }
}

/// Returns three finished operations, newest first.
fn last() -> Vec<OperationStatus> {
    let over = |id, kind, nodes: &[&str], state, why: Option<&str>, minutes: u64| OperationStatus {
        id: OperationId(id),
        kind,
        nodes: nodes.iter().map(ToString::to_string).collect(),
        state,
        why: why.map(String::from),
        started_unix_ms: OPENED - minutes * 60_000,
        ended_unix_ms: Some(OPENED - minutes * 60_000 + 134_000),
        moves_done: if state == OperationState::Done { 256 } else { 31 },
        moving: Vec::new(),
        ..running()
    };
    vec![
        over(0xb56, OperationKind::Rebalance, &[], OperationState::Done, None, 12),
        over(0xb55, OperationKind::Drain, &["cache-3"], OperationState::Failed, Some("225 of 256 moves failed"), 95),
        over(0xb54, OperationKind::Add, &["cache-2", "cache-3"], OperationState::Cancelled, None, 1500),
    ]
}

fn operations(second: u64, operations: Result<Vec<OperationStatus>, String>) -> Event {
    let mut status = status(second);
    let in_progress = operations.iter().flatten().find(|operation| !operation.state.is_over());
    status.operation = in_progress.map(|operation| OperationBrief {
        id: operation.id,
        kind: operation.kind,
        nodes: operation.nodes.clone(),
        state: operation.state,
        moves_done: operation.moves_done,
        moves_total: operation.moves_total,
        upgrade: None,
        held: operation.held.clone(),
    });
    if let Some(operation) = in_progress {
        status.partitions_moving = operation.moving.len() as u16;
        status.nodes[1].share = Share::Drained;
    }
    let mut table = table(second, true);
    in_progress
        .iter()
        .flat_map(|operation| &operation.moving)
        .for_each(|each| table.moving[each.partition.index()] = true);
    let at = Duration::from_secs(second);
    let (log, partitions) = (Some(Ok(log())), Some(Ok(table)));
    Event::Fetched(Box::new(PollResult {
        cluster: Ok(status),
        partitions,
        log,
        operations: Some(operations),
        ..PollResult::failed(at, String::new())
    }))
}

/// Returns a dashboard on the Rebalance screen with `operation` in progress.
fn app_with(operation: OperationStatus) -> App {
    let mut all = last();
    all.insert(0, operation);
    app_of(all)
}

fn app_of(all: Vec<OperationStatus>) -> App {
    let mut app = app();
    assert_eq!(press(&mut app, "5"), LoopEffect::FetchNow);
    tick(&mut app, 31);
    app.update(operations(31, Ok(all)));
    app
}

fn plan(warnings: &[&str]) -> Box<Plan> {
    let share = |node: &str, before: u16, after: u16, used: u64| PlannedShare {
        node: node.into(),
        zone: String::new(),
        primaries_before: before,
        primaries_after: after,
        replicas_before: before * 2,
        replicas_after: after * 2,
        memory_bytes: 512 << 20,
        used_bytes_before: 350 << 20,
        used_bytes_after: used << 20,
    };
    Box::new(Plan {
        id: "9c1e0a77".into(),
        cluster: "prod".into(),
        epoch: Epoch(7),
        kind: OperationKind::Drain,
        nodes: vec!["cache-2".into()],
        by: Balance::Count,
        imbalance_before: 0.3,
        imbalance_after: 0.2,
        bytes: 1_932_735_283,
        to: None,
        moves: (0..341)
            .map(|partition| PlannedMove {
                partition: PartitionId(partition),
                from: vec!["cache-2".into()],
                to: vec!["cache-3".into()],
                bytes: 5_667_845,
            })
            .collect(),
        shares: vec![share("cache-1", 341, 512, 430), share("cache-2", 341, 0, 0), share("cache-3", 341, 512, 476)],
        warnings: warnings.iter().map(ToString::to_string).collect(),
    })
}

fn planned(app: &mut App, result: Result<Box<Plan>, Vec<String>>) -> LoopEffect {
    app.update(Event::Response(ApiResponse::Planned { node: "cache-2".into(), result }))
}

fn changed(app: &mut App, change: ClusterChange, result: Result<Accepted, Vec<String>>) -> LoopEffect {
    app.update(Event::Response(ApiResponse::Changed { change, result }))
}

fn done(operation: OperationStatus) -> Result<Accepted, Vec<String>> {
    Ok(Accepted::Operation(Box::new(operation)))
}

/// Returns a dashboard on the Nodes screen with `cache-2` selected.
fn at_cache_2() -> App {
    let mut app = app();
    press(&mut app, "2j");
    app
}

const SIZES: [(u16, u16); 6] = [(120, 40), (120, 30), (80, 24), (200, 60), (60, 15), (40, 10)];

#[test]
fn rebalance_screen_matches_golden_frames() {
    let held = OperationStatus {
        held: Some("cache-3 is down".into()),
        moving: Vec::new(),
        bytes_a_second: 0,
        p99_rise_us: 2700,
        ..running()
    };
    let paused = OperationStatus { state: OperationState::Paused, moving: Vec::new(), bytes_a_second: 0, ..running() };
    let failing = OperationStatus { moves_failed: 3, why: Some("cache-1 joined".into()), ..running() };
    for (width, height) in SIZES {
        golden(&format!("rebalance-{width}x{height}"), &frame(&app_with(running()), width, height));
        golden(&format!("rebalance-idle-{width}x{height}"), &frame(&app_of(last()), width, height));
    }
    for (name, operation) in [("held", held), ("paused", paused), ("failing", failing)] {
        golden(&format!("rebalance-{name}-80x24"), &frame(&app_with(operation), 80, 24));
    }
}

#[test]
fn moving_partitions_appear_on_other_screens() {
    for (width, height) in [(120, 40), (80, 24)] {
        let mut app = app_with(running());
        for (keys, name) in [("1", "overview"), ("2", "nodes"), ("3", "slots")] {
            press(&mut app, keys);
            golden(&format!("{name}-moving-{width}x{height}"), &frame(&app, width, height));
        }
        press(&mut app, "g301\n");
        assert!(frame(&app, width, height).contains("moving"));
    }
}

#[test]
fn node_state_shows_joined_drained_and_maintenance() {
    let mut app = app_of(last());
    let mut status = status(32);
    status.nodes[0].maintenance_until_unix_ms = OPENED + 1_800_000;
    status.nodes[1].share = Share::Joined;
    status.nodes[2].share = Share::Drained;
    (status.nodes[2].partitions, status.nodes[2].backups) = (0, 0);
    app.update(fetched(32, Ok(status.clone()), None));
    press(&mut app, "2");
    let seen = frame(&app, 120, 40);
    assert!(seen.contains("▲ maint.") && seen.contains("▲ joined") && seen.contains("▲ drained"), "{seen}");
    press(&mut app, "\n");
    assert!(frame(&app, 120, 40).contains("in maintenance until 11:36:40Z"));
    status.nodes[0].state = NodeState::Down;
    app.update(fetched(33, Ok(status), None));
    press(&mut app, "\x1b");
    assert!(frame(&app, 80, 24).contains("▲ away"), "a node in maintenance is not shown as lost");
}

#[test]
fn missing_or_stale_operations_never_look_fresh() {
    let mut unknown = app();
    press(&mut unknown, "5");
    assert!(frame(&unknown, 80, 24).contains("loading operations"));
    assert_eq!(press(&mut unknown, "p"), LoopEffect::None);
    assert!(frame(&unknown, 80, 24).contains("operations not loaded yet"));
    unknown.update(operations(31, Err("no such path".into())));
    assert!(frame(&unknown, 80, 24).contains("no operations: no such path"));

    let mut app = app_with(running());
    assert!(frame(&app, 80, 24).contains("eta 1m"));
    for second in 32..=43 {
        tick(&mut app, second);
        app.update(fetched(second, Err("connection refused".into()), None));
    }
    let seen = frame(&app, 80, 24);
    assert!(seen.contains("12 s: connection refused") && seen.contains("rate  -  eta -"), "{seen}");
    golden("rebalance-stale-80x24", &seen);
    press(&mut app, "p");
    assert!(frame(&app, 80, 24).contains("this data is 12 s old"));

    // Stay on another screen for a minute, so that the operations are not polled.
    let mut back = app_with(running());
    press(&mut back, "1");
    for second in 32..=92 {
        tick(&mut back, second);
        back.update(fetched(second, Ok(status(second)), None));
    }
    assert_eq!(press(&mut back, "5"), LoopEffect::FetchNow);
    assert!(frame(&back, 80, 24).contains("STALE 61s"));
}

#[test]
fn pause_resume_and_cancel_require_confirmation() {
    let mut app = app_with(running());
    assert_eq!(press(&mut app, "p"), LoopEffect::None, "confirmation is required first");
    golden("ask-pause-80x24", &frame(&app, 80, 24));
    assert_eq!(press(&mut app, "y"), LoopEffect::Call(ApiCall::Change(ClusterChange::Pause { id: ID })));
    assert!(frame(&app, 80, 24).contains("waiting for the response"));
    assert_eq!(press(&mut app, "y"), LoopEffect::None, "the request is sent only once");
    let paused = OperationStatus { state: OperationState::Paused, ..running() };
    assert_eq!(changed(&mut app, ClusterChange::Pause { id: ID }, done(paused)), LoopEffect::FetchNow);
    let seen = frame(&app, 80, 24);
    assert!(seen.contains("drain 0b57 of cache-2 is now paused") && seen.contains("PAUSED"), "{seen}");
    press(&mut app, "x");
    assert_eq!(app.prompt, None);

    press(&mut app, "p");
    assert!(frame(&app, 80, 24).contains("same as: dcache op resume 0b57"));
    assert_eq!(press(&mut app, "\t\n"), LoopEffect::Call(ApiCall::Change(ClusterChange::Resume { id: ID })));
    press(&mut app, "\x1b");
    press(&mut app, "c");
    let seen = frame(&app, 80, 24);
    assert!(seen.contains("rolled back") && seen.contains("cache-2 can hold data again"), "{seen}");
    assert_eq!(press(&mut app, "y"), LoopEffect::Call(ApiCall::Change(ClusterChange::Cancel { id: ID })));
    // The response to the dismissed prompt must not replace the current prompt.
    changed(&mut app, ClusterChange::Resume { id: ID }, done(running()));
    assert!(frame(&app, 80, 24).contains("waiting for the response"));
    let cancelling = OperationStatus { state: OperationState::Cancelling, ..running() };
    changed(&mut app, ClusterChange::Cancel { id: ID }, done(cancelling));
    assert!(frame(&app, 80, 24).contains("is now cancelling"));
    press(&mut app, " ");
    assert!(!app.paused, "the key only closed the prompt");
    press(&mut app, "c");
    assert!(frame(&app, 80, 24).contains("is already being cancelled"));
}

#[test]
fn pause_and_cancel_need_an_operation() {
    let mut app = app_of(last());
    for key in ["p", "c"] {
        assert_eq!(press(&mut app, key), LoopEffect::None);
        assert!(app.prompt.is_none() && frame(&app, 80, 24).contains("no operation in progress"));
    }
}

#[test]
fn enter_confirms_only_when_change_is_selected() {
    let mut app = at_cache_2();
    press(&mut app, "\nD");
    planned(&mut app, Ok(plan(&[])));
    assert_eq!(press(&mut app, "\n"), LoopEffect::None, "enter also opens the node, so it must not confirm by default");
    assert_eq!(app.prompt, None);
    press(&mut app, "D");
    planned(&mut app, Ok(plan(&[])));
    assert!(frame(&app, 80, 24).contains("[ Go back ]"));
    press(&mut app, "\t");
    assert!(frame(&app, 80, 24).contains("[ Drain cache-2 ]"));
    press(&mut app, "\t");
    assert_eq!(press(&mut app, "\n"), LoopEffect::None);
    press(&mut app, "D");
    planned(&mut app, Ok(plan(&[])));
    assert!(matches!(press(&mut app, "\t\n"), LoopEffect::Call(ApiCall::Drain { .. })));
}

#[test]
fn declined_change_is_not_sent() {
    for no in ["n", "\x1b", "q", "\n"] {
        let mut app = app_with(running());
        assert_eq!(press(&mut app, "c"), LoopEffect::None);
        assert_eq!(press(&mut app, no), LoopEffect::None);
        assert_eq!(app.prompt, None);
        assert_eq!(press(&mut app, "y\n"), LoopEffect::None, "the prompt is closed");
    }
    let mut app = app_with(running());
    press(&mut app, "c");
    assert_eq!(press(&mut app, "x123 ?"), LoopEffect::None);
    assert!(
        app.prompt.is_some() && app.screen == Screen::Rebalance && !app.help,
        "other keys are ignored while the prompt is open"
    );
    let leave = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
    assert_eq!(app.update(Event::Key(leave)), LoopEffect::Quit);
}

#[test]
fn drain_runs_the_plan_that_was_shown() {
    let mut app = at_cache_2();
    assert_eq!(press(&mut app, "D"), LoopEffect::Call(ApiCall::Plan { node: "cache-2".into() }));
    assert!(frame(&app, 80, 24).contains("requesting a plan"));
    assert_eq!(press(&mut app, "y\n"), LoopEffect::None, "a drain cannot be confirmed before its plan is shown");
    let plan = plan(&["cache-3 would be 93 % full, over 90 %: about 300 MiB are evicted"]);
    planned(&mut app, Ok(plan.clone()));
    for (width, height) in [(120, 40), (80, 24), (60, 15)] {
        golden(&format!("ask-drain-{width}x{height}"), &frame(&app, width, height));
    }
    // A cursor key must not change the node that the open prompt applies to.
    press(&mut app, "j");
    assert_eq!(press(&mut app, "y"), LoopEffect::Call(ApiCall::Drain { node: "cache-2".into(), plan }));
    let begun = OperationStatus { id: OperationId(0xb58), ..running() };
    assert_eq!(changed(&mut app, ClusterChange::Drain { node: "cache-2".into() }, done(begun)), LoopEffect::FetchNow);
    assert_eq!((app.screen, app.prompt.is_none()), (Screen::Rebalance, true), "switches to the Rebalance screen");
    assert!(frame(&app, 80, 24).contains("drain 0b58 of cache-2 began"));
}

#[test]
fn plan_for_dismissed_prompt_is_ignored() {
    let mut app = at_cache_2();
    press(&mut app, "D\x1b");
    planned(&mut app, Ok(plan(&[])));
    assert_eq!(app.prompt, None);
    press(&mut app, "jD");
    planned(&mut app, Ok(plan(&[])));
    assert!(app.prompt.as_ref().is_some_and(|prompt| prompt.stage == Stage::Planning), "{:?}", app.prompt);
}

#[test]
fn failed_plan_or_start_shows_error_and_hint() {
    let mut app = at_cache_2();
    press(&mut app, "D");
    planned(
        &mut app,
        Err(vec!["the other nodes cannot hold it".into(), "add a node first: dcache cluster add".into()]),
    );
    golden("ask-refused-80x24", &frame(&app, 80, 24));
    assert_eq!(press(&mut app, "y"), LoopEffect::None);
    assert_eq!(app.prompt, None);
    press(&mut app, "D");
    planned(&mut app, Ok(plan(&[])));
    press(&mut app, "y");
    let why = vec!["rebalance 0b56 is in progress".into(), "watch it: dcache op watch 0b56".into()];
    assert_eq!(changed(&mut app, ClusterChange::Drain { node: "cache-2".into() }, Err(why)), LoopEffect::FetchNow);
    let seen = frame(&app, 80, 24);
    assert!(seen.contains("✖ rebalance 0b56 is in progress") && seen.contains("dcache op watch 0b56"), "{seen}");
    assert_eq!(app.screen, Screen::Nodes);
    assert!(app.events[0].text.contains("drain cache-2: rebalance 0b56 is in progress"), "{:?}", app.events[0]);
}

#[test]
fn failover_targets_open_node_and_shows_result() {
    let mut app = at_cache_2();
    press(&mut app, "\n");
    assert_eq!(press(&mut app, "F"), LoopEffect::None);
    golden("ask-failover-120x40", &frame(&app, 120, 40));
    assert_eq!(
        press(&mut app, "y"),
        LoopEffect::Call(ApiCall::Change(ClusterChange::Failover { node: "cache-2".into() }))
    );
    press(&mut app, "\x1b");
    assert!(frame(&app, 80, 24).contains("failover of cache-2: the result will appear here"));
    let result = FailoverResult { node: "cache-2".into(), moved: 340, kept: 1, took_ms: 212 };
    changed(&mut app, ClusterChange::Failover { node: "cache-2".into() }, Ok(Accepted::Failover(result.clone())));
    assert!(frame(&app, 80, 24).contains("340 partitions moved off cache-2 in 0.21 s"));
    press(&mut app, "Fy");
    changed(&mut app, ClusterChange::Failover { node: "cache-2".into() }, Ok(Accepted::Failover(result)));
    assert!(frame(&app, 80, 24).contains("▲ 1 partition not moved"));

    let mut serves_nothing = status(32);
    serves_nothing.nodes[1].partitions = 0;
    press(&mut app, " ");
    app.update(fetched(32, Ok(serves_nothing), None));
    press(&mut app, "F");
    assert!(app.prompt.is_none() && frame(&app, 80, 24).contains("cache-2 owns no slots"));
}

#[test]
fn read_only_dashboard_shows_cli_command() {
    for protected in [true, false] {
        let mut app = app_with(running());
        (app.protected, app.read_only) = (protected, true);
        for (keys, command) in [("p", "dcache op pause 0b57"), ("2jF", "failover cache-2"), ("D", "drain cache-2")] {
            assert_eq!(press(&mut app, keys), LoopEffect::None);
            let last = frame(&app, 120, 24).lines().last().map(str::to_string).expect("a footer");
            let why = if protected { "this context is protected" } else { "--read-only" };
            assert!(app.prompt.is_none() && last.contains(command) && last.contains(why), "{last}");
        }
        press(&mut app, "\x1b");
        assert!(!frame(&app, 120, 24).contains("D drain"), "disabled keys are not shown");
    }
    assert!(App::new(THEME, "prod".into(), true, OPENED).read_only, "protected contexts are read-only");
    let mut app = at_cache_2();
    press(&mut app, "\x1b");
    assert!(frame(&app, 120, 24).contains("D drain  F failover"));
}

#[test]
fn small_terminal_disables_confirmation() {
    let mut app = app_with(running());
    press(&mut app, "c");
    app.update(Event::Resized { width: 59, height: 24 });
    assert_eq!(press(&mut app, "y"), LoopEffect::None);
    press(&mut app, "\x1b");
    press(&mut app, "c");
    assert!(
        app.prompt.is_none() && app.notice.as_ref().is_some_and(|why| why.contains("too small")),
        "{:?}",
        app.notice
    );
}

#[test]
fn many_warnings_keep_prompt_buttons_visible() {
    let mut app = at_cache_2();
    press(&mut app, "D");
    planned(&mut app, Ok(plan(&["a warning of some length that takes more than one line of the box"; 30])));
    for (width, height) in [(80, 24), (60, 15)] {
        let seen = frame(&app, width, height);
        assert!(seen.contains("more lines need a larger terminal"), "{seen}");
        assert!(seen.contains("[ Go back ]") && seen.contains("Drain cache-2"), "{seen}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn operations_and_prompts_never_panic_at_any_size(
        width in 1u16..300,
        height in 1u16..100,
        keys in "[1235pcDFyn\n\tj ]{0,8}",
        moves in 0u64..3,
    ) {
        let mut app = app_with(OperationStatus { moves_total: moves, bytes_total: moves, ..running() });
        press(&mut app, &keys);
        planned(&mut app, Ok(plan(&["full"])));
        frame(&app, width, height);
        press(&mut app, "y");
        frame(&app, width, height);
    }
}
