//! Runs a [`Replay`] in the deputies of a family whose guest is silent, before that guest is given up.
//!
//! A replay can fail, so a guest that may still answer is given up only once its *rehearsal* has caught up. The threads'
//! state is then a recovery point that needs no replay. In any other case they become shadow threads again.
//!
//! A rehearsal therefore installs only what it can take back: private memory, registers, signal masks, rseq and the offsets
//! of inputs. It makes only [reversible](Reversible) calls, and its signals are held as in any recall.

use std::time::Duration;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::signal::{IGNORED_BY_DEFAULT, in_set};
use machine::sys::wait::Event;
use migration::arrive::body::finish_thread_restore;
use migration::arrive::restorer::ProcessRestorer;
use migration::arrive::stub::BuildError;
use migration::leave::capture::abort_rseq_section;
use migration::process::batch::SyscallBatch;
use migration::process::memory::open_memory;
use migration::process::remote::Injector;
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::travel::image::{Backing, FamilyImage, ProcessImage, ThreadImage, Vma};
use migration::travel::pages::PAGE;
use migration::travel::protection_keys::MappingKeys;

use super::replay::Reversible;
use super::rewind::{call_on, rewind_offsets};
use super::undo_log::Files;
use super::{Divergence, RECEIVED_SIGNAL, Replay, Uncovered};
use crate::deputy::{Deputy, Threads, TraceResult};

/// A replay that can be taken back. The deputies must stay [recalled](Deputy::recall) while it exists.
#[derive(Debug)]
pub struct Rehearsal {
    replay: Replay,
    point: FamilyImage,
    held_signal_count: usize,
}

impl Rehearsal {
    /// Returns whether the deputies could return to their present state after a rehearsal from this point.
    #[must_use]
    pub fn is_possible(deputy: &mut Deputy, point: &FamilyImage) -> bool {
        let is_private = |vma: &Vma| !matches!(vma.backing, Backing::Shared { .. } | Backing::HomeShared);
        let is_plain = |process: &ProcessImage| {
            process.pending_signals.is_empty()
                && process.mdwe_flags == 0
                && process.mapping_keys == MappingKeys::default()
                && process.layout.guards.is_empty()
                && process.layout.vmas.iter().all(is_private)
        };
        let has_shared_files = deputy.shared_memory().has_openable_objects();
        let (log, files) = (&deputy.coverage.log, &mut deputy.coverage.files);
        !has_shared_files
            && !log.has_remapped
            && log.opened.iter().all(|descriptor| std::fs::read_link(descriptor.link()).is_err())
            && point.processes.iter().all(is_plain)
            && point.threads().all(|thread| thread.pending_signals.is_empty() && thread.transfer.bytes == 0)
            // Closing a file would release the locks on it.
            && point.processes.iter().all(|process| {
                let pid = process.pid.to_local_at_home();
                deputy.processes.contains(pid) && !files.may_have_posix_lock(pid)
            })
            // Only a guest that is frozen expects its calls to be interrupted.
            && deputy.threads.iter().all(|thread| {
                thread.shadow.is_without_work()
                    && thread.calls.queue.is_empty()
                    && !thread.signals.is_job_stopped()
                    && files.shares_table(thread.pid, thread.calls.tid)
            })
    }

    /// Prepares a rehearsal that [is possible](Rehearsal::is_possible). It must be [rolled back](Rehearsal::roll_back) unless
    /// it catches up, and the point's memory must be restored before it [starts](Rehearsal::start).
    ///
    /// # Errors
    /// Returns why the family gets no replay.
    pub fn new(deputy: &Deputy, point: FamilyImage) -> Result<Rehearsal, Uncovered> {
        let coverage = &deputy.coverage;
        let mut kept_ranges = coverage.file_ranges.clone();
        for process in &point.processes {
            let kept = kept_ranges.entry(process.pid.to_local_at_home()).or_default();
            kept.insert(deputy.tracer.reserved_region.range());
            kept.extend(process.layout.special_vmas.iter().map(|vma| vma.start..vma.end.max(vma.start + 1)));
        }
        let masks = deputy.threads.iter().map(|thread| (thread.calls.tid, thread.shadow.signal_mask));
        let rewound = coverage.log.moved_descriptors().collect();
        let reversible = Reversible { kept_ranges, rewound, guest_masks: masks.collect() };
        let replay = Replay::of_appends(&coverage.log, Some(reversible)).ok().flatten();
        Ok(Rehearsal { replay: replay.ok_or(Uncovered::UnreadableOutput)?, point, held_signal_count: 0 })
    }

