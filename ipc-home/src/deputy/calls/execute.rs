//! The steps of a forwarded call that do not depend on how it is executed.
//!
//! 1. [`Deputy::start_work`] interrupts a call that has raced with a forwarded signal, and chooses the [`CallExecutor`].
//! 2. [`Deputy::start_call`] validates the request and applies confinement. It executes a simple call
//!    [in the warden](super::in_warden), and hands any other to the executor.
//! 3. When the call has ended, [`Deputy::finish_call`] collects its outputs and replies.

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use machine::sys::Errno;
use migration::leave::cpu_number;
use migration::process::deadline::CallExpiry;

use super::ThreadCalls;
use super::in_warden;
use super::restart::restart_code_for_signal;
use super::work::{CLONE_NR, Call, MMAP_NR, QueuedCall, Work};
use crate::deputy::descriptors::{file_class, may_be_atomic_io_piece, opened_descriptor};
use crate::deputy::memory::MappingKind;
use crate::deputy::ptrace::deputy_clone_flags;
use crate::deputy::state::{Effect, Process, Thread};
use crate::deputy::{Deputy, TraceResult};
use crate::protocol::{CallAttempt, FileClass, ToBody, is_plain_open};
use crate::syscall::at_home::has_side_effects;
use crate::syscall::commands::ioctl_name;
use crate::syscall::marshal::{BadCallRequest, RelocatedCall, Request};

/// A way to execute the calls of one thread at home, one at a time. No method waits for a call to end: its result is
/// reported later, to [`Deputy::finish_call`].
pub(in crate::deputy) trait CallExecutor {
    /// The reason why the thread cannot execute a call. That call gets no reply.
    type Error;

    /// Returns the address of the memory, [`SLOT_BYTES`](crate::syscall::marshal::SLOT_BYTES) long, that will hold the buffers of the next call.
    fn prepare_buffer(&mut self) -> Result<RemoteAddr, Self::Error>;

    /// Starts a call. Returns the number of the system call that runs, which differs for `restart_syscall`.
    fn start(&mut self, call: AuthorizedCall, process: Option<&mut Process>) -> Result<i64, Self::Error>;

    /// Returns whether the program has a signal to receive before it learns the result of its current call.
    fn has_pending_signal(&self) -> bool;

    /// Receives the pending signals, and then ends `call`, which has already been executed.
    fn receive_signals(&mut self, call: Call) -> Result<(), Self::Error>;

    /// Returns the call that has started and not yet ended.
    fn current_call(&self) -> Option<&Call>;

    /// Interrupts the current call, if any, as a signal would.
    fn abort(&mut self);

    /// Returns whether the current call is already being interrupted.
    fn is_aborting(&self) -> bool;

    /// Copies output of a call that has just ended, from `offset` in its buffers.
    fn read_output(&self, call: &Call, offset: u32, output: &mut [u8]) -> Result<(), Errno>;
}

/// A forwarded call that has passed validation and confinement; see [`Call`] for the fields.
#[derive(Debug)]
pub(in crate::deputy) struct AuthorizedCall {
    pub(crate) seq: u64,
    pub(crate) nr: u32,
    pub(crate) attempt: CallAttempt,
    pub(crate) deadline: Option<CallExpiry>,
    pub(crate) placed: RelocatedCall,
    /// Whether the guest asked for a buffer to be placed at the program's own address, so that the kernel can restart
    /// the call (a [`RestartBuffer`](crate::syscall::marshal::RestartBuffer)). It stays set if confinement denies
    /// that.
    pub(crate) wanted_original_address: bool,
}

impl Deputy {
    /// Makes a parked thread repeat a call that its body has completed.
    pub(crate) fn mirror_call(
        &self,
        thread: &mut Thread,
        nr: i64,
        args: [u64; 2],
    ) -> TraceResult<Result<u64, Errno>> {
        let is_job_stopped = thread.signals.is_job_stopped && !self.is_recalled;
        thread.shadow.inject_keeping_stop(is_job_stopped, |injector| injector.call(nr, args))
    }

