//! Agent startup and shutdown: reads the node's files, opens its sockets and spawns the tasks that produce events.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::Participant;
use cluster::membership::node_number;
use cluster::swim::{MemberId, Swim};
use futures::future::BoxFuture;
use jobs::boot::BootPatience;
use jobs::shutdown::ShutdownMark;
use machine::clock::unix_ms;
use machine::config::{NodeDirs, NodeFile, read_json, write_json};
use machine::procfs;
use migration::arrive::cgroups::{Delegation, GUESTS_UNIT};
use protocol::peer::{Member, NodeBoot};
use protocol::view::EventLevel;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{RwLock, mpsc};
use transport::endpoint::{AgentEndpoint, Peer};
use transport::identity::NodeIdentity;

use crate::balance::Balancer;
use crate::clients;
use crate::consensus::{self, Consensus};
use crate::credentials::Credentials;
use crate::credentials::admission::{self, JoinAuthority};
use crate::dispatch::Agent;
use crate::error::AgentError;
use crate::event::Event;
use crate::flows::FlowSampler;
use crate::forward::ForwardingQuotas;
use crate::identity::MachineIdentity;
use crate::jobs::Jobs;
use crate::jobs::away::AwayTasks;
use crate::log::EventLog;
use crate::moves::ActiveMoves;
use crate::node::addresses::{self, AddressState};
use crate::node::cloned::CloneSuspicion;
use crate::node::self_test::SelfTestStatus;
use crate::node::{LocalNode, service};
use crate::options::AgentOptions;
use crate::peers::Peers;
use crate::peers::members::Members;
use crate::peers::original::check_former_address;
use crate::ports::Ports;
use crate::programs::ProcessRegistry;
use crate::report::NodeStatusReporter;
use crate::supervisor::{WardenSupervisor, leftovers, page_store};

/// Serves this node until SIGTERM, SIGINT or SIGPWR.
///
/// # Errors
/// If the node is in no cluster, another agent already serves it, or a socket cannot be opened.
pub fn serve(options: AgentOptions) -> BoxFuture<'static, Result<(), AgentError>> {
    // An unboxed future would be compiled in the caller's crate, which is not optimised.
    Box::pin(serve_until_signalled(options))
}

