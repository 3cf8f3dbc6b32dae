//! Tests of an agent's replies, without a network and with a mock warden that runs as a task.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use cluster::Participant;
use machine::config::{NodeDirs, NodeFile};
use machine::exit::{ExitCode, Failure};
use machine::procfs;
use machine::reason::ReasonCode;
use migration::cpu::CpuFeatures;
use protocol::api::{MoveRequest, Request, Response, Target};
use protocol::control::{
    FromWarden, MoveReport, Offer, ProcessStatus, ResourceNeeds, ToWarden, WardenRole, WardenStatus,
};
use protocol::peer::{Member, PeerRequest, PeerResponse};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use transport::frame::{Reader, Writer};
use transport::identity::CertificateAuthority;
use transport::version::Versions;
use transport::{Epoch, KeyHash, NodeId, ProcessId};

use super::*;
use crate::access::Caller;
use crate::event::Event;
use crate::mover::Refusal;
use crate::mover::place::WithheldResources;
use crate::peers::members::Members;
use crate::start::{QUEUED_EVENTS_MAX, build_agent};

mod balance;
mod forward;
mod hostile;
mod pages;
mod permissions;

const ROOT: Caller = Caller { uid: 0, pid: None, via: None };

struct TestAgent {
    agent: Agent,
    queue: mpsc::Receiver<Event>,
    process: procfs::Process,
    _dir: tempfile::TempDir,
}

/// Returns the saved configuration of node alpha.
fn node_at(listen: SocketAddr) -> NodeFile {
    NodeFile {
        cluster: "lab".into(),
        name: "alpha".into(),
        listen,
        announce: None,
        everywhere: false,
        server: false,
    }
}

/// Returns the agent of alpha, which knows of bravo but cannot reach it.
fn alpha() -> TestAgent {
    let dir = tempfile::tempdir().unwrap();
    let dirs = NodeDirs { state_dir: dir.path().join("state"), run_dir: dir.path().join("run") };
    dirs.create_run_dirs().unwrap();
    dirs.create_state_dirs().unwrap();
    let listen = ([127, 0, 0, 1], 7749).into();
    let bravo = Member { id: NodeId([2; 32]), name: "bravo".into(), addr: listen };
    let mut members = Members::default();
    members.upsert(bravo);
    members.save(&dirs.members_file()).unwrap();
    let ca = CertificateAuthority::create("lab", SystemTime::now()).unwrap();
    let identity = ca.issue("alpha", SystemTime::now()).unwrap();
    let options = AgentOptions {
        settings: protocol::api::AgentSettings::default(),
        metrics_addr: None,
        shutdown_timeout: std::time::Duration::ZERO,
        scratch: std::sync::Arc::default(),
        boot_patience: std::time::Duration::ZERO,
        withheld_resources: WithheldResources::default(),
        protocol_versions: Versions::for_agents(),
        balancing: BalancingOptions {
            enabled: true,
            cores: Some(4.0),
            cpu_speed: Some(1.0),
            shares_machine: false,
            owner_uids: Vec::new(),
        },
        agent_socket: dirs.agent_socket(),
        listen_addr: None,
        advertised_addr: None,
        dirs,
        udp_ports: "7750-7760".parse().unwrap(),
        allow_root: true,
        has_file_cache: true,
        has_recovery: true,
        runs_fail_fast: false,
        lease_s: machine::config::DEFAULT_LEASE_S,
        trusted_port_users: Vec::new(),
        homing_exe: "/bin/false".into(),
        devices: cluster::queue::Devices::new(),
        detects_gpus: false,
    };
    let node = node_at(listen);
    let (events, queue) = mpsc::channel(QUEUED_EVENTS_MAX);
    let agent = build_agent(
        &options,
        (&node, node.listen.ip()),
        &identity,
        Participant::start(identity.id(), None),
        events,
    )
    .unwrap();
    let process = procfs::process(std::process::id()).unwrap();
    TestAgent { agent, queue, process, _dir: dir }
}

