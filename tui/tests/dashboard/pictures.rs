//! Whole screens at three sizes, and what a new user must be able to read from them at 80x24.

use crate::common::Dashboard;
use crate::common::sample::Sample;
use protocol::view::{EventLevel, NodeState, ProcessState, View};
use ratatui::style::Color;
use tui::{App, Charset, Event, Theme};

const SIZES: [(u16, u16); 3] = [(80, 24), (120, 35), (160, 45)];

const VIEWS: [(&str, &str); 5] =
    [("cluster", "1"), ("jobs", "2⏎"), ("programs", "3"), ("flows", "4"), ("events", "5")];

#[test]
fn every_view_at_three_sizes() {
    for (width, height) in SIZES {
        for (name, keys) in VIEWS {
            let mut dashboard = Dashboard::new();
            dashboard.size = (width, height);
            dashboard.press(keys);
            insta::assert_snapshot!(format!("{name}_{width}x{height}"), dashboard.screen());
        }
    }
}

#[test]
fn dialogs_and_pages() {
    for (name, keys) in
        [("help", "?"), ("details", "⏎"), ("move", "m"), ("cancel", "2c"), ("log", "2l"), ("filter", "3/xz")]
    {
        let mut dashboard = Dashboard::new();
        dashboard.press(keys);
        insta::assert_snapshot!(format!("dialog_{name}"), dashboard.screen());
    }
}

#[test]
fn the_first_screen_shows_nodes_jobs_processes_and_flows() {
    for size in SIZES {
        let mut dashboard = Dashboard::new();
        dashboard.size = size;
        dashboard.assert_line(&["! delta lost for 4m", "! your job 88: 1 task failed"]);
        dashboard.assert_line(&["charlie", "ok", "2 of 8", "ana 5, bob 1"]);
        dashboard.assert_line(&["gmx mdrun", "alpha", "bravo", "512M/1.0G 6s left"]);
        dashboard.assert_line(&["88", "render", "running", "32/100"]);
        dashboard.assert_line(&["alpha/4410", "render --frame 31", "88_31", "charlie"]);
        dashboard.assert_line(&["tar @alpha ==41M/s==> xz @charlie --3.0M/s--> ssh @bravo"]);
    }
}

#[test]
fn how_many_cores_are_reserved_and_by_whom() {
    Dashboard::new().assert_line(&["jobs reserve 4 of 24 cores: ana 4"]);
    Dashboard::new().assert_line(&["alpha", "4 of 8", "bob 2, unmanaged 2"]);
}

#[test]
fn what_waits_and_why_and_which_jobs_are_mine() {
    let mut dashboard = Dashboard::new();
    dashboard.press("2");
    dashboard.assert_line(&["89", "ana (you)", "waiting", "waits for job 88"]);
    dashboard.press("G");
    dashboard.assert_selected("bob");
    dashboard.assert_line(&["why", "no node has 40G of memory free; alpha has the most, 11G"]);
}

#[test]
fn which_task_failed_and_what_it_printed() {
    let mut dashboard = Dashboard::new();
    dashboard.press("2");
    dashboard.assert_line(&["88", "render", "32/100", "1 failed"]);
    dashboard.assert_line(&["Log of 88_7", "FAILED, exit status 1"]);
    dashboard.assert_line(&["error: frame 7: texture sea.png not found"]);
}

#[test]
fn who_talks_to_whom_and_how_fast() {
    let mut dashboard = Dashboard::new();
    dashboard.press("4");
    dashboard.assert_line(&["redis-server @bravo alpha/ana/cache, 1 client, 2.0M/s"]);
    dashboard.assert_line(&["<==2.0M/s== python3 @charlie"]);
    dashboard.assert_line(&["alpha/ana/frames", "3/8 queued"]);
    dashboard.assert_line(&["sh @bravo <..local..> ssh @bravo", "unix"]);
    dashboard.assert_line(&["charlie", "bravo", "5.0M/s", "3.0M/s", "2.0M/s"]);
    dashboard.assert_line(&["alpha", "118M/s", "41M/s"]);
}

