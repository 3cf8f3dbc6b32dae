//! The bodies of a family on a guest. Their trapped system calls are answered by `handlers` or forwarded home, and
//! replies and signals come back.
//!
//! ```text
//!                 notification                   Return
//!   Running ─────────────────────▶ Waiting ─────────────────▶ Running
//!      │  filter stop (clone, exec, exit, file mmap)             ▲
//!      └──────────▶ Trapped ── message home ── Return, resume ───┘
//! ```
//! Only the reply or SIGKILL can wake a waiting thread. Every signal therefore arrives before the reply to the call
//! that it interrupts, and only home decides which call that is.
//!
//! No method blocks on the network. Each does what is possible now and queues its outputs for [`Guest::next_effect`].

mod calls;
mod channels;
mod handlers;
mod home_shared;
mod memory;
mod signals;
mod tasks;
mod uplink;

pub use calls::come_home::FamilyPermissions;
pub use handlers::StartupHints;
pub use home_shared::filter::HomeSharedFilters;
pub use home_shared::trip_time::TripSummary;
pub use memory::read_only::ReadOnlyMappings;
pub use tasks::process::BodyProcess;
pub use uplink::Effect;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::os::fd::AsFd;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use file_cache::Update;
use machine::pid::{HomePid, LocalPid};
use machine::sys::pidfd;
use migration::arrive::body::Body;
use migration::process::limits::Limits;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{Stopped, Waiter};
use migration::travel::image::{ProcessImage, ThreadImage};
use migration::travel::tracking::SharedWriteHistory;
use transport::KeyHash;

use self::calls::replies::Reply;
use self::calls::trap::resume;
use self::handlers::{FamilyEvent, Handlers};
use self::home_shared::remote_access::HomeSharedFaults;
use self::home_shared::trip_time::TripTimer;
use self::memory::pressure::MemoryPressure;
use self::memory::stored_pages::StoredPages;
use self::signals::QueuedSignals;
use self::signals::crashes::Crashes;
use self::signals::foreign::ForeignSignals;
use self::signals::ignored_sigtrap::ignored_sigtrap_action;
use self::tasks::accounts::CpuAccounts;
use self::tasks::bodies::Bodies;
use self::tasks::freeze::Freeze;
use self::tasks::process::{HomeMappings, MemoryFiles};
use self::tasks::spawn::CloneTracker;
use self::tasks::state::{InterruptedCall, NextState, ThreadState};
use self::tasks::thread::Thread;
use self::uplink::Uplink;
use crate::protocol::{FromBody, ToBody};
use crate::traffic::FamilyTraffic;

/// The guest warden's state for all bodies of one family on this node. It dispatches their events to its fields, each
/// of which owns its state.
#[derive(Debug)]
pub struct Guest {
    bodies: Bodies,
    handlers: Handlers,
    freeze: Freeze,
    signals: QueuedSignals,
    foreign_signals: ForeignSignals,
    crashes: Crashes,
    clones: CloneTracker,
    cpu_accounts: CpuAccounts,
    trip_timer: TripTimer,
    pressure: MemoryPressure,
    home_shared_faults: HomeSharedFaults,
    stored_pages: Option<StoredPages>,
}

impl Guest {
    /// Creates a family with no processes yet. `key` identifies this warden.
    #[must_use]
    pub fn new(
        reserved_region: ReservedRegion,
        waiter: Rc<Waiter>,
        permissions: FamilyPermissions,
        key: KeyHash,
    ) -> Guest {
        Guest {
            bodies: Bodies {
                processes: BTreeMap::new(),
                threads: HashMap::default(),
                home_tids: HashMap::new(),
                reserved_region,
                waiter,
                permissions,
                uplink: Uplink::default(),
                missing_pages: VecDeque::new(),
            },
            handlers: Handlers::new(key),
            freeze: Freeze::default(),
            signals: QueuedSignals::default(),
            foreign_signals: ForeignSignals::default(),
            crashes: Crashes::default(),
            clones: CloneTracker::default(),
            cpu_accounts: CpuAccounts::default(),
            trip_timer: TripTimer::default(),
            pressure: MemoryPressure::default(),
            home_shared_faults: HomeSharedFaults::default(),
            stored_pages: None,
        }
    }

    /// Takes the seccomp listener of the thread whose call the file cache has just answered. Its next call will arrive there.
    pub fn take_answered_listener(&mut self) -> Option<Rc<OwnedFd>> {
        let tid = self.bodies.uplink.statistics.last_cached_caller.take()?;
        Some(Rc::clone(&self.bodies.process_of(tid)?.listener))
    }

