//! A full-screen program on a pseudoterminal of 200 columns and 50 rows.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use cluster_tests::lab::open_pty;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::fixture::{Result, WAIT_TIMEOUT};

/// The program is killed when this is dropped.
pub(super) struct Session {
    terminal: File,
    program: Child,
}

impl Session {
    pub(super) fn start(command: &[&OsStr]) -> Result<Session> {
        let (terminal, slave) = open_pty()?;
        tcsetwinsize(&terminal, Winsize { ws_row: 50, ws_col: 200, ws_xpixel: 0, ws_ypixel: 0 })?;
        // `setsid` forks only if it leads a process group, so the program keeps this child's PID.
        let program = Command::new("setsid")
            .arg("--ctty")
            .args(command)
            .envs([("TERM", "xterm-256color"), ("LC_ALL", "C.UTF-8")])
            .env_remove("NO_COLOR")
            .stdin(slave.try_clone()?)
            .stdout(slave.try_clone()?)
            .stderr(slave)
            .spawn()?;
        Ok(Session { terminal, program })
    }

    pub(super) fn press(&mut self, key: &str) -> Result<()> {
        Ok(self.terminal.write_all(key.as_bytes())?)
    }

    /// Presses a key, and returns the milliseconds until the end of the next frame.
    pub(super) fn time_key(&mut self, key: &str) -> Result<f64> {
        let pressed = Instant::now();
        self.press(key)?;
        self.wait_for_frame().map_err(|error| format!("after the key {key:?}: {error}"))?;
        Ok(pressed.elapsed().as_secs_f64() * 1e3)
    }

    pub(super) fn wait_for_frame(&mut self) -> Result<()> {
        let (deadline, mut output) = (Instant::now() + WAIT_TIMEOUT, Vec::new());
        while !output.windows(FRAME_END.len()).any(|bytes| bytes == FRAME_END) {
            if !self.read_before(deadline, &mut output)? {
                return Err("the dashboard drew no frame".into());
            }
        }
        Ok(())
    }

    /// Reads the program's output for `period`, and returns the number of bytes.
    pub(super) fn read_for(&mut self, period: Duration) -> Result<usize> {
        let (deadline, mut output) = (Instant::now() + period, Vec::new());
        while self.read_before(deadline, &mut output)? {}
        Ok(output.len())
    }

    /// Returns the percentage of a core that the program uses during `period`.
    pub(super) fn cpu_percent(&mut self, period: Duration) -> Result<f64> {
        let (started, before) = (Instant::now(), self.cpu_seconds()?);
        if self.read_for(period)? == 0 {
            return Err("the program drew nothing although its data changed".into());
        }
        Ok(100.0 * (self.cpu_seconds()? - before) / started.elapsed().as_secs_f64())
    }

    /// Returns the CPU time of the program's threads. It comes from `schedstat`, because clock ticks are too coarse.
    fn cpu_seconds(&self) -> Result<f64> {
        let mut nanoseconds = 0.0;
        for thread in fs::read_dir(format!("/proc/{}/task", self.program.id()))? {
            let statistics = fs::read_to_string(thread?.path().join("schedstat"))?;
            nanoseconds += statistics.split_whitespace().next().unwrap_or_default().parse::<f64>()?;
        }
        Ok(nanoseconds / 1e9)
    }

    /// Appends the next output to `output`. Returns false if there is none before the deadline.
    fn read_before(&mut self, deadline: Instant, output: &mut Vec<u8>) -> Result<bool> {
        let Some(left) = deadline.checked_duration_since(Instant::now()) else { return Ok(false) };
        if poll(&mut [PollFd::new(&self.terminal, PollFlags::IN)], Some(&Timespec::try_from(left)?))? == 0 {
            return Ok(false);
        }
        let mut buffer = [0; 16 << 10];
        match self.terminal.read(&mut buffer) {
            Ok(count @ 1..) => output.extend_from_slice(&buffer[..count]),
            _ => return Err(format!("the program has exited: {:?}", String::from_utf8_lossy(output)).into()),
        }
        Ok(true)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

/// The end of a synchronised update, with which the dashboard ends each frame.
const FRAME_END: &[u8] = b"\x1b[?2026l";
