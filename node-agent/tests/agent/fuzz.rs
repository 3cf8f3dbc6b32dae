//! Fuzz tests for an agent's inputs: messages from other agents, from users at its socket and from its wardens.

use std::time::Duration;

use cluster::queue::{ExecEnvironment, Home, JobOwner, JobSpec, ResourceLimit, TaskId};
use fuzzing::messages::{encoded, extensible_inputs, extensible_messages, messages, valid_inputs};
use fuzzing::{Decoder, choice, choice_input, codec, target};
use machine::exit::{ExitCode, Failure};
use machine::reason::ReasonCode;
use policy::balance::decision::Estimate;
use policy::balance::{Cause, MessagePeer, NodeNumber};
use policy::gossip::{self, LoadEntry, Message};
use protocol::api::jobs::{JobRequest, NewJob};
use protocol::api::{
    CaReport, Greeting, MoveRequest, RefusalReason, Request, Response, RotationReport, Target, WhyReport,
};
use protocol::balance::{CapacityReply, CapacityRequest, FamilyUsage, RebalanceRequest};
use protocol::control::{
    CameHomeRecord, FromWarden, GuestWardenEndpoint, HomeSharedUsage, MoveReport, Offer, ProcessStatus,
    RecallCause, ResourceNeeds, Sharing, ToWarden, WardenRole, WardenStatus,
};
use protocol::exchange::Message as _;
use protocol::peer::{
    BodySample, GuestUsage, Hello, Member, NodeBoot, NodeLoadSample, PeerRequest, PeerResponse, Report,
    TaskUsage, UsageReport,
};
use protocol::view::{self as model, EventLevel, FlowKind, LoggedEvent, NodeState, ProcessRef, ProcessState};
use transport::text::Text;
use transport::wire::{self, ITEMS_MAX, MESSAGE_BYTES_MAX, extensible};
use transport::{Epoch, KeyHash, NodeId, ProcessId};

use agent::members::Members;
use agent::mover::Refusal;
use agent::view;
use dev_cluster::daemon::protocol::{FromDaemon, ToDaemon};
use jobs::output::Stream;

fn process() -> ProcessId {
    ProcessId { home: NodeId([3; 32]), pid: 77, start_ticks: 12_345 }
}

fn offer() -> Offer {
    let cpu = migration::cpu::CpuFeatures { flags: vec!["avx2".into()], xsave_bytes: 832, xfeatures: 7 };
    let needs = ResourceNeeds { memory_bytes: 1 << 20, processes: 1, threads: 2, uid: 1000, nice: 10, cpu };
    let (home_name, command) = ("alpha".into(), "sim".into());
    Offer { process: process(), home_name, command, epoch: Epoch(2), home_key: KeyHash([9; 32]), needs }
}

fn new_job() -> NewJob {
    let spec = JobSpec {
        array: "0-99%8".parse().ok(),
        setting: ExecEnvironment {
            limits: vec![ResourceLimit { resource: 7, soft: Some(1024), hard: None }],
            env: vec![(b"MODE".to_vec(), b"fast".to_vec())],
            ..ExecEnvironment::in_dir(b"/tmp".to_vec())
        },
        ..JobSpec::new(vec![b"sim".to_vec()], b"/tmp".to_vec(), Home::Node("alpha".into()))
    };
    let owner = JobOwner { uid: 1000, gid: 1000, groups: vec![44], name: None };
    NewJob {
        owner,
        spec,
        uses_default_home: true,
        memory_limit_bytes: Some(1 << 30),
        after: vec!["71".into()],
        after_any: vec![],
    }
}

fn accept() -> GuestWardenEndpoint {
    GuestWardenEndpoint { addr: ([10, 0, 0, 2], 7750).into(), key: KeyHash([8; 32]) }
}

