//! Slurm's commands, as clients of the agent. They follow Slurm 22.05.
//!
//! A command implements an option, accepts it because it cannot change a result, or refuses it by name. `interface/table.rs` says which.

#![forbid(unsafe_code)]

mod accounts;
pub mod batch;
mod columns;
#[cfg(test)]
mod fuzz;
mod interface;
mod output;
mod sacct;
mod sbatch;
mod scancel;
mod scontrol;
mod selection;
mod sinfo;
mod squeue;
mod srun;
mod task_text;

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use job_options::slurm::{clock, getopt, values};
use machine::exit::{ExitCode, Failure};
use nix::sys::signal::{SigSet, Signal};
use output::print;
use protocol::api::job_client::JobClient;
use transport::escape;

pub use scontrol::parse_changes;
pub use srun::options::{Step, StepError};

/// The names of the commands.
pub const COMMANDS: [&str; 9] =
    ["sacct", "sacctmgr", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "srun", "sshare"];

/// Runs one of the [`COMMANDS`] with the agent at `socket` and its ports below `ports_root`, and returns its exit status.
pub async fn run(command: &str, args: Vec<OsString>, socket: &Path, ports_root: &Path) -> u8 {
    let interface = interface::ALL.into_iter().find(|interface| interface.command == command);
    let result = match (command, args.first().and_then(|first| first.to_str())) {
        (_, Some("-V" | "--version")) => print(&format!("slurm {INTERFACE_VERSION}\n")).map(|()| 0),
        (_, Some(first)) if let Some(interface) = interface.filter(|it| it.asks_for_help(first)) => {
            print(&interface.help()).map(|()| 0)
        }
        ("sbatch", _) => sbatch::run(args, socket).await,
        ("srun", _) => srun::run(args, socket, ports_root).await,
        ("sacctmgr", _) => accounts::run_sacctmgr(&args).map(|()| 0),
        ("sshare", _) => accounts::run_sshare(args).map(|()| 0),
        ("squeue", _) => squeue::run(args, socket).await.map(|()| 0),
        ("sacct", _) => sacct::run(args, socket).await.map(|()| 0),
        ("sinfo", _) => sinfo::run(args, socket).await.map(|()| 0),
        ("scancel", _) => scancel::run(args, socket).await,
        ("scontrol", _) => scontrol::run(args, socket).await.map(|()| 0),
        _ => Err(refusal(format!("there is no such command; homing has {}", COMMANDS.join(", ")))),
    };
    result.unwrap_or_else(|failure| {
        report(command, &failure);
        if !matches!(command, "sbatch" | "srun") {
            return 1;
        }
        let chosen = std::env::var("SLURM_EXIT_ERROR")
            .ok()
            .and_then(|text| text.parse().ok())
            .filter(|code| *code > 0);
        if failure.code == ExitCode::Usage { BAD_OPTION_STATUS } else { chosen.unwrap_or(1) }
    })
}

/// Connects to the agent. On a machine where one has run since the boot, it waits while that may be restarting.
async fn connect(socket: &Path) -> Result<JobClient, Failure> {
    let (began, has_run) = (Instant::now(), || socket.with_file_name("wardens").exists());
    while !socket.exists() && has_run() && began.elapsed() < MISSING_SOCKET_TIMEOUT {
        // The command has nothing else to do.
        std::thread::sleep(Duration::from_millis(50));
    }
    JobClient::connect(socket).await
}

/// Prints a line to standard error, after the command's name.
fn print_message(command: &str, text: &str) {
    // There is no way to report a failure to write to standard error.
    let _ = writeln!(std::io::stderr(), "{}", escape::line(&format!("{command}: {text}")));
}

fn report(command: &str, failure: &Failure) {
    let reasons = failure.why.iter().fold(failure.what.clone(), |text, why| format!("{text}: {why}"));
    let advice = failure.next.as_ref().map(|next| format!("; {next}")).unwrap_or_default();
    print_message(command, &format!("error: {reasons}{advice}"));
}

/// Blocks SIGTERM inside a job, which this command may be about to terminate. Its caller needs its exit status.
fn outlast_own_job() {
    if std::env::var_os("HOMING_JOB").is_some() {
        // This fails only for an invalid argument.
        let _ = SigSet::from(Signal::SIGTERM).thread_block();
    }
}

/// Returns a failure that is only a message.
fn refusal(message: impl Into<String>) -> Failure {
    Failure::with_texts(ExitCode::Refused, message, Vec::new())
}

/// The release of Slurm whose interface the commands have.
const INTERFACE_VERSION: &str = "22.05.8";

const BAD_OPTION_STATUS: u8 = 255;

/// Slurm's clients wait for 10 s, but a package upgrade takes longer.
const MISSING_SOCKET_TIMEOUT: Duration = Duration::from_secs(30);
