//! The program's parent, which keeps the program and the front in the same state.

use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::str::FromStr;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::namespaces::fork_child;
use machine::sys::signal;
use rustix::event::Timespec;
use rustix::fs::{FileType, fstat};
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, wait};
use rustix::termios::tcsetpgrp;

use super::{Link, SentSignal};

/// The state of the monitor process.
pub(super) struct Monitor {
    front: LocalPid,
    program: LocalPid,
    link: Link,
    /// The signals that the whole process group has received, and that the front has yet to report.
    group_signals: Vec<SentSignal>,
    is_program_stopped: bool,
    /// The signal of a stop that the front has not been asked to follow yet.
    unreported_stop: Option<i32>,
    stop_origin: Option<StopOrigin>,
    /// Whether other commands of a pipeline may need the terminal.
    is_in_pipeline: bool,
}

/// The process whose stop the other one follows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopOrigin {
    Front,
    Program,
}

impl Monitor {
    pub(super) fn start(
        front: LocalPid,
        socket: UnixStream,
        program: impl FnOnce() -> i32,
    ) -> io::Result<Monitor> {
        let is_in_pipeline =
            fstat(io::stdout()).is_ok_and(|file| FileType::from_raw_mode(file.st_mode).is_fifo());
        let program = fork_child(program).map_err(io::Error::other)?;
        let link = Link::new(socket)?;
        Ok(Monitor {
            front,
            program,
            link,
            group_signals: Vec::new(),
            is_program_stopped: false,
            unreported_stop: None,
            stop_origin: None,
            is_in_pipeline,
        })
    }

    /// Waits until the program has ended. Exits if the front is killed.
    pub(super) fn wait(mut self) -> io::Result<ExitStatus> {
        // The program may be younger than these signals, so the front's copies must be passed on.
        self.link.take_signals()?;
        loop {
            if let Some(status) = self.check_program()? {
                return Ok(status);
            }
            let was_front_idle = self.front_state() == Some('S');
            let message = self.receive();
            // The kernel signals the newest member of a group first, so this process has its copy before the front.
            let has_signals = self.take_group_signals()?;
            match message {
                Some(SentSignal::RESUMED) => self.stop_origin = None,
                Some(sent) => self.pass_on(sent),
                None if !has_signals && was_front_idle => self.group_signals.clear(),
                None => {}
            }
            if message.is_none() && !has_signals {
                self.check_front();
                if self.stop_origin.is_none() {
                    self.foreground_split_group();
                }
            }
        }
    }

    /// Records the pending signals, and returns whether there were any.
    fn take_group_signals(&mut self) -> io::Result<bool> {
        let signals = self.link.take_signals()?;
        self.group_signals.extend(&signals);
        Ok(!signals.is_empty())
    }

    fn receive(&mut self) -> Option<SentSignal> {
        self.link.wait(Some(&CHECK_INTERVAL)).unwrap_or_else(|_| {
            let _ = signal::kill(self.program, libc::SIGKILL);
            std::process::exit(0)
        })
    }

    /// Makes the front follow a stop of the program. Returns the program's status once it has ended.
    fn check_program(&mut self) -> io::Result<Option<ExitStatus>> {
        while let Some((_, status)) =
            wait(WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED)?
        {
            self.is_program_stopped = status.stopped();
            if status.exited() || status.signaled() {
                while self.stop_origin == Some(StopOrigin::Program) {
                    self.check_front();
                    self.link.take_signals()?;
                    if self.receive() == Some(SentSignal::RESUMED) {
                        break;
                    }
                }
                return Ok(Some(ExitStatus::from_raw(status.as_raw())));
            }
            self.unreported_stop =
                status.stopping_signal().filter(|_| self.stop_origin != Some(StopOrigin::Front));
        }
        if let Some(number) = self.unreported_stop.take_if(|_| self.stop_origin.is_none())
            && !(matches!(number, libc::SIGTTIN | libc::SIGTTOU) && self.foreground_split_group())
        {
            self.stop_origin = Some(StopOrigin::Program);
            // The SIGCONT that ends this stop would discard the pending copy of its signal.
            self.take_group_signals()?;
            // The next `receive` notices if the front is gone.
            let _ = self.link.send(SentSignal { number, sender: std::process::id() });
        }
        Ok(None)
    }

    /// Passes on a SIGSTOP of the front, and continues a front whose program was continued under its own PID.
    fn check_front(&mut self) {
        if self.is_program_stopped || self.front_state() != Some('T') {
            return;
        }
        let _ = match self.stop_origin.get_or_insert(StopOrigin::Front) {
            StopOrigin::Front => signal::kill(self.program, libc::SIGSTOP),
            StopOrigin::Program => signal::kill(self.front, libc::SIGCONT),
        };
    }

    /// Sends the program a signal of the front, unless it has received it as a member of the group. That fails only if
    /// it has become another user, whom the sender could not have signalled either.
    fn pass_on(&mut self, sent: SentSignal) {
        let position = self.group_signals.iter().position(|own| *own == sent);
        let is_for_group = position.map(|position| self.group_signals.remove(position)).is_some();
        let ends_own_stop = self
            .stop_origin
            .take_if(|origin| *origin == StopOrigin::Front && sent.number == libc::SIGCONT)
            .is_some();
        if is_for_group
            && let Some((group, signal)) = self.split_group().zip(Signal::from_named_raw(sent.number))
        {
            let _ = kill_process_group(group, signal);
        } else if !is_for_group || ends_own_stop {
            let _ = signal::kill(self.program, sent.number);
            // The group has received these later, so the program must get them again.
            self.group_signals.retain(|later| !later.undoes(sent));
        }
    }

    /// Returns the group that the program has created, as timeout(1) does, if it would have led the front's group anyway.
    fn split_group(&self) -> Option<Pid> {
        // The leader of a group can be outside this PID namespace, which the type of `getpgid` cannot express.
        let is_leader = |pid: LocalPid| stat_field(pid, GROUP_FIELD) == Some(pid.get());
        Pid::from_raw(self.program.get().cast_signed())
            .filter(|_| is_leader(self.program) && is_leader(self.front))
    }

    /// Puts such a group into the foreground if the front is there. Returns whether it has done so.
    fn foreground_split_group(&self) -> bool {
        let Some(group) = self.split_group().filter(|_| !self.is_in_pipeline) else { return false };
        File::open("/dev/tty").is_ok_and(|tty| {
            crate::terminal::is_in_foreground(&tty) == Some(true) && tcsetpgrp(&tty, group).is_ok()
        }) && kill_process_group(group, Signal::CONT).is_ok()
    }

    /// Returns the letter with which ps(1) shows the front's state.
    fn front_state(&self) -> Option<char> {
        stat_field(self.front, STATE_FIELD)
    }
}

fn stat_field<T: FromStr>(pid: LocalPid, number: usize) -> Option<T> {
    procfs::parse_stat_field(&procfs::stat(pid)?, number)
}

/// Fields of `/proc/PID/stat`, see proc_pid_stat(5).
const STATE_FIELD: usize = 3;
const GROUP_FIELD: usize = 5;

/// The interval at which the front's state is read. The kernel reports its stops only to its parent.
const CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };
