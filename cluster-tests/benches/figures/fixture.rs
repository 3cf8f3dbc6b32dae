//! The benchmark fixture: a three-node cluster, the programs that are measured on it, and their migrations.

use std::cell::Cell;
use std::error::Error;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ChildStdin;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, LabNode, Program, RunningProgram, User};
use cluster_tests::programs::BenchProgram;
use cluster_tests::support::try_to_migrate;
use protocol::api::client::Client;
use protocol::api::{MoveRequest, Request, Response, Target};
use protocol::control::MoveReport;
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// Result type of the benchmarks; any error aborts its section.
pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The benchmark cluster, and whether to run in quick mode.
pub(crate) struct Bench {
    pub(crate) lab: Lab,
    pub(crate) is_quick: bool,
    runtime: Runtime,
}

impl Bench {
    /// Starts a three-node cluster and installs the benchmark programs on its first node.
    pub(crate) fn new(is_quick: bool) -> Result<Bench> {
        Bench::with_binary(&cluster_tests::lab::homing()?, is_quick)
    }

    /// Like [`Bench::new`], but with the given `homing` binary.
    pub(crate) fn with_binary(homing: &Path, is_quick: bool) -> Result<Bench> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let lab = Lab::new(Backend::Namespaces, 3)?;
        lab.nodes().iter().for_each(|node| node.set_homing_binary(homing.to_owned()));
        lab.start_cluster()?;
        let directory = TempDir::new()?;
        for program in BenchProgram::ALL {
            lab.node(1).install(&program.build(directory.path())?, &path(program))?;
        }
        Ok(Bench { lab, is_quick, runtime })
    }

    /// Returns `quick` in quick mode, otherwise `full`.
    pub(crate) fn pick<T>(&self, quick: T, full: T) -> T {
        if self.is_quick { quick } else { full }
    }

    /// Starts a benchmark program natively on the home node and waits until it is ready.
    pub(crate) fn start(&self, program: BenchProgram, args: &[&str]) -> Result<MeasuredProgram> {
        self.run(&Program::new(path(program)).args(args))
    }

    /// Like [`Bench::start`], but under `homing run`.
    pub(crate) fn start_managed(&self, program: BenchProgram, args: &[&str]) -> Result<MeasuredProgram> {
        let homing = cluster_tests::lab::homing()?;
        self.run(&Program::new(homing).args(&["run", "--", &path(program)]).args(args))
    }

    /// Starts any program as root on the home node and waits until it prints `ready`.
    pub(crate) fn run(&self, program: &Program) -> Result<MeasuredProgram> {
        self.run_as(User::Root, program)
    }

    pub(crate) fn run_as(&self, user: User, program: &Program) -> Result<MeasuredProgram> {
        let mut running = self.lab.node(1).exec(&program.clone().user(user))?;
        let mut measured = MeasuredProgram { stdin: running.stdin(), running, lines: 0 };
        match measured.next_line()?.as_str() {
            "ready" => Ok(measured),
            other => Err(format!("expected `ready` from the program, got: {other}").into()),
        }
    }

    /// Migrates a program through the command line, which works with every version of homing.
    pub(crate) fn migrate_via_cli(&self, measured: &MeasuredProgram, to: &str) -> Result<()> {
        Ok(try_to_migrate(&self.lab, measured.running.pid(), to)?)
    }

    /// Migrates a program to `n2`, `n3` or home through the agent's API, and returns the report.
    pub(crate) fn migrate(&self, measured: &MeasuredProgram, to: &str) -> Result<MoveReport> {
        self.migrate_pid(measured.pid(), to)
    }

    /// Like [`Bench::migrate`], for any process of the home node.
    pub(crate) fn migrate_pid(&self, pid: u32, to: &str) -> Result<MoveReport> {
        let socket = host_path(self.lab.node(1), AGENT_SOCKET);
        let request = MoveRequest { pid, to: Target::parse(to), dry_run: false, wait: true };
        self.runtime.block_on(async {
            let mut client = Client::connect(&socket).await?;
            match client.request(&Request::Move(request), |_, _| {}).await? {
                Response::Moved { report, .. } => Ok(report),
                other => Err(format!("unexpected response from the agent: {other:?}").into()),
            }
        })
    }
}

/// A running program that prints one line per measurement.
pub(crate) struct MeasuredProgram {
    running: RunningProgram,
    stdin: Option<ChildStdin>,
    lines: usize,
}

impl MeasuredProgram {
    /// Returns the program's PID on its home node.
    pub(crate) fn pid(&self) -> u32 {
        self.running.pid()
    }

    /// Sends the program a line of input and parses its reply as numbers.
    pub(crate) fn query(&mut self, line: &str) -> Result<Vec<f64>> {
        let stdin = self.stdin.as_mut().ok_or("the program's stdin is closed")?;
        writeln!(stdin, "{line}")?;
        let reply = self.next_line()?;
        let number =
            |word: &str| word.parse().or_else(|_| u64::from_str_radix(word, 16).map(|bits| bits as f64));
        Ok(reply.split_whitespace().map(number).collect::<std::result::Result<_, _>>()?)
    }

