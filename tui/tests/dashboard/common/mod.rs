//! Drives a dashboard like a user at a terminal, with a caller that sends whatever it subscribes to.

pub(crate) mod sample;

use std::time::Duration;

use protocol::view::View;
use ratatui::buffer::{Buffer, CellWidth};
use ratatui::layout::Rect;
use tui::{App, Charset, Event, Key, MouseAction, Request, Theme, draw, update};

use self::sample::Sample;

/// A dashboard with its data source and its clock.
pub(crate) struct Dashboard {
    pub(crate) app: App,
    pub(crate) sample: Sample,
    pub(crate) size: (u16, u16),
    /// How much time passes before each key.
    pub(crate) key_interval: Duration,
    now: Duration,
}

impl Dashboard {
    /// Returns the dashboard of the sample cluster at 80x24, as the user ana sees it.
    pub(crate) fn new() -> Dashboard {
        Dashboard::with(Sample::new(), Theme::Default, Charset::Unicode)
    }

    pub(crate) fn with(sample: Sample, theme: Theme, charset: Charset) -> Dashboard {
        let (app, key_interval) = (App::new(theme, charset, 0), Duration::from_secs(1));
        let mut dashboard = Dashboard { app, sample, size: (80, 24), key_interval, now: Duration::ZERO };
        dashboard.feed();
        dashboard
    }

    pub(crate) fn send(&mut self, event: Event) -> Option<Request> {
        update(&mut self.app, event)
    }

    /// Sends the sample's data. A list of tasks can change the subscription, so that takes two rounds.
    pub(crate) fn feed(&mut self) {
        for _ in 0..2 {
            for event in self.sample.events(&self.app.subscription()) {
                self.send(event);
            }
        }
    }

    pub(crate) fn change_view(&mut self, change: impl FnOnce(&mut View)) {
        change(&mut self.sample.view);
        self.feed();
    }

    pub(crate) fn wait(&mut self, time: Duration) {
        self.now += time;
        self.send(Event::Tick(self.now));
    }

    /// Presses keys, and returns the request of the last one.
    pub(crate) fn press(&mut self, keys: &str) -> Option<Request> {
        let mut last = None;
        for character in keys.chars() {
            last = self.input(Event::Key(match character {
                '⏎' => Key::Enter,
                '⎋' => Key::Esc,
                '↓' => Key::Down,
                '↑' => Key::Up,
                '→' => Key::Right,
                '⇥' => Key::Tab,
                '⇤' => Key::BackTab,
                '⇟' => Key::PageDown,
                character => Key::Char(character),
            }));
        }
        last
    }

    /// Uses the mouse on the first place where `label` is shown.
    pub(crate) fn point_at(&mut self, label: &str, action: MouseAction) -> Option<Request> {
        let screen = self.screen();
        let found = screen.lines().zip(0..).find_map(|(line, row)| Some((line.split_once(label)?.0, row)));
        let (before, row) = found.unwrap_or_else(|| panic!("no {label:?} on the screen:\n{screen}"));
        self.input(Event::Mouse { action, column: before.cell_width(), row })
    }

    pub(crate) fn render(&mut self) -> Buffer {
        let mut buffer = Buffer::empty(Rect::new(0, 0, self.size.0, self.size.1));
        draw::draw_dashboard(&mut self.app, &mut buffer);
        buffer
    }

    /// Returns the text on the screen, without styles.
    pub(crate) fn screen(&mut self) -> String {
        let buffer = self.render();
        let mut lines = String::new();
        for row in buffer.content().chunks(usize::from(buffer.area.width.max(1))) {
            let mut line = String::new();
            let mut covered = 0;
            for cell in row {
                // A wide character covers the cell to its right, which is not printed.
                if covered == 0 {
                    line.push_str(cell.symbol());
                    covered = cell.symbol().cell_width().saturating_sub(1);
                } else {
                    covered -= 1;
                }
            }
            lines.push_str(line.trim_end());
            lines.push('\n');
        }
        lines
    }

    /// Asserts that one line of the screen has all of these parts.
    #[track_caller]
    pub(crate) fn assert_line(&mut self, parts: &[&str]) {
        let screen = self.screen();
        let has_line = screen.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        assert!(has_line, "no line has {parts:?}:\n{screen}");
    }

    #[track_caller]
    pub(crate) fn assert_absent(&mut self, text: &str) {
        let screen = self.screen();
        assert!(!screen.contains(text), "{text:?} is shown:\n{screen}");
    }

    #[track_caller]
    pub(crate) fn assert_selected(&mut self, text: &str) {
        let screen = self.screen();
        assert!(
            screen.lines().any(|line| line.starts_with('>') && line.contains(text)),
            "{text:?} is not selected:\n{screen}"
        );
    }

    fn input(&mut self, event: Event) -> Option<Request> {
        self.render();
        self.wait(self.key_interval);
        let subscription = self.app.subscription();
        let request = self.send(event);
        if let Some(Request::MoveOptions { process }) = &request {
            self.send(self.sample.move_options(process));
        }
        if self.app.subscription() != subscription {
            self.feed();
        }
        request
    }
}