#[test]
fn shared_memory_shows_its_accesses_as_a_flow_and_in_the_matrix() {
    let mut sample = Sample::new();
    let flow = &mut sample.flows.conversations[0];
    (flow.by, flow.messages_per_s) = ("shm".into(), Some(120.0));
    sample.flows.traffic[2].shm_accesses_per_s = 120.0;
    let mut dashboard = Dashboard::with(sample, Theme::Default, Charset::Unicode);
    dashboard.press("4bbbbbb");
    dashboard.assert_line(&["xz @charlie <--120 accesses/s--> ssh @bravo", "shm"]);
    dashboard.assert_line(&["Between nodes SHM/s"]);
    dashboard.assert_line(&["charlie", "·", "120", "·"]);
}

#[test]
fn how_to_move_something() {
    let mut dashboard = Dashboard::new();
    dashboard.assert_line(&["m move"]);
    dashboard.press("m");
    dashboard.assert_line(&["bravo", "8 of 8 cores idle, 11G free"]);
    dashboard.assert_line(&["delta", "no: it does not respond"]);
    dashboard.assert_line(&["same as", "homing move alpha/4410 alpha"]);
}

#[test]
fn programs_form_a_tree_and_help_explains_the_columns() {
    let mut dashboard = Dashboard::new();
    dashboard.size = (120, 60);
    dashboard.press("3");
    dashboard.assert_line(&["bravo/5121", "├ tar c data"]);
    dashboard.assert_line(&["bravo/5123", "└ ssh vault"]);
    dashboard.assert_line(&["python3 fit.py", "no: maps fit.db"]);
    dashboard.press("?");
    dashboard.assert_line(&["CALLS/s", "system calls forwarded to its home"]);
}

#[test]
fn before_the_first_view_and_in_an_empty_cluster() {
    let mut dashboard = Dashboard::new();
    dashboard.app = App::new(Theme::Default, Charset::Unicode, 0);
    dashboard.assert_line(&["waiting for the agent"]);
    dashboard.send(Event::View(Box::default()));
    dashboard.assert_line(&["no processes yet", "homing run"]);
}

/// Every state must be shown by a label or marker: changing only the state must change the text.
#[test]
fn states_differ_without_colours() {
    let shown = |keys: &str, change: &dyn Fn(&mut View)| {
        let mut dashboard = Dashboard::new();
        dashboard.change_view(change);
        dashboard.press(keys);
        dashboard.screen()
    };
    let nodes = [NodeState::Ok, NodeState::Suspect, NodeState::Lost, NodeState::Unreached];
    let nodes = nodes.map(|state| shown("1", &|view| view.nodes[1].state = state));
    let processes = [ProcessState::Home, ProcessState::Away, ProcessState::Moving, ProcessState::Frozen];
    let processes = processes.map(|state| shown("1", &|view| view.processes[0].state = state));
    let levels = [EventLevel::Info, EventLevel::Warning, EventLevel::Error];
    let levels = levels.map(|level| shown("5", &|view| view.events[5].level = level));
    for screens in [&nodes[..], &processes, &levels] {
        for (index, screen) in screens.iter().enumerate() {
            assert!(!screens[..index].contains(screen), "two states look the same:\n{screen}");
        }
    }
}

#[test]
fn themes_change_no_text_and_mono_has_no_colours() {
    for (_, keys) in VIEWS {
        let [mut default, mut dark, mut light, mut mono] =
            [Theme::Default, Theme::Dark, Theme::Light, Theme::Mono].map(|theme| {
                let mut dashboard = Dashboard::with(Sample::new(), theme, Charset::Unicode);
                dashboard.press(keys);
                dashboard
            });
        for other in [&mut dark, &mut light, &mut mono] {
            assert_eq!(other.screen(), default.screen());
        }
        assert!(
            mono.render().content().iter().all(|cell| (cell.fg, cell.bg) == (Color::Reset, Color::Reset))
        );
        assert!(default.render().content().iter().all(|cell| cell.bg == Color::Reset));
    }
}

#[test]
fn every_symbol_has_an_ascii_fallback() {
    for keys in ["1", "2⏎", "3", "3⏎", "4s", "5", "?", "m"] {
        let [unicode, ascii] = [Charset::Unicode, Charset::Ascii].map(|charset| {
            let mut dashboard = Dashboard::with(Sample::new(), Theme::Default, charset);
            dashboard.size = (200, 50);
            dashboard.press(keys);
            dashboard.screen()
        });
        assert!(ascii.is_ascii(), "{ascii}");
        assert_eq!(ascii.matches('?').count(), unicode.matches('?').count(), "{ascii}");
    }
}