async fn serve_until_signalled(options: AgentOptions) -> Result<(), AgentError> {
    let mut node: NodeFile = read_json(&options.dirs.node_file())?
        .ok_or_else(|| AgentError::NotInCluster { state: options.dirs.state_dir.clone() })?;
    let identity = NodeIdentity::load(&options.dirs.identity_dir())?;
    options.dirs.create_run_dirs()?;
    // A node that an earlier version created has no directory for job records yet.
    options.dirs.create_state_dirs()?;
    raise_descriptor_limit();
    let saved_node = node.clone();
    let peer_ip = Members::load(&options.dirs.members_file())?.iter().next().map(|member| member.addr.ip());
    addresses::update_saved_addrs(&mut node, options.listen_addr, options.advertised_addr, peer_ip);
    let bind = |addr| AgentEndpoint::bind(&identity, addr, options.protocol_versions.clone());
    let (socket, endpoint) = addresses::bind_listeners(&node, &options.agent_socket, bind).await?;
    let endpoint = Arc::new(endpoint);
    let shutdown_mark = ShutdownMark::beside(&options.dirs.wardens_dir());
    if let Err(error) = shutdown_mark.remove() {
        tracing::warn!(%error, "cannot remove the mark of the last shutdown, so jobs will end as lost");
    }
    if let Err(error) =
        BootPatience::begin(&options.dirs.jobs_dir(), &options.dirs.wardens_dir(), options.boot_patience)
    {
        tracing::warn!(%error, "cannot record this boot, so jobs may not wait for late mounts");
    }
    ::jobs::temporary_files::prepare_for_agent(&options.dirs.jobs_dir());

    let (events, queue) = mpsc::channel(QUEUED_EVENTS_MAX);
    if let Some(addr) = options.metrics_addr {
        let listener =
            TcpListener::bind(addr).await.map_err(|source| AgentError::MetricsListen { addr, source })?;
        tokio::spawn(super::metrics::http::serve(listener, events.clone()));
    }
    let log = consensus::was_server(&options.dirs, &node)?.then(|| options.dirs.raft_log_file());
    let participant = Participant::start(identity.id(), log.as_deref());
    consensus::apply_recorded_removal(&participant, identity.id(), &options.dirs);
    tokio::spawn(consensus::follow_role(participant.clone(), identity.id(), options.dirs.clone()));
    let mut agent =
        build_agent(&options, (&node, endpoint.local_addr().ip()), &identity, participant, events.clone())?;
    if node != saved_node {
        check_former_address(&endpoint, saved_node.advertised(), &agent.own_hello()).await?;
        write_json(&options.dirs.node_file(), &node)?;
    }
    agent.ports = Ports::open(&options, &agent.node, agent.programs.supervisor.bind_ip(), &mut agent.log);
    if let Some(ports) = &mut agent.ports {
        ports.update(&agent.node, &agent.peers, &mut agent.log);
    }
    let supervisor = Arc::clone(&agent.programs.supervisor);
    tokio::spawn(async move { supervisor.self_test.repeat_until_passed(&supervisor.homing_exe).await });
    tokio::spawn(consensus::watch_state(agent.consensus.participant.handle().state(), events.clone()));
    tokio::spawn(page_store::sweep_periodically(options.dirs.wardens_dir()));
    tokio::spawn(leftovers::sweep_periodically(options.dirs.wardens_dir()));
    tokio::spawn(clients::serve(socket, events.clone()));
    tokio::spawn(accept_peers(Arc::clone(&endpoint), events.clone()));
    let admitter = agent.credentials.join_authority.clone();
    tokio::spawn(admission::serve_joins(Arc::clone(&endpoint), admitter, events.clone()));
    let power_failure = SignalKind::from_raw(libc::SIGPWR);
    for kind in [SignalKind::terminate(), SignalKind::interrupt(), power_failure] {
        let mut stop = signal(kind).map_err(AgentError::SignalHandlers)?;
        let (events, shutdown_mark) = (events.clone(), shutdown_mark.clone());
        tokio::spawn(async move {
            stop.recv().await;
            let is_machine = kind == power_failure || service::is_machine_shutting_down().await;
            if is_machine && let Err(error) = shutdown_mark.create() {
                tracing::warn!(%error, "cannot tell the parents of jobs about the shutdown");
            }
            events.send(if is_machine { Event::MachineShutdown } else { Event::Shutdown }).await
        });
    }
    ::jobs::temporary_files::start_keeping(options.dirs.jobs_dir(), &options.dirs.run_dir).await;
    tracing::info!(
        "node {} of cluster {} is listening on {} and UDP {}",
        node.name,
        node.cluster,
        options.agent_socket.display(),
        node.listen
    );
    if Delegation::current() == Delegation::NotDelegated {
        tracing::warn!("systemd may undo guest cgroup limits until {GUESTS_UNIT} runs; see `homing doctor`");
    }
    if let Err(error) = service::notify_ready() {
        tracing::warn!(%error, "cannot notify the service manager that the agent is ready");
    }
    let result = agent.run(queue, &endpoint).await;
    agent.jobs.flush_meters().await;
    // A node that has left its cluster keeps no state.
    if options.dirs.node_file().exists() {
        agent.log.flush().await;
    }
    // A failure is harmless: the next agent also removes a stale socket.
    let _ = std::fs::remove_file(&options.agent_socket);
    endpoint.close().await;
    result
}

