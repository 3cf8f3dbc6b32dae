//! Executes work items in shadow threads and sends their results.

use std::io;

use bytes::Bytes;
use migration::arrive::work::Work as Hands;
use migration::leave::deputize::{deputy_action, map_slot};
use migration::process::foothold::SLOT_BYTES;
use migration::process::remote::Remote;
use migration::process::tracee::{Stopped, TraceError};
use migration::sys::procvm;
use migration::sys::ptrace::{NO_CALL, Registers, Resume};
use migration::travel::image::SignalAction;

use super::Deputy;
use super::births::birth_flags;
use super::descriptors::{file_class, may_cut_a_record, opened};
use super::mapped::{Mapped, Mapper};
use super::restart::interrupted_before;
use super::state::{Effect, Shadow, Thread};
use super::work::{Call, Work};
use crate::protocol::{FileClass, Issue, ToBody};
use crate::syscall::at_home::is_lasting;
use crate::syscall::commands::ioctl_name;
use crate::syscall::marshal::{Request, place};

impl Deputy {
    /// Starts a work item. An error means that the thread has died or stopped responding.
    pub(super) fn start(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        work: Work,
    ) -> Result<Shadow, TraceError> {
        let tid = task.tid();
        if let Some((seq, nr, first, issue)) = work.call()
            && !thread.unheard.is_empty()
        {
            // The body made this call before it received a signal that is in flight to it. The handler must run first.
            let result = interrupted_before(nr, issue, || file_class(thread.pid, first));
            thread.deadline = None;
            tracing::debug!(tid, seq, nr, "a call raced with a signal in flight and is treated as interrupted");
            self.answer(thread, tid, seq, result, FileClass::Other, Bytes::new());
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
                if self.can_come_home(thread.pid) && may_cut_a_record(thread.pid, &request) =>
            {
                self.come_home(thread, tid, seq);
                Ok(thread.park(task))
            }
            Work::Call { seq, request, .. }
                if ioctl_name(request.nr, &request.args) == Some("PROCMAP_QUERY") =>
            {
                self.query_mappings(thread, task, seq, request.args[0])
            }
            Work::Call { seq, request, image, issue } => self.call(thread, task, seq, request, &image, issue),
            Work::Exec { seq, request, image } => self.call(thread, task, seq, request, &image, Issue::First),
            Work::MapFile { seq, args } if !self.may_map(&args) => {
                self.answer(thread, tid, seq, -i64::from(libc::EPERM), FileClass::Other, Bytes::new());
                Ok(thread.park(task))
            }
            Work::MapFile { seq, args } => self.map_file(thread, task, seq, args),
            Work::Unmap { seq, range } => self.unmap(thread, task, seq, range),
            Work::Birth { seq, flags, .. } if self.is_out_of_slots(thread.pid, flags) => {
                tracing::warn!(pid = thread.pid, "clone refused: the process has too many threads");
                self.answer(thread, tid, seq, -i64::from(libc::EAGAIN), FileClass::Other, Bytes::new());
                Ok(thread.park(task))
            }
            Work::Birth { seq, flags, .. } if self.forks_at_home(thread.pid, flags) => {
                self.come_home(thread, tid, seq);
                self.effects.push_back(Effect::Fork { pid: thread.pid });
                Ok(thread.park(task))
            }
            Work::Birth { seq, flags, exit_signal } => {
                let args = [birth_flags(flags) | u64::from(exit_signal), 0, 0, 0, 0, 0];
                let call = Call::plain(seq, number(libc::SYS_clone), flags);
                self.run(thread, task, libc::SYS_clone, args, call)
            }
            Work::ThreadExit(status) => self.exit(task, libc::SYS_exit, status),
            Work::ProcessExit(status) => self.exit(task, libc::SYS_exit_group, status),
            Work::ProcessKilled(signal) => self.die_by(tid, thread, task, signal),
        }
    }

