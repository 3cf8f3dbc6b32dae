//! Checks that messages stay readable by other versions.
#![allow(clippy::unwrap_used, reason = "test helpers")]

use std::fs;

use machine::reason::ReasonCode;
use protocol::api::{self, Request, Response};
use protocol::control::{self, CameHomeRecord, FromWarden, RecallCause, ToWarden};
use protocol::exchange::{self, Encoding, Message};
use protocol::peer::{self, NodeLoadSample, PeerRequest, PeerResponse};
use protocol::view::{
    self, ClosedReason, Confinement, EventKind, EventLevel, LoggedEvent, Process, ProcessDetails,
    ProcessState, View,
};
use serde::de::DeserializeOwned;
use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};
use transport::frame::{FrameError, Reader, Writer};
use transport::wire::{added, extensible};

/// Each line of `golden.txt` has a type, a message that 162d9ef has encoded, and the same message as the first version
/// with the current encoding has encoded it. Lines may be added, but never changed.
#[test]
fn the_messages_of_earlier_versions_keep_their_meaning() {
    fn check<T: Message>(legacy: &[u8], current: &[u8]) -> bool {
        let message = T::decode_legacy(legacy).unwrap();
        assert_eq!(message.encode_legacy().unwrap(), legacy);
        let encoded = message.encode_current().unwrap();
        assert_eq!(T::decode_current(&encoded).unwrap().encode_legacy().unwrap(), legacy);
        println!("{}", encoded.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
        T::decode_current(current).is_ok_and(|stored| stored.encode_legacy().unwrap() == legacy)
    }
    let golden = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden.txt")).unwrap();
    let is_changed = |line: &&str| {
        let mut words = line.split(' ');
        let check = match words.next().unwrap() {
            "PeerRequest" => check::<PeerRequest>,
            "PeerResponse" => check::<PeerResponse>,
            "Request" => check::<Request>,
            "Response" => check::<Response>,
            "ToWarden" => check::<ToWarden>,
            "FromWarden" => check::<FromWarden>,
            other => panic!("unknown type {other}"),
        };
        !check(&from_hex(words.next().unwrap()), &from_hex(words.next().unwrap_or_default()))
    };
    assert_eq!(golden.lines().filter(is_changed).collect::<Vec<_>>(), [""; 0]);
}

/// The current encoding sends the name of a variant and the legacy one its index, so variants may only be appended.
#[test]
fn variants_keep_their_names_and_order() {
    assert_variants::<api::Request>(
        "View Register Move Why Events TokenCreate TokenList TokenRevoke NodeRevoke RaftStatus Leave Pin Job \
         Confine Drain Reclaim BestNodes Block CaStatus RotateCa Connectivity Connections OffloadedEnds \
         AtNode Signal PrivateDetails SetRole Settings UserMismatches NodeWork UsageReport Metrics ViewPage Rates \
         MoveAlone UsableCores RunReport",
    );
    assert_variants::<api::Response>(
        "View Registered Progress Moved AlreadyThere Plan Started Why Events Token Tokens Revoked RaftStatus \
         Pinned Failed Job Ack BestNodes CaStatus Connectivity Connections OffloadedEnds Signalled \
         PrivateDetails Settings UserMismatches NodeWork UsageReport Metrics ViewPage Rates UsableCores RunReport",
    );
    assert_variants::<api::SharedMemoryState>(
        "together alone short_tasks busy_memory sharer_away away returned unevaluated",
    );
    assert_variants::<control::Sharing>("Together Alone");
    assert_variants::<api::Target>("Home Node");
    assert_variants::<api::Reachability>("Open WardenPortsBlocked Unreachable Unknown");
    assert_variants::<api::jobs::JobRequest>(
        "SubmissionId Submit List Find Output Kill Hold Resume Cancel TaskChanged Select Describe \
         QueueStatus ConfigureQueue",
    );
    assert_variants::<api::jobs::JobResponse>(
        "SubmissionId Submitted Rows Row Output Done Description Queue",
    );
    assert_variants::<control::ToWarden>(
        "Prepare Move Recall Status PeerGone NodeGone NodeAt Partners Split Requirements Watch Traffic \
         PrepareAlone SharerLost CheckMemory MustLeave Linger Adopt",
    );
    assert_variants::<control::FromWarden>(
        "Offer Refused Progress Moved Failed Status Partners Requirements Active Traffic Held Adopted \
         AdoptionEnded",
    );
    assert_variants::<control::AdoptionOutcome>("Refused FamilyClosed Finished Recalled Inconclusive");
    assert_variants::<control::WardenRole>("Home Guest");
    assert_variants::<control::RecallCause>("Need Fork");
    assert_variants::<peer::PeerRequest>(
        "Hello Report Check Place WardenGone Certify ProposeMove Capacity Output Signal Capabilities Echo \
         Ports OpenEnds OffloadedEnds KillLeftovers Forwarded CaKey UserNames Rates GuestUsage Slots",
    );
    assert_variants::<peer::PeerResponse>(
        "Hello Ack Accepted Refused Certified Decided Capacity Output Signalled Capabilities Echo OpenEnds \
         OffloadedEnds LeftoversKilled CaKey UserNames Rates GuestUsage Slots",
    );
    assert_variants::<peer::Refusal>(
        "NotHome Root CpuFlags CpuState CpuStateSize Memory Families Threads Unreachable Version Warden \
         Closed PidMax Rseq",
    );
    assert_variants::<peer::EndId>("Pipe Unix Tcp");
    assert_variants::<view::EventKind>(
        "Other MigrationStarted Migrated MigrationFailed CameHome ProcessLost WardenDied NodeJoined \
         NodeConnected NodeDisconnected NodeUnreachable NodeRestarted NodeRemoved JobStarted JobEnded \
         RunEnded Recovered",
    );
    assert_variants::<machine::exit::ExitCode>(
        "Done Failed Usage NotFound NotAllowed NoAgent Refused UnderWay Version NotStarted NotExecutable \
         CommandNotFound",
    );
    assert_variants::<ipc_messages::confinement::Profile>("Compute Files");
    assert_variants::<jobs::output::Stream>("Out Err");
    assert_variants::<cluster::queue::Home>("Node Any");
    assert_variants::<policy::balance::Cause>("Benefit Memory Owner Drain Recall Start");
    assert_variants::<policy::balance::reservations::Refusal>(
        "Closed NoSlot Memory NotWorthIt InvalidRequest",
    );
}

#[test]
fn a_status_can_gain_a_field() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct NewerSample {
        cpu_percent: f32,
        cpus: u32,
        mem_used_bytes: u64,
        mem_total_bytes: u64,
        closed: Option<ClosedReason>,
        disk_fails: bool,
        is_balancing_off: bool,
        abilities: protocol::peer::NodeAbilities,
        recoveries: u64,
        #[serde(default, with = "added")]
        gpus: Vec<(String, u64)>,
    }
    let older = NodeLoadSample { cpus: 8, disk_fails: true, ..NodeLoadSample::default() };
    let newer = |gpus| NewerSample { cpus: 8, disk_fails: true, gpus, ..NewerSample::default() };
    let from_newer = extensible::encode(&(newer(vec![("a100".into(), 40)]), "next")).unwrap();
    assert_eq!(extensible::decode::<(NodeLoadSample, String)>(&from_newer).unwrap(), (older, "next".into()));
    let from_older = extensible::encode(&(older, "next")).unwrap();
    assert_eq!(
        extensible::decode::<(NewerSample, String)>(&from_older).unwrap(),
        (newer(vec![]), "next".into())
    );
}

