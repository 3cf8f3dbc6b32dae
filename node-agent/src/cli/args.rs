//! The command line's grammar.
//!
//! The doc comments of verbs and flags are the help text.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use ipc_home::confinement::Profile;
use machine::config::{self, Dirs, Ports};
use migration::cpu::Level;
use ports::relay::RELAY_VERB;
use ports::users::Trust;
use ports::worker::WORKER_VERB;

use super::jobs::args::{AttachArgs, JobsArgs, KillArgs, LogsArgs, SomeJobs, SubmitArgs, WaitArgs};
use super::port::args::PortVerb;
use super::values::{self, Memory};
use super::warden_args::WardenArgs;
use crate::dev::keeper::DEV_KEEPER_VERB;
use crate::dev::spec::NODE_INIT_VERB;
use crate::trial::TRIAL_VERB;
use jobs::parent::{PARENT_VERB, PROGRAM_VERB};

mod cluster;

pub use cluster::{
    CaVerb, InitArgs, JoinArgs, LeaveArgs, NodeVerb, RaftVerb, RotateArgs, TokenRole, TokenVerb,
};

/// Moves running programs between machines; whoever talks to them notices nothing.
#[derive(Debug, Parser)]
#[command(name = "homing", version, propagate_version = true)]
pub struct Cli {
    /// What holds for every verb.
    #[command(flatten)]
    pub common: Common,
    /// What to do.
    #[command(subcommand)]
    pub verb: Verb,
}

/// Flags of every verb.
#[derive(Clone, Debug, Args)]
pub struct Common {
    /// The agent's socket [default: agent.sock in the run directory]
    #[arg(long, global = true, env = "HOMING_SOCKET", value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Where sockets and the wardens' logs are
    #[arg(long, global = true, env = "HOMING_RUN_DIR", value_name = "DIR", default_value = config::RUN_DIR)]
    pub run_dir: PathBuf,
    /// Where certificates, members, jobs and the cluster's log are
    #[arg(long, global = true, env = "HOMING_STATE_DIR", value_name = "DIR", default_value = config::STATE_DIR)]
    pub state_dir: PathBuf,
    /// Give up waiting after this time, such as 500ms, 30s or 10m
    #[arg(long, global = true, value_name = "TIME", value_parser = values::duration)]
    pub timeout: Option<Duration>,
    /// Say less
    #[arg(short, long, global = true, conflicts_with = "verbose")]
    pub quiet: bool,
    /// Say more
    #[arg(short, long, global = true)]
    pub verbose: bool,
    /// When to use colours
    #[arg(long, global = true, value_enum, default_value_t = Color::Auto, value_name = "WHEN")]
    pub color: Color,
}

impl Common {
    /// The node's directories.
    #[must_use]
    pub fn dirs(&self) -> Dirs {
        Dirs { state: self.state_dir.clone(), run: self.run_dir.clone() }
    }

    /// Where the agent answers.
    #[must_use]
    pub fn agent_socket(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(|| self.dirs().agent_socket())
    }
}

