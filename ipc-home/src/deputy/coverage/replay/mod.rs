//! Runs a restored family under ptrace until it has repeated what it had appended to files since its recovery point.
//!
//! Those bytes stay, because any process may have seen the file grow: `stat` leaves no trace. So the family's writes are
//! [compared](outputs) with them and skipped. Until it has *caught up*, the family is in the past. It may therefore have no
//! effect, and must not use an [input](inputs) that can be a reaction to the bytes. A thread that would is *held*, since
//! the others may still catch up without it.
//!
//! This module drives the threads, and [`calls`] decides about their system calls.

mod calls;
mod inputs;
mod outputs;
mod reversible;
mod signals;
mod stall;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::time::Duration;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::{self, BASE_PTRACE_OPTIONS, EXIT_KILL, NO_CALL, Registers, ResumeMode};
use machine::sys::signal::in_set;
use machine::sys::wait::Event;
use migration::back::return_home::syscall_instruction;
use migration::process::call_site::{SYSCALL_OPCODE, restart_spurious_eintr};
use migration::process::tracee::{Running, Stopped, TraceError};
use syscalls::abi::low_u32;

use self::calls::{Call, Calls, Check, Verdict};
pub(super) use self::reversible::Reversible;
use self::signals::DeferredSignals;
use self::stall::Stall;
use super::undo_log::{Descriptor, UndoLog};
use crate::deputy::TraceResult;

