//! An interactive shell on a lab node, on its own pseudoterminal.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use super::exec::{self, LabProcess, Program, User};
use super::stream::Stream;
use super::{LabError, LabNode, process};

/// An interactive `bash` with job control that a test can type into; killed when dropped.
#[derive(Debug)]
pub struct Terminal {
    keyboard: File,
    is_open: Arc<AtomicBool>,
    screen: Stream,
    /// Length of the output consumed so far, not counting carriage returns.
    read_chars: usize,
    child: Child,
    shell: LabProcess,
}

impl Terminal {
    /// Opens an 80x24 terminal on `node` and waits for the shell's prompt.
    pub(super) fn open(node: &LabNode, user: User) -> Result<Terminal, LabError> {
        let failed = |source| LabError::Run { program: "a terminal".into(), source };
        let (keyboard, slave) = open_pty().map_err(failed)?;
        // As after a login, the terminal belongs to its user.
        std::os::unix::fs::fchown(&slave, Some(user.id()), None).map_err(failed)?;
        // The shell becomes the leader of the terminal's session.
        let shell = ["--ctty", "bash", "--norc", "--noprofile", "--noediting", "-i"];
        let shell = Program::new("setsid").args(&shell).user(user).env("PS1", PROMPT).env("TERM", "dumb");
        // `docker exec` would replace the terminal with pipes.
        let (mut command, pid_file) = exec::command(node, &shell.control_command());
        let clone_slave = || slave.try_clone().map_err(failed);
        let child = command
            .stdin(clone_slave()?)
            .stdout(clone_slave()?)
            .stderr(clone_slave()?)
            .spawn()
            .map_err(failed)?;
        // Close our copies of the slave, so that the terminal hangs up when its last program exits.
        drop((command, slave));
        let is_open = Arc::new(AtomicBool::new(true));
        let output = Output { master: keyboard.try_clone().map_err(failed)?, is_open: Arc::clone(&is_open) };
        let (screen, shell) = (Stream::read(output), LabProcess { pid: 0, outer_pid: 0 });
        let mut terminal = Terminal { keyboard, is_open, screen, read_chars: 0, child, shell };
        terminal.resize(24, 80).map_err(failed)?;
        let shell_pid = exec::wait_for_pid(node, &pid_file);
        let shell_process =
            shell_pid.and_then(|pid| Some(LabProcess { pid, outer_pid: node.outer_pid(pid)? }));
        terminal.shell =
            shell_process.ok_or_else(|| timeout_error("a shell on a terminal".into(), "started"))?;
        terminal.wait_prompt().map_err(|shown| timeout_error(shown, "shown a prompt"))?;
        Ok(terminal)
    }

    /// Types a line, waits for the next prompt and returns the output in between, without the echoed line.
    ///
    /// # Errors
    /// Returns the terminal's contents if the prompt does not appear.
    pub fn run(&mut self, line: &str) -> Result<String, String> {
        self.type_line(line);
        let shown = self.wait_prompt()?;
        Ok(shown.split_once('\n').map_or_else(String::new, |(_, rest)| rest.to_owned()))
    }

    /// Types a line without waiting for the command to finish.
    pub fn type_line(&mut self, line: &str) {
        self.press(line);
        self.press("\n");
    }

    /// Presses keys; a control key is given as its control character.
    pub fn press(&mut self, keys: &str) {
        // A write error can be ignored: a closed terminal produces no output, which the next wait detects.
        let _ = self.keyboard.write_all(keys.as_bytes());
    }

    /// Waits for the next prompt and returns the output before it.
    ///
    /// # Errors
    /// Returns the terminal's contents if the prompt does not appear.
    pub fn wait_prompt(&mut self) -> Result<String, String> {
        self.wait_text(PROMPT)
    }

    /// Waits for `text` and returns the output before it.
    ///
    /// # Errors
    /// Returns the terminal's contents if the text does not appear.
    pub fn wait_text(&mut self, text: &str) -> Result<String, String> {
        let start = self.read_chars;
        let find = |bytes: &[u8]| {
            let shown = String::from_utf8_lossy(bytes).replace('\r', "");
            let at = shown.get(start..).and_then(|rest| rest.find(text));
            (at, shown)
        };
        self.screen.wait(OUTPUT_TIMEOUT, |bytes| find(bytes).0.is_some());
        let (at, shown) = find(&self.screen.contents());
        let Some(at) = at else { return Err(format!("`{text}` did not appear on the terminal: {shown}")) };
        self.read_chars = start + at + text.len();
        Ok(shown[start..start + at].to_owned())
    }

    /// Returns the shell's process.
    #[must_use]
    pub fn shell(&self) -> LabProcess {
        self.shell
    }

    /// Resizes the terminal.
    ///
    /// # Errors
    /// Fails if the terminal is closed.
    pub fn resize(&self, rows: u16, columns: u16) -> io::Result<()> {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        Ok(tcsetwinsize(&self.keyboard, size)?)
    }

    /// Hangs up the terminal, like closing its window, and waits for the shell to exit.
    ///
    /// # Errors
    /// Fails if waiting for the shell fails.
    pub fn hang_up(mut self) -> io::Result<()> {
        self.is_open.store(false, Ordering::Relaxed);
        self.screen.wait_for_eof(Instant::now() + OUTPUT_TIMEOUT);
        // This is the last descriptor of the master side, so closing it causes the hangup.
        let dev_null = File::open("/dev/null")?;
        drop(std::mem::replace(&mut self.keyboard, dev_null));
        self.child.wait().map(drop)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.is_open.store(false, Ordering::Relaxed);
        process::kill(self.shell.outer_pid);
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Reader for the terminal's output, which reports end of file once the terminal is closed.
struct Output {
    master: File,
    is_open: Arc<AtomicBool>,
}

impl Read for Output {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let poll_timeout = Timespec { tv_sec: 0, tv_nsec: POLL_INTERVAL_NS };
        while self.is_open.load(Ordering::Relaxed) {
            let mut polled = [PollFd::new(&self.master, PollFlags::IN)];
            if poll(&mut polled, Some(&poll_timeout))? > 0 {
                return self.master.read(buffer);
            }
        }
        Ok(0)
    }
}

/// Opens a pseudoterminal, and returns its master and its slave.
///
/// # Errors
/// Fails if the kernel provides none.
pub fn open_pty() -> io::Result<(File, OwnedFd)> {
    let keyboard = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    grantpt(&keyboard)?;
    unlockpt(&keyboard)?;
    let name = ptsname(&keyboard, Vec::new())?.into_string().map_err(io::Error::other)?;
    let slave = File::options().read(true).write(true).open(PathBuf::from(name))?;
    Ok((keyboard.into(), slave.into()))
}

fn timeout_error(program: String, expected_event: &'static str) -> LabError {
    LabError::Timeout { program, expected_event, timeout: OUTPUT_TIMEOUT }
}

/// The shell's prompt.
const PROMPT: &str = "ready> ";

const OUTPUT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks of whether the terminal was closed, in nanoseconds.
const POLL_INTERVAL_NS: i64 = 20_000_000;