    fn map_file(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        seq: u64,
        args: [u64; 6],
    ) -> Result<Shadow, TraceError> {
        let tid = task.tid();
        match self.mapper(thread.pid, &args) {
            Mapper::Program => self.come_home(thread, tid, seq),
            Mapper::Refused => {
                self.answer(thread, tid, seq, -i64::from(libc::ENODEV), FileClass::Other, Bytes::new());
            }
            Mapper::Deputy => {
                let range = args[0]..args[0].saturating_add(args[1]);
                let home = self.processes.get(&thread.pid);
                let is_in_the_way = home.is_some_and(|home| home.freeing.concerns(&range));
                let task = if is_in_the_way { self.free_all(thread.pid, task)? } else { task };
                let shares_file = args[3] & libc::MAP_SHARED as u64 != 0;
                let call = Call { shares_file, ..Call::plain(seq, number(libc::SYS_mmap), args[4]) };
                return self.run(thread, task, libc::SYS_mmap, args, call);
            }
        }
        Ok(thread.park(task))
    }

    fn call(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        seq: u64,
        request: Request,
        image: &Bytes,
        issue: Issue,
    ) -> Result<Shadow, TraceError> {
        let task = self.with_slot(thread, task)?;
        let base = self.foothold.slot(thread.slot);
        let nr = request.nr;
        let mut placed = match place(request, image, base, u32::try_from(SLOT_BYTES).unwrap_or(u32::MAX)) {
            Ok(placed) => placed,
            Err(refusal) => {
                tracing::warn!(tid = task.tid(), %refusal, "rejected a malformed call from the guest");
                self.answer(thread, task.tid(), seq, -i64::from(libc::EIO), FileClass::Other, Bytes::new());
                return Ok(thread.park(task));
            }
        };
        let wants_anchor = placed.anchor.is_some();
        if let Err(errno) = self.admit(thread, task.tid(), nr, &mut placed) {
            self.answer(thread, task.tid(), seq, -i64::from(errno), FileClass::Other, Bytes::new());
            return Ok(thread.park(task));
        }
        if self.conflicts_with_mappings(thread.pid, nr, &placed, base) {
            self.come_home(thread, task.tid(), seq);
            return Ok(thread.park(task));
        }
        if procvm::write(task.tid(), base, &placed.bytes).is_err() {
            return Err(TraceError::Died(task.tid()));
        }
        let (task, anchor) = self.anchor(thread, task, &mut placed)?;
        let args = placed.args;
        let goes_on = issue == Issue::Resumed && thread.keeps_block && anchor.is_some() == wants_anchor;
        let executed = if goes_on { libc::SYS_restart_syscall } else { i64::from(nr) };
        let deadline =
            thread.deadline.filter(|deadline| issue != Issue::First && deadline.nr == u64::from(nr));
        let call = Call { placed: Some(placed), anchor, issue, deadline, ..Call::plain(seq, nr, args[0]) };
        self.run(thread, task, executed, args, call)
    }

    pub(super) fn run(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        nr: i64,
        args: [u64; 6],
        call: Call,
    ) -> Result<Shadow, TraceError> {
        self.calls += 1;
        self.lasting_calls += u64::from(is_lasting(nr));
        thread.keeps_block = false;
        thread.deadline = None;
        self.launch_from(&thread.base(&task)?, &task, nr, args)?;
        Ok(Shadow::Calling(task.resume(Resume::Cont, 0)?, call))
    }

    /// Sets the registers so that the thread executes system call `nr` when it is resumed.
    pub(super) fn launch(&self, task: &Stopped, nr: i64, args: [u64; 6]) -> Result<(), TraceError> {
        self.launch_from(&task.registers()?, task, nr, args)
    }

    /// Like `prepare_syscall`, but takes the other registers from `base` instead of reading them.
    fn launch_from(
        &self,
        base: &Registers,
        task: &Stopped,
        nr: i64,
        args: [u64; 6],
    ) -> Result<(), TraceError> {
        let [rdi, rsi, rdx, r10, r8, r9] = args;
        let rax = nr.cast_unsigned();
        let rip = self.foothold.code();
        task.set_registers(&Registers { rax, rdi, rsi, rdx, r10, r8, r9, rip, orig_rax: NO_CALL, ..*base })
    }