/// The reason why a family cannot catch up with its appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum Divergence {
    #[error("it writes other bytes than it has written to a file or pipe since its recovery point")]
    OtherBytes,
    #[error("it needs an input that may have changed since it appended to a file ({0})")]
    ChangedInput(&'static str),
    #[error("it has an effect ({0}) before it has repeated its appends to a file")]
    Effect(&'static str),
    #[error("it does not repeat its appends to a file in time")]
    Stalled,
}

/// The processes of a recovered family, until they have caught up.
#[derive(Debug)]
pub struct Replay {
    calls: Calls,
    pids: BTreeSet<LocalPid>,
    threads: HashMap<LocalPid, Thread>,
    phase: Phase,
    /// Why the latest thread was held.
    held_for: Divergence,
    stall: Stall,
    signals: DeferredSignals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// All threads are being stopped for their release.
    CaughtUp,
    Failed(Divergence),
    /// Each thread that stops ends its process with this status.
    Exiting(i32),
}

#[derive(Debug)]
struct Thread {
    pid: LocalPid,
    state: State,
}

#[derive(Debug)]
enum State {
    Running(Running, AfterCall),
    /// The thread is outside any system call, and receives this signal when it is released, or none for 0.
    Held(Stopped, i32),
}

/// The step that follows a thread's system call.
#[derive(Debug)]
enum AfterCall {
    Nothing,
    Check(Call, Check),
    /// The call is skipped, and returns this.
    Return(i64),
    /// The call is skipped, and made again after the release.
    Hold(u64),
    /// The call is a `write` without this many bytes at its start.
    AddSkipped(u64),
}

impl Replay {
    /// Returns the replay of the appends in a log, if it has any. That of a rehearsal makes only `reversible` calls.
    pub(super) fn of_appends(log: &UndoLog, reversible: Option<Reversible>) -> io::Result<Option<Replay>> {
        let Some(since) = log.first_append.clone().filter(|_| log.has_appends()) else { return Ok(None) };
        let signals =
            reversible.as_ref().map(|parts| DeferredSignals::of_rehearsal(parts.guest_masks.clone()));
        let calls = Calls::new(log, since, reversible)?;
        Ok(Some(Replay {
            stall: Stall::new(calls.remaining_bytes()),
            signals: signals.unwrap_or_default(),
            calls,
            pids: BTreeSet::new(),
            threads: HashMap::new(),
            phase: Phase::Running,
            held_for: Divergence::Stalled,
        }))
    }

    /// Takes over the restored threads of a process.
    pub fn add_process(&mut self, pid: LocalPid, tasks: Vec<Stopped>) {
        self.pids.insert(pid);
        for task in tasks {
            let tid = task.tid();
            // The kernel restarts an interrupted call only after a stop on the path of signals.
            let task = task.set_options(BASE_PTRACE_OPTIONS | EXIT_KILL).and_then(|()| task.resume_to_stop());
            self.put(pid, tid, task.map(|task| State::Running(task, AfterCall::Nothing)));
        }
    }

    /// Iterates over the processes that have not exited.
    pub fn pids(&self) -> impl Iterator<Item = LocalPid> {
        self.pids.iter().copied()
    }

    /// Handles a wait status.
    pub fn on_wait_event(&mut self, tid: LocalPid, event: Event) {
        let Some(Thread { pid, state }) = self.threads.remove(&tid) else { return };
        if event.is_terminated() {
            // The kernel reports the leader's exit last.
            self.pids.remove(&tid);
            return;
        }
        let next = match state {
            State::Running(task, after) => self.on_stop(pid, task.stopped(), event, after),
            held @ State::Held(..) => Ok(held),
        };
        self.put(pid, tid, next);
        if self.phase == Phase::Running && self.calls.remaining_bytes() == 0 {
            self.stop_threads(Phase::CaughtUp);
        }
    }

    /// Returns whether [`Replay::poll`] has an outcome.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Failed(_)) || self.is_stopped()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.threads.values().all(Thread::is_held)
    }

    pub(super) fn contains(&self, tid: LocalPid) -> bool {
        self.threads.contains_key(&tid)
    }

    /// Iterates over the descriptors that the family has opened, even if it has closed them again.
    pub(super) fn opened(&self) -> impl Iterator<Item = Descriptor> {
        self.calls.opened.iter().copied()
    }

    /// Ends the replay, and brings all threads to a [stop](Replay::is_stopped).
    pub(super) fn fail(&mut self, divergence: Divergence) {
        self.stop_threads(Phase::Failed(divergence));
    }

    /// Returns whether the family can be [released](Replay::release). Call it a few times a second. `age` is the time that the
    /// family took for the same work at its guest, at most.
    ///
    /// # Errors
    /// Returns why the family will not catch up.
    pub fn poll(&mut self, age: Duration) -> Result<bool, Divergence> {
        let tids: Vec<_> = self.threads.keys().copied().collect();
        let is_held = self.threads.values().any(Thread::is_held);
        let stalled_for = self.stall.update(self.calls.remaining_bytes(), &tids, is_held);
        match self.phase {
            Phase::Failed(divergence) => Err(divergence),
            // A signal has killed it, as it would have without the loss.
            _ if self.threads.is_empty() => Ok(true),
            Phase::CaughtUp if self.pids().any(|pid| self.calls.inputs.maps_changed_file(pid)) => {
                Err(Divergence::ChangedInput("a mapped file"))
            }
            Phase::CaughtUp => Ok(self.has_ended()),
            _ if self.has_ended() || stalled_for > 2 * age + STALL_MARGIN => Err(self.held_for),
            _ => Ok(false),
        }
    }

    /// Lets a family that has caught up run natively.
    pub fn release(&mut self) {
        let held = self.threads.drain().filter_map(|(_, thread)| match thread.state {
            State::Held(task, signal) => Some((task, signal)),
            State::Running(..) => None,
        });
        // A thread that another one kills cannot be detached, and must not get a SIGKILL when this process exits.
        let held: Vec<_> = held.filter(|(task, _)| task.set_options(BASE_PTRACE_OPTIONS).is_ok()).collect();
        for (task, signal) in held {
            // This fails only for a thread that has died.
            let _ = self.reveal_signal_mask(&task).and_then(|()| task.detach(signal));
        }
    }

    /// Makes every process exit with `status`.
    pub fn exit_all(&mut self, status: i32) {
        self.stop_threads(Phase::Exiting(status));
        for (tid, Thread { pid, state }) in std::mem::take(&mut self.threads) {
            let next = match state {
                State::Held(task, _) => exit(task, status),
                running => Ok(running),
            };
            self.put(pid, tid, next);
        }
    }

    /// Stores a thread's next state. After an error it is dying, or it stays stopped and so stalls the replay.
    fn put(&mut self, pid: LocalPid, tid: LocalPid, next: TraceResult<State>) {
        let state = next.unwrap_or_else(|_| State::Running(Running::attached(tid), AfterCall::Nothing));
        self.threads.insert(tid, Thread { pid, state });
    }

    fn stop_threads(&mut self, phase: Phase) {
        self.phase = phase;
        for thread in self.threads.values() {
            if let State::Running(task, _) = &thread.state {
                // The exit of a thread that has died is reported anyway.
                let _ = task.interrupt();
            }
        }
    }

    /// Gives a thread the program's own mask.
    pub(super) fn reveal_signal_mask(&mut self, task: &Stopped) -> TraceResult {
        self.signals.reveal(task)
    }

    fn on_stop(
        &mut self,
        pid: LocalPid,
        task: Stopped,
        event: Event,
        after: AfterCall,
    ) -> TraceResult<State> {
        let tid = task.tid();
        match event {
            Event::Syscall => match ptrace::syscall_entry(tid).map_err(|_| TraceError::Died(tid))? {
                Some(entry) => {
                    // The upper half of the number can hold a deadline.
                    let nr = if entry.is_x86_64 { low_u32(entry.nr) } else { u32::MAX };
                    self.on_entry(task, Call { pid, tid, nr, args: entry.args })
                }
                None => self.on_return(task, after),
            },
            Event::Signal(number) => {
                let is_caught = procfs::signals(tid).is_ok_and(|sets| in_set(sets.caught, number));
                if is_caught && !task.signal_info()?.is_fault() {
                    self.held_for = Divergence::ChangedInput(super::RECEIVED_SIGNAL);
                    return self.hold(task, number);
                }
                if is_caught && self.phase == Phase::Running {
                    // The handler's frame holds the mask.
                    self.reveal_signal_mask(&task)?;
                    return Ok(State::Running(task.resume(ResumeMode::Syscall, number)?, AfterCall::Nothing));
                }
                self.proceed(task, number)
            }
            // A stopped family catches up too, or a suspension would wait for it. The kernel stops it again at its release.
            Event::Stop(_) => self.proceed(task, 0),
            // Any other stop is within a call.
            _ => Ok(State::Running(task.resume(ResumeMode::Syscall, 0)?, after)),
        }
    }

    fn on_entry(&mut self, task: Stopped, call: Call) -> TraceResult<State> {
        let verdict = (self.phase == Phase::Running).then(|| self.calls.on_entry(&call));
        if matches!(
            call.nr.into(),
            libc::SYS_rt_sigprocmask | libc::SYS_rt_sigreturn | libc::SYS_rt_sigaction
        ) {
            self.reveal_signal_mask(&task)?;
        }
        let skip = || {
            let registers = task.registers()?;
            task.set_registers(&Registers { orig_rax: NO_CALL, ..registers }).map(|()| registers.orig_rax)
        };
        let after = match verdict {
            Some(Verdict::Run(check)) => AfterCall::Check(call, check),
            Some(Verdict::Return(result)) => skip().map(|_| AfterCall::Return(result))?,
            Some(Verdict::WriteRest(skipped)) => {
                let registers = task.registers()?;
                let (rsi, rdx) = (registers.rsi + skipped, registers.rdx - skipped);
                task.set_registers(&Registers { rsi, rdx, ..registers })?;
                AfterCall::AddSkipped(skipped)
            }
            Some(Verdict::Hold(divergence)) => {
                self.held_for = divergence;
                AfterCall::Hold(skip()?)
            }
            Some(Verdict::Fail(divergence)) => {
                self.phase = Phase::Failed(divergence);
                AfterCall::Hold(skip()?)
            }
            None => AfterCall::Hold(skip()?),
        };
        Ok(State::Running(task.resume(ResumeMode::Syscall, 0)?, after))
    }

    fn on_return(&mut self, task: Stopped, after: AfterCall) -> TraceResult<State> {
        let registers = task.registers()?;
        let result = registers.rax.cast_signed();
        match after {
            AfterCall::Nothing => {}
            // No handler has run, so only the tracing has caused this EINTR.
            AfterCall::Check(..) if restart_spurious_eintr(registers) != registers => {
                task.set_registers(&before_call(registers, registers.orig_rax))?;
            }
            AfterCall::Check(call, check) => {
                if let Err(divergence) = self.calls.on_return(&call, check, result) {
                    self.held_for = divergence;
                    return self.hold(task, 0);
                }
            }
            AfterCall::Return(result) => {
                task.set_registers(&Registers { rax: result.cast_unsigned(), ..registers })?;
            }
            AfterCall::Hold(nr) => {
                task.set_registers(&before_call(registers, nr))?;
                return self.hold(task, 0);
            }
            AfterCall::AddSkipped(skipped) => {
                let (rsi, rdx) = (registers.rsi - skipped, registers.rdx + skipped);
                let rax = skipped + result.max(0).cast_unsigned();
                task.set_registers(&Registers { rax, rsi, rdx, ..registers })?;
            }
        }
        self.proceed(task, 0)
    }

    fn proceed(&mut self, task: Stopped, signal: i32) -> TraceResult<State> {
        if self.phase != Phase::Running {
            return self.hold(task, signal);
        }
        self.signals.defer(&task)?;
        Ok(State::Running(task.resume(ResumeMode::Syscall, signal)?, AfterCall::Nothing))
    }

    fn hold(&self, task: Stopped, signal: i32) -> TraceResult<State> {
        match self.phase {
            Phase::Exiting(status) => exit(task, status),
            _ => Ok(State::Held(task, signal)),
        }
    }
}

impl Thread {
    fn is_held(&self) -> bool {
        matches!(self.state, State::Held(..))
    }
}

/// Returns the registers with which a thread that has returned from call `nr` makes it again.
fn before_call(registers: Registers, nr: u64) -> Registers {
    let rip = registers.rip.wrapping_sub(SYSCALL_OPCODE.len() as u64);
    Registers { rip, rax: nr, orig_rax: NO_CALL, ..registers }
}

/// Makes a thread that is outside any system call end its process.
fn exit(task: Stopped, status: i32) -> TraceResult<State> {
    let rip = syscall_instruction(task.tid(), &(0..0)).map_err(|_| TraceError::Died(task.tid()))?;
    let (rax, rdi) = (libc::SYS_exit_group.cast_unsigned(), status.cast_unsigned().into());
    task.set_signal_mask(u64::MAX)?;
    task.set_registers(&Registers { rip, rax, rdi, orig_rax: NO_CALL, ..task.registers()? })?;
    Ok(State::Running(task.resume(ResumeMode::Cont, 0)?, AfterCall::Nothing))
}

/// How much longer than twice the age of its point a family may wait without repeating a byte.
const STALL_MARGIN: Duration = Duration::from_secs(5);
