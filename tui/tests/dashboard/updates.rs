//! Tests how events change the state and which requests they produce, from the user's point of view.

use std::time::Duration;

use crate::common::Dashboard;
use protocol::view::{LoggedEvent, Process, ProcessRef, View, Viewer};
use tui::{Event, Key, MouseAction, Request, RequestOutcome, Signal, update};

/// The process that is selected at first, because it is the busiest.
fn render() -> ProcessRef {
    ProcessRef { home: "alpha".into(), pid: 4410 }
}

fn as_root() -> Dashboard {
    let mut dashboard = Dashboard::new();
    dashboard.change_view(|view| {
        view.viewer = Some(Viewer { uid: 0, user: "root".into(), is_in_homing_group: false })
    });
    dashboard
}

#[test]
fn every_change_shows_its_command_line_first() {
    for (is_root, keys, last_key, command_line) in [
        (false, "mb", "⏎", "homing move alpha/4410 bravo"),
        (false, "h", "⏎", "homing move alpha/4410 home"),
        (false, "p", "y", "homing pin alpha/4410"),
        (false, "x↓↓↓↓⏎", "y", "homing kill -s KILL alpha/4410"),
        (false, "2c", "⇥⏎", "homing cancel 88"),
        (false, "2H", "y", "homing hold 88"),
        (false, "2nR", "⏎", "homing rerun 88_7 --failed"),
        (false, "2⏎↓m", "⏎", "homing move -j 88_31 alpha"),
        (false, "2⏎↓h", "⏎", "homing move -j 88_31 home"),
        (true, "4T", "y", "homing move bravo/5121 charlie"),
        (true, "⇤⇤⇤↓↓d", "y", "homing drain bravo"),
        (true, "⇤⇤⇤↓b", "y", "homing block"),
    ] {
        let mut dashboard = if is_root { as_root() } else { Dashboard::new() };
        assert_eq!(dashboard.press(keys).and_then(|request| request.command_line()), None, "{keys}");
        dashboard.assert_line(&["same as", command_line]);
        let request = dashboard.press(last_key);
        assert_eq!(
            request.and_then(|request| request.command_line()).as_deref(),
            Some(command_line),
            "{keys}"
        );
    }
}

#[test]
fn declined_and_refused_actions_request_nothing() {
    for keys in ["m⎋", "mq", "mG⏎", "hn", "x⏎⏎", "2c⏎", "?q", "/at=delta⏎m"] {
        assert_eq!(Dashboard::new().press(keys), None, "{keys}");
    }
}

#[test]
fn a_confirmation_ignores_keys_that_were_typed_ahead() {
    let mut dashboard = Dashboard::new();
    dashboard.key_interval = Duration::ZERO;
    assert_eq!(dashboard.press("x⏎y"), None);
    dashboard.wait(Duration::from_secs(1));
    assert_eq!(dashboard.press("y"), Some(Request::Signal { process: render(), signal: Signal::Term }));
}

#[test]
fn keys_that_the_user_may_not_use_are_not_offered() {
    for (keys, key, hint) in
        [("/mdrun⏎", "m", "m move"), ("2/fit⏎", "c", "c cancel"), ("⇤⇤⇤", "d", "d drain")]
    {
        let mut root = as_root();
        root.press(keys);
        root.assert_line(&[hint]);
        let mut ana = Dashboard::new();
        ana.press(keys);
        ana.assert_absent(hint);
        assert_eq!(ana.press(key), None);
        ana.assert_line(&["not yours to use"]);
    }
}

#[test]
fn only_what_is_shown_is_subscribed_to() {
    let mut dashboard = Dashboard::new();
    for (keys, flows, tasks_of, log_of) in [
        ("1", true, None, None),
        ("2", false, Some("88"), Some("88_7")),
        ("⏎↓", false, Some("88"), Some("88_31")),
        ("⎋G", false, None, None),
        ("3", false, None, None),
        ("/render⏎l", false, None, Some("88_31")),
    ] {
        dashboard.press(keys);
        let subscription = dashboard.app.subscription();
        let subscribed =
            (subscription.flows, subscription.tasks_of.as_deref(), subscription.log_of.as_deref());
        assert_eq!(subscribed, (flows, tasks_of, log_of), "{keys}");
    }
}