    /// Sends the result and the output buffers of a completed call to the guest.
    pub(super) fn finish(&mut self, thread: &mut Thread, tid: u32, call: Call, result: i64) {
        if call.unshares_file {
            self.release_unmapped_files();
        }
        if self.has_met_lease(thread.pid, call.nr, result) {
            return self.come_home(thread, tid, call.seq);
        }
        if call.shares_file && result >= 0 {
            self.effects.push_back(Effect::Mapped { pid: thread.pid });
        }
        self.effects.extend(opened(thread.pid, call.nr, result).map(|new| Effect::Opened(tid, new)));
        let base = self.foothold.slot(thread.slot);
        let collected = call.placed.as_ref().map_or_else(
            || Ok(Vec::new()),
            |placed| {
                placed.collect(result, |offset, part| {
                    let anchored = call.anchor.and_then(|anchor| anchor.address_of(offset, part.len()));
                    procvm::read(tid, anchored.unwrap_or(base + u64::from(offset)), part)
                })
            },
        );
        let mapped =
            if call.shares_file && result >= 0 { self.mapped(thread.pid, result) } else { Mapped::File };
        match collected {
            Ok(_) if let Mapped::Shared(part) = mapped => {
                self.answer(thread, tid, call.seq, result, FileClass::Other, part.tell().into());
            }
            Ok(_) if mapped == Mapped::AtHome => self.come_home(thread, tid, call.seq),
            Ok(outputs) => {
                let file = if result >= LARGE {
                    file_class(thread.pid, call.first)
                } else {
                    self.counters_read(thread.pid, &call, &outputs).unwrap_or_default()
                };
                self.answer(thread, tid, call.seq, result, file, outputs.into());
            }
            // The process has died. Its exit is reported separately.
            Err(_) => tracing::debug!(tid, nr = call.nr, "cannot read the outputs of a call: the process has died"),
        }
    }

    /// Replies that the call must be made by the program itself at home. The thread waits until the family has come
    /// home.
    pub(super) fn come_home(&mut self, thread: &mut Thread, tid: u32, seq: u64) {
        let message = ToBody::ComeHome { seq };
        thread.replies.answered(seq, (message.clone(), Bytes::new()));
        self.effects.push_back(Effect::Send { tid, message, tail: Bytes::new() });
    }

    pub(super) fn answer(
        &mut self,
        thread: &mut Thread,
        tid: u32,
        seq: u64,
        result: i64,
        file: FileClass,
        tail: Bytes,
    ) {
        let message = ToBody::Return { seq, result, file };
        thread.replies.answered(seq, (message.clone(), tail.clone()));
        self.effects.push_back(Effect::Send { tid, message, tail });
    }

    fn with_slot(&self, thread: &mut Thread, task: Stopped) -> Result<Stopped, TraceError> {
        if thread.slot_mapped {
            return Ok(task);
        }
        let mask = task.mask()?;
        let mut remote = Remote::trapping(&self.waiter, task, self.foothold.code())?;
        map_slot(&mut remote, self.foothold, thread.slot)?;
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
        let remote = Remote::trapping(&self.waiter, task, self.foothold.code())?;
        let mut hands = Hands { remote, memory, foothold: self.foothold };
        if hands.set_action(signal, mirrored).is_err() {
            tracing::debug!(signal, "cannot mirror a signal action to the deputy");
        }
        let task = hands.remote.release()?;
        task.set_mask(mask)?;
        Ok(task)
    }
}

pub(super) fn number(nr: i64) -> u32 {
    u32::try_from(nr).unwrap_or(u32::MAX)
}

/// Minimum size of a call that can be one piece of a larger, split call.
const LARGE: i64 = 128 * 1024;
