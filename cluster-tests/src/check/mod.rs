//! Checks that a program that is migrated while it runs behaves as it does natively.
//!
//! [`check`] runs the program twice from its home, once natively and once migrated along a route, and compares the
//! runs.

mod difference;
mod load;
mod migrations;
mod record;

use std::time::{Duration, Instant};

use thiserror::Error;

use crate::lab::{Lab, LabError, LabNode, Program, ProgramOutput, RunningProgram, Work};
use crate::support::{WAIT_TIMEOUT, poll};
pub use difference::Difference;
use load::RunningLoad;
pub use load::{Client, ClientSession, ClientStats, Load};
pub use migrations::{Destination, MigrationLog};
pub use record::{CallLog, Deviation};

/// A program with its inputs and its migration route.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The program to run on `n1`.
    pub program: Program,
    /// The program's standard input.
    pub input: Vec<u8>,
    /// Time over which the input is fed to the program.
    pub input_time: Duration,
    /// Files to write on `n1` before each run, as path and content.
    pub files: Vec<(String, Vec<u8>)>,
    /// Files that the program writes on `n1`, which are compared like its output.
    pub output_files: Vec<String>,
    /// Name of the child process to migrate; `None` migrates the program itself.
    pub migrated_child: Option<String>,
    /// Clients that send requests to the program from outside the cluster.
    pub load: Option<Load>,
    /// The migration targets in order; repeated `rounds` times.
    pub route: Vec<Destination>,
    /// Number of times to follow the route, unless the program exits first.
    pub rounds: usize,
    /// Time that the program spends on each guest.
    pub dwell: Duration,
    /// Time that the program spends at home before each migration.
    pub dwell_home: Duration,
    /// Whether the program computes continuously, which determines how a stay on a guest is verified.
    pub work: Work,
    /// Whether the program may come home by itself, which ends its route.
    pub may_come_home: bool,
    /// Time after which a run counts as failed.
    pub timeout: Duration,
}

impl Scenario {
    /// Creates a scenario without input, files or migrations.
    #[must_use]
    pub fn new(program: Program) -> Scenario {
        Scenario {
            program,
            input: Vec::new(),
            input_time: Duration::ZERO,
            files: Vec::new(),
            output_files: Vec::new(),
            migrated_child: None,
            load: None,
            route: Vec::new(),
            rounds: 0,
            dwell: DEFAULT_DWELL,
            dwell_home: DEFAULT_DWELL,
            work: Work::Computes,
            may_come_home: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Sets the route and the number of times to follow it.
    #[must_use]
    pub fn with_route(mut self, route: &[Destination], rounds: usize) -> Scenario {
        self.route = route.to_vec();
        self.rounds = rounds;
        self
    }
}

/// Requirements on a scenario besides matching the output of the native run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Expectations {
    /// Exit code of the program in both runs.
    pub code: i32,
    /// Minimum duration of the native run.
    pub native_time_min: Duration,
    /// Minimum number of migrations completed before the program exits.
    pub moves_min: usize,
    /// Minimum fraction of the sampled CPU time that is spent away, from 0 to 1.
    pub away_share_min: f64,
}

/// Runs `scenario` natively and with migrations, and compares the runs with each other and with `expect`.
///
/// # Errors
/// Returns a [`CheckError`] for the first check that fails.
pub fn check(lab: &Lab, scenario: &Scenario, expect: Expectations) -> Result<MigrationLog, CheckError> {
    let home = lab.node(1);
    let started = Instant::now();
    let (native, _) = run(lab, scenario, false)?;
    let native_time = started.elapsed();
    check_exit_code("native", &native, expect.code)?;
    if native_time < expect.native_time_min {
        return Err(CheckError::TooShort { time: native_time, expected: expect.native_time_min });
    }
    let native_results = read_output_files(home, scenario)?;
    let (moved, mut migrations) = run(lab, scenario, true)?;
    migrations.native_time = native_time;
    if let Some(difference) = Difference::between(&native.output, &moved.output) {
        return Err(CheckError::Output { code: moved.code, difference, errors: stderr_text(&moved) });
    }
    check_exit_code("moved", &moved, expect.code)?;
    for (path, (native, moved)) in
        scenario.output_files.iter().zip(native_results.iter().zip(read_output_files(home, scenario)?))
    {
        if let Some(difference) = Difference::between(native, &moved) {
            return Err(CheckError::Result { path: path.clone(), difference });
        }
    }
    if migrations.moves < expect.moves_min {
        return Err(CheckError::TooFewMoves { moves: migrations.moves, expected: expect.moves_min });
    }
    if migrations.away_share() < expect.away_share_min {
        return Err(CheckError::TooMuchAtHome {
            share: migrations.away_share(),
            expected: expect.away_share_min,
        });
    }
    Ok(migrations)
}

/// How a scenario failed.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum CheckError {
    #[error("lab operation failed")]
    Lab(#[from] LabError),
    #[error(
        "the {run} run exited with {code}, expected {expected}; stderr: {errors}; last line of output: {last}"
    )]
    Code { run: &'static str, code: i32, expected: i32, errors: String, last: String },
    #[error(
        "the output of the migrated run (exit code {code}) differs from the native run: {difference}; stderr: {errors}"
    )]
    Output { code: i32, difference: Difference, errors: String },
    #[error("{path} differs between the migrated run and the native run: {difference}")]
    Result { path: String, difference: Difference },
    #[error("move {number} to {to} failed with exit code {code}: {reason}")]
    Move { number: usize, to: String, code: i32, reason: String },
    #[error("client check failed: {0}")]
    Load(String),
    #[error("the native run took only {time:?}, expected at least {expected:?}")]
    TooShort { time: Duration, expected: Duration },
    #[error("only {moves} moves were completed before the program exited, expected at least {expected}")]
    TooFewMoves { moves: usize, expected: usize },
    #[error("only {share:.2} of the CPU time was spent away, expected at least {expected:.2}")]
    TooMuchAtHome { share: f64, expected: f64 },
}