fn accounting() -> UsageReport {
    let (task, nodes) = (TaskId { job: 71, index: 3 }, vec![policy::balance::NodeNumber(2)]);
    UsageReport {
        tasks: vec![TaskUsage {
            busy_cores: 2,
            task,
            attempt: 1,
            is_over: false,
            processes: 2,
            cpu_ms: 900,
            memory_bytes: Some(4096),
            nodes,
            silent_guest: None,
        }],
        immobile: vec![(71, "sim: it is pinned".into())],
        guest_usage: vec![GuestUsage { family: process(), warden: 5, cpu_ms: 700, memory_bytes: Some(4096) }],
    }
}

fn report() -> Report {
    let row = model::Process {
        pid: 77,
        command: "sim".into(),
        user: "ana".into(),
        home: "alpha".into(),
        at: "bravo".into(),
        state: ProcessState::Away,
        cpu_percent: Some(50.0),
        threads: 2,
        rss_bytes: Some(4096),
        calls_per_s: 1.0,
        call_bytes_per_s: 2.0,
        effects: 3,
        epoch: 2,
        last_pause_us: Some(900),
        moves: 1,
        lineage: Some(model::ProcessDetails {
            parent: Some(76),
            job: Some("71_3".into()),
            obstacle: Some(String::new()),
            obstacle_code: None,
            pinned: false,
            run: Some(model::RunOutlook { gain_percent: 250, covered_percent: Some(80), obstacle: None }),
        }),
        confinement: None,
        call_wait_percent: None,
        is_in_contact: false,
        guest_silence: None,
        coverage: None,
        cached_calls: 0,
    };
    let process_ref = ProcessRef { home: "alpha".into(), pid: 77 };
    let (from, to) = (String::from("alpha"), String::from("bravo"));
    let flow = model::Flow {
        from: to.clone(),
        to: from.clone(),
        kind: FlowKind::Calls,
        calls_per_s: 1.0,
        bytes_per_s: 9.0,
    };
    let event = LoggedEvent {
        at_unix_ms: 5,
        level: EventLevel::Info,
        process: Some(process_ref.clone()),
        node: None,
        text: "moved".into(),
        kind: model::EventKind::CameHome { cause: RecallCause::Fork(77) },
        user: Some("ana".into()),
        reason_code: None,
    };
    let in_progress = model::MoveInProgress {
        process: process_ref,
        from,
        to,
        round: 1,
        bytes_sent: 7,
        bytes_total: Some(9),
        started_unix_ms: 4,
        reason: Some("alpha is drained".into()),
    };
    Report {
        incarnation: 1,
        repeats_rows: false,
        sample: NodeLoadSample {
            cpu_percent: 5.0,
            cpus: 2,
            mem_used_bytes: 1,
            mem_total_bytes: 2,
            closed: Some(model::ClosedReason::Drained),
            disk_fails: true,
            is_balancing_off: true,
            abilities: Default::default(),
            recoveries: 3,
        },
        processes: vec![row],
        bodies: vec![BodySample {
            family: process(),
            pid: 77,
            cpu_percent: 9.0,
            rss_bytes: 4096,
            threads: 2,
        }],
        flows: vec![flow],
        moves: vec![in_progress],
        events: vec![(1, event)],
        accounting: Some(accounting()),
    }
}

fn load() -> LoadEntry {
    LoadEntry { node: 7, cores_x64: 64, speed_permille: 1000, mem_total_mib: 9, ..LoadEntry::default() }
}

fn family_load() -> FamilyUsage {
    let peers = vec![MessagePeer { node: NodeNumber(7), messages_per_cpu_s: 1.0 }];
    FamilyUsage {
        process: process(),
        demand: 1.0,
        age_s: 9.0,
        mem_mib: 5.0,
        dirty_mib_s: 2.0,
        calls_per_cpu_s: 3.0,
        peers,
    }
}

fn move_proposal() -> RebalanceRequest {
    let targets = vec![(load(), Estimate::default())];
    RebalanceRequest {
        usage: family_load(),
        cause: Cause::Benefit,
        source: load(),
        benefit_min_s: 0.5,
        targets,
    }
}

fn capacity_request() -> CapacityRequest {
    let previous_nodes = vec![(NodeNumber(7), Duration::from_secs(1))];
    CapacityRequest {
        usage: family_load(),
        cause: Cause::Memory,
        source: load(),
        benefit_min_s: 0.5,
        previous_nodes,
    }
}

