//! Simulates the four wardens of one connection in virtual time. Messages have arbitrary delays, and channels can fall
//! back, lose their link and reopen at any step.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use proptest::prelude::{Rng, any, proptest};
use proptest::test_runner::{RngAlgorithm, TestRng};
use transport::KeyHash;

use super::protocol::{Descriptor, End, Note, Order, Partner, Report, WayId, Word};
use super::queue::Capacity;
use super::{Loan, LoanAction, LoanEvent, Output, Phase, Probe, Ways};

/// A program with its two wardens, and the messages in flight to them.
struct Side {
    ways: Ways,
    loans: BTreeMap<WayId, Loan>,
    orders: VecDeque<(WayId, Order)>,
    reports: VecDeque<(WayId, Option<Report>)>,
    words: VecDeque<(WayId, Option<Word>)>,
    frames: VecDeque<(Vec<Note>, Vec<u8>)>,
    /// Unread bytes in home's kernel.
    kernel: VecDeque<u8>,
    written: usize,
    read: usize,
    /// Pending barrier probes, with the number of bytes written when the barrier was set.
    barrier: Option<(Vec<Probe>, usize)>,
    /// Number of bytes that the other side may know have been written.
    told: usize,
    is_dead: bool,
}

struct World {
    sides: [Side; 2],
    way: WayId,
    now: Instant,
    is_cut: bool,
    direct_reads: usize,
}

impl World {
    fn new() -> World {
        let sides = KEYS.map(|key| Side {
            ways: Ways::new(key),
            loans: BTreeMap::new(),
            orders: VecDeque::new(),
            reports: VecDeque::new(),
            words: VecDeque::new(),
            frames: VecDeque::new(),
            kernel: VecDeque::new(),
            written: 0,
            read: 0,
            barrier: None,
            told: 0,
            is_dead: false,
        });
        World { sides, way: 0, now: Instant::now(), is_cut: false, direct_reads: 0 }
    }

    fn offer(&mut self) {
        if self
            .sides
            .iter()
            .any(|side| side.is_dead || !side.loans.is_empty() || self.is_cut && !side.ways.is_at_rest())
        {
            return;
        }
        (self.way, self.is_cut) = (self.way + 1, false);
        for (at, key) in KEYS.into_iter().enumerate() {
            let mine = Partner { way: self.way, key, ip: [0; 4].into(), node: "".into() };
            let end = End {
                holders: vec![(FD, true)],
                epolls: Vec::new(),
                inbound: CAPACITY,
                outbound: CAPACITY,
                sender: Vec::new(),
            };
            self.sides[1 - at].words.push_back((
                self.way,
                Some(Word::Offer { yours: FD, inode: 0, capacities: [CAPACITY; 2], mine }),
            ));
            self.sides[at].loans.insert(self.way, Loan::default());
            self.at_home(at, self.way, LoanEvent::Offered(end));
        }
    }

    fn at_home(&mut self, at: usize, way: WayId, event: LoanEvent) {
        let [own, other] = self.sides.get_disjoint_mut([at, 1 - at]).unwrap();
        for action in own.loans.get_mut(&way).map(|loan| loan.step(event)).unwrap_or_default() {
            match action {
                LoanAction::Order(order) => own.orders.push_back((way, order)),
                LoanAction::Say(word) => other.words.push_back((way, Some(word))),
                LoanAction::Drain => {}
                LoanAction::Pour(bytes, _) => own.kernel.extend(bytes),
                LoanAction::Forget => other.words.extend(own.loans.remove(&way).map(|_| (way, None))),
            }
        }
        assert!(own.kernel.len() <= CAPACITY.bytes_max());
    }

