//! The deputies of a family. Each shadow thread executes the system calls of its body thread, one at a time.
//!
//! [`calls`] queues each thread's calls and caches its last reply, [`signals`] tracks the signals sent to it, and
//! [`calls::execute`] checks a call and replies to it. In between, an [`CallExecutor`] runs the call. [`ptrace`] implements that
//! interface and holds everything that concerns registers and ptrace stops.
//!
//! A *recall* brings the family home. From its start, no call is executed and no signal is forwarded.
//!
//! No method blocks. Each does what is possible now and queues its outputs for [`Deputy::next_effect`].

mod calls;
mod descriptors;
mod home_shared;
mod memory;
mod ptrace;
mod reconcile;
mod signals;
mod split;
mod state;

pub use home_shared::RemoteAccessCount;
pub use memory::files;
pub use memory::leases::{FileLeases, OpenForWriting};
pub use memory::private_files::changing_file_obstacle;
pub use memory::shared::{ProtectError, SharedMemory};
pub use ptrace::PARKED_TO_IDLE_DELAY;
pub use signals::SignalQueueFull;
pub use state::Effect;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use machine::pid::LocalPid;
use migration::leave::deputize::ShadowThread;
use migration::leave::unused::DeferredUnmaps;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{TraceError, Waiter};
use migration::travel::image::ProcessImage;

use crate::confinement::Confinement;
use crate::protocol::{AccessOutcome, FromBody, ToBody};
use calls::execute::CallExecutor;
use calls::work::Work;
use home_shared::HomeSharedRanges;
use memory::MappedObjects;
use ptrace::{DeputyMemory, Shadow, Tracer};
use state::{Effects, Process, Thread};

/// The result of a ptrace operation on a shadow thread.
type TraceResult<T = ()> = Result<T, TraceError>;

