//! Agent startup and shutdown: reads the node's files, opens its sockets and spawns the tasks that produce events.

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

/// Startup options of an agent.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node's directories.
    pub dirs: Dirs,
    /// Path of the Unix socket for the command line.
    pub socket: PathBuf,
    /// New listen address, which is saved for later starts.
    pub listen: Option<SocketAddr>,
    /// New advertised address, if it differs from the listen address. It is saved for later starts.
    pub announce: Option<SocketAddr>,
    /// UDP port range for the wardens.
    pub ports: Ports,
    /// Whether processes of uid 0 may migrate from and to this node.
    pub allow_root: bool,
    /// The users on whose behalf other nodes may connect to this node's ports.
    pub port_users: Vec<Trust>,
    /// Lease duration for this node's processes that are away, in seconds.
    pub lease_s: u32,
    /// Resources that are not offered to guest processes.
    pub reserve: Reserve,
    /// Load-balancing settings.
    pub balancing: Balancing,
    /// The protocol versions that the agent supports with other agents.
    pub versions: Versions,
    /// Path of the `homing` binary, which is used to start wardens.
    pub program: PathBuf,
}

/// Serves this node until SIGTERM or SIGINT.
///
/// # Errors
/// If the node is in no cluster, another agent already serves it, or a socket cannot be opened.
pub async fn serve(options: Options) -> Result<(), AgentError> {
    let mut node: NodeFile = read_json(&options.dirs.node_file())?
        .ok_or_else(|| AgentError::NoNode { state: options.dirs.state.clone() })?;
    let identity = NodeIdentity::load(&options.dirs.identity())?;
    options.dirs.make_run()?;
    // A node that an earlier version created has no directory for job records yet.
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
        "node {} of cluster {} is listening on {} and UDP {}",
        node.name,
        node.cluster,
        options.socket.display(),
        node.listen
    );
    if Delegation::current() == Delegation::Missing {
        tracing::warn!("systemd may undo the limits of guests until {GUESTS_UNIT} runs; see `homing doctor`");
    }
    if let Err(error) = service::tell_ready() {
        tracing::warn!(%error, "cannot notify the service manager that the agent is ready");
    }
    let ended = agent.run(queue, &endpoint).await;
    // A failure is harmless: the next agent also removes a stale socket.
    let _ = std::fs::remove_file(&options.socket);
    endpoint.close().await;
    ended
}

/// Builds an agent from the node's files. It is not connected to any peer yet.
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
        tracing::warn!(%error, "cannot raise RLIMIT_NOFILE; this agent and its wardens may run out of file descriptors");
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

/// Wanted limit on open files, which is enough for the largest allowed family.
const DESCRIPTORS: u64 = 20_000;

/// Capacity of the agent's event queue. Senders wait while it is full.
pub(super) const EVENTS_MAX: usize = 1024;