    /// Performs one of the seven possible warden steps.
    fn work(&mut self, at: usize, what: usize) -> Option<()> {
        let [own, other] = self.sides.get_disjoint_mut([at, 1 - at]).unwrap();
        match what {
            0 => own
                .reports
                .pop_front()
                .map(|(way, report)| self.at_home(at, way, LoanEvent::Guest(report)))?,
            1 => own.words.pop_front().map(|(way, word)| self.at_home(at, way, LoanEvent::Partner(word)))?,
            2 if own.loans.get(&self.way)?.wants_draining() => {
                let drained = LoanEvent::Drained(own.kernel.drain(..).collect(), Vec::new());
                self.at_home(at, self.way, drained);
            }
            _ if own.is_dead => {}
            3 => own.orders.pop_front().map(|(way, order)| own.ways.order(way, order))?,
            4 => {
                own.frames.pop_front().map(|(notes, tail)| own.ways.received(KEYS[1 - at], &notes, &tail))?
            }
            5 => own.ways.recalled(self.way),
            _ => own.ways.outputs().into_iter().for_each(|output| match output {
                Output::Report(way, report) => own.reports.push_back((way, Some(report))),
                Output::Listen(way, _) => own.reports.push_back((way, Some(Report::Listens(0)))),
                Output::Dial(key, _) => {
                    own.ways.met(key);
                    other.ways.met(KEYS[at]);
                }
                Output::Send(_, notes, tail) => other.frames.extend((!self.is_cut).then_some((notes, tail))),
                Output::HangUp(_) => self.is_cut = true,
            }),
        }
        Some(())
    }

    fn write(&mut self, at: usize, wanted: usize) {
        let [own, other] = self.sides.get_disjoint_mut([at, 1 - at]).unwrap();
        let mut next = |count: usize| {
            own.written += count;
            (own.written - count..own.written).map(byte)
        };
        match own.ways.of(FD).map(|(id, way)| (id, way.phase, way.outbound.takes(wanted))) {
            None => other.kernel.extend(next(wanted.min(CAPACITY.bytes_max() - other.kernel.len()))),
            Some((id, Phase::Open, taken)) => own.ways.write(id, next(taken).collect()),
            Some(_) => {}
        }
    }

    fn read(&mut self, at: usize, wanted: usize) {
        let [own, other] = self.sides.get_disjoint_mut([at, 1 - at]).unwrap();
        let got: Vec<u8> = match own.ways.of(FD) {
            None => own.kernel.drain(..wanted.min(own.kernel.len())).collect(),
            Some((id, way)) if way.phase == Phase::Open => {
                let got: Vec<u8> = way.inbound.unread().iter().copied().take(wanted).collect();
                own.ways.consume(id, got.len());
                self.direct_reads += usize::from(!got.is_empty());
                got
            }
            Some(_) => return,
        };
        assert!(
            got.iter().copied().eq((own.read..own.read + got.len()).map(byte)),
            "wrong bytes at offset {}",
            own.read
        );
        own.read += got.len();
        assert!(got.len() == wanted || own.read >= other.told, "a read missed bytes that the reader knows were written");
    }

    /// The program informs the other side, out of band, how much it has written.
    fn tell(&mut self, at: usize) {
        let own = &mut self.sides[at];
        own.barrier.get_or_insert_with(|| (own.ways.barrier(None), own.written));
        let is_stalled = own.ways.iter().any(|(_, way)| way.phase == Phase::Stalled);
        if let Some((_, written)) =
            own.barrier.take_if(|(probes, _)| own.ways.are_answered(probes) && !is_stalled)
        {
            own.told = written;
        }
    }

    fn tick(&mut self) {
        self.now += Duration::from_millis(250);
        self.sides.iter_mut().for_each(|side| side.ways.tick(self.now));
    }

    fn step(&mut self, chance: &mut TestRng) {
        let mut below = |limit: usize| chance.next_u32() as usize % limit;
        let (at, bytes) = (below(2), 1 + (below(40_000) >> below(8)));
        match below(4000) {
            0..3000 => drop(self.work(at, below(7))),
            3000..3060 => self.tick(),
            3060..3200 => self.offer(),
            3200..3206 => self.at_home(at, self.way, LoanEvent::Fold),
            3206..3208 => self.is_cut = true,
            _ if self.sides[at].is_dead => {}
            3208 => {
                self.sides[at].is_dead = true;
                self.sides[at].reports = [(self.way, None)].into();
            }
            3209..3215 => self.sides[at].ways.fold(self.way),
            3215..3500 => self.tell(at),
            3500..3750 => self.write(at, bytes),
            _ => self.read(at, bytes),
        }
    }
}