/// All deputies of one family.
#[derive(Debug)]
pub struct Deputy {
    tracer: Tracer,
    /// The family's processes, by PID.
    processes: BTreeMap<LocalPid, Process>,
    threads: HashMap<LocalPid, Thread>,
    /// New tasks whose first stop was reported before their parent's clone event.
    stopped_before_clone_event: HashSet<LocalPid>,
    /// The processes that have called exec and have not been removed yet. The warden handles their stops.
    executed: HashSet<LocalPid>,
    effects: Effects,
    /// Number of calls executed so far.
    executed_calls: u64,
    /// Number of executed calls that had side effects.
    side_effect_calls: u64,
    /// The restrictions on the family's system calls, if it is confined.
    confinement: Option<Confinement>,
    /// The family is coming home, so no more calls are executed.
    is_recalled: bool,
    /// The `siginfo_t` of each signal that has arrived since the family started to come home, by thread.
    signals_during_recall: HashMap<LocalPid, Vec<Vec<u8>>>,
    mapped_objects: MappedObjects,
    /// Whether a fork that starts a pool of worker processes brings the family home first.
    recalls_on_worker_fork: bool,
    /// Whether load balancing places the family; see [`Deputy::set_balanced`].
    is_balanced: bool,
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
            tracer: Tracer { reserved_region, waiter },
            mapped_objects: MappedObjects::new(shared, leases),
            processes: BTreeMap::new(),
            threads: HashMap::new(),
            stopped_before_clone_event: HashSet::new(),
            executed: HashSet::new(),
            effects: VecDeque::new(),
            executed_calls: 0,
            side_effect_calls: 0,
            confinement: None,
            is_recalled: false,
            recalls_on_worker_fork: false,
            is_balanced: false,
            signals_during_recall: HashMap::new(),
        }
    }

    /// Returns the process that a thread of the family belongs to.
    #[must_use]
    pub fn process_of(&self, tid: LocalPid) -> Option<LocalPid> {
        self.threads.get(&tid).map(|thread| thread.pid)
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
        let actions = image.actions.iter().copied().collect();
        let mut memory = DeputyMemory::open(pid, u32::try_from(shadows.len()).unwrap_or(u32::MAX), unused)?;
        let home_shared = HomeSharedRanges::from_layout(pid, &image.layout)?;
        for (slot, ShadowThread { tid, task }) in (0..).zip(shadows) {
            let thread_image = image.threads.iter().find(|thread| thread.tid == tid.to_home_pid_at_home());
            let mask = thread_image.map_or(0, |thread_image| thread_image.signal_mask);
            let shadow = Shadow::from_frozen(self.tracer.clone(), task, slot, mask);
            let mut thread = Thread::new(pid, shadow);
            thread.calls.deadline = thread_image.and_then(|thread_image| thread_image.deadline);
            let head_address = thread_image.map_or(0, |thread_image| thread_image.robust_list.0);
            thread.robust_list = memory.adopt_robust_list(&thread.shadow, head_address);
            self.threads.insert(tid, thread);
        }
        self.processes.insert(pid, Process::new(memory, home_shared, actions, false));
        Ok(())
    }

    /// Removes a process that has called exec, which destroyed its shadow threads.
    pub fn remove_process(&mut self, pid: LocalPid) {
        self.executed.remove(&pid);
        self.processes.remove(&pid);
        self.threads.retain(|_, thread| thread.pid != pid);
    }

    /// Returns the next queued message for the body or event for the warden.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns the number of forwarded system calls that the family's deputies have executed.
    #[must_use]
    pub fn executed_calls(&self) -> u64 {
        self.executed_calls
    }

    /// Returns the number of executed calls that had side effects; see
    /// [`has_side_effects`](crate::syscall::at_home::has_side_effects).
    #[must_use]
    pub fn side_effect_calls(&self) -> u64 {
        self.side_effect_calls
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
        self.processes.keys().copied()
    }

    /// Returns whether the shadow threads have stopped executing calls because the family is coming home.
    #[must_use]
    pub fn is_recalled(&self) -> bool {
        self.is_recalled
    }

    /// Returns the number of threads in all processes.
    #[must_use]
    pub fn thread_count(&self) -> usize {
        self.threads.len()
    }

    fn threads_of(&self, pid: LocalPid) -> impl Iterator<Item = &Thread> {
        self.threads.values().filter(move |thread| thread.pid == pid)
    }

    /// Returns whether every process of the family has exited or been removed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty()
    }

    /// Returns whether this process exists and is not exiting.
    #[must_use]
    pub fn is_alive(&self, pid: LocalPid) -> bool {
        self.processes.contains_key(&pid) && self.threads_of(pid).any(|thread| !thread.shadow.is_exiting())
    }

    /// Returns whether this task belongs to the family.
    #[must_use]
    pub fn has_thread(&self, tid: LocalPid) -> bool {
        self.threads.contains_key(&tid)
    }

    /// Returns whether the process can return home to make a call itself.
    fn can_come_home(&self, pid: LocalPid) -> bool {
        !self.is_confined() && self.processes.get(&pid).is_some_and(|process| !process.is_vfork_child)
    }

    /// Describes the state and queued work of each thread, for logs.
    #[must_use]
    pub fn describe_threads(&self) -> Vec<String> {
        let describe = |thread: &Thread| {
            let queue: Vec<_> = thread.calls.queue.iter().map(Work::name).collect();
            format!("{}, queued: {queue:?}", thread.describe())
        };
        self.threads.values().map(describe).collect()
    }

    /// Queues a message without a payload for a body thread.
    fn notify_body(&mut self, tid: LocalPid, message: ToBody) {
        self.effects.push_back(Effect::SendToBody { tid, message, tail: Bytes::new() });
    }

    /// Handles a message from a body thread.
    pub fn on_body_message(&mut self, tid: LocalPid, body_message: FromBody, tail: Bytes) {
        // Ignore late messages from a thread whose process has exited. Its guest is notified of that exit.
        let Some(thread) = self.threads.get_mut(&tid) else { return };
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
            FromBody::AttachThread { .. }
            | FromBody::CachedCalls(_)
            | FromBody::RequestSnapshot(_)
            | FromBody::RequestDescriptorTable => return,
            FromBody::LocalOpen(_) => {
                return tracing::warn!(%tid, "the guest has opened a file that is not held");
            }
            FromBody::ReadAhead(chunk, key) => return self.send_chunk(tid, chunk, key),
            FromBody::ConfirmChanges => return self.notify_body(tid, ToBody::ChangesReceived),
            FromBody::RenewContact(number) => return self.notify_body(tid, ToBody::ContactRenewed(number)),
            FromBody::ProcMaps(pid) => {
                thread.body_maps_text = Some((pid.to_local_at_home(), tail));
                return;
            }
            FromBody::SignalAck(number) => return thread.acknowledge_signals(number),
            FromBody::Call { seq, .. } if self.is_recalled => {
                return thread.calls.reply_restart(&mut self.effects, seq);
            }
            FromBody::Call { seq, request, attempt } => Work::Call { seq, request, inputs: tail, attempt },
            FromBody::RemoteAccess { seq, .. } if self.is_recalled || thread.signals.is_job_stopped => {
                return thread.calls.reply_access(&mut self.effects, seq, AccessOutcome::Retry);
            }
            FromBody::RemoteAccess { seq, access } => Work::RemoteAccess { seq, access },
            FromBody::RobustList(_) | FromBody::DescriptorChange(_) if self.confinement.is_some() => return,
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
            FromBody::UnmapLinkerCache(range) => Work::UnmapLinkerCache(range),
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
}

/// Locks a mutex, even if another thread has panicked while holding it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
