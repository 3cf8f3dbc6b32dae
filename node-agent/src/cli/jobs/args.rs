//! The grammar of the verbs about submitted jobs.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use cluster::queue::{Array, PRIORITY_MAX, RETRIES_MAX, Restart};

use crate::cli::values::{self, Memory};

/// `homing submit`.
#[derive(Clone, Debug, Default, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["command", "batch"]))]
pub struct SubmitArgs {
    /// Call it so; jobs can be named by it as long as they are not over. `_` counts as `-`
    #[arg(long)]
    pub name: Option<String>,
    /// Run many tasks, such as 0-99, 0-99%8 (8 at a time), 0-90:10 or 1,2,3; each finds its index in HOMING_TASK
    #[arg(long, value_name = "A-B[:STEP][%N]")]
    pub array: Option<Array>,
    /// Start before jobs of a smaller priority [default: 50]
    #[arg(long, value_name = "0-100", value_parser = clap::value_parser!(u8).range(0..=i64::from(PRIORITY_MAX)))]
    pub priority: Option<u8>,
    /// Start when these jobs are done; if one fails, this one is cancelled
    #[arg(long, value_name = "JOB", value_delimiter = ',', value_parser = values::job)]
    pub after: Vec<String>,
    /// Start when these jobs are over, whether they fail or not
    #[arg(long, value_name = "JOB", value_delimiter = ',', value_parser = values::job)]
    pub after_any: Vec<String>,
    /// Cores that a task keeps busy, 0 if it mostly waits; it finds them in HOMING_CPUS [default: 1]
    #[arg(long, value_name = "N")]
    pub cpus: Option<u32>,
    /// Memory to reserve for a task, such as 512M or 2G
    #[arg(long, value_name = "SIZE")]
    pub mem: Option<Memory>,
    /// Kill a task whose processes use more memory than this, on all nodes together
    #[arg(long, value_name = "SIZE")]
    pub mem_limit: Option<Memory>,
    /// The node where it starts and has its files, or `any` for one with room [default: this node]
    #[arg(long, value_name = "NODE|any", value_parser = values::node)]
    pub home: Option<String>,
    /// It may be at these nodes only
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = values::known_node)]
    pub node: Vec<String>,
    /// It must not be at these nodes
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = values::known_node)]
    pub not_node: Vec<String>,
    /// End it after this time, such as 30s, 10m, 1h30m or 1:30:00
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    pub time_limit: Option<Duration>,
    /// Run a task that fails again, so many times
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=i64::from(RETRIES_MAX)))]
    pub retries: Option<u32>,
    /// Run a task again whose home or body was lost: `always`, or `never`, since what it did may be done [default: never]
    #[arg(long, value_name = "WHEN")]
    pub restart: Option<Restart>,
    /// Its working directory [default: this one]
    #[arg(long, value_name = "DIR")]
    pub workdir: Option<PathBuf>,
    /// A file as its standard input [default: nothing to read]
    #[arg(long, value_name = "FILE")]
    pub stdin: Option<PathBuf>,
    /// A file for its standard output, %j is the job and %a the index [default: see `homing logs`]
    #[arg(long, value_name = "FILE")]
    pub stdout: Option<PathBuf>,
    /// A file for its standard error
    #[arg(long, value_name = "FILE")]
    pub stderr: Option<PathBuf>,
    /// A variable for it, or one to be taken over; the job's description is kept by the cluster's servers
    #[arg(long, value_name = "KEY[=VALUE]")]
    pub env: Vec<OsString>,
    /// Take over the whole environment, not only what every program needs
    #[arg(long)]
    pub env_all: bool,
    /// Run each line of this file by the shell, as the tasks of one array
    #[arg(long, value_name = "FILE", conflicts_with = "array")]
    pub batch: Option<PathBuf>,
    /// So many lines of the batch at a time
    #[arg(long, value_name = "N", requires = "batch", conflicts_with = "command", value_parser = clap::value_parser!(u32).range(1..))]
    pub at_most: Option<u32>,
    /// The program and its arguments, or a job file that ends in .toml
    #[arg(trailing_var_arg = true, value_name = "CMD|FILE.toml")]
    pub command: Vec<OsString>,
}

/// `homing jobs`.
#[derive(Clone, Debug, Args)]
pub struct JobsArgs {
    /// Only this job, task by task
    #[arg(value_parser = values::job)]
    pub job: Option<String>,
    /// Also those that are over
    #[arg(long)]
    pub all: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print again every second
    #[arg(short, long)]
    pub watch: bool,
}