#[test]
fn progress_is_readable_with_and_without_its_total() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Older {
        Progress { round: u32, bytes: u64 },
    }
    let older = Older::Progress { round: 1, bytes: 2 };
    let from_agent = Response::Progress { round: 1, bytes_sent: 2, bytes_total: Some(3) };
    let from_warden = FromWarden::Progress { round: 1, bytes: 2, bytes_total: Some(3) };
    for legacy in [from_agent.encode_legacy(), from_warden.encode_legacy()] {
        assert_eq!(legacy.unwrap(), [2, 1, 2]);
    }
    let newer = extensible::encode(&from_agent).unwrap();
    assert_eq!(extensible::encode(&from_warden).unwrap(), newer);
    assert_eq!(extensible::decode::<Older>(&newer).unwrap(), older);
    for (bytes, total) in [(newer, Some(3)), (extensible::encode(&older).unwrap(), None)] {
        let (response, report): (Response, FromWarden) =
            (extensible::decode(&bytes).unwrap(), extensible::decode(&bytes).unwrap());
        assert!(
            matches!(response, Response::Progress { bytes_sent: 2, bytes_total, .. } if bytes_total == total)
        );
        assert!(matches!(report, FromWarden::Progress { bytes: 2, bytes_total, .. } if bytes_total == total));
    }
}

