//! Tests with a malicious member that has a valid certificate but oversteps its permissions.

use std::net::{SocketAddr, UdpSocket};

use cluster::membership::{Node, Role};
use cluster::{State, member};
use machine::config::write_json;
use protocol::api::client::Client;
use protocol::peer::{Hello, NodeBoot, NodeLoadSample, Report};
use protocol::view::{EventLevel, LoggedEvent};
use tokio::task::JoinHandle;
use transport::channel::StreamKind;
use transport::endpoint::{AgentEndpoint, Connection};
use transport::identity::{CaPin, JoinToken};
use transport::join::join;
use transport::version::Versions;
use transport::wire::STRING_BYTES_MAX;

use super::super::peers::send_request;
use super::*;

/// A running agent (alpha) and the endpoint of a malicious member (mallory) that the test controls.
struct Fixture {
    alpha: Member,
    mallory: Member,
    pin: CaPin,
    endpoint: AgentEndpoint,
    socket: PathBuf,
    serving: JoinHandle<Result<(), AgentError>>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> (Fixture, Connection) {
        Fixture::start_as(false).await
    }

    /// Starts the agent as a Raft server that holds the CA key and has a committed membership.
    async fn start_server() -> (Fixture, Connection) {
        Fixture::start_as(true).await
    }

    async fn start_as(server: bool) -> (Fixture, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let dirs = NodeDirs { state_dir: dir.path().join("state"), run_dir: dir.path().join("run") };
        dirs.create_state_dirs().unwrap();
        let ca = CertificateAuthority::create("lab", SystemTime::now()).unwrap();
        let identity = ca.issue("alpha", SystemTime::now()).unwrap();
        identity.save(&dirs.identity_dir()).unwrap();
        let free = UdpSocket::bind("127.0.0.1:0").unwrap();
        let listen = free.local_addr().unwrap();
        let mallory_identity = ca.issue("mallory", SystemTime::now()).unwrap();
        if server {
            ca.save(&dirs.ca_dir()).unwrap();
            let node = |name: &str, role| Node { name: name.into(), addr: None, role };
            let nodes = vec![
                (identity.id(), node("alpha", Role::Server)),
                (mallory_identity.id(), node("mallory", Role::Node)),
            ];
            member::bootstrap_log(&dirs.raft_log_file(), identity.id(), &State::bootstrap(nodes, Vec::new()))
                .unwrap();
        }
        let node = NodeFile { server, ..node_at(listen) };
        write_json(&dirs.node_file(), &node).unwrap();
        drop(free);
        let socket = dirs.agent_socket();
        let options = AgentOptions {
            settings: protocol::api::AgentSettings::default(),
            metrics_addr: None,
            shutdown_timeout: std::time::Duration::ZERO,
            scratch: std::sync::Arc::default(),
            boot_patience: std::time::Duration::ZERO,
            withheld_resources: WithheldResources::default(),
            protocol_versions: Versions::default(),
            balancing: BalancingOptions::default(),
            agent_socket: socket.clone(),
            listen_addr: None,
            advertised_addr: None,
            dirs,
            udp_ports: "7750-7760".parse().unwrap(),
            allow_root: false,
            has_file_cache: true,
            has_recovery: true,
            runs_fail_fast: false,
            lease_s: machine::config::DEFAULT_LEASE_S,
            trusted_port_users: Vec::new(),
            homing_exe: "/bin/false".into(),
            devices: cluster::queue::Devices::new(),
            detects_gpus: false,
        };
        let serving = tokio::spawn(serve(options));
        let any_port: SocketAddr = ([127, 0, 0, 1], 0).into();
        let endpoint = AgentEndpoint::bind(&mallory_identity, any_port, Versions::default()).unwrap();
        let mallory =
            Member { id: mallory_identity.id(), name: "mallory".into(), addr: endpoint.local_addr() };
        let alpha = Member { id: identity.id(), name: "alpha".into(), addr: listen };
        let pin = ca.pin();
        let fixture = Fixture { alpha, mallory, pin, endpoint, socket, serving, _dir: dir };
        let connection = fixture.dial().await;
        (fixture, connection)
    }

