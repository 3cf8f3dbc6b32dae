//! Executes work items in shadow threads and sends their results.

use std::io;

use bytes::Bytes;
use machine::sys::procvm;
use machine::sys::ptrace::{NO_CALL, Registers, Resume};
use migration::arrive::restorer::Restorer as Injector;
use migration::leave::deputize::{deputy_action, map_slot};
use migration::process::remote::Remote;
use migration::process::reserved_region::SLOT_BYTES;
use migration::process::tracee::{Stopped, TraceError};
use migration::travel::image::SignalAction;

use super::Deputy;
use super::clones::deputy_clone_flags;
use super::descriptors::{file_class, may_split_atomic_record, opened_descriptor};
use super::mapped::{Mapper, MappingKind};
use super::restart::restart_code_for_signal;
use super::state::{Effect, ShadowState, Thread};
use super::work::{Call, Work};
use crate::protocol::{Attempt, FileClass, ToBody};
use crate::syscall::at_home::has_side_effects;
use crate::syscall::commands::ioctl_name;
use crate::syscall::marshal::{Request, place};

impl Deputy {
    /// Starts a work item. An error means that the thread has died or stopped responding.
    pub(super) fn start_work(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        work: Work,
    ) -> Result<ShadowState, TraceError> {
        let tid = task.tid();
        if let Some((seq, nr, first, issue)) = work.call()
            && (thread.crossed_call == Some(seq) || !thread.unacked_signals.is_empty())
        {
            // The body made this call before it received a signal that is in flight to it. The handler must run first.
            let result = restart_code_for_signal(nr, issue, || file_class(thread.pid, first));
            thread.deadline = None;
            tracing::debug!(
                tid,
                seq,
                nr,
                "a call raced with a signal in flight and is treated as interrupted"
            );
            self.reply(thread, tid, seq, result, FileClass::Other, Bytes::new());
            return Ok(thread.park(task));
        }
        match work {
            Work::Mask(mask) => {
                task.set_mask(mask)?;
                thread.mask = mask;
                Ok(thread.park(task))
            }
            Work::Action(signal, action) => {
                let task = self.mirror_action(thread, task, signal, action)?;
                Ok(thread.park(task))
            }
            Work::Call { seq, request, .. }
                if self.can_come_home(thread.pid) && may_split_atomic_record(thread.pid, &request) =>
            {
                self.reply_come_home(thread, tid, seq);
                Ok(thread.park(task))
            }
            Work::Call { seq, request, .. }
                if ioctl_name(request.nr, &request.args) == Some("PROCMAP_QUERY") =>
            {
                self.query_mappings(thread, task, seq, request.args[0])
            }
            Work::Call { seq, request, image, issue } => {
                self.start_call(thread, task, seq, request, &image, issue)
            }
            Work::Exec { seq, request, image } => {
                self.start_call(thread, task, seq, request, &image, Attempt::First)
            }
            Work::MapFile { seq, args } if !self.may_map(&args) => {
                self.reply(thread, tid, seq, -i64::from(libc::EPERM), FileClass::Other, Bytes::new());
                Ok(thread.park(task))
            }
            Work::MapFile { seq, args } => self.map_file(thread, task, seq, args),
            Work::Unmap { seq, range } => self.unmap(thread, task, seq, range),
            Work::Clone { seq, flags, .. } if self.is_out_of_slots(thread.pid, flags) => {
                tracing::warn!(pid = thread.pid, "clone refused: the process has too many threads");
                self.reply(thread, tid, seq, -i64::from(libc::EAGAIN), FileClass::Other, Bytes::new());
                Ok(thread.park(task))
            }
            Work::Clone { seq, flags, .. } if self.forks_at_home(thread.pid, flags) => {
                self.reply_come_home(thread, tid, seq);
                self.effects.push_back(Effect::Fork { pid: thread.pid });
                Ok(thread.park(task))
            }
            Work::Clone { seq, flags, exit_signal } => {
                let args = [deputy_clone_flags(flags) | u64::from(exit_signal), 0, 0, 0, 0, 0];
                let call = Call::plain(seq, syscall_number(libc::SYS_clone), flags);
                self.run_syscall(thread, task, libc::SYS_clone, args, call)
            }
            Work::ThreadExit(status) => self.exit(task, libc::SYS_exit, status),
            Work::ProcessExit(status) => self.exit(task, libc::SYS_exit_group, status),
            Work::ProcessKilled(signal) => self.kill_with_signal(tid, thread, task, signal),
        }
    }

