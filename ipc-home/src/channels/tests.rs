//! Simulates the four wardens of one connection in virtual time. Messages have arbitrary delays, and channels can fall
//! back, lose their link and reopen at any step.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use proptest::prelude::{Rng, any, proptest};
use proptest::test_runner::{RngAlgorithm, TestRng};
use transport::KeyHash;

use super::protocol::{
    ChannelCommand, ChannelId, ChannelReport, EndConfig, EndContent, LinkMessage, OtherEnd, PartnerMessage,
    ProcessFd,
};
use super::queue::Capacity;
use super::{ChannelAction, Channels, Offload, OffloadAction, OffloadEvent, PendingPing, Phase};

/// A program with its two wardens, and the messages in flight to them.
struct Side {
    channels: Channels,
    offloads: BTreeMap<ChannelId, Offload>,
    commands: VecDeque<(ChannelId, ChannelCommand)>,
    reports: VecDeque<(ChannelId, Option<ChannelReport>)>,
    partner_messages: VecDeque<(ChannelId, Option<PartnerMessage>)>,
    frames: VecDeque<(Vec<LinkMessage>, Vec<u8>)>,
    /// Unread bytes in home's kernel.
    kernel: VecDeque<u8>,
    written: usize,
    read: usize,
    /// Pending barrier probes, with the number of bytes written when the barrier was set.
    barrier: Option<(Vec<PendingPing>, usize)>,
    /// Number of bytes that the other side may know have been written.
    announced: usize,
    is_dead: bool,
}

struct World {
    sides: [Side; 2],
    channel: ChannelId,
    now: Instant,
    is_cut: bool,
    direct_reads: usize,
}

impl World {
    fn new() -> World {
        let sides = KEYS.map(|key| Side {
            channels: Channels::new(key),
            offloads: BTreeMap::new(),
            commands: VecDeque::new(),
            reports: VecDeque::new(),
            partner_messages: VecDeque::new(),
            frames: VecDeque::new(),
            kernel: VecDeque::new(),
            written: 0,
            read: 0,
            barrier: None,
            announced: 0,
            is_dead: false,
        });
        World { sides, channel: 0, now: Instant::now(), is_cut: false, direct_reads: 0 }
    }

    fn offer(&mut self) {
        if self
            .sides
            .iter()
            .any(|side| side.is_dead || !side.offloads.is_empty() || self.is_cut && !side.channels.is_idle())
        {
            return;
        }
        (self.channel, self.is_cut) = (self.channel + 1, false);
        for (side_index, key) in KEYS.into_iter().enumerate() {
            let sender_end = OtherEnd { channel: self.channel, key, ip: [0; 4].into(), node: "".into() };
            let end = EndConfig {
                holders: vec![(FD, true)],
                epolls: Vec::new(),
                inbound: CAPACITY,
                outbound: CAPACITY,
                peer_addr: Vec::new(),
            };
            self.sides[1 - side_index].partner_messages.push_back((
                self.channel,
                Some(PartnerMessage::Offer {
                    receiver_descriptor: FD,
                    inode: 0,
                    capacities: [CAPACITY; 2],
                    sender_end,
                }),
            ));
            self.sides[side_index].offloads.insert(self.channel, Offload::default());
            self.step_offload(side_index, self.channel, OffloadEvent::Offered(end));
        }
    }

    fn step_offload(&mut self, side_index: usize, channel: ChannelId, event: OffloadEvent) {
        let [own, other] = self.sides.get_disjoint_mut([side_index, 1 - side_index]).unwrap();
        for action in own.offloads.get_mut(&channel).map(|offload| offload.step(event)).unwrap_or_default() {
            match action {
                OffloadAction::ToGuest(command) => own.commands.push_back((channel, command)),
                OffloadAction::ToOtherHome(message) => {
                    other.partner_messages.push_back((channel, Some(message)))
                }
                OffloadAction::DrainKernelBuffer => {}
                OffloadAction::KillHolders => panic!("the content of an honest guest was rejected"),
                OffloadAction::RestoreEnd(bytes, _) => own.kernel.extend(bytes),
                OffloadAction::DropState => {
                    other.partner_messages.extend(own.offloads.remove(&channel).map(|_| (channel, None)))
                }
            }
        }
        assert!(own.kernel.len() <= CAPACITY.bytes_max());
    }

