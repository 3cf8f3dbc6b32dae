//! Dispatches the queued work of a thread. A forwarded call takes three steps:
//!
//! 1. [`Deputy::start_work`] interrupts a call that has raced with a forwarded signal.
//! 2. [`Deputy::start_call`] validates the request and applies confinement. It executes a simple call
//!    [in the warden](in_warden), and hands any other to the shadow thread.
//! 3. When the call has ended, [`Deputy::finish_call`] collects its outputs and replies.

use file_cache::DescriptorChange;
use machine::pid::LocalPid;
use migration::process::tracee::TraceError;

use super::calls::in_warden::{self, Answer};
use super::calls::restart::restart_code_for_signal;
use super::calls::work::{AuthorizedCall, CLONE_NR, Call, MMAP_NR, MUNMAP_NR, QueuedCall, Work};
use super::descriptors::{
    classify_proc_stats_read, file_class, is_open_call, may_be_atomic_io_piece, may_truncate_on_open,
    opened_descriptor,
};
use super::effects::Effect;
use super::home_shared::remote_access::message_bytes;
use super::memory::{MappingKind, MmapPlan};
use super::permissions::is_permission_query;
use super::ptrace::{CLONE_THREAD, CLONE_VFORK, deputy_clone_flags};
use super::threads::Thread;
use super::{Deputy, TraceResult};
use crate::protocol::{AccessOutcome, CallAttempt, FileClass, ToBody, is_plain_open};
use crate::syscall::commands::ioctl_name;
use crate::syscall::marshal::{BadCallRequest, Request};
use syscalls::at_home::prepares_exec;

impl Deputy {
    /// Starts a work item in a shadow thread that is parked in a ptrace stop. An error means that the thread has died
    /// or stopped responding.
    pub(super) fn start_work(&mut self, thread: &mut Thread, work: Work) -> TraceResult {
        let (pid, tid) = (thread.pid, thread.calls.tid);
        if work.as_call().is_some_and(|call| thread.calls.end_signal_probe(&mut self.effects, pid, call)) {
            return Ok(());
        }
        if let Some(QueuedCall { seq, nr, first_arg, attempt }) = work.as_call()
            && thread.call_raced_with_signal(seq)
        {
            // The body made this call before it received a signal that is in flight to it. The handler must run first.
            let result = restart_code_for_signal(nr, attempt, || file_class(pid, first_arg));
            thread.calls.deadline = None;
            thread.calls.on_deferred(&mut self.effects);
            tracing::debug!(%tid, seq, nr, "a call raced with a forwarded signal and counts as interrupted");
            thread.calls.reply_result(&mut self.effects, seq, result);
            return Ok(());
        }
        if tid != pid && work.is_call() && self.threads.next_change_of_leader(thread).is_some() {
            thread.calls.queue.push_front(work);
            return self.apply_changes_of_leader(thread);
        }
        self.coverage.on_work(pid, tid, &work);
        let process = self.processes.get_mut(pid).ok_or(TraceError::Died(tid))?;
        let (can_come_home, region) = (process.can_come_home(&self.policy), self.tracer.reserved_region);
        let is_job_stopped = thread.signals.is_job_stopped() && !self.threads.is_recalled();
        let Thread { calls, shadow, robust_list, .. } = thread;
        match work {
            Work::SignalMask(mask) => shadow.set_signal_mask(mask)?,
            Work::SignalAction(signal, action) => {
                if process.actions.set(signal, action) {
                    shadow.set_sigaction(&process.memory, signal, action)?;
                }
            }
            Work::Call { seq, request, .. } if is_permission_query(&request) => {
                thread.check_permission(&mut self.effects, &self.processes, seq, &request)?;
            }
            Work::Call { seq, request, inputs, attempt } => {
                if can_come_home
                    && (may_be_atomic_io_piece(pid, &request)
                        || self.policy.needs_real_affinity(pid, &request))
                {
                    calls.reply_come_home(&mut self.effects, seq);
                } else if ioctl_name(request.nr, &request.args) != Some("PROCMAP_QUERY") {
                    self.start_call(thread, (request, &inputs), (seq, attempt))?;
                } else if can_come_home {
                    // The query needs the program's own address space.
                    shadow.restore_maps_file(pid, request.args[0])?;
                    calls.reply_come_home(&mut self.effects, seq);
                } else {
                    calls.reply_error(&mut self.effects, seq, libc::ENOTTY);
                }
            }
            Work::Exec { seq, request, inputs } => {
                // The new program inherits the mask.
                shadow.block_sigtrap_again()?;
                self.start_call(thread, (request, &inputs), (seq, CallAttempt::First))?;
            }
            Work::MapFile { seq, args } if self.policy.authorize_mmap(&args) => {
                self.start_mmap(thread, seq, args)?
            }
            Work::MapFile { seq, .. } => calls.reply_error(&mut self.effects, seq, libc::EPERM),
            Work::Unmap { seq, range } if process.prepare_unmap(region, &range) => {
                let mut call = Call::without_buffers(seq, MUNMAP_NR, range.start);
                call.removes_monitored_mapping = self.mapped_objects.has_monitored_mapping(pid, &range);
                thread.run(&mut self.counts, [range.start, range.end - range.start, 0, 0, 0, 0], call)?;
            }
            Work::Unmap { seq, .. } => calls.reply_error(&mut self.effects, seq, libc::EINVAL),
            Work::Clone { seq, flags, exit_signal } => self.start_clone(thread, seq, flags, exit_signal)?,
            Work::RemoteAccess { seq, access } => {
                let bytes = message_bytes(&access);
                if let Some((block, state)) = process.home_shared.admit(&self.policy, pid, *access)
                    && shadow.run_access(&process.memory, seq, block.translate(), state)?
                {
                    process.home_shared.count(block.first_address(), bytes);
                    calls.on_started(&mut self.counts, None);
                } else {
                    calls.reply_access(&mut self.effects, seq, AccessOutcome::NeedsHome);
                }
            }
            Work::RobustList => {
                let others = self.threads.of_process(pid).map(|other| &other.robust_list);
                robust_list.mirror(shadow, &mut process.memory, others, self.threads.is_recalled())?;
            }
            Work::DescriptorChange(change) => process
                .apply_descriptor_change(shadow, is_job_stopped, change)?
                .unwrap_or_else(|failure| self.threads.fail_late(&mut self.effects, thread, failure)),
            Work::LocalOpen(open, file) => process
                .apply_local_open(shadow, is_job_stopped, open, &file)?
                .unwrap_or_else(|failure| self.threads.fail_late(&mut self.effects, thread, failure)),
            Work::ChangesOfLeader => self.apply_changes_of_leader(thread)?,
            Work::ReleasePins => process.release_pins(shadow, is_job_stopped)?,
            Work::Write(batch, data) => self.start_batch(thread, batch, &data)?,
            Work::Exit { nr, status } => shadow.exit(nr, status)?,
            Work::ProcessKilled(signal) => shadow.kill_with_signal(process, signal)?,
        }
        Ok(())
    }

