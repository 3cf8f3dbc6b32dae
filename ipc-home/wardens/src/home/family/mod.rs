//! The family's processes at home: the program before it leaves, and its deputies while it is away.

mod adoptee;
pub(super) mod claims;
mod failed_process;
mod footprint;
mod freezing;
mod kinship;
pub(super) mod last_exit;
pub(super) mod loss;
mod mapped_files;
mod offer;
mod privileges;
mod probes;
mod shared_opens;
mod sharer_record;
mod switches;

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::rc::Rc;

use file_cache::Mode;
use ipc_home::deputy::{Deputy, FileLeases, Rehearsal, Replay, SharedMemory};
use machine::pid::LocalPid;
use machine::sys::pidfd;
use migration::arrive::stub::BuildError;
use migration::back::{return_home, timeouts};
use migration::cpu::{MicroarchLevel, linker};
use migration::leave::sharers::MemorySharers;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{TraceError, Waiter};
use migration::travel::image::{FamilyImage, ProcessImage};

use self::claims::AloneMark;
use self::failed_process::FailedProcess;
use self::freezing::spawn_deadline_helper;
use self::kinship::Kinship;
use self::shared_opens::ShmOpenWatcher;
use self::sharer_record::SharerRecord;
use self::switches::Switches;
use super::status::describe_exit;
use super::{EventSender, MoveError, MoveResult, WardenContext};
use crate::control::Sharing;
use crate::{describe, failpoints};

pub(super) use self::freezing::thaw;

pub(super) struct Family {
    pub(super) context: Rc<WardenContext>,
    pub(super) waiter: Rc<Waiter>,
    events: EventSender,
    /// UID of the user who ran the program when it was offered for migration.
    program_uid: Option<u32>,
    /// The deputies, while the family is away.
    pub(super) deputy: Option<Deputy>,
    /// The restored processes of a recovery, while they repeat their appends.
    pub(super) replay: Option<Replay>,
    /// The replay that has borrowed the deputies' threads while the guest is silent.
    pub(super) rehearsal: Option<Rehearsal>,
    pub(super) reserved_region: Option<ReservedRegion>,
    /// The processes that share memory with the family's first process, and therefore leave home with it.
    pub(super) memory_sharers: MemorySharers,
    /// Held from the start of a departure alone until the family is home again.
    pub(super) alone_mark: Option<AloneMark>,
    /// File leases on the program's mapped files, until the deputies take them over.
    file_leases: FileLeases,
    /// The family's shared memory, until the deputies take it over.
    shared: SharedMemory,
    shm_open_watcher: Option<ShmOpenWatcher>,
    sharer_record: SharerRecord,
    /// The CPU feature level that the migrated program is limited to, if it was started with one.
    cpu_level: Option<MicroarchLevel>,
    /// The switches as of the last departure, because a deputy has no environment.
    switches: Switches,
    /// Size of the largest rseq(2) area among the family's threads when it left home.
    pub(super) rseq_bytes: u32,
    /// Number of calls with lasting side effects that were executed before the last migration.
    pub(super) effectful_calls_at_move: u64,
    /// Whether the agent wants new processes to leave the family while it is away, so that they can migrate separately.
    pub(super) detaches_new_processes: bool,
    /// Whether no user has requested the current or last move to a guest.
    pub(super) was_moved_automatically: bool,
    /// Whether all private file mappings are monitored. New ones are only while the family is balanced.
    are_private_mappings_guarded: bool,
    /// Whether a guest that the family runs at, or may be about to run at, has CPU numbers that home lacks.
    has_larger_guest: bool,
    /// The attributes that a process must share with the family to be adopted, if any can be.
    kinship: Option<Kinship>,
    /// The processes that are still traced after a failed adoption.
    strays: HashSet<LocalPid>,
}

impl Family {
    pub(super) fn new(context: Rc<WardenContext>, waiter: Rc<Waiter>, events: EventSender) -> Family {
        Family {
            context,
            waiter,
            events,
            program_uid: None,
            deputy: None,
            replay: None,
            rehearsal: None,
            reserved_region: None,
            memory_sharers: MemorySharers::default(),
            alone_mark: None,
            file_leases: FileLeases::default(),
            shared: SharedMemory::default(),
            shm_open_watcher: None,
            sharer_record: SharerRecord::default(),
            cpu_level: None,
            switches: Switches::default(),
            rseq_bytes: 0,
            effectful_calls_at_move: 0,
            detaches_new_processes: false,
            was_moved_automatically: false,
            are_private_mappings_guarded: false,
            has_larger_guest: false,
            kinship: None,
            strays: HashSet::new(),
        }
    }

    /// Returns the process that represents the family: the first one, or another if the first has exited.
    pub(super) fn representative_pid(&self) -> LocalPid {
        let pids = || self.deputy.iter().flat_map(Deputy::pids);
        pids().find(|pid| *pid == self.context.pid).or_else(|| pids().next()).unwrap_or(self.context.pid)
    }

