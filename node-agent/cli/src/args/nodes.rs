//! Arguments of the verbs that run nodes.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use machine::config::{self, UdpPortRange};
use ports::users::TrustRule;

use super::JsonFlag;
use crate::values::{self, MemorySize};

/// Arguments of `homing agent`.
#[derive(Clone, Debug, Args)]
pub struct AgentArgs {
    /// TOML file whose keys are these flags [default: /etc/homing/agent.toml, if it exists and the directories and the
    /// socket have their default paths]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Read no configuration file
    #[arg(long, conflicts_with = "config")]
    pub no_config: bool,
    /// UDP address to listen on and advertise; saved for later starts [default: the saved address from `init` or
    /// `join`]
    #[arg(long, value_name = "IP:PORT", value_parser = values::parse_listen_address)]
    pub listen: Option<SocketAddr>,
    /// Address to advertise instead, such as that of a NAT router that forwards this node's UDP ports; saved for later
    /// starts
    #[arg(long, value_name = "IP:PORT", value_parser = values::parse_listen_address)]
    pub announce: Option<SocketAddr>,
    /// UDP port range for this node's wardens and relay
    #[arg(long, value_name = "A-B", default_value = config::WARDEN_UDP_PORTS)]
    pub ports: UdpPortRange,
    /// Let processes of uid 0 migrate from and to this node
    #[arg(long)]
    pub allow_root: bool,
    /// Forward every file system call of this node's migrated processes, and of its guest processes
    #[arg(long)]
    pub no_file_cache: bool,
    /// Keep no recovery points of this node's migrated processes, so that they exit with status 75 if their guest is lost
    #[arg(long)]
    pub no_recovery: bool,
    /// Users on whose behalf other nodes, or only NODE, may connect to this node's ports: a user, a UID range
    /// FIRST-LAST, or `people` for everyone except root and system users
    #[arg(long, value_name = "[NODE:]USERS", value_delimiter = ',', default_value = "people")]
    pub port_users: Vec<TrustRule>,
    /// Seconds for which a process that has migrated away survives without a link to this node. It keeps computing for
    /// 80 % of this time, with no externally visible effects
    #[arg(long, value_name = "SECONDS", default_value_t = config::DEFAULT_LEASE_S, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    pub lease: u32,
    /// Most seconds for which a shutdown of the machine waits while jobs are being saved or processes are migrating
    #[arg(long, value_name = "SECONDS", default_value_t = 1500, value_parser = clap::value_parser!(u32).range(20..=86_400))]
    pub shutdown_timeout: u32,
    /// Directory in which each task gets its scratch directory. All users must be able to write to it, as to /var/tmp
    #[arg(long, value_name = "DIR", default_value = jobs::scratch::DEFAULT_BASE)]
    pub scratch_dir: std::path::PathBuf,
    /// Make a task's scratch directory its TMPDIR too
    #[arg(long)]
    pub scratch_is_tmpdir: bool,
    /// Seconds after a reboot for which jobs wait for missing files, such as a home directory that is mounted late
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u32).range(0..=86_400))]
    pub boot_patience: u32,
    /// Make --fail-fast the default of `homing run` on this node
    #[arg(long)]
    pub fail_fast: bool,
    /// CPU features not to offer to guest processes, named as in /proc/cpuinfo, such as avx2,avx512f
    #[arg(long, value_name = "FLAGS", value_delimiter = ',')]
    pub without_cpu: Vec<String>,
    /// Total memory that guest processes may use on this node, such as 512M or 2G [default: all free memory]
    #[arg(long, value_name = "SIZE")]
    pub guest_memory: Option<MemorySize>,
    /// Settings of load balancing.
    #[command(flatten)]
    pub balancing: BalancingArgs,
    /// Devices that jobs can request, as a count or a list of IDs: gpu=2, 'gpu=[0,3]' or matlab=5. Can be given several
    /// times [default: the detected GPUs]
    #[allow(rustdoc::broken_intra_doc_links, reason = "this is the text of --help")]
    #[arg(long, value_name = "NAME=COUNT|[IDS]", value_parser = values::parse_resource_offer)]
    pub resource: Vec<(String, Vec<String>)>,
    /// Serve the metrics over HTTP at this TCP address, without authentication [default: off]
    #[arg(long, value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// Act like a build whose newest protocol version is N, to test upgrades
    #[arg(long, hide = true, value_name = "N")]
    pub speak_version: Option<u16>,
}

/// The arguments of `homing agent` that control load balancing.
#[derive(Clone, Debug, Args)]
pub struct BalancingArgs {
    /// Disable load balancing to and from this node; processes migrate only when moved manually
    #[arg(long)]
    pub no_balance: bool,
    /// Number of CPUs that programs may use on this node, such as 4 or 0.5 [default: the limit of the node's cgroup]
    #[arg(long, value_name = "N", value_parser = values::parse_cpu_count_or_speed)]
    pub cpus: Option<f64>,
    /// Ignore the machine-wide load, because several nodes share this machine
    #[arg(long, hide = true)]
    pub part: bool,
    /// Relative speed of one core, where 1 is a server core from 2023 [default: measured at startup]
    #[arg(long, value_name = "S", value_parser = values::parse_cpu_count_or_speed)]
    pub speed: Option<f64>,
    /// Owner of this machine, by user name or UID. Guest processes are evicted as soon as this user types on it or
    /// their programs use the CPU, and they may run `homing reclaim`. Can be given several times
    #[arg(long, value_name = "USER", value_parser = values::parse_user)]
    pub owner: Vec<u32>,
}

/// Subcommands of `homing config`.
#[derive(Debug, Subcommand)]
pub enum ConfigVerb {
    /// Show each of the agent's settings, and whether it comes from a flag, the configuration file or a default
    Show(JsonFlag),
    /// Print a configuration file in which every setting is explained and commented out
    Sample,
}

/// Arguments of `homing dev`.
#[derive(Clone, Debug, Args)]
pub struct DevArgs {
    /// Number of nodes: n1 is this machine itself, and the others run in namespaces
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=32))]
    pub nodes: u8,
    /// Run a shell script whose workers are load-balanced across the nodes, and check their output; implies --balance
    #[arg(long)]
    pub demo: bool,
    /// Enable load balancing; each node gets an equal share of this machine's CPUs
    #[arg(long)]
    pub balance: bool,
    /// Show the dashboard; implied by --demo on a terminal
    #[arg(long)]
    pub tui: bool,
    /// Exit after this time, such as 30s or 2m [default: 30s with --demo, otherwise never]
    #[arg(long = "for", value_name = "TIME", value_parser = values::parse_duration)]
    pub limit: Option<Duration>,
}