/// Builds an agent from the node's files. It is not connected to any peer yet.
pub(super) fn build_agent(
    options: &AgentOptions,
    (node, bound): (&NodeFile, IpAddr),
    identity: &NodeIdentity,
    participant: Participant,
    events: mpsc::Sender<Event>,
) -> Result<Agent, AgentError> {
    let dirs = options.dirs.clone();
    let me = Member { id: identity.id(), name: node.name.clone(), addr: node.advertised() };
    let supervisor = WardenSupervisor {
        homing_exe: options.homing_exe.clone(),
        sockets_dir: dirs.wardens_dir(),
        sockets_dir_listing: super::supervisor::DirListing::default(),
        advertised_ip: parking_lot::RwLock::new(node.listen.ip()),
        wildcard_ip: node.everywhere.then_some(bound),
        external_ip: node.announce.map(|announce_addr| announce_addr.ip()),
        udp_ports: options.udp_ports.clone(),
        udp_port_quota: super::supervisor::UdpPortQuota::new(&options.udp_ports),
        node_name: node.name.clone(),
        node_id: me.id,
        allow_root: options.allow_root,
        has_file_cache: options.has_file_cache,
        recovery_dir: std::path::absolute(&dirs.state_dir).ok().filter(|_| options.has_recovery),
        runs_fail_fast: options.runs_fail_fast,
        lease_s: options.lease_s,
        withheld_resources: options.withheld_resources.clone(),
        family_memory_limit: options.withheld_resources.family_memory_limit(procfs::memory_bytes()),
        self_test: SelfTestStatus::default(),
        home_warden_locks: Default::default(),
        spawn_lock: RwLock::new(()),
    };
    let members = Members::load(&dirs.members_file())?;
    let jobs = Jobs::new(options, participant.handle(), &me, &node.cluster, events.clone());
    let started_unix_ms = unix_ms();
    let incarnation = u32::try_from(started_unix_ms / 1000).unwrap_or(u32::MAX);
    let start = MemberId { node: node_number(me.id), incarnation };
    let swim = Swim::new(start, Duration::ZERO, unix_ms() ^ u64::from(start.node.0) << 32);
    let machine = NodeBoot::current().map_err(AgentError::ReadNamespace)?;
    let machine_identity =
        MachineIdentity::load_local(&machine, me.addr, &dirs.run_dir.join("presence.json"), started_unix_ms)?;
    let admitter = JoinAuthority::load(&dirs, &node.cluster, me.clone(), participant.handle().clone())?;
    Ok(Agent {
        credentials: Credentials::new(identity, admitter, &me, dirs.identity_dir(), events.clone()),
        consensus: Consensus::new(participant.clone()),
        peers: Peers::new(&me, members, dirs.members_file(), swim, participant, events.clone()),
        programs: ProcessRegistry::load(supervisor, &dirs.run_dir)?,
        balancer: Balancer::new(
            me.id,
            machine::interface::speed_mbit_s(me.addr.ip()),
            options.balancing.clone(),
            &dirs,
        ),
        moves: ActiveMoves::default(),
        memory_shortage: Default::default(),
        jobs,
        away_tasks: AwayTasks::default(),
        forwarding_quotas: ForwardingQuotas::default(),
        flow_sampler: FlowSampler::default(),
        ports: None,
        log: open_event_log(&dirs, &me),
        reporter: NodeStatusReporter::new(started_unix_ms).map_err(AgentError::ReadLoad)?,
        started_at: Instant::now(),
        node: LocalNode {
            cluster_name: node.cluster.clone(),
            settings: options.settings.clone(),
            owner_uids: options.balancing.owner_uids.clone(),
            machine,
            machine_identity,
            addresses: AddressState::new(node.clone()),
            clone_suspicion: CloneSuspicion::NotSuspected,
            me,
            dirs,
        },
        events,
    })
}

fn open_event_log(dirs: &NodeDirs, me: &Member) -> EventLog {
    let mut log = EventLog::open(dirs.events_file(), me.id, me.name.clone());
    let path = dirs.restore_notice_file();
    let notice = std::fs::read_to_string(&path).ok().filter(|_| std::fs::remove_file(&path).is_ok());
    log.record_notices(notice.map(|text| (EventLevel::Warning, text)));
    log
}

/// Raises the soft descriptor limit, which is 1,024 on most systems. An agent holds one descriptor for each warden, and
/// a warden five for each process of its family.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.map_or(WANTED_NOFILE_LIMIT, |hard_limit| hard_limit.min(WANTED_NOFILE_LIMIT));
    if limit.current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit })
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
const WANTED_NOFILE_LIMIT: u64 = 20_000;

/// Capacity of the agent's event queue. Senders wait while it is full.
pub(super) const QUEUED_EVENTS_MAX: usize = 1024;
