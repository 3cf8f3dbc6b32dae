//! The options with which an agent starts.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use jobs::scratch::ScratchSettings;
use machine::config::{NodeDirs, UdpPortRange};
use ports::users::TrustRule;
use protocol::api::AgentSettings;
use transport::version::Versions;

use crate::mover::place::WithheldResources;

/// Startup options of an agent.
#[derive(Clone, Debug)]
pub struct AgentOptions {
    /// The node's directories.
    pub dirs: NodeDirs,
    /// Path of the Unix socket for the command line.
    pub agent_socket: PathBuf,
    /// New listen address, which is saved for later starts.
    pub listen_addr: Option<SocketAddr>,
    /// New advertised address, if it differs from the listen address. It is saved for later starts.
    pub advertised_addr: Option<SocketAddr>,
    /// UDP port range for the wardens.
    pub udp_ports: UdpPortRange,
    /// Whether processes of uid 0 may migrate from and to this node.
    pub allow_root: bool,
    /// Whether guests may answer file system calls, for families from this node and on it.
    pub has_file_cache: bool,
    /// Whether this node keeps recovery points of its families that are away.
    pub has_recovery: bool,
    /// Whether `homing run` implies `--fail-fast`.
    pub runs_fail_fast: bool,
    /// The users on whose behalf other nodes may connect to this node's ports.
    pub trusted_port_users: Vec<TrustRule>,
    /// Lease duration for this node's processes that are away, in seconds.
    pub lease_s: u32,
    /// The longest time for which a shutdown of the machine waits while it makes progress.
    pub shutdown_timeout: Duration,
    /// How long tasks wait for missing files after a reboot.
    pub boot_patience: Duration,
    /// Where tasks get their scratch directories.
    pub scratch: std::sync::Arc<ScratchSettings>,
    /// Resources that are not offered to guest processes.
    pub withheld_resources: WithheldResources,
    /// Load-balancing settings.
    pub balancing: BalancingOptions,
    /// The protocol versions that the agent supports with other agents.
    pub protocol_versions: Versions,
    /// Path of the `homing` binary, which is used to start wardens.
    pub homing_exe: PathBuf,
    /// The flags from which these options come, for `homing config show`.
    pub settings: AgentSettings,
    /// The GPUs and other devices that this node offers to jobs.
    pub devices: cluster::queue::Devices,
    /// Whether GPUs are added to those devices if their driver is loaded later.
    pub detects_gpus: bool,
    /// TCP address at which the metrics are served over HTTP, if any.
    pub metrics_addr: Option<SocketAddr>,
}

/// Load-balancing options of a node.
#[derive(Clone, Debug, PartialEq)]
pub struct BalancingOptions {
    /// Whether processes migrate to and from this node automatically. The node gossips its load either way.
    pub enabled: bool,
    /// Number of cores, overriding detection.
    pub cores: Option<f64>,
    /// CPU speed, overriding the benchmark.
    pub cpu_speed: Option<f64>,
    /// Whether the node shares its machine with other nodes, so that machine-wide load figures do not apply to it.
    pub shares_machine: bool,
    /// UIDs of the machine's owners. While one of them is using it, guest processes are evicted.
    pub owner_uids: Vec<u32>,
}

impl Default for BalancingOptions {
    fn default() -> Self {
        Self { enabled: true, cores: None, cpu_speed: None, shares_machine: false, owner_uids: Vec::new() }
    }
}
