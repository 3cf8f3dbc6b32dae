//! Tests that no terminal size, input, text or number causes a panic or lets control sequences reach the terminal.

use crate::common::Dashboard;
use crate::common::sample::Sample;
use proptest::prelude::*;
use protocol::view::{Node, Process};
use tui::screen::Screen;
use tui::{Charset, Event, MouseAction, RequestOutcome, Theme, draw};

/// Keys that lead to every view, page and dialog.
const SCREENS: [&str; 14] =
    ["1", "⇤⇤i", "2⏎", "2l", "2c", "3", "3⏎", "4", "4i", "5G⏎", "?⇟", "m", "x⏎", "/a"];

const KEYS: [char; 30] = [
    '1', '2', '3', '4', '5', '⏎', '⎋', '↓', '↑', '→', '⇥', '⇤', '⇟', 'G', 'n', 'l', 'i', 'f', 'm', 'c', 'y',
    's', 'r', 't', 'u', 'w', 'b', '/', ' ', '?',
];

fn dashboard_of(sample: Sample) -> Dashboard {
    Dashboard::with(sample, Theme::Default, Charset::Unicode)
}

#[test]
fn every_screen_is_drawn_at_tiny_sizes() {
    for keys in SCREENS {
        let mut dashboard = Dashboard::new();
        dashboard.press(keys);
        // A terminal that is closing reports a size of 0.
        for columns in [0, 1, 2, 3, 5, 11, 30, 140] {
            for rows in [0, 1, 2, 3, 4, 6, 8, 9, 16] {
                dashboard.size = (columns, rows);
                dashboard.render();
            }
        }
        dashboard.size = (40, 10);
        dashboard.assert_line(&["lab", "nodes 3/4"]);
    }
}

#[test]
fn a_second_without_changes_writes_nothing() {
    for keys in ["1", "2⏎", "5"] {
        let mut dashboard = Dashboard::new();
        dashboard.change_view(|view| view.moves.clear());
        dashboard.press(keys);
        let mut screen = Screen::new(Vec::new());
        let mut show = |dashboard: &mut Dashboard| {
            screen.show(80, 24, |buffer| draw::draw_dashboard(&mut dashboard.app, buffer)).unwrap()
        };
        assert!(show(&mut dashboard) > 0);
        dashboard.change_view(|view| view.taken_at_unix_ms += 1_000);
        assert_eq!(show(&mut dashboard), 0, "{keys}");
    }
}

#[test]
fn text_from_programs_cannot_inject_control_sequences() {
    let nasty = "\x1b]0;owned\x07\x1b[2J\u{9b}31m\r\n\u{202e}evil\u{0}日本語🦀e\u{301}ﾞ";
    for keys in SCREENS {
        let mut sample = Sample::new();
        let view = &mut sample.view;
        view.viewer = None;
        let mut texts = vec![&mut view.cluster, &mut view.node, &mut sample.stdout, &mut view.moves[0].to];
        texts.extend(view.nodes.iter_mut().map(|node| &mut node.name));
        texts.extend(
            view.processes
                .iter_mut()
                .flat_map(|process| [&mut process.command, &mut process.user, &mut process.at]),
        );
        texts.extend(view.events.iter_mut().map(|event| &mut event.text));
        texts.extend(
            sample
                .jobs
                .iter_mut()
                .chain(&mut sample.tasks)
                .flat_map(|job| [&mut job.note, &mut job.command, &mut job.user]),
        );
        texts.extend(
            sample.flows.conversations.iter_mut().flat_map(|talk| [&mut talk.from.command, &mut talk.to.at]),
        );
        texts.extend(sample.flows.ports.iter_mut().map(|port| &mut port.name));
        texts.extend(sample.flows.traffic.iter_mut().map(|pair| &mut pair.from));
        for text in texts {
            text.insert_str(0, nasty);
        }
        sample.stdout.push_str(&"日x".repeat(50_000));
        let mut dashboard = dashboard_of(sample);
        dashboard.press(keys);
        dashboard.send(Event::RequestDone(tui::Request::Quit, RequestOutcome::Failed(nasty.into())));
        for size in [(41, 10), (80, 24), (160, 40)] {
            dashboard.size = size;
            let is_control =
                |character: &char| (character.is_control() && *character != '\n') || *character == '\u{202e}';
            assert_eq!(dashboard.screen().chars().find(is_control), None, "{keys} at {size:?}");
            dashboard.assert_line(&["?]0;owned?"]);
            dashboard.send(Event::Disconnected(nasty.into()));
        }
    }
}

#[test]
fn extreme_values_are_drawn_and_sorted() {
    let mut sample = Sample::new();
    let view = &mut sample.view;
    view.taken_at_unix_ms = u64::MAX;
    view.moves[0].bytes_sent = u64::MAX;
    for (number, figure) in (0..100).zip([f32::NAN, -1.0, f32::INFINITY, f32::MAX].into_iter().cycle()) {
        view.nodes.push(Node {
            name: format!("n{number}"),
            cpus: u32::MAX - number,
            cpu_percent: Some(figure),
            mem_used_bytes: Some(u64::MAX),
            mem_total_bytes: Some(1),
            load_history: vec![figure; 4],
            ..Node::default()
        });
        let process = view.processes[4].clone();
        view.processes.push(Process {
            pid: number,
            cpu_percent: Some(figure),
            calls_per_s: figure,
            rss_bytes: Some(u64::MAX),
            ..process
        });
    }
    (sample.jobs[1].done, sample.jobs[1].waiting) = (u32::MAX, u32::MAX);
    sample.flows.traffic[0].calls_bytes_per_s = f32::NAN;
    let mut dashboard = dashboard_of(sample);
    dashboard.size = (160, 24);
    for _ in 0..11 {
        dashboard.press("⇥ssssGr");
    }
    dashboard.press("1");
    dashboard.assert_line(&["Nodes 104"]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    /// Rows point into the data, so they must never outlive it.
    #[test]
    fn any_input_is_safe_while_rows_come_and_go(
        steps in prop::collection::vec((0..KEYS.len(), 0..80_u16, 0..24_u16, 0..9_usize), 1..20),
    ) {
        let mut dashboard = Dashboard::new();
        for (key, column, row, kept) in steps {
            dashboard.press(&KEYS[key].to_string());
            dashboard.sample = Sample::new();
            let sample = &mut dashboard.sample;
            sample.view.nodes.truncate(kept);
            sample.view.processes.truncate(kept);
            sample.view.events.truncate(kept);
            sample.jobs.truncate(kept);
            sample.tasks.truncate(kept);
            sample.flows.conversations.truncate(kept);
            sample.flows.traffic.truncate(kept);
            dashboard.feed();
            dashboard.send(Event::Mouse { action: MouseAction::Click, column, row });
        }
        dashboard.assert_line(&["lab", "nodes"]);
    }
}
