//! Tests of a non-server node that subscribes to the log of a Raft server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::SystemTime;

use tokio::sync::watch;
use transport::channel::StreamKind;
use transport::endpoint::{AgentEndpoint, Connection};
use transport::identity::CertificateAuthority;
use transport::version::Versions;

use super::*;
use crate::handle::DriverChannels;
use crate::raft_types::VoterConfig;

/// The client side of a subscription to a Raft server's log.
struct Follower {
    from_server: FrameReceiver,
    _to_server: FrameSender,
    _connections: [Connection; 2],
    _endpoints: [AgentEndpoint; 2],
}

impl Follower {
    /// Starts a server and subscribes to it. Also returns the driver's input queue and the state sender, which the test
    /// controls.
    async fn start() -> (Follower, mpsc::Receiver<RaftInput>, watch::Sender<Arc<State>>) {
        let ca = CertificateAuthority::create("lab", SystemTime::now()).unwrap();
        let ephemeral_addr: SocketAddr = ([127, 0, 0, 1], 0).into();
        let [server, node] = ["server", "node"].map(|name| {
            let identity = ca.issue(name, SystemTime::now()).unwrap();
            (identity.id(), AgentEndpoint::bind(&identity, ephemeral_addr, Versions::default()).unwrap())
        });
        let dialling = node.1.connect(server.1.local_addr(), Some(server.0));
        let (dialled, accepted) = tokio::join!(dialling, server.1.accept());
        let (to_server, to_node) = (dialled.unwrap(), accepted.unwrap());
        let (handle, DriverChannels { state: state_sender, .. }) = ClusterHandle::new(State::default());
        let (inputs, driver_inputs) = mpsc::channel(1);
        let context =
            ServerContext { handle, driver_inputs: inputs, committed_entries: broadcast::channel(1).0 };
        let (mut sender, from_server) = to_server.open(StreamKind::Cluster).await.unwrap();
        sender.send(&ConsensusMessage::FollowLog, &[]).await.unwrap();
        let (_, to_follower, from_follower) = to_node.accept().await.unwrap();
        tokio::spawn(serve(node.0, to_follower, from_follower, Some(context)));
        let (_connections, _endpoints) = ([to_server, to_node], [server.1, node.1]);
        (Follower { from_server, _to_server: sender, _connections, _endpoints }, driver_inputs, state_sender)
    }

    /// Returns the index of the next full state received, or `None` if the server closes the stream.
    async fn next_state(&mut self) -> Option<u64> {
        let next_index = async {
            let Some((ConsensusMessage::State(index), _)) =
                self.from_server.recv::<ConsensusMessage>().await.unwrap()
            else {
                return None;
            };
            receive_chunks(&mut self.from_server).await.unwrap();
            Some(index)
        };
        timeout(TEST_TIMEOUT, next_index).await.expect("timed out waiting for the server")
    }
}

/// The server's agent and the connection are still up, so a subscriber that stayed would never see another job.
#[tokio::test]
async fn server_without_leader_contact_drops_its_subscribers() {
    let (mut follower, mut driver_inputs, _state_sender) = Follower::start().await;
    assert_eq!(follower.next_state().await, Some(0));
    // Drop all status requests, as the driver does while the log is not writable.
    tokio::spawn(async move { while driver_inputs.recv().await.is_some() {} });
    assert_eq!(follower.next_state().await, None);
}

/// Installing a snapshot produces no committed entry that could be forwarded.
#[tokio::test]
async fn installed_snapshot_reaches_subscribers() {
    let (mut follower, mut driver_inputs, state_sender) = Follower::start().await;
    assert_eq!(follower.next_state().await, Some(0));
    let mut state = State::default();
    state.set_applied_index(7);
    state_sender.send_replace(Arc::new(state));
    let driver_inputs = timeout(TEST_TIMEOUT, driver_inputs.recv()).await;
    let Ok(Some(RaftInput::StatusRequest(reply))) = driver_inputs else {
        panic!("the driver received no status request")
    };
    reply.send(status_with_live_leader()).unwrap();
    assert_eq!(follower.next_state().await, Some(7));
}

fn status_with_live_leader() -> ServerStatus {
    ServerStatus {
        id: 1,
        role: "follower".into(),
        leader: 2,
        term: 1,
        commit: 7,
        applied: 7,
        first: 1,
        conf: VoterConfig::default(),
        matched: BTreeMap::new(),
        alive: BTreeSet::from([1, 2]),
    }
}

const TEST_TIMEOUT: Duration = Duration::from_secs(20);