    /// Waits for the program's next line of output.
    fn next_line(&mut self) -> Result<String> {
        let wanted = self.lines;
        self.running.wait_for_output(WAIT_TIMEOUT, |output| nth_line(output, wanted).is_some())?;
        self.lines += 1;
        let output = self.output();
        Ok(nth_line(output.as_bytes(), wanted)
            .ok_or("the awaited line is missing from the program's output")?)
    }

    /// Migrates the program and returns the report, with the gaps that it observed during and shortly after the
    /// migration.
    pub(crate) fn migrate_with_gaps(&self, bench: &Bench, to: &str) -> Result<(MoveReport, Gaps)> {
        let before = self.output().len();
        let report = bench.migrate(self, to)?;
        // The program may print the gap some time after it has resumed.
        let expected_ms = report.pause_us as f64 / 2e3;
        let gap_reported = |output: &[u8]| Gaps::parse(&output[before..]).longest_ms >= expected_ms;
        // The pause that homing reports starts at the stop request, so the program's own gap may be much shorter. In
        // that case this wait times out, and the gaps printed so far are used.
        let _ = self
            .running
            .wait_for_output(GAP_REPORT_TIMEOUT, |output| expected_ms < GAP_MIN_MS || gap_reported(output));
        std::thread::sleep(SETTLE_TIME);
        Ok((report, Gaps::parse(&self.output().as_bytes()[before..])))
    }

    /// Returns the gaps that the program observes during `work` and shortly afterwards.
    pub(crate) fn gaps_while(&self, work: impl FnOnce() -> Result<()>) -> Result<Gaps> {
        let before = self.output().len();
        work()?;
        std::thread::sleep(SETTLE_TIME);
        Ok(Gaps::parse(&self.output().as_bytes()[before..]))
    }

    /// Returns the gaps that the program observes without any interference, as a baseline.
    pub(crate) fn undisturbed(&self) -> Gaps {
        let before = self.output().len();
        std::thread::sleep(SETTLE_TIME);
        Gaps::parse(&self.output().as_bytes()[before..])
    }

    fn output(&self) -> String {
        let copy = Cell::new(String::new());
        // The condition is evaluated immediately and only copies the output; the result is irrelevant.
        let _ = self.running.wait_for_output(Duration::ZERO, |output| {
            copy.set(String::from_utf8_lossy(output).into_owned());
            true
        });
        copy.into_inner()
    }
}

/// Summary of the intervals in which a program did not run.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Gaps {
    pub(crate) longest_ms: f64,
    pub(crate) lost_ms: f64,
}

impl Gaps {
    /// Parses the `gap` lines that a program prints for gaps of at least a millisecond, and returns their maximum and
    /// sum.
    pub(crate) fn parse(output: &[u8]) -> Gaps {
        let output = String::from_utf8_lossy(output);
        let gaps = output.lines().filter_map(|line| line.strip_prefix("gap ")?.parse::<f64>().ok());
        gaps.fold(Gaps::default(), |gaps, us| Gaps {
            longest_ms: gaps.longest_ms.max(us / 1000.0),
            lost_ms: gaps.lost_ms + us / 1000.0,
        })
    }
}

/// Touches and frees memory in advance, because pages that the hypervisor has reclaimed are seven times as slow to
/// touch.
pub(crate) fn prefault_memory(mebibytes: usize) -> Duration {
    let started = Instant::now();
    let mut memory = vec![0u8; mebibytes << 20];
    memory.iter_mut().step_by(4096).for_each(|byte| *byte = 1);
    std::hint::black_box(&memory);
    started.elapsed()
}

fn nth_line(output: &[u8], number: usize) -> Option<String> {
    // Ignore a trailing incomplete line.
    let last_newline = output.iter().rposition(|byte| *byte == b'\n')?;
    output[..last_newline]
        .split(|byte| *byte == b'\n')
        .nth(number)
        .map(|line| String::from_utf8_lossy(line).into_owned())
}

/// Returns the path under which this process sees a node's file.
pub(crate) fn host_path(node: &LabNode, path: &str) -> PathBuf {
    PathBuf::from(format!("/proc/{}/root{path}", node.init_pid()))
}

/// Returns the path of a benchmark program on the home node.
pub(crate) fn path(program: BenchProgram) -> String {
    Path::new("/tmp").join(program.name()).to_string_lossy().into_owned()
}

pub(crate) const AGENT_SOCKET: &str = "/run/homing/agent.sock";
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Shortest gap that all programs report: Java reports from 3 ms, the others from 1 ms.
const GAP_MIN_MS: f64 = 3.0;

/// How long to wait for the program to report a gap of at least half the pause.
const GAP_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after a migration that is still measured, because pages may be missing and the wardens are cleaning up.
const SETTLE_TIME: Duration = Duration::from_millis(300);
