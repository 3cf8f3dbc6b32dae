//! Starts the coverage of a family at a recovery point, and returns its deputies to that point.

use std::collections::HashMap;

use machine::pid::LocalPid;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, ERESTARTSYS, Registers};
use migration::travel::image::{FamilyImage, ThreadImage};

use super::operation::Operation;
use super::undo_log::{Descriptor, UndoLog};
use super::{Coverage, Replay, Uncovered};
use crate::channels::protocol::ProcessFd;
use crate::deputy::Deputy;
use crate::deputy::calls::restart::restart_code_for_signal;
use crate::deputy::descriptors::file_class;
use crate::deputy::threads::{Thread, Threads};
use crate::protocol::CallAttempt;
use crate::syscall::futex::FutexOperation;

impl Deputy {
    /// Ends the coverage of a family that needs a replay, if other processes can use its memory. In its past it would see
    /// what they have written since, and they would see memory that is older than its output. This can visit all processes.
    pub fn check_memory_for_replay(&mut self) {
        let pids: Vec<_> = self.pids().collect();
        if self.coverage.has_appends()
            && !(self.processes.remote_access_counts().is_empty()
                && self.shared_memory().objects_outliving_family(&pids).is_empty())
        {
            self.coverage.end_for(Uncovered::SharedMemory);
        }
    }

    /// Returns whether no thread has work or a signal in flight that would keep an image from becoming a point.
    #[must_use]
    pub fn is_ready_for_point(&self) -> bool {
        let is_ready = |thread: &Thread| {
            thread.calls.queue.iter().all(|work| Operation::of_work(work) == Operation::Query)
                && thread.signals.unacked().next().is_none()
                && self.can_continue_after(thread, u64::MAX)
        };
        self.threads.executed.is_empty() && self.threads.iter().all(is_ready)
    }

    /// Returns whether home has handled every message that the bodies have sent before this image was captured.
    #[must_use]
    pub fn has_caught_up_with(&self, image: &FamilyImage) -> bool {
        self.is_ready_for_point() && self.unmatched_threads(image).is_empty()
    }

    /// Adapts the image of a family that stays frozen at its guest for a recovery at home. Returns false if home has
    /// changed anything that the image does not include.
    #[must_use]
    pub fn fit_point(&self, image: &mut FamilyImage) -> bool {
        if !self.has_caught_up_with(image) {
            return false;
        }
        image.processes.iter_mut().flat_map(|process| &mut process.threads).all(|thread_image| {
            let Some(thread) = self.threads.get(thread_image.tid.to_local_at_home()) else { return true };
            let ThreadImage { registers, last_call_seq, transfer, .. } = thread_image;
            if let Some(call) = thread.shadow.current_call()
                && call.seq > *last_call_seq
                && registers.rax.cast_signed() == ERESTARTNOINTR
            {
                // The call is blocked, so a signal that arrives before the recovery must interrupt it.
                registers.rax = restart_code_of_blocked_call(thread.pid, call.nr, registers).cast_unsigned();
            }
            transfer.bytes == 0 && self.can_continue_after(thread, *last_call_seq)
        })
    }

    fn can_continue_after(&self, thread: &Thread, seq: u64) -> bool {
        let is_in_call = thread.shadow.current_call().is_some();
        (is_in_call || thread.shadow.is_without_work())
            && self.coverage.can_continue_after(thread.calls.tid, seq, is_in_call)
    }
}

impl Coverage {
    /// Covers the family from this point on. It must have left home with that image, or [fit it](Deputy::fit_point).
    pub fn start(&mut self, point: &FamilyImage) {
        self.restart(point);
    }

    /// Makes the coverage of a [recalled](Deputy::recall) family final, and gives its threads the deadlines of their calls
    /// in the point.
    ///
    /// # Errors
    /// Returns why the family is not covered.
    pub fn rewind_to_point(&mut self, threads: &mut Threads, point: &FamilyImage) -> Result<(), Uncovered> {
        let deadlines: HashMap<_, _> = point
            .threads()
            .filter_map(|thread| Some((thread.tid.to_local_at_home(), thread.deadline?)))
            .collect();
        for thread in threads.iter_mut() {
            self.end_without_result(thread.calls.tid);
            thread.calls.deadline = deadlines.get(&thread.calls.tid).copied();
        }
        self.check_files();
        self.check()
    }

    /// Takes back the offsets and descriptors of a [rewound](Coverage::rewind_to_point) family. Its own threads make the
    /// changes, so they need no more rights than it has. Returns the replay that it needs if it has appended to files.
    ///
    /// # Errors
    /// Fails if another process has used one of the files, or if a call fails.
    pub fn undo_file_changes(&mut self, threads: &mut Threads) -> Result<Option<Replay>, Uncovered> {
        self.check_files();
        self.check()?;
        let log = std::mem::take(&mut self.log);
        let replay = Replay::of_appends(&log, None).map_err(|_| Uncovered::UnreadableOutput)?;
        rewind_offsets(&log, threads)?;
        for descriptor in log.opened {
            // The family may have closed it itself. A thread that has died fails its restoration.
            call_on(threads, descriptor, libc::SYS_close, [0, 0]);
        }
        Ok(replay)
    }

    /// Returns the descriptors whose offset a recovery would change.
    #[must_use]
    pub fn descriptors_to_undo(&self) -> Vec<ProcessFd> {
        let changed = self.log.descriptions.iter().filter(|file| file.has_moved());
        changed.map(|file| ProcessFd { pid: file.descriptor.pid.get(), fd: file.descriptor.fd }).collect()
    }
}

pub(super) fn rewind_offsets(log: &UndoLog, threads: &mut Threads) -> Result<(), Uncovered> {
    for file in log.descriptions.iter().filter(|file| file.has_moved()) {
        let offset = file.recovered_offset();
        // A relative seek shows whether another process has moved the offset since the check.
        let target = match file.before.is_directory {
            true => [offset, libc::SEEK_SET as u64],
            false => [offset.wrapping_sub(file.offset), libc::SEEK_CUR as u64],
        };
        if call_on(threads, file.descriptor, libc::SYS_lseek, target) != Some(offset) {
            return Err(Uncovered::UndoFailed);
        }
    }
    Ok(())
}

/// Makes the parked leader of a descriptor's process execute a call on it. Returns the result unless the call fails.
pub(super) fn call_on(
    threads: &mut Threads,
    Descriptor { pid, fd }: Descriptor,
    nr: i64,
    [second, third]: [u64; 2],
) -> Option<u64> {
    let args = [fd.cast_unsigned().into(), second, third];
    let shadow = &mut threads.get_mut(pid)?.shadow;
    shadow.inject_keeping_stop(false, |injector| injector.call(nr, args)).ok()?.ok()
}

fn restart_code_of_blocked_call(pid: LocalPid, nr: u32, registers: &Registers) -> i64 {
    let args = registers.arguments();
    match FutexOperation::decode(nr, &args) {
        // The table does not say which futex operations block.
        Some(wait) if wait.timeout(&args).is_some() => ERESTARTNOHAND,
        Some(_) => ERESTARTSYS,
        None => restart_code_for_signal(nr, CallAttempt::Retry, || file_class(pid, args[0])),
    }
}
