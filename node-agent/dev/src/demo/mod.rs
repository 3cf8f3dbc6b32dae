//! `homing dev --demo`: a shell script starts workers, and the load balancer spreads them over the nodes.
//!
//! The demo migrates nothing itself. `script` starts the workers and serves their pipe and TCP connections,
//! `assignments` computes their expected output, `power_cut` kills one of their nodes, and this module reports where they run.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use protocol::api::{Request, Response};
use protocol::view::EventKind;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep};

use super::agents::query_agent;
use super::daemon_client::PowerCutRequest;
use super::paths::{DevPaths, FIRST_NODE};
use assignments::WorkAssignments;
use power_cut::PowerCut;
use script::{Script, ScriptError};

mod assignments;
mod power_cut;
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
    /// The node whose power was cut, unless the demo ended before that.
    pub lost_node: Option<String>,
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
    power_switch: mpsc::Sender<PowerCutRequest>,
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
    let (power_cut, has_spread, mut spread_count) = (PowerCut::default(), Notify::new(), 0);
    let on_status = |used_nodes| {
        spread_count += u32::from(used_nodes >= usize::from(nodes.min(SPREAD_NODES)));
        if spread_count == STATUSES_BEFORE_POWER_CUT {
            has_spread.notify_one();
        }
    };
    let cut_power = async {
        has_spread.notified().await;
        let wardens = paths.node_dirs(FIRST_NODE).wardens_dir();
        power_cut.run((&wardens, workers), power_switch, stop.clone(), &report).await;
    };
    let progress = report_progress(&paths.first_agent_socket, &assignments, &moves, on_status, &report);
    tokio::select! {
        served = script.serve(&assignments, &power_cut, &stop) => served.map_err(failed)?,
        _ = async { tokio::join!(progress, cut_power) } => {}
    }
    Ok(assignments.take().into_summary(moves.get(), power_cut.lost_node()))
}

/// Returns the number of workers to start. The nodes divide this machine's cores, so `n1` is overloaded only by more
/// workers than its share.
fn worker_count(nodes: u8) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    cores.max(2 * usize::from(nodes))
}

/// Prints the demo's progress through `report`: the agent's events and the node of each worker. `on_status` gets the
/// number of nodes in use. It never returns, even if the agent does not reply.
async fn report_progress(
    socket: &Path,
    assignments: &RefCell<WorkAssignments>,
    moves: &Cell<u32>,
    mut on_status: impl FnMut(usize),
    report: impl Fn(&str),
) {
    let (mut after, mut last_status) = (0, Instant::now());
    loop {
        sleep(EVENT_POLL_INTERVAL).await;
        if let Some(Response::Events { events, next }) = query_agent(socket, Request::Events { after }).await
        {
            after = next;
            for event in events.into_iter().filter(|event| event.process.is_some()) {
                moves.set(moves.get() + u32::from(matches!(event.kind, EventKind::Migrated { .. })));
                report(&transport::escape::line(&event.text));
            }
        }
        if last_status.elapsed() >= PROGRESS_INTERVAL
            && let Some(Response::View(view)) = query_agent(socket, Request::View { all: false }).await
        {
            last_status = Instant::now();
            let assignments = assignments.borrow();
            let workers = view.processes.iter().filter(|process| assignments.has_worker(process.pid));
            let counts = workers.map(|worker| &worker.at).sorted().dedup_with_count().collect_vec();
            on_status(counts.len());
            let nodes = counts.iter().map(|(count, node)| format!("{count} at {node}")).join(", ");
            let nodes = if nodes.is_empty() { "starting" } else { &nodes };
            report(&format!("workers: {nodes}; {} results checked", assignments.result_count()));
        }
    }
}

/// How long the demo runs without `--for`.
pub const DEFAULT_DEMO_DURATION: Duration = Duration::from_secs(30);

/// The power is cut when this many status lines have shown workers at that many nodes, or at all.
const STATUSES_BEFORE_POWER_CUT: u32 = 2;
const SPREAD_NODES: u8 = 3;

const EVENT_POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