    /// Starts `mmap` in a shadow thread, or replies at once if the deputy cannot serve it.
    fn start_mmap(&mut self, thread: &mut Thread, seq: u64, args: [u64; 6]) -> TraceResult {
        let process = self.processes.get_mut(thread.pid).ok_or(TraceError::Died(thread.calls.tid))?;
        match self.mapped_objects.plan_mmap(thread.pid, &args, self.policy.is_confined()) {
            MmapPlan::ComeHome => thread.calls.reply_come_home(&mut self.effects, seq),
            MmapPlan::Refuse => thread.calls.reply_error(&mut self.effects, seq, libc::ENODEV),
            MmapPlan::MapInDeputy
                if self.policy.is_balanced
                    && process.can_come_home(&self.policy)
                    && !self.mapped_objects.leases.monitor_private_mmap(thread.pid, &args) =>
            {
                thread.calls.reply_come_home(&mut self.effects, seq);
            }
            MmapPlan::MapInDeputy => {
                let range = args[0]..args[0].saturating_add(args[1]);
                process.memory.freeing.free_if_overlapping(&mut thread.shadow, &range)?;
                process.forget_mappings(&range);
                thread.run(&mut self.counts, args, Call::mmap(seq, args))?;
            }
        }
        Ok(())
    }

    fn start_clone(&mut self, thread: &mut Thread, seq: u64, flags: u64, exit_signal: u32) -> TraceResult {
        let (pid, calls) = (thread.pid, &mut thread.calls);
        let process = self.processes.get(pid).ok_or(TraceError::Died(calls.tid))?;
        let is_vforked = |pid: &LocalPid| self.processes.is_vfork_child(*pid);
        // Higher bits would become clone flags, which the guest must not choose freely. clone3(2) rejects them too.
        if exit_signal > libc::CSIGNAL.unsigned_abs() {
            calls.reply_error(&mut self.effects, seq, libc::EINVAL);
        } else if flags & CLONE_THREAD != 0 && process.memory.slots.are_all_in_use() {
            tracing::warn!(%pid, "clone refused: the process has too many threads");
            calls.reply_error(&mut self.effects, seq, libc::EAGAIN);
        } else if self.policy.is_confined()
            && self.threads.must_await_pins((pid, &mut thread.shadow), CLONE_NR, &[0; 6])
        {
            calls.reply_restart(&mut self.effects, seq);
        } else if flags & CLONE_VFORK != 0
            && process.can_come_home(&self.policy)
            && self.mapped_objects.shared.has_unmapped_executable(self.processes.pids())
        {
            // The child would get ETXTBSY for it, and could not come home.
            self.effects.push_back(Effect::RecallForExec);
            calls.reply_come_home(&mut self.effects, seq);
        } else if self.policy.must_fork_at_home(pid, flags, is_vforked) {
            calls.reply_come_home(&mut self.effects, seq);
            self.effects.push_back(Effect::RecallForFork { pid });
        } else {
            let args = [deputy_clone_flags(flags) | u64::from(exit_signal), 0, 0, 0, 0, 0];
            thread.run(&mut self.counts, args, Call::without_buffers(seq, CLONE_NR, flags))?;
        }
        Ok(())
    }