#[test]
fn enter_drills_down_and_escape_goes_back() {
    let mut dashboard = Dashboard::new();
    dashboard.press("⇤⇤⇤G⏎");
    dashboard.assert_line(&["Processes 3 of 8", "/at=charlie"]);
    dashboard.press("⎋");
    dashboard.assert_selected("2 of 8");
    dashboard.press("3");
    dashboard.assert_absent("at=charlie");
    dashboard.press("4⏎");
    dashboard.assert_selected("bravo/5121");
    dashboard.press("5⏎");
    dashboard.assert_selected("32/100");
    dashboard.press("⏎");
    dashboard.assert_selected("88_7");
    dashboard.press("⏎");
    dashboard.assert_absent("report");
    dashboard.assert_line(&["sea.png not found"]);
    dashboard.press("⎋⎋⎋");
    dashboard.assert_selected("job 88 started");
}

#[test]
fn rows_keep_their_order_after_a_key_and_the_selection_keeps_its_process() {
    let mut dashboard = Dashboard::new();
    dashboard.press("↓");
    dashboard.change_view(|view| view.processes[0].cpu_percent = Some(0.0));
    dashboard.press("↑");
    dashboard.assert_selected("alpha/4410");
    dashboard.wait(Duration::from_secs(6));
    dashboard.feed();
    dashboard.assert_selected("alpha/4410");
    dashboard.press("g");
    dashboard.assert_selected("charlie/6001");
}

#[test]
fn the_details_of_a_process_that_has_ended_are_closed() {
    let mut dashboard = Dashboard::new();
    dashboard.press("⏎");
    dashboard.assert_line(&["command", "/opt/render --frame 31"]);
    dashboard.change_view(|view| view.processes.retain(|process| process.pid != 4410));
    dashboard.assert_line(&["no longer listed"]);
    dashboard.assert_selected("charlie/6001");
}

#[test]
fn equal_pids_of_two_homes_are_two_processes() {
    let mut dashboard = Dashboard::new();
    dashboard.change_view(|view| {
        view.processes.push(Process { home: "bravo".into(), ..view.processes[0].clone() })
    });
    let process = ProcessRef { home: "bravo".into(), pid: 4410 };
    assert_eq!(dashboard.press("↓w"), Some(Request::Why { process }));
}

#[test]
fn filters_join_conditions_by_and_and_values_by_or() {
    for (filter, count) in [
        ("RENDER", 1),
        ("4410", 1),
        ("441", 0),
        ("pid=812", 1),
        ("user=bob at=alpha", 2),
        ("at=alpha,bravo", 5),
        ("state=away", 4),
        ("job=88", 1),
        ("home=bravo command=ta", 1),
    ] {
        let mut dashboard = Dashboard::new();
        dashboard.press(&format!("3/{filter}⏎"));
        dashboard.assert_line(&[&format!("Processes {count} of 8")]);
    }
    let mut dashboard = Dashboard::new();
    dashboard.press("3/colour=red⏎");
    dashboard.assert_line(&["unknown filter field `colour`"]);
    dashboard.press("⎋/nothing⏎");
    dashboard.assert_line(&["nothing matches the filter"]);
    dashboard.press("⎋u");
    dashboard.assert_line(&["Processes 3 of 8"]);
}

#[test]
fn the_mouse_switches_selects_sorts_and_scrolls() {
    let mut dashboard = Dashboard::new();
    dashboard.point_at("3 Processes", MouseAction::Click);
    dashboard.point_at("xz -9", MouseAction::Click);
    dashboard.assert_selected("bravo/5122");
    dashboard.point_at("xz -9", MouseAction::ScrollUp);
    dashboard.assert_selected("alpha/812");
    // The spaces tell the column's title from the table's heading, which names the sort column too.
    dashboard.point_at("COMMAND  ", MouseAction::Click);
    dashboard.press("g");
    dashboard.assert_line(&["▲ COMMAND"]);
    dashboard.assert_selected("gmx mdrun");
    dashboard.point_at("COMMAND  ", MouseAction::Click);
    dashboard.press("g");
    dashboard.assert_selected("sh backup.sh");
    assert_eq!(dashboard.point_at("q quit", MouseAction::Click), Some(Request::Quit));
}

