//! Handles for running and finished programs on a lab node.

use std::io::Write;
use std::process::{Child, ChildStdin};
use std::thread;
use std::time::{Duration, Instant};

use super::super::stream::Stream;
use super::super::{LabError, Ticks, process};
use super::{run_error, shell_code};

/// A program that was started on a node.
#[derive(Debug)]
pub struct Running {
    pub(super) program: String,
    /// The `nsenter` or `docker exec` process, which exits with the program's status.
    pub(super) child: Child,
    pub(super) stdin: Option<ChildStdin>,
    pub(super) output: Stream,
    pub(super) errors: Stream,
    pub(super) pid: u32,
    pub(super) outer_pid: u32,
}

impl Running {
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
    pub fn whole(&self) -> Part {
        Part { pid: self.pid, outer_pid: self.outer_pid }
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
    /// Returns [`LabError::Late`] if no such child appears in time.
    pub fn child(&self, program: &str, patience: Duration) -> Result<Part, LabError> {
        self.whole().child(program, patience).ok_or_else(|| self.late("started the expected child", patience))
    }

    /// Returns the program's standard output so far.
    #[must_use]
    pub fn output_so_far(&self) -> Vec<u8> {
        self.output.so_far()
    }

    /// Waits until the program's output so far satisfies `condition`.
    ///
    /// # Errors
    /// Returns [`LabError::Late`] on timeout.
    pub fn wait_for_output(
        &self,
        patience: Duration,
        condition: impl Fn(&[u8]) -> bool,
    ) -> Result<(), LabError> {
        let satisfied = self.output.wait(patience, condition);
        satisfied.then_some(()).ok_or_else(|| self.late("written the expected output", patience))
    }

    /// Returns the program's standard output so far.
    #[must_use]
    pub fn output(&self) -> Vec<u8> {
        self.output.so_far()
    }

    /// Returns whether the program has exited.
    ///
    /// # Errors
    /// Returns [`LabError::Run`] if the program's status cannot be queried.
    pub fn has_ended(&mut self) -> Result<bool, LabError> {
        let status = self.child.try_wait();
        status.map(|status| status.is_some()).map_err(|source| run_error(&self.program, source))
    }

    /// Closes the program's standard input and waits for it to exit.
    ///
    /// # Errors
    /// Returns [`LabError::Late`] after `timeout`, and kills the program.
    pub fn finish(mut self, patience: Duration) -> Result<Finished, LabError> {
        drop(self.stdin.take());
        let deadline = Instant::now() + patience;
        // The pipes close when the program exits, unless it left children behind that hold them open.
        let closed = self.output.wait_end(deadline) && self.errors.wait_end(deadline);
        let status = loop {
            match self.child.try_wait().map_err(|source| run_error(&self.program, source))? {
                Some(status) => break status,
                None if Instant::now() >= deadline => return Err(self.late("exited", patience)),
                None => thread::sleep(POLL_INTERVAL),
            }
        };
        if !closed {
            return Err(self.late("closed its output", patience));
        }
        Ok(Finished { code: shell_code(status), output: self.output.take(), errors: self.errors.take() })
    }

    pub(super) fn late(&self, what: &'static str, patience: Duration) -> LabError {
        LabError::Late { program: self.program.clone(), what, patience }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            process::kill(self.outer_pid);
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

/// One process of a program that was started on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// PID on the node.
    pub pid: u32,
    /// PID on the host, in this process's PID namespace.
    pub outer_pid: u32,
}

impl Part {
    /// Returns the CPU time of this process and its descendants; zero once it has exited.
    #[must_use]
    pub fn ticks(&self) -> Ticks {
        process::descendants_ticks(self.outer_pid)
    }

    /// Waits until this process has a child that runs `program`; returns `None` on timeout.
    #[must_use]
    pub fn child(&self, program: &str, patience: Duration) -> Option<Part> {
        let deadline = Instant::now() + patience;
        loop {
            let outer_pid = process::child(self.outer_pid, program);
            if let Some(part) =
                outer_pid.and_then(|outer| Some(Part { pid: process::inner_pid(outer)?, outer_pid: outer }))
            {
                return Some(part);
            }
            if Instant::now() > deadline {
                return None;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns whether the process has exited, even if it has not been reaped yet.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        process::has_ended(self.outer_pid)
    }
}

/// The exit code and output of a finished program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finished {
    /// The exit code, or 128 plus the signal number if a signal killed the program.
    pub code: i32,
    /// Complete standard output.
    pub output: Vec<u8>,
    /// Complete standard error.
    pub errors: Vec<u8>,
}

impl Finished {
    /// Returns the standard output as text, with surrounding whitespace trimmed.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.output).trim().to_owned()
    }
}

const FEED_INTERVAL: Duration = Duration::from_millis(10);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(2);