    /// Checks a forwarded call, and either starts it or replies without executing it.
    fn start_call(
        &mut self,
        thread: &mut Thread,
        (request, inputs): (Request, &[u8]),
        (seq, attempt): (u64, CallAttempt),
    ) -> TraceResult {
        let is_job_stopped = thread.signals.is_job_stopped();
        let (pid, Thread { calls, shadow, .. }) = (thread.pid, &mut *thread);
        let process = self.processes.get_mut(pid).ok_or(TraceError::Died(calls.tid))?;
        let can_come_home = process.can_come_home(&self.policy);
        let base = shadow.prepare_buffer()?;
        let nr = request.nr;
        process.has_taken_input |= process.is_vfork_child && !prepares_exec(nr, &request.args);
        let relocated = process.home_shared.relocate_call_or_futex(&self.policy, (request, inputs), base);
        let mut placed = match relocated {
            Ok(placed) => placed,
            // Another thread may have unmapped the word since the guest checked it.
            Err(BadCallRequest::FutexNotHomeShared) if can_come_home => {
                calls.reply_come_home(&mut self.effects, seq);
                return Ok(());
            }
            Err(refusal) => {
                tracing::warn!(tid = %calls.tid, %refusal, "rejected a malformed call from the guest");
                calls.reply_error(&mut self.effects, seq, libc::EIO);
                return Ok(());
            }
        };
        let wanted_original_address = placed.restart_buffer.is_some();
        let is_family = |id| id == calls.tid || self.processes.contains(id) || self.threads.contains(id);
        if let Err(errno) = self.policy.authorize(pid, base, nr, &mut placed, is_family) {
            calls.reply_error(&mut self.effects, seq, errno);
            return Ok(());
        }
        if self.mapped_objects.call_touches_mapping(&self.policy, pid, nr, &placed, base, can_come_home) {
            calls.reply_come_home(&mut self.effects, seq);
            return Ok(());
        }
        // Pending signals must arrive before the result, which may reveal something that happened after they were sent.
        // Only the shadow thread can receive them, so it repeats the call if it can.
        let is_repeatable = !in_warden::moves_file_offset(nr);
        let process = self.processes.get_mut(pid).ok_or(TraceError::Died(calls.tid))?;
        if calls.tid == pid
            && (is_repeatable || !shadow.has_pending_signal())
            && let Some(answer) = process.in_warden.execute(pid, nr, &placed, base)
        {
            self.coverage.on_result(calls.tid, answer.result);
            if !shadow.has_pending_signal() {
                calls.on_started(&mut self.counts, Some(nr.into()));
                calls.reply_answer(&mut self.effects, seq, answer);
                return Ok(());
            }
            if !is_repeatable {
                calls.on_started(&mut self.counts, Some(nr.into()));
                return shadow
                    .receive_signals(Call { answer: Some(answer), ..Call::without_buffers(seq, nr, 0) });
            }
        }
        let deadline =
            calls.deadline.filter(|deadline| attempt != CallAttempt::First && deadline.nr == u64::from(nr));
        let pinned = match self.policy.is_confined() {
            true => self.threads.pin_paths(
                &mut self.effects,
                (process, shadow),
                is_job_stopped,
                (nr, &mut placed),
            )?,
            false => Ok(None),
        };
        let substitute = match pinned {
            Ok(substitute) => substitute,
            Err(result) => {
                calls.reply_result(&mut self.effects, seq, result);
                return process.release_pins(shadow, is_job_stopped);
            }
        };
        let call = AuthorizedCall { seq, nr, attempt, deadline, placed, wanted_original_address, substitute };
        let executed = shadow.start(call, &mut process.memory, &process.home_shared)?;
        calls.on_started(&mut self.counts, Some(executed));
        Ok(())
    }

