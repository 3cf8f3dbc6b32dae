//! The nodes and agents of `homing dev`, as one cluster with a throw-away CA.

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, SystemTime};

use cluster::membership::{self, Role};
use cluster::{State, StorageFormat, member};
use machine::config::{AGENT_PORT, ConfigError, NodeFile, write_json};
use protocol::api::{Request, Response};
use protocol::peer::Member;
use protocol::view::NodeState;
use thiserror::Error;
use tokio::time::{Instant, sleep};
use transport::identity::{CertificateAuthority, IdentityError, NodeIdentity};

use super::agents::{FirstNodeAgent, agent_arguments, query_agent};
use super::cleanup;
use super::node::{DevNode, NodeError};
use super::paths::{DevPaths, FIRST_NODE, node_name};
use super::spec::{CommandSpec, Isolation, NodeSpec};
use super::switch::{SwitchError, VirtualSwitch};
use super::uplink::{HostUplink, UplinkError};
use agent::members::Members;

/// Nodes `n1`, `n2`... whose agents know each other. Dropping the cluster stops and removes all of them.
///
/// `n1` is this machine itself; the others run in namespaces.
#[derive(Debug)]
pub struct Cluster {
    // Fields are listed in the order in which they must be dropped.
    first_agent: FirstNodeAgent,
    other_nodes: Vec<(String, DevNode)>,
    _uplink: HostUplink,
    _switch: VirtualSwitch,
    files: RemoveFilesOnDrop,
    _run_dir_lock: File,
}

impl Cluster {
    /// Creates `count` nodes with their agents, after removing what a killed daemon may have left. `balance` enables
    /// load balancing between them.
    ///
    /// # Errors
    /// [`ClusterError`]. Everything that was created is removed again.
    pub fn start(program: &Path, paths: &DevPaths, count: u8, balance: bool) -> Result<Self, ClusterError> {
        let cpus = balance.then(|| cpu_count() / f64::from(count.max(1)));
        let lock = lock_run_dir(&paths.run_dir)?;
        cleanup::remove_leftovers(paths)
            .map_err(|source| ClusterError::RemoveLeftovers { root: paths.cluster_dir(), source })?;
        let files = RemoveFilesOnDrop(paths.clone());
        make_dir(&paths.cluster_dir())?;
        // This fails harmlessly if an earlier agent on this machine left its own ports directory there.
        let _ = std::os::unix::fs::symlink(paths.node_dirs(FIRST_NODE).ports_root(), paths.ports_symlink());
        let switch = VirtualSwitch::new()?;
        let uplink = HostUplink::new(&switch)?;
        (1..=count).try_for_each(|number| make_node_dir(paths, &node_name(number)))?;
        write_state_dirs(paths, &uplink, count)?;
        let start = |number: u8| {
            let name = node_name(number);
            let dirs = paths.node_dirs(&name);
            let mut args = agent_arguments(&dirs, &dirs.agent_socket(), cpus);
            args.insert(0, program.to_string_lossy().into_owned());
            let env = vec![(ports::publisher::NO_MOUNTS_VARIABLE.into(), "1".into())];
            let spec = NodeSpec {
                name: name.clone(),
                isolation: Isolation::Namespaces { clock_ahead_s: 0 },
                address: uplink.address(number),
                root: None,
                binds: run_dir_bind_mounts(paths, &name)?,
                files: Vec::new(),
                name_port: None,
                command: Some(CommandSpec { args, env, log: paths.agent_log(&name) }),
            };
            match DevNode::start(program, &spec, &switch) {
                Ok(node) => Ok((name, node)),
                Err(error) => Err(ClusterError::CreateNode { name, source: Box::new(error) }),
            }
        };
        let other_nodes = thread::scope(|scope| {
            let starts: Vec<_> = (2..=count).map(|number| scope.spawn(move || start(number))).collect();
            let nodes = starts.into_iter().map(|start| start.join().expect("starting a node does not panic"));
            nodes.collect::<Result<Vec<_>, _>>()
        })?;
        let first_agent = FirstNodeAgent::start(program, paths, cpus).map_err(ClusterError::StartAgent)?;
        Ok(Cluster { first_agent, other_nodes, _uplink: uplink, _switch: switch, files, _run_dir_lock: lock })
    }

