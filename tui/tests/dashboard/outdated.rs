//! Tests that data which is no longer current is not shown as such, and does not choose the target of an action.

use std::time::Duration;

use crate::common::Dashboard;
use tui::{Event, Key, Request};

#[test]
fn a_dialog_does_not_pass_to_the_next_process_with_its_pid() {
    for (keys, last_key) in [("x⏎", "y"), ("p", "y"), ("m", "⏎")] {
        let mut ended = Dashboard::new();
        ended.press(keys);
        let process = ended.sample.view.processes[0].clone();
        ended.change_view(|view| view.processes.retain(|listed| listed.pid != process.pid));
        ended.change_view(|view| view.processes.push(process));
        let mut reused = Dashboard::new();
        reused.press(keys);
        reused.change_view(|view| view.processes[0].user = "bob".into());
        for mut dashboard in [ended, reused] {
            dashboard.assert_line(&["alpha/4410 is no longer listed"]);
            assert_eq!(dashboard.press(last_key), None, "{keys}");
        }
    }
}

#[test]
fn a_dialog_follows_its_process_through_a_migration() {
    let mut dashboard = Dashboard::new();
    dashboard.press("p");
    dashboard.change_view(|view| view.processes[0].at = "bravo".into());
    let process = dashboard.sample.view.processes[0].id();
    assert_eq!(dashboard.press("y"), Some(Request::Pin { process, pins: true }));
}

#[test]
fn no_process_is_changed_while_paused_or_disconnected() {
    let mut dashboard = Dashboard::new();
    dashboard.press(" x");
    dashboard.assert_line(&["Space resumes"]);
    dashboard.press(" x⏎");
    dashboard.send(Event::Disconnected("no such socket".into()));
    assert_eq!(dashboard.press("y"), None);
    dashboard.assert_line(&["cannot send TERM to 4410"]);
}

#[test]
fn a_task_does_not_lead_to_another_users_process() {
    let mut dashboard = Dashboard::new();
    dashboard.change_view(|view| view.viewer = None);
    dashboard.press("2⏎↓");
    assert!(dashboard.press("w").is_some());
    dashboard.press("⎋");
    dashboard.change_view(|view| view.processes[0].user = "bob".into());
    assert_eq!(dashboard.press("w"), None);
}

#[test]
fn a_program_joins_its_peer_where_that_is_now() {
    let mut dashboard = Dashboard::new();
    dashboard.change_view(|view| {
        view.viewer = None;
        view.processes[5].at = "bravo".into();
    });
    dashboard.press("4T");
    dashboard.assert_line(&["homing move bravo/5121 bravo"]);
}

#[test]
fn the_log_and_flows_of_an_earlier_visit_are_not_shown() {
    for (view, text) in [('2', "sea.png"), ('4', "41M/s")] {
        let mut dashboard = Dashboard::new();
        dashboard.press(&view.to_string());
        dashboard.assert_line(&[text]);
        dashboard.press("5");
        dashboard.wait(Duration::from_secs(60));
        dashboard.send(Event::Key(Key::Char(view)));
        dashboard.assert_absent(text);
        dashboard.feed();
        dashboard.assert_line(&[text]);
    }
}
