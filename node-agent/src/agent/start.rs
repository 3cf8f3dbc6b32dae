//! How an agent begins and ends: its files are read, its doors opened, and what brings it events is set going.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::Part;
use cluster::membership::node_number;
use cluster::swim::{Start, Swim};
use machine::config::{Dirs, NodeFile, Ports, read_json, write_json};
use machine::proc;
use migration::arrive::groups::{Delegation, GUESTS_UNIT};
use ports::users::Trust;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{RwLock, mpsc};
use transport::endpoint::{AgentEndpoint, Peer};
use transport::identity::NodeIdentity;
use transport::version::Versions;

use super::balance::{Balancer, Balancing};
use super::consensus::{self, Consensus};
use super::credentials::Credentials;
use super::credentials::admission::{self, Admitter};
use super::identity::Presence;
use super::jobs::Jobs;
use super::log::EventLog;
use super::moves::Moves;
use super::node::Node;
use super::node::copied::{Copied, check_former_address};
use super::node::reach::{self, Reach};
use super::nursery::Nursery;
use super::peers::Peers;
use super::programs::Programs;
use super::programs::care::Care;
use super::programs::runs::Runs;
use super::protocol::Machine;
use super::report::Reporter;
use super::{Agent, AgentError, Event, local};
use crate::members::{Member, Members};
use crate::mover::place::Reserve;
use crate::service;
use crate::trial::Known;
use machine::proc::unix_ms;

/// What an agent is started with.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node's directories.
    pub dirs: Dirs,
    /// Where it answers the command line.
    pub socket: PathBuf,
    /// Where it listens from now on.
    pub listen: Option<SocketAddr>,
    /// Where others reach it from now on, if that is elsewhere.
    pub announce: Option<SocketAddr>,
    /// UDP ports of its wardens.
    pub ports: Ports,
    /// Whether processes of uid 0 may move from and to this node.
    pub allow_root: bool,
    /// Whom other nodes may speak for at its ports.
    pub port_users: Vec<Trust>,
    /// The lease of its processes that are away, in seconds.
    pub lease_s: u32,
    /// What it does not offer to guests.
    pub reserve: Reserve,
    /// How it takes part when processes move by load.
    pub balancing: Balancing,
    /// Which protocol versions it speaks with other agents.
    pub versions: Versions,
    /// The `homing` binary, for wardens.
    pub program: PathBuf,
}

/// Serves this node until SIGTERM or SIGINT.
///
/// # Errors
/// When the node is in no cluster, another agent serves it already, or a socket cannot be opened.
pub async fn serve(options: Options) -> Result<(), AgentError> {
    let mut node: NodeFile = read_json(&options.dirs.node_file())?
        .ok_or_else(|| AgentError::NoNode { state: options.dirs.state.clone() })?;
    let identity = NodeIdentity::load(&options.dirs.identity())?;
    options.dirs.make_run()?;
    // A node of an earlier version has no place for records of jobs yet.
    options.dirs.make_state()?;
    have_descriptors();
    let former = node.clone();
    let towards = Members::load(&options.dirs.members_file())?.iter().next().map(|member| member.addr.ip());
    reach::renew(&mut node, options.listen, options.announce, towards);
    let bind = |addr| AgentEndpoint::bind_with(&identity, addr, options.versions.clone());
    let (socket, endpoint) = reach::open(&node, &options.socket, bind).await?;
    let endpoint = Arc::new(endpoint);

    let (events, queue) = mpsc::channel(EVENTS_MAX);
    let part = Part::take(identity.id(), node.server.then(|| options.dirs.cluster_log()).as_deref());
    let mut agent = prepare(&options, (&node, endpoint.local_addr().ip()), &identity, part, events.clone())?;
    if node != former {
        check_former_address(&endpoint, former.told(), &agent.hello()).await?;
        write_json(&options.dirs.node_file(), &node)?;
    }
    agent.open_ports(&options);
    let nursery = Arc::clone(&agent.programs.nursery);
    tokio::spawn(async move { nursery.obstacles.keep_finding_out(&nursery.program).await });
    tokio::spawn(consensus::watch(agent.consensus.part.handle().state(), events.clone()));
    tokio::spawn(local::serve(socket, events.clone()));
    tokio::spawn(accept_peers(Arc::clone(&endpoint), events.clone()));
    tokio::spawn(admission::serve(Arc::clone(&endpoint), agent.credentials.admitter.clone(), events.clone()));
    let mut stops = [signal(SignalKind::terminate()), signal(SignalKind::interrupt())].into_iter();
    while let Some(mut stop) = stops.next().transpose().map_err(AgentError::Signals)? {
        let events = events.clone();
        tokio::spawn(async move {
            stop.recv().await;
            events.send(Event::Stop).await
        });
    }
    tracing::info!(
        "{} of {} serves at {}, UDP {}",
        node.name,
        node.cluster,
        options.socket.display(),
        node.listen
    );
    if Delegation::current() == Delegation::Missing {
        tracing::warn!("systemd may undo the limits of guests until {GUESTS_UNIT} runs; see `homing doctor`");
    }
    if let Err(error) = service::tell_ready() {
        tracing::warn!(%error, "whoever has started this agent does not know that it serves");
    }
    let ended = agent.run(queue, &endpoint).await;
    // The next agent also removes a socket that nobody serves.
    let _ = std::fs::remove_file(&options.socket);
    endpoint.close().await;
    ended
}

