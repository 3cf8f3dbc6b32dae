//! Runs random programs against an [`Uplink`], a network that delays each stream on its own, and a model of home.
//!
//! The program appends to a log file, and opens, reads and closes other files. Whenever it reaches the outside world, the
//! model checks that home has what the program has done before.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use file_cache::{Call, DescriptorChange, Mode, Snapshot};
use machine::pid::HomePid;
use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use syscalls::abi::low_i32;
use transport::{KeyHash, wire};

use super::{Barrier, Effect, ThreadCall, Uplink};
use crate::protocol::{Attachments, CallAttempt, FileClass, FromBody, ToBody};
use crate::syscall::marshal::Request;

/// The files of the process, as the program knows them or as they are at home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Files {
    log: Vec<u8>,
    /// The offsets of the open files. No number is used twice.
    offsets: BTreeMap<i32, u64>,
    closed: BTreeSet<i32>,
}

impl Files {
    fn close(&mut self, fd: i32) {
        self.offsets.remove(&fd);
        self.closed.insert(fd);
    }

    fn read(&mut self, fd: i32) -> Result<Vec<u8>, String> {
        let offset = self.offsets.get_mut(&fd).ok_or(format!("{fd} is not open"))?;
        let start = std::mem::replace(offset, (*offset + READ_BYTES).min(FILE_BYTES));
        Ok(content(start..*offset))
    }

    fn check_writes(&self, program: &Files, place: &str) -> Outcome {
        check(self.log.starts_with(&program.log), || format!("{place} has overtaken a write"))
    }
}

#[derive(Debug, Default)]
enum ThreadState {
    #[default]
    Running,
    /// The thread waits for home, and knew these files when it made the call.
    InCall(SystemCall, Files),
    AtChannel,
    InPageFault(Files),
}

#[derive(Debug, Default)]
struct Thread {
    state: ThreadState,
    seq: u64,
    to_home: VecDeque<(FromBody, Vec<u8>)>,
    from_home: VecDeque<(ToBody, Vec<u8>)>,
}

#[derive(Clone, Debug)]
struct SystemCall {
    nr: u32,
    args: [u64; 6],
    decoded: Call,
}

impl SystemCall {
    fn new(nr: i64, fd: i32) -> SystemCall {
        let (nr, args) = (nr.try_into().unwrap(), [fd.cast_unsigned().into(), 4096, READ_BYTES, 0, 0, 0]);
        SystemCall { nr, args, decoded: Call::decode(nr, &args, |_, _| None) }
    }

    fn of(&self, tid: HomePid) -> ThreadCall<'_> {
        ThreadCall { tid, nr: self.nr, args: &self.args, decoded: &self.decoded, wants: None }
    }

    fn fd(&self) -> i32 {
        low_i32(self.args[0])
    }
}

/// How often the interesting cases have occurred.
#[derive(Debug, Default)]
struct Coverage {
    cached_calls: u32,
    deferred_writes: u32,
    channel_writes: u32,
    fetches: u32,
    freezes: u32,
}

struct World<'a> {
    uplink: Uplink,
    threads: BTreeMap<HomePid, Thread>,
    program: Files,
    home: Files,
    last_fd: i32,
    fetches_in_flight: u32,
    is_freezing: bool,
    random: Xoshiro256PlusPlus,
    /// The clock stands still, so that no grant or contact expires by the speed of this machine.
    now: Instant,
    coverage: &'a mut Coverage,
}

type Outcome = Result<(), String>;