    /// Lets the shadow threads run the program from its point.
    ///
    /// # Errors
    /// Fails if a thread dies, or another process has moved an offset.
    pub fn start(&mut self, deputy: &mut Deputy) -> Result<(), Uncovered> {
        rewind_offsets(&deputy.coverage.log, &mut deputy.threads)?;
        for process in &self.point.processes {
            let tasks = restore_threads(deputy, process).map_err(|_| Uncovered::UndoFailed)?;
            self.replay.add_process(process.pid.to_local_at_home(), tasks);
        }
        Ok(())
    }

    /// Handles a wait status. Returns whether it concerns the deputy too.
    pub fn on_wait_event(&mut self, tid: LocalPid, mut event: Event, threads: &mut Threads) -> bool {
        if !self.replay.contains(tid) {
            return true;
        }
        if let Event::Signal(number) = event {
            let task = Running::attached(tid).stopped();
            let is_fault = task.signal_info().is_ok_and(|info| info.is_fault());
            if !is_fault {
                threads.hold_signal_if_any(&task, event);
                self.held_signal_count += 1;
            }
            if is_fault || !self.can_wait(number, threads.process_of(tid)) {
                self.replay.fail(Divergence::ChangedInput(RECEIVED_SIGNAL));
            }
            event = Event::Stop(libc::SIGTRAP);
        }
        self.replay.on_wait_event(tid, event);
        if event.is_terminated() {
            self.stop();
        }
        event.is_terminated()
    }

    /// Returns whether a signal would wait for a silent guest too, or do nothing.
    fn can_wait(&self, signal: i32, pid: Option<LocalPid>) -> bool {
        let process = self.point.processes.iter().find(|process| Some(process.pid.to_local_at_home()) == pid);
        let is_caught = process.is_some_and(|process| process.has_handler(signal));
        (is_caught && signal != libc::SIGINT || in_set(IGNORED_BY_DEFAULT, signal))
            && self.held_signal_count < HELD_SIGNALS_MAX
    }

    /// See [`Replay::has_ended`].
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.replay.has_ended()
    }

    /// Returns whether the family has caught up.
    ///
    /// # Errors
    /// As for [`Replay::poll`].
    pub fn poll(&mut self, age: Duration) -> Result<bool, Divergence> {
        self.replay.poll(age)
    }

    /// Asks all threads to stop.
    pub fn stop(&mut self) {
        self.replay.fail(Divergence::Stalled);
    }

    /// Returns whether all threads have stopped.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.replay.is_stopped()
    }

    /// Returns the stopped threads to the deputies, and the image that continues them in the memory that they have now.
    ///
    /// # Errors
    /// Fails if a thread has died. The others are returned all the same.
    pub fn return_threads(&mut self, deputy: &mut Deputy) -> TraceResult<FamilyImage> {
        let (mut image, mut outcome) = (self.point.clone(), Ok(()));
        for process in &mut image.processes {
            // The mappings have their advice and locks already.
            process.layout.vmas.clear();
            for thread in &mut process.threads {
                let program_break = return_thread(deputy, &mut self.replay, thread);
                outcome = outcome.and(program_break.map(|address| process.mm_fields.brk = address));
            }
        }
        outcome.map(|()| image)
    }

    /// Ends a rehearsal whose threads have [returned](Rehearsal::return_threads) in order to continue at home.
    pub fn keep(self, deputy: &mut Deputy) {
        // The deadlines belong to calls of the body.
        for image in self.point.threads() {
            if let Some(thread) = deputy.threads.get_mut(image.tid.to_local_at_home()) {
                thread.calls.deadline = None;
            }
        }
    }

    /// Lets deputies whose threads have [returned](Rehearsal::return_threads) serve their guest again.
    pub fn roll_back(self, deputy: &mut Deputy) {
        // These calls fail only in a process that has been killed, or for a descriptor that is closed already.
        for descriptor in self.replay.opened() {
            call_on(&mut deputy.threads, descriptor, libc::SYS_close, [0, 0]);
        }
        for file in deputy.coverage.log.descriptions.iter().filter(|file| file.has_moved()) {
            call_on(
                &mut deputy.threads,
                file.descriptor,
                libc::SYS_lseek,
                [file.offset, libc::SEEK_SET as u64],
            );
        }
        for process in &self.point.processes {
            let _ = release_memory(deputy, process);
        }
        deputy.cancel_recall();
    }
}

