//! Runs the translation of a remote access in a shadow thread.
//!
//! The translation is followed by `int3`, like the `syscall` of a forwarded call. It never blocks and is not aborted:
//!
//! | stop | what happens |
//! |---|---|
//! | the `int3` | The result is sent. |
//! | a signal for the program | It is forwarded or left to the kernel, and the thread continues. |
//! | a fault | It is suppressed, and the instructions so far are the result. The program repeats it at home. |
//! | a job control stop | The instructions so far are the result, so that a migration need not wait for SIGCONT. |
//!
//! The thread takes the registers of the access. A return home overwrites all of them.

use std::os::unix::fs::FileExt;

use instructions::{CpuState, STATUS_FLAGS, Translation, VectorState};
use machine::sys::ptrace::{self, FAULT_SIGNALS, NO_CALL, Registers, ResumeMode, SigInfo};
use machine::sys::signal::in_set;
use machine::sys::wait::Event;
use migration::process::reserved_region::THREAD_CODE_OFFSET;
use migration::process::tracee::{Stopped, TraceError, kill_tracee};

use super::stops::StopContext;
use super::{DeputyMemory, Shadow, ShadowState};
use crate::deputy::TraceResult;
use crate::deputy::effects::Effects;
use crate::deputy::threads::Thread;
use crate::protocol::AccessOutcome;
use crate::register_layout::{FXSAVE_BYTES, general, vector_state, with_general, with_vector_state};

/// A remote access in progress.
#[derive(Debug)]
pub(super) struct Access {
    pub(super) seq: u64,
    translation: Translation,
    /// Address of the translation in the deputy.
    code_at: u64,
    /// The body thread's registers before the access.
    before: CpuState,
    /// Number of signals that have stopped the thread during this access.
    signal_stops: u32,
    /// Whether the thread has another signal mask than its body thread until the access ends.
    is_mask_changed: bool,
}

impl Access {
    /// Returns whether the thread has executed the `int3`.
    fn has_trapped(&self, registers: &Registers) -> bool {
        registers.rip == self.code_at + self.translation.code().len() as u64 + 1
    }

    /// Returns where the program continues if the run ends before the instruction at which the thread is stopped.
    fn partial_rip_offset(&self, registers: &Registers) -> Option<i64> {
        self.translation.fault_rip_offset(usize::try_from(registers.rip.checked_sub(self.code_at)?).ok()?)
    }

    fn executed(&self, task: &Stopped, registers: &Registers, rip_offset: i64) -> TraceResult<AccessOutcome> {
        Ok(AccessOutcome::Executed {
            rip_offset,
            state: Box::new(read_state(task, registers, &self.before)?),
        })
    }

    /// Sends the result of an access, and restores the thread's signal mask.
    fn answer(
        &self,
        effects: &mut Effects,
        thread: &mut Thread,
        task: &Stopped,
        outcome: AccessOutcome,
    ) -> TraceResult {
        thread.calls.reply_access(effects, self.seq, outcome);
        if self.is_mask_changed { task.set_signal_mask(thread.shadow.signal_mask) } else { Ok(()) }
    }
}

impl Shadow {
    /// Makes a parked thread run a translation. Returns false if the deputy has no memory for the code.
    pub(crate) fn run_access(
        &mut self,
        memory: &DeputyMemory,
        seq: u64,
        translation: Translation,
        before: CpuState,
    ) -> TraceResult<bool> {
        let Some(page) = self.thread_page()? else { return Ok(false) };
        let code_at = page + THREAD_CODE_OFFSET;
        if self.loaded_code != translation.code() {
            self.loaded_code.clear();
            if memory.proc_mem.write_all_at(&[translation.code(), &[INT3]].concat(), code_at).is_err() {
                return Ok(false);
            }
            self.loaded_code.extend(translation.code());
        }
        let task = self.take_parked()?;
        if let Some(vector) = &before.vector {
            load_vector_registers(&task, vector)?;
        }
        task.set_registers(&to_registers(&before, code_at, &self.base_registers(&task)?))?;
        // The trap unblocks SIGTRAP.
        let is_mask_changed = in_set(self.signal_mask, libc::SIGTRAP);
        let access = Access { seq, translation, code_at, before, signal_stops: 0, is_mask_changed };
        self.state = ShadowState::InAccess(task.resume(ResumeMode::Cont, 0)?, Box::new(access));
        Ok(true)
    }
}

