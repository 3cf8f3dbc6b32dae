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
mod births;
mod confined;
mod deadlines;
mod descriptors;
mod doze;
mod end;
mod events;
mod execute;
pub mod files;
mod freeing;
mod guard;
mod halt;
mod leases;
mod mapped;
mod name_caches;
mod proc_files;
mod release;
mod restart;
mod rights;
mod shared;
mod signals;
mod slots;
mod split;
mod state;
mod turn;
mod unmapped;
mod work;

pub use doze::DOZE_AFTER;
pub use leases::Leases;
pub use shared::{SharedMemory, Unprotected};
pub use state::{Effect, Home, Shadow};

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::fs::OpenOptions;
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use migration::leave::deputize::ShadowThread;
use migration::leave::unused::UnusedMemory;
use migration::process::foothold::Foothold;
use migration::process::tracee::Waiter;
use migration::travel::image::ProcessImage;

use crate::confinement::Confinement;
use crate::guest::Terms;
use crate::protocol::FromBody;
use crate::replies::Asked;
use freeing::Freeing;
use slots::Slots;
use state::Thread;
use work::Work;

/// All deputies of one family.
#[derive(Debug)]
pub struct Deputy {
    foothold: Foothold,
    waiter: Rc<Waiter>,
    processes: BTreeMap<u32, Home>,
    threads: HashMap<u32, Thread>,
    /// New tasks whose first stop was reported before their parent's clone event.
    early: HashSet<u32>,
    effects: VecDeque<Effect>,
    calls: u64,
    /// Number of executed calls that had side effects.
    lasting_calls: u64,
    /// Present if the family is confined.
    confinement: Option<Confinement>,
    /// The family is coming home, so no more calls are executed.
    recalled: bool,
    /// The protocol features of the current guest.
    terms: Terms,
    /// Signals that arrived since the recall, by thread.
    held: HashMap<u32, Vec<Vec<u8>>>,
    shared: SharedMemory,
    leases: Leases,
    /// A fork that starts a pool of workers brings the family home.
    splits_at_forks: bool,
}

impl Deputy {
    /// Creates a deputy with no processes yet, for a family with this shared memory and these mapped files.
    #[must_use]
    pub fn new(foothold: Foothold, waiter: Rc<Waiter>, shared: SharedMemory, leases: Leases) -> Deputy {
        Deputy {
            shared,
            leases,
            foothold,
            waiter,
            processes: BTreeMap::new(),
            threads: HashMap::new(),
            early: HashSet::new(),
            effects: VecDeque::new(),
            calls: 0,
            lasting_calls: 0,
            confinement: None,
            recalled: false,
            splits_at_forks: false,
            terms: Terms::default(),
            held: HashMap::new(),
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
            Home {
                memory,
                actions,
                slots: Slots::given(slot_number(shadows.len())),
                anchored: BTreeSet::new(),
                freeing: Freeing::of(unused),
                borrows_memory: false,
            },
        );
        for (slot, ShadowThread { tid, task }) in shadows.into_iter().enumerate() {
            let seen = image.threads.iter().find(|thread| thread.tid == tid);
            let mask = seen.map_or(0, |seen| seen.mask);
            let mut thread = Thread::new(pid, slot_number(slot), mask, Shadow::Parked(task));
            thread.keeps_block = true;
            thread.deadline = seen.and_then(|seen| seen.deadline);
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
    pub fn take(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns the number of calls executed so far.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.calls
    }

    /// Returns the number of executed calls that had side effects; see
    /// [`is_lasting`](crate::syscall::at_home::is_lasting).
    #[must_use]
    pub fn lasting_calls(&self) -> u64 {
        self.lasting_calls
    }

    /// Returns the family's shared memory.
    pub fn shared(&mut self) -> &mut SharedMemory {
        &mut self.shared
    }

    /// Returns the leases on the files that the family has mapped.
    pub fn leases(&mut self) -> &mut Leases {
        &mut self.leases
    }

    /// Returns whether the family has any shared memory.
    #[must_use]
    pub fn shares_memory(&self) -> bool {
        self.shared.is_there()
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
        let stays = |thread: &Thread| thread.pid == pid && !matches!(thread.state, Shadow::Ending(_));
        self.processes.contains_key(&pid) && self.threads.values().any(stays)
    }

    /// Returns whether this task belongs to the family.
    #[must_use]
    pub fn knows(&self, tid: u32) -> bool {
        self.threads.contains_key(&tid)
    }

    /// Sets the protocol features of the guest that sends the calls from now on.
    pub fn serve(&mut self, terms: Terms) {
        self.terms = terms;
    }

    /// Handles a message from a body thread.
    pub fn message(&mut self, tid: u32, message: FromBody, tail: Bytes) {
        // Ignore late messages from a thread whose process has exited. Its guest is notified of that exit.
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        if let Some(seq) = message.call() {
            let is_under_way = thread.is_at(seq);
            match thread.replies.asked(seq, is_under_way) {
                Asked::New => thread.give_up_call(),
                Asked::UnderWay => return,
                Asked::Answered((message, tail)) => {
                    let (message, tail) = (message.clone(), tail.clone());
                    return self.effects.push_back(Effect::Send { tid, message, tail });
                }
                Asked::Stale => return tracing::warn!(tid, seq, "ignoring a call with a stale sequence number"),
            }
        }
        match message {
            FromBody::Attach { .. } => return,
            FromBody::Mappings(pid) => {
                thread.mappings = Some((pid, tail));
                return;
            }
            FromBody::Heard(number) => {
                thread.unheard.retain(|(sent, _)| *sent > number);
                return;
            }
            FromBody::Call { seq, .. } if self.recalled => return self.turn_away(tid, seq),
            FromBody::Call { seq, request, issue } => {
                thread.add(Work::Call { seq, request, image: tail, issue });
            }
            FromBody::Interrupt { seq } if !thread.is_at(seq) => return,
            FromBody::Settle { seq } | FromBody::Interrupt { seq } => return self.settle(tid, seq),
            FromBody::MapFile { seq, args } => thread.add(Work::MapFile { seq, args }),
            FromBody::Unmap { seq, start, end } => thread.add(Work::Unmap { seq, range: start..end }),
            FromBody::Birth { seq, flags, exit_signal } => {
                thread.add(Work::Birth { seq, flags, exit_signal });
            }
            FromBody::Exec { seq, request } => {
                thread.add(Work::Exec { seq, request, image: tail });
            }
            FromBody::Mask(mask) => thread.add(Work::Mask(mask)),
            FromBody::Action(signal, action) => thread.add(Work::Action(signal, action)),
            FromBody::ThreadExit(status) => thread.add(Work::ThreadExit(status)),
            FromBody::ProcessExit(status) => thread.add(Work::ProcessExit(status)),
            FromBody::ProcessKilled(signal) => thread.add(Work::ProcessKilled(signal)),
        }
        self.rouse(tid);
    }
}

fn slot_number(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(u32::MAX)
}

fn low_half(message: u64) -> u32 {
    u32::try_from(message & 0xffff_ffff).unwrap_or(0)
}
