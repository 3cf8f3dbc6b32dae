//! Tests how events change the state and which requests they produce, from the user's point of view.

mod common;

use std::time::Duration;

use common::{app_with_view, busy_view, render, text};
use protocol::view::{LoggedEvent, Process, ProcessRef, View};
use tui::{App, Event, Key, Request, RequestOutcome, Signal, update};

/// PIDs of the first two rows of the process table, which is initially sorted by CPU usage.
const BLENDER: u32 = 41207;
const GMX: u32 = 41310;

fn press(app: &mut App, keys: &str) -> Option<Request> {
    let mut last = None;
    for character in keys.chars() {
        let key = match character {
            '⏎' => Key::Enter,
            '⎋' => Key::Esc,
            '↓' => Key::Down,
            '↑' => Key::Up,
            '⇥' => Key::Tab,
            character => Key::Char(character),
        };
        last = update(app, Event::Key(key));
    }
    last
}

fn screen_text(app: &App) -> String {
    text(&render(app, 80, 24))
}

fn alpha(pid: u32) -> ProcessRef {
    ProcessRef { home: "alpha".into(), pid }
}

#[test]
fn keys_lead_to_requests() {
    let later = Event::Tick(Duration::from_secs(60));
    for (keys, expected) in [
        ("q", Some(Request::Quit)),
        ("h", Some(Request::Home { process: alpha(BLENDER) })),
        ("jh", Some(Request::Home { process: alpha(GMX) })),
        ("w", Some(Request::Why { process: alpha(BLENDER) })),
        // Blender runs on bravo and delta is lost, so the menu offers alpha and charlie.
        ("m⏎", Some(Request::Move { process: alpha(BLENDER), node: "alpha".into() })),
        ("m↓⏎", Some(Request::Move { process: alpha(BLENDER), node: "charlie".into() })),
        ("mb⏎", Some(Request::Move { process: alpha(BLENDER), node: "charlie".into() })),
        ("m⎋", None),
        ("mq", None),
        // The confirmation has only just opened, so the following key is ignored as type-ahead.
        ("x⏎y", None),
        ("x⏎⏎", None),
        ("/xz⏎h", None),
        ("/user=li⏎jh", Some(Request::Home { process: alpha(41402) })),
        ("/at=charlie⏎m", None),
        ("?q", None),
    ] {
        let mut app = app_with_view(busy_view());
        update(&mut app, later.clone());
        assert_eq!(press(&mut app, keys), expected, "{keys}");
    }
}

#[test]
fn a_signal_is_sent_only_after_confirmation() {
    let second = |seconds| Event::Tick(Duration::from_secs(seconds));
    let mut app = app_with_view(busy_view());
    press(&mut app, "x↓↓↓↓⏎");
    assert!(screen_text(&app).contains("Send KILL to 41207"), "{}", screen_text(&app));
    update(&mut app, second(1));
    assert_eq!(press(&mut app, "⏎"), None, "the confirmation must default to no");
    press(&mut app, "x⏎");
    update(&mut app, second(2));
    let expected = Request::Signal { process: alpha(BLENDER), signal: Signal::Term };
    assert_eq!(press(&mut app, "⇥⏎"), Some(expected));
}

#[test]
fn the_selection_stays_with_its_process() {
    let mut app = app_with_view(busy_view());
    press(&mut app, "j");
    let mut view = busy_view();
    view.processes[1].cpu_percent = Some(900.0);
    update(&mut app, Event::View(view.clone()));
    assert_eq!(press(&mut app, "h"), Some(Request::Home { process: alpha(GMX) }));
    view.processes.remove(1);
    update(&mut app, Event::View(view));
    assert_eq!(
        press(&mut app, "h"),
        Some(Request::Home { process: alpha(BLENDER) }),
        "the neighbouring process must be selected"
    );
}

#[test]
fn equal_pids_of_two_homes_are_two_processes() {
    let mut view = busy_view();
    view.processes = vec![
        view.processes[0].clone(),
        Process { home: "bravo".into(), at: "alpha".into(), ..view.processes[0].clone() },
    ];
    let mut app = app_with_view(view);
    let bravo = ProcessRef { home: "bravo".into(), pid: BLENDER };
    assert_eq!(press(&mut app, "jh"), Some(Request::Home { process: bravo }));
}