    /// Waits until every agent is connected to every other one, as reported by both ends of each connection.
    ///
    /// # Errors
    /// [`ClusterError::AgentExited`] or [`ClusterError::Timeout`].
    pub async fn wait_until_ready(&mut self) -> Result<(), ClusterError> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            if self.first_agent.take_exit_status().is_some() {
                return Err(ClusterError::AgentExited { last_log_line: self.first_agent.last_log_line() });
            }
            let up = self.count_connected_nodes().await;
            if up > self.other_nodes.len() {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(ClusterError::Timeout { up, count: self.other_nodes.len() + 1 });
            }
            sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// Counts the nodes that are connected to all others. Two agents that dial each other at the same time keep only
    /// one of the connections, so the view of one end is not enough.
    async fn count_connected_nodes(&self) -> usize {
        let paths = &self.files.0;
        let others = self.other_nodes.iter().map(|(name, _)| paths.node_dirs(name).agent_socket());
        let mut connected = 0;
        for socket in others.chain([paths.first_agent_socket.clone()]) {
            if let Some(Response::View(view)) = query_agent(&socket, Request::View { all: false }).await {
                let up = view.nodes.iter().filter(|node| node.state == NodeState::Ok).count();
                connected += usize::from(up > self.other_nodes.len());
            }
        }
        connected
    }

    /// Kills all processes of a node at once, and waits until they are gone. The first node is not affected.
    pub fn cut_power(&mut self, node: &str) {
        self.other_nodes.retain(|(name, _)| name != node);
    }

    /// Returns a message for each agent that has exited since the last call.
    pub fn take_agent_exit_messages(&mut self) -> Vec<String> {
        let first = self.first_agent.take_exit_status().map(|status| exit_message(FIRST_NODE, status));
        let others = self.other_nodes.iter().filter_map(|(name, node)| {
            node.wait_for_command(Duration::ZERO).map(|code| exit_message(name, format_args!("code {code}")))
        });
        first.into_iter().chain(others).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // This also terminates wardens whose families are away. Those of processes at home exit on their own.
        cleanup::terminate_wardens(&self.files.0.node_dirs(FIRST_NODE).wardens_dir(), WARDEN_EXIT_GRACE);
        let others = std::mem::take(&mut self.other_nodes);
        thread::scope(|scope| {
            for node in others {
                scope.spawn(move || drop(node));
            }
        });
    }
}

#[derive(Debug)]
struct RemoveFilesOnDrop(DevPaths);

impl Drop for RemoveFilesOnDrop {
    fn drop(&mut self) {
        if let Err(error) = cleanup::remove_relay_and_files(&self.0) {
            tracing::warn!(%error, "cannot remove {}; the next `homing dev` will try again", self.0.cluster_dir().display());
        }
    }
}