    /// Performs one of the seven possible warden steps.
    fn work(&mut self, side_index: usize, kind: usize) -> Option<()> {
        let [own, other] = self.sides.get_disjoint_mut([side_index, 1 - side_index]).unwrap();
        match kind {
            0 => own.reports.pop_front().map(|(channel, report)| {
                self.step_offload(side_index, channel, OffloadEvent::FromGuest(report))
            })?,
            1 => own.partner_messages.pop_front().map(|(channel, message)| {
                self.step_offload(side_index, channel, OffloadEvent::FromOtherHome(message))
            })?,
            2 if own.offloads.get(&self.channel)?.should_drain() => {
                let drained = OffloadEvent::KernelDrained(own.kernel.drain(..).collect(), Vec::new());
                self.step_offload(side_index, self.channel, drained);
            }
            _ if own.is_dead => {}
            3 => own
                .commands
                .pop_front()
                .map(|(channel, command)| own.channels.on_command(channel, command))?,
            4 => own
                .frames
                .pop_front()
                .map(|(messages, tail)| own.channels.on_frame(KEYS[1 - side_index], &messages, &tail))?,
            5 => own.channels.on_calls_interrupted(self.channel),
            _ => own.channels.take_actions().into_iter().for_each(|output| match output {
                ChannelAction::Report(channel, report) => own.reports.push_back((channel, Some(report))),
                ChannelAction::Listen(channel, _) => {
                    own.reports.push_back((channel, Some(ChannelReport::Listening(0))))
                }
                ChannelAction::Dial(key, _) => {
                    own.channels.on_connected(key);
                    other.channels.on_connected(KEYS[side_index]);
                }
                ChannelAction::Send(_, messages, tail) => {
                    other.frames.extend((!self.is_cut).then_some((messages, tail)))
                }
                ChannelAction::HangUp(_) => self.is_cut = true,
            }),
        }
        Some(())
    }

    fn write(&mut self, side_index: usize, wanted: usize) {
        let [own, other] = self.sides.get_disjoint_mut([side_index, 1 - side_index]).unwrap();
        let mut next = |count: usize| {
            own.written += count;
            (own.written - count..own.written).map(byte)
        };
        match own
            .channels
            .find(FD)
            .map(|(id, channel)| (id, channel.phase, channel.outbound.writable_len(wanted)))
        {
            None => other.kernel.extend(next(wanted.min(CAPACITY.bytes_max() - other.kernel.len()))),
            Some((id, Phase::Open, taken)) => own.channels.write(id, next(taken).collect()),
            Some(_) => {}
        }
    }