/// `homing logs`.
#[derive(Clone, Debug, Args)]
pub struct LogsArgs {
    /// The job, or one task of it, such as 71_3
    #[arg(value_parser = values::job)]
    pub job: String,
    /// Go on until it is over
    #[arg(short, long)]
    pub follow: bool,
    /// Show only the last attempt of a job that was run again
    #[arg(long)]
    pub last: bool,
}

/// `homing attach`.
#[derive(Clone, Debug, Args)]
pub struct AttachArgs {
    /// The job, or one task of it, such as 71_3
    #[arg(value_parser = values::job)]
    pub job: String,
}

/// `homing wait`.
#[derive(Clone, Debug, Args)]
pub struct WaitArgs {
    /// The jobs or tasks
    #[arg(required = true, value_parser = values::job)]
    pub jobs: Vec<String>,
}

/// `homing kill`.
#[derive(Clone, Debug, Args)]
pub struct KillArgs {
    /// Which signal, by name or number; `-9` does it, too
    #[arg(short, long, value_name = "SIGNAL", default_value = "TERM", value_parser = signal)]
    pub signal: i32,
    /// The numbers are those of processes of this node, as `homing ps` shows them
    #[arg(long)]
    pub pid: bool,
    /// The jobs or tasks; with --pid processes
    #[arg(required = true, value_name = "JOB|PID", value_parser = values::job, allow_negative_numbers = true)]
    pub jobs: Vec<String>,
}

impl KillArgs {
    /// Takes the signal from where kill(1) has it, if it stands there.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub fn with_leading_signal(mut self) -> Result<KillArgs, String> {
        if let Some(number) = self.jobs.first().and_then(|first| first.strip_prefix('-')) {
            self.signal = signal(number)?;
            self.jobs.remove(0);
        }
        match self.jobs.iter().find(|job| job.starts_with('-')) {
            Some(job) => Err(format!("`{job}` is no job")),
            None if self.jobs.is_empty() => Err("no job is named".into()),
            None => Ok(self),
        }
    }
}

/// A verb about some jobs.
#[derive(Clone, Debug, Args)]
pub struct SomeJobs {
    /// The jobs
    #[arg(required = true, value_parser = values::job)]
    pub jobs: Vec<String>,
}

fn signal(text: &str) -> Result<i32, String> {
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let named = SIGNALS.iter().find(|(known, _)| *known == name).map(|(_, number)| *number);
    let known = |number: &i32| SIGNALS.iter().any(|(_, known)| known == number);
    let number = named.or_else(|| text.parse().ok().filter(known));
    number.ok_or_else(|| format!("`{text}` is no signal such as TERM, KILL, STOP, CONT, USR1 or 15"))
}

const SIGNALS: [(&str, i32); 20] = [
    ("HUP", libc::SIGHUP),
    ("INT", libc::SIGINT),
    ("QUIT", libc::SIGQUIT),
    ("ILL", libc::SIGILL),
    ("TRAP", libc::SIGTRAP),
    ("ABRT", libc::SIGABRT),
    ("BUS", libc::SIGBUS),
    ("FPE", libc::SIGFPE),
    ("KILL", libc::SIGKILL),
    ("USR1", libc::SIGUSR1),
    ("SEGV", libc::SIGSEGV),
    ("USR2", libc::SIGUSR2),
    ("PIPE", libc::SIGPIPE),
    ("ALRM", libc::SIGALRM),
    ("TERM", libc::SIGTERM),
    ("CHLD", libc::SIGCHLD),
    ("CONT", libc::SIGCONT),
    ("STOP", libc::SIGSTOP),
    ("TSTP", libc::SIGTSTP),
    ("WINCH", libc::SIGWINCH),
];

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Kill {
        #[command(flatten)]
        args: KillArgs,
    }

    #[test]
    fn a_signal_stands_where_kill_has_it() {
        let understood = |line: &str| {
            let args = Kill::try_parse_from(line.split(' ')).map_err(|error| error.to_string())?.args;
            args.with_leading_signal().map(|args| (args.signal, args.jobs.join(" ")))
        };
        for (line, signal, jobs) in
            [("kill 131", 15, "131"), ("kill -9 131 render", 9, "131 render"), ("kill -s int 7_3", 2, "7_3")]
        {
            assert_eq!(understood(line), Ok((signal, jobs.to_owned())), "{line}");
        }
        for bad in ["kill -9", "kill -99 131", "kill 131 -9", "kill -x 131"] {
            assert!(understood(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn signals_have_names_and_numbers() {
        for (text, number) in
            [("TERM", 15), ("SIGKILL", 9), ("10", 10), ("CONT", 18), ("kill", 9), ("sigusr1", 10)]
        {
            assert_eq!(signal(text), Ok(number));
        }
        for bad in ["", "0", "-9", "99", "SIGSIGTERM"] {
            assert!(signal(bad).is_err(), "{bad}");
        }
    }
}
