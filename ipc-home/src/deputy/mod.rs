//! The deputies of a family. Each shadow thread executes the system calls of its body thread, one at a time.
//!
//! [`Deputy`] connects the [`Threads`], their [`Processes`], the family's [`Policy`], its [`Coverage`] and its mapped
//! memory, each of which owns its state. It dispatches three kinds of events to them: a body's messages here, queued work
//! in `execute`, and stops in `ptrace`, which holds everything that concerns registers.
//!
//! A *recall* brings the family home. From its start, no call is executed and no signal is forwarded.
//!
//! No method blocks. Each does what is possible now and queues its outputs for [`Deputy::next_effect`].

mod calls;
mod coverage;
mod deferred;
mod descriptors;
mod effects;
mod execute;
mod home_shared;
mod memory;
mod open_denial;
mod permissions;
mod policy;
mod process;
mod ptrace;
mod reconcile;
mod signals;
mod threads;

pub use calls::restart::Starvation;
pub use calls::{Attachable, CallCounts};
pub use coverage::{Coverage, Divergence, Rehearsal, Replay, Uncovered};
pub use effects::Effect;
pub use memory::files;
pub use memory::generations::share_file_generations;
pub use memory::leases::{FileLeases, OpenForWriting, may_lease};
pub use memory::private_files::changing_file_obstacle;
pub use memory::shared::{ProtectError, SharedMemory};
pub use open_denial::DenialRequest;
pub use policy::Policy;
pub use process::Processes;
pub use ptrace::PARKED_TO_IDLE_DELAY;
pub use reconcile::SignalQueueFull;
pub use threads::Threads;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use machine::pid::LocalPid;
use migration::leave::deputize::ShadowThread;
use migration::leave::unused::DeferredUnmaps;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{TraceError, Waiter};
use migration::travel::image::ProcessImage;

use self::calls::work::Work;
use self::coverage::HomeFiles;
use self::effects::Effects;
use self::memory::MappedObjects;
use self::policy::ProcessAfterExec;
use self::process::Process;
use self::ptrace::{Shadow, Tracer};
use self::threads::Thread;
use crate::protocol::{AccessOutcome, FromBody, ToBody};

/// The result of a ptrace operation on a shadow thread.
type TraceResult<T = ()> = Result<T, TraceError>;

/// All deputies of one family.
#[derive(Debug)]
pub struct Deputy {
    tracer: Tracer,
    /// The processes of the family.
    pub processes: Processes,
    /// The threads of all processes. The process of each one is in `processes`.
    pub threads: Threads,
    effects: Effects,
    /// The calls executed so far.
    pub counts: CallCounts,
    /// Whether the family could continue from its recovery point.
    pub coverage: Coverage,
    /// The restrictions on the family's calls.
    pub policy: Policy,
    /// The frozen processes that are about to join, whose mapped files are already monitored.
    pub joining_pids: Vec<LocalPid>,
    mapped_objects: MappedObjects,
}

impl Deputy {
    /// Creates a deputy with no processes yet, for a family with this shared memory and these mapped files.
    #[must_use]
    pub fn new(
        reserved_region: ReservedRegion,
        waiter: Rc<Waiter>,
        shared: SharedMemory,
        leases: FileLeases,
    ) -> Deputy {
        Deputy {
            tracer: Tracer { reserved_region, waiter, open_denials: Rc::default() },
            mapped_objects: MappedObjects::new(shared, leases),
            processes: Processes::default(),
            threads: Threads::default(),
            effects: VecDeque::new(),
            counts: CallCounts::default(),
            coverage: Coverage::new(HomeFiles::default()),
            policy: Policy::new(reserved_region),
            joining_pids: Vec::new(),
        }
    }

