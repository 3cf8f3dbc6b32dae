//! The self-checking test programs: `programs/*.c` and `programs/*.go`, which are compiled on demand, and
//! `src/bin/*.rs`.

mod cache;
mod directories;
mod lines;

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use thiserror::Error;

use crate::lab::{self, LabError};
pub use cache::compile_once;
pub use directories::{address_space, generated, transparency};
pub use lines::LinesProgram;

/// A self-checking program to migrate. Its output and exit status are the same on every run; its source says what it
/// checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuestProgram {
    /// Counts and computes; statically linked; exits with status 7. Arguments: numbers, steps per number.
    Counter,
    /// Five threads that use all kinds of mutexes and condition variables. Argument: rounds.
    Threads,
    /// Tests EINTR, restarted calls, signal masks, alternate stacks and children. Argument: rounds.
    Signals,
    /// Checks that no clock jumps. Argument: seconds.
    Clocks,
    /// Tests fork, vfork, exec and wait. Argument: rounds.
    Forks,
    /// Tests TCP, UDP and Unix sockets, epoll, eventfd and timerfd. Argument: rounds.
    Sockets,
    /// Makes system calls from a signal handler. Argument: records.
    Handlers,
    /// A Go program that uses goroutines, channels, timers, files and subprocesses. Argument: rounds.
    Goroutines,
    /// Verifies every byte of its memory. Arguments: mebibytes, passes.
    Memhash,
    /// Writes numbered records to a file, a pipe and a connection. Arguments: the file, records.
    Ledger,
    /// Tests system calls with timeouts. Arguments: rounds, allowed lateness in milliseconds.
    Timeouts,
    /// Makes megabyte reads and writes that block halfway. Argument: rounds.
    Pieces,
    /// Continuously maps, moves, discards and forks memory. Argument: seconds.
    Churn,
    /// Executes programs from threads, and keeps creating threads. Argument: rounds.
    Execs,
    /// Reads clocks continuously while receiving signals. Argument: millions of readings per clock.
    Readings,
    /// Handles a continuous stream of signals. Argument: number of signals.
    Storm,
    /// Four processes that share memory. Argument: rounds.
    Sharing,
}

impl GuestProgram {
    /// All self-checking programs.
    pub const ALL: [GuestProgram; 17] = [
        GuestProgram::Counter,
        GuestProgram::Threads,
        GuestProgram::Signals,
        GuestProgram::Clocks,
        GuestProgram::Forks,
        GuestProgram::Sockets,
        GuestProgram::Handlers,
        GuestProgram::Goroutines,
        GuestProgram::Memhash,
        GuestProgram::Ledger,
        GuestProgram::Timeouts,
        GuestProgram::Pieces,
        GuestProgram::Churn,
        GuestProgram::Execs,
        GuestProgram::Readings,
        GuestProgram::Storm,
        GuestProgram::Sharing,
    ];

    /// Returns the program's file name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            GuestProgram::Counter => "counter",
            GuestProgram::Threads => "threads",
            GuestProgram::Signals => "signals",
            GuestProgram::Clocks => "clocks",
            GuestProgram::Forks => "forks",
            GuestProgram::Sockets => "sockets",
            GuestProgram::Handlers => "handlers",
            GuestProgram::Goroutines => "goroutines",
            GuestProgram::Memhash => "memhash",
            GuestProgram::Ledger => "ledger",
            GuestProgram::Timeouts => "timeouts",
            GuestProgram::Pieces => "pieces",
            GuestProgram::Churn => "churn",
            GuestProgram::Execs => "execs",
            GuestProgram::Readings => "readings",
            GuestProgram::Storm => "storm",
            GuestProgram::Sharing => "sharing",
        }
    }

    /// Returns the program's exit code when all its checks pass.
    #[must_use]
    pub fn success_code(self) -> i32 {
        match self {
            GuestProgram::Counter => 7,
            _ => 0,
        }
    }

    /// Returns the program's path, compiling it into `directory` unless cargo builds it.
    ///
    /// # Errors
    /// Returns a [`ProgramError`] if the program cannot be compiled or found.
    pub fn build(self, directory: &Path) -> Result<PathBuf, ProgramError> {
        let name = self.name();
        let (program, sources) =
            (directory.join(name), Path::new(env!("CARGO_MANIFEST_DIR")).join("programs").join(name));
        let (compiler, extension) = match self {
            GuestProgram::Memhash | GuestProgram::Ledger => return Ok(lab::programs_dir()?.join(name)),
            GuestProgram::Goroutines => (go(directory), "go"),
            GuestProgram::Counter => (gcc("-static"), "c"),
            _ => (gcc("-pie"), "c"),
        };
        compile_once(compiler, &[sources.with_extension(extension)], &program).map(|()| program)
    }
}

/// Returns an nginx configuration that serves `/tmp` on TCP port 8000, with `http` inserted into its `http` block.
/// nginx then writes only to `/tmp`, so any user can run it.
#[must_use]
pub fn nginx_configuration(http: &str) -> String {
    format!(
        "\
user root;
pid /tmp/nginx.pid;
events {{ worker_connections 100; }}
http {{
    {http}
    client_body_temp_path /tmp/nginx-body;
    proxy_temp_path /tmp/nginx-proxy;
    fastcgi_temp_path /tmp/nginx-fastcgi;
    uwsgi_temp_path /tmp/nginx-uwsgi;
    scgi_temp_path /tmp/nginx-scgi;
    server {{ listen 8000; root /tmp; }}
}}
"
    )
}

