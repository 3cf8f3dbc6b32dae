//! Writes a batch of [write-behind](file_cache::WriteLogs) in a shadow thread.
//!
//! The program's calls have already returned, so neither a signal with a handler nor a job control stop ends the write.
//! A disk can take long, so the warden waits for it only when a migration or a loss needs the thread.

use file_cache::WriteBatch;
use machine::pid::LocalPid;
use machine::sys::ptrace::ResumeMode;
use machine::sys::wait::Event;
use machine::sys::{Errno, procvm, signal};
use migration::process::tracee::{Stopped, TraceError};

use super::access::park_after_uninterruptible_work;
use super::{Shadow, ShadowState};
use crate::deputy::threads::Thread;
use crate::deputy::{Deputy, TraceResult};

/// The part of a batch that has not been written yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingWrite {
    batch: WriteBatch,
    address: u64,
    bytes: u64,
    /// The size of the whole batch.
    batch_bytes: i64,
}

impl Shadow {
    /// Makes a parked thread write `data`, which must fit into its slot.
    pub(crate) fn start_write(&mut self, batch: WriteBatch, data: &[u8]) -> TraceResult {
        let slot = self.prepare_buffer()?;
        let task = self.take_parked()?;
        procvm::write(self.tid, slot, data).map_err(|_| TraceError::Died(self.tid))?;
        let bytes = data.len() as u64;
        let write = PendingWrite { batch, address: slot.get(), bytes, batch_bytes: bytes.cast_signed() };
        self.state = self.resume_into_write(task, write)?;
        Ok(())
    }

    fn resume_into_write(&mut self, task: Stopped, write: PendingWrite) -> TraceResult<ShadowState> {
        let args = [write.batch.fd.cast_unsigned().into(), write.address, write.bytes, 0, 0, 0];
        let base = self.base_registers(&task)?;
        task.set_registers(&self.tracer.syscall_registers(&base, libc::SYS_write, args))?;
        Ok(ShadowState::InWrite(task.resume(ResumeMode::Cont, 0)?, write))
    }
}

impl Deputy {
    /// Waits until a thread has written its current batch and all that follow it.
    pub(super) fn finish_queued_batches(&mut self, tid: LocalPid) -> TraceResult {
        while self
            .threads
            .get(tid)
            .is_some_and(|thread| matches!(thread.shadow.state, ShadowState::InWrite(..)))
            && let Some(mut thread) = self.threads.take(tid)
        {
            let finished = self.wait_for_uninterruptible_work(&mut thread);
            self.reinsert_thread(thread);
            finished?;
        }
        Ok(())
    }

    /// Handles a stop of a thread that is writing a batch, and returns its next state.
    pub(super) fn on_write_stop(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        write: PendingWrite,
        event: Event,
    ) -> TraceResult<ShadowState> {
        let mut delivered = 0;
        match event {
            Event::Exec => return Ok(self.on_exec(thread, task)),
            Event::Stop(_) => self.update_job_control(thread, event),
            Event::Signal(number) => {
                let (registers, info) = (task.registers()?, task.signal_info()?);
                delivered = self.pass_on_signal(thread, &task, &info);
                if number == libc::SIGTRAP && self.tracer.is_at_int3_after_call(&registers) {
                    // The kernel merges the trap with a SIGTRAP that is pending for the thread.
                    if delivered != 0 {
                        // This fails only if the thread has died.
                        let _ = signal::tgkill(thread.pid, task.tid(), libc::SIGTRAP);
                    }
                    return self.on_write_result(thread, task, write, registers.rax.cast_signed());
                }
                if !thread.signals.has_capacity() {
                    task.set_signal_mask(u64::MAX)?;
                }
            }
            _ => {}
        }
        Ok(ShadowState::InWrite(task.resume(ResumeMode::Cont, delivered)?, write))
    }

    fn on_write_result(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        write: PendingWrite,
        result: i64,
    ) -> TraceResult<ShadowState> {
        let PendingWrite { batch, address, bytes, batch_bytes } = write;
        // The trap unblocks SIGTRAP, and a flood of signals has all of them blocked.
        task.set_signal_mask(thread.shadow.signal_mask)?;
        let outcome = match u64::try_from(result) {
            Ok(0) => Err(Errno(libc::EIO)),
            Ok(written) if written < bytes => {
                let rest = PendingWrite { address: address + written, bytes: bytes - written, ..write };
                return thread.shadow.resume_into_write(task, rest);
            }
            Ok(_) => Ok(()),
            Err(_) => Err(Errno(i32::try_from(-result).unwrap_or(libc::EIO))),
        };
        let result = outcome.map_or_else(|errno| -i64::from(errno.0), |()| batch_bytes);
        self.coverage.on_result(thread.calls.tid, result, &mut self.coverage_files);
        self.finish_batch(thread, batch, outcome);
        Ok(park_after_uninterruptible_work(thread, task))
    }
}