    /// Adds a process that has just become a deputy.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn adopt_process(
        &mut self,
        image: &ProcessImage,
        (shadows, unused): (Vec<ShadowThread>, DeferredUnmaps),
    ) -> io::Result<()> {
        let pid = image.pid.to_local_at_home();
        self.coverage.end("a new program");
        let mut process = Process::adopt(image, shadows.len(), unused)?;
        for (slot, ShadowThread { tid, task }) in (0..).zip(shadows) {
            let thread_image = image.threads.iter().find(|thread| thread.tid == tid.to_home_pid_at_home());
            let mask = thread_image.map_or(0, |thread_image| thread_image.signal_mask);
            let shadow = Shadow::from_frozen(self.tracer.clone(), task, slot, mask);
            let mut thread = Thread::new(pid, shadow);
            thread.calls.deadline = thread_image.and_then(|thread_image| thread_image.deadline);
            let head_address = thread_image.map_or(0, |thread_image| thread_image.robust_list.0);
            thread.robust_list = process.memory.adopt_robust_list(&thread.shadow, head_address);
            self.threads.insert(thread);
        }
        self.processes.insert(process);
        Ok(())
    }

    /// Removes a process that has called exec, which destroyed its shadow threads.
    pub fn remove_process(&mut self, pid: LocalPid) {
        self.threads.executed.remove(&pid);
        self.processes.remove(pid);
        let threads = self.threads.take_where(|thread| thread.pid == pid);
        threads.for_each(|(tid, _)| self.coverage.on_thread_gone(tid));
    }

    /// Returns the next queued message for the body or event for the warden.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns the family's shared memory.
    pub fn shared_memory(&mut self) -> &mut SharedMemory {
        &mut self.mapped_objects.shared
    }

    /// Returns the file leases (fcntl(2)) on the files that the family has mapped.
    pub fn leases(&mut self) -> &mut FileLeases {
        &mut self.mapped_objects.leases
    }

    /// Returns the PIDs of the family in ascending order.
    pub fn pids(&self) -> impl Iterator<Item = LocalPid> {
        self.processes.pids()
    }

    /// Returns whether every process of the family has exited or been removed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pids().next().is_none()
    }

    /// Returns whether this process exists and is not exiting.
    #[must_use]
    pub fn is_alive(&self, pid: LocalPid) -> bool {
        self.processes.contains(pid) && self.threads.of_process(pid).any(|thread| !thread.shadow.is_exiting())
    }

    /// Handles a message from a body thread.
    pub fn on_body_message(&mut self, tid: LocalPid, body_message: FromBody, tail: Bytes) {
        let is_recalled = self.threads.is_recalled();
        // Ignore late messages from a thread whose process has exited. Its guest is notified of that exit.
        let Some(thread) = self.threads.get_mut(tid) else { return };
        if let Some(seq) = body_message.call_seq() {
            let is_in_progress = thread.has_call(seq);
            if !thread.calls.register_call(&mut self.effects, seq, is_in_progress) {
                return;
            }
            // If an earlier call is still executing, the guest's `InterruptCall` for it was lost in a migration.
            if !thread.shadow.is_aborting() {
                thread.shadow.abort();
            }
        }
        let work = match body_message {
            FromBody::AttachThread { .. } | FromBody::CachedCalls(_) => return,
            FromBody::LocalOpen(_) => {
                return tracing::warn!(%tid, "the guest has opened a file that is not held");
            }
            FromBody::ReadAhead(chunk, key) => {
                let process = self.processes.get_mut(thread.pid).filter(|_| !self.policy.is_confined());
                let (tail, key) =
                    process.and_then(|process| process.read_chunk(&chunk, key)).unwrap_or_default();
                let message = ToBody::FileChunk(chunk, key);
                return self.effects.push_back(Effect::SendToBody { tid, message, tail, attachable: None });
            }
            FromBody::ConfirmChanges => {
                return self.effects.push_back(Effect::message(tid, ToBody::ChangesReceived));
            }
            FromBody::RenewContact(number) => {
                return self.effects.push_back(Effect::message(tid, ToBody::ContactRenewed(number)));
            }
            FromBody::ProcMaps(pid) => {
                thread.body_maps_text = Some((pid.to_local_at_home(), tail));
                return;
            }
            FromBody::SignalAck(number) => {
                self.coverage.end(coverage::RECEIVED_SIGNAL);
                return thread.acknowledge_signals(number);
            }
            FromBody::Call { seq, .. } if is_recalled => {
                return thread.calls.reply_restart(&mut self.effects, seq);
            }
            FromBody::Call { seq, request, attempt, wants } => {
                thread.calls.set_wants(seq, &request, wants);
                Work::Call { seq, request, inputs: tail, attempt }
            }
            FromBody::RemoteAccess { seq, .. } if is_recalled || thread.signals.is_job_stopped() => {
                return thread.calls.reply_access(&mut self.effects, seq, AccessOutcome::Retry);
            }
            FromBody::RemoteAccess { seq, access } => Work::RemoteAccess { seq, access },
            FromBody::RobustList(_) | FromBody::DescriptorChange(_) if self.policy.is_confined() => return,
            FromBody::DescriptorChange(change) => {
                return self.queue_change(tid, Work::DescriptorChange(change));
            }
            FromBody::Write(batch) => Work::Write(batch, tail),
            FromBody::RobustList(head) => {
                thread.robust_list.head = head;
                Work::RobustList
            }
            FromBody::InterruptCall { seq } if !thread.has_call(seq) => return,
            FromBody::FinishPendingCall { seq } | FromBody::InterruptCall { seq } => {
                return thread.abort_call(&mut self.effects, seq);
            }
            FromBody::MapFile { seq, args } => Work::MapFile { seq, args },
            FromBody::Unmap { seq, start, end } => Work::Unmap { seq, range: start..end },
            FromBody::CloneTask { seq, flags, exit_signal } => Work::Clone { seq, flags, exit_signal },
            FromBody::Exec { seq, request } => Work::Exec { seq, request, inputs: tail },
            FromBody::SignalMask(mask) => Work::SignalMask(mask),
            FromBody::SignalAction(signal, action) => Work::SignalAction(signal, action),
            FromBody::ThreadExit(status) => Work::Exit { nr: libc::SYS_exit, status },
            FromBody::ProcessExit(status) => Work::Exit { nr: libc::SYS_exit_group, status },
            FromBody::ProcessKilled(signal) => Work::ProcessKilled(signal),
        };
        thread.calls.enqueue(work);
        self.wake_thread(tid);
    }

    /// Sets whether load balancing places the family, which then comes home for a private mapping of a changing file, and
    /// whether a fork that starts a pool of workers brings it home.
    pub fn set_balancing(&mut self, is_balanced: bool, recalls_on_worker_fork: bool) {
        (self.policy.is_balanced, self.policy.recalls_on_worker_fork) = (is_balanced, recalls_on_worker_fork);
        self.mapped_objects.shared.is_balanced = is_balanced;
    }

    /// Returns whether a process that has just called `exec` may leave its family and stay at home, so that the
    /// balancer can place it separately.
    #[must_use]
    pub fn may_stay_home_after_exec(&self, pid: LocalPid) -> bool {
        let exec = ProcessAfterExec {
            is_confined: self.policy.is_confined(),
            has_other_processes: self.pids().any(|other| other != pid && self.is_alive(other)),
            has_shared_memory_open: self.mapped_objects.shared.has_openable_objects()
                && self.mapped_objects.shared.is_open_in_process(pid),
        };
        exec.stays_at_home()
    }

    /// Returns whether all of `range` lies in home-shared mappings of the process. A confined family has none.
    #[must_use]
    pub fn is_home_shared(&self, pid: LocalPid, range: Range<u64>) -> bool {
        self.processes.get(pid).is_some_and(|process| process.home_shared.admits(&self.policy, &range))
    }

    /// Releases the leases of files that no process of the family has mapped any more. If that cannot be determined,
    /// all are kept.
    pub fn release_unmapped_files(&mut self) {
        let pids = self.processes.pids().chain(self.joining_pids.iter().copied());
        if let Ok(mapped) = self.mapped_objects.files_in_use(&self.threads, pids) {
            self.mapped_objects.leases.retain(&mapped);
        }
    }
}
