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
mod arguments;
mod calls;
mod clocks;
mod clone;
mod come_home;
mod cpu_time;
mod crashes;
mod direct;
mod effect;
mod events;
mod fetches;
mod freeze;
mod ignored_trap;
mod limits;
mod mapping;
mod masks;
mod memory;
mod open_calls;
mod pressure;
mod proc_files;
mod process_vm;
mod protection;
mod read_only;
mod replies;
mod signals;
mod spawn;
mod state;
mod stepping;
mod thread;
mod unmapping;

pub use come_home::Terms;
pub use effect::Effect;
pub use freeze::SplitCalls;
pub use read_only::ReadOnly;
pub use state::BodyProcess;

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use machine::sys::ptrace::Resume;
use machine::sys::{pidfd, signal};
use migration::arrive::body::Body;
use migration::process::limits::Limits;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{Running, Stopped, Waiter};
use migration::travel::image::{Backing, ProcessImage};
use migration::travel::tracking::SharedWriteHistory;
use migration::travel::usage::CpuAccount;
use transport::KeyHash;

use crate::protocol::{FromBody, ToBody};
use fetches::Fetches;
use state::{InterruptedCall, ThreadState, TrapWait};
use thread::Thread;

/// All bodies of one family at this node.
#[derive(Debug)]
pub struct Guest {
    reserved_region: ReservedRegion,
    waiter: Rc<Waiter>,
    processes: BTreeMap<u32, BodyProcess>,
    threads: HashMap<u32, Thread>,
    /// Maps a TID in the warden's PID namespace to the TID at home.
    tid_by_outer_tid: HashMap<u32, u32>,
    /// New tasks whose first stop was reported before their parent's clone event.
    early_stops: HashSet<u32>,
    effects: VecDeque<Effect>,
    refused: BTreeMap<&'static str, u64>,
    calls: u64,
    call_bytes: u64,
    clone_count: u64,
    last_signal_cookie: i32,
    /// Processes whose deputy exited before home's reply to their clone arrived.
    exited_during_clone: HashSet<u32>,
    /// A freeze is in progress: every thread that stops is kept stopped.
    freezing: bool,
    /// The family's image has been captured, so new signals belong to the next guest.
    captured: bool,
    /// Signals from home that arrived after the capture: TID, sequence number and `siginfo_t`.
    late_signals: Vec<(u32, u64, Vec<u8>)>,
    /// The current freeze is for a migration home.
    going_home: bool,
    /// CPU accounts of bodies that have exited here, kept until their parent has waited for them at home.
    closed_accounts: HashMap<u32, CpuAccount>,
    cpu_time: cpu_time::CpuTime,
    /// Fatal signals awaiting delivery, by PID.
    crashes: HashMap<u32, crashes::Crash>,
    /// Memory limits by PID. They are kept across an exec.
    limits: HashMap<u32, Limits>,
    terms: Terms,
    direct: direct::DirectState,
    pressure: pressure::Pressure,
    /// A request to come home has been sent since the family last started running.
    has_requested_home: bool,
    original_siginfos: HashMap<i32, machine::sys::ptrace::SigInfo>,
}

impl Guest {
    /// Creates a family with no processes yet. `key` identifies this warden.
    #[must_use]
    pub fn new(reserved_region: ReservedRegion, waiter: Rc<Waiter>, terms: Terms, key: KeyHash) -> Guest {
        Guest {
            reserved_region,
            waiter,
            processes: BTreeMap::new(),
            threads: HashMap::new(),
            tid_by_outer_tid: HashMap::new(),
            early_stops: HashSet::new(),
            exited_during_clone: HashSet::new(),
            effects: VecDeque::new(),
            refused: BTreeMap::new(),
            calls: 0,
            call_bytes: 0,
            clone_count: 0,
            last_signal_cookie: 0,
            freezing: false,
            captured: false,
            late_signals: Vec::new(),
            going_home: false,
            closed_accounts: HashMap::new(),
            cpu_time: cpu_time::CpuTime::default(),
            crashes: HashMap::new(),
            limits: HashMap::new(),
            terms,
            direct: direct::DirectState::new(key),
            pressure: pressure::Pressure::default(),
            has_requested_home: false,
            original_siginfos: HashMap::new(),
        }
    }

