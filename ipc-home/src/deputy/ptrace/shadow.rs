//! One shadow thread: its ptrace state, and the calls that it runs, one at a time. No method waits for a call to end.

use std::time::Instant;

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::{Registers, ResumeMode, SignalQueue, pending_signals};
use machine::sys::signal::in_set;
use machine::sys::wait::Event;
use machine::sys::{Errno, procvm};
use migration::leave::deputize::{map_slot, map_thread_page};
use migration::process::remote::Injector;
use migration::process::tracee::{Running, Stopped, TraceError};

use super::access::Access;
use super::anchor::is_anchor_home_shared;
use super::writes::PendingWrite;
use super::{DeputyMemory, Tracer};
use crate::deputy::TraceResult;
use crate::deputy::calls::work::{AuthorizedCall, Call, Substitute};
use crate::deputy::home_shared::HomeSharedRanges;
use crate::protocol::CallAttempt;

/// The state of a shadow thread.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost every forwarded call an allocation")]
pub(super) enum ShadowState {
    /// In a ptrace stop at homing's injected code, ready for work.
    Parked(Stopped),
    /// Sleeping in pause(2), where it can receive signals.
    Idle(Running),
    /// Executing a call.
    InCall(Running, Call),
    /// Executing a remote access.
    InAccess(Running, Box<Access>),
    /// Writing a batch that the guest has accepted.
    InWrite(Running, PendingWrite),
    /// Executing exit(2). If a ptrace stop that was requested earlier arrives, the thread must be resumed.
    Exiting,
    /// Dead, dying or unresponsive. Its next event is reported separately.
    Lost,
}

/// A thread of a deputy, which executes the system calls of one body thread under ptrace.
#[derive(Debug)]
pub(crate) struct Shadow {
    pub(super) tracer: Tracer,
    pub(crate) tid: LocalPid,
    pub(super) state: ShadowState,
    /// Index of the thread's call buffer in the reserved region. The buffer is mapped on first use.
    pub(super) slot: u32,
    pub(super) is_slot_mapped: bool,
    /// Address of the thread's page in the reserved region, once it is mapped.
    thread_page: Option<u64>,
    /// The translation that the thread's page holds.
    pub(super) loaded_code: Vec<u8>,
    /// The body thread's signal mask.
    pub(crate) signal_mask: u64,
    /// Cached registers that no call changes, such as the segment registers. Reading them only once saves a
    /// ptrace call for each forwarded call.
    cached_registers: Option<Registers>,
    /// Whether the kernel's `restart_block` for the call that a migration or recall interrupted is still valid, because
    /// the thread has made no call since.
    pub(super) has_restart_block: bool,
    /// The body was killed by a signal, and the deputy is being killed by the same one.
    pub(super) is_dying: bool,
    /// The idle thread has been interrupted because it has work.
    pub(super) is_wake_requested: bool,
    /// The thread has been interrupted in order to abort its call.
    pub(super) is_aborting_call: bool,
    pub(super) parked_at: Instant,
    /// The descriptors that [pin](super::pins) the paths of the current call.
    pub(crate) pins: Vec<i32>,
    /// When the last call was restarted because of another thread's pins.
    pub(super) awaits_pins_since: Option<Instant>,
}

impl Shadow {
    pub(super) fn new(tracer: Tracer, tid: LocalPid, slot: u32, mask: u64, state: ShadowState) -> Shadow {
        Shadow {
            tracer,
            tid,
            state,
            slot,
            is_slot_mapped: true,
            thread_page: None,
            loaded_code: Vec::new(),
            signal_mask: mask,
            cached_registers: None,
            has_restart_block: false,
            is_dying: false,
            is_wake_requested: false,
            is_aborting_call: false,
            parked_at: Instant::now(),
            pins: Vec::new(),
            awaits_pins_since: None,
        }
    }