/// Runs one simulation and returns the number of reads served by a direct channel.
fn play(seed: [u8; 16]) -> usize {
    let (mut world, mut chance) = (World::new(), TestRng::from_seed(RngAlgorithm::XorShift, &seed));
    (0..4000).for_each(|_| world.step(&mut chance));
    for _ in 0..100 {
        world.tick();
        (0..70).for_each(|turn| _ = world.work(turn % 2, turn % 7));
    }
    for at in 0..2 {
        assert!(world.sides[at].loans.is_empty(), "an idle channel must fall back");
        if !world.sides[at].is_dead {
            world.read(at, usize::MAX);
            let (own, other) = (&world.sides[at], &world.sides[1 - at]);
            assert!(own.ways.is_empty() && own.ways.is_at_rest());
            assert!(other.is_dead || own.read == other.written);
        }
    }
    world.direct_reads
}

proptest! {
    #[test]
    fn each_byte_is_read_once_and_in_order_and_before_any_news_of_it(seed in any::<[u8; 16]>()) {
        play(seed);
    }
}

#[test]
fn ways_do_open_in_these_plays() {
    assert!((1..=20).map(|seed| play([seed; 16])).sum::<usize>() > 300);
}

#[test]
fn a_guest_has_a_say_in_its_own_ways_alone_and_cannot_overfill_them() {
    let mut world = World::new();
    world.offer();
    (0..700).for_each(|turn| _ = world.work(turn % 2, turn % 7));
    let (ways, full) = (&mut world.sides[0].ways, vec![0; CAPACITY.bytes_max()]);
    let mut write = |key, bytes: &[u8]| {
        ways.received(key, &[Note::Read(1, u64::MAX), Note::Written(1, bytes.len())], bytes);
        ways.get(1).map(|way| (way.phase, way.inbound.unread().len())).unwrap()
    };
    assert_eq!(write(KeyHash([3; 32]), &full), (Phase::Open, 0));
    assert_eq!(write(KEYS[1], &full), (Phase::Open, full.len()));
    assert_eq!(write(KEYS[1], &[0]), (Phase::Folding, full.len()));
}

#[test]
fn a_family_has_at_most_128_ends() {
    let mut ways = Ways::new(KEYS[0]);
    for (id, fd) in (1..=129).zip(3..) {
        let holders = vec![(Descriptor { fd, ..FD }, true)];
        let end =
            End { holders, epolls: Vec::new(), inbound: CAPACITY, outbound: CAPACITY, sender: Vec::new() };
        let partner = Partner { way: id, key: KEYS[1], ip: [0; 4].into(), node: "".into() };
        ways.order(id, Order::Hold(end, partner));
        assert_eq!(ways.get(id).is_some(), id <= 128, "{id}");
    }
}

#[test]
fn only_buffers_of_the_documented_sizes_get_a_way() {
    let check = |kind: fn(usize) -> Capacity, least: usize, most: usize| {
        let sizes = [least - 1, least, most, most + 1];
        assert_eq!(sizes.map(|size| kind(size).is_usual()), [false, true, true, false], "{sizes:?}");
    };
    check(Capacity::Pipe, 64 << 10, 512 << 10);
    check(Capacity::Stream, 128 << 10, 440 << 10);
    check(Capacity::Packets, 128 << 10, 240 << 10);
}

fn byte(position: usize) -> u8 {
    (position % 251).to_le_bytes()[0]
}

const KEYS: [KeyHash; 2] = [KeyHash([1; 32]), KeyHash([2; 32])];
const FD: Descriptor = Descriptor { pid: 1, fd: 3 };
const CAPACITY: Capacity = Capacity::Pipe(64 << 10);
