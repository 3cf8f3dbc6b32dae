//! `homing move -j`: migrates every process of a job's tasks.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use machine::exit::{ExitCode, Failure};
use machine::reason::ReasonCode;
use protocol::api::client::Client;
use protocol::api::{MoveRequest, Request, Target};
use protocol::view::{Process, ProcessState, View};
use tokio::time::sleep;

use super::args::{CommonArgs, MoveArgs};
use super::output::warn;
use super::process_name::ProcessName;
use super::remote::connect_to_home;
use super::{connect, jobs, show, values};

/// Calls `migrate` for as many of the job's processes as possible, with a client that sends its requests to the home.
/// Returns the first failure.
pub(super) async fn migrate_job_with(
    common: &CommonArgs,
    args: &MoveArgs,
    mut migrate: impl AsyncFnMut(&CommonArgs, &mut Client, &ProcessName) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let Ok(job) = values::parse_job(&args.what);
    let tasks_by_home = jobs::running_tasks_by_home(common, &mut connect(common).await?, &job).await?;
    let mut result = Ok(());
    for (home, tasks) in &tasks_by_home {
        match migrate_tasks(common, home.as_deref(), tasks, args, &mut migrate).await {
            Err(failure) if result.is_err() => warn(common, &failure),
            moved => result = result.and(moved),
        }
    }
    result
}

/// Migrates the processes of tasks that have the same home, which is this node if `home` is `None`.
async fn migrate_tasks(
    common: &CommonArgs,
    home: Option<&str>,
    tasks: &[(String, u32)],
    args: &MoveArgs,
    migrate: &mut impl AsyncFnMut(&CommonArgs, &mut Client, &ProcessName) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // The views come from the home too: its status reports are too old to show a migration that has just ended.
    let mut client = connect_to_home(common, home).await?;
    let (mut result, mut handled, mut stayed) = (Ok(()), HashSet::new(), Vec::new());
    // Migrate each task's main process first, so that its next children are forked at the target.
    let mut pids: Vec<u32> = tasks.iter().map(|(_, pid)| *pid).collect();
    for pass in 1..=JOB_MIGRATION_PASSES {
        for pid in pids {
            handled.insert(pid);
            // Request the migration even for a descendant that is already at the target, because that pins it.
            let is_there = is_at_target(&mut client, pid, args).await? && pass > 1;
            let common = CommonArgs { quiet: common.quiet || is_there, ..common.clone() };
            let process = ProcessName { home: home.map(str::to_owned), pid };
            let moved = migrate(&common, &mut client, &process).await;
            // `srun` and the relay of an interactive job stay at home.
            if moved.as_ref().is_err_and(|failure| failure.is_because(ReasonCode::PartOfHoming)) {
                stayed.push(moved);
            } else if moved.is_err() && !is_there && (pass == 1 || !has_ended(&mut client, pid).await) {
                result = result.and(moved);
            }
        }
        pids = task_pids_by_cpu_usage(&show::request_view(&mut client, false).await?, tasks);
        pids.retain(|pid| !handled.contains(pid));
    }
    if stayed.len() == handled.len() { stayed.into_iter().collect() } else { result }
}

/// Returns the PIDs of all processes of these tasks, highest CPU usage first. Each task is its ID and its main PID.
fn task_pids_by_cpu_usage(view: &View, tasks: &[(String, u32)]) -> Vec<u32> {
    let labels: HashSet<&String> = tasks.iter().map(|(label, _)| label).collect();
    let is_in_job = |process: &Process| Some(labels.contains(process.lineage.as_ref()?.job.as_ref()?));
    let mut processes: Vec<_> = view.processes.iter().filter(|process| process.home == view.node).collect();
    processes.retain(|process| is_in_job(process) == Some(true));
    let cpu_percent = |process: &Process| process.cpu_percent.unwrap_or(0.0);
    processes.sort_by(|one, other| cpu_percent(other).total_cmp(&cpu_percent(one)));
    processes.into_iter().map(|process| process.pid).collect()
}

/// Returns whether a process is on the destination node of `homing move`, after waiting for any migration that the load
/// balancer has started.
async fn is_at_target(client: &mut Client, pid: u32, args: &MoveArgs) -> Result<bool, Failure> {
    let started = Instant::now();
    loop {
        let view = show::request_view(client, false).await?;
        let target = if Target::parse(&args.to) == Target::Home { &view.node } else { &args.to };
        let process = view.processes.iter().find(|process| process.home == view.node && process.pid == pid);
        let Some(process) = process else { return Ok(false) };
        let is_moving = process.state == ProcessState::Moving;
        if !is_moving || args.dry_run || started.elapsed() > MIGRATION_WAIT_TIMEOUT {
            return Ok(process.at == *target);
        }
        if args.no_wait {
            // The process is already migrating with another member of its family.
            return Ok(true);
        }
        sleep(MIGRATION_POLL_INTERVAL).await;
    }
}

async fn has_ended(client: &mut Client, pid: u32) -> bool {
    let probe = Request::Move(MoveRequest { pid, to: Target::Home, dry_run: true, wait: true });
    client.request(&probe, |_, _| {}).await.is_err_and(|failure| failure.code == ExitCode::NotFound)
}

/// Number of passes over a job's processes: one each for the main processes, their descendants, and the children that
/// were started in the meantime.
const JOB_MIGRATION_PASSES: usize = 3;

const MIGRATION_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
