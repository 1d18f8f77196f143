//! Tests of the key browser, the prompt and the mouse.

use super::*;
use crate::cluster::Effect;
use crate::query::{KEYS_PER_PAGE, KeyRef, ListedKey, Preview, Query, QueryResult};
use crossterm::event::{MouseButton, MouseEvent, MouseEventKind};

fn scanned(app: &mut App, names: impl Iterator<Item = String>, next: Option<&str>) {
    let listed = |name: String| ListedKey {
        key: KeyRef { database: 0, name: name.into() },
        kind: Some("string".into()),
        ttl_ms: Some(60_000),
        bytes: Some(700),
        preview: Some(Preview::Prefix(b"line\n\x1b[2J\xff".repeat(30))),
    };
    app.update(Event::Queried(Ok(QueryResult::Keys(names.map(listed).collect(), next.map(String::from)))));
}

fn cursor(app: &App) -> Option<String> {
    app.query().map(|query| if let Query::Scan { cursor, .. } = query { cursor } else { panic!("{query:?}") })
}

fn click(app: &mut App, text: &str) {
    let seen = frame(app, 120, 40);
    let (row, line) = (0..).zip(seen.lines()).find(|(_, line)| line.contains(text)).expect("the text is shown");
    let column = line.split(text).next().unwrap_or_default().chars().count() as u16;
    let kind = MouseEventKind::Down(MouseButton::Left);
    app.update(Event::Mouse(MouseEvent { kind, column, row, modifiers: KeyModifiers::NONE }));
}

#[test]
fn scan_continues_until_the_page_is_full() {
    let mut app = app();
    press(&mut app, "0/user:\n");
    scanned(&mut app, std::iter::empty(), Some("7"));
    assert_eq!(cursor(&app).as_deref(), Some("7"));
    assert!(!frame(&app, 80, 24).contains("no keys match"));
    scanned(&mut app, (0..KEYS_PER_PAGE).map(|key| format!("user:{key:03}")), Some("9"));
    assert_eq!(cursor(&app), None);
    golden("browser-80x24", &frame(&app, 80, 24));
    for (key, expected) in [("n", "9"), ("p", "")] {
        press(&mut app, key);
        assert_eq!(cursor(&app).as_deref(), Some(expected));
    }
}

#[test]
fn read_only_browser_shows_a_safe_command() {
    let mut app = app();
    app.read_only = true;
    press(&mut app, "0");
    scanned(&mut app, std::iter::once("-c $(x)".into()), None);
    assert_eq!(press(&mut app, "D"), LoopEffect::None);
    assert!(app.prompt.is_none() && frame(&app, 120, 24).contains("dcache exec -- UNLINK '-c $(x)'"));
}

#[test]
fn prompt_completes_and_recalls_lines() {
    let mut app = app();
    app.commands = vec![RedisCommand { name: "hgetall".into(), syntax: "HGETALL key".into(), effect: Effect::Reads }];
    press(&mut app, ":slow\t\n:hg\t 'a b'\n");
    assert_eq!(app.query(), Some(Query::Command { database: 0, args: vec!["hgetall".into(), "a b".into()] }));
    press(&mut app, "1:");
    for key in [KeyCode::Up, KeyCode::Up, KeyCode::Enter] {
        app.update(Event::Key(key.into()));
    }
    assert_eq!(app.screen, Screen::Slowlog);
}

#[test]
fn pasted_text_never_acts_as_keys() {
    let mut app = app();
    assert_eq!(app.update(Event::Paste("2Fy".into())), LoopEffect::None);
    assert!(app.prompt.is_none() && app.screen == Screen::Overview);
}

#[test]
fn clicks_switch_sort_and_open() {
    let mut app = app();
    click(&mut app, "Nodes");
    assert_eq!(app.screen, Screen::Nodes);
    click(&mut app, "OPS/S");
    assert_eq!(names(&app)[0], "cache-3");
    click(&mut app, "cache-2");
    assert_eq!(app.opened, None);
    click(&mut app, "cache-2");
    assert_eq!(app.opened.as_deref(), Some("cache-2"));
}