fn hello() -> Hello {
    let member =
        |id: u8| Member { id: NodeId([id; 32]), name: "alpha".into(), addr: ([10, 0, 0, 1], 7749).into() };
    let machine = NodeBoot { boot_id: "b".into(), network_namespace: 7, started_ticks: 8 };
    Hello { member: member(1), machine, members: vec![member(2), member(3)], has_ca_key: true }
}

/// Processes a report the way an agent does before displaying it.
fn build_view(report: &Report) {
    let known = view::NodeSnapshot {
        id: process().home,
        name: "alpha",
        state: NodeState::Lost,
        rtt_ms: None,
        last_seen_unix_ms: None,
        load_history: Vec::new(),
        report: Some(report),
    };
    let nodes = [known];
    let built = view::view_without_processes("lab", 1, &nodes, Vec::new());
    assert!(view::merged_processes(&nodes, |_| true).len() <= view::VIEW_PROCESSES_MAX);
    let _ = view::sum_flows(built.flows);
    assert!(built.moves.iter().all(|one| one.percent_sent().is_none_or(|percent| percent < 100)));
}

/// Covers long lists whose elements are small on the wire but large in memory, which random inputs rarely produce.
#[test]
fn longest_messages_decode_within_the_allocation_limit() {
    let refusals = vec![Refusal::NotHome; ITEMS_MAX];
    let reasons = vec![Text::default(); ITEMS_MAX];
    let refused = extensible::encode(&PeerResponse::Refused(vec![Refusal::Root; ITEMS_MAX])).unwrap();
    let allocated_bytes =
        fuzzing::peak_allocation(|| drop(extensible::decode::<PeerResponse>(&refused).unwrap()));
    assert!(allocated_bytes < fuzzing::ALLOCATED_MAX, "{allocated_bytes}");
    let refused = encoded(&PeerResponse::Refused(refusals)).unwrap();
    let allocated_bytes = fuzzing::peak_allocation(|| drop(wire::decode::<PeerResponse>(&refused).unwrap()));
    assert!(allocated_bytes < fuzzing::ALLOCATED_MAX, "{allocated_bytes}");
    // This is `FromWarden::Refused`, whose own encoding would shorten the list.
    let refused = encoded(&(1_u32, reasons)).unwrap();
    let allocated_bytes = fuzzing::peak_allocation(|| drop(wire::decode::<FromWarden>(&refused).unwrap()));
    assert!(allocated_bytes < fuzzing::ALLOCATED_MAX, "{allocated_bytes}");
}

#[test]
fn messages_of_other_agents() {
    let valid = || {
        let decode_request = [
            PeerRequest::Hello(hello()),
            PeerRequest::Report(Box::new(report())),
            PeerRequest::Place(Box::new(offer())),
            PeerRequest::WardenGone { process: process(), key: KeyHash([1; 32]) },
            PeerRequest::Certify { request_der: vec![48; 200] },
            PeerRequest::Capabilities,
            PeerRequest::ProposeMove(Box::new(move_proposal())),
            PeerRequest::Capacity(Box::new(capacity_request())),
            PeerRequest::Signal { task: TaskId { job: 71, index: 3 }, attempt: 1, signal: 15, uid: 1000 },
            PeerRequest::KillLeftovers { job: 71, index: Some(3), uid: 1000 },
        ];
        let refused = Refusal::CpuFlags { missing: vec!["avx512f".into()] };
        let responses = [
            PeerResponse::Hello(hello()),
            PeerResponse::Ack,
            PeerResponse::Accepted(accept()),
            PeerResponse::Refused(vec![refused, Refusal::Memory { needs_bytes: 2, free_bytes: 1 }]),
            PeerResponse::Certified(Err(String::from("no authority").into())),
            PeerResponse::Decided(Some(NodeNumber(7))),
            PeerResponse::Capacity(Box::new(CapacityReply { load: load(), result: Ok(Estimate::default()) })),
        ];
        let gossip = Message {
            version: gossip::message::VERSION,
            cluster: 0,
            sender: 7,
            incarnation: 1,
            sequence: 2,
            flags: 0,
            entries: vec![load(); 3],
            updates: Vec::new(),
        };
        let gossip = ("gossip".to_owned(), choice_input(2, &gossip.encode().unwrap()));
        [
            valid_inputs(0, "asked", &decode_request),
            valid_inputs(1, "answered", &responses),
            vec![gossip],
            extensible_inputs(3, "asked", &decode_request),
            extensible_inputs(4, "answered", &responses),
        ]
        .concat()
    };
    let mut decode_request = messages::<PeerRequest>();
    let decode_request: Decoder = Box::new(move |input| {
        match PeerRequest::decode_legacy(input) {
            Ok(PeerRequest::Report(report)) => build_view(&report),
            Ok(PeerRequest::Hello(hello)) => {
                let mut members = Members::default();
                for member in hello.members {
                    members.upsert(member);
                }
                assert!(members.iter().count() <= cluster::PEERS_MAX);
            }
            _ => {}
        }
        decode_request(input)
    });
    let target = target!("peers").valid_inputs(valid).length_max(MESSAGE_BYTES_MAX);
    target.run(choice([
        decode_request,
        messages::<PeerResponse>(),
        codec(Message::decode, Message::encode),
        extensible_messages::<PeerRequest>(),
        extensible_messages::<PeerResponse>(),
    ]));
}

