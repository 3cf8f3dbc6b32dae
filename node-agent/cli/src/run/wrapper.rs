//! Runs a program and then an epilogue, while the caller sees the program's signals, stops and exit status.
//!
//! ```text
//! front            the process that the caller has started; it stops and ends as the program does
//! └── spacer       discards the signals for the front's children, which the monitor would take for the group's
//!     └── monitor  passes signals on, and runs the epilogue
//!         └── program
//! ```
//! All four are in the caller's process group, so the terminal treats the program as usual. A single parent could not
//! tell a signal for itself from one for the group, which the program has already received, nor pass on SIGSTOP. The
//! monitor can: it receives only the group's signals, and it sees the front stop.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use jobs::start::end_like;
use machine::pid::LocalPid;
use machine::sys::namespaces::{fork_child, wait_child};
use machine::sys::{signal, spawn};
use nix::sys::signal::{SigSet, SigmaskHow};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{self, WaitOptions, set_parent_process_death_signal};

use monitor::Monitor;

mod monitor;

/// Calls `program` in a new process, and `epilogue` with its exit code in its parent. Returns that code, or dies of the
/// program's signal.
pub(super) fn run(program: impl FnOnce() -> i32, epilogue: impl FnOnce(Option<i32>)) -> io::Result<u8> {
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    let ignores_sigchld = signal::set_default_action(libc::SIGCHLD);
    let restored_program = || {
        // These fail only for invalid arguments.
        let _ = set_parent_process_death_signal(Some(process::Signal::KILL));
        let _ = ignores_sigchld.then(signal::ignore_sigchld);
        let _ = mask.thread_set_mask();
        program()
    };
    let (front, (to_monitor, to_front)) = (LocalPid::own(), UnixStream::pair()?);
    let monitor = || {
        let _ = set_parent_process_death_signal(Some(process::Signal::KILL));
        match Monitor::start(front, to_front, restored_program).and_then(Monitor::wait) {
            Ok(status) => {
                epilogue(status.code());
                end_like(status).into()
            }
            Err(error) => report_failure(&error),
        }
    };
    let spacer = || {
        act_as_spacer(monitor).map_or_else(|error| report_failure(&error), |status| end_like(status).into())
    };
    let spacer = fork_child(spacer).map_err(io::Error::other)?;
    // The link fails when the monitor ends.
    let _ = act_as_front(&mut Link::new(to_monitor)?);
    Ok(end_like(wait_child(spacer).map_err(io::Error::other)?))
}

fn report_failure(error: &io::Error) -> i32 {
    let _ = writeln!(io::stderr(), "homing: cannot supervise the program: {error}");
    machine::exit::ExitCode::NotStarted as i32
}

/// Starts the monitor, and returns its status.
fn act_as_spacer(monitor: impl FnOnce() -> i32) -> io::Result<ExitStatus> {
    fork_child(monitor).map_err(io::Error::other)?;
    release_inherited_files(&[])?;
    let signals = SignalFd::new(&SigSet::all())?;
    loop {
        if let Some((_, status)) = process::wait(WaitOptions::NOHANG)? {
            return Ok(ExitStatus::from_raw(status.as_raw()));
        }
        signals.read_signal()?;
    }
}

/// Gives up all files but stderr and `kept`, so that a pipe closes when the program closes it.
fn release_inherited_files(kept: &[RawFd]) -> io::Result<()> {
    spawn::close_fds_except(&[&[0, 1, 2], kept].concat())?;
    let null = File::open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    Ok(rustix::stdio::dup2_stdout(&null)?)
}

fn act_as_front(link: &mut Link) -> io::Result<()> {
    // The monitor signals this process only to end a stop that it has requested.
    let mut monitor = None;
    loop {
        let message = link.wait(None)?;
        monitor = message.map(|stop| stop.sender).or(monitor);
        for sent in take_merged_signals(link)?.into_iter().filter(|sent| Some(sent.sender) != monitor) {
            link.send(sent)?;
        }
        if let Some(stop) = message {
            signal::raise_with_default_action(stop.number);
            link.send(SentSignal::RESUMED)?;
        }
    }
}

/// Returns the pending signals. A request to terminate stays pending for a moment and absorbs its repetition: timeout(1)
/// signals its child and then the group, which the kernel would merge in the program.
fn take_merged_signals(link: &mut Link) -> io::Result<Vec<SentSignal>> {
    let mut signals = link.take_signals()?;
    if !signals.iter().any(|sent| sent.asks_to_terminate()) {
        return Ok(signals);
    }
    let started = Instant::now();
    // The monitor would take a sleeping front for one that has reported all of its signals.
    while started.elapsed() < MERGE_TIME {
        std::thread::yield_now();
    }
    for sent in link.take_signals()? {
        if !(sent.asks_to_terminate() && signals.contains(&sent)) {
            signals.push(sent);
        }
    }
    Ok(signals)
}

const MERGE_TIME: Duration = Duration::from_millis(10);

/// A message on the link: a signal that the front has received, or one with which it must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SentSignal {
    number: i32,
    sender: u32,
}

impl SentSignal {
    /// The front's message that a stop which the monitor has requested is over.
    const RESUMED: SentSignal = SentSignal { number: 0, sender: 0 };

    /// Returns whether one of the two signals stops a process, and the other continues it.
    fn undoes(self, other: SentSignal) -> bool {
        let numbers = [self.number, other.number];
        numbers.contains(&libc::SIGCONT)
            && numbers.iter().any(|number| matches!(*number, libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU))
    }

    fn asks_to_terminate(self) -> bool {
        matches!(self.number, libc::SIGHUP | libc::SIGINT | libc::SIGQUIT | libc::SIGTERM)
    }
}

/// The inputs of the front or the monitor: its own signals, and the messages of the other.
struct Link {
    socket: UnixStream,
    signals: SignalFd,
}

impl Link {
    fn new(socket: UnixStream) -> io::Result<Link> {
        release_inherited_files(&[socket.as_raw_fd()])?;
        Ok(Link { socket, signals: SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_NONBLOCK)? })
    }

    /// Waits for a message, a signal or the timeout. Fails if the other process has ended.
    fn wait(&mut self, timeout: Option<&Timespec>) -> io::Result<Option<SentSignal>> {
        let mut fds = [PollFd::new(&self.socket, PollFlags::IN), PollFd::new(&self.signals, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut fds, timeout))?;
        if fds[0].revents().is_empty() {
            return Ok(None);
        }
        let mut words = [[0; 4]; 2];
        self.socket.read_exact(words.as_flattened_mut())?;
        Ok(Some(SentSignal { number: i32::from_ne_bytes(words[0]), sender: u32::from_ne_bytes(words[1]) }))
    }

    fn send(&mut self, message: SentSignal) -> io::Result<()> {
        self.socket.write_all([message.number.to_ne_bytes(), message.sender.to_ne_bytes()].as_flattened())
    }

    /// Returns the pending signals, except for the kernel's reports about children.
    fn take_signals(&mut self) -> io::Result<Vec<SentSignal>> {
        let mut signals = Vec::new();
        while let Some(info) = self.signals.read_signal()? {
            let number = info.ssi_signo.cast_signed();
            if number != libc::SIGCHLD || info.ssi_code <= 0 {
                signals.push(SentSignal { number, sender: info.ssi_pid });
            }
        }
        Ok(signals)
    }
}