/// Runs the program until it exits, migrating it along its route if `moved` is set.
fn run(lab: &Lab, scenario: &Scenario, moved: bool) -> Result<(ProgramOutput, MigrationLog), CheckError> {
    let home = lab.node(1);
    let running = start(home, scenario)?;
    let start_load = |load| {
        RunningLoad::start(load, home.address(), scenario.timeout).map(|running_load| (load, running_load))
    };
    let load = scenario.load.as_ref().map(start_load).transpose()?;
    let mut migrations = MigrationLog::new(match &scenario.migrated_child {
        Some(name) if moved => running.child(name, scenario.timeout)?,
        _ => running.main_process(),
    });
    let clients = load.as_ref().map(|(_, clients)| clients);
    let route_result = if moved { migrations.follow_route(lab, scenario, clients) } else { Ok(()) };
    let route_result = route_result.or_else(|error| {
        if scenario.may_come_home && has_come_home(home, running.pid()) { Ok(()) } else { Err(error) }
    });
    let served = match load {
        Some((load, start_load)) => {
            migrations.sample_while(|| !start_load.is_done());
            Some((load, start_load.finish(load, home, &running)?))
        }
        None => None,
    };
    route_result?;
    // Keep sampling until the program exits, so that its remaining CPU time counts for the node where it runs.
    let deadline = Instant::now() + scenario.timeout;
    migrations.sample_while(|| Instant::now() < deadline);
    migrations.finish_stay();
    let finished = running.finish(scenario.timeout)?;
    if let Some((load, served)) = served {
        (load.final_check)(home, &served).map_err(CheckError::Load)?;
        migrations.client_stats = served;
    }
    Ok((finished, migrations))
}

fn has_come_home(home: &LabNode, pid: u32) -> bool {
    let is_return = |line: &str| line.contains(&format!(" {pid} ")) && line.contains(": came home by itself");
    poll(WAIT_TIMEOUT, || home.homing(&["events"]).ok()?.text().lines().any(is_return).then_some(()))
        .is_some()
}

fn start(home: &LabNode, scenario: &Scenario) -> Result<RunningProgram, LabError> {
    for (path, content) in &scenario.files {
        home.write_file(path, content)?;
    }
    let mut running = home.exec(&scenario.program)?;
    running.feed(scenario.input.clone(), scenario.input_time);
    Ok(running)
}

fn check_exit_code(run: &'static str, finished: &ProgramOutput, expected: i32) -> Result<(), CheckError> {
    if finished.code == expected {
        return Ok(());
    }
    let errors = stderr_text(finished);
    let last = finished.text().lines().last().unwrap_or_default().to_owned();
    Err(CheckError::Code { run, code: finished.code, expected, errors, last })
}

fn stderr_text(finished: &ProgramOutput) -> String {
    String::from_utf8_lossy(&finished.stderr).trim().to_owned()
}

fn read_output_files(home: &LabNode, scenario: &Scenario) -> Result<Vec<Vec<u8>>, LabError> {
    scenario.output_files.iter().map(|path| home.read_file(path)).collect()
}

const DEFAULT_DWELL: Duration = Duration::from_millis(200);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