    /// Takes over a thread of the program that was frozen for its migration.
    pub(crate) fn from_frozen(tracer: Tracer, task: Stopped, slot: u32, mask: u64) -> Shadow {
        let shadow = Shadow::new(tracer, task.tid(), slot, mask, ShadowState::Parked(task));
        Shadow { has_restart_block: true, ..shadow }
    }

    /// Returns the thread's state or current system call, for logs. It omits the call's data, which must not be logged.
    pub(crate) fn state_name(&self) -> &'static str {
        match &self.state {
            ShadowState::Parked(_) => "parked",
            ShadowState::Idle(_) => "idle",
            ShadowState::InCall(_, call) => crate::syscall::name(call.nr),
            ShadowState::InAccess(..) => "remote access",
            ShadowState::InWrite(..) => "batch of writes",
            ShadowState::Exiting => "exiting",
            ShadowState::Lost => "lost",
        }
    }

    pub(crate) fn is_parked(&self) -> bool {
        matches!(self.state, ShadowState::Parked(_))
    }

    pub(crate) fn is_without_work(&self) -> bool {
        matches!(self.state, ShadowState::Parked(_) | ShadowState::Idle(_))
    }

    pub(crate) fn is_exiting(&self) -> bool {
        matches!(self.state, ShadowState::Exiting)
    }

    /// Returns the sequence number of the remote access that has started and not yet ended.
    pub(crate) fn current_access(&self) -> Option<u64> {
        match &self.state {
            ShadowState::InAccess(_, access) => Some(access.seq),
            _ => None,
        }
    }

    /// Moves the state out for a transition, and leaves [`ShadowState::Lost`] until the caller stores the next one.
    pub(super) fn take_state(&mut self) -> ShadowState {
        std::mem::replace(&mut self.state, ShadowState::Lost)
    }

    /// Takes the ptrace handle out of [`ShadowState::Parked`], and leaves [`ShadowState::Lost`] until the caller stores
    /// the next state. Fails in any other state.
    pub(crate) fn take_parked(&mut self) -> TraceResult<Stopped> {
        match self.take_state() {
            ShadowState::Parked(task) => Ok(task),
            _ => Err(TraceError::Died(self.tid)),
        }
    }

    /// Parks a thread that has run the program's own code.
    pub(crate) fn take_back(&mut self, task: Stopped) -> TraceResult {
        task.set_signal_mask(self.signal_mask)?;
        (self.has_restart_block, self.state) = (false, self.park(task));
        Ok(())
    }

    /// Returns the state of a thread that stays in its ptrace stop, ready for work.
    pub(super) fn park(&mut self, task: Stopped) -> ShadowState {
        self.parked_at = Instant::now();
        // A requested stop may still arrive during the thread's next work, where it is ignored. Keeping the flag set
        // would prevent the thread from ever being interrupted again.
        self.is_wake_requested = false;
        ShadowState::Parked(task)
    }

    /// Interrupts a thread of `pid` that is idle or in a call, and waits for its next stop. Returns the thread, its call and the
    /// event, or `None` in any other state. A thread that does not stop in time keeps its state.
    pub(super) fn stop_if_running(
        &mut self,
        pid: LocalPid,
    ) -> TraceResult<Option<(Stopped, Option<Call>, Event)>> {
        let (ShadowState::Idle(task) | ShadowState::InCall(task, _)) = &self.state else { return Ok(None) };
        let denial = self.current_call().map(|_| self.tracer.open_denials.start(&[pid]));
        let stopped = self.tracer.interrupt_and_wait(task);
        drop(denial);
        if matches!(stopped, Err(TraceError::Died(_))) {
            self.state = ShadowState::Lost;
        }
        let event = stopped?;
        let call = if let ShadowState::InCall(_, call) = self.take_state() { Some(call) } else { None };
        Ok(Some((Running::attached(self.tid).stopped(), call, event)))
    }

    /// Gives a parked thread the signal mask of its body thread.
    pub(crate) fn set_signal_mask(&mut self, mask: u64) -> TraceResult {
        let task = self.take_parked()?;
        task.set_signal_mask(mask)?;
        (self.signal_mask, self.state) = (mask, ShadowState::Parked(task));
        Ok(())
    }

    /// Makes a parked thread block SIGTRAP if its body thread does. The trap after each call unblocks it.
    pub(crate) fn block_sigtrap_again(&mut self) -> TraceResult {
        if in_set(self.signal_mask, libc::SIGTRAP) { self.set_signal_mask(self.signal_mask) } else { Ok(()) }
    }

    /// Makes a parked thread execute system call `nr` on behalf of `call`.
    pub(crate) fn run_syscall(&mut self, nr: i64, args: [u64; 6], call: Call) -> TraceResult {
        let task = self.take_parked()?;
        self.resume_into_call(task, nr, args, call)
    }

    fn resume_into_call(&mut self, task: Stopped, nr: i64, args: [u64; 6], call: Call) -> TraceResult {
        self.has_restart_block = false;
        let base = self.base_registers(&task)?;
        task.set_registers(&self.tracer.syscall_registers(&base, nr, args))?;
        self.state = ShadowState::InCall(task.resume(ResumeMode::Cont, 0)?, call);
        Ok(())
    }

    /// Returns values for the registers that no work changes.
    pub(super) fn base_registers(&mut self, task: &Stopped) -> TraceResult<Registers> {
        match self.cached_registers {
            Some(base) => Ok(base),
            None => Ok(*self.cached_registers.insert(task.registers()?)),
        }
    }

    /// Injects calls that do not block into a parked thread, which is parked again afterwards.
    pub(super) fn inject<T>(
        &mut self,
        work: impl FnOnce(&mut Injector<'_>) -> TraceResult<T>,
    ) -> TraceResult<T> {
        let task = self.take_parked()?;
        let mask = task.signal_mask()?;
        let mut remote = self.tracer.syscall_injector(task)?;
        let result = work(&mut remote)?;
        let task = remote.into_thread()?;
        task.set_signal_mask(mask)?;
        self.state = ShadowState::Parked(task);
        Ok(result)
    }

    /// Like [`Shadow::inject`], for a thread that may be stopped by job control.
    pub(crate) fn inject_keeping_stop<T>(
        &mut self,
        is_job_stopped: bool,
        work: impl FnOnce(&mut Injector<'_>) -> TraceResult<T>,
    ) -> TraceResult<T> {
        let result = self.inject(work)?;
        if is_job_stopped {
            // The call has ended the group-stop, so make the kernel report it again. This fails only if the thread is dead.
            let _ = machine::sys::ptrace::interrupt(self.tid);
        }
        Ok(result)
    }

    /// Returns the address of a parked thread's page, which is mapped on first use, or `None` if that fails.
    pub(super) fn thread_page(&mut self) -> TraceResult<Option<u64>> {
        if self.thread_page.is_none() {
            let (region, slot) = (self.tracer.reserved_region, self.slot);
            self.thread_page = self.inject(|remote| map_thread_page(remote, region, slot))?;
        }
        Ok(self.thread_page)
    }

    pub(super) fn slot_address(&self) -> RemoteAddr {
        self.tracer.reserved_region.slot(self.slot)
    }

    /// Returns the address of the memory, [`SLOT_BYTES`](crate::syscall::marshal::SLOT_BYTES) long, that will hold the buffers of the next call.
    pub(crate) fn prepare_buffer(&mut self) -> TraceResult<RemoteAddr> {
        if !self.is_slot_mapped {
            let (region, slot) = (self.tracer.reserved_region, self.slot);
            self.inject(|remote| map_slot(remote, region, slot))?;
            self.is_slot_mapped = true;
        }
        Ok(self.slot_address())
    }

    /// Starts a call. Returns the number of the system call that runs, which differs for `restart_syscall`.
    pub(crate) fn start(
        &mut self,
        call: AuthorizedCall,
        memory: &mut DeputyMemory,
        home_shared: &HomeSharedRanges,
    ) -> TraceResult<i64> {
        let AuthorizedCall { seq, nr, attempt, deadline, mut placed, wanted_original_address, substitute } =
            call;
        let task = self.take_parked()?;
        procvm::write(self.tid, self.slot_address(), &placed.input)
            .map_err(|_| TraceError::Died(self.tid))?;
        let (task, anchor) = if is_anchor_home_shared(&placed, home_shared) {
            (task, None)
        } else {
            memory.place_restart_buffer(&self.tracer, task, &mut placed)?
        };
        let args = placed.args;
        let uses_restart_block = attempt == CallAttempt::RestartBlock
            && self.has_restart_block
            && anchor.is_some() == wanted_original_address;
        let executed = if uses_restart_block { libc::SYS_restart_syscall } else { i64::from(nr) };
        let call = Call::without_buffers(seq, nr, args[0]);
        let call = Call { placed: Some(placed), restart_buffer: anchor, attempt, deadline, ..call };
        let Substitute { nr, args } = substitute.unwrap_or(Substitute { nr: executed, args });
        self.resume_into_call(task, nr, args, call)?;
        Ok(executed)
    }

    /// Returns whether the program has a signal to receive before it learns the result of its current call.
    pub(crate) fn has_pending_signal(&self) -> bool {
        [SignalQueue::Process, SignalQueue::Thread].into_iter().any(|queue| {
            let Ok(pending) = pending_signals(self.tid, queue, PEEKED_SIGNALS_MAX) else { return true };
            pending.len() == PEEKED_SIGNALS_MAX
                || pending.iter().any(|info| !in_set(self.signal_mask, info.signo()))
        })
    }

    /// Receives the pending signals, and then ends `call`, which has already been executed.
    pub(crate) fn receive_signals(&mut self, call: Call) -> TraceResult {
        self.run_syscall(libc::SYS_getpid, [0; 6], call)
    }

    /// Returns the call that has started and not yet ended.
    pub(crate) fn current_call(&self) -> Option<&Call> {
        match &self.state {
            ShadowState::InCall(_, call) => Some(call),
            _ => None,
        }
    }

    /// Interrupts the current call, if any, as a signal would.
    pub(crate) fn abort(&mut self) {
        if let ShadowState::InCall(task, _) = &self.state {
            self.is_aborting_call = task.interrupt().is_ok();
        }
    }

    /// Returns whether the current call is already being interrupted.
    pub(crate) fn is_aborting(&self) -> bool {
        self.is_aborting_call
    }

    /// Copies output of a call that has just ended, from `offset` in its buffers.
    pub(crate) fn read_output(&self, call: &Call, offset: u32, output: &mut [u8]) -> Result<(), Errno> {
        let anchored = call.restart_buffer.and_then(|anchor| anchor.program_address(offset, output.len()));
        procvm::read(self.tid, anchored.unwrap_or(self.slot_address() + u64::from(offset)), output)
    }

    /// Ranks threads for stopping, lowest first. A thread in a call is interrupted only if there is no other.
    pub(crate) fn stop_cost(&self) -> Option<u8> {
        match self.state {
            ShadowState::Parked(_) => Some(0),
            ShadowState::Idle(_) | ShadowState::InAccess(..) => Some(1),
            ShadowState::InCall(..) | ShadowState::InWrite(..) => Some(2),
            ShadowState::Exiting | ShadowState::Lost => None,
        }
    }

    /// Makes a parked thread repeat a call that its body has completed, and ignores the result.
    pub(crate) fn mirror_call(&mut self, is_job_stopped: bool, nr: i64, args: [u64; 2]) -> TraceResult {
        self.inject_keeping_stop(is_job_stopped, |injector| injector.call(nr, args)).map(drop)
    }

    /// Returns an address that injected calls may overwrite.
    pub(crate) fn scratch_address(&self) -> u64 {
        self.tracer.reserved_region.scratch_address()
    }
}

/// Number of pending signals that are inspected. Any further one is assumed not to be blocked.
const PEEKED_SIGNALS_MAX: usize = 4;