#[test]
fn an_unreachable_agent_is_reported_until_the_next_view() {
    let mut app = app_with_view(busy_view());
    update(&mut app, Event::Disconnected("no such socket".into()));
    assert!(screen_text(&app).contains("agent not reachable (as of 12:04:31): no such socket"));
    assert!(screen_text(&app).contains("blender"), "the last view must stay on screen");
    update(&mut app, Event::View(busy_view()));
    assert!(!screen_text(&app).contains("not reachable"));
}

#[test]
fn a_view_of_another_version_is_refused() {
    let mut app = app_with_view(busy_view());
    update(&mut app, Event::View(View { v: 2, ..View::default() }));
    assert!(screen_text(&app).contains("version 2"), "{}", screen_text(&app));
    assert!(screen_text(&app).contains("blender"), "the refused view must not replace the previous one");
}

#[test]
fn the_display_freezes_while_paused_and_then_catches_up() {
    let mut app = app_with_view(busy_view());
    press(&mut app, " ");
    update(&mut app, Event::View(View { processes: Vec::new(), ..busy_view() }));
    assert!(screen_text(&app).contains("blender") && screen_text(&app).contains("PAUSED"));
    press(&mut app, " ");
    assert!(!screen_text(&app).contains("blender") && !screen_text(&app).contains("PAUSED"));
}

#[test]
fn results_are_shown_and_expire() {
    let mut app = app_with_view(busy_view());
    let request = Request::Move { process: alpha(BLENDER), node: "charlie".into() };
    update(
        &mut app,
        Event::RequestDone(request.clone(), RequestOutcome::Done("moved 41207 bravo -> charlie".into())),
    );
    assert!(screen_text(&app).contains("moved 41207 bravo -> charlie"));
    update(
        &mut app,
        Event::RequestDone(request, RequestOutcome::Failed("charlie has too little memory".into())),
    );
    assert!(screen_text(&app).contains("! move 41207 to charlie: charlie has too little memory"));
    update(&mut app, Event::Tick(Duration::from_secs(60)));
    assert!(!screen_text(&app).contains("too little memory"));
}

#[test]
fn a_reply_appears_in_its_dialog_and_does_not_replace_another() {
    let mut app = app_with_view(busy_view());
    press(&mut app, "w");
    assert!(screen_text(&app).contains("querying the nodes"));
    let why = Request::Why { process: alpha(BLENDER) };
    update(
        &mut app,
        Event::RequestDone(why.clone(), RequestOutcome::Done("charlie  can: no, too little memory".into())),
    );
    assert!(screen_text(&app).contains("can: no, too little memory"));
    press(&mut app, "⎋x");
    update(&mut app, Event::RequestDone(why, RequestOutcome::Done("late".into())));
    assert!(screen_text(&app).contains("Signal for 41207"), "a late reply must not replace the open dialog");
}

#[test]
fn an_invalid_filter_is_explained_and_escape_clears_the_filter() {
    let mut app = app_with_view(busy_view());
    press(&mut app, "/colour=red⏎");
    assert!(screen_text(&app).contains("unknown filter field `colour`"));
    press(&mut app, "/nothing-like-this⏎");
    assert!(screen_text(&app).contains("no process matches the filter"));
    press(&mut app, "⎋");
    assert!(screen_text(&app).contains("blender"));
}

#[test]
fn stop_quits_even_in_a_dialog() {
    let mut app = app_with_view(busy_view());
    press(&mut app, "x");
    assert_eq!(update(&mut app, Event::Exit), Some(Request::Quit));
}

#[test]
fn old_events_stay_visible_while_new_ones_arrive() {
    let mut app = app_with_view(busy_view());
    press(&mut app, "44↓↓↓");
    assert!(screen_text(&app).lines().nth(2).unwrap().contains("pause 11 ms"), "{}", screen_text(&app));
    let mut view = busy_view();
    let newer = LoggedEvent { text: "something else".into(), ..view.events[3].clone() };
    view.events.push(newer);
    update(&mut app, Event::View(view));
    assert!(screen_text(&app).lines().nth(2).unwrap().contains("pause 11 ms"), "{}", screen_text(&app));
}