impl TestAgent {
    /// Starts a mock home warden for the test's own process. It replies with the result of `replies`, and closes the
    /// connection on `None`.
    fn mock_warden(&self, replies: fn(&TestAgent, &ToWarden) -> Option<FromWarden>) {
        let (pid, start_ticks) = (self.process.pid, self.process.start_ticks);
        let listener =
            UnixListener::bind(self.agent.programs.supervisor.home_socket(pid, start_ticks)).unwrap();
        let requests = [ToWarden::Prepare, ToWarden::Recall, ToWarden::Status];
        let replies: Vec<Option<FromWarden>> =
            requests.iter().map(|message| replies(self, message)).collect();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (reader, writer) = stream.into_split();
                let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
                let replies = replies.clone();
                tokio::spawn(async move {
                    while let Ok(Some((message, _))) = reader.recv::<ToWarden>().await {
                        let index = match message {
                            ToWarden::Prepare | ToWarden::PrepareAlone => 0,
                            ToWarden::Recall => 1,
                            ToWarden::Status => 2,
                            ToWarden::Move { .. }
                            | ToWarden::PeerGone { .. }
                            | ToWarden::NodeGone { .. }
                            | ToWarden::NodeAt { .. }
                            | ToWarden::Split(_)
                            | ToWarden::Requirements { .. }
                            | ToWarden::Watch
                            | ToWarden::Traffic
                            | ToWarden::CheckMemory
                            | ToWarden::MustLeave
                            | ToWarden::Linger(_)
                            | ToWarden::Adopt { .. }
                            | ToWarden::SharerLost { .. }
                            | ToWarden::Partners => return,
                        };
                        let Some(reply) = &replies[index] else { return };
                        writer.send(reply, &[]).await.unwrap();
                    }
                });
            }
        });
    }

    fn offer(&self, needs: ResourceNeeds) -> Offer {
        let (pid, start_ticks) = (self.process.pid, self.process.start_ticks);
        Offer {
            process: ProcessId { home: self.agent.node.me.id, pid, start_ticks },
            home_name: "alpha".into(),
            command: "sim".into(),
            epoch: Epoch(1),
            home_key: KeyHash([3; 32]),
            needs,
        }
    }

    fn status(&self, at: &str) -> WardenStatus {
        let pid = self.process.pid;
        WardenStatus {
            pid: std::process::id(),
            key: KeyHash([3; 32]),
            role: WardenRole::Home,
            process: self.offer(needs()).process,
            home_name: "alpha".into(),
            at: at.into(),
            epoch: Epoch(1),
            moving: false,
            processes: vec![ProcessStatus { pid, local_pid: pid, command: "sim".into(), threads: 1 }],
            calls: 0,
            call_bytes: 0,
            effects: 0,
            refused_calls: vec![],
            is_in_contact: None,
            guest_silence: None,
            home_shared: Vec::new(),
            remote_access_percent: 0,
            cached_calls: 0,
            file_cache_off: None,
            file_cache_off_code: None,
            frequent_calls: Vec::new(),
            recovery: None,
        }
    }

    fn send_request(&mut self, request: Request) -> mpsc::Receiver<Response> {
        let (reply, responses) = mpsc::channel(8);
        self.agent.handle(Event::ClientRequest { caller: ROOT, request, reply });
        responses
    }

    fn start_move(&mut self, to: &str, dry_run: bool) -> mpsc::Receiver<Response> {
        let (pid, to) = (self.process.pid, Target::parse(to));
        self.send_request(Request::Move(MoveRequest { pid, to, dry_run, wait: true }))
    }

    /// Runs the agent's event loop until the client receives a response.
    async fn next_response(&mut self, responses: &mut mpsc::Receiver<Response>) -> Response {
        let event_loop = async {
            loop {
                tokio::select! {
                    biased;
                    response = responses.recv() => return response.unwrap(),
                    event = self.queue.recv() => self.agent.handle(event.unwrap()),
                }
            }
        };
        timeout(Duration::from_secs(20), event_loop).await.unwrap()
    }

    async fn expect_failure(&mut self, mut responses: mpsc::Receiver<Response>) -> Failure {
        match self.next_response(&mut responses).await {
            Response::Failed(failure) => failure,
            other => panic!("{other:?}"),
        }
    }

    /// Sends the agent a `Check` request from node `from`, and returns its refusals.
    async fn check(&mut self, from: NodeId, offer: Offer) -> Vec<Refusal> {
        let (reply, response) = oneshot::channel();
        let request = PeerRequest::Check(Box::new(offer));
        self.agent.handle(Event::PeerRequested { id: from, request, reply });
        match response.await.unwrap() {
            PeerResponse::Refused(refusals) => refusals,
            other => panic!("{other:?}"),
        }
    }
}

fn needs() -> ResourceNeeds {
    let cpu = CpuFeatures {
        flags: vec![transport::version::PROTOCOL_PSEUDO_CPU_FLAG.into()],
        ..CpuFeatures::default()
    };
    ResourceNeeds { memory_bytes: 1 << 20, processes: 1, threads: 1, uid: 0, nice: 0, cpu }
}

#[tokio::test]
async fn move_to_unreachable_node_is_refused() {
    let mut alpha = alpha();
    alpha.mock_warden(|alpha, message| match message {
        ToWarden::Prepare => Some(FromWarden::Offer(alpha.offer(needs()))),
        _ => Some(FromWarden::Status(alpha.status("alpha"))),
    });
    let responses = alpha.start_move("bravo", false);
    let failure = alpha.expect_failure(responses).await;
    assert_eq!(failure.code, ExitCode::Refused);
    assert!(failure.to_string().contains("bravo: the node does not answer"), "{failure}");
    assert!(alpha.agent.moves.progress().is_empty());
}

#[tokio::test]
async fn warden_refusal_is_reported_without_side_effects() {
    let mut alpha = alpha();
    alpha.mock_warden(|alpha, message| match message {
        ToWarden::Prepare => {
            Some(FromWarden::Refused(vec![ReasonCode::Mapping.because("7f00-7f10 rw-s is shared")]))
        }
        _ => Some(FromWarden::Status(alpha.status("alpha"))),
    });
    let responses = alpha.start_move("bravo", true);
    let failure = alpha.expect_failure(responses).await;
    assert_eq!(failure.code, ExitCode::Refused);
    assert!(failure.to_string().contains("rw-s"), "{failure}");
    assert!(alpha.agent.log.latest(1, Caller::ROOT).is_empty(), "a dry run should not log an event");
}