    fn read(&mut self, side_index: usize, wanted: usize) {
        let [own, other] = self.sides.get_disjoint_mut([side_index, 1 - side_index]).unwrap();
        let got: Vec<u8> = match own.channels.find(FD) {
            None => own.kernel.drain(..wanted.min(own.kernel.len())).collect(),
            Some((id, channel)) if channel.phase == Phase::Open => {
                let got: Vec<u8> = channel.inbound.unread().iter().copied().take(wanted).collect();
                own.channels.consume(id, got.len());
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
        assert!(
            got.len() == wanted || own.read >= other.announced,
            "a read missed bytes that the reader knows were written"
        );
    }

    /// The program informs the other side, out of band, how much it has written.
    fn announce(&mut self, side_index: usize) {
        let own = &mut self.sides[side_index];
        own.barrier.get_or_insert_with(|| (own.channels.write_barrier(None), own.written));
        let is_stalled = own.channels.iter().any(|(_, channel)| channel.phase == Phase::FallbackStalled);
        if let Some((_, written)) =
            own.barrier.take_if(|(probes, _)| own.channels.are_pings_acked(probes) && !is_stalled)
        {
            own.announced = written;
        }
    }

    fn tick(&mut self) {
        self.now += Duration::from_millis(250);
        self.sides.iter_mut().for_each(|side| side.channels.tick(self.now));
    }

    fn step(&mut self, rng: &mut TestRng) {
        let mut below = |limit: usize| rng.next_u32() as usize % limit;
        let (side_index, bytes) = (below(2), 1 + (below(40_000) >> below(8)));
        match below(4000) {
            0..3000 => drop(self.work(side_index, below(7))),
            3000..3060 => self.tick(),
            3060..3200 => self.offer(),
            3200..3206 => self.step_offload(side_index, self.channel, OffloadEvent::FallBack),
            3206..3208 => self.is_cut = true,
            _ if self.sides[side_index].is_dead => {}
            3208 => {
                self.sides[side_index].is_dead = true;
                self.sides[side_index].reports = [(self.channel, None)].into();
            }
            3209..3215 => self.sides[side_index].channels.fall_back(self.channel),
            3215..3500 => self.announce(side_index),
            3500..3750 => self.write(side_index, bytes),
            _ => self.read(side_index, bytes),
        }
    }
}

/// Runs one simulation and returns the number of reads served by a direct channel.
fn simulate(seed: [u8; 16]) -> usize {
    let (mut world, mut rng) = (World::new(), TestRng::from_seed(RngAlgorithm::XorShift, &seed));
    (0..4000).for_each(|_| world.step(&mut rng));
    for _ in 0..100 {
        world.tick();
        (0..70).for_each(|turn| _ = world.work(turn % 2, turn % 7));
    }
    for side_index in 0..2 {
        assert!(world.sides[side_index].offloads.is_empty(), "an idle channel must fall back");
        if !world.sides[side_index].is_dead {
            world.read(side_index, usize::MAX);
            let (own, other) = (&world.sides[side_index], &world.sides[1 - side_index]);
            assert!(own.channels.is_empty() && own.channels.is_idle());
            assert!(other.is_dead || own.read == other.written);
        }
    }
    world.direct_reads
}

proptest! {
    #[test]
    fn bytes_arrive_once_in_order_and_before_out_of_band_messages(seed in any::<[u8; 16]>()) {
        simulate(seed);
    }
}

#[test]
fn simulations_exercise_direct_reads() {
    assert!((1..=20).map(|seed| simulate([seed; 16])).sum::<usize>() > 300);
}

#[test]
fn guest_can_write_only_to_its_own_channels_and_cannot_overfill_them() {
    let mut world = World::new();
    world.offer();
    (0..700).for_each(|turn| _ = world.work(turn % 2, turn % 7));
    let (channels, full) = (&mut world.sides[0].channels, vec![0; CAPACITY.bytes_max()]);
    let mut write = |key, bytes: &[u8]| {
        channels.on_frame(
            key,
            &[LinkMessage::ReadUpTo(1, u64::MAX), LinkMessage::Written(1, bytes.len())],
            bytes,
        );
        channels.get(1).map(|channel| (channel.phase, channel.inbound.unread().len())).unwrap()
    };
    assert_eq!(write(KeyHash([3; 32]), &full), (Phase::Open, 0));
    assert_eq!(write(KEYS[1], &full), (Phase::Open, full.len()));
    assert_eq!(write(KEYS[1], &[0]), (Phase::FallingBack, full.len()));
}

#[test]
fn a_family_has_at_most_128_ends() {
    let mut channels = Channels::new(KEYS[0]);
    for (id, fd) in (1..=129).zip(3..) {
        let holders = vec![(ProcessFd { fd, ..FD }, true)];
        let end = EndConfig {
            holders,
            epolls: Vec::new(),
            inbound: CAPACITY,
            outbound: CAPACITY,
            peer_addr: Vec::new(),
        };
        let partner = OtherEnd { channel: id, key: KEYS[1], ip: [0; 4].into(), node: "".into() };
        channels.on_command(id, ChannelCommand::PauseCalls(end, partner));
        assert_eq!(channels.get(id).is_some(), id <= 128, "{id}");
    }
}

#[test]
fn only_buffers_of_the_documented_sizes_get_a_way() {
    let check = |kind: fn(usize) -> Capacity, least: usize, most: usize| {
        let sizes = [least - 1, least, most, most + 1];
        assert_eq!(sizes.map(|size| kind(size).is_supported()), [false, true, true, false], "{sizes:?}");
    };
    check(Capacity::Pipe, 64 << 10, 512 << 10);
    check(Capacity::Stream, 128 << 10, 440 << 10);
    check(Capacity::Packets, 128 << 10, 240 << 10);
}

#[test]
fn oversized_fallback_content_kills_the_holders_before_the_end_is_restored() {
    for (bytes, is_oversized) in [(2 * CAPACITY.bytes_max(), false), (2 * CAPACITY.bytes_max() + 1, true)] {
        let mut world = World::new();
        world.offer();
        let side = &mut world.sides[0];
        let (channel, offer) = side.partner_messages.pop_front().unwrap();
        let offload = side.offloads.get_mut(&channel).unwrap();
        let empty = EndContent::default();
        for event in [
            OffloadEvent::FromOtherHome(offer),
            OffloadEvent::FromGuest(Some(ChannelReport::CallsPaused)),
            OffloadEvent::FromOtherHome(Some(PartnerMessage::CallsPaused)),
            OffloadEvent::KernelDrained(Vec::new(), Vec::new()),
            OffloadEvent::FromOtherHome(Some(PartnerMessage::DrainedData(empty.outbound.clone()))),
            OffloadEvent::FromOtherHome(None),
        ] {
            offload.step(event);
        }
        let mut content = empty;
        content.inbound.bytes = vec![7; bytes];
        let report = ChannelReport::FallbackContent { content: Some(content), calls: 0 };
        let actions = offload.step(OffloadEvent::FromGuest(Some(report)));
        assert_eq!(actions[0] == OffloadAction::KillHolders, is_oversized);
        let restored = vec![7; if is_oversized { 0 } else { bytes }];
        assert!(actions.contains(&OffloadAction::RestoreEnd(restored, Vec::new())));
    }
}

fn byte(position: usize) -> u8 {
    (position % 251).to_le_bytes()[0]
}

const KEYS: [KeyHash; 2] = [KeyHash([1; 32]), KeyHash([2; 32])];
const FD: ProcessFd = ProcessFd { pid: 1, fd: 3 };
const CAPACITY: Capacity = Capacity::Pipe(64 << 10);