#[test]
fn an_event_of_an_unknown_kind_keeps_its_text() {
    let known = event("n1 restarted", EventKind::NodeRestarted);
    let mut bytes = extensible::encode(&known).unwrap();
    assert_eq!(extensible::decode::<LoggedEvent>(&bytes).unwrap(), known);
    let name = bytes.windows(4).position(|window| window == b"Node").unwrap();
    bytes[name] = b'X';
    assert_eq!(extensible::decode::<LoggedEvent>(&bytes).unwrap(), event("n1 restarted", EventKind::Other));
}

#[tokio::test]
async fn a_refusal_keeps_its_released_form_and_has_its_codes_in_the_header() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Released {
        Refused(Vec<String>),
    }
    let (writer, reader) = tokio::io::duplex(4096);
    let (mut writer, mut reader) = (Writer::new(writer), Reader::new(reader));
    let reworded = FromWarden::Refused(vec![ReasonCode::SilentGuest.because("new words")]);
    for _ in 0..2 {
        exchange::send(&mut writer, &reworded, Encoding::MessagePack).await.unwrap();
    }
    let released = Released::Refused(vec!["its warden at n2 has not answered for 3 s".into()]);
    writer.send(&(), &extensible::encode(&released).unwrap()).await.unwrap();

    let (_, tail) = reader.recv_raw().await.unwrap().unwrap();
    assert_eq!(extensible::decode::<Released>(&tail).unwrap(), Released::Refused(vec!["new words".into()]));
    for _ in 0..2 {
        let reply = exchange::recv_reply(&mut reader).await.unwrap();
        let Some(FromWarden::Refused(reasons)) = reply else { panic!("{reply:?}") };
        assert_eq!(reasons[0].code, ReasonCode::SilentGuest);
    }
}

#[tokio::test]
async fn an_unknown_request_gets_a_reply_and_the_connection_stays_usable() {
    #[derive(Serialize)]
    enum NewerRequest {
        Checkpoint { pid: u32 },
    }
    let ((client, requests), (replies, from_server)) = (tokio::io::duplex(4096), tokio::io::duplex(4096));
    let (mut client, mut from_server) = (Writer::new(client), Reader::new(from_server));
    client.send(&(), &extensible::encode(&NewerRequest::Checkpoint { pid: 7 }).unwrap()).await.unwrap();
    exchange::send(&mut client, &Request::Leave, Encoding::MessagePack).await.unwrap();
    let received = exchange::recv_request(&mut Reader::new(requests), &mut Writer::new(replies)).await;
    assert_eq!(received, Some((Request::Leave, Encoding::MessagePack)));
    assert!(matches!(
        exchange::recv_reply::<Response>(&mut from_server).await,
        Err(FrameError::UnsupportedRequest)
    ));
}

#[test]
fn a_view_keeps_its_confined_processes_and_returns_home_in_the_legacy_encoding() {
    let Response::View(decoded) =
        Response::decode_legacy(&Response::View(Box::new(view())).encode_legacy().unwrap()).unwrap()
    else {
        panic!("expected a view")
    };
    let mut expected = view();
    expected.processes[0].lineage = None;
    assert_eq!(*decoded, expected);
}