/// When to use colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Color {
    /// On a terminal that can, unless `NO_COLOR` is set.
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Make a cluster of this machine alone and print the line that adds another
    Init(InitArgs),
    /// Add this machine to a cluster
    Join(JoinArgs),
    /// Take this machine out of its cluster for good
    Leave(LeaveArgs),
    /// Serve this node until told to stop
    Agent(AgentArgs),
    /// Start a program that can move: same terminal, same PID, same exit code
    Run(RunArgs),
    /// List the processes in homing's care
    Ps(PsArgs),
    /// List the nodes
    Nodes(ReadArgs),
    /// Move a running process to another node, or home
    #[command(alias = "migrate")]
    Move(MoveArgs),
    /// Leave a process where it is, whatever the load; one that you move by hand is left there too
    #[command(alias = "stay")]
    Pin(PinArgs),
    /// Let a process move by load again
    Unpin(PinArgs),
    /// Have a node emptied: its guests go on elsewhere, and it takes nobody
    #[command(alias = "expel")]
    Drain(DrainArgs),
    /// Use a node again
    Undrain {
        /// Its name
        #[arg(value_parser = values::node)]
        node: String,
    },
    /// Have this machine back: guests leave, and nobody comes for a minute
    Reclaim,
    /// Let no guests come to this node; those who are there stay
    Block,
    /// Let guests come to this node again
    Unblock,
    /// Bring home every process of this node that is away; they stay there
    Bring,
    /// Print the node where a program would get on best now
    Best {
        /// Memory that it needs, such as 512M or 2G
        #[arg(long, value_name = "SIZE")]
        mem: Option<Memory>,
    },
    /// Tell where a process can move, what that would bring, and what stands against it
    Why(WhyArgs),
    /// Queue a program, an array of tasks or a file of command lines; prints the job's number
    Submit(Box<SubmitArgs>),
    /// List submitted jobs, with what they wait for
    Jobs(JobsArgs),
    /// Print what a job has written
    Logs(LogsArgs),
    /// Print what a job writes from now on, and pass Ctrl-C on to it
    Attach(AttachArgs),
    /// Wait until jobs are over; ends with the status of the first that failed
    Wait(WaitArgs),
    /// Send a signal to what runs of a job, or with --pid to a process
    Kill(KillArgs),
    /// Let nothing more of a job start
    Hold(SomeJobs),
    /// Let a held job start
    Resume(SomeJobs),
    /// End jobs: what waits never starts, what runs is told to end
    Cancel(SomeJobs),
    /// Check what this machine needs, each failing check with its fix
    Doctor(ReadArgs),
    /// Watch nodes, processes and flows in the terminal
    Top,
    /// Tell which programs talk to each other, and whether across nodes
    Flows(ReadArgs),
    /// Make nodes on this machine, to try things out
    Dev(DevArgs),
    /// Tell what happened, and why
    Events(EventsArgs),
    /// Be a load, to try out how programs move: compute, hold and change memory, read and write
    Testload(TestloadArgs),
    /// Use sockets that have the same path on every node: share, serve, call, queue
    #[command(subcommand)]
    Port(PortVerb),
    /// Make, list or revoke join tokens
    #[command(subcommand)]
    Token(TokenVerb),
    /// Remove a node from the cluster
    #[command(subcommand)]
    Node(NodeVerb),
    /// Show or replace the authority by which nodes know each other
    #[command(subcommand)]
    Ca(CaVerb),
    /// Tell how the servers agree
    #[command(subcommand)]
    Raft(RaftVerb),
    /// Keep one family at one node; started by an agent
    #[command(hide = true)]
    Warden(WardenArgs),
    /// Join programs to the ports of other nodes; started by an agent
    #[command(hide = true, name = RELAY_VERB)]
    Relay {
        /// As JSON
        settings: String,
    },
    /// Connect and listen as one user; started by the relay
    #[command(hide = true, name = WORKER_VERB)]
    PortWorker,
    /// Try whether programs can leave this machine and come to it; started by an agent
    #[command(hide = true, name = TRIAL_VERB)]
    Trial,
    /// Watch over one attempt of a job; started by an agent
    #[command(hide = true, name = PARENT_VERB)]
    JobParent {
        /// Its record
        record: PathBuf,
    },
    /// Become the program of a job; started by its parent
    #[command(hide = true, name = PROGRAM_VERB)]
    JobProgram {
        /// Its record
        record: PathBuf,
    },
    /// Hold the nodes of `dev`; started by it
    #[command(hide = true, name = DEV_KEEPER_VERB)]
    DevKeeper {
        /// How many
        #[arg(long)]
        nodes: u8,
        /// Whether programs move between them by load
        #[arg(long)]
        balance: bool,
    },
    /// Be the first process of a node of this machine
    #[command(hide = true, name = NODE_INIT_VERB)]
    NodeInit {
        /// The node, as JSON
        spec: String,
    },
}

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
    /// Let a program go round the nodes while it works
    #[arg(long)]
    pub demo: bool,
    /// Let programs move by load: each node has its part of this machine's processors
    #[arg(long, conflicts_with = "demo")]
    pub balance: bool,
    /// Show the dashboard; --demo does on a terminal
    #[arg(long)]
    pub tui: bool,
    /// End by itself after this time, such as 30s or 2m
    #[arg(long = "for", value_name = "TIME", value_parser = values::duration)]
    pub limit: Option<Duration>,
}