impl Thread {
    /// Handles a stop of a thread that is in an access, and returns its next state.
    pub(super) fn on_access_stop(
        &mut self,
        cx: &mut StopContext<'_>,
        task: Stopped,
        mut access: Box<Access>,
        event: Event,
    ) -> TraceResult<ShadowState> {
        let mut delivered = 0;
        match event {
            Event::Exec => return Ok(self.on_exec(cx, task)),
            Event::Stop(libc::SIGTRAP) => self.signals.on_job_continued(cx.effects),
            Event::Stop(_) => {
                self.on_job_control_stop(cx);
                let registers = task.registers()?;
                // The kernel reports this stop ahead of a fault or trap, which must not stay pending.
                if let Some(rip_offset) = access.partial_rip_offset(&registers)
                    && !task.has_pending_signal(FAULT_SIGNALS)?
                {
                    let outcome = match rip_offset {
                        0 => AccessOutcome::Retry,
                        _ => access.executed(&task, &registers, rip_offset)?,
                    };
                    access.answer(cx.effects, self, &task, outcome)?;
                    self.shadow.tracer.prepare_syscall(&task, libc::SYS_pause, [0; 6])?;
                    return Ok(self.enter_group_stop(cx, task, None));
                }
            }
            Event::Signal(signal) => {
                let (registers, info) = (task.registers()?, task.signal_info()?);
                if signal == libc::SIGTRAP && access.has_trapped(&registers) {
                    return self.on_access_trap(cx, task, &access, (&registers, &info));
                }
                if signal != libc::SIGTRAP && info.is_fault() {
                    access.is_mask_changed = true;
                    return self.on_access_fault(cx, task, &access, (&registers, signal));
                }
                delivered = self.pass_on_signal(cx, &task, &info);
                access.signal_stops += 1;
                if access.signal_stops >= SIGNAL_STOPS_MAX || !self.signals.has_capacity() {
                    task.set_signal_mask(u64::MAX)?;
                    access.is_mask_changed = true;
                }
            }
            _ => {}
        }
        Ok(ShadowState::InAccess(task.resume(ResumeMode::Cont, delivered)?, access))
    }

    fn on_access_trap(
        &mut self,
        cx: &mut StopContext<'_>,
        task: Stopped,
        access: &Access,
        (registers, info): (&Registers, &SigInfo),
    ) -> TraceResult<ShadowState> {
        self.pass_on_trap(cx, &task, info);
        let rip_offset = access.translation.exit_rip_offset(registers.rsp).ok_or_else(|| derailed(self))?;
        access.answer(cx.effects, self, &task, access.executed(&task, registers, rip_offset)?)?;
        Ok(park_after_uninterruptible_work(self, task))
    }

    fn on_access_fault(
        &mut self,
        cx: &mut StopContext<'_>,
        task: Stopped,
        access: &Access,
        (registers, signal): (&Registers, i32),
    ) -> TraceResult<ShadowState> {
        let outcome = match access.partial_rip_offset(registers).ok_or_else(|| derailed(self))? {
            0 => AccessOutcome::NeedsHome,
            rip_offset => access.executed(&task, registers, rip_offset)?,
        };
        access.answer(cx.effects, self, &task, outcome)?;
        self.shadow.state = ShadowState::Parked(task);
        // A fault resets an ignored signal to its default action.
        let action = cx.processes.signal_action(self.pid, signal);
        if action.is_ignored()
            && let Some(process) = cx.processes.get(self.pid)
        {
            self.shadow.set_sigaction(&process.memory, signal, action)?;
        }
        let task = self.shadow.take_parked()?;
        Ok(park_after_uninterruptible_work(self, task))
    }
}

/// Parks a thread whose work does not wait for the end of a job control stop.
pub(super) fn park_after_uninterruptible_work(thread: &mut Thread, task: Stopped) -> ShadowState {
    if thread.signals.is_job_stopped() {
        // The thread has left the group-stop, so make the kernel report it again. This fails only if it has died.
        let _ = ptrace::interrupt(task.tid());
    }
    thread.shadow.park(task)
}

/// Kills a deputy whose thread has stopped outside its translation, because the effect of the access is unknown.
fn derailed(thread: &Thread) -> TraceError {
    let (pid, tid) = (thread.pid, thread.shadow.tid);
    tracing::error!(%pid, %tid, "a remote access stopped outside its code; killing the process");
    kill_tracee(pid);
    TraceError::Died(tid)
}

/// Returns the registers for running a translation at `rip`. The segments are those of `base`, and the guest chooses
/// none of the flags that control the CPU, such as TF, DF and AC.
fn to_registers(state: &CpuState, rip: u64, base: &Registers) -> Registers {
    let eflags = INITIAL_FLAGS | state.flags & STATUS_FLAGS;
    Registers { rip, eflags, rsp: 0, orig_rax: NO_CALL, ..with_general(*base, state.general) }
}

/// Returns the state with which the program continues, given its state `before` the access.
fn read_state(task: &Stopped, registers: &Registers, before: &CpuState) -> TraceResult<CpuState> {
    let general = general(&Registers { rsp: before.general[RSP_INDEX], ..*registers });
    let flags = before.flags & !STATUS_FLAGS | registers.eflags & STATUS_FLAGS;
    let vector = before.vector.is_some().then(|| task.fxstate()).transpose()?.as_ref().map(vector_state);
    Ok(CpuState { general, flags, vector })
}

/// Sets the SSE registers. No admitted instruction uses the x87 registers, which become zero.
fn load_vector_registers(task: &Stopped, vector: &VectorState) -> TraceResult {
    task.set_fxstate(&with_vector_state([0; FXSAVE_BYTES], vector))
}

/// The flags of a new process: IF, and the bit that is always set.
const INITIAL_FLAGS: u64 = 0x202;
const RSP_INDEX: usize = 4;

const INT3: u8 = 0xcc;

/// Maximum number of signals that are received during one access. Further ones stay pending, so that a flood cannot
/// keep it from ending.
const SIGNAL_STOPS_MAX: u32 = 64;