    /// Starts a work item in a shadow thread that is parked in a ptrace stop. An error means that the thread has died
    /// or stopped responding.
    pub(crate) fn start_work(&mut self, thread: &mut Thread, work: Work) -> TraceResult {
        let (pid, tid) = (thread.pid, thread.calls.tid);
        if let Some(QueuedCall { seq, nr, first_arg, attempt }) = work.as_call()
            && thread.call_raced_with_signal(seq)
        {
            // The body made this call before it received a signal that is in flight to it. The handler must run first.
            let result = restart_code_for_signal(nr, attempt, || file_class(pid, first_arg));
            thread.calls.deadline = None;
            tracing::debug!(%tid, seq, nr, "a call raced with a forwarded signal and counts as interrupted");
            thread.calls.reply_result(&mut self.effects, seq, result);
            return Ok(());
        }
        if tid != pid && work.is_call() && self.next_change_of_leader(thread).is_some() {
            thread.calls.queue.push_front(work);
            return self.apply_changes_of_leader(thread);
        }
        let Thread { calls, shadow, .. } = thread;
        match work {
            Work::SignalMask(mask) => shadow.set_signal_mask(mask)?,
            Work::SignalAction(signal, action) => self.copy_signal_action(thread, signal, action)?,
            Work::Call { seq, request, inputs, attempt } => {
                if self.can_come_home(pid)
                    && (may_be_atomic_io_piece(pid, &request) || self.needs_real_affinity(pid, &request))
                {
                    calls.reply_come_home(&mut self.effects, seq);
                } else if ioctl_name(request.nr, &request.args) == Some("PROCMAP_QUERY") {
                    self.serve_procmap_query(thread, seq, request.args[0])?;
                } else {
                    self.start_call(pid, calls, shadow, (request, &inputs), (seq, attempt))?;
                }
            }
            Work::Exec { seq, request, inputs } => {
                // The new program inherits the mask.
                shadow.block_sigtrap_again()?;
                self.start_call(pid, calls, shadow, (request, &inputs), (seq, CallAttempt::First))?;
            }
            Work::MapFile { seq, args } if self.authorize_mmap(&args) => self.map_file(thread, seq, args)?,
            Work::MapFile { seq, .. } => calls.reply_error(&mut self.effects, seq, libc::EPERM),
            Work::Unmap { seq, range } => self.unmap(thread, seq, range)?,
            Work::UnmapLinkerCache(range) => self.unmap_linker_cache(thread, range)?,
            // Higher bits would become clone flags, which the guest must not choose freely. clone3(2) rejects them too.
            Work::Clone { seq, exit_signal, .. } if exit_signal > libc::CSIGNAL.unsigned_abs() => {
                calls.reply_error(&mut self.effects, seq, libc::EINVAL);
            }
            Work::Clone { seq, flags, .. } if self.is_out_of_slots(pid, flags) => {
                tracing::warn!(%pid, "clone refused: the process has too many threads");
                calls.reply_error(&mut self.effects, seq, libc::EAGAIN);
            }
            Work::Clone { seq, flags, .. } if self.must_fork_at_home(pid, flags) => {
                calls.reply_come_home(&mut self.effects, seq);
                self.effects.push_back(Effect::RecallForFork { pid });
            }
            Work::Clone { seq, flags, exit_signal } => {
                let args = [deputy_clone_flags(flags) | u64::from(exit_signal), 0, 0, 0, 0, 0];
                self.run_in_shadow(thread, args, Call::without_buffers(seq, CLONE_NR, flags))?;
            }
            Work::RemoteAccess { seq, access } => self.start_access(thread, seq, *access)?,
            Work::RobustList => self.mirror_robust_list(thread)?,
            Work::DescriptorChange(change) => self.apply_descriptor_change(thread, change)?,
            Work::LocalOpen(open, file) => self.apply_local_open(thread, open, &file)?,
            Work::ChangesOfLeader => self.apply_changes_of_leader(thread)?,
            Work::Write(batch, data) => self.start_batch(thread, batch, &data)?,
            Work::Exit { nr, status } => shadow.exit(nr, status)?,
            Work::ProcessKilled(signal) => self.kill_with_signal(thread, signal)?,
        }
        Ok(())
    }

    /// Returns whether a call sets the CPU affinity of a balanced program that [relies on it](cpu_number).
    fn needs_real_affinity(&self, pid: LocalPid, request: &Request) -> bool {
        self.is_balanced
            && i64::from(request.nr) == libc::SYS_sched_setaffinity
            && cpu_number::is_read_by(pid)
    }

