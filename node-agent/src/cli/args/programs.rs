//! The grammar of the verbs that start, list and move programs.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use ipc_home::confinement::Profile;
use migration::cpu::Level;

use crate::cli::values;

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
    /// Manage this one process only, not the processes that it starts
    #[arg(long)]
    pub alone: bool,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    pub command: Vec<OsString>,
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
    /// Move all processes of a submitted job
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
    /// Any process of the run or job, by its PID at home
    pub pid: u32,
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