    async fn dial(&self) -> Connection {
        let dialling = async {
            loop {
                if let Ok(connection) = self.endpoint.connect(self.alpha.addr, Some(self.alpha.id)).await {
                    return connection;
                }
            }
        };
        timeout(TEST_TIMEOUT, dialling).await.unwrap()
    }

    fn offer(&self, home: NodeId, needs: ResourceNeeds) -> Box<Offer> {
        Box::new(Offer {
            process: ProcessId { home, pid: 4711, start_ticks: 7 },
            home_name: "mallory".into(),
            command: "sim".into(),
            epoch: Epoch(1),
            home_key: KeyHash([3; 32]),
            needs,
        })
    }

    /// Returns what the agent's local users see: the node names and the number of processes.
    async fn view(&self) -> (Vec<String>, usize) {
        let mut client = Client::connect(&self.socket).await.unwrap();
        let response = client.request(&Request::View { all: false }, |_, _| {}).await.unwrap();
        let Response::View(view) = response else { panic!("expected a View response") };
        (view.nodes.into_iter().map(|node| node.name).collect(), view.processes.len())
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

/// A member may offer only its own families, and only within the node's limits.
#[tokio::test]
async fn member_may_offer_only_its_own_families() {
    let (fixture, connection) = Fixture::start().await;
    let (alpha, mallory, third) = (fixture.alpha.id, fixture.mallory.id, NodeId([9; 32]));
    let user = ResourceNeeds { uid: 1000, ..needs() };
    let huge = ResourceNeeds { memory_bytes: 1 << 60, ..user.clone() };
    let too_many_threads = ResourceNeeds { threads: u32::MAX, ..user.clone() };
    let table = [
        (alpha, user.clone(), "does not come from the home"),
        (third, user, "does not come from the home"),
        (mallory, needs(), "no processes of uid 0"),
        (mallory, huge, "the program needs"),
        (mallory, too_many_threads, "threads, more than"),
    ];
    for (home, needs, expected) in table {
        for place in [false, true] {
            let offer = fixture.offer(home, needs.clone());
            let request = if place { PeerRequest::Place(offer) } else { PeerRequest::Check(offer) };
            let Ok(PeerResponse::Refused(refusals)) = send_request(&connection, &request).await else {
                panic!("{request:?} was not refused")
            };
            let reasons: Vec<_> = refusals.iter().map(ToString::to_string).collect();
            assert!(reasons.iter().any(|reason| reason.contains(expected)), "{expected}: {reasons:?}");
        }
    }
}

/// A member cannot claim another name or ID, or report the death of another node's wardens.
#[tokio::test]
async fn member_cannot_impersonate_other_nodes() {
    let (fixture, connection) = Fixture::start().await;
    let machine = NodeBoot::current().unwrap();
    let forged_identities = [
        Member { name: "bravo".into(), ..fixture.mallory.clone() },
        Member { id: fixture.alpha.id, ..fixture.mallory.clone() },
        Member { id: NodeId([7; 32]), name: "charlie".into(), ..fixture.mallory.clone() },
    ];
    for member in forged_identities {
        let hello = Hello { member, machine: machine.clone(), members: Vec::new(), has_ca_key: false };
        assert!(matches!(
            send_request(&connection, &PeerRequest::Hello(hello)).await,
            Ok(PeerResponse::Hello(_))
        ));
    }
    let foreign = ProcessId { home: NodeId([9; 32]), pid: 1, start_ticks: 1 };
    let gone = PeerRequest::WardenGone { process: foreign, key: KeyHash([1; 32]) };
    assert!(matches!(send_request(&connection, &gone).await, Ok(PeerResponse::Ack)));
    assert_eq!(fixture.view().await, (vec!["alpha".to_owned()], 0));
}

/// A node that the cluster has not admitted is not accepted just because one member lists it.
#[tokio::test]
async fn member_cannot_add_members() {
    let (fixture, connection) = Fixture::start_server().await;
    let ghost = Member { id: NodeId([7; 32]), name: "ghost".into(), ..fixture.mallory.clone() };
    let machine = NodeBoot::current().unwrap();
    let hello = Hello { member: fixture.mallory.clone(), machine, members: vec![ghost], has_ca_key: true };
    assert!(matches!(
        send_request(&connection, &PeerRequest::Hello(hello.clone())).await,
        Ok(PeerResponse::Hello(_))
    ));
    // Send `Hello` again: the first may have been handled before the member was known.
    let Ok(PeerResponse::Hello(reply)) = send_request(&connection, &PeerRequest::Hello(hello)).await else {
        panic!("expected a Hello response")
    };
    assert!(reply.members.iter().all(|member| member.name != "ghost"), "{reply:?}");
    assert_eq!(fixture.view().await.0, ["alpha", "mallory"]);
}

/// Neither oversized events from a member nor an oversized name in a join request may keep the agent from sending its
/// reports.
#[tokio::test]
async fn oversized_texts_do_not_break_connections() {
    let (fixture, connection) = Fixture::start_server().await;
    let hello = Hello {
        member: fixture.mallory.clone(),
        machine: NodeBoot::current().unwrap(),
        members: Vec::new(),
        has_ca_key: false,
    };
    assert!(matches!(
        send_request(&connection, &PeerRequest::Hello(hello)).await,
        Ok(PeerResponse::Hello(_))
    ));
    let long = "x".repeat(STRING_BYTES_MAX);
    let event = |number| {
        let text = long.clone();
        (
            number,
            LoggedEvent {
                at_unix_ms: 1,
                level: EventLevel::Info,
                process: None,
                node: None,
                text,
                kind: Default::default(),
                user: None,
                reason_code: None,
            },
        )
    };
    let report = Report {
        incarnation: 1,
        sample: NodeLoadSample::default(),
        processes: Vec::new(),
        bodies: Vec::new(),
        flows: Vec::new(),
        moves: Vec::new(),
        events: (1..15).map(event).collect(),
        accounting: None,
        repeats_rows: false,
    };
    for incarnation in 1..4 {
        let report = Box::new(Report { incarnation, ..report.clone() });
        assert!(matches!(
            send_request(&connection, &PeerRequest::Report(report)).await,
            Ok(PeerResponse::Ack)
        ));
    }
    let now = SystemTime::now();
    let token = JoinToken::create(fixture.pin, Duration::from_secs(60), now).unwrap().0;
    join(fixture.alpha.addr, &token, &long).await.unwrap_err();
    let refused = async {
        loop {
            let mut client = Client::connect(&fixture.socket).await.unwrap();
            let response = client.request(&Request::View { all: false }, |_, _| {}).await.unwrap();
            let Response::View(view) = response else { panic!("expected a View response") };
            if view.events.iter().any(|event| event.text.contains("asked to join and was refused")) {
                return;
            }
        }
    };
    timeout(TEST_TIMEOUT, refused).await.unwrap();
    assert!(connection.close_reason().is_none(), "{:?}", connection.close_reason());
}

/// The agent keeps serving its users despite unknown requests, too many streams and a flood of connections.
#[tokio::test]
async fn a_member_cannot_exhaust_an_agent() {
    let (fixture, first) = Fixture::start().await;
    let (mut sender, mut receiver) = first.open(StreamKind::Agent).await.unwrap();
    sender.send(&(99u32, "token create"), &[]).await.unwrap();
    let response = timeout(TEST_TIMEOUT, receiver.recv::<PeerResponse>()).await.unwrap();
    assert!(!matches!(response, Ok(Some(_))), "{response:?}");

    let mut open = Vec::new();
    while let Ok(stream) = timeout(OPEN_TIMEOUT, first.open(StreamKind::Agent)).await {
        open.push(stream.unwrap());
        assert!(open.len() <= STREAMS_MAX, "the number of streams is not limited");
    }
    assert!(open.len() > STREAMS_MAX / 2, "only {} streams could be opened", open.len());

    let mut others = Vec::new();
    for _ in 0..8 {
        others.push(fixture.dial().await);
    }
    // None of these connections identifies its machine, so the agent closes them all.
    for other in others {
        timeout(TEST_TIMEOUT, other.closed()).await.unwrap();
    }
    assert_eq!(fixture.view().await.0, ["alpha"]);
}

/// The stream limit in the transport's `FlowControlLimits::AGENT`.
const STREAMS_MAX: usize = 1_024;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Opening a stream takes longer than this only if the stream limit has been reached.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