/// A program for the benchmarks, which runs until it is killed. Its source says what it measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BenchProgram {
    /// Computes on demand.
    Work,
    /// Reads the clock continuously and dirties memory.
    Ticks,
    /// Makes system calls on demand.
    Calls,
    /// Runs another program with its system calls trapped.
    Traps,
    /// Delays the packets between two nodes.
    Delay,
    /// Keeps the CPUs from halting.
    Awake,
}

impl BenchProgram {
    /// All benchmark programs.
    pub const ALL: [BenchProgram; 6] = [
        BenchProgram::Work,
        BenchProgram::Ticks,
        BenchProgram::Calls,
        BenchProgram::Traps,
        BenchProgram::Delay,
        BenchProgram::Awake,
    ];

    /// Returns the program's file name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            BenchProgram::Work => "work",
            BenchProgram::Ticks => "ticks",
            BenchProgram::Calls => "calls",
            BenchProgram::Traps => "traps",
            BenchProgram::Delay => "delay",
            BenchProgram::Awake => "awake",
        }
    }

    /// Compiles the program into `directory` and returns its path.
    ///
    /// # Errors
    /// Returns a [`ProgramError`] if compilation fails.
    pub fn build(self, directory: &Path) -> Result<PathBuf, ProgramError> {
        compile(self.name(), directory)
    }
}

/// A program that exercises edge cases that ordinary programs avoid. Its source has the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostileProgram {
    /// Makes every system call in every variant. Argument: a file with the expected result of each.
    Sweep,
    /// Tries to detect the node where its body runs. Arguments: that node, the TCP port that reports node names, a
    /// process on that node.
    Probes,
    /// Uses AVX registers continuously.
    Vectors,
    /// Creates the given number of threads, processes, mappings or bytes. Arguments: the kind, the amount.
    Limits,
}

impl HostileProgram {
    /// Compiles the program into `directory` and returns its path.
    ///
    /// # Errors
    /// Returns a [`ProgramError`] if compilation fails.
    pub fn build(self, directory: &Path) -> Result<PathBuf, ProgramError> {
        let name = match self {
            HostileProgram::Sweep => "sweep",
            HostileProgram::Probes => "probes",
            HostileProgram::Vectors => "vectors",
            HostileProgram::Limits => "limits",
        };
        compile(name, directory)
    }
}

/// A worker program. Its source has the usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerProgram {
    /// A pool of workers with a process-shared mutex and condition variables.
    Pool,
    /// Increments one counter under a lock. Arguments: the kind of lock, the number of increments.
    Increments,
    /// Ends a child that holds robust mutexes. Argument: how it ends.
    Owners,
    /// Uses shared memory in one of several ways. Argument: the case.
    Accesses,
    /// A child uses futexes that it shares with its parent. Argument: the case.
    Futexes,
    /// Checks the numbers of the CPUs that it runs on.
    PerCpu,
    /// A short task that checks its own state, and logs where it has run.
    ShortTask,
    /// Holds another process at a chosen system call.
    PauseAt,
}

impl WorkerProgram {
    /// Returns the program's file name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            WorkerProgram::Pool => "pool",
            WorkerProgram::Increments => "increments",
            WorkerProgram::Owners => "owners",
            WorkerProgram::Accesses => "accesses",
            WorkerProgram::Futexes => "futexes",
            WorkerProgram::PerCpu => "per_cpu",
            WorkerProgram::ShortTask => "short_task",
            WorkerProgram::PauseAt => "pause_at",
        }
    }

    /// Compiles the program into `directory` and returns its path.
    ///
    /// # Errors
    /// Returns a [`ProgramError`] if compilation fails.
    pub fn build(self, directory: &Path) -> Result<PathBuf, ProgramError> {
        compile(self.name(), directory)
    }
}

fn compile(name: &'static str, directory: &Path) -> Result<PathBuf, ProgramError> {
    let program = directory.join(name);
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("programs").join(name).with_extension("c");
    compile_once(gcc("-pie"), &[source], &program).map(|()| program)
}

/// An error while building or locating a test program.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ProgramError {
    #[error("cannot run {compiler}; install the packages gcc, libc6-dev and golang-go")]
    Compiler { compiler: String, source: io::Error },
    #[error("compiling {program} failed: {status}")]
    Compile { program: PathBuf, status: ExitStatus },
    #[error("cannot read the sources of {program}, or store it")]
    Files { program: PathBuf, source: io::Error },
    #[error("test program {name} failed: {reason}")]
    Run { name: &'static str, reason: String },
    #[error("cannot find the programs that cargo has built")]
    ProgramsDir(#[from] LabError),
}

fn gcc(linking: &str) -> Command {
    let mut command = Command::new("gcc");
    command.args(["-O2", "-Wall", "-Wextra", "-Werror", "-pthread", linking]);
    command
}

fn go(cache: &Path) -> Command {
    let mut command = Command::new("go");
    command.env("GOCACHE", cache.join("go-cache")).arg("build");
    command
}