/// An agent that knows what its files tell, and has met nobody.
pub(super) fn prepare(
    options: &Options,
    (node, bound): (&NodeFile, IpAddr),
    identity: &NodeIdentity,
    part: Part,
    events: mpsc::Sender<Event>,
) -> Result<Agent, AgentError> {
    let dirs = options.dirs.clone();
    let me = Member { id: identity.id(), name: node.name.clone(), addr: node.told() };
    let nursery = Nursery {
        program: options.program.clone(),
        dir: dirs.wardens(),
        ip: std::sync::RwLock::new(node.listen.ip()),
        everywhere: node.everywhere.then_some(bound),
        announced: node.announce.map(|told| told.ip()),
        ports: options.ports.clone(),
        port_shares: super::nursery::UdpPorts::new(&options.ports),
        node_name: node.name.clone(),
        node_id: me.id,
        allow_root: options.allow_root,
        lease_s: options.lease_s,
        reserve: options.reserve.clone(),
        family_memory_bytes: options.reserve.family_bytes(proc::memory_bytes()),
        obstacles: Known::default(),
        starting: Default::default(),
        births: RwLock::new(()),
    };
    let members = Members::load(&dirs.members_file())?;
    let jobs = Jobs::new(options, part.handle(), &me, events.clone());
    let born_unix_ms = unix_ms();
    let incarnation = u32::try_from(born_unix_ms / 1000).unwrap_or(u32::MAX);
    let start = Start { node: node_number(me.id), incarnation };
    let swim = Swim::new(start, Duration::ZERO, unix_ms() ^ u64::from(start.node.0) << 32);
    let machine = Machine::of_this_process().map_err(AgentError::Machine)?;
    let presence = Presence::here(&machine, me.addr, &dirs.run.join("presence.json"), born_unix_ms)?;
    let admitter = Admitter::load(&dirs, &node.cluster, me.clone(), part.handle().clone())?;
    Ok(Agent {
        credentials: Credentials::new(identity, admitter, &me, dirs.identity(), events.clone()),
        consensus: Consensus::new(part),
        peers: Peers::new(&me, members, swim),
        programs: Programs::new(
            nursery,
            Care::load(dirs.run.join("care.json"))?,
            Runs::load(dirs.run.join("runs"))?,
        ),
        balancer: Balancer::new(me.id, options.balancing.clone(), &dirs),
        moves: Moves::default(),
        jobs,
        ports: None,
        log: EventLog::default(),
        reporter: Reporter::new(born_unix_ms).map_err(AgentError::Sampler)?,
        started: Instant::now(),
        node: Node {
            cluster: node.cluster.clone(),
            machine,
            presence,
            reach: Reach::new(node.clone()),
            copied: Copied::No,
            me,
            dirs,
        },
        events,
    })
}

/// Most systems give a process 1,024 descriptors and let it have more. An agent holds one for each warden, and a warden
/// five for each process of its family.
fn have_descriptors() {
    let given = getrlimit(Resource::Nofile);
    let wanted = given.maximum.map_or(DESCRIPTORS, |most| most.min(DESCRIPTORS));
    if given.current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..given })
    {
        tracing::warn!(%error, "this agent and its wardens may run out of descriptors");
    }
}

async fn accept_peers(endpoint: Arc<AgentEndpoint>, events: mpsc::Sender<Event>) {
    while let Some(connection) = endpoint.accept().await {
        if matches!(connection.peer(), Peer::Node { .. })
            && events.send(Event::PeerConnected { connection, dialled: false }).await.is_err()
        {
            return;
        }
    }
}

/// For the most processes that a family may have.
const DESCRIPTORS: u64 = 20_000;

/// Events that wait for the loop; whoever brings more waits.
pub(super) const EVENTS_MAX: usize = 1024;
