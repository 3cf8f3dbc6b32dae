//! A shell in a private tmux server, for tests that read the screen of a full-screen program.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "test helpers may panic")]

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, thread};

use crate::lab::{LabNode, Program};
use crate::support::{WAIT_TIMEOUT, wait_for};

/// A terminal with a UTF-8 locale. If the test fails, the last frame that it has read is printed.
#[derive(Debug)]
pub struct Screen<'a> {
    server: Server<'a>,
    last_frame: RefCell<Frame>,
}

/// Where tmux runs.
#[derive(Debug)]
enum Server<'a> {
    Host { socket: PathBuf },
    Node(&'a LabNode),
}

/// The text on a screen at one moment.
#[derive(Clone, Debug, Default)]
pub struct Frame {
    /// One line for each row, without trailing spaces.
    pub lines: Vec<String>,
}

impl<'a> Screen<'a> {
    /// Opens a shell on the host. The socket of tmux is created in `directory`.
    #[must_use]
    pub fn on_host(directory: &Path) -> Screen<'a> {
        Screen::open(Server::Host { socket: directory.join("tmux") })
    }

    /// Opens a shell of the user `worker` on a node.
    #[must_use]
    pub fn on_node(node: &'a LabNode) -> Screen<'a> {
        Screen::open(Server::Node(node))
    }

    /// Types a line, followed by Enter.
    pub fn type_line(&self, line: &str) {
        self.tmux(&["send-keys", "-l", line]);
        self.press("Enter");
    }

    /// Presses a key, named as in tmux. After `Escape`, wait for its effect: it would turn the next key into Alt-key.
    pub fn press(&self, key: &str) {
        self.tmux(&["send-keys", key]);
    }

    /// Clicks on the first occurrence of `text`, once it is shown.
    #[track_caller]
    pub fn click(&self, text: &str) {
        let frame = self.wait_for(text, |frame| frame.has(&[text]));
        let position =
            |(line, row): (&String, usize)| Some((line.split_once(text)?.0.chars().count() + 1, row));
        let (column, row) = frame.lines.iter().zip(1..).find_map(position).unwrap();
        // Press and release of the left button, in the SGR encoding of xterm.
        self.tmux(&["send-keys", "-l", &format!("\x1b[<0;{column};{row}M\x1b[<0;{column};{row}m")]);
    }

    /// Resizes the terminal.
    pub fn resize(&self, columns: usize, rows: usize) {
        self.tmux(&["resize-window", "-x", &columns.to_string(), "-y", &rows.to_string()]);
    }

    /// Returns the text on the screen with the escape sequences for its colours.
    #[must_use]
    pub fn coloured_text(&self) -> String {
        self.tmux(&["capture-pane", "-p", "-e", "-N"])
    }

    /// Returns terminal state, queried with a tmux format string.
    #[must_use]
    pub fn state(&self, format: &str) -> String {
        self.tmux(&["display-message", "-p", format]).trim().to_owned()
    }

    /// Returns the first frame that meets a condition. If `HOMING_SCREENS` names a directory, saves the frame there.
    #[track_caller]
    pub fn wait_for(&self, what: &str, mut condition: impl FnMut(&Frame) -> bool) -> Frame {
        wait_for(what, || {
            let text = self.tmux(&["capture-pane", "-p"]);
            self.last_frame
                .replace(Frame { lines: text.lines().map(|line| line.trim_end().to_owned()).collect() });
            condition(&self.last_frame.borrow())
        });
        let frame = self.last_frame.borrow().clone();
        if let Some(directory) = env::var_os(SCREENS_VARIABLE).map(PathBuf::from) {
            let size = self.state("#{window_width}x#{window_height}");
            let name = what.replace(|character: char| !character.is_ascii_alphanumeric(), "-");
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(format!("{size}-{name}.txt")), frame.text()).unwrap();
        }
        frame
    }

    fn open(server: Server<'a>) -> Screen<'a> {
        let screen = Screen { server, last_frame: RefCell::default() };
        screen.tmux(&["new-session", "-d", "-x", "80", "-y", "24", "bash --norc --noprofile"]);
        screen
    }

    #[track_caller]
    fn tmux(&self, args: &[&str]) -> String {
        let (is_success, output, errors) = self.server.run(args).expect("cannot run tmux");
        assert!(is_success, "tmux {args:?}: {}", String::from_utf8_lossy(&errors));
        String::from_utf8_lossy(&output).into_owned()
    }
}

impl Drop for Screen<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            println!("the last screen:\n{}", self.last_frame.get_mut().text());
        }
        // Killing the tmux server terminates everything in it.
        let _ = self.server.run(&["kill-server"]);
    }
}

impl Server<'_> {
    /// Runs a tmux command, and returns whether it succeeded, its output and its error output.
    fn run(&self, args: &[&str]) -> Option<(bool, Vec<u8>, Vec<u8>)> {
        let args = [&["-f", "/dev/null"], args].concat();
        match self {
            Server::Host { socket } => {
                let mut command = Command::new("tmux");
                command.arg("-S").arg(socket).args(&args).stdin(Stdio::null());
                // The test itself may be running inside tmux.
                let finished = command.env_remove("TMUX").env("LC_ALL", "C.UTF-8").output().ok()?;
                Some((finished.status.success(), finished.stdout, finished.stderr))
            }
            Server::Node(node) => {
                let finished =
                    node.exec(&Program::new("tmux").args(&args)).ok()?.finish(WAIT_TIMEOUT).ok()?;
                Some((finished.code == 0, finished.output, finished.stderr))
            }
        }
    }
}

impl Frame {
    /// Returns whether one line contains all these texts.
    #[must_use]
    pub fn has(&self, texts: &[&str]) -> bool {
        self.lines.iter().any(|line| texts.iter().all(|text| line.contains(text)))
    }

    /// Returns whether a line starts with these words, apart from the dashboard's marker of the selected row.
    #[must_use]
    pub fn has_row(&self, words: &[&str]) -> bool {
        let starts_with_words = |line: &String| {
            line.trim_start_matches('>').split_whitespace().take(words.len()).eq(words.iter().copied())
        };
        self.lines.iter().any(starts_with_words)
    }

    /// Returns whether the dashboard has drawn itself for this size, so that its last hint is in the corner.
    #[must_use]
    pub fn is_dashboard_of_size(&self, columns: usize, rows: usize) -> bool {
        let reaches_corner = |line: &String| line.ends_with("q quit") && line.chars().count() == columns - 1;
        self.lines.len() == rows && self.lines.last().is_some_and(reaches_corner)
    }

    /// Returns all lines as one text.
    #[must_use]
    pub fn text(&self) -> String {
        self.lines.join("\n") + "\n"
    }
}

const SCREENS_VARIABLE: &str = "HOMING_SCREENS";
