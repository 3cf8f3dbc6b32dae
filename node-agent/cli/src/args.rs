//! The command-line syntax.
//!
//! The doc comments of verbs and flags are the help text.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::Resettable;
use clap::{Args, Parser, Subcommand, ValueEnum};
use machine::config::{self, NodeDirs};
use ports::relay::RELAY_SUBCOMMAND;
use ports::worker::WORKER_SUBCOMMAND;

use super::jobs::args::{CancelArgs, JobListArgs, JobsArgs, KillArgs, LogsArgs, RerunArgs, SubmitArgs};
use super::port::args::PortVerb;
use super::values::{self, MemorySize};
use super::warden_args::WardenSubcommand;
use agent::self_test::SELF_TEST_VERB;
use dev_cluster::daemon::DEV_DAEMON_VERB;
use dev_cluster::spec::NODE_INIT_VERB;
use jobs::parent::PARENT_SUBCOMMAND;
use jobs::program::gate::GATE_SUBCOMMAND;

mod checkpoints;
mod cluster;
mod nodes;
mod programs;
mod report;

pub use checkpoints::{CheckpointArgs, HelperCaller, HelperTask, HelperUser, RestoreArgs, SuspendedTask};
pub use cluster::{BackupVerb, CaVerb, InitArgs, JoinArgs, NodeVerb, RaftVerb, TokenRole, TokenVerb};
pub use nodes::{AgentArgs, ConfigVerb, DevArgs};
pub use programs::{CoreCount, MoveArgs, PinArgs, PsArgs, RunArgs, TestloadArgs, WhyArgs};
pub use report::{ReportArgs, ReportKey};

/// Migrates running programs between machines, keeping their PIDs, files and connections
#[derive(Debug, Parser)]
#[command(name = "homing", version, propagate_version = true)]
pub struct CliArgs {
    /// Options that apply to every verb.
    #[command(flatten)]
    pub common: CommonArgs,
    /// The verb to run.
    #[command(subcommand)]
    pub verb: Verb,
}

impl CliArgs {
    /// Returns the definition of all verbs and flags.
    #[must_use]
    pub fn definition() -> clap::Command {
        define_all_verbs(<CliArgs as clap::CommandFactory>::command())
    }
}

/// Adds the flags of each verb, which parsing does only for the one that it finds.
pub(crate) fn define_all_verbs(mut command: clap::Command) -> clap::Command {
    let declared = command.clone();
    command.build();
    restore_descriptions(&mut command, &declared);
    command
}

/// With its flags, clap gives each verb the comment on their type as its description.
fn restore_descriptions(built: &mut clap::Command, declared: &clap::Command) {
    for (built, verb) in built.get_subcommands_mut().zip(declared.get_subcommands()) {
        let [about, long_about] =
            [verb.get_about(), verb.get_long_about()].map(|text| Resettable::from(text.cloned()));
        *built = std::mem::take(built).about(about).long_about(long_about);
        restore_descriptions(built, verb);
    }
}

/// Options that apply to every verb.
#[derive(Clone, Debug, Args)]
pub struct CommonArgs {
    /// Path of the agent's socket [default: agent.sock in the run directory]
    #[arg(long, global = true, env = "HOMING_SOCKET", value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Directory for sockets and warden logs
    #[arg(long, global = true, env = "HOMING_RUN_DIR", value_name = "DIR", default_value = config::RUN_DIR)]
    pub run_dir: PathBuf,
    /// Directory for certificates, the member list, jobs and the Raft log
    #[arg(long, global = true, env = "HOMING_STATE_DIR", value_name = "DIR", default_value = config::STATE_DIR)]
    pub state_dir: PathBuf,
    /// Stop waiting after this time, such as 500ms, 30s or 10m
    #[arg(long, global = true, value_name = "TIME", value_parser = values::parse_duration)]
    pub timeout: Option<Duration>,
    /// Print fewer messages
    #[arg(short, long, global = true, conflicts_with = "verbose")]
    pub quiet: bool,
    /// Print more messages
    #[arg(short, long, global = true)]
    pub verbose: bool,
    /// When to use colours
    #[arg(long, global = true, value_enum, default_value_t = Color::Auto, value_name = "WHEN")]
    pub color: Color,
}

