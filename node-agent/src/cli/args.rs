//! The command line's grammar.
//!
//! The doc comments of verbs and flags are the help text.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use machine::config::{self, Dirs};
use ports::relay::RELAY_VERB;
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
mod nodes;
mod programs;

pub use cluster::{
    CaVerb, InitArgs, JoinArgs, LeaveArgs, NodeVerb, RaftVerb, RotateArgs, TokenRole, TokenVerb,
};
pub use nodes::{AgentArgs, DevArgs};
pub use programs::{MoveArgs, PinArgs, PsArgs, RunArgs, TestloadArgs, WhyArgs};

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
    /// Hold the control group for guests; started by homing-guests.service
    #[command(hide = true)]
    GuestCgroup,
    /// Time out the calls of a program that has come home; started by a warden
    #[command(hide = true, name = migration::back::timeouts::VERB)]
    EndWaits {
        /// One for each thread
        waits: Vec<migration::back::timeouts::TimedWait>,
    },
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

/// A verb that only reads.
#[derive(Debug, Args)]
pub struct ReadArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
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
