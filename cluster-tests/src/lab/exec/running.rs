//! Handles for running and finished programs on a lab node.

use std::io::Write;
use std::process::{Child, ChildStdin};
use std::thread;
use std::time::{Duration, Instant};

use super::super::stream::Stream;
use super::super::{LabError, Ticks, process};
use super::{run_error, shell_exit_code};

/// A program that was started on a node.
#[derive(Debug)]
pub struct RunningProgram {
    pub(super) program: String,
    /// The `nsenter` or `docker exec` process, which exits with the program's status.
    pub(super) child: Child,
    pub(super) stdin: Option<ChildStdin>,
    pub(super) output: Stream,
    pub(super) stderr: Stream,
    pub(super) pid: u32,
    pub(super) outer_pid: u32,
}

impl RunningProgram {
    /// Returns the program's PID on the node.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns the program's PID on the host; 0 if it exited before the lookup or runs in an emulated machine.
    #[must_use]
    pub fn outer_pid(&self) -> u32 {
        self.outer_pid
    }

    /// Returns the program's main process, in the form in which [`RunningProgram::child`] returns its children.
    #[must_use]
    pub fn main_process(&self) -> LabProcess {
        LabProcess { pid: self.pid, outer_pid: self.outer_pid }
    }

    /// Takes the program's standard input; dropping it closes the pipe.
    pub fn stdin(&mut self) -> Option<ChildStdin> {
        self.stdin.take()
    }

    /// Writes `input` to the program from a thread, spread evenly over `time`, then closes its standard input.
    pub fn feed(&mut self, input: Vec<u8>, time: Duration) {
        if let Some(mut stdin) = self.stdin.take() {
            let portions = u32::try_from(time.as_millis() / FEED_INTERVAL.as_millis()).unwrap_or(u32::MAX);
            let portion_bytes = input.len().div_ceil(portions.max(1) as usize).max(1);
            thread::spawn(move || {
                for portion in input.chunks(portion_bytes) {
                    // A program may exit without reading everything; its output shows whether that was correct.
                    if stdin.write_all(portion).is_err() {
                        return;
                    }
                    thread::sleep(FEED_INTERVAL.min(time));
                }
            });
        }
    }

    /// Waits until the program has a child that runs `program`, and returns that child.
    ///
    /// # Errors
    /// Returns [`LabError::Timeout`] if no such child appears in time.
    pub fn child(&self, program: &str, timeout: Duration) -> Result<LabProcess, LabError> {
        self.main_process()
            .child(program, timeout)
            .ok_or_else(|| self.timeout_error("started the expected child", timeout))
    }

    /// Returns the program's standard output so far.
    #[must_use]
    pub fn output_so_far(&self) -> Vec<u8> {
        self.output.contents()
    }

    /// Returns the program's standard error so far, as text.
    #[must_use]
    pub fn stderr_so_far(&self) -> String {
        String::from_utf8_lossy(&self.stderr.contents()).into_owned()
    }

    /// Waits until the program's output so far satisfies `condition`.
    ///
    /// # Errors
    /// Returns [`LabError::Timeout`] on timeout.
    pub fn wait_for_output(
        &self,
        timeout: Duration,
        condition: impl Fn(&[u8]) -> bool,
    ) -> Result<(), LabError> {
        let satisfied = self.output.wait(timeout, condition);
        satisfied.then_some(()).ok_or_else(|| self.timeout_error("written the expected output", timeout))
    }

    /// Returns the program's standard output so far.
    #[must_use]
    pub fn output(&self) -> Vec<u8> {
        self.output.contents()
    }

    /// Returns whether the program has exited.
    ///
    /// # Errors
    /// Returns [`LabError::Run`] if the program's status cannot be queried.
    pub fn has_exited(&mut self) -> Result<bool, LabError> {
        let status = self.child.try_wait();
        status.map(|status| status.is_some()).map_err(|source| run_error(&self.program, source))
    }

    /// Closes the program's standard input and waits for it to exit.
    ///
    /// # Errors
    /// Returns [`LabError::Timeout`] after `timeout`, and kills the program.
    pub fn finish(mut self, timeout: Duration) -> Result<ProgramOutput, LabError> {
        drop(self.stdin.take());
        let deadline = Instant::now() + timeout;
        // The pipes close when the program exits, unless it left children behind that hold them open.
        let closed = self.output.wait_for_eof(deadline) && self.stderr.wait_for_eof(deadline);
        let status = loop {
            match self.child.try_wait().map_err(|source| run_error(&self.program, source))? {
                Some(status) => break status,
                None if Instant::now() >= deadline => return Err(self.timeout_error("exited", timeout)),
                None => thread::sleep(POLL_INTERVAL),
            }
        };
        if !closed {
            return Err(self.timeout_error("closed its output", timeout));
        }
        Ok(ProgramOutput {
            code: shell_exit_code(status),
            output: self.output.take(),
            stderr: self.stderr.take(),
        })
    }

    pub(super) fn timeout_error(&self, expected_event: &'static str, timeout: Duration) -> LabError {
        LabError::Timeout { program: self.program.clone(), expected_event, timeout }
    }
}

impl Drop for RunningProgram {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            if self.pid == 0 {
                // The program is known only as the child of `nsenter`.
                machine::procfs::children(self.child.id()).into_iter().for_each(process::kill);
            }
            process::kill(self.outer_pid);
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

/// One process of a program that was started on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LabProcess {
    /// PID on the node.
    pub pid: u32,
    /// PID on the host, in this process's PID namespace.
    pub outer_pid: u32,
}

impl LabProcess {
    /// Returns the CPU time of this process and its descendants; zero once it has exited.
    #[must_use]
    pub fn ticks(&self) -> Ticks {
        process::descendants_ticks(self.outer_pid)
    }

    /// Waits until this process has a child that runs `program`; returns `None` on timeout.
    #[must_use]
    pub fn child(&self, program: &str, timeout: Duration) -> Option<LabProcess> {
        let deadline = Instant::now() + timeout;
        loop {
            let outer_pid = process::child(self.outer_pid, program);
            if let Some(process_ids) = outer_pid
                .and_then(|outer| Some(LabProcess { pid: process::inner_pid(outer)?, outer_pid: outer }))
            {
                return Some(process_ids);
            }
            if Instant::now() > deadline {
                return None;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns whether the process has exited, even if it has not been reaped yet.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        process::has_exited(self.outer_pid)
    }
}

/// The exit code and output of a finished program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramOutput {
    /// The exit code, or 128 plus the signal number if a signal killed the program.
    pub code: i32,
    /// Complete standard output.
    pub output: Vec<u8>,
    /// Complete standard error.
    pub stderr: Vec<u8>,
}

impl ProgramOutput {
    /// Returns the standard output as text, with surrounding whitespace trimmed.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.output).trim().to_owned()
    }
}

const FEED_INTERVAL: Duration = Duration::from_millis(10);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(2);
