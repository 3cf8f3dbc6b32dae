//! Starts the copies of a step, passes signals on to them, and waits for all.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ChildStdin, Command, ExitStatus};
use std::thread;
use std::time::Instant;

use jobs::tree::SIGTERM_GRACE_PERIOD;
use machine::exit::{Failure, OrFail};
use machine::procfs;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::SignalFd;
use nix::unistd::{Pid, getpgrp};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use super::options::Step;
use super::shared_output::Copier;
use super::variable;
use crate::print_message;

/// Runs the commands, and returns the highest exit status.
pub(super) fn run(commands: Vec<Command>, copiers: Vec<Copier>, step: &Step) -> Result<u8, Failure> {
    let (step_end, step_runs) = std::io::pipe().or_fail("cannot create a pipe")?;
    let mut running = Vec::new();
    for (rank, mut command) in (0..).zip(commands) {
        match command.spawn() {
            Ok(child) => running.push((rank, child)),
            Err(error) => {
                signal_all(&running, Signal::SIGKILL);
                return Err(error).or_fail(format!("cannot start {}", step.program.display()));
            }
        }
    }
    // The children must not inherit this mask, and the threads must.
    let mask: SigSet = FORWARDED.into_iter().chain([Signal::SIGCHLD]).collect();
    let signals =
        mask.thread_block().and_then(|()| SignalFd::new(&mask)).or_fail("cannot receive signals")?;
    let inputs: Vec<ChildStdin> = running.iter_mut().filter_map(|(_, child)| child.stdin.take()).collect();
    if !inputs.is_empty() {
        thread::spawn(move || copy_input(inputs));
    }
    thread::scope(|scope| {
        let width = (step.ranks - 1).to_string().len();
        let mut copies: Vec<_> =
            copiers.into_iter().map(|copier| scope.spawn(|| copier.run(&step_end))).collect();
        for (rank, child) in &mut running {
            let label = format!("{rank:width$}: ");
            if let Some((stdout, stderr)) = child.stdout.take().zip(child.stderr.take()) {
                let same_label = label.clone();
                copies.push(scope.spawn(move || copy_lines(stdout, std::io::stdout(), &label)));
                copies.push(scope.spawn(move || copy_lines(stderr, std::io::stderr(), &same_label)));
            }
        }
        let status = wait_for_all(running, &signals, step.kills_on_failure)?;
        drop(step_runs);
        let failure = copies.into_iter().find_map(|copy| copy.join().ok()?.err());
        // After a closed pipe, a rank that has more to write reports that itself.
        failure
            .filter(|error| error.kind() != ErrorKind::BrokenPipe)
            .map_or(Ok(status), Err)
            .or_fail("cannot write the output")
    })
}

fn wait_for_all(
    mut running: Vec<(u32, Child)>,
    signals: &SignalFd,
    kills_on_failure: bool,
) -> Result<u8, Failure> {
    let (mut highest, mut kill_at) = (0, None);
    loop {
        running.retain_mut(|(rank, child)| {
            let code = match child.try_wait() {
                Ok(None) => return true,
                Ok(Some(status)) => report_end(*rank, status),
                Err(_) => 1,
            };
            highest = highest.max(code);
            false
        });
        if running.is_empty() {
            return Ok(highest);
        }
        if kills_on_failure && highest > 0 && kill_at.is_none() {
            signal_all(&running, Signal::SIGTERM);
            kill_at = Some(Instant::now() + SIGTERM_GRACE_PERIOD);
        }
        if kill_at.is_some_and(|deadline| !has_signal_before(signals, deadline)) {
            signal_all(&running, Signal::SIGKILL);
        }
        let Ok(Some(received)) = signals.read_signal() else { continue };
        let signal = Signal::try_from(received.ssi_signo.cast_signed()).or_fail("cannot receive signals")?;
        if signal != Signal::SIGCHLD && !is_for_whole_job(received.ssi_pid) {
            signal_all(&running, signal);
        }
    }
}

fn has_signal_before(signals: &SignalFd, deadline: Instant) -> bool {
    let timeout = deadline.saturating_duration_since(Instant::now()).try_into().unwrap_or_default();
    retry_on_intr(|| poll(&mut [PollFd::new(signals, PollFlags::IN)], Some(&timeout)))
        .is_ok_and(|ready| ready > 0)
}

/// Returns whether the sender is a terminal or homing itself, which signal the copies too.
fn is_for_whole_job(sender: u32) -> bool {
    let own_group = getpgrp().as_raw().cast_unsigned();
    sender == 0
        || procfs::process(sender).is_some_and(|process| process.uids[0] == 0 && process.pgid != own_group)
}

fn signal_all(running: &[(u32, Child)], signal: Signal) {
    for (_, child) in running {
        // The child may have become another user.
        let _ = kill(Pid::from_raw(child.id().cast_signed()), signal);
    }
}

/// Reports a copy that has failed, and returns its status as a shell would.
fn report_end(rank: u32, status: ExitStatus) -> u8 {
    let (code, how) = match (status.code(), status.signal().unwrap_or(0)) {
        (Some(0), _) => return 0,
        (Some(code), _) => (code, format!("Exited with exit code {code}")),
        (None, signal) => (128 + signal, format!("Ended by signal {signal}")),
    };
    print_message("srun", &format!("error: {}: task {rank}: {how}", variable("SLURMD_NODENAME")));
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// Copies standard input to each rank that still reads it.
fn copy_input(mut inputs: Vec<ChildStdin>) {
    let mut buffer = vec![0; INPUT_CHUNK_BYTES];
    while !inputs.is_empty()
        && let Ok(length @ 1..) = std::io::stdin().read(&mut buffer)
    {
        inputs.retain_mut(|input| input.write_all(&buffer[..length]).is_ok());
    }
}

/// Copies a stream with a label before each line, until either end is closed.
fn copy_lines(pipe: impl Read, mut output: impl Write, label: &str) -> std::io::Result<()> {
    let mut pipe = BufReader::new(pipe);
    loop {
        let mut line = label.as_bytes().to_vec();
        let is_read =
            pipe.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0);
        if !line.ends_with(b"\n") {
            line.push(b'\n');
        }
        if !is_read {
            return output.flush();
        }
        output.write_all(&line)?;
    }
}

const FORWARDED: [Signal; 8] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGURG,
];

const INPUT_CHUNK_BYTES: usize = 4096;
const LINE_BYTES_MAX: u64 = 1 << 20;