#[test]
fn json_lists_confinement_and_lineage_beside_the_processes_and_omits_the_kind_of_events() {
    let json = serde_json::to_string(&view().as_json()).unwrap();
    let expected = concat!(
        r#""moves":1}],"flows":[],"events":[{"at_unix_ms":5,"level":"info","process":null,"node":null,"#,
        r#""text":"7 sim: came home by itself, for shmget"}],"moves":[],"#,
        r#""confined":[{"process":{"home":"n1","pid":7},"profile":"compute","refused_calls":2}],"#,
        r#""lineage":[{"process":{"home":"n1","pid":7},"parent":null,"job":null,"hold":null,"pinned":true}]}"#,
    );
    assert!(json.starts_with(r#"{"v":1,"#) && json.ends_with(expected), "{json}");
}

#[test]
fn the_codes_of_a_view_are_in_json_and_take_no_bytes_in_the_legacy_encoding() {
    let mut coded = view();
    coded.events[0].reason_code = Some(ReasonCode::Load);
    coded.processes[0].lineage.as_mut().unwrap().obstacle_code = Some(ReasonCode::SharedFile);
    let json = serde_json::to_value(coded.as_json()).unwrap();
    assert!(
        json["events"][0]["reason_code"] == "load" && json["lineage"][0]["hold_code"] == "shared_file",
        "{json}"
    );
    assert_eq!(extensible::decode::<View>(&extensible::encode(&coded).unwrap()).unwrap(), coded);
    let legacy = |view| Response::View(Box::new(view)).encode_legacy().unwrap();
    assert_eq!(legacy(coded), legacy(view()));
}

#[test]
fn a_return_home_is_read_from_wardens_of_any_version() {
    let homecoming = |cause| CameHomeRecord { command: "sim".into(), cause, uid: None, is_recovery: false };
    let without_uid = transport::wire::extensible::encode(&("sim", RecallCause::Fork(4711))).unwrap();
    assert_eq!(CameHomeRecord::decode(&without_uid), Some(homecoming(RecallCause::Fork(4711))));
    let fork = CameHomeRecord { uid: Some(1000), ..homecoming(RecallCause::Fork(4711)) };
    assert_eq!(CameHomeRecord::decode(&fork.encode()), Some(fork));
    assert_eq!(CameHomeRecord::decode(b"sim\nshmget"), Some(homecoming(RecallCause::Need("shmget".into()))));
}

#[test]
fn earlier_releases_acknowledge_confinement_with_registered() {
    let convert = Request::Confine(ipc_messages::confinement::Profile::Compute)
        .legacy_reply_converter(Encoding::LegacyBincode);
    let registered = [1];
    assert_eq!(convert(Response::Ack).encode_legacy().unwrap(), registered);
    assert!(matches!(convert(Response::decode_legacy(&registered).unwrap()), Response::Ack));
}

fn event(text: &str, kind: EventKind) -> LoggedEvent {
    LoggedEvent {
        at_unix_ms: 5,
        level: EventLevel::Info,
        process: None,
        node: None,
        text: text.into(),
        kind,
        user: None,
        reason_code: None,
    }
}

fn view() -> View {
    let process = Process {
        pid: 7,
        command: "sim".into(),
        user: "ana".into(),
        home: "n1".into(),
        at: "n2".into(),
        state: ProcessState::Away,
        cpu_percent: None,
        threads: 1,
        rss_bytes: None,
        calls_per_s: 0.0,
        call_bytes_per_s: 0.0,
        effects: 0,
        epoch: 1,
        last_pause_us: None,
        moves: 1,
        lineage: Some(ProcessDetails { pinned: true, ..ProcessDetails::default() }),
        confinement: Some(Confinement { profile: "compute".into(), refused_calls: 2 }),
        call_wait_percent: None,
        is_in_contact: false,
        guest_silence: None,
        coverage: None,
        cached_calls: 0,
    };
    let kind = EventKind::CameHome { cause: RecallCause::Need("shmget".into()) };
    View {
        processes: vec![process],
        events: vec![event("7 sim: came home by itself, for shmget", kind)],
        ..View::default()
    }
}

/// Asserts that an enum's variants start with these names. Serde lists them in its error for an unknown one.
#[track_caller]
fn assert_variants<T: DeserializeOwned>(names: &str) {
    let error = T::deserialize(StrDeserializer::<Error>::new("?")).err().unwrap().to_string();
    let expected: Vec<_> = names.split(' ').collect();
    let actual: Vec<_> = error.split('`').skip(3).step_by(2).take(expected.len()).collect();
    assert_eq!(actual, expected);
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}
