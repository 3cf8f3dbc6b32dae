//! Runs the demo example on a pseudoterminal and checks its output bytes and terminal modes.
//!
//! Only changed cells are written, so a text appears in the output only if all of its cells change.
#![allow(clippy::unwrap_used, reason = "helper functions outside the tests are test code too")]

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Termios, Winsize, tcgetattr, tcsetwinsize};

/// Timeout for every wait, generous enough for any machine.
const DEADLINE: Duration = Duration::from_secs(20);

const BEGIN_FRAME: &str = "\x1b[?2026h";
const END_FRAME: &str = "\x1b[?2026l";
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?1049l";
const SHOW_CURSOR: &str = "\x1b[?25h";
const ENABLE_MOUSE: &str = "\x1b[?1000h\x1b[?1006h";
const DISABLE_MOUSE: &str = "\x1b[?1006l\x1b[?1000l";

/// A program running on its own pseudoterminal; killed when dropped.
struct Session {
    keyboard: File,
    terminal: OwnedFd,
    child: Child,
    modes_before: String,
    output: Vec<u8>,
}

impl Session {
    fn start(mode: &str) -> Session {
        let keyboard = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&keyboard).unwrap();
        unlockpt(&keyboard).unwrap();
        let path = PathBuf::from(ptsname(&keyboard, Vec::new()).unwrap().into_string().unwrap());
        let terminal = File::options().read(true).write(true).open(path).unwrap();
        let size = Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&terminal, size).unwrap();
        let modes_before = format!("{:?}", tcgetattr(&terminal).unwrap());
        let child = Command::new(demo_path())
            .args(mode.split_whitespace())
            .env("TERM", "xterm-256color")
            .env("LC_ALL", "C.UTF-8")
            .env_remove("NO_COLOR")
            .env_remove("RUST_BACKTRACE")
            .stdin(terminal.try_clone().unwrap())
            .stdout(terminal.try_clone().unwrap())
            .stderr(terminal.try_clone().unwrap())
            .spawn();
        Session {
            keyboard: keyboard.into(),
            terminal: terminal.into(),
            child: child.unwrap(),
            modes_before,
            output: Vec::new(),
        }
    }

    fn resize(&mut self, columns: u16, rows: u16) {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&self.terminal, size).unwrap();
        // This is not the program's controlling terminal, so the kernel sends no SIGWINCH.
        kill_process(Pid::from_child(&self.child), Signal::WINCH).unwrap();
    }

    fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Reads until the new output contains `text` and ends with a complete frame.
    fn expect(&mut self, text: &str) {
        let start = self.output.len();
        let deadline = Instant::now() + DEADLINE;
        loop {
            let shown = String::from_utf8_lossy(&self.output[start..]);
            if shown.contains(text) && shown.ends_with(END_FRAME) {
                return;
            }
            let shown = shown.into_owned();
            let left = deadline.saturating_duration_since(Instant::now());
            assert!(self.read(left) > 0, "{text:?} did not appear in the output: {shown:?}");
        }
    }

    /// Reads output for up to `timeout` and returns the number of bytes, 0 if none arrived.
    fn read(&mut self, timeout: Duration) -> usize {
        let mut ready = [PollFd::new(&self.keyboard, PollFlags::IN)];
        if poll(&mut ready, Some(&timeout.try_into().unwrap())).unwrap() == 0 {
            return 0;
        }
        let mut buffer = [0; 1 << 16];
        let count = self.keyboard.read(&mut buffer).unwrap();
        self.output.extend_from_slice(&buffer[..count]);
        count
    }

    /// Waits for the program to exit and returns its status and all of its output.
    fn wait_for_exit(&mut self) -> (ExitStatus, String) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            self.read(Duration::from_millis(10));
            if let Some(status) = self.child.try_wait().unwrap() {
                while self.read(Duration::ZERO) > 0 {}
                return (status, String::from_utf8_lossy(&self.output).into_owned());
            }
            assert!(Instant::now() < deadline, "the dashboard did not exit");
        }
    }

    fn modes(&self) -> Termios {
        tcgetattr(&self.terminal).unwrap()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // In a passing test the program has exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the path of the demo example, which cargo builds together with the tests.
fn demo_path() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    test.parent().unwrap().parent().unwrap().join("examples/demo")
}

