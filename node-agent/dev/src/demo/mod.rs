//! `homing dev --demo`: a shell script starts workers, and the load balancer spreads them over the nodes.
//!
//! The demo migrates nothing itself. `script` starts the workers and serves their pipe and TCP connections,
//! `assignments` computes their expected output, and this module reports where they run.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use protocol::api::{Request, Response};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::agents::query_agent;
use super::paths::DevPaths;
use assignments::WorkAssignments;
use script::{Script, ScriptError};

mod assignments;
mod script;

/// The outcome of a demo in which all output was correct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The last line that each worker wrote, with its totals.
    pub output: Vec<String>,
    /// Number of primes that the workers found.
    pub primes: usize,
    /// The workers searched all numbers below this one for primes.
    pub searched_below: u64,
    /// Number of ranges searched for primes. The result of each arrived both on standard output and over TCP.
    pub results: u64,
    /// Number of completed migrations.
    pub moves: u32,
}

/// Runs the demo until `stop` becomes true and each worker has finished its current range of numbers. Lines about
/// its progress are passed to `report`.
///
/// # Errors
/// When the script cannot be started, or a worker fails or writes anything wrong.
pub async fn run(
    homing: &Path,
    paths: &DevPaths,
    nodes: u8,
    stop: watch::Receiver<bool>,
    report: impl Fn(&str),
) -> Result<Summary, Failure> {
    let failed = |error: ScriptError| {
        Failure::from_error(ExitCode::Failed, "the demo failed", &error)
            .with_advice("to see its progress line by line: homing dev --demo | cat")
    };
    let workers = worker_count(nodes);
    let script = Script::start(homing, paths, workers).await.map_err(ScriptError::Start).map_err(failed)?;
    report(&format!(
        "a shell script starts {workers} workers at n1; each has a TCP connection and writes to a pipe"
    ));
    let (assignments, moves) = (RefCell::new(WorkAssignments::default()), Cell::new(0));
    tokio::select! {
        served = script.serve(&assignments, &stop) => served.map_err(failed)?,
        () = report_progress(&paths.first_agent_socket, &assignments, &moves, report) => {}
    }
    Ok(assignments.into_inner().into_summary(moves.get()))
}

/// Returns the number of workers to start. The nodes divide this machine's cores, so `n1` is overloaded only by more
/// workers than its share.
fn worker_count(nodes: u8) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    cores.max(2 * usize::from(nodes))
}

/// Prints the demo's progress through `report`: the agent's events and the node of each worker. It never returns, even
/// if the agent does not reply.
async fn report_progress(
    socket: &Path,
    assignments: &RefCell<WorkAssignments>,
    moves: &Cell<u32>,
    report: impl Fn(&str),
) {
    let (mut after, mut last_status) = (0, Instant::now());
    loop {
        sleep(EVENT_POLL_INTERVAL).await;
        if let Some(Response::Events { events, next }) = query_agent(socket, Request::Events { after }).await
        {
            after = next;
            for event in events.into_iter().filter(|event| event.process.is_some()) {
                moves.set(moves.get() + u32::from(event.text.contains(": moved ")));
                report(&transport::escape::line(&event.text));
            }
        }
        if last_status.elapsed() >= PROGRESS_INTERVAL
            && let Some(Response::View(view)) = query_agent(socket, Request::View { all: false }).await
        {
            last_status = Instant::now();
            let assignments = assignments.borrow();
            let workers = view.processes.iter().filter(|process| assignments.has_worker(process.pid));
            let counts = workers.map(|worker| &worker.at).sorted().dedup_with_count();
            let nodes = counts.map(|(count, node)| format!("{count} at {node}")).join(", ");
            let nodes = if nodes.is_empty() { "starting" } else { &nodes };
            report(&format!("workers: {nodes}; {} results checked", assignments.result_count()));
        }
    }
}

/// How long the demo runs without `--for`.
pub const DEFAULT_DEMO_DURATION: Duration = Duration::from_secs(20);

const EVENT_POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
