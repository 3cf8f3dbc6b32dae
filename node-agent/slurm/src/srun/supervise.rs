//! The supervisor of a step: a child of `srun` that is the parent of the ranks and the subreaper of all their processes.
//!
//! It kills what is left when the ranks have exited, and everything when `srun` has died. `srun` only passes signals on, so
//! that it can be killed in any way.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use jobs::tree::SIGTERM_GRACE_PERIOD;
use machine::exit::{Failure, OrFail};
use machine::sys::wait::{Event, ReapedChild};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use super::ledger::Entry;
use super::options::Step;
use super::ranks::Ranks;
use super::{KILLED_STATUS, fail_job, pmi, tree, variable};
use crate::{clock, print_message};

/// A step whose ranks have started.
struct Supervisor<'a> {
    step: &'a Step,
    entry: &'a mut Entry,
    /// The PID of each rank that has not exited.
    running: Vec<Option<u32>>,
    connections: Vec<Option<UnixStream>>,
    pmi: pmi::Server,
    status: u8,
    /// The time for which the step has run, without suspensions.
    run_time: Duration,
    /// When the first rank has exited, on that clock.
    first_exit: Option<Duration>,
    /// When the processes are killed, once they have been asked to terminate.
    kill_at: Option<Duration>,
    /// Whether the whole job has got SIGTERM, so that a wrapper's child may be saving its work.
    is_job_terminated: bool,
    /// When the unfinished lines are written, because the whole job is about to be killed.
    flush_at: Option<Duration>,
    /// Whether `srun` has received a signal that kills the step, or has died.
    is_aborted: bool,
}

/// Runs a step, and returns its status. Each byte from `launcher` is a signal for the ranks. The caller has blocked the
/// [handled signals](handled_signals).
pub(super) fn run(step: &Step, entry: &mut Entry, launcher: &PipeReader) -> Result<u8, Failure> {
    let prepare = || -> io::Result<_> {
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
        Ok((SignalFd::with_flags(&handled_signals(), flags)?, io::pipe()?, io::pipe()?))
    };
    let (signals, (step_end, step_runs), (relay_end, relay_runs)) =
        prepare().or_fail("cannot supervise the step").map_err(fail_job)?;
    let Ranks { pids, connections, relay, .. } =
        Ranks::start(step, entry.number).inspect_err(|_| tree::kill_all(drop))?;
    let relay = std::thread::spawn(move || {
        let _closed_at_the_end = relay_runs;
        relay.run(&step_end)
    });
    let mut supervisor = Supervisor {
        step,
        pmi: pmi::Server::new(pids.len(), format!("{}.{}", variable("SLURM_JOB_ID"), entry.number)),
        entry,
        running: pids.into_iter().map(Some).collect(),
        connections: connections.into_iter().map(Some).collect(),
        status: 0,
        run_time: Duration::ZERO,
        first_exit: None,
        kill_at: None,
        is_job_terminated: false,
        flush_at: None,
        is_aborted: false,
    };
    let waited = supervisor.wait(&signals, launcher, &step_runs);
    tree::kill_all(|child| supervisor.on_exit(&child));
    drop(step_runs);
    waited.or_fail("cannot supervise the step")?;
    if !supervisor.wait_for_output(&relay_end, launcher).or_fail("cannot supervise the step")? {
        return Ok(KILLED_STATUS);
    }
    relay.join().unwrap_or(Ok(())).or_fail("cannot write the output")?;
    Ok(supervisor.status)
}