impl CommonArgs {
    /// Returns the node's state and run directories.
    #[must_use]
    pub fn dirs(&self) -> NodeDirs {
        NodeDirs { state_dir: self.state_dir.clone(), run_dir: self.run_dir.clone() }
    }

    /// Returns the path of the agent's socket.
    #[must_use]
    pub fn agent_socket(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(|| self.dirs().agent_socket())
    }
}

/// When to use colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Color {
    /// Use colours if the terminal supports them and `NO_COLOR` is not set
    Auto,
    /// Always use colours
    Always,
    /// Never use colours
    Never,
}

/// The subcommands of `homing`.
#[derive(Debug, Subcommand)]
// Defining the flags of all verbs would slow the start of every command.
#[command(defer = true)]
pub enum Verb {
    /// Create a cluster on this machine, and print the command that adds another machine
    Init(InitArgs),
    /// Add this machine to a cluster
    Join(JoinArgs),
    /// Remove this machine from its cluster permanently
    Leave {
        /// Only delete the local membership data, without notifying the cluster. For a node that was already removed,
        /// or whose cluster no longer knows it
        #[arg(long)]
        force: bool,
    },
    /// Run this node's agent until SIGTERM or SIGINT
    Agent(AgentArgs),
    /// Show the agent's settings
    #[command(subcommand)]
    Config(ConfigVerb),
    /// Start a program that can migrate; it keeps the terminal, PID and exit code
    Run(RunArgs),
    /// Save a running program with all its descendants to a file, or show what such a file holds
    Checkpoint(CheckpointArgs),
    /// Continue a program from its checkpoint, and exit with its status
    Restore(RestoreArgs),
    /// Print the number of cores that a run could use now, on all nodes together
    Nproc(JsonFlag),
    /// List managed processes
    Ps(PsArgs),
    /// List the cluster's nodes
    Nodes(JsonFlag),
    /// Migrate a running process to another node, or back home
    #[command(alias = "migrate")]
    Move(MoveArgs),
    /// Exclude a process from load balancing; `move` also pins the process
    #[command(alias = "stay")]
    Pin(PinArgs),
    /// Let the load balancer migrate a process again
    Unpin(PinArgs),
    /// Migrate all guest processes off a node, and accept no new ones there
    #[command(alias = "expel")]
    Drain {
        /// Name of the node
        #[arg(value_parser = values::parse_node)]
        node: String,
        /// Also wait until no job or program has its home there, so that the machine can be rebooted
        #[arg(long, conflicts_with = "no_wait")]
        wait: bool,
        /// Suspend the jobs that have their home there instead of waiting for their end; `undrain` resumes them
        #[arg(long, requires = "wait")]
        suspend: bool,
        /// Do not wait until the node has no guest processes
        #[arg(long)]
        no_wait: bool,
        /// Change nothing, and say what a reboot of the node would do to each job
        #[arg(long)]
        dry_run: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Let a drained node accept processes again
    Undrain {
        /// Name of the node
        #[arg(value_parser = values::parse_node)]
        node: String,
    },
    /// Evict all guest processes from this machine, and accept none for a minute
    Reclaim,
    /// Accept no new guest processes on this node; current ones stay
    Block,
    /// Accept guest processes on this node again
    Unblock,
    /// Migrate all of a node's processes back home, and pin them there
    Bring {
        /// The home of the processes [default: this node]
        #[arg(value_parser = values::parse_node)]
        home: Option<String>,
        /// Print one JSON object for each process
        #[arg(long)]
        json: bool,
    },
    /// Print the node where a new program would run fastest
    Best {
        /// Memory that the program needs, such as 512M or 2G
        #[arg(long, value_name = "SIZE")]
        mem: Option<MemorySize>,
        /// Print JSON that lists all suitable nodes, best first
        #[arg(long)]
        json: bool,
    },
    /// Show where a process can migrate, the expected gain, and any obstacles
    Why(WhyArgs),
    /// Queue a program, a script, an array of tasks or a file of commands, and print the job number
    Submit(Box<SubmitArgs>),
    /// List submitted jobs, and why they are waiting
    Jobs(JobsArgs),
    /// Show all that a job has requested and holds
    Show {
        /// The job, or one of its tasks, such as 71_3
        #[arg(value_parser = values::parse_job)]
        job: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print a job's output
    Logs(LogsArgs),
    /// Follow a job's new output, and forward Ctrl-C to the job
    Attach {
        /// The job, or one of its tasks, such as 71_3
        #[arg(value_parser = values::parse_job)]
        job: String,
    },
    /// Wait for jobs to finish, and exit with the status of the first that failed
    Wait {
        /// The jobs or tasks to wait for
        #[arg(required = true, value_parser = values::parse_job)]
        jobs: Vec<String>,
        /// Print each finished job as JSON, one object per line
        #[arg(long)]
        json: bool,
    },
    /// Send a signal to a job's running tasks, or with --pid to a process
    Kill(KillArgs),
    /// Keep a job's waiting tasks from starting
    Hold(JobListArgs),
    /// Hold a job, freeze its running tasks, and save them at their homes, which frees their cores and memory
    Suspend(JobListArgs),
    /// Let a held or suspended job continue
    Resume(JobListArgs),
    /// Cancel jobs: waiting tasks never start, and running ones are terminated
    Cancel(CancelArgs),
    /// Stop a job's running tasks, and let them start again under the same number
    Requeue(JobListArgs),
    /// Change the time limit, priority, earliest start, cores or memory of unfinished jobs
    Update(super::jobs::args::UpdateArgs),
    /// Run one of Slurm's commands; a link to `homing` with the command's name does the same
    Slurm {
        /// sbatch, squeue, sacct, scancel, sinfo, scontrol, srun, sacctmgr or sshare, and its arguments
        #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
        command: Vec<std::ffi::OsString>,
    },
    /// Submit a finished job again, or only its failed tasks, and print the new job number
    Rerun(RerunArgs),
    /// Show or change how the queue shares the cluster between users
    #[command(subcommand)]
    Queue(super::jobs::queue::QueueVerb),
    /// Check that this machine meets the requirements, and suggest fixes
    Doctor(JsonFlag),
    /// Show a live dashboard of nodes, processes and traffic
    Top,
    /// Show the traffic between programs, on ports and between nodes
    Flows(JsonFlag),
    /// Start a trial cluster on this one machine
    Dev(DevArgs),
    /// Print the event log: what happened, and why
    Events {
        /// Keep printing new events as they happen
        #[arg(short, long)]
        follow: bool,
        /// Print JSON, one object per line
        #[arg(long)]
        json: bool,
    },
    /// Sum the CPU time, waiting time and attempts of jobs by user and node
    Report(ReportArgs),
    /// Print the cluster's metrics in Prometheus's text format
    Metrics,
    /// Run a test workload that uses CPU, memory and file I/O, to try out migration
    Testload(TestloadArgs),
    /// Use ports (Unix sockets with the same path on every node): share, serve, call, queue
    #[command(subcommand)]
    Port(PortVerb),
    /// Create, list or revoke join tokens
    #[command(subcommand)]
    Token(TokenVerb),
    /// Remove a node from the cluster, or change whether it is a Raft server
    #[command(subcommand)]
    Node(NodeVerb),
    /// Show or rotate the cluster's certificate authority (CA)
    #[command(subcommand)]
    Ca(CaVerb),
    /// Save the members, the queue and the CA to a file, or restore a cluster that has lost its Raft servers
    #[command(subcommand)]
    Backup(BackupVerb),
    /// Show the status of Raft, which replicates the cluster's state
    #[command(subcommand)]
    Raft(RaftVerb),
    /// Print the script that completes verbs and flags in a shell
    Completions {
        /// The shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write the man pages; used by the packaging script
    #[command(hide = true)]
    ManPages {
        /// Directory for the pages, such as /usr/local/share/man/man1
        directory: PathBuf,
    },
    /// Run the warden of one family on this node; started by an agent
    #[command(hide = true, subcommand)]
    Warden(WardenSubcommand),
    /// Save or restore a process tree on behalf of a user; started by an agent or a job's parent
    #[command(hide = true, subcommand, name = checkpoint::caller::HELPER_SUBCOMMAND)]
    CheckpointHelper(HelperTask),
    /// Connect programs to the ports of other nodes; started by an agent
    #[command(hide = true, name = RELAY_SUBCOMMAND)]
    Relay {
        /// The relay's settings, as JSON
        settings: String,
    },
    /// Connect and listen on behalf of one user; started by the relay
    #[command(hide = true, name = WORKER_SUBCOMMAND)]
    PortWorker,
    /// Test whether programs can migrate from and to this machine; started by an agent
    #[command(hide = true, name = SELF_TEST_VERB)]
    Trial {
        /// Keep the scheduling priority, because a user waits for the result
        #[arg(long)]
        foreground: bool,
    },
    /// Hold the control group for guests; started by homing-guests.service
    #[command(hide = true)]
    GuestCgroup,
    /// Create the temporary files of suspended jobs after a reboot; started by homing-temporary-files.service
    #[command(hide = true)]
    RestoreTemporaryFiles,
    /// Save the temporary files of suspended jobs at the end of a shutdown; started by homing-temporary-files.service
    #[command(hide = true)]
    SaveTemporaryFiles,
    /// Enforce the timeouts of calls that were pending when a program came home; started by a warden
    #[command(hide = true, name = migration::back::timeouts::END_WAITS_SUBCOMMAND)]
    EndWaits {
        /// The pending timed calls, one per thread
        waits: Vec<migration::back::timeouts::TimedCall>,
    },
    /// Supervise one attempt of a job; started by an agent
    #[command(hide = true, name = PARENT_SUBCOMMAND)]
    JobParent {
        /// Path of the attempt's record; with --starter, the directory of the wardens
        dir: PathBuf,
        /// Fork a parent for each attempt that the agent sends
        #[arg(long)]
        starter: bool,
        /// Put each task into a memory cgroup
        #[arg(long)]
        count_memory: bool,
    },
    /// Wait until a task is at the guest that has its memory; started by a job's parent
    #[command(hide = true, name = GATE_SUBCOMMAND)]
    JobGate {
        /// Descriptor of the socket to the job's parent
        parent_fd: i32,
    },
    /// Start the program of an interactive job and relay its streams; started by a job's parent
    #[command(hide = true, name = jobs::program::CONSOLE_SUBCOMMAND)]
    JobConsole {
        /// Path of the submitting command's port
        port: PathBuf,
        /// The program and its arguments
        command: Vec<std::ffi::OsString>,
    },
    /// Supervise the nodes of `homing dev`; started by that command
    #[command(hide = true, name = DEV_DAEMON_VERB)]
    DevDaemon {
        /// Number of nodes
        #[arg(long)]
        nodes: u8,
        /// Enable load balancing between the nodes
        #[arg(long)]
        balance: bool,
    },
    /// Run as PID 1 of a node on this machine
    #[command(hide = true, name = NODE_INIT_VERB)]
    NodeInit {
        /// The node's specification, as JSON
        spec: String,
    },
}

/// Options of a verb whose only flag is `--json`.
#[derive(Debug, Args)]
pub struct JsonFlag {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[cfg(test)]
mod json_tests;
#[cfg(test)]
mod tests;
