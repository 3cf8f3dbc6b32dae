//! Arguments of the verbs that save and restore programs.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Arguments of `homing checkpoint`.
#[derive(Debug, Args)]
pub struct CheckpointArgs {
    /// Kill the program once its checkpoint is safely on the disk
    #[arg(long)]
    pub stop: bool,
    /// Also save its executables, libraries and scripts, so that it can be restored after an upgrade has replaced them
    #[arg(long)]
    pub with_code: bool,
    /// Verify a checkpoint, and list its processes and the files that it needs
    #[arg(long, value_name = "FILE", conflicts_with_all = ["stop", "with_code", "pid", "file"])]
    pub show: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// The program, whose home must be this node, or a `homing restore` command
    #[arg(required_unless_present = "show")]
    pub pid: Option<u32>,
    /// The file to write; only another checkpoint is replaced
    #[arg(required_unless_present = "show")]
    pub file: Option<PathBuf>,
}

/// Arguments of `homing restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Discard what has been added to the program's output files since the checkpoint
    #[arg(long)]
    pub truncate: bool,
    /// Continue without the lost temporary files and directory positions that the program may not need, and although another program may have had its file locks
    #[arg(long)]
    pub ignore_missing: bool,
    /// Continue with this command's groups, although the program had others
    #[arg(long)]
    pub ignore_groups: bool,
    /// Confirm that standard input has the rest of the input that the program was reading from a pipe or socket
    #[arg(long)]
    pub stdin: bool,
    /// The checkpoint
    pub file: PathBuf,
}

/// The task of a checkpoint helper.
#[derive(Debug, Subcommand)]
pub enum HelperTask {
    /// Save a tree for a command
    Save(HelperCaller),
    /// Create the processes of a tree for a command, and wait for them
    Restore(HelperCaller),
    /// Save a job for its parent, which is connected to standard input
    Suspend(HelperUser),
    /// Write the present temporary files of the checkpoint on standard input to standard output, and their writers to standard error
    Update {
        /// How long it may search for files that have been moved, in milliseconds
        #[arg(long)]
        search_ms: u64,
        /// The task
        #[command(flatten)]
        task: SuspendedTask,
    },
    /// Create and keep the temporary files of the checkpoint on standard input, whose update is standard output
    Keep(SuspendedTask),
}

/// The suspended task that a helper works for.
#[derive(Debug, Args)]
pub struct SuspendedTask {
    /// The list in its record of the temporary entries that have existed in this boot
    #[arg(long)]
    pub existed: PathBuf,
    /// Its owner
    #[command(flatten)]
    pub user: HelperUser,
}

/// The owner of the job that a helper works for.
#[derive(Debug, Args)]
pub struct HelperUser {
    /// The job's user
    pub uid: u32,
    /// Its primary group
    pub gid: u32,
    /// Its other groups
    pub groups: Vec<u32>,
}

/// The command that a helper works for.
#[derive(Clone, Copy, Debug, Args)]
pub struct HelperCaller {
    /// The name of the command's socket
    pub token: u64,
    /// The command's PID
    pub pid: u32,
    /// The command's user
    pub uid: u32,
}