#[test]
fn messages_of_users_and_answers_to_them() {
    let valid = || {
        let movement = MoveRequest { pid: 7, to: Target::Node("bravo".into()), dry_run: false, wait: true };
        let requests = [
            Request::View { all: true },
            Request::Register { alone: false, fail_fast: None, stderr: None },
            Request::Confine(ipc_home::confinement::Profile::Files),
            Request::Move(movement.clone()),
            Request::MoveAlone(movement),
            Request::Why { pid: 7, node: Some("bravo".into()) },
            Request::Events { after: 1 },
            Request::Job(JobRequest::Submit {
                submission_id: cluster::ProposalId::from_number(7, 1),
                job: Box::new(new_job()),
            }),
            Request::Job(JobRequest::Output {
                job: "71_3".into(),
                attempt: Some(1),
                stream: Stream::Err,
                offset: 9,
            }),
            Request::TokenCreate {
                ttl: Duration::from_secs(60),
                server: true,
                further_uses: 0,
                may_become_server: false,
            },
            Request::TokenRevoke { id: "0a0b0c0d".into() },
            Request::RotateCa,
        ];
        let why = WhyReport {
            pid: 7,
            command: "sim".into(),
            home: "alpha".into(),
            at: "alpha".into(),
            holds: vec![RefusalReason::new(ReasonCode::SharedMemory.because("shared memory"), None)],
            pinned: false,
            nodes: Vec::new(),
            confined: Some("compute".into()),
            refused_calls: vec![("shmget".into(), 2)],
            memory_bytes: Some(4096),
            forwarded_calls: 7,
            cached_calls: 9,
            file_cache_off: None,
            file_cache_off_code: None,
            frequent_calls: Vec::new(),
            recovery: None,
            stays_home: None,
            stay_code: None,
            shared_memory: Some(protocol::api::SharedMemoryReport {
                state: protocol::api::SharedMemoryState::Away,
                cooldown_s: None,
                move_processes: None,
                pages: Some(6),
                pages_max: 64,
                accesses_per_s: Some(40.0),
                trip_percent: Some(1.0),
                sharers_trip_percent: 9.0,
            }),
        };
        let responses = [
            Response::View(Box::default()),
            Response::Progress { round: 1, bytes_sent: 2, bytes_total: Some(3) },
            Response::Moved { from: "alpha".into(), report: MoveReport::default() },
            Response::Why(Box::new(why)),
            Response::Failed(Failure::new(ExitCode::Failed, "cannot", "because").with_advice("try")),
            Response::CaStatus(CaReport {
                authorities: vec![("5f3c".into(), 7), ("91aa".into(), 8)],
                signs_here: true,
                rotation: Some(RotationReport {
                    is_issuing_certificates: true,
                    waits_for: vec!["bravo".into()],
                }),
            }),
        ];
        let daemon = [FromDaemon::InUse { pid: 7 }, FromDaemon::Notice("up".into()), FromDaemon::Stopped];
        [
            valid_inputs(0, "greeting", &[Greeting::current()]),
            valid_inputs(1, "request", &requests),
            responses
                .iter()
                .enumerate()
                .map(|(n, response)| {
                    (format!("response-{n}"), choice_input(2, &response.encode_legacy().unwrap()))
                })
                .collect(),
            valid_inputs(3, "keeper", &daemon),
            valid_inputs(4, "front", &[ToDaemon::Stop]),
            extensible_inputs(5, "request", &requests),
            extensible_inputs(6, "response", &responses),
        ]
        .concat()
    };
    target!("users").valid_inputs(valid).length_max(MESSAGE_BYTES_MAX).run(choice([
        messages::<Greeting>(),
        messages::<Request>(),
        codec(Response::decode_legacy, Response::encode_legacy),
        messages::<FromDaemon>(),
        messages::<ToDaemon>(),
        extensible_messages::<Request>(),
        extensible_messages::<Response>(),
    ]));
}