    fn map_file(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        seq: u64,
        args: [u64; 6],
    ) -> Result<ShadowState, TraceError> {
        let tid = task.tid();
        match self.choose_mapper(thread.pid, &args) {
            Mapper::Program => self.reply_come_home(thread, tid, seq),
            Mapper::Refused => {
                self.reply(thread, tid, seq, -i64::from(libc::ENODEV), FileClass::Other, Bytes::new());
            }
            Mapper::Deputy => {
                let range = args[0]..args[0].saturating_add(args[1]);
                let home = self.processes.get(&thread.pid);
                let overlaps_unfreed_memory = home.is_some_and(|home| home.freeing.overlaps(&range));
                let task = if overlaps_unfreed_memory { self.free_all(thread.pid, task)? } else { task };
                let creates_shared_mapping = args[3] & libc::MAP_SHARED as u64 != 0;
                let call = Call {
                    creates_shared_mapping,
                    ..Call::plain(seq, syscall_number(libc::SYS_mmap), args[4])
                };
                return self.run_syscall(thread, task, libc::SYS_mmap, args, call);
            }
        }
        Ok(thread.park(task))
    }

    fn start_call(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        seq: u64,
        request: Request,
        image: &Bytes,
        issue: Attempt,
    ) -> Result<ShadowState, TraceError> {
        let task = self.ensure_slot_mapped(thread, task)?;
        let base = self.reserved_region.slot(thread.slot);
        let nr = request.nr;
        let mut placed = match place(request, image, base, u32::try_from(SLOT_BYTES).unwrap_or(u32::MAX)) {
            Ok(placed) => placed,
            Err(refusal) => {
                tracing::warn!(tid = task.tid(), %refusal, "rejected a malformed call from the guest");
                self.reply(thread, task.tid(), seq, -i64::from(libc::EIO), FileClass::Other, Bytes::new());
                return Ok(thread.park(task));
            }
        };
        let wants_anchor = placed.anchor.is_some();
        if let Err(errno) = self.authorize(thread, task.tid(), nr, &mut placed) {
            self.reply(thread, task.tid(), seq, -i64::from(errno), FileClass::Other, Bytes::new());
            return Ok(thread.park(task));
        }
        if self.conflicts_with_mappings(thread.pid, nr, &placed, base) {
            self.reply_come_home(thread, task.tid(), seq);
            return Ok(thread.park(task));
        }
        if procvm::write(task.tid(), base, &placed.bytes).is_err() {
            return Err(TraceError::Died(task.tid()));
        }
        let (task, anchor) = self.place_anchor(thread, task, &mut placed)?;
        let args = placed.args;
        let uses_restart_block =
            issue == Attempt::Resumed && thread.has_restart_block && anchor.is_some() == wants_anchor;
        let executed = if uses_restart_block { libc::SYS_restart_syscall } else { i64::from(nr) };
        let deadline =
            thread.deadline.filter(|deadline| issue != Attempt::First && deadline.nr == u64::from(nr));
        let call = Call { placed: Some(placed), anchor, issue, deadline, ..Call::plain(seq, nr, args[0]) };
        self.run_syscall(thread, task, executed, args, call)
    }

    pub(super) fn run_syscall(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        nr: i64,
        args: [u64; 6],
        call: Call,
    ) -> Result<ShadowState, TraceError> {
        self.calls += 1;
        self.side_effect_calls += u64::from(has_side_effects(nr));
        thread.has_restart_block = false;
        thread.deadline = None;
        self.prepare_syscall_from(&thread.base_registers(&task)?, &task, nr, args)?;
        Ok(ShadowState::Calling(task.resume(Resume::Cont, 0)?, call))
    }

    /// Sets the registers so that the thread executes system call `nr` when it is resumed.
    pub(super) fn prepare_syscall(&self, task: &Stopped, nr: i64, args: [u64; 6]) -> Result<(), TraceError> {
        self.prepare_syscall_from(&task.registers()?, task, nr, args)
    }

    /// Like `prepare_syscall`, but takes the other registers from `base` instead of reading them.
    fn prepare_syscall_from(
        &self,
        base: &Registers,
        task: &Stopped,
        nr: i64,
        args: [u64; 6],
    ) -> Result<(), TraceError> {
        let [rdi, rsi, rdx, r10, r8, r9] = args;
        let rax = nr.cast_unsigned();
        let rip = self.reserved_region.code();
        task.set_registers(&Registers { rax, rdi, rsi, rdx, r10, r8, r9, rip, orig_rax: NO_CALL, ..*base })
    }

