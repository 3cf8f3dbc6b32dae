//! The bodies of a family on a guest. Their trapped system calls are forwarded home, and replies and signals come back.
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

mod accounts;
mod answers;
mod arguments;
mod births;
mod calls;
mod clocks;
mod clone;
mod cpu_time;
mod crashes;
mod direct;
mod effect;
mod events;
mod exchange;
mod fetches;
mod homeward;
mod ignored_trap;
mod leave;
mod limits;
mod mapping;
mod masks;
mod memory;
mod pressure;
mod proc_files;
mod protection;
mod read_only;
mod settle;
mod signals;
mod state;
mod stepping;
mod thread;
mod unmapping;

pub use effect::Effect;
pub use homeward::Terms;
pub use leave::Transfers;
pub use read_only::ReadOnly;
pub use state::BodyProcess;

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use migration::arrive::body::Body;
use migration::process::foothold::Foothold;
use migration::process::limits::Limits;
use migration::process::tracee::{Running, Stopped, Waiter};
use migration::sys::ptrace::Resume;
use migration::sys::{pidfd, signal};
use migration::travel::image::{Backing, ProcessImage};
use migration::travel::supplement::Account;
use migration::travel::tracking::SharedWritten;
use transport::KeyHash;

use crate::protocol::{FromBody, ToBody};
use fetches::Fetches;
use state::{Again, Standing, Trapped};
use thread::Thread;

/// All bodies of one family at this node.
#[derive(Debug)]
pub struct Guest {
    foothold: Foothold,
    waiter: Rc<Waiter>,
    processes: BTreeMap<u32, BodyProcess>,
    threads: HashMap<u32, Thread>,
    /// Maps a TID in the warden's PID namespace to the TID at home.
    by_outer: HashMap<u32, u32>,
    /// New tasks whose first stop was reported before their parent's clone event.
    early: HashSet<u32>,
    effects: VecDeque<Effect>,
    refused: BTreeMap<&'static str, u64>,
    calls: u64,
    call_bytes: u64,
    births: u64,
    cookies: i32,
    /// Processes whose deputy exited before home's reply to their clone arrived.
    stillborn: HashSet<u32>,
    /// A freeze is in progress: every thread that stops is kept stopped.
    freezing: bool,
    /// The family's image has been captured, so new signals belong to the next guest.
    captured: bool,
    /// Signals from home that arrived after the capture: TID, sequence number and `siginfo_t`.
    late_signals: Vec<(u32, u64, Vec<u8>)>,
    /// The current freeze is for a migration home.
    going_home: bool,
    /// CPU accounts of bodies that have exited here, kept until their parent has waited for them at home.
    closed: HashMap<u32, Account>,
    cpu_time: cpu_time::CpuTime,
    /// Fatal signals awaiting delivery, by PID.
    crashes: HashMap<u32, crashes::Crash>,
    /// Memory limits by PID. They are kept across an exec.
    limits: HashMap<u32, Limits>,
    terms: Terms,
    direct: direct::Direct,
    pressure: pressure::Pressure,
    /// A request to come home has been sent since the family last started running.
    has_asked_home: bool,
    signals: HashMap<i32, migration::sys::ptrace::SigInfo>,
}

impl Guest {
    /// Creates a family with no processes yet. `key` identifies this warden.
    #[must_use]
    pub fn new(foothold: Foothold, waiter: Rc<Waiter>, terms: Terms, key: KeyHash) -> Guest {
        Guest {
            foothold,
            waiter,
            processes: BTreeMap::new(),
            threads: HashMap::new(),
            by_outer: HashMap::new(),
            early: HashSet::new(),
            stillborn: HashSet::new(),
            effects: VecDeque::new(),
            refused: BTreeMap::new(),
            calls: 0,
            call_bytes: 0,
            births: 0,
            cookies: 0,
            freezing: false,
            captured: false,
            late_signals: Vec::new(),
            going_home: false,
            closed: HashMap::new(),
            cpu_time: cpu_time::CpuTime::default(),
            crashes: HashMap::new(),
            limits: HashMap::new(),
            terms,
            direct: direct::Direct::new(key),
            pressure: pressure::Pressure::default(),
            has_asked_home: false,
            signals: HashMap::new(),
        }
    }

    /// Adds a restored process. It stays stopped until [`Guest::start`].
    pub fn adopt(&mut self, body: Body, image: &ProcessImage) {
        let pid = body.vessel.pid;
        let home = image.layout.vmas.iter().filter(|vma| vma.backing == Backing::Home);
        let shared = image.layout.vmas.iter().filter(|vma| matches!(vma.backing, Backing::Shared { .. }));
        let mut account = self.open_account(image);
        let spent: HashMap<_, _> = account.threads.drain(..).collect();
        let process = BodyProcess {
            outer: body.vessel.outer,
            pidfd: Rc::new(body.vessel.pidfd),
            memory: Rc::new(body.vessel.memory),
            maps: OnceCell::new(),
            pagemap: OnceCell::new(),
            reports: Arc::new(body.vessel.reports),
            vdso: body.vessel.vdso,
            special: image.layout.special.clone(),
            shared: body.vessel.shared,
            listener: Rc::new(body.listener),
            from_home: home.map(|vma| vma.start..vma.end).collect(),
            sharing: shared.map(|vma| vma.start..vma.end).collect(),
            read_only: ReadOnly::of(image),
            ignored_trap: ignored_trap::of(image),
            borrows_memory: false,
            account,
            written: SharedWritten::default(),
            fetches: Fetches::default(),
            forked_uffd: None,
            ending: false,
        };
        self.effects.push_back(Effect::Listen { pid, listener: Rc::clone(&process.listener) });
        self.effects.push_back(Effect::Serve { pid, reports: Arc::clone(&process.reports) });
        self.processes.insert(pid, process);
        for thread in body.threads {
            let tid = thread.tid;
            let (outer, seen) = (thread.task.tid(), image.threads.iter().find(|seen| seen.tid == tid));
            self.by_outer.insert(outer, tid);
            self.effects.push_back(Effect::Attach { pid, tid });
            let seq = seen.map_or(0, |seen| seen.calls);
            let mut adopted = Thread::new(pid, outer, seq, Standing::Still(thread.task));
            adopted.spent_before = spent.get(&tid).copied().unwrap_or_default();
            if let Some(seen) = seen {
                adopted.interrupted_at_home = answers::is_interrupted(&seen.registers);
                adopted.again = Again::of(&seen.registers, seen.rest, seen.moved);
                adopted.signals = seen.signals;
                adopted.backlog = seen.pending.len() + image.pending.len();
            }
            self.threads.insert(tid, adopted);
        }
    }

