//! Fuzzes the decoders for messages between wardens: handoff, direct channel and page fetch messages.

use std::time::Duration;

use fuzzing::messages::{messages, valid_inputs};
use fuzzing::{choice, target};
use handoff::{HandoffRequest, StateDigest};
use ipc_home::channels::protocol::{
    ChannelCommand, ChannelReport, EndConfig, EndContent, LinkMessage, OtherEnd, PartnerMessage, ProcessFd,
};
use ipc_home::channels::queue::{Capacity, StreamChunk};
use machine::pid::HomePid;
use machine::time_namespace::Clocks;
use migration::process::reserved_region::ReservedRegion;
use migration::travel::image::{FamilyImage, Layout, ProcessImage, ThreadImage};
use migration::travel::pages::PageRun;
use migration::travel::program::ProgramImage;
use transport::wire::MESSAGE_BYTES_MAX;
use transport::{Epoch, KeyHash};

use super::bulk::TransferStats;
use super::memory::{BarrierAck, PageFetchReply, PageFetchRequest};
use super::messages::{PrepareRequest, ToGuest, ToHome};

fn family() -> FamilyImage {
    let thread = ThreadImage {
        tid: HomePid::new(77),
        xstate: vec![0; 64],
        pending_signals: vec![vec![1; 128]],
        ..Default::default()
    };
    let process = ProcessImage {
        pid: HomePid::new(77),
        command: "sim".into(),
        threads: vec![thread],
        ..Default::default()
    };
    FamilyImage { processes: vec![process] }
}

fn program() -> ProgramImage {
    let written_pages = vec![PageRun { start: 0x5555_0000_0000, pages: 1 }];
    ProgramImage { process: family().processes.remove(0), written_pages, content: vec![7; 16] }
}

#[test]
fn fuzz_direct_channel_messages() {
    let valid = || {
        let (key, descriptor, capacity) =
            (KeyHash([1; 32]), ProcessFd { pid: 7, fd: 3 }, Capacity::Stream(212_992));
        let partner = OtherEnd { channel: 1, key, ip: [10, 0, 0, 2].into(), node: "bravo".into() };
        let end = EndConfig {
            holders: vec![(descriptor, true)],
            epolls: vec![descriptor],
            inbound: capacity,
            outbound: capacity,
            peer_addr: vec![1, 0],
        };
        let chunk = StreamChunk { position: 9, bytes: vec![1, 2, 3] };
        let content = EndContent { inbound: chunk.clone(), ..EndContent::default() };
        [
            valid_inputs(
                0,
                "order",
                &[ChannelCommand::PauseCalls(end, partner.clone()), ChannelCommand::Open(content.clone())],
            ),
            valid_inputs(1, "report", &[ChannelReport::FallbackContent { content: Some(content), calls: 5 }]),
            valid_inputs(
                2,
                "word",
                &[
                    PartnerMessage::Offer {
                        receiver_descriptor: descriptor,
                        inode: 8,
                        capacities: [capacity; 2],
                        sender_end: partner,
                    },
                    PartnerMessage::FinalData(chunk),
                ],
            ),
            valid_inputs(
                3,
                "notes",
                &[vec![LinkMessage::ClockEntry(key, 2), LinkMessage::Written(1, 100), LinkMessage::Ping(4)]],
            ),
        ]
        .concat()
    };
    target!("ways").valid_inputs(valid).length_max(MESSAGE_BYTES_MAX).run(choice([
        messages::<ChannelCommand>(),
        messages::<ChannelReport>(),
        messages::<PartnerMessage>(),
        messages::<Vec<LinkMessage>>(),
    ]));
}

#[test]
fn fuzz_migration_messages() {
    let valid = || {
        let reserved_region = ReservedRegion::find(&Layout::default()).unwrap();
        let lease = Duration::from_secs(120);
        let (epoch, digest) = (Epoch(2), StateDigest(7));
        let pages = ([10, 0, 0, 2], 7750).into();
        let sent = TransferStats { raw_bytes: 3, wire_bytes: 2, rounds: 1, remainder_ms: 4, dirty_rate: 5 };
        let to_guest = [
            ToGuest::Prepare(PrepareRequest {
                epoch,
                reserved_region,
                transfer: 1,
                pages_from: Some(KeyHash([1; 32])),
                lease,
                is_point: true,
            }),
            ToGuest::Accept {
                epoch,
                digest,
                family: family(),
                restrictions: vec![Default::default()],
                transfer: 1,
            },
            ToGuest::Copy { epoch, pages, key: KeyHash([1; 32]), transfer: 2, rounds: true, point: None },
            ToGuest::Stop { epoch, to_home: true },
            ToGuest::Resume { former: Epoch(1), epoch },
            ToGuest::NewProgram { id: 3, program: Box::new(program()), digest, contents: Vec::new() },
            ToGuest::KillBody { pid: HomePid::new(77) },
            ToGuest::Clocks { query_id: 1, clocks: Clocks { monotonic_ns: -1, boottime_ns: 5 } },
            ToGuest::Hello { version: "1.0".into(), terms: Default::default(), vdso: Default::default() },
        ];
        let to_home = [
            ToHome::Prepared { epoch, pages, unix_ms: 1, cpu_number_limit: 2 },
            ToHome::Copied { epoch, transfer: 1, sent, is_evicted: true },
            ToHome::Taken { epoch, digest, family: family(), sent },
            ToHome::ProgramFailed { id: 3, reason: "no".into() },
            ToHome::Refused(vec![("shmget".into(), 3)]),
            ToHome::Failed { request: HandoffRequest::Accept(epoch, digest), reason: "no".into() },
            ToHome::Trips(ipc_home::guest::TripSummary::default()),
        ];
        let pages = PageRun { start: 0x5555_0000_0000, pages: 16 };
        let placed = BarrierAck {
            barrier_seq: 1,
            failure: Some("no".into()),
            corrupted_pages: vec![(HomePid::new(77), vec![pages])],
        };
        [
            valid_inputs(0, "to-guest", &to_guest),
            valid_inputs(1, "to-home", &to_home),
            valid_inputs(2, "fetch", &[PageFetchRequest { pid: HomePid::new(77), pages, describe: None }]),
            valid_inputs(
                3,
                "fetched",
                &[PageFetchReply {
                    pid: HomePid::new(77),
                    start: pages.start,
                    contents: Default::default(),
                    has_mapped_file_changed: false,
                }],
            ),
            valid_inputs(4, "placed", &[placed]),
        ]
        .concat()
    };
    target!("handoff").valid_inputs(valid).length_max(MESSAGE_BYTES_MAX).run(choice([
        messages::<ToGuest>(),
        messages::<ToHome>(),
        messages::<PageFetchRequest>(),
        messages::<PageFetchReply>(),
        messages::<BarrierAck>(),
    ]));
}