#[tokio::test]
async fn migration_home_is_recorded() {
    let mut alpha = alpha();
    alpha.mock_warden(|alpha, message| match message {
        ToWarden::Recall => {
            let report = MoveReport { epoch: Epoch(2), at: "alpha".into(), ..MoveReport::default() };
            Some(FromWarden::Moved(MoveReport { pause_us: 9000, ..report }))
        }
        ToWarden::Status => Some(FromWarden::Status(alpha.status("bravo"))),
        _ => None,
    });
    alpha.agent.poll_wardens();
    while alpha.agent.programs.current_node(alpha.process.pid) != "bravo" {
        let event = timeout(Duration::from_secs(20), alpha.queue.recv()).await.unwrap().unwrap();
        alpha.agent.handle(event);
    }
    let mut responses = alpha.start_move("bravo", false);
    assert!(
        matches!(alpha.next_response(&mut responses).await, Response::AlreadyThere { at } if at == "bravo")
    );
    let mut responses = alpha.start_move("home", false);
    let Response::Moved { from, report } = alpha.next_response(&mut responses).await else {
        panic!("expected a Moved response")
    };
    assert_eq!((from.as_str(), report.at.as_str()), ("bravo", "alpha"));
    let managed = alpha.agent.programs.managed.get(alpha.process.pid).unwrap();
    assert_eq!((managed.moves, managed.last_pause_us), (1, Some(9000)));
}

#[tokio::test]
async fn a_move_that_a_sharers_move_includes_is_not_logged_as_failed() {
    let mut alpha = alpha();
    let process = alpha.agent.programs.first_process_of(&alpha.process);
    for (code, is_logged) in [(ReasonCode::Superseded, false), (ReasonCode::Mapping, true)] {
        let failure = Failure::with_reasons(ExitCode::Refused, "cannot move", [code.because("any words")]);
        alpha.agent.on_move_failed(process, &failure, None);
        let events = alpha.agent.log.latest(usize::MAX, Caller::ROOT);
        assert_eq!(events.iter().any(|event| event.text.contains("was not migrated")), is_logged, "{code:?}");
        assert_eq!(events.iter().any(|event| event.reason_code == Some(code)), is_logged, "{code:?}");
    }
}

#[tokio::test]
async fn the_return_of_a_process_that_has_exited_names_its_user() {
    use protocol::control::{CameHomeRecord, RecallCause};

    let mut alpha = alpha();
    let record = CameHomeRecord {
        is_recovery: false,
        command: "sim".into(),
        cause: RecallCause::Fork(7),
        uid: Some(0),
    };
    let socket = alpha.agent.programs.supervisor.home_socket(5_000_000, 1);
    std::fs::write(socket.with_extension(machine::config::CAME_HOME_EXTENSION), record.encode()).unwrap();
    alpha.agent.record_homecomings();
    let event = alpha.agent.log.latest(1, Caller::ROOT).remove(0);
    assert!(event.text.starts_with("5000000 sim: came home") && event.user.is_some(), "{event:?}");
}

#[tokio::test]
async fn second_move_of_a_migrating_process_is_refused() {
    let mut alpha = alpha();
    alpha.mock_warden(|_, _| None);
    let first = alpha.start_move("bravo", false);
    let second = alpha.start_move("bravo", false);
    let failure = alpha.expect_failure(second).await;
    assert_eq!(failure.code, ExitCode::Refused);
    assert!(failure.to_string().contains("busy: moving"), "{failure}");
    let failure = alpha.expect_failure(first).await;
    assert_eq!(failure.code, ExitCode::Failed);
    assert!(failure.to_string().contains("home warden"), "{failure}");
}

#[tokio::test]
async fn an_offer_is_checked_before_anything_is_started() {
    let mut alpha = alpha();
    let home = alpha.agent.node.me.id;
    let offer = alpha.offer(needs());
    assert_eq!(alpha.check(home, offer.clone()).await, []);
    assert_eq!(alpha.check(NodeId([2; 32]), offer.clone()).await, [Refusal::NotHome]);
    let huge = Offer { needs: ResourceNeeds { memory_bytes: 1 << 60, ..needs() }, ..offer };
    assert!(matches!(alpha.check(home, huge).await.as_slice(), [Refusal::Memory { .. }]));
}

#[tokio::test]
async fn the_view_has_a_row_for_each_member() {
    let mut alpha = alpha();
    let mut responses = alpha.send_request(Request::View { all: true });
    let Response::View(view) = alpha.next_response(&mut responses).await else {
        panic!("expected a View response")
    };
    let states: Vec<_> = view.nodes.iter().map(|node| (node.name.as_str(), node.state.label())).collect();
    assert_eq!(states, [("alpha", "ok"), ("bravo", "lost")]);
    assert!(view.processes.iter().any(|process| process.pid == alpha.process.pid));
}