    /// Adds a restored process. It stays stopped until [`Guest::start`].
    pub fn adopt(&mut self, body: Body, image: &ProcessImage) {
        let pid = body.process.pid;
        let home = image.layout.vmas.iter().filter(|vma| vma.backing == Backing::Home);
        let shared = image.layout.vmas.iter().filter(|vma| matches!(vma.backing, Backing::Shared { .. }));
        let mut account = self.open_account(image);
        let cpu_times: HashMap<_, _> = account.threads.drain(..).collect();
        let process = BodyProcess {
            outer_pid: body.process.outer_pid,
            pidfd: Rc::new(body.process.pidfd),
            memory: Rc::new(body.process.memory),
            maps: OnceCell::new(),
            pagemap: OnceCell::new(),
            uffd_events: Arc::new(body.process.reports),
            vdso: body.process.vdso,
            special: image.layout.special.clone(),
            shared: body.process.shared,
            listener: Rc::new(body.listener),
            from_home: home.map(|vma| vma.start..vma.end).collect(),
            shared_ranges: shared.map(|vma| vma.start..vma.end).collect(),
            read_only: ReadOnly::of(image),
            ignored_trap: ignored_trap::of(image),
            shares_parent_memory: false,
            account,
            write_history: SharedWriteHistory::default(),
            fetches: Fetches::default(),
            forked_uffd: None,
            is_exiting: false,
        };
        self.effects.push_back(Effect::Listen { pid, listener: Rc::clone(&process.listener) });
        self.effects.push_back(Effect::Serve { pid, uffd_events: Arc::clone(&process.uffd_events) });
        self.processes.insert(pid, process);
        for thread in body.threads {
            let tid = thread.tid;
            let (outer_tid, thread_image) =
                (thread.task.tid(), image.threads.iter().find(|thread_image| thread_image.tid == tid));
            self.tid_by_outer_tid.insert(outer_tid, tid);
            self.effects.push_back(Effect::Attach { pid, tid });
            let seq = thread_image.map_or(0, |thread_image| thread_image.calls);
            let mut adopted = Thread::new(pid, outer_tid, seq, ThreadState::Frozen(thread.task));
            adopted.earlier_cpu_time = cpu_times.get(&tid).copied().unwrap_or_default();
            if let Some(thread_image) = thread_image {
                adopted.interrupted_at_home = replies::is_interrupted(&thread_image.registers);
                adopted.interrupted_call = InterruptedCall::from_registers(
                    &thread_image.registers,
                    thread_image.remaining_timeout,
                    thread_image.bytes_transferred,
                );
                adopted.signals = thread_image.signals;
                adopted.backlog = thread_image.pending.len() + image.pending.len();
            }
            self.threads.insert(tid, adopted);
        }
    }

    /// Resumes every stopped thread.
    pub fn start(&mut self) {
        self.start_with(|task| state_after_resume(task.resume(Resume::Cont, 0)));
    }

    fn start_with(&mut self, resume: impl Fn(Stopped) -> ThreadState) {
        let tids: Vec<u32> = self.threads.keys().copied().collect();
        for tid in tids {
            let Some(thread) = self.threads.get_mut(&tid) else { continue };
            if matches!(thread.state, ThreadState::Frozen(_))
                && let ThreadState::Frozen(task) = std::mem::replace(&mut thread.state, ThreadState::Lost)
            {
                let state = match thread.held_signal.take().filter(|info| !info.is_fault()) {
                    Some(info) => {
                        // The thread may be in a different stop by now, which does not carry the signal's information.
                        let _ = task.set_signal_info(&info);
                        self.resolve_then_deliver(tid, task, info.signo())
                    }
                    None => resume(task),
                };
                self.set_state(tid, state);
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
    pub fn kill_process(&mut self, pid: u32) {
        self.close_account(pid);
        if let Some(process) = self.processes.get_mut(&pid) {
            process.is_exiting = true;
            // This fails only if the body is already dead.
            let _ = pidfd::send_signal(process.pidfd.as_fd(), libc::SIGKILL);
        } else if self.has_clone_in_progress() {
            // Home's reply to the clone uses another stream and may arrive later.
            self.exited_during_clone.insert(pid);
        }
    }

    /// Returns whether any process is exiting.
    #[must_use]
    pub fn has_exiting_process(&self) -> bool {
        self.processes.values().any(|process| process.is_exiting)
    }

    /// Handles a message from a shadow thread.
    pub fn home_message(&mut self, tid: u32, home_message: ToBody, tail: &Bytes) {
        let Some(thread) = self.threads.get(&tid) else { return };
        let outer_pid = self.processes.get(&thread.pid).map(|process| process.outer_pid);
        match home_message {
            ToBody::Return { seq, result, file } => self.on_reply(tid, seq, result, file, tail),
            ToBody::ComeHome { seq } => self.on_come_home_reply(tid, seq),
            ToBody::Signal { number, info } => self.on_signal(tid, number, &info),
            ToBody::FallBack(channel) => self.channels().fall_back(channel),
            ToBody::Reopened(channel) => self.close_gates_of(thread.pid, channel),
            ToBody::Stop => {
                let _ = outer_pid.map(|outer_pid| signal::kill(outer_pid, libc::SIGSTOP));
            }
            ToBody::Continue => {
                let _ = outer_pid.map(|outer_pid| signal::kill(outer_pid, libc::SIGCONT));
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
fn state_after_resume(resumed: Result<Running, migration::process::tracee::TraceError>) -> ThreadState {
    resumed.map_or(ThreadState::Lost, ThreadState::Running)
}

fn low_i32(word: u64) -> i32 {
    i32::from_ne_bytes(low_u32(word).to_ne_bytes())
}

fn low_u32(word: u64) -> u32 {
    u32::try_from(word & 0xffff_ffff).unwrap_or(0)
}

/// Returns the state of a thread that waits for home in a seccomp stop.
fn trapped_state(task: Stopped, awaited: TrapWait) -> ThreadState {
    ThreadState::Trapped(task, awaited)
}
