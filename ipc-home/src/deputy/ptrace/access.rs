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

use std::os::unix::fs::FileExt;

use instructions::{CpuState, Translation};
use machine::sys::ptrace::{self, FAULT_SIGNALS, Registers, ResumeMode, SigInfo};
use machine::sys::signal::{self, in_set};
use machine::sys::wait::Event;
use migration::process::reserved_region::THREAD_CODE_OFFSET;
use migration::process::tracee::{Stopped, TraceError, kill_tracee};

use super::access_registers::{load_vector_registers, read_state, to_registers};
use super::{DeputyMemory, Shadow, ShadowState};
use crate::deputy::effects::Effects;
use crate::deputy::threads::Thread;
use crate::deputy::{Deputy, TraceResult};
use crate::protocol::AccessOutcome;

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

impl Deputy {
    /// Waits until a thread has ended its access or its batch of writes, if it is in one.
    ///
    /// # Errors
    /// Fails if the thread dies, or if it does not stop in time. In that case it keeps its state.
    pub(super) fn wait_for_uninterruptible_work(&mut self, thread: &mut Thread) -> TraceResult {
        while let ShadowState::InAccess(task, _) | ShadowState::InWrite(task, _) = &thread.shadow.state {
            let event = self.tracer.waiter.wait_event(task);
            if matches!(event, Err(TraceError::Died(_))) {
                thread.shadow.state = ShadowState::Lost;
            }
            let event = event?;
            thread.shadow.state = match thread.shadow.take_state() {
                ShadowState::InAccess(task, access) => {
                    self.on_access_stop(thread, task.stopped(), access, event)?
                }
                ShadowState::InWrite(task, write) => {
                    self.on_write_stop(thread, task.stopped(), write, event)?
                }
                other => other,
            };
        }
        Ok(())
    }

    /// Handles a stop of a thread that is in an access, and returns its next state.
    pub(super) fn on_access_stop(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        mut access: Box<Access>,
        event: Event,
    ) -> TraceResult<ShadowState> {
        let mut delivered = 0;
        match event {
            Event::Exec => return Ok(self.on_exec(thread, task)),
            Event::Stop(libc::SIGTRAP) => thread.signals.on_job_continued(&mut self.effects),
            Event::Stop(_) => {
                self.on_job_control_stop(thread);
                let registers = task.registers()?;
                // The kernel reports this stop ahead of a fault or trap, which must not stay pending.
                if let Some(rip_offset) = access.partial_rip_offset(&registers)
                    && !task.has_pending_signal(FAULT_SIGNALS)?
                {
                    let outcome = match rip_offset {
                        0 => AccessOutcome::Retry,
                        _ => access.executed(&task, &registers, rip_offset)?,
                    };
                    access.answer(&mut self.effects, thread, &task, outcome)?;
                    self.tracer.prepare_syscall(&task, libc::SYS_pause, [0; 6])?;
                    return Ok(self.enter_group_stop(thread, task, None));
                }
            }
            Event::Signal(signal) => {
                let (registers, info) = (task.registers()?, task.signal_info()?);
                if signal == libc::SIGTRAP && access.has_trapped(&registers) {
                    return self.on_access_trap(thread, task, &access, (&registers, &info));
                }
                if signal != libc::SIGTRAP && info.is_fault() {
                    access.is_mask_changed = true;
                    return self.on_access_fault(thread, task, &access, (&registers, signal));
                }
                delivered = self.pass_on_signal(thread, &task, &info);
                access.signal_stops += 1;
                if access.signal_stops >= SIGNAL_STOPS_MAX || !thread.signals.has_capacity() {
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
        thread: &mut Thread,
        task: Stopped,
        access: &Access,
        (registers, info): (&Registers, &SigInfo),
    ) -> TraceResult<ShadowState> {
        // The kernel merges the trap with a SIGTRAP that is pending for the thread.
        if self.pass_on_signal(thread, &task, info) != 0 {
            // This fails only if the thread has died.
            let _ = signal::tgkill(thread.pid, task.tid(), libc::SIGTRAP);
        }
        let rip_offset = access.translation.exit_rip_offset(registers.rsp).ok_or_else(|| derailed(thread))?;
        access.answer(&mut self.effects, thread, &task, access.executed(&task, registers, rip_offset)?)?;
        Ok(park_after_uninterruptible_work(thread, task))
    }

    fn on_access_fault(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        access: &Access,
        (registers, signal): (&Registers, i32),
    ) -> TraceResult<ShadowState> {
        let outcome = match access.partial_rip_offset(registers).ok_or_else(|| derailed(thread))? {
            0 => AccessOutcome::NeedsHome,
            rip_offset => access.executed(&task, registers, rip_offset)?,
        };
        access.answer(&mut self.effects, thread, &task, outcome)?;
        thread.shadow.state = ShadowState::Parked(task);
        // A fault resets an ignored signal to its default action.
        let action = self.signal_action(thread.pid, signal);
        if action.is_ignored()
            && let Some(process) = self.processes.get(&thread.pid)
        {
            thread.shadow.set_sigaction(&process.memory, signal, action)?;
        }
        let task = thread.shadow.take_parked()?;
        Ok(park_after_uninterruptible_work(thread, task))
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

const INT3: u8 = 0xcc;

/// Maximum number of signals that are received during one access. Further ones stay pending, so that a flood cannot
/// keep it from ending.
const SIGNAL_STOPS_MAX: u32 = 64;