#[test]
fn routine_events_are_folded_and_the_selection_stays_as_new_ones_arrive() {
    let mut dashboard = Dashboard::new();
    dashboard.press("5G");
    dashboard.assert_selected("5 moves by load");
    dashboard.press("⏎");
    dashboard
        .change_view(|view| view.events.push(LoggedEvent { text: "newer".into(), ..view.events[5].clone() }));
    dashboard.assert_selected("11:53:31");
    dashboard.press("w");
    dashboard.assert_line(&["Events 2 of 8"]);
}

#[test]
fn a_log_follows_its_end_until_the_user_scrolls_up() {
    let mut dashboard = Dashboard::new();
    dashboard.sample.stdout = (0..100).map(|line| format!("line {line}.\n")).collect();
    dashboard.press("2l");
    dashboard.assert_line(&["line 99."]);
    dashboard.press("g");
    dashboard.sample.stdout.push_str("the end\n");
    dashboard.feed();
    dashboard.assert_line(&["line 0."]);
    dashboard.press("G");
    dashboard.assert_line(&["the end"]);
}

#[test]
fn nodes_can_be_chosen_even_if_they_cannot_be_ranked() {
    let mut dashboard = Dashboard::new();
    let request = update(&mut dashboard.app, Event::Key(Key::Char('m'))).unwrap();
    assert_eq!(dashboard.press("⏎"), None, "there is nothing to choose yet");
    dashboard.send(Event::RequestDone(request, RequestOutcome::Failed("too old".into())));
    dashboard.assert_line(&["could not be checked: too old"]);
    assert_eq!(dashboard.press("⏎"), Some(Request::Move { process: render(), node: "bravo".into() }));
}

#[test]
fn the_last_view_stays_while_the_agent_is_unreachable_or_incompatible() {
    let mut dashboard = Dashboard::new();
    dashboard.send(Event::Disconnected("no such socket".into()));
    dashboard.assert_line(&["agent not reachable (as of 12:04:31): no such socket"]);
    dashboard.send(Event::View(Box::new(View { v: 2, ..View::default() })));
    dashboard.assert_line(&["version 2"]);
    dashboard.assert_selected("alpha/4410");
    dashboard.feed();
    dashboard.assert_absent("not reachable");
}

#[test]
fn the_display_freezes_while_paused_and_then_catches_up() {
    let mut dashboard = Dashboard::new();
    dashboard.press(" ");
    dashboard.change_view(|view| view.processes.clear());
    dashboard.assert_line(&["PAUSED"]);
    dashboard.assert_selected("alpha/4410");
    dashboard.press(" ");
    dashboard.assert_absent("alpha/4410");
}

#[test]
fn results_are_shown_and_expire() {
    let mut dashboard = Dashboard::new();
    let request = Request::Move { process: render(), node: "bravo".into() };
    dashboard.send(Event::RequestDone(request, RequestOutcome::Failed("too little memory".into())));
    dashboard.assert_line(&["! move 4410 to bravo: too little memory"]);
    dashboard.wait(Duration::from_secs(60));
    dashboard.assert_absent("too little memory");
}

#[test]
fn a_reply_appears_in_its_dialog_and_does_not_replace_another() {
    let mut dashboard = Dashboard::new();
    let why = dashboard.press("w").unwrap();
    dashboard.assert_line(&["querying the nodes"]);
    dashboard.send(Event::RequestDone(why.clone(), RequestOutcome::Done("bravo  can: yes".into())));
    dashboard.assert_line(&["can: yes"]);
    dashboard.press("⎋x");
    dashboard.send(Event::RequestDone(why, RequestOutcome::Done("late".into())));
    dashboard.assert_line(&["Signal for 4410"]);
    assert_eq!(dashboard.send(Event::Exit), Some(Request::Quit), "a dialog must not keep the dashboard open");
}

#[test]
fn a_task_that_is_starting_can_be_cancelled() {
    let mut dashboard = Dashboard::new();
    dashboard.sample.tasks[2].state = "starting".into();
    assert_eq!(dashboard.press("2⏎↓cy"), Some(Request::Cancel { job: "88_31".into() }));
}
