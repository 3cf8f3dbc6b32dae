//! The grammar of the verbs that run nodes.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use machine::config::{self, Ports};
use ports::users::Trust;

use crate::cli::values::{self, Memory};

/// `homing agent`.
#[derive(Clone, Debug, Args)]
pub struct AgentArgs {
    /// Where the agent listens and where others reach it (UDP) from now on [default: as `init` or `join` had it]
    #[arg(long, value_name = "IP:PORT", value_parser = values::listen)]
    pub listen: Option<SocketAddr>,
    /// Where others reach it from now on if that is elsewhere, as behind a router that forwards its ports
    #[arg(long, value_name = "IP:PORT", value_parser = values::listen)]
    pub announce: Option<SocketAddr>,
    /// UDP ports of this node's wardens and of its relay
    #[arg(long, value_name = "A-B", default_value = config::WARDEN_PORTS)]
    pub ports: Ports,
    /// Let processes of uid 0 move from and to this node
    #[arg(long)]
    pub allow_root: bool,
    /// Whom other nodes, or the one before the colon, may speak for at this node's ports: a user, FIRST-LAST, or `people`,
    /// who are all but root and system users
    #[arg(long, value_name = "[NODE:]USERS", value_delimiter = ',', default_value = "people")]
    pub port_users: Vec<Trust>,
    /// For how many seconds a process of this node that is away lives on without a link to it; for 0.8 of them it
    /// computes, and nothing that it does then is seen
    #[arg(long, value_name = "SECONDS", default_value_t = config::LEASE_S, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    pub lease: u32,
    /// Processor features that guests shall not count on here, as in /proc/cpuinfo, such as avx2,avx512f
    #[arg(long, value_name = "FLAGS", value_delimiter = ',')]
    pub without_cpu: Vec<String>,
    /// Memory that guests may have here in all, such as 512M or 2G [default: what is free]
    #[arg(long, value_name = "SIZE")]
    pub guest_memory: Option<Memory>,
    /// Let no process come or leave by load: what is here stays until somebody moves it
    #[arg(long)]
    pub no_balance: bool,
    /// Processors that programs may use here, such as 4 or 0.5 [default: what the node's control group has]
    #[arg(long, value_name = "N", value_parser = values::amount)]
    pub cpus: Option<f64>,
    /// This machine has several nodes: its load tells nothing about this one
    #[arg(long, hide = true)]
    pub part: bool,
    /// Speed of one processor, where 1 is one of a server of 2023 [default: measured at the start]
    #[arg(long, value_name = "S", value_parser = values::amount)]
    pub speed: Option<f64>,
    /// A user of this machine, by name or number, who has it back as soon as he types at it or his programs compute; can
    /// be given several times
    #[arg(long, value_name = "USER", value_parser = values::user)]
    pub owner: Vec<u32>,
    /// Speak as a build would whose newest protocol version is this one, to try out an upgrade
    #[arg(long, hide = true, value_name = "N")]
    pub speak_version: Option<u16>,
}

/// `homing dev`.
#[derive(Clone, Debug, Args)]
pub struct DevArgs {
    /// How many: n1 is this machine itself, the others are namespaces
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=32))]
    pub nodes: u8,
    /// Run a shell script whose workers spread over the nodes by load, and check their output; implies --balance
    #[arg(long)]
    pub demo: bool,
    /// Let programs move by load: each node has its part of this machine's processors
    #[arg(long)]
    pub balance: bool,
    /// Show the dashboard; --demo does on a terminal
    #[arg(long)]
    pub tui: bool,
    /// End by itself after this time, such as 30s or 2m [default: 20s with --demo, otherwise never]
    #[arg(long = "for", value_name = "TIME", value_parser = values::duration)]
    pub limit: Option<Duration>,
}