    /// Resumes every stopped thread.
    pub fn start(&mut self) {
        self.start_with(|task| running(task.resume(Resume::Cont, 0)));
    }

    fn start_with(&mut self, resume: impl Fn(Stopped) -> Standing) {
        let tids: Vec<u32> = self.threads.keys().copied().collect();
        for tid in tids {
            let Some(thread) = self.threads.get_mut(&tid) else { continue };
            if matches!(thread.standing, Standing::Still(_))
                && let Standing::Still(task) = std::mem::replace(&mut thread.standing, Standing::Lost)
            {
                let standing = match thread.held_signal.take().filter(|info| !info.is_fault()) {
                    Some(info) => {
                        // The thread may be in a different stop by now, which does not carry the signal's information.
                        let _ = task.set_signal_info(&info);
                        self.settle(tid, task, info.signo())
                    }
                    None => resume(task),
                };
                self.stand(tid, standing);
            }
        }
    }

    /// Returns the processes by their PID at home.
    #[must_use]
    pub fn processes(&self) -> &BTreeMap<u32, BodyProcess> {
        &self.processes
    }

    /// Returns the number of threads of all processes.
    #[must_use]
    pub fn threads(&self) -> usize {
        self.threads.len()
    }

    /// Returns the number of threads in one process.
    #[must_use]
    pub fn thread_count(&self, pid: u32) -> usize {
        self.threads.values().filter(|thread| thread.pid == pid).count()
    }

    /// Returns, by name, the number of calls that failed because they needed home and the program could not come home.
    #[must_use]
    pub fn refused(&self) -> &BTreeMap<&'static str, u64> {
        &self.refused
    }

    /// Returns the number of forwarded calls and their payload bytes in both directions.
    #[must_use]
    pub fn traffic(&self) -> (u64, u64) {
        (self.calls, self.call_bytes)
    }

    /// Kills a body, because its deputy has exited or has called exec.
    pub fn end(&mut self, pid: u32) {
        self.close_account(pid);
        if let Some(process) = self.processes.get_mut(&pid) {
            process.ending = true;
            // This fails only if the body is already dead.
            let _ = pidfd::send_signal(process.pidfd.as_fd(), libc::SIGKILL);
        } else if self.gives_birth() {
            // Home's reply to the clone uses another stream and may arrive later.
            self.stillborn.insert(pid);
        }
    }

    /// Returns whether any process is exiting.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.processes.values().any(|process| process.ending)
    }

    /// Handles a message from a shadow thread.
    pub fn message(&mut self, tid: u32, message: ToBody, tail: &Bytes) {
        let Some(thread) = self.threads.get(&tid) else { return };
        let outer = self.processes.get(&thread.pid).map(|process| process.outer);
        match message {
            ToBody::Return { seq, result, file } => self.returned(tid, seq, result, file, tail),
            ToBody::ComeHome { seq } => self.sent_home(tid, seq),
            ToBody::Signal { number, info } => self.signal(tid, number, &info),
            ToBody::Fold(way) => self.ways().fold(way),
            ToBody::Reopened(way) => self.close_gates_of(thread.pid, way),
            ToBody::Stop => {
                let _ = outer.map(|outer| signal::kill(outer, libc::SIGSTOP));
            }
            ToBody::Continue => {
                let _ = outer.map(|outer| signal::kill(outer, libc::SIGCONT));
            }
        }
    }

    fn send(&mut self, tid: u32, message: FromBody, tail: Bytes) {
        self.call_bytes += tail.len() as u64;
        self.close_gate_for(tid, &message);
        self.effects.push_back(Effect::Send { tid, message, tail });
    }
}

/// Returns the state of a thread after an attempt to resume it: running, or lost.
fn running(resumed: Result<Running, migration::process::tracee::TraceError>) -> Standing {
    resumed.map_or(Standing::Lost, Standing::Running)
}

fn low_i32(word: u64) -> i32 {
    i32::from_ne_bytes(low_u32(word).to_ne_bytes())
}

fn low_u32(word: u64) -> u32 {
    u32::try_from(word & 0xffff_ffff).unwrap_or(0)
}

/// Returns the state of a thread that waits for home in a seccomp stop.
fn waits(task: Stopped, what: Trapped) -> Standing {
    Standing::Trapped(task, what)
}