    /// Returns all processes of the family. At home, these are the processes that would leave together.
    pub(super) fn pids(&self) -> Vec<LocalPid> {
        match &self.deputy {
            Some(deputy) => deputy.pids().collect(),
            None if self.replay.is_some() => self.traced_pids(),
            None if self.memory_sharers.pids.is_empty() => vec![self.context.pid],
            None => self.memory_sharers.pids.clone(),
        }
    }

    /// Returns the deputies, or the processes of a replay.
    pub(super) fn traced_pids(&self) -> Vec<LocalPid> {
        self.deputy.iter().flat_map(Deputy::pids).chain(self.replay.iter().flat_map(Replay::pids)).collect()
    }

    /// Finds the processes that would leave home now. Memory that stays at home for one process does so for all, so a
    /// process leaves alone if one of its sharers has done so.
    pub(super) fn find_departing(&self, sharing: Sharing) -> io::Result<MemorySharers> {
        if sharing == Sharing::Together {
            let sharers = MemorySharers::for_process(self.context.pid)?;
            if !sharers.pids.iter().skip(1).any(|pid| claims::is_alone(*pid)) {
                return Ok(sharers);
            }
        }
        MemorySharers::alone(self.context.pid)
    }

    /// Returns whether homing decides where the family runs, so that it must avoid the differences that a manual move
    /// accepts.
    pub(super) fn is_balanced(&self) -> bool {
        self.was_moved_automatically || self.detaches_new_processes
    }

    /// Returns whether the family is leaving or has left home alone.
    pub(super) fn is_alone(&self) -> bool {
        self.alone_mark.is_some()
    }

    /// Returns whether every process of a family that is away has exited.
    pub(super) fn has_exited(&self) -> bool {
        self.deputy.as_ref().is_some_and(Deputy::is_empty)
    }

    pub(super) fn has_pending_sigint(&self) -> bool {
        self.deputy.as_ref().is_some_and(|deputy| !deputy.threads.awaiting_signal(libc::SIGINT).is_empty())
    }

    /// Returns the number of calls that the deputies have executed.
    pub(super) fn executed_calls(&self) -> u64 {
        self.deputy.as_ref().map_or(0, |deputy| deputy.counts.executed)
    }

    /// Returns how many of them had lasting side effects.
    pub(super) fn effectful_calls(&self) -> u64 {
        self.deputy.as_ref().map_or(0, |deputy| deputy.counts.with_side_effects)
    }

    /// Returns whether the family may come home on its own request. A confined family may not, because nothing would
    /// confine it at home.
    pub(super) fn may_come_home(&self) -> bool {
        match &self.deputy {
            Some(deputy) => !deputy.policy.is_confined(),
            None => matches!(self.context.confinement(), Ok(None)),
        }
    }

    /// Returns whether a process that has just called `execve` leaves the family and stays at home.
    pub(super) fn detaches_after_exec(&self, pid: LocalPid) -> bool {
        // The first process identifies the family and this warden, so it cannot split off.
        self.detaches_new_processes
            && pid != self.context.pid
            && self.deputy.as_ref().is_some_and(|deputy| deputy.may_stay_home_after_exec(pid))
    }

    /// Returns whether the dynamic linker of a process that has just called `execve` may run at home.
    pub(super) fn may_load_at_home(&mut self, pid: LocalPid) -> bool {
        // The linker detects CPU features, and a family that is limited to a level may be on a guest that lacks home's.
        let keeps_level = |level| MicroarchLevel::requested_by(pid).is_ok_and(|own| own == Some(level));
        // A library could be in shared memory, whose current content is on the guest.
        !self.shared_memory().has_openable_objects()
            && self.cpu_level.is_none_or(keeps_level)
            && self.deputy.as_ref().is_some_and(|deputy| !deputy.processes.ignores_sigtrap(pid))
            && self.has_movable_privileges(pid)
    }

    /// Reads which features the program's environment turns off, if it is about to leave home.
    pub(super) fn read_switches(&mut self) {
        if self.deputy.is_none() {
            self.switches = Switches::read(self.pids());
        }
    }

    /// Returns whether a guest may answer the family's file system calls. Home must see all calls of a confined family.
    pub(super) fn file_cache_mode(&self) -> Mode {
        if self.may_come_home() { self.switches.file_cache } else { Mode::Off }
    }

    /// Returns the directory for the family's recovery points, unless recovery is off for it.
    pub(super) fn recovery_dir(&self) -> Option<&Path> {
        self.context.settings.recovery_dir.as_deref().filter(|_| self.switches.has_recovery)
    }

    /// Collects all pending wait statuses of the family and passes them to the deputy.
    pub(super) fn collect_wait_statuses(&mut self) {
        while let Ok(Some((tid, event))) = self.waiter.poll_any() {
            if self.strays.remove(&tid) {
                adoptee::release_stray(tid, event);
            } else if let Some(deputy) = &mut self.deputy {
                let rehearsal = self.rehearsal.as_mut();
                if rehearsal.is_none_or(|rehearsal| rehearsal.on_wait_event(tid, event, &mut deputy.threads))
                {
                    deputy.on_wait_event(tid, event);
                }
            } else if let Some(replay) = &mut self.replay {
                replay.on_wait_event(tid, event);
            }
        }
    }