/// `homing run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// What it may do on this machine while it is away, whoever is root there: `compute` works with what it has open;
    /// `files` also uses the files below the directory where it is started, and reads /usr, /etc and /opt. No new
    /// connections, no signals to others, no other programs; and it does not come back
    #[arg(long, value_name = "PROFILE")]
    pub confine: Option<Profile>,
    /// Let it use no processor features beyond this level, x86-64-v2 or x86-64-v3, so that it can move to older
    /// machines. That holds for the C library and what follows it; a static program is not held, and one that asks
    /// the processor itself (OpenSSL, numpy, Go, Java) needs its own switch or may end there by SIGILL
    #[arg(long, value_name = "LEVEL", value_parser = values::level)]
    pub cpu_baseline: Option<Level>,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    pub command: Vec<OsString>,
}

/// A verb that only reads.
#[derive(Debug, Args)]
pub struct ReadArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// `homing ps`.
#[derive(Debug, Args)]
pub struct PsArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Also list what was never started or moved by homing
    #[arg(long)]
    pub all: bool,
    /// Print again every second
    #[arg(short, long)]
    pub watch: bool,
}

/// `homing move`.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// The process, by its PID at home; with -j a job, by its number or name
    #[arg(value_name = "PID|JOB")]
    pub what: String,
    /// The node's name, or `home`
    #[arg(value_name = "NODE|home", value_parser = values::node)]
    pub to: String,
    /// Only tell what would be done
    #[arg(long)]
    pub dry_run: bool,
    /// Do not wait until the move is done
    #[arg(long, conflicts_with = "dry_run")]
    pub no_wait: bool,
    /// Move what runs of a submitted job
    #[arg(short, long)]
    pub job: bool,
}

/// `homing testload`.
#[derive(Clone, Debug, Args)]
pub struct TestloadArgs {
    /// Compute as much as takes so much processor time on this machine, such as 30s, and end
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    pub cpu: Option<Duration>,
    /// End after this time in any case
    #[arg(long = "for", value_name = "TIME", value_parser = values::duration)]
    pub limit: Option<Duration>,
    /// Hold so much memory, and look at it again and again
    #[arg(long, value_name = "SIZE", value_parser = values::size, default_value = "0")]
    pub mem: u64,
    /// Change so much of it each second
    #[arg(long, value_name = "SIZE", value_parser = values::size, default_value = "0", requires = "mem")]
    pub dirty: u64,
    /// Read so much from a file each second
    #[arg(long, value_name = "SIZE", value_parser = values::size, default_value = "0")]
    pub read: u64,
    /// Write so much to a file each second
    #[arg(long, value_name = "SIZE", value_parser = values::size, default_value = "0")]
    pub write: u64,
}

/// `homing pin` and `unpin`.
#[derive(Debug, Args)]
pub struct PinArgs {
    /// The process, by its PID at home
    pub pid: u32,
}

/// `homing drain`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The node's name
    #[arg(value_parser = values::node)]
    pub node: String,
    /// Do not wait until it is empty
    #[arg(long)]
    pub no_wait: bool,
}

/// `homing why`.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// The process, by its PID at home
    pub pid: u32,
    /// Only this node
    #[arg(value_parser = values::node)]
    pub node: Option<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// `homing events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Go on printing what happens
    #[arg(short, long)]
    pub follow: bool,
    /// Print JSON, one object a line
    #[arg(long)]
    pub json: bool,
}

#[cfg(test)]
mod tests;