    /// Sends the result and the output buffers of a completed call to the guest.
    pub(super) fn finish_call(&mut self, thread: &mut Thread, tid: u32, call: Call, result: i64) {
        if call.removes_shared_mapping {
            self.release_unmapped_files();
        }
        if self.may_have_hit_lease(thread.pid, call.nr, result) {
            return self.reply_come_home(thread, tid, call.seq);
        }
        if call.creates_shared_mapping && result >= 0 {
            self.effects.push_back(Effect::Mapped { pid: thread.pid });
        }
        self.effects
            .extend(opened_descriptor(thread.pid, call.nr, result).map(|new| Effect::Opened(tid, new)));
        let base = self.reserved_region.slot(thread.slot);
        let collected = call.placed.as_ref().map_or_else(
            || Ok(Vec::new()),
            |placed| {
                placed.collect(result, |offset, part| {
                    let anchored = call.anchor.and_then(|anchor| anchor.address_of(offset, part.len()));
                    procvm::read(tid, anchored.unwrap_or(base + u64::from(offset)), part)
                })
            },
        );
        let mapped = if call.creates_shared_mapping && result >= 0 {
            self.classify_mapping(thread.pid, result)
        } else {
            MappingKind::File
        };
        match collected {
            Ok(_) if let MappingKind::Shared(part) = mapped => {
                self.reply(thread, tid, call.seq, result, FileClass::Other, part.encode().into());
            }
            Ok(_) if mapped == MappingKind::NeedsHome => self.reply_come_home(thread, tid, call.seq),
            Ok(outputs) => {
                let file = if result >= SPLIT_PIECE_MIN_BYTES {
                    file_class(thread.pid, call.first_arg)
                } else {
                    self.counters_read(thread.pid, &call, &outputs).unwrap_or_default()
                };
                self.reply(thread, tid, call.seq, result, file, outputs.into());
            }
            // The process has died. Its exit is reported separately.
            Err(_) => {
                tracing::debug!(tid, nr = call.nr, "cannot read the outputs of a call: the process has died")
            }
        }
    }

    /// Replies that the call must be made by the program itself at home. The thread waits until the family has come
    /// home.
    pub(super) fn reply_come_home(&mut self, thread: &mut Thread, tid: u32, seq: u64) {
        let message = ToBody::ComeHome { seq };
        thread.replies.store(seq, (message.clone(), Bytes::new()));
        self.effects.push_back(Effect::Send { tid, message, tail: Bytes::new() });
    }

    pub(super) fn reply(
        &mut self,
        thread: &mut Thread,
        tid: u32,
        seq: u64,
        result: i64,
        file: FileClass,
        tail: Bytes,
    ) {
        let message = ToBody::Return { seq, result, file };
        thread.replies.store(seq, (message.clone(), tail.clone()));
        self.effects.push_back(Effect::Send { tid, message, tail });
    }

    fn ensure_slot_mapped(&self, thread: &mut Thread, task: Stopped) -> Result<Stopped, TraceError> {
        if thread.slot_mapped {
            return Ok(task);
        }
        let mask = task.mask()?;
        let mut remote = Remote::trapping(&self.waiter, task, self.reserved_region.code())?;
        map_slot(&mut remote, self.reserved_region, thread.slot)?;
        let task = remote.release()?;
        task.set_mask(mask)?;
        thread.slot_mapped = true;
        Ok(task)
    }

    /// Mirrors a signal action to the deputy. Home's kernel must know which signals are ignored or caught and how
    /// children are reaped. The handlers themselves run in the body.
    fn mirror_action(
        &mut self,
        thread: &Thread,
        task: Stopped,
        signal: i32,
        action: SignalAction,
    ) -> Result<Stopped, TraceError> {
        let Some(home) = self.processes.get_mut(&thread.pid) else { return Ok(task) };
        let former = home.actions.insert(signal, action).unwrap_or_default();
        let mirrored = deputy_action(signal, action);
        if deputy_action(signal, former) == mirrored {
            return Ok(task);
        }
        let memory = home.memory.try_clone().map_err(|_: io::Error| TraceError::Died(task.tid()))?;
        let mask = task.mask()?;
        let remote = Remote::trapping(&self.waiter, task, self.reserved_region.code())?;
        let mut injector = Injector { remote, memory, reserved_region: self.reserved_region };
        if injector.set_action(signal, mirrored).is_err() {
            tracing::debug!(signal, "cannot mirror a signal action to the deputy");
        }
        let task = injector.remote.release()?;
        task.set_mask(mask)?;
        Ok(task)
    }
}

pub(super) fn syscall_number(nr: i64) -> u32 {
    u32::try_from(nr).unwrap_or(u32::MAX)
}

/// Minimum size of a call that can be one piece of a larger, split call.
const SPLIT_PIECE_MIN_BYTES: i64 = 128 * 1024;