    /// Sends the result and the output buffers of a completed call to the guest.
    pub(super) fn finish_call(&mut self, thread: &mut Thread, call: Call, result: i64) {
        let (pid, Thread { calls, shadow, .. }) = (thread.pid, thread);
        let (tid, seq) = (calls.tid, call.seq);
        if let Some(answer) = call.answer {
            return calls.reply_answer(&mut self.effects, seq, answer);
        }
        if !shadow.pins.is_empty() {
            calls.queue.push_front(Work::ReleasePins);
        }
        let process = self.processes.get_mut(pid);
        let is_vfork_child = process.as_ref().is_some_and(|process| process.is_vfork_child);
        let result = self.tracer.open_denials.hide_denial(&call, result, is_vfork_child);
        process.into_iter().for_each(|process| process.note_result(call.nr, result));
        self.coverage.on_result(tid, result);
        if call.removes_monitored_mapping {
            self.release_unmapped_files();
        }
        let can_come_home = || self.processes.can_come_home(pid, &self.policy);
        // An `open` with `O_NONBLOCK` may have failed only because a warden holds a file lease. At home it blocks instead.
        if result == -i64::from(libc::EAGAIN) && is_open_call(call.nr) && can_come_home() {
            return calls.reply_come_home(&mut self.effects, seq);
        }
        // The warden keeps shared memory open for writing, even after the family has unmapped it.
        if result == -i64::from(libc::ETXTBSY)
            && call.is_exec()
            && self.mapped_objects.shared.has_openable_objects()
            && can_come_home()
        {
            self.effects.push_back(Effect::RecallForExec);
            return calls.reply_restart(&mut self.effects, seq);
        }
        let has_mapped = call.creates_shared_mapping && result >= 0;
        if has_mapped {
            self.effects.push_back(Effect::FileMapped { pid });
        }
        if let Some(opened) = opened_descriptor(pid, call.nr, result) {
            // Only home's copy of the memory is truncated so far, so the program must repeat the call there.
            if may_truncate_on_open(&call)
                && self.mapped_objects.is_mapped_on_guest(pid, result.cast_unsigned(), false)
                && can_come_home()
            {
                self.mapped_objects.shared.excuse_own_truncation(pid, result.cast_unsigned());
                calls.enqueue(Work::DescriptorChange(DescriptorChange::Close(opened.fd)));
                return calls.reply_come_home(&mut self.effects, seq);
            }
            self.effects.push_back(Effect::FileOpened(tid, opened));
            calls.set_fresh_fd(seq, is_plain_open(call.nr).then_some(opened.fd));
        }
        if i64::from(call.nr) == libc::SYS_ftruncate && result == 0 {
            calls.set_fresh_fd(seq, i32::try_from(call.first_arg).ok());
        }
        let read = |offset, part: &mut [u8]| shadow.read_output(&call, offset, part);
        let collected =
            call.placed.as_ref().map_or(Ok(Vec::new()), |placed| placed.collect_outputs(result, read));
        let mapped = if has_mapped {
            self.mapped_objects.classify_mapping(&self.policy, &self.processes, pid, result)
        } else {
            MappingKind::File
        };
        let Ok(outputs) = collected else {
            // The exit of the process is reported separately.
            tracing::debug!(%tid, nr = call.nr, "cannot read the outputs of a call: the process has died");
            return;
        };
        let (file, tail) = match mapped {
            MappingKind::Shared(mapping) => (FileClass::SharedMemory, mapping.encode()),
            MappingKind::HomeShared => {
                if let Some(process) = self.processes.get_mut(pid) {
                    process.home_shared.record(pid, result.cast_unsigned());
                }
                (FileClass::HomeShared, Vec::new())
            }
            MappingKind::TooLargeToStayHome => {
                let message = ToBody::ComeHome { seq, is_mapping_too_large: true };
                return calls.reply(&mut self.effects, seq, message, Vec::new().into());
            }
            MappingKind::UnusableOnGuest => return calls.reply_come_home(&mut self.effects, seq),
            MappingKind::File if call.nr == MMAP_NR => {
                (FileClass::Other, self.mapped_objects.describe_new_mapping(&self.policy, pid, &call, result))
            }
            MappingKind::File if call.is_cut_short => (FileClass::CutShort, outputs),
            MappingKind::File if result >= IO_PIECE_BYTES_MIN => (file_class(pid, call.first_arg), outputs),
            MappingKind::File => {
                let is_member = |pid| self.processes.contains(pid);
                (classify_proc_stats_read(is_member, pid, &call, &outputs).unwrap_or_default(), outputs)
            }
        };
        calls.reply_answer(&mut self.effects, seq, Answer { result, file, outputs: tail });
    }
}

/// Minimum size of a piece that is followed by another, when the guest splits a large read or write into several calls.
const IO_PIECE_BYTES_MIN: i64 = 128 * 1024;
