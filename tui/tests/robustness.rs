//! Tests that no terminal size, text or number causes a panic or lets control sequences reach the terminal.

mod common;

use common::{app_with_view, busy_view, render, text};
use protocol::view::{Flow, LoggedEvent, MoveInProgress, Node, Process, ProcessRef, View};
use tui::screen::Screen;
use tui::{App, Event, Key, Request, RequestOutcome, draw, update};

const DIALOG_KEYS: [Option<Key>; 8] = [
    None,
    Some(Key::Char('?')),
    Some(Key::Char('m')),
    Some(Key::Char('x')),
    Some(Key::Char('/')),
    Some(Key::Char('w')),
    Some(Key::Enter),
    Some(Key::Char('3')),
];

#[test]
fn drawing_at_a_thousand_sizes_does_not_panic() {
    for dialog_key in DIALOG_KEYS {
        let mut app = app_with_view(busy_view());
        if let Some(key) = dialog_key {
            update(&mut app, Event::Key(key));
        }
        let mut screen = Screen::new(Vec::new());
        for step in 0..1_000_u32 {
            // Jump through all small sizes and many large ones; a terminal that is closing reports 0.
            let columns = u16::try_from(step * 37 % 211).unwrap();
            let rows = u16::try_from(step * 23 % 67).unwrap();
            update(&mut app, Event::Resize { columns, rows });
            screen.show(columns, rows, |buffer| draw::draw_dashboard(&app, buffer)).unwrap();
        }
        for size in 1..=4 {
            render(&app, size, size);
        }
    }
}

#[test]
fn the_same_view_again_writes_nothing() {
    let mut app = app_with_view(busy_view());
    let mut screen = Screen::new(Vec::new());
    let mut show = |app: &App| screen.show(80, 24, |buffer| draw::draw_dashboard(app, buffer)).unwrap();
    assert!(show(&app) > 0);
    update(&mut app, Event::View(busy_view()));
    assert_eq!(show(&app), 0);
}

#[test]
fn text_from_programs_cannot_inject_control_sequences() {
    let nasty = "\x1b]0;owned\x07\x1b[2J\u{9b}31m\r\n\u{202e}evil\u{0}日本語🦀é";
    let mut view = busy_view();
    view.cluster = nasty.into();
    view.node = nasty.into();
    for node in &mut view.nodes {
        node.name.push_str(nasty);
    }
    for process in &mut view.processes {
        process.command = nasty.repeat(3);
        process.user = nasty.into();
        process.home.push_str(nasty);
        process.at = nasty.into();
    }
    for flow in &mut view.flows {
        flow.from = nasty.into();
        flow.to.push_str(nasty);
    }
    for event in &mut view.events {
        event.text = nasty.into();
        event.process = None;
        event.node = Some(nasty.into());
    }
    for migration in &mut view.moves {
        migration.to = nasty.into();
    }
    for dialog_key in DIALOG_KEYS {
        let mut app = app_with_view(view.clone());
        if let Some(key) = dialog_key {
            update(&mut app, Event::Key(key));
        }
        let why = Request::Why { process: view.processes[0].id() };
        update(&mut app, Event::RequestDone(why, RequestOutcome::Failed(nasty.into())));
        for (width, height) in [(40, 10), (80, 24), (100, 30), (160, 50)] {
            for reason in [None, Some(nasty)] {
                if let Some(reason) = reason {
                    update(&mut app, Event::Disconnected(reason.into()));
                }
                let shown = text(&render(&app, width, height));
                let is_control = |c: &char| c.is_control() && *c != '\n' || *c == '\u{202e}';
                assert_eq!(shown.chars().find(is_control), None, "{dialog_key:?} {width}x{height}");
            }
        }
    }
}

#[test]
fn extreme_values_are_drawn() {
    let mut view = View { taken_at_unix_ms: 0, ..busy_view() };
    for node in &mut view.nodes {
        *node = Node {
            cpu_percent: Some(f32::NAN),
            mem_used_bytes: Some(u64::MAX),
            mem_total_bytes: Some(1),
            rtt_ms: Some(f32::INFINITY),
            load_history: vec![f32::NAN, -1.0, f32::INFINITY, 1e30],
            guests: u32::MAX,
            last_seen_unix_ms: Some(u64::MAX),
            ..node.clone()
        };
    }
    for process in &mut view.processes {
        *process = Process {
            cpu_percent: Some(f32::MAX),
            rss_bytes: Some(u64::MAX),
            calls_per_s: f32::NAN,
            epoch: u64::MAX,
            last_pause_us: Some(u64::MAX),
            pid: u32::MAX,
            ..process.clone()
        };
    }
    view.flows.push(Flow { bytes_per_s: f32::NAN, ..view.flows[0].clone() });
    view.moves[0].bytes_sent = u64::MAX;
    for node in 0..300 {
        view.nodes.push(Node { name: format!("node-{node}"), ..view.nodes[0].clone() });
        view.flows.push(Flow { from: format!("node-{node}"), ..view.flows[0].clone() });
        view.processes.push(Process { pid: node, ..view.processes[0].clone() });
        view.moves.push(MoveInProgress {
            process: ProcessRef { home: "alpha".into(), pid: node },
            ..view.moves[0].clone()
        });
        view.events.push(LoggedEvent { text: "long ".repeat(500), ..view.events[0].clone() });
    }
    let mut app = app_with_view(view);
    for key in [Key::End, Key::Char('1'), Key::End, Key::Char('3'), Key::End, Key::Char('4'), Key::End] {
        update(&mut app, Event::Key(key));
        for (width, height) in [(1, 1), (40, 10), (80, 24), (100, 30), (160, 50), (400, 200)] {
            render(&app, width, height);
        }
    }
}
