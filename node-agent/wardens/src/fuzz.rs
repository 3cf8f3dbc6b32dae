//! Fuzzes the decoders for messages between wardens: handoff, direct channel and page fetch messages.

use std::time::Duration;

use fuzzing::messages::{all, messages};
use fuzzing::{choice, target};
use ipc_home::ways::protocol::{Content, Descriptor, End, Note, Order, Partner, Report, Word};
use ipc_home::ways::queue::{Capacity, Stretch};
use migration::process::foothold::Foothold;
use migration::travel::handoff::{Ask, Digest};
use migration::travel::image::{FamilyImage, Layout, ProcessImage, ThreadImage};
use migration::travel::pages::Run;
use transport::wire::MESSAGE_BYTES_MAX;
use transport::{Epoch, Facts, KeyHash};

use super::bulk::Sent;
use super::clocks::Clocks;
use super::handoff::{ToGuest, ToHome};
use super::memory::{Fetch, Fetched, Placed};

fn family() -> FamilyImage {
    let thread =
        ThreadImage { tid: 77, xstate: vec![0; 64], pending: vec![vec![1; 128]], ..Default::default() };
    let process =
        ProcessImage { pid: 77, command: "sim".into(), threads: vec![thread], ..Default::default() };
    FamilyImage { processes: vec![process] }
}

#[test]
fn fault_f44_messages_about_ways() {
    let valid = || {
        let (key, descriptor, capacity) =
            (KeyHash([1; 32]), Descriptor { pid: 7, fd: 3 }, Capacity::Stream(212_992));
        let mine = Partner { way: 1, key, ip: [10, 0, 0, 2].into(), node: "bravo".into() };
        let end = End {
            holders: vec![(descriptor, true)],
            epolls: vec![descriptor],
            inbound: capacity,
            outbound: capacity,
            sender: vec![1, 0],
        };
        let stretch = Stretch { at: 9, bytes: vec![1, 2, 3] };
        let content = Content { inbound: stretch.clone(), ..Content::default() };
        [
            all(0, "order", &[Order::Hold(end, mine.clone()), Order::Open(content.clone())]),
            all(1, "report", &[Report::Rest { content: Some(content), calls: 5 }]),
            all(
                2,
                "word",
                &[
                    Word::Offer { yours: descriptor, inode: 8, capacities: [capacity; 2], mine },
                    Word::Rest(stretch),
                ],
            ),
            all(3, "notes", &[vec![Note::Heard(key, 2), Note::Written(1, 100), Note::Ping(4)]]),
        ]
        .concat()
    };
    target!("ways").valid(valid).length_max(MESSAGE_BYTES_MAX).run(choice([
        messages::<Order>(),
        messages::<Report>(),
        messages::<Word>(),
        messages::<Vec<Note>>(),
    ]));
}

#[test]
fn fault_f44_messages_about_moves() {
    let valid = || {
        let foothold = Foothold::find(&Layout::default()).unwrap();
        let lease = Duration::from_secs(120);
        let (epoch, digest) = (Epoch(2), Digest(7));
        let pages = ([10, 0, 0, 2], 7750).into();
        let sent = Sent { raw_bytes: 3, wire_bytes: 2, rounds: 1, rest_ms: 4, dirty_rate: 5 };
        let to_guest = [
            ToGuest::Prepare { epoch, foothold, transfer: 1, pages_from: Some(KeyHash([1; 32])), lease },
            ToGuest::Accept { epoch, digest, family: family(), transfer: 1 },
            ToGuest::Copy { epoch, pages, key: KeyHash([1; 32]), transfer: 2, rounds: true },
            ToGuest::Stop { epoch, to_home: true },
            ToGuest::GoOn { former: Epoch(1), epoch },
            ToGuest::NewProgram { image: Box::new(family().processes.remove(0)), transfer: 3, digest },
            ToGuest::End { pid: 77, transfer: Some(3) },
            ToGuest::Clocks { question: 1, clocks: Clocks { monotonic_ns: -1, boottime_ns: 5 } },
            ToGuest::Facts(Facts::default().with("size", &7)),
        ];
        let to_home = [
            ToHome::Prepared { epoch, pages },
            ToHome::Copied { epoch, transfer: 1, sent },
            ToHome::Taken { epoch, digest, family: family(), sent },
            ToHome::ProgramFailed { transfer: 3, reason: "no".into() },
            ToHome::Refused(vec![("shmget".into(), 3)]),
            ToHome::Failed { ask: Ask::Accept(epoch, digest), reason: "no".into() },
            ToHome::OutOfMemory,
        ];
        let pages = Run { start: 0x5555_0000_0000, pages: 16 };
        let placed = Placed { number: 1, failure: Some("no".into()), damaged: vec![(77, vec![pages])] };
        [
            all(0, "to-guest", &to_guest),
            all(1, "to-home", &to_home),
            all(2, "fetch", &[Fetch { pid: 77, pages }]),
            all(3, "fetched", &[Fetched { pid: 77, start: pages.start }]),
            all(4, "placed", &[placed]),
        ]
        .concat()
    };
    target!("handoff").valid(valid).length_max(MESSAGE_BYTES_MAX).run(choice([
        messages::<ToGuest>(),
        messages::<ToHome>(),
        messages::<Fetch>(),
        messages::<Fetched>(),
        messages::<Placed>(),
    ]));
}