/// Takes the shadow threads of a process, and makes them ready to run its image.
fn restore_threads(deputy: &mut Deputy, image: &ProcessImage) -> Result<Vec<Stopped>, BuildError> {
    let (pid, reserved_region) = (image.pid.to_local_at_home(), deputy.tracer.reserved_region);
    let restore = |task: Stopped| {
        let tid = task.tid();
        let thread = image.threads.iter().find(|thread| thread.tid.to_local_at_home() == tid);
        let thread = thread.ok_or(TraceError::Died(tid))?;
        let remote = Injector::with_trap_code(&deputy.tracer.waiter, task, reserved_region.code_address())?;
        let mut restorer = ProcessRestorer { remote, memory: open_memory(pid)?, reserved_region };
        if tid == pid {
            restorer.restore_process(image, None, u64::MAX)?;
        }
        // The other registrations matter only to an exit or a signal handler.
        let alternate_stack = (0, libc::SS_DISABLE, 0);
        let only_rseq = ThreadImage { rseq: thread.rseq, alternate_stack, ..ThreadImage::default() };
        restorer.restore_thread(image.pid, &only_rseq)?;
        Ok(finish_thread_restore(restorer, thread)?.0)
    };
    deputy.threads.take_stopped(pid).into_iter().map(|shadow| restore(shadow.task)).collect()
}

/// Makes a stopped thread a shadow thread again, and stores its state in `image`. Returns the program break.
fn return_thread(deputy: &mut Deputy, replay: &mut Replay, image: &mut ThreadImage) -> TraceResult<u64> {
    let tid = image.tid.to_local_at_home();
    let shadow = &mut deputy.threads.get_mut(tid).ok_or(TraceError::Died(tid))?.shadow;
    let task = Running::attached(tid).stopped();
    replay.reveal_signal_mask(&task)?;
    (image.registers, image.xstate, image.signal_mask) =
        (task.registers()?, task.xstate()?, task.signal_mask()?);
    let (rseq, memory) = (image.rseq, open_memory(tid).map_err(|_| TraceError::Died(tid))?);
    abort_rseq_section(&mut image.registers, rseq, &memory);
    shadow.take_back(task)?;
    shadow.inject_keeping_stop(false, |remote| {
        // This fails for a thread that has no area.
        let _ = remote
            .call(libc::SYS_rseq, [rseq.pointer, rseq.size.into(), RSEQ_UNREGISTER, rseq.signature.into()])?;
        remote.call_checked("reading the program break", libc::SYS_brk, [0])
    })
}

/// Frees all private memory of a deputy, except the pages with the command line, which `ps` shows.
fn release_memory(deputy: &mut Deputy, image: &ProcessImage) -> TraceResult {
    let (pid, reserved) = (image.pid.to_local_at_home(), deputy.tracer.reserved_region.range());
    let (arguments, mut batch) = (image.mm_fields.arg_start & !(PAGE - 1), SyscallBatch::default());
    let maps = procfs::maps(pid).map_err(|_| TraceError::Died(pid))?;
    for map in maps.iter().filter(|map| !map.is_vdso_related() && !reserved.contains(&map.start)) {
        if map.inode == 0 {
            let end = if (map.start..map.end).contains(&arguments) { arguments } else { map.end };
            batch.push_optional(libc::SYS_munmap, [map.start, end - map.start]);
        } else {
            batch.push_optional(
                libc::SYS_madvise,
                [map.start, map.end - map.start, libc::MADV_DONTNEED as u64],
            );
        }
    }
    deputy.processes.get_mut(pid).ok_or(TraceError::Died(pid))?.memory.forget_private_pages();
    let leader = deputy.threads.get_mut(pid).ok_or(TraceError::Died(pid))?;
    leader.shadow.inject_keeping_stop(false, |remote| batch.run(remote))
}

const RSEQ_UNREGISTER: u64 = 1;

/// Maximum number of signals that wait for the end of a rehearsal.
const HELD_SIGNALS_MAX: usize = 1024;
