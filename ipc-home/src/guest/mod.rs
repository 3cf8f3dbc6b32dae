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
//! No method blocks on the network. Each does what is possible now and queues its outputs for [`GuestFamily::next_effect`].

mod calls;
mod channels;
mod handlers;
mod home_shared;
mod memory;
mod signals;
mod tasks;
mod uplink;

pub use calls::come_home::FamilyPermissions;
pub use home_shared::filter::HomeSharedFilters;
pub use home_shared::trip_time::TripSummary;
pub use memory::Pager;
pub use memory::read_only::ReadOnlyMappings;
pub use signals::Signals;
pub use tasks::bodies::Bodies;
pub use tasks::process::BodyProcess;
pub use uplink::{Effect, Uplink};

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use machine::pid::{HomePid, LocalPid};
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
use self::home_shared::trip_time::TripTimer;
use self::signals::ignored_sigtrap::ignored_sigtrap_action;
use self::tasks::accounts::CpuAccounts;
use self::tasks::freeze::Freeze;
use self::tasks::process::{HomeMappings, MemoryFiles};
use self::tasks::spawn::CloneTracker;
use self::tasks::state::{InterruptedCall, NextState, ThreadState};
use self::tasks::thread::Thread;
use crate::protocol::ToBody;

/// The guest warden's state for all bodies of one family on this node. It dispatches their events to its fields, each
/// of which owns its state.
#[derive(Debug)]
pub struct GuestFamily {
    /// The processes and threads.
    pub bodies: Bodies,
    /// The missing pages of their mappings.
    pub pager: Pager,
    /// Their signals.
    pub signals: Signals,
    handlers: Handlers,
    clones: CloneTracker,
    trip_timer: TripTimer,
}

impl GuestFamily {
    /// Creates a family with no processes yet. `key` identifies this warden.
    #[must_use]
    pub fn new(
        reserved_region: ReservedRegion,
        waiter: Rc<Waiter>,
        permissions: FamilyPermissions,
        key: KeyHash,
    ) -> GuestFamily {
        GuestFamily {
            bodies: Bodies {
                processes: BTreeMap::new(),
                threads: HashMap::default(),
                home_tids: HashMap::new(),
                reserved_region,
                waiter,
                permissions,
                uplink: Uplink::new(permissions.file_cache, key),
                missing_pages: VecDeque::new(),
                freeze: Freeze::default(),
                cpu_accounts: CpuAccounts::default(),
                exited_before_reply: HashSet::new(),
            },
            handlers: Handlers::default(),
            pager: Pager::default(),
            signals: Signals::default(),
            clones: CloneTracker::default(),
            trip_timer: TripTimer::default(),
        }
    }

    /// Returns the next message for home or request to the warden. Order is preserved for each thread.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.serve_missing_pages();
        self.bodies.uplink.pop(self.pager.store())
    }

    /// Records how far the family's `CLOCK_MONOTONIC` is ahead of the warden's, in nanoseconds.
    pub fn set_monotonic_lead(&mut self, lead_ns: i64) {
        self.handlers.futex.monotonic_lead_ns = lead_ns;
    }

    /// Applies the limits received from home to a process that is about to become a body. After an exec the previous
    /// program's limits are kept.
    pub fn set_limits(&mut self, pid: HomePid, outer_pid: LocalPid, received: Option<Limits>) {
        self.handlers.limits.set(pid, outer_pid, received);
    }

    /// Returns the `PR_SET_MDWE` flags for the body of this image. The image of a new program lacks those that it inherits.
    pub fn mdwe_flags(&mut self, image: &ProcessImage) -> u8 {
        self.handlers.limits.mdwe_flags(image.pid, image.mdwe_flags)
    }

    /// Adds a process that a migration has restored on this guest. It stays stopped until [`GuestFamily::resume_all`].
    pub fn add_restored_body(&mut self, body: Body, image: &ProcessImage) {
        let pid = body.process.pid;
        self.signals.foreign.expect_pending(image);
        let mut mappings = HomeMappings {
            read_only: ReadOnlyMappings::from_image(image),
            home_shared_filters: HomeSharedFilters::from_image(image),
            ..HomeMappings::default()
        };
        mappings.set_ranges(&image.layout.vmas);
        mappings.home_shared = home_shared::ranges_in(&image.layout.vmas);
        let mut account = self.bodies.cpu_accounts.open_account(image);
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
            is_reported_killed: false,
        };
        self.bodies.uplink.request(Effect::WatchSeccomp(Rc::clone(&process.listener)));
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
                    self.signals.resolve_call_then_signal(&mut self.bodies, tid, task, info.signo())
                }
                None => resume(task),
            };
            self.bodies.set_state(tid, next);
        }
    }

    /// Handles a message from a shadow thread.
    pub fn on_home_message(&mut self, tid: HomePid, home_message: ToBody, tail: &Bytes) {
        if !self.bodies.threads.contains_key(&tid) {
            return;
        }
        self.bodies.uplink.on_home_message(tid, &home_message, tail);
        self.handlers.observe(&mut self.bodies, tid, FamilyEvent::MessageFromHome(&home_message));
        match home_message {
            ToBody::CallResult { seq, result, file, attachments } => {
                let content_bytes = attachments.as_ref().map_or(0, |attachments| attachments.content_bytes);
                let (tail, content) = tail.split_at(tail.len().saturating_sub(content_bytes));
                let attachments = attachments.as_deref().map(|attachments| (attachments, content));
                self.on_reply(tid, seq, Reply { result, file, tail, attachments })
            }
            ToBody::AccessResult { seq, outcome } => self.on_access_result(tid, seq, &outcome),
            ToBody::LocksReleased => home_shared::robust_list::on_locks_released(&mut self.bodies, tid),
            ToBody::ComeHome { seq, is_mapping_too_large } => {
                self.on_come_home_reply(tid, seq, is_mapping_too_large)
            }
            ToBody::FileChunk(chunk, Some(key)) => self.pager.store_chunk(&key, chunk.offset, tail),
            ToBody::Signal { number, info } => self.on_signal(tid, number, &info),
            // These concern only the uplink and the handlers.
            ToBody::FallBack(_)
            | ToBody::Reopened(_)
            | ToBody::PromiseWithdrawn(_)
            | ToBody::FileChunk(..)
            | ToBody::WriteConfirmed { .. }
            | ToBody::ContactRenewed(_)
            | ToBody::ChangesReceived => {}
            ToBody::MappedFileChanged => self.bodies.hold_threads(),
            ToBody::Stop => signals::mirror_job_control(&mut self.bodies, tid, true),
            ToBody::Continue => signals::mirror_job_control(&mut self.bodies, tid, false),
        }
    }
}