impl World<'_> {
    fn pick(&mut self, count: usize) -> usize {
        self.random.next_u32() as usize % count
    }

    fn thread(&mut self, tid: HomePid) -> &mut Thread {
        self.threads.get_mut(&tid).unwrap()
    }

    fn step(&mut self) -> Outcome {
        let index = self.pick(self.threads.len());
        let tid = *self.threads.keys().nth(index).unwrap();
        match self.pick(100) {
            0 if !self.is_freezing => {
                self.is_freezing = true;
                self.uplink.barrier(Barrier::Freeze);
            }
            1..5 => _ = self.uplink.flush_due_writes(self.now + Duration::from_secs(1)),
            5..15 => self.serve_fetch()?,
            15..35 => self.deliver_to_home(tid)?,
            35..55 => self.deliver_to_guest(tid)?,
            _ if self.is_freezing => self.try_to_leave()?,
            _ => self.run_thread(tid)?,
        }
        self.uplink.flush_due_writes(self.now);
        while let Some(effect) = self.uplink.pop(None) {
            match effect {
                Effect::Send { tid, message, tail } => {
                    self.thread(tid).to_home.push_back((message, tail.into()))
                }
                Effect::FetchPages { .. } => self.fetches_in_flight += 1,
                _ => {}
            }
        }
        Ok(())
    }

    fn run_thread(&mut self, tid: HomePid) -> Outcome {
        match self.thread(tid).state {
            ThreadState::Running => {}
            ThreadState::AtChannel => return self.write_to_channel(tid),
            ThreadState::InCall(..) | ThreadState::InPageFault(_) => return Ok(()),
        }
        // The result of two calls that race on one descriptor is not defined.
        let is_in_use = |fd: i32| {
            self.threads
                .values()
                .any(|other| matches!(&other.state, ThreadState::InCall(call, _) if call.fd() == fd))
        };
        let free: Vec<i32> = self.program.offsets.keys().copied().filter(|fd| !is_in_use(*fd)).collect();
        let fd = free.get(self.pick(free.len().max(1))).copied();
        match (self.pick(30), fd) {
            (0, _) => return self.write_to_channel(tid),
            (1, _) if tid == PID => {
                self.thread(tid).state = ThreadState::InPageFault(self.program.clone());
                self.uplink.fetch_pages(PID, 0, 1, None);
            }
            (2, _) => self.forward(tid, SystemCall::new(libc::SYS_getppid, 0)),
            (3..5, Some(fd)) => return self.call(tid, SystemCall::new(libc::SYS_close, fd)),
            (5..7, _) if free.len() < 4 => return self.call(tid, SystemCall::new(libc::SYS_open, 0)),
            (7..15, Some(fd)) => return self.call(tid, SystemCall::new(libc::SYS_read, fd)),
            _ if tid == PID => return self.write(),
            _ => {}
        }
        Ok(())
    }

    fn write(&mut self) -> Outcome {
        let (call, data) = (SystemCall::new(libc::SYS_write, LOG_FD), [next_log_byte(&self.program)]);
        if self.uplink.descriptors.write_behind(call.of(PID), self.now, |_| Some(&data[..])).is_none() {
            return self.call(PID, call);
        }
        self.program.log.extend(data);
        self.coverage.deferred_writes += 1;
        Ok(())
    }

    fn write_to_channel(&mut self, tid: HomePid) -> Outcome {
        if !self.uplink.barrier(Barrier::Channel(PID)) {
            self.thread(tid).state = ThreadState::AtChannel;
            return Ok(());
        }
        self.thread(tid).state = ThreadState::Running;
        self.coverage.channel_writes += 1;
        self.home.check_writes(&self.program, "a channel")
    }

    /// Serves a call as the handlers do.
    fn call(&mut self, tid: HomePid, call: SystemCall) -> Outcome {
        let uplink = &mut self.uplink;
        let Some(answer) = uplink.descriptors.answer(call.of(tid), self.now) else {
            uplink.on_unanswered(call.of(tid), self.now);
            self.forward(tid, call);
            return Ok(());
        };
        uplink.on_answered(call.of(tid), &answer, self.now);
        self.coverage.cached_calls += 1;
        self.complete(&call, answer.result, &answer.output)
    }

    fn forward(&mut self, tid: HomePid, call: SystemCall) {
        if i64::from(call.nr) == libc::SYS_write {
            self.uplink.descriptors.on_forwarded_write(call.of(tid), self.now);
        }
        self.thread(tid).seq += 1;
        let (seq, request) = (self.thread(tid).seq, Request::without_pointers(call.nr.into(), call.args));
        let message = FromBody::Call { seq, request, attempt: CallAttempt::First, wants: None };
        self.uplink.forward(call.of(tid), message, Bytes::new(), self.now);
        self.thread(tid).state = ThreadState::InCall(call, self.program.clone());
    }

    /// Lets the program see the outcome of a call.
    fn complete(&mut self, call: &SystemCall, result: i64, output: &[u8]) -> Outcome {
        match call.nr.into() {
            libc::SYS_open => _ = self.program.offsets.insert(result.try_into().unwrap(), 0),
            libc::SYS_close => self.program.close(call.fd()),
            libc::SYS_write => self.program.log.push(next_log_byte(&self.program)),
            libc::SYS_read => {
                return check(self.program.read(call.fd())? == output, || "a read is wrong".into());
            }
            _ => {}
        }
        Ok(())
    }

    fn deliver_to_home(&mut self, tid: HomePid) -> Outcome {
        let Some((message, tail)) = self.thread(tid).to_home.pop_front() else { return Ok(()) };
        let reply = match message {
            FromBody::Call { seq, .. } => return self.execute(tid, seq),
            FromBody::Write(batch) => {
                self.home.log.extend(tail);
                ToBody::WriteConfirmed { number: batch.number, is_granted: self.threads.len() == 1 }
            }
            FromBody::ConfirmChanges => ToBody::ChangesReceived,
            FromBody::DescriptorChange(change) => {
                match change {
                    DescriptorChange::Seek(fd, offset) => _ = self.home.offsets.insert(fd, offset),
                    DescriptorChange::Close(fd) => self.home.close(fd),
                    DescriptorChange::Duplicate { .. } => unreachable!("the program duplicates nothing"),
                }
                return Ok(());
            }
            _ => return Ok(()),
        };
        self.thread(tid).from_home.push_back((reply, Vec::new()));
        Ok(())
    }

    fn execute(&mut self, tid: HomePid, seq: u64) -> Outcome {
        let Thread { state: ThreadState::InCall(call, known), from_home, .. } =
            self.threads.get_mut(&tid).unwrap()
        else {
            unreachable!("a call arrives only while its thread waits")
        };
        self.home.check_writes(known, "a call")?;
        check(self.home.closed.is_superset(&known.closed), || "a call has overtaken a close".into())?;
        // Offsets only grow.
        let has_offset = |(fd, offset)| self.home.offsets.get(fd).is_none_or(|at_home| at_home >= offset);
        check(known.offsets.iter().all(has_offset), || "a call has overtaken an offset".into())?;
        let (mut result, mut output, mut attachments) = (0, Vec::new(), None);
        match call.nr.into() {
            libc::SYS_open => {
                self.last_fd += 1;
                self.home.offsets.insert(self.last_fd, 0);
                output = content(0..FILE_BYTES);
                let snapshot = Some((snapshot(self.last_fd), None));
                attachments =
                    Some(Box::new(Attachments { snapshot, content_bytes: output.len(), table: None }));
                result = self.last_fd.into();
            }
            libc::SYS_close => self.home.close(call.fd()),
            libc::SYS_write => self.home.log.push(next_log_byte(known)),
            libc::SYS_read => {
                output = self.home.read(call.fd())?;
                result = output.len().try_into().unwrap();
            }
            _ => {}
        }
        from_home
            .push_back((ToBody::CallResult { seq, result, file: FileClass::Other, attachments }, output));
        Ok(())
    }

    fn deliver_to_guest(&mut self, tid: HomePid) -> Outcome {
        let Some((message, tail)) = self.thread(tid).from_home.pop_front() else { return Ok(()) };
        self.uplink.on_home_message(tid, &message, &tail);
        match message {
            ToBody::WriteConfirmed { number, is_granted } => {
                self.uplink.descriptors.on_write_confirmed(tid, number, is_granted, self.now);
            }
            ToBody::CallResult { result, attachments, .. } => {
                let ThreadState::InCall(call, _) = std::mem::take(&mut self.thread(tid).state) else {
                    unreachable!("a reply arrives only while its thread waits")
                };
                self.uplink.descriptors.on_reply(tid);
                self.uplink.on_completed(call.of(tid), result);
                self.uplink.descriptors.on_answered_by_home(call.of(tid), result);
                if let Some(attachments) = attachments {
                    self.uplink.descriptors.adopt(call.of(tid), result, &attachments, &tail);
                }
                return self.complete(&call, result, &tail);
            }
            _ => {}
        }
        Ok(())
    }

    fn serve_fetch(&mut self) -> Outcome {
        if std::mem::take(&mut self.fetches_in_flight) == 0 {
            return Ok(());
        }
        let ThreadState::InPageFault(known) = std::mem::take(&mut self.thread(PID).state) else {
            unreachable!("a fetch arrives only while its thread waits")
        };
        self.coverage.fetches += 1;
        self.home.check_writes(&known, "a page fetch")
    }

    /// Checks that the family could leave, and then lets it run on, as after a failed migration.
    fn try_to_leave(&mut self) -> Outcome {
        let is_in_call = |thread: &Thread| matches!(thread.state, ThreadState::InCall(..));
        if self.threads.values().any(is_in_call) || !self.uplink.is_all_confirmed() {
            return Ok(());
        }
        self.is_freezing = false;
        self.coverage.freezes += 1;
        check(self.home == self.program, || "a freeze has left something at the guest".into())
    }
}