    /// Records the CPU feature level of the processes that are leaving home.
    pub(super) fn record_cpu_level(&mut self) -> io::Result<()> {
        self.cpu_level = MicroarchLevel::common_to(&self.memory_sharers.pids)?;
        Ok(())
    }

    /// Checks that a process uses no registers beyond the CPU level it was started with. Code that queries CPUID itself
    /// can exceed that level.
    pub(super) fn check_cpu_level(&self, image: &ProcessImage) -> MoveResult {
        let Some(level) = self.cpu_level else { return Ok(()) };
        let is_exceeded = image.threads.iter().any(|thread| level.is_exceeded_by(&thread.xstate));
        if is_exceeded { Err(MoveError::CpuLevelExceeded(level)) } else { Ok(()) }
    }

    /// Returns the state for the family's deputies, with no processes yet. It takes over the shared memory and the file
    /// leases.
    pub(super) fn new_deputy(&mut self, reserved_region: ReservedRegion) -> Deputy {
        let (mut shared, leases) = (std::mem::take(&mut self.shared), std::mem::take(&mut self.file_leases));
        (shared.is_family_alone, shared.away_mark) = (self.is_alone(), Some(self.context.away_mark()));
        Deputy::new(reserved_region, Rc::clone(&self.waiter), shared, leases)
    }

    /// Discards the state of an aborted migration away from home.
    pub(super) fn abort_departure(&mut self) {
        self.reserved_region = None;
        self.alone_mark = None;
        self.file_leases = FileLeases::default();
        (self.shared, self.shm_open_watcher) = Default::default();
    }

    /// Turns the deputies into the program again, and lets it run, or passes it to the replay if there is one.
    pub(super) fn restore_processes(&mut self, family: FamilyImage) -> MoveResult {
        let reserved_region = self.reserved_region.ok_or(MoveError::AlreadyHome)?;
        self.shared_memory().release_space();
        self.shared_memory().close_all_objects();
        let (mut waits, mut failures) = (Vec::new(), Vec::new());
        // The guest has chosen the PIDs in the image, and a process that cannot be restored is killed.
        let mut unrestored: HashSet<LocalPid> = self.deputy.iter().flat_map(Deputy::pids).collect();
        let images = family.processes.into_iter();
        for mut image in images.filter(|image| unrestored.remove(&image.pid.to_local_at_home())) {
            self.deputy.iter().for_each(|deputy| deputy.threads.copy_deadlines_to(&mut image));
            waits.extend(timeouts::tag_calls_with_deadlines(&mut image));
            failures.extend(self.restore_process(image, reserved_region));
        }
        spawn_deadline_helper(&waits);
        failures.into_iter().for_each(|failure| failure.terminate(self.context.wardens_dir()));
        Ok(())
    }

    /// Restores one process and lets it run natively. The migration is already committed, so the process is lost if this
    /// fails.
    fn restore_process(
        &mut self,
        mut image: ProcessImage,
        reserved_region: ReservedRegion,
    ) -> Option<FailedProcess> {
        let deputy = self.deputy.as_mut()?;
        let pid = image.pid.to_local_at_home();
        let threads = deputy.threads.take_stopped(pid);
        deputy.threads.move_signals_to_image(&deputy.processes, &mut image);
        // After a failure the process may be detached or reaped, so that its PID no longer identifies it.
        let handle = pidfd::open(pid);
        if let Err(error) = linker::enlarge_xsave_area(pid) {
            // The process has probably been killed, which the next step handles.
            tracing::info!(%pid, %error, "cannot enlarge the dynamic linker's register save area");
        }
        let restore = |()| match &mut self.replay {
            Some(replay) => return_home::restore_threads(&mut image, threads, reserved_region, &self.waiter)
                .map(|tasks| replay.add_process(pid, tasks)),
            None => return_home::restore_and_detach(image, threads, reserved_region, &self.waiter),
        };
        match failpoints::check_last_step("restore").map_err(BuildError::from).and_then(restore) {
            Ok(()) => None,
            // The process was killed just now.
            Err(BuildError::Ptrace(TraceError::Died(_))) if describe_exit(pid).is_some() => None,
            Err(error) => {
                let is_killed =
                    matches!(error, BuildError::Ptrace(TraceError::Died(_))) || describe_exit(pid).is_some();
                let error = describe(error);
                tracing::error!(%pid, error, "cannot restore the process at home; killing it");
                let loss =
                    if is_killed { None } else { self.report_failure(pid, "be restored at home", &error) };
                Some(FailedProcess { pid, handle: handle.ok(), loss })
            }
        }
    }

    /// Drops the deputies once the replay has their threads.
    pub(super) fn begin_replay(&mut self) {
        (self.deputy, self.shm_open_watcher) = (None, None);
    }

    /// Drops the deputies once the family runs natively at home.
    pub(super) fn finish_homecoming(&mut self) {
        (self.deputy, self.replay) = (None, None);
        self.record_sharers(&[]);
        self.reserved_region = None;
        self.alone_mark = None;
        self.shm_open_watcher = None;
    }
}
