//! Tests of a non-server node that subscribes to the log of a Raft server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::SystemTime;

use tokio::sync::watch;
use transport::channel::Channel;
use transport::endpoint::{AgentEndpoint, Connection};
use transport::identity::Authority;

use super::*;
use crate::handle::Ends;
use crate::rows::Conf;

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
    async fn start() -> (Follower, mpsc::Receiver<Input>, watch::Sender<Arc<State>>) {
        let authority = Authority::create("lab", SystemTime::now()).unwrap();
        let anywhere: SocketAddr = ([127, 0, 0, 1], 0).into();
        let [server, node] = ["server", "node"].map(|name| {
            let identity = authority.issue(name, SystemTime::now()).unwrap();
            (identity.id(), AgentEndpoint::bind(&identity, anywhere).unwrap())
        });
        let dialling = node.1.connect(server.1.local_addr(), Some(server.0));
        let (dialled, accepted) = tokio::join!(dialling, server.1.accept());
        let (to_server, to_node) = (dialled.unwrap(), accepted.unwrap());
        let (handle, Ends { state: told, .. }) = Handle::new(State::default());
        let (inputs, asked) = mpsc::channel(1);
        let desk = Desk { handle, inputs, agreed: broadcast::channel(1).0 };
        let (mut sender, from_server) = to_server.open(Channel::Cluster).await.unwrap();
        sender.send(&Talk::Follow, &[]).await.unwrap();
        let (_, to_follower, from_follower) = to_node.accept().await.unwrap();
        tokio::spawn(serve(node.0, to_follower, from_follower, Some(desk)));
        let (_connections, _endpoints) = ([to_server, to_node], [server.1, node.1]);
        (Follower { from_server, _to_server: sender, _connections, _endpoints }, asked, told)
    }

    /// Returns the index of the next full state received, or `None` if the server closes the stream.
    async fn next_state(&mut self) -> Option<u64> {
        let told = async {
            let Some((Talk::State(index), _)) = self.from_server.recv::<Talk>().await.unwrap() else {
                return None;
            };
            receive_pieces(&mut self.from_server).await.unwrap();
            Some(index)
        };
        timeout(LIMIT, told).await.expect("timed out waiting for the server")
    }
}

/// The server's agent and the connection are still up, so a subscriber that stayed would never see another job.
#[tokio::test]
async fn nobody_follows_a_server_that_hears_nothing() {
    let (mut follower, mut asked, _told) = Follower::start().await;
    assert_eq!(follower.next_state().await, Some(0));
    // Drop all status requests, as the driver does while the log is not writable.
    tokio::spawn(async move { while asked.recv().await.is_some() {} });
    assert_eq!(follower.next_state().await, None);
}

/// Installing a snapshot produces no committed entry that could be forwarded.
#[tokio::test]
async fn what_a_server_learns_by_a_snapshot_gets_to_those_who_follow_it() {
    let (mut follower, mut asked, told) = Follower::start().await;
    assert_eq!(follower.next_state().await, Some(0));
    let mut state = State::default();
    state.skip_to(7);
    told.send_replace(Arc::new(state));
    let asked = timeout(LIMIT, asked.recv()).await;
    let Ok(Some(Input::Status(reply))) = asked else { panic!("the driver received no status request") };
    reply.send(heard_from_leader()).unwrap();
    assert_eq!(follower.next_state().await, Some(7));
}

fn heard_from_leader() -> Status {
    Status {
        id: 1,
        role: "follower".into(),
        leader: 2,
        term: 1,
        commit: 7,
        applied: 7,
        first: 1,
        conf: Conf::default(),
        matched: BTreeMap::new(),
        alive: BTreeSet::from([1, 2]),
    }
}

const LIMIT: Duration = Duration::from_secs(20);