fn check(holds: bool, violation: impl FnOnce() -> String) -> Outcome {
    if holds { Ok(()) } else { Err(violation()) }
}

fn content(range: std::ops::Range<u64>) -> Vec<u8> {
    range.map(|offset| offset.to_le_bytes()[0]).collect()
}

fn next_log_byte(files: &Files) -> u8 {
    files.log.len().to_le_bytes()[0]
}

/// Returns the snapshot of a file that has just been opened. Only home can make one, so this decodes its fields.
fn snapshot(fd: i32) -> Snapshot {
    let mut bytes = Vec::new();
    wire::encode(&(fd, 0_u64, Vec::<u8>::new(), FILE_BYTES, 0_u64, 0_u32), &mut bytes).unwrap();
    wire::decode(&bytes).unwrap()
}

fn run(seed: u64, is_barrier_missing: Option<fn(Barrier<'_>) -> bool>, coverage: &mut Coverage) -> Outcome {
    let mut world = World {
        uplink: Uplink { is_barrier_missing, ..Uplink::new(Mode::On, KeyHash([0; 32])) },
        threads: BTreeMap::new(),
        program: Files::default(),
        home: Files::default(),
        last_fd: 2,
        fetches_in_flight: 0,
        is_freezing: false,
        random: Xoshiro256PlusPlus::seed_from_u64(seed),
        now: Instant::now(),
        coverage,
    };
    // Only a process with one thread defers writes, and only one with more must hold messages back.
    let count = if seed.is_multiple_of(2) { 1 } else { 3 };
    for tid in (0..count).map(|index| HomePid::new(PID.get() + index)) {
        world.uplink.open_stream(PID, tid);
        world.threads.insert(tid, Thread::default());
    }
    (0..STEPS).try_for_each(|_| world.step())
}

#[test]
fn nothing_overtakes_a_deferred_effect() {
    let mut coverage = Coverage::default();
    for seed in 0..SEEDS {
        assert_eq!(run(seed, None, &mut coverage), Ok(()), "seed {seed}");
    }
    let Coverage { cached_calls, deferred_writes, channel_writes, fetches, freezes } = coverage;
    let counts = [cached_calls, deferred_writes, channel_writes, fetches, freezes];
    assert!(counts.into_iter().all(|count| u64::from(count) > SEEDS), "{coverage:?}");
}

#[test]
fn each_missing_barrier_is_found() {
    type Selector = fn(Barrier<'_>) -> bool;
    let faults: [(Selector, &str); 6] = [
        (|barrier| matches!(barrier, Barrier::Call(_)), "a call has overtaken an offset"),
        (|barrier| matches!(barrier, Barrier::Message(PID, _)), "a call has overtaken a write"),
        (|barrier| matches!(barrier, Barrier::Message(tid, _) if tid != PID), "a call has overtaken a close"),
        (|barrier| matches!(barrier, Barrier::PageFetch(_)), "a page fetch has overtaken a write"),
        (|barrier| matches!(barrier, Barrier::Channel(_)), "a channel has overtaken a write"),
        (|barrier| matches!(barrier, Barrier::Freeze), "a freeze has left something at the guest"),
    ];
    for (is_missing, violation) in faults {
        let finds = |seed| run(seed, Some(is_missing), &mut Coverage::default()) == Err(violation.into());
        assert!((0..SEEDS).any(finds), "no seed finds that {violation}");
    }
}

const PID: HomePid = HomePid::new(7);
const LOG_FD: i32 = 1;
const FILE_BYTES: u64 = 40;
const READ_BYTES: u64 = 7;
const SEEDS: u64 = 300;
const STEPS: u32 = 3000;