#[test]
fn quitting_restores_the_terminal() {
    for key in ["q", "\x03"] {
        let mut session = Session::start("still");
        session.expect("Processes");
        assert!(!session.modes().local_modes.contains(LocalModes::ICANON));
        session.press(key);
        let (status, output) = session.wait_for_exit();
        assert!(status.success(), "{status}");
        assert_eq!(format!("{:?}", session.modes()), session.modes_before);
        assert!(
            output.ends_with(&format!("{END_FRAME}{DISABLE_MOUSE}{SHOW_CURSOR}{LEAVE_ALTERNATE_SCREEN}")),
            "{output:?}"
        );
    }
}

#[test]
fn a_panic_restores_the_terminal_before_printing_its_message() {
    let mut session = Session::start("panics");
    session.expect("mdrun");
    session.press("w");
    let (status, output) = session.wait_for_exit();
    assert!(!status.success(), "{status}");
    assert_eq!(format!("{:?}", session.modes()), session.modes_before);
    let (_, after) =
        output.split_once(LEAVE_ALTERNATE_SCREEN).expect("the dashboard must leave the alternate screen");
    assert!(after.contains("deliberate panic on request"), "{after:?}");
}

#[test]
fn every_frame_is_one_synchronized_update_and_nothing_is_written_when_nothing_changes() {
    let mut session = Session::start("still");
    // The flows are the last part of the first screen to arrive.
    session.expect("41M/s");
    session.press("?");
    session.expect("Help");
    session.press("\x1b");
    session.expect(END_FRAME);
    // At least two views arrive in this time, each identical to the previous one.
    assert_eq!(session.read(Duration::from_millis(2_500)), 0, "an idle dashboard must not write anything");
    session.press("q");
    let (_, output) = session.wait_for_exit();
    let mut outside = String::new();
    let mut rest = output.as_str();
    while let Some((before, frame)) = rest.split_once(BEGIN_FRAME) {
        outside.push_str(before);
        rest = frame.split_once(END_FRAME).expect("every frame must be terminated").1;
    }
    outside.push_str(rest);
    assert_eq!(
        outside,
        format!(
            "\x1b[?1049h\x1b[?25l{ENABLE_MOUSE}{END_FRAME}{DISABLE_MOUSE}{SHOW_CURSOR}{LEAVE_ALTERNATE_SCREEN}"
        )
    );
}

#[test]
fn the_dashboard_follows_resizes_to_any_size() {
    let mut session = Session::start("still");
    session.expect("Events");
    for step in 0..200_u16 {
        session.resize(1 + step * 37 % 170, 1 + step * 23 % 60);
    }
    session.resize(160, 50);
    session.expect("Busy");
    session.resize(1, 1);
    session.resize(80, 24);
    session.expect("Events");
    session.press("q");
    assert!(session.wait_for_exit().0.success());
}

#[test]
fn a_click_reaches_the_dashboard() {
    let mut session = Session::start("still");
    session.expect("mdrun");
    // The left button, on `q quit` in the last line.
    session.press("\x1b[<0;76;24M");
    assert!(session.wait_for_exit().0.success());
}

#[test]
fn a_closed_event_source_is_reported_and_the_dashboard_continues() {
    let mut session = Session::start("ends 1");
    session.expect("restart");
    session.press("w");
    session.expect("restart");
    // The first key closes the error message.
    session.press("qq");
    assert!(session.wait_for_exit().0.success());
}

#[test]
fn the_dashboard_exits_when_its_terminal_hangs_up() {
    let mut session = Session::start("still");
    session.expect("41M/s");
    // This is not the program's controlling terminal, so the kernel sends no SIGHUP.
    session.keyboard = File::open("/dev/null").unwrap();
    assert!(!session.wait_for_exit().0.success());
}