impl Supervisor<'_> {
    /// Returns when the remaining processes are to be killed.
    fn wait(
        &mut self,
        signals: &SignalFd,
        mut launcher: &PipeReader,
        mut relay: &PipeWriter,
    ) -> io::Result<()> {
        loop {
            // This comes first, so that a child which exits after the reaping leaves a signal.
            while let Some(received) = signals.read_signal()? {
                if received.ssi_signo.cast_signed() == libc::SIGTERM {
                    self.is_job_terminated = true;
                    self.flush_at
                        .get_or_insert(self.run_time + SIGTERM_GRACE_PERIOD.saturating_sub(FLUSH_TIME));
                }
            }
            if self.flush_at.take_if(|at| *at <= self.run_time).is_some() {
                // The relay may have finished.
                let _ = relay.write_all(&[0]);
            }
            let has_children = tree::reap(|child| self.on_exit(&child));
            let has_ranks = self.running.iter().any(Option::is_some);
            // A signal for the whole job can reach a rank before this process.
            if !has_ranks && (self.is_job_terminated || self.status == TERMINATED_STATUS) {
                self.kill_at.get_or_insert(self.run_time + SIGTERM_GRACE_PERIOD);
            }
            if !has_children || self.kill_at.map_or(!has_ranks, |at| at <= self.run_time) {
                return Ok(());
            }
            self.check_limits();
            if self.poll(signals, launcher)? {
                let mut number = [0];
                if launcher.read(&mut number)? == 0 {
                    self.is_aborted = true;
                    return Ok(());
                }
                self.pass_on(Signal::try_from(i32::from(number[0]))?);
            }
        }
    }

    /// Returns whether the relay has finished. A reader that has stalled does not keep an aborted step.
    fn wait_for_output(&mut self, relay_end: &PipeReader, mut launcher: &PipeReader) -> io::Result<bool> {
        while !self.is_aborted {
            let mut fds = [relay_end, launcher].map(|pipe| PollFd::new(pipe, PollFlags::IN));
            retry_on_intr(|| poll(&mut fds, None))?;
            if !fds[0].revents().is_empty() {
                return Ok(true);
            }
            let mut number = [0];
            self.is_aborted = launcher.read(&mut number)? == 0
                || Signal::try_from(i32::from(number[0]))
                    .is_ok_and(|signal| signal == Signal::SIGINT || ABORTING.contains(&signal));
        }
        let timeout = FLUSH_TIME.try_into().unwrap_or_default();
        Ok(retry_on_intr(|| poll(&mut [PollFd::new(relay_end, PollFlags::IN)], Some(&timeout)))? > 0)
    }

    /// Waits for any event, and serves PMI. Returns whether the launcher has something to read.
    fn poll(&mut self, signals: &SignalFd, launcher: &PipeReader) -> io::Result<bool> {
        let has_limit = self.step.job.spec.time_limit_ms.is_some()
            || self.kill_at.or(self.flush_at).is_some()
            || self.step.wait_limit.and(self.first_exit).is_some();
        let mut fds = vec![PollFd::new(launcher, PollFlags::IN), PollFd::new(signals, PollFlags::IN)];
        fds.extend(
            self.connections.iter().flatten().map(|connection| PollFd::new(connection, PollFlags::IN)),
        );
        let (began, timeout) = (Instant::now(), has_limit.then(|| TICK.try_into().unwrap_or_default()));
        retry_on_intr(|| poll(&mut fds, timeout.as_ref()))?;
        // A wait that takes much longer than its timeout has met a suspension.
        self.run_time += began.elapsed().min(2 * TICK);
        let ready: Vec<bool> = fds.iter().map(|fd| !fd.revents().is_empty()).collect();
        let open = self
            .connections
            .iter()
            .enumerate()
            .filter(|(_, connection)| connection.is_some())
            .map(|(rank, _)| rank);
        let readable: Vec<usize> =
            open.zip(&ready[2..]).filter(|(_, is_ready)| **is_ready).map(|(rank, _)| rank).collect();
        readable.into_iter().for_each(|rank| self.serve(rank));
        Ok(ready[0])
    }

    fn serve(&mut self, rank: usize) {
        let Some(Some(connection)) = self.connections.get_mut(rank) else { return };
        let mut buffer = [0; 4096];
        match connection.read(&mut buffer) {
            Ok(count @ 1..) => self.pmi.on_input(rank, &buffer[..count]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            _ => self.connections[rank] = None,
        }
        for (rank, reply) in std::mem::take(&mut self.pmi.replies) {
            // A rank reads each reply before its next request, so there is room unless it has gone.
            self.connections[rank].take_if(|connection| connection.write_all(&reply).is_err());
        }
    }

    fn on_exit(&mut self, child: &ReapedChild) {
        let record = &mut self.entry.record;
        record.cpu_ms += child.cpu_us / 1000;
        record.peak_kib = record.peak_kib.max(child.peak_rss_kib);
        let Some(rank) = self.running.iter().position(|pid| *pid == Some(child.pid.get())) else { return };
        let (status, how) = match child.event {
            Event::Exited(code) => {
                record.code = record.code.max(code.unsigned_abs().into());
                (code, format!("Exited with exit code {code}"))
            }
            Event::Killed(signal) => {
                record.signal = record.signal.max(signal.unsigned_abs().into());
                (128 + signal, format!("Ended by signal {signal}"))
            }
            _ => return,
        };
        // The reader of the errors may have stalled.
        if status != 0 && !self.is_aborted {
            report(&format!("{}: task {rank}: {how}", variable("SLURMD_NODENAME")));
        }
        self.status = self.status.max(u8::try_from(status).unwrap_or(u8::MAX));
        self.running[rank] = None;
        self.first_exit.get_or_insert(self.run_time);
        // It may have sent a last request.
        self.serve(rank);
        self.pmi.on_exit(rank);
    }

    /// Terminates the step if it must end before its ranks have.
    fn check_limits(&mut self) {
        let Supervisor { step, run_time, .. } = *self;
        let is_over_time =
            step.job.spec.time_limit_ms.is_some_and(|limit| run_time >= Duration::from_millis(limit));
        let has_waited =
            self.first_exit.zip(step.wait_limit).is_some_and(|(first, limit)| run_time >= first + limit);
        let (why, status) = match (self.pmi.abort_code, self.pmi.missing_rank()) {
            _ if self.kill_at.is_some()
                || self.is_job_terminated
                || self.running.iter().all(Option::is_none) =>
            {
                return;
            }
            _ if is_over_time => (" DUE TO TIME LIMIT".to_owned(), TERMINATED_STATUS),
            _ if has_waited => (" BECAUSE OF --wait".to_owned(), KILLED_STATUS),
            _ if step.kills_on_failure && self.status > 0 => (String::new(), 0),
            (Some(code), _) => (" BECAUSE A TASK HAS ABORTED IT".to_owned(), code),
            (None, Some(rank)) => (format!(" BECAUSE TASK {rank} HAS LEFT THE MPI PROGRAM"), 1),
            (None, None) => return,
        };
        let [job, node] = ["SLURM_JOB_ID", "SLURMD_NODENAME"].map(variable);
        let now = clock::format(machine::clock::unix_ms());
        report(&format!("*** STEP {job}.{} ON {node} CANCELLED AT {now}{why} ***", self.entry.number));
        self.status = self.status.max(status);
        self.terminate(if status == KILLED_STATUS { Signal::SIGKILL } else { Signal::SIGTERM });
    }

    fn pass_on(&mut self, signal: Signal) {
        if ABORTING.contains(&signal) {
            self.is_aborted = true;
            return self.terminate(Signal::SIGKILL);
        }
        for pid in self.running.iter().flatten() {
            // The rank may have become another user.
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
    }

    fn terminate(&mut self, signal: Signal) {
        tree::signal_all(signal);
        tree::signal_all(Signal::SIGCONT);
        self.kill_at.get_or_insert(self.run_time + SIGTERM_GRACE_PERIOD);
    }
}

fn report(error: &str) {
    print_message("srun", &format!("error: {error}"));
}

/// Returns the signals that `srun` passes on, and SIGCHLD.
pub(super) fn handled_signals() -> SigSet {
    use Signal::{SIGALRM, SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGURG, SIGUSR1, SIGUSR2};
    [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGURG, SIGCHLD].into_iter().collect()
}

/// The signals with which `srun` kills its step, as in Slurm.
const ABORTING: [Signal; 3] = [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT];

/// How long the output of a step that is killed may take.
const FLUSH_TIME: Duration = Duration::from_secs(2);

const TERMINATED_STATUS: u8 = 143;

/// How often a step with a limit looks at its clock.
const TICK: Duration = Duration::from_millis(250);
