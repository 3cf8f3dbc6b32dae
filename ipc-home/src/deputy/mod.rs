//! The deputies of a family. Each shadow thread executes the system calls of its body thread, one at a time.
//!
//! ```text
//! Parked ── work ──▶ Calling ── int3 after the call ──▶ Parked
//! Calling ── signal with a handler ──▶ send Signal, then Return ──▶ Parked
//! Parked ── 2 ms without work ──▶ Idle ── work: interrupt and stop ──▶ Parked
//! ```
//! A parked thread receives no signals, because the kernel does not wake a stopped tracee. A thread without work
//! therefore idles in pause(2) with the body's signal mask, where home's kernel delivers signals to it as usual.
//!
//! No method blocks. Each does what is possible now and queues its outputs for [`Deputy::next_effect`].

mod anchor;
mod clones;
mod confined;
mod deadlines;
mod descriptors;
mod events;
mod execute;
mod exit;
pub mod files;
mod freeing;
mod guard;
mod halt;
mod idle;
mod leases;
mod mapped;
mod name_caches;
mod passed_fds;
mod proc_files;
mod release;
mod restart;
mod shared;
mod signals;
mod slots;
mod split;
mod state;
mod transitions;
mod unmapped;
mod work;

pub use idle::IDLE_AFTER;
pub use leases::{Leases, OpenForWriting};
pub use shared::{ProtectError, SharedMemory};
pub use signals::SignalQueueFull;
pub use state::{DeputyProcess, Effect, ShadowState};

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::fs::OpenOptions;
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use handoff::replies::CallStatus;
use migration::leave::deputize::ShadowThread;
use migration::leave::unused::UnusedMemory;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Waiter;
use migration::travel::image::ProcessImage;

use crate::confinement::Confinement;
use crate::protocol::FromBody;
use freeing::Freeing;
use slots::Slots;
use state::Thread;
use work::Work;

/// All deputies of one family.
#[derive(Debug)]
pub struct Deputy {
    reserved_region: ReservedRegion,
    waiter: Rc<Waiter>,
    processes: BTreeMap<u32, DeputyProcess>,
    threads: HashMap<u32, Thread>,
    /// New tasks whose first stop was reported before their parent's clone event.
    early_stops: HashSet<u32>,
    effects: VecDeque<Effect>,
    calls: u64,
    /// Number of executed calls that had side effects.
    side_effect_calls: u64,
    /// Present if the family is confined.
    confinement: Option<Confinement>,
    /// The family is coming home, so no more calls are executed.
    recalled: bool,
    /// Signals that arrived since the recall, by thread.
    held_signals: HashMap<u32, Vec<Vec<u8>>>,
    shared: SharedMemory,
    leases: Leases,
    /// A fork that starts a pool of workers brings the family home.
    splits_at_forks: bool,
}

impl Deputy {
    /// Creates a deputy with no processes yet, for a family with this shared memory and these mapped files.
    #[must_use]
    pub fn new(
        reserved_region: ReservedRegion,
        waiter: Rc<Waiter>,
        shared: SharedMemory,
        leases: Leases,
    ) -> Deputy {
        Deputy {
            shared,
            leases,
            reserved_region,
            waiter,
            processes: BTreeMap::new(),
            threads: HashMap::new(),
            early_stops: HashSet::new(),
            effects: VecDeque::new(),
            calls: 0,
            side_effect_calls: 0,
            confinement: None,
            recalled: false,
            splits_at_forks: false,
            held_signals: HashMap::new(),
        }
    }