    /// Checks a forwarded call, and either starts it or replies without executing it.
    fn start_call<E: CallExecutor>(
        &mut self,
        pid: LocalPid,
        calls: &mut ThreadCalls,
        executor: &mut E,
        (request, inputs): (Request, &[u8]),
        (seq, attempt): (u64, CallAttempt),
    ) -> Result<(), E::Error> {
        let base = executor.prepare_buffer()?;
        let nr = request.nr;
        let mut placed = match self.relocate_call_or_futex(pid, (request, inputs), base) {
            Ok(placed) => placed,
            // Another thread may have unmapped the word since the guest checked it.
            Err(BadCallRequest::FutexNotHomeShared) if self.can_come_home(pid) => {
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
        if let Err(errno) = self.authorize((pid, calls.tid), base, nr, &mut placed) {
            calls.reply_error(&mut self.effects, seq, errno);
            return Ok(());
        }
        if self.mapped_objects.call_touches_mapping(pid, nr, &placed, base, self.can_come_home(pid)) {
            calls.reply_come_home(&mut self.effects, seq);
            return Ok(());
        }
        // Pending signals must arrive before the result, which may reveal something that happened after they were sent.
        // Only the executor can receive them, so it repeats the call if it can.
        let is_repeatable = !in_warden::moves_file_offset(nr);
        if let Some(process) = self.processes.get_mut(&pid).filter(|_| calls.tid == pid)
            && (is_repeatable || !executor.has_pending_signal())
            && let Some(answer) = process.in_warden.execute(pid, nr, &placed, base)
        {
            if !executor.has_pending_signal() {
                self.on_call_started(calls, nr.into());
                calls.reply_answer(&mut self.effects, seq, answer);
                return Ok(());
            }
            if !is_repeatable {
                self.on_call_started(calls, nr.into());
                return executor
                    .receive_signals(Call { answer: Some(answer), ..Call::without_buffers(seq, nr, 0) });
            }
        }
        let deadline =
            calls.deadline.filter(|deadline| attempt != CallAttempt::First && deadline.nr == u64::from(nr));
        let call = AuthorizedCall { seq, nr, attempt, deadline, placed, wanted_original_address };
        let executed = executor.start(call, self.processes.get_mut(&pid))?;
        self.on_call_started(calls, executed);
        Ok(())
    }

    /// Starts a call that changes the deputy process itself, which only its shadow thread can execute.
    pub(crate) fn run_in_shadow(&mut self, thread: &mut Thread, args: [u64; 6], call: Call) -> TraceResult {
        let nr = call.nr.into();
        thread.shadow.run_syscall(nr, args, call)?;
        self.on_call_started(&mut thread.calls, nr);
        Ok(())
    }

    pub(crate) fn on_call_started(&mut self, calls: &mut ThreadCalls, nr: i64) {
        self.executed_calls += 1;
        self.side_effect_calls += u64::from(has_side_effects(nr));
        calls.deadline = None;
    }

    /// Sends the result and the output buffers of a completed call to the guest.
    pub(crate) fn finish_call(
        &mut self,
        pid: LocalPid,
        calls: &mut ThreadCalls,
        executor: &impl CallExecutor,
        call: Call,
        result: i64,
    ) {
        let (tid, seq) = (calls.tid, call.seq);
        if let Some(answer) = call.answer {
            return calls.reply_answer(&mut self.effects, seq, answer);
        }
        if call.removes_monitored_mapping {
            self.release_unmapped_files();
        }
        if self.may_be_lease_conflict(pid, call.nr, result) {
            return calls.reply_come_home(&mut self.effects, seq);
        }
        let has_mapped = call.creates_shared_mapping && result >= 0;
        if has_mapped {
            self.effects.push_back(Effect::FileMapped { pid });
        }
        if let Some(opened) = opened_descriptor(pid, call.nr, result) {
            self.effects.push_back(Effect::FileOpened(tid, opened));
            self.effects.extend(is_plain_open(call.nr).then_some(Effect::SnapshotPossible(tid, opened.fd)));
        }
        if i64::from(call.nr) == libc::SYS_ftruncate && result == 0 {
            self.effects.extend(i32::try_from(call.first_arg).map(|fd| Effect::SnapshotPossible(tid, fd)));
        }
        let read = |offset, part: &mut [u8]| executor.read_output(&call, offset, part);
        let collected =
            call.placed.as_ref().map_or(Ok(Vec::new()), |placed| placed.collect_outputs(result, read));
        let mapped = if has_mapped { self.classify_mapping(pid, result) } else { MappingKind::File };
        let Ok(outputs) = collected else {
            // The exit of the process is reported separately.
            tracing::debug!(%tid, nr = call.nr, "cannot read the outputs of a call: the process has died");
            return;
        };
        let (file, tail) = match mapped {
            MappingKind::Shared(mapping) => (FileClass::Other, mapping.encode()),
            MappingKind::HomeShared => {
                self.record_home_shared(pid, result.cast_unsigned());
                (FileClass::HomeShared, Vec::new())
            }
            MappingKind::TooLargeToStayHome => {
                let message = ToBody::ComeHome { seq, is_mapping_too_large: true };
                return calls.reply(&mut self.effects, seq, message, Vec::new().into());
            }
            MappingKind::UnusableOnGuest => return calls.reply_come_home(&mut self.effects, seq),
            MappingKind::File if call.nr == MMAP_NR => {
                (FileClass::Other, self.describe_new_mapping(pid, &call, result))
            }
            MappingKind::File if call.is_cut_short => (FileClass::CutShort, outputs),
            MappingKind::File if result >= IO_PIECE_BYTES_MIN => (file_class(pid, call.first_arg), outputs),
            MappingKind::File => {
                (self.classify_proc_stats_read(pid, &call, &outputs).unwrap_or_default(), outputs)
            }
        };
        calls.reply(&mut self.effects, seq, ToBody::CallResult { seq, result, file }, tail.into());
    }
}

/// Minimum size of a piece that is followed by another, when the guest splits a large read or write into several calls.
const IO_PIECE_BYTES_MIN: i64 = 128 * 1024;