#[test]
fn messages_between_agent_and_warden() {
    let valid = || {
        let status = WardenStatus {
            pid: 5,
            key: KeyHash([1; 32]),
            role: WardenRole::Guest,
            process: process(),
            home_name: "alpha".into(),
            at: "bravo".into(),
            epoch: Epoch(2),
            moving: false,
            processes: vec![ProcessStatus { pid: 77, local_pid: 5, command: "sim".into(), threads: 2 }],
            calls: 9,
            call_bytes: 99,
            effects: 0,
            refused_calls: vec![("shmget".into(), 1)],
            is_in_contact: Some(true),
            guest_silence: None,
            home_shared: vec![HomeSharedUsage { pid: 77, memory: 9, accesses: 20, bytes: 80 }],
            remote_access_percent: 3,
            cached_calls: 0,
            file_cache_off: None,
            file_cache_off_code: None,
            frequent_calls: Vec::new(),
            recovery: None,
        };
        let requests = [
            ToWarden::Prepare,
            ToWarden::Move {
                node: "bravo".into(),
                accept: accept(),
                sharing: Sharing::Alone,
                is_automatic: false,
            },
            ToWarden::PrepareAlone,
            ToWarden::PeerGone { key: KeyHash([1; 32]) },
            ToWarden::NodeGone { node: "bravo".into() },
            ToWarden::NodeAt { node: "bravo".into(), ip: [10, 0, 0, 2].into() },
        ];
        let replies = [
            FromWarden::Offer(offer()),
            FromWarden::Refused(vec![ReasonCode::Other.because("a reason")]),
            FromWarden::Progress { round: 1, bytes: 2, bytes_total: Some(3) },
            FromWarden::Moved(MoveReport::default()),
            FromWarden::Failed {
                reason: "no".into(),
                still_runs: true,
                is_obstacle: false,
                code: ReasonCode::Other,
            },
            FromWarden::Status(status),
        ];
        [
            valid_inputs(0, "asked", &requests),
            valid_inputs(1, "said", &replies),
            valid_inputs(2, "offer", &[offer()]),
            valid_inputs(3, "accept", &[accept()]),
            extensible_inputs(4, "asked", &requests),
            extensible_inputs(5, "said", &replies),
            extensible_inputs(
                6,
                "homecoming",
                &[CameHomeRecord {
                    is_recovery: false,
                    command: "sim".into(),
                    cause: RecallCause::Fork(77),
                    uid: Some(1000),
                }],
            ),
        ]
        .concat()
    };
    target!("control").valid_inputs(valid).length_max(MESSAGE_BYTES_MAX).run(choice([
        messages::<ToWarden>(),
        messages::<FromWarden>(),
        messages::<Offer>(),
        messages::<GuestWardenEndpoint>(),
        extensible_messages::<ToWarden>(),
        extensible_messages::<FromWarden>(),
        extensible_messages::<CameHomeRecord>(),
    ]));
}