    /// Returns the next message for home or request to the warden. Order is preserved for each thread.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.serve_missing_pages();
        self.bodies.uplink.pop(self.stored_pages.as_ref().map(|stored| &stored.store))
    }

    /// Queues the batches of writes that are due. It must follow each event, and be repeated at the returned time.
    pub fn flush_due_writes(&mut self, now: Instant) -> Option<Instant> {
        self.bodies.uplink.flush_due_writes(now)
    }

    /// Applies changes to what home promises.
    pub fn on_file_updates(&mut self, updates: Vec<Update>) {
        updates.into_iter().for_each(|update| self.bodies.uplink.descriptors.cache.apply(update));
    }

    /// Records input that has not arrived on a call stream, and that can tell a program that a file has changed.
    pub fn on_outside_input(&mut self) {
        self.bodies.uplink.descriptors.cache.on_outside_input();
    }

    /// Records how far the family's `CLOCK_MONOTONIC` is ahead of the warden's, in nanoseconds.
    pub fn set_monotonic_lead(&mut self, lead_ns: i64) {
        self.handlers.set_monotonic_lead(lead_ns);
    }

    /// Applies the limits received from home to a process that is about to become a body. After an exec the previous
    /// program's limits are kept.
    pub fn set_limits(&mut self, pid: HomePid, outer_pid: LocalPid, received: Option<Limits>) {
        self.handlers.set_limits(pid, outer_pid, received);
    }

    /// Records the hints for a new program whose body has not run yet.
    pub fn add_startup_hints(&mut self, pid: HomePid, hints: StartupHints) {
        self.handlers.add_startup_hints(&mut self.bodies, pid, hints);
    }

    /// Returns what the family has transferred since it arrived.
    pub fn traffic(&mut self) -> FamilyTraffic {
        let (to_home, from_home) = self.bodies.uplink.statistics.traffic();
        let descriptors = self.bodies.uplink.descriptors.counters();
        FamilyTraffic { to_home, from_home, descriptors, direct: self.channels().written_by_node() }
    }

    /// Adds a process that a migration has restored on this guest. It stays stopped until [`Guest::resume_all`].
    pub fn add_restored_body(&mut self, body: Body, image: &ProcessImage) {
        let pid = body.process.pid;
        self.foreign_signals.expect_pending(image);
        let mut mappings = HomeMappings {
            read_only: ReadOnlyMappings::from_image(image),
            home_shared_filters: HomeSharedFilters::from_image(image),
            ..HomeMappings::default()
        };
        mappings.set_ranges(&image.layout.vmas);
        mappings.home_shared = home_shared::ranges_in(&image.layout.vmas);
        let mut account = self.cpu_accounts.open_account(image);
        let cpu_times: HashMap<_, _> = account.threads.drain(..).collect();
        let process = BodyProcess {
            outer_pid: body.process.outer_pid,
            pidfd: Rc::new(body.process.pidfd),
            files: MemoryFiles::new(body.process.memory),
            home_mappings: mappings,
            uffd_events: Arc::new(body.process.uffd_events),
            vdso: body.process.vdso,
            special_vmas: image.layout.special_vmas.clone(),
            shared: body.process.shared,
            listener: Rc::new(body.listener),
            ignored_sigtrap: ignored_sigtrap_action(image),
            shares_parent_memory: false,
            cpu_account: account,
            write_history: SharedWriteHistory::default(),
            child_uffd: None,
            is_exiting: false,
        };
        self.bodies.uplink.request(Effect::WatchSeccomp { pid, listener: Rc::clone(&process.listener) });
        self.bodies.uplink.request(Effect::WatchUffd { pid, uffd_events: Arc::clone(&process.uffd_events) });
        self.bodies.processes.insert(pid, process);
        for thread in body.threads {
            let tid = thread.tid;
            let outer_tid = thread.task.tid();
            self.bodies.home_tids.insert(outer_tid, tid);
            self.bodies.uplink.open_stream(pid, tid);
            let mut adopted = Thread::new(pid, outer_tid, ThreadState::Frozen(thread.task));
            adopted.cpu_on_earlier_nodes = cpu_times.get(&tid).copied().unwrap_or_default();
            if let Some(saved) = image.threads.iter().find(|saved| saved.tid == tid) {
                let ThreadImage { registers, remaining_timeout, transfer, .. } = saved;
                adopted.seq = saved.last_call_seq;
                adopted.interrupted_at_home = calls::replies::is_call_interrupted(registers);
                adopted.interrupted_call =
                    InterruptedCall::from_registers(registers, *remaining_timeout, *transfer);
                adopted.signals.last_signal_seq = saved.signals_forwarded;
                adopted.signals.pending_rt_count = saved.pending_signals.len() + image.pending_signals.len();
            }
            self.bodies.threads.insert(tid, adopted);
        }
    }

    /// Resumes every stopped thread.
    pub fn resume_all(&mut self) {
        self.resume_all_with(|task| resume(task, 0));
    }

    /// Resumes each frozen thread with `resume`, except one that has a signal to deliver first.
    fn resume_all_with(&mut self, resume: impl Fn(Stopped) -> NextState) {
        let tids: Vec<HomePid> = self.bodies.threads.keys().copied().collect();
        for tid in tids {
            let Some(thread) = self.bodies.threads.get_mut(&tid) else { continue };
            let Some(task) = thread.take_frozen_task() else { continue };
            let next = match thread.signals.undelivered_at_freeze.take().filter(|info| !info.is_fault()) {
                Some(info) => {
                    // The thread may be in a different stop by now, which does not carry the signal's information.
                    let _ = task.set_signal_info(&info);
                    self.resolve_call_then_signal(tid, task, info.signo())
                }
                None => resume(task),
            };
            self.bodies.set_state(tid, next);
        }
    }

    /// Returns the processes by their PID at home.
    #[must_use]
    pub fn processes(&self) -> &BTreeMap<HomePid, BodyProcess> {
        &self.bodies.processes
    }

    /// Returns the home TID of every thread, by its TID in the warden's PID namespace.
    #[must_use]
    pub fn home_tids(&self) -> &HashMap<LocalPid, HomePid> {
        &self.bodies.home_tids
    }

    /// Returns the number of threads of all processes.
    #[must_use]
    pub fn total_threads(&self) -> usize {
        self.bodies.threads.len()
    }

    /// Returns the number of threads in one process.
    #[must_use]
    pub fn thread_count(&self, pid: HomePid) -> usize {
        self.bodies.thread_count(pid)
    }

    /// Returns, by name, the number of calls that failed because they needed home and the program could not come home.
    #[must_use]
    pub fn refused_calls(&self) -> &BTreeMap<&'static str, u64> {
        &self.bodies.uplink.statistics.refused_calls
    }

    /// Returns the number of forwarded calls and their payload bytes in both directions.
    #[must_use]
    pub fn calls_and_bytes(&self) -> (u64, u64) {
        (self.bodies.uplink.statistics.forwarded_calls, self.bodies.uplink.statistics.forwarded_bytes)
    }

    /// Kills a body, because its deputy has exited or has called exec.
    pub fn kill_process(&mut self, pid: HomePid) {
        self.cpu_accounts.save_final_usage(&self.bodies, pid);
        if let Some(process) = self.bodies.processes.get_mut(&pid) {
            process.is_exiting = true;
            // This fails only if the body is already dead.
            let _ = pidfd::send_signal(process.pidfd.as_fd(), libc::SIGKILL);
        } else if self.bodies.has_clone_in_progress() {
            // Home's reply to the clone uses another stream and may arrive later.
            self.clones.exited_before_reply.insert(pid);
        }
    }

    /// Returns whether any process is exiting.
    #[must_use]
    pub fn has_exiting_process(&self) -> bool {
        self.bodies.processes.values().any(|process| process.is_exiting)
    }

    /// Returns whether a process exists and is not exiting.
    #[must_use]
    pub fn is_running(&self, pid: HomePid) -> bool {
        self.bodies.processes.get(&pid).is_some_and(|process| !process.is_exiting)
    }

    /// Handles a message from a shadow thread.
    pub fn on_home_message(&mut self, tid: HomePid, home_message: ToBody, tail: &Bytes) {
        if !self.bodies.threads.contains_key(&tid) {
            return;
        }
        self.bodies.uplink.on_home_message(tid, &home_message, tail);
        self.handlers.observe(&mut self.bodies, tid, FamilyEvent::MessageFromHome(&home_message));
        match home_message {
            ToBody::CallResult { seq, result, file } => self.on_reply(tid, seq, Reply { result, file, tail }),
            ToBody::AccessResult { seq, outcome } => self.on_access_result(tid, seq, &outcome),
            ToBody::LocksReleased => home_shared::robust_list::on_locks_released(&mut self.bodies, tid),
            ToBody::ComeHome { seq, is_mapping_too_large } => {
                self.on_come_home_reply(tid, seq, is_mapping_too_large)
            }
            ToBody::FileChunk(chunk, Some(key)) => self.store_chunk(&key, chunk.offset, tail),
            ToBody::Signal { number, info } => self.on_signal(tid, number, &info),
            // These concern only the uplink and the handlers.
            ToBody::FallBack(_)
            | ToBody::Reopened(_)
            | ToBody::PromiseWithdrawn(_)
            | ToBody::FileSnapshot(..)
            | ToBody::FileChunk(..)
            | ToBody::DescriptorTable { .. }
            | ToBody::WriteConfirmed { .. }
            | ToBody::ContactRenewed(_)
            | ToBody::ChangesReceived => {}
            ToBody::Stop => signals::mirror_job_control(&mut self.bodies, tid, true),
            ToBody::Continue => signals::mirror_job_control(&mut self.bodies, tid, false),
        }
    }

    /// Sends a message that creates, replaces or ends a thread or process, or a remote access. The handlers see it first.
    fn send_lifecycle_message(&mut self, tid: HomePid, message: FromBody, tail: Bytes) {
        self.handlers.observe(&mut self.bodies, tid, FamilyEvent::LifecycleMessage(&message));
        self.bodies.uplink.send_with_tail(tid, message, tail);
    }
}

/// Returns the C `int` in the low 32 bits of a register or system call argument.
fn low_i32(word: u64) -> i32 {
    low_u32(word).cast_signed()
}

/// Returns the C `unsigned int` in the low 32 bits of a register or system call argument.
fn low_u32(word: u64) -> u32 {
    u32::try_from(word & 0xffff_ffff).unwrap_or(0)
}
