//! Writes a batch of [write-behind](file_cache::WriteLogs) in a shadow thread.
//!
//! The program's calls have already returned, so neither a signal with a handler nor a job control stop ends the write.
//! A disk can take long, so the warden waits for it only when a migration or a loss needs the thread.

use file_cache::WriteBatch;
use machine::sys::ptrace::ResumeMode;
use machine::sys::wait::Event;
use machine::sys::{Errno, procvm};
use migration::process::tracee::{Stopped, TraceError};

use super::stops::{StopContext, StopOutcome};
use super::{Shadow, ShadowState};
use crate::deputy::TraceResult;
use crate::deputy::threads::Thread;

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

    fn on_write_result(
        &mut self,
        task: Stopped,
        write: PendingWrite,
        result: i64,
    ) -> TraceResult<StopOutcome> {
        let PendingWrite { batch, address, bytes, batch_bytes } = write;
        // The trap unblocks SIGTRAP, and a flood of signals has all of them blocked.
        task.set_signal_mask(self.signal_mask)?;
        let outcome = match u64::try_from(result) {
            Ok(0) => Err(Errno(libc::EIO)),
            Ok(written) if written < bytes => {
                let rest = PendingWrite { address: address + written, bytes: bytes - written, ..write };
                return self.resume_into_write(task, rest).map(StopOutcome::Settled);
            }
            Ok(_) => Ok(()),
            Err(_) => Err(Errno(i32::try_from(-result).unwrap_or(libc::EIO))),
        };
        Ok(StopOutcome::BatchEnded(task, batch, outcome.map(|()| batch_bytes)))
    }
}

impl Thread {
    /// Handles a stop of a thread that is writing a batch.
    pub(super) fn on_write_stop(
        &mut self,
        cx: &mut StopContext<'_>,
        task: Stopped,
        write: PendingWrite,
        event: Event,
    ) -> TraceResult<StopOutcome> {
        let mut delivered = 0;
        match event {
            Event::Exec => return Ok(self.on_exec(cx, task).into()),
            Event::Stop(_) => self.update_job_control(cx, event),
            Event::Signal(number) => {
                let (registers, info) = (task.registers()?, task.signal_info()?);
                if number == libc::SIGTRAP && self.shadow.tracer.is_at_int3_after_call(&registers) {
                    self.pass_on_trap(cx, &task, &info);
                    return self.shadow.on_write_result(task, write, registers.rax.cast_signed());
                }
                delivered = self.pass_on_signal(cx, &task, &info);
                if !self.signals.has_capacity() {
                    task.set_signal_mask(u64::MAX)?;
                }
            }
            _ => {}
        }
        Ok(ShadowState::InWrite(task.resume(ResumeMode::Cont, delivered)?, write).into())
    }
}