/// A failure to create the nodes of `homing dev`.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ClusterError {
    #[error("another `homing dev` is starting or stopping in {run}")]
    RunDirLocked { run: PathBuf },
    #[error("cannot create {path}")]
    CreateDir { path: PathBuf, source: io::Error },
    #[error("cannot remove what a previous `homing dev` left in {root}")]
    RemoveLeftovers { root: PathBuf, source: io::Error },
    #[error("cannot create the cluster's certificates")]
    Identity(#[from] IdentityError),
    #[error("cannot write the state directory of a dev node")]
    WriteStateDir(#[from] ConfigError),
    #[error("cannot write the initial Raft log")]
    WriteRaftLog(#[from] member::OpenLogError),
    #[error("cannot create the nodes' network")]
    Switch(#[from] SwitchError),
    #[error("cannot connect this machine to the nodes' network")]
    Uplink(#[from] UplinkError),
    #[error("cannot create node {name}")]
    CreateNode { name: String, source: Box<NodeError> },
    #[error("cannot start the agent of n1")]
    StartAgent(#[source] io::Error),
    #[error("the agent of n1 has exited: {last_log_line}")]
    AgentExited { last_log_line: String },
    #[error("only {up} of {count} nodes were connected to all others after {} s", READY_TIMEOUT.as_secs())]
    Timeout { up: usize, count: usize },
}

fn cpu_count() -> f64 {
    let count = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

/// Locks the run directory until the returned file is closed, so that each directory has only one cluster.
fn lock_run_dir(run: &Path) -> Result<File, ClusterError> {
    let failed = |source| ClusterError::CreateDir { path: run.to_owned(), source };
    make_dir(run)?;
    let directory = File::open(run).map_err(failed)?;
    match directory.try_lock() {
        Ok(()) => Ok(directory),
        Err(TryLockError::WouldBlock) => Err(ClusterError::RunDirLocked { run: run.to_owned() }),
        Err(TryLockError::Error(source)) => Err(failed(source)),
    }
}

/// Writes each node's certificate, its name and the other nodes' addresses.
fn write_state_dirs(paths: &DevPaths, uplink: &HostUplink, count: u8) -> Result<(), ClusterError> {
    let now = SystemTime::now();
    let ca = CertificateAuthority::create(CLUSTER_NAME, now)?;
    let nodes = (1..=count).map(|number| {
        let name = node_name(number);
        let listen = (uplink.address(number).ip, AGENT_PORT).into();
        let (cluster, server) = (CLUSTER_NAME.into(), number == 1);
        let file = NodeFile { cluster, name, listen, announce: None, everywhere: false, server };
        ca.issue(&file.name, now).map(|identity| (identity, file))
    });
    let nodes: Vec<(NodeIdentity, NodeFile)> = nodes.collect::<Result<_, _>>()?;
    let initial_state = nodes.iter().map(|(identity, file)| {
        let role = if file.server { Role::Server } else { Role::Node };
        (identity.id(), membership::Node { name: file.name.clone(), addr: Some(file.listen), role })
    });
    let initial_state =
        State::bootstrap(initial_state.collect(), Vec::new()).with_format(StorageFormat::NEWEST);
    for (identity, node) in &nodes {
        let dirs = paths.node_dirs(&node.name);
        dirs.create_state_dirs()?;
        if node.server {
            member::bootstrap_log(&dirs.raft_log_file(), identity.id(), &initial_state)?;
        }
        identity.save(&dirs.identity_dir())?;
        let mut members = Members::default();
        for (other, file) in nodes.iter().filter(|(other, _)| other.id() != identity.id()) {
            members.upsert(Member { id: other.id(), name: file.name.clone(), addr: file.listen });
        }
        members.save(&dirs.members_file())?;
        write_json(&dirs.node_file(), node)?;
    }
    Ok(())
}

/// Creates the directory of a dev node and its agent's log. Every user must be able to traverse the directory to reach
/// the ports, so the log itself is readable only by root.
fn make_node_dir(paths: &DevPaths, name: &str) -> Result<(), ClusterError> {
    make_dir(&paths.cluster_dir().join(name))?;
    let log = paths.agent_log(name);
    let made = File::options().create(true).append(true).mode(0o600).open(&log);
    made.map(drop).map_err(|source| ClusterError::CreateDir { path: log, source })
}

/// Returns the bind mounts that put a node's run directory at the usual path, so that programs there find that node's
/// agent and ports. The directories of all nodes stay visible below it.
fn run_dir_bind_mounts(paths: &DevPaths, name: &str) -> Result<Vec<(PathBuf, PathBuf)>, ClusterError> {
    let run = paths.node_dirs(name).run_dir;
    let nodes = DevPaths { run_dir: run.clone(), ..paths.clone() }.cluster_dir();
    make_dir(&run)?;
    make_dir(&nodes)?;
    Ok(vec![(paths.cluster_dir(), nodes), (run, paths.run_dir.clone())])
}

/// Creates a directory that every user can enter, regardless of the umask. An existing one keeps its mode.
fn make_dir(path: &Path) -> Result<(), ClusterError> {
    let failed = |source| ClusterError::CreateDir { path: path.to_owned(), source };
    machine::user_files::reserve_directory(path).map_err(failed)?;
    if path.is_dir() {
        return Ok(());
    }
    let made =
        fs::create_dir_all(path).and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o755)));
    made.map_err(failed)
}

fn exit_message(name: &str, status: impl std::fmt::Display) -> String {
    format!("the agent of {name} has ended ({status}); migrated programs are not affected")
}

const CLUSTER_NAME: &str = "dev";
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);
const WARDEN_EXIT_GRACE: Duration = Duration::from_millis(500);