    /// Adds a process that has just become a deputy.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn adopt(
        &mut self,
        image: &ProcessImage,
        (shadows, unused): (Vec<ShadowThread>, UnusedMemory),
    ) -> io::Result<()> {
        let pid = image.pid;
        let actions = image.actions.iter().copied().collect();
        let memory = OpenOptions::new().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
        self.processes.insert(
            pid,
            DeputyProcess {
                memory,
                actions,
                slots: Slots::with_used(slot_number(shadows.len())),
                anchored: BTreeSet::new(),
                freeing: Freeing::new(unused),
                is_vfork_child: false,
            },
        );
        for (slot, ShadowThread { tid, task }) in shadows.into_iter().enumerate() {
            let thread_image = image.threads.iter().find(|thread| thread.tid == tid);
            let mask = thread_image.map_or(0, |thread_image| thread_image.mask);
            let mut thread = Thread::new(pid, slot_number(slot), mask, ShadowState::Parked(task));
            thread.has_restart_block = true;
            thread.deadline = thread_image.and_then(|thread_image| thread_image.deadline);
            self.threads.insert(tid, thread);
        }
        Ok(())
    }

    /// Removes a process that has called exec, which destroyed its shadow threads.
    pub fn forget(&mut self, pid: u32) {
        self.processes.remove(&pid);
        self.threads.retain(|_, thread| thread.pid != pid);
    }

    /// Returns the next queued message for the body or event for the warden.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns the number of calls executed so far.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.calls
    }

    /// Returns the number of executed calls that had side effects; see
    /// [`has_side_effects`](crate::syscall::at_home::has_side_effects).
    #[must_use]
    pub fn side_effect_calls(&self) -> u64 {
        self.side_effect_calls
    }

    /// Returns the family's shared memory.
    pub fn shared(&mut self) -> &mut SharedMemory {
        &mut self.shared
    }

    /// Returns the leases on the files that the family has mapped.
    pub fn leases(&mut self) -> &mut Leases {
        &mut self.leases
    }

    /// Returns the PIDs of the family in ascending order.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.processes.keys().copied()
    }

    /// Returns the number of threads in all processes.
    #[must_use]
    pub fn threads(&self) -> usize {
        self.threads.len()
    }

    /// Returns the number of threads in one process.
    #[must_use]
    pub fn thread_count(&self, pid: u32) -> usize {
        self.threads.values().filter(|thread| thread.pid == pid).count()
    }

    /// Returns whether no process is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty()
    }

    /// Returns whether this process exists and is not exiting.
    #[must_use]
    pub fn is_alive(&self, pid: u32) -> bool {
        let is_live = |thread: &Thread| thread.pid == pid && !matches!(thread.state, ShadowState::Exiting(_));
        self.processes.contains_key(&pid) && self.threads.values().any(is_live)
    }

    /// Returns whether this task belongs to the family.
    #[must_use]
    pub fn has_thread(&self, tid: u32) -> bool {
        self.threads.contains_key(&tid)
    }

    /// Handles a message from a body thread.
    pub fn body_message(&mut self, tid: u32, body_message: FromBody, tail: Bytes) {
        // Ignore late messages from a thread whose process has exited. Its guest is notified of that exit.
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        if let Some(seq) = body_message.call_seq() {
            let is_in_progress = thread.has_call(seq);
            match thread.replies.on_call(seq, is_in_progress) {
                CallStatus::New => thread.abandon_call(),
                CallStatus::InProgress => return,
                CallStatus::Answered((body_message, tail)) => {
                    let (body_message, tail) = (body_message.clone(), tail.clone());
                    return self.effects.push_back(Effect::Send { tid, message: body_message, tail });
                }
                CallStatus::Stale => {
                    return tracing::warn!(tid, seq, "ignoring a call with a stale sequence number");
                }
            }
        }
        match body_message {
            FromBody::Attach { .. } => return,
            FromBody::Mappings(pid) => {
                thread.mappings = Some((pid, tail));
                return;
            }
            FromBody::SignalAck(number) => return thread.acknowledge_signals(number),
            FromBody::Call { seq, .. } if self.recalled => return self.reject_late_call(tid, seq),
            FromBody::Call { seq, request, attempt } => {
                thread.enqueue(Work::Call { seq, request, image: tail, issue: attempt });
            }
            FromBody::Interrupt { seq } if !thread.has_call(seq) => return,
            FromBody::FinishPending { seq } | FromBody::Interrupt { seq } => {
                return self.abort_call(tid, seq);
            }
            FromBody::MapFile { seq, args } => thread.enqueue(Work::MapFile { seq, args }),
            FromBody::Unmap { seq, start, end } => thread.enqueue(Work::Unmap { seq, range: start..end }),
            FromBody::Spawn { seq, flags, exit_signal } => {
                thread.enqueue(Work::Clone { seq, flags, exit_signal });
            }
            FromBody::Exec { seq, request } => {
                thread.enqueue(Work::Exec { seq, request, image: tail });
            }
            FromBody::SignalMask(mask) => thread.enqueue(Work::Mask(mask)),
            FromBody::SignalAction(signal, action) => thread.enqueue(Work::Action(signal, action)),
            FromBody::ThreadExit(status) => thread.enqueue(Work::ThreadExit(status)),
            FromBody::ProcessExit(status) => thread.enqueue(Work::ProcessExit(status)),
            FromBody::ProcessKilled(signal) => thread.enqueue(Work::ProcessKilled(signal)),
        }
        self.wake(tid);
    }
}

fn slot_number(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(u32::MAX)
}

fn low_32_bits(message: u64) -> u32 {
    u32::try_from(message & 0xffff_ffff).unwrap_or(0)
}
