//! Tests of save points and of the state that `INFO` reports.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn with_points(text: &str) -> Saves {
    let points = SavePoint::parse_all(text).expect("valid");
    let saves = Saves::default();

    saves.stand_in_for_redis(Some(SaveSettings { points, stops_writes: true, ..SaveSettings::default() }));
    saves
}

fn run(saves: &Saves, cause: SaveCause, now: Duration, result: Result<u64, String>) {
    saves.begin_save(cause, now);
    saves.update(|state| state.end_save(now, 0, result));
}

#[test]
fn save_point_needs_both_time_and_changes() {
    let saves = with_points("300 1 60 100");
    let is_due = |seconds, changes| saves.next_task(SECOND * seconds, || changes).is_some();

    assert!(!is_due(59, 1000) && !is_due(299, 99) && !is_due(1000, 0));
    assert!(is_due(60, 100) && is_due(300, 1));

    run(&saves, SaveCause::Background, SECOND * 60, Ok(100));
    assert!(!is_due(119, 1000) && !is_due(200, 199));
    assert!(is_due(120, 200));
}

#[test]
fn failed_background_save_stops_writes_until_one_succeeds() {
    let saves = with_points("1 1");

    run(&saves, SaveCause::Foreground, SECOND, Err("full".into()));
    assert!(!saves.state().stops_writes());

    run(&saves, SaveCause::Background, SECOND * 10, Err("full".into()));
    assert!(saves.state().stops_writes());
    assert_eq!(saves.next_task(SECOND * 14, || 1), None);
    assert_eq!(saves.next_task(SECOND * 15, || 1), Some(SaveTask::Save(SaveCause::Background)));

    run(&saves, SaveCause::Foreground, SECOND * 16, Ok(1));
    assert!(!saves.state().stops_writes());
}

#[test]
fn save_points_come_in_pairs() {
    assert_eq!(SavePoint::parse_all(""), Some(Vec::new()));
    assert_eq!(SavePoint::parse_all("60 5"), Some(vec![SavePoint { seconds: 60, changes: 5 }]));
    assert_eq!(SavePoint::parse_all("60"), None);
    assert_eq!(SavePoint::parse_all("60 -1"), None);
}
