//! Arguments of the verbs that start, list and migrate programs.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use ipc_home::confinement::Profile;
use migration::cpu::MicroarchLevel;

use crate::process_name::ProcessName;
use crate::values;

/// Arguments of `homing run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Tell make, Python, R, MPI and others to start this many processes; `all` is the number that `homing nproc`
    /// prints. Every make below the program becomes parallel, even `make clean all`. Your own settings take precedence
    #[arg(long, value_name = "N|all", value_parser = parse_core_count)]
    pub cores: Option<CoreCount>,
    /// With --cores, leave MAKEFLAGS as it is
    #[arg(long, requires = "cores")]
    pub no_makeflags: bool,
    /// When the program ends, print the nodes used, the CPU time away, the estimated gain and the main obstacle. As
    /// under time(1), the program gets a PID of its own
    #[arg(long)]
    pub report: bool,
    /// Limit what the program can do on this machine while it runs elsewhere, even if root on that node is hostile.
    /// `compute` allows only descriptors that are already open; `files` also allows files below the starting directory,
    /// and reading /usr, /etc and /opt. Both forbid new connections, signals to other processes and executing other
    /// programs. A confined program cannot migrate back home
    #[arg(long, value_name = "PROFILE")]
    pub confine: Option<Profile>,
    /// Hide CPU features above this level, x86-64-v2 or x86-64-v3, so that the program can migrate to older machines.
    /// This covers the C library and code that relies on it, but not static programs. Code that queries CPUID itself
    /// (OpenSSL, numpy, Go, Java) needs its own setting, or it may die of SIGILL there
    #[arg(long, value_name = "LEVEL", value_parser = values::parse_cpu_level)]
    pub cpu_baseline: Option<MicroarchLevel>,
    /// Forward every file system call home while the program runs elsewhere, instead of answering it there where possible
    #[arg(long)]
    pub no_file_cache: bool,
    /// Keep no recovery points at home, so that a process exits with status 75 if the node where it runs is lost
    #[arg(long)]
    pub no_recovery: bool,
    /// Manage this one process only, not the processes that it starts
    #[arg(long)]
    pub alone: bool,
    /// End all processes of the run with status 75 as soon as one of them is lost [default: the agent's setting]
    #[arg(long, overrides_with = "no_fail_fast")]
    pub fail_fast: bool,
    /// Let the rest of the run continue when a process is lost, even if the agent has --fail-fast
    #[arg(long)]
    pub no_fail_fast: bool,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    pub command: Vec<OsString>,
}

/// The value of `homing run --cores`.
#[derive(Clone, Copy, Debug)]
pub enum CoreCount {
    /// All cores that the run could use at its start.
    All,
    /// This number, which is not 0.
    Exactly(u16),
}

fn parse_core_count(text: &str) -> Result<CoreCount, &'static str> {
    match text.parse() {
        Ok(count @ 1..) => Ok(CoreCount::Exactly(count)),
        _ if text == "all" => Ok(CoreCount::All),
        _ => Err("expected a number from 1 to 65535, or `all`"),
    }
}

/// Arguments of `homing ps`.
#[derive(Debug, Args)]
pub struct PsArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Also list processes that homing has never started or migrated
    #[arg(long)]
    pub all: bool,
    /// Refresh the list every second
    #[arg(short, long)]
    pub watch: bool,
}

/// Arguments of `homing move`.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// The process, as `homing ps` names it, or with -j the number or name of a job
    #[arg(value_name = "[HOME/]PID|JOB")]
    pub what: String,
    /// Name of the destination node, or `home`
    #[arg(value_name = "NODE|home", value_parser = values::parse_node)]
    pub to: String,
    /// Leave home without the processes that share its memory; that memory stays at home
    #[arg(long)]
    pub alone: bool,
    /// Only show what would be done
    #[arg(long)]
    pub dry_run: bool,
    /// Do not wait for the migration to complete
    #[arg(long, conflicts_with = "dry_run")]
    pub no_wait: bool,
    /// Migrate all processes of a submitted job
    #[arg(short, long)]
    pub job: bool,
    /// Print JSON, one object per line for each process
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `homing testload`.
#[derive(Clone, Debug, Args)]
pub struct TestloadArgs {
    /// Do the amount of work that takes this much CPU time on this machine, such as 30s, then exit
    #[arg(long, value_name = "TIME", value_parser = values::parse_duration)]
    pub cpu: Option<Duration>,
    /// Exit after this time, even if the work is not finished
    #[arg(long = "for", value_name = "TIME", value_parser = values::parse_duration)]
    pub limit: Option<Duration>,
    /// Allocate this much memory and read it repeatedly
    #[arg(long, value_name = "SIZE", value_parser = values::parse_byte_size, default_value = "0")]
    pub mem: u64,
    /// Modify this much of the memory each second
    #[arg(long, value_name = "SIZE", value_parser = values::parse_byte_size, default_value = "0", requires = "mem")]
    pub dirty: u64,
    /// Read this much from a file each second
    #[arg(long, value_name = "SIZE", value_parser = values::parse_byte_size, default_value = "0")]
    pub read: u64,
    /// Write this much to a file each second
    #[arg(long, value_name = "SIZE", value_parser = values::parse_byte_size, default_value = "0")]
    pub write: u64,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `homing pin` and `homing unpin`.
#[derive(Debug, Args)]
pub struct PinArgs {
    /// Any process of the run or job, as `homing ps` names it
    #[arg(value_name = "[HOME/]PID")]
    pub process: ProcessName,
}

/// Arguments of `homing why`.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// The process, as `homing ps` names it
    #[arg(value_name = "[HOME/]PID")]
    pub process: ProcessName,
    /// Check only this node
    #[arg(value_parser = values::parse_node)]
    pub node: Option<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}
