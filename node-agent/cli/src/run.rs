//! `homing run`: registers with the agent, then executes the program under the same PID. No parent process, library or
//! descriptor of homing remains, so the terminal, directory, environment, signals and exit code are the program's own.
//! Only `--report` needs processes that [outlive](wrapper) the program.

use std::path::Path;
use std::time::{Duration, Instant};

use cluster::queue::TaskId;
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use machine::procfs;
use machine::runs::FileId;
use protocol::api::client::{Client, unexpected_reply};
use protocol::api::jobs::JobRequest;
use protocol::api::runs::{ForwardedCalls, RunReport};
use protocol::api::{Request, Response};

use super::args::{CommonArgs, RunArgs};
use super::output::{print_failure, print_status, warn};
use super::{request_agent, run_verb};

pub(super) mod cores;
mod wrapper;

/// Runs the program. Without `--report` it returns only if that fails.
pub(super) fn run_program(common: &CommonArgs, args: &RunArgs) -> Result<u8, Failure> {
    if !args.report {
        return Err(become_program(common, args));
    }
    let own_pid = std::process::id();
    if procfs::descriptors(own_pid).any(|(fd, _)| has_posix_lock(own_pid, fd)) {
        let why = "the program inherits a POSIX lock, which it keeps only if it replaces this process";
        let failure = Failure::new(ExitCode::NotStarted, "this run gets no report", why);
        warn(common, &failure.with_advice("take the lock inside the run, or use flock(1)"));
        return Err(become_program(common, args));
    }
    let started_at = Instant::now();
    let program = || {
        let failure = become_program(common, args);
        print_failure(&failure);
        failure.code as i32
    };
    let epilogue = |code: Option<i32>| {
        let start_failures = ExitCode::NotStarted as i32..=ExitCode::CommandNotFound as i32;
        if code.is_none_or(|code| !start_failures.contains(&code)) || started_at.elapsed() > START_TIME_MAX {
            print_run_report(common).unwrap_or_else(|failure| warn(common, &failure));
        }
    };
    wrapper::run(program, epilogue)
        .map_err(|error| Failure::new(ExitCode::NotStarted, "cannot start a run with --report", error))
}

fn has_posix_lock(pid: u32, fd: i32) -> bool {
    procfs::FdInfo::read(pid, fd).is_ok_and(|info| info.has_posix_lock())
}

/// Returns the variables that `--no-file-cache` and `--no-recovery` set.
fn switch_variables(no_file_cache: bool, no_recovery: bool) -> impl Iterator<Item = (&'static str, String)> {
    let switches =
        [(no_file_cache, file_cache::MODE_VARIABLE), (no_recovery, machine::config::RECOVERY_VARIABLE)];
    switches
        .into_iter()
        .filter(|(is_off, _)| *is_off)
        .map(|(_, name)| (name, file_cache::MODE_OFF.to_owned()))
}

fn become_program(common: &CommonArgs, args: &RunArgs) -> Failure {
    let prepared = run_verb(common, async {
        let mut variables = cores::variables(common, args.cores, args.no_makeflags).await?;
        variables.extend(switch_variables(args.no_file_cache, args.no_recovery));
        register_run(common, args).await?;
        Ok(variables)
    });
    match prepared {
        Ok(variables) => jobs::start::exec_program(&args.command, args.cpu_baseline, variables),
        Err(failure) => Failure { code: ExitCode::NotStarted, ..failure },
    }
}

/// Prints the report of the run whose first process this one has reaped.
fn print_run_report(common: &CommonArgs) -> Result<(), Failure> {
    let ticks = procfs::process(std::process::id()).map_or(0, |own| own.children_cpu_ticks);
    let request = Request::RunReport { reaped_cpu_ms: ticks * (1000 / procfs::TICKS_PER_S) };
    let reply = super::block_on(async {
        tokio::time::timeout(REPORT_TIMEOUT, request_agent(common, &request)).await
    })?;
    let timed_out =
        |_| Failure::new(ExitCode::NoAgent, "cannot report on the run", "the agent does not answer");
    let (report, detail, calls): (RunReport, Option<String>, ForwardedCalls) =
        reply.map_err(timed_out)??.content()?;
    for (index, line) in report.lines(detail.as_deref(), &calls).iter().enumerate() {
        print_status(common, &format!("{} {line}", if index == 0 { "homing:" } else { " " }));
    }
    Ok(())
}

/// Registers this process with the agent, which then manages it and its descendants, and confines it if `--confine` is
/// given.
async fn register_run(common: &CommonArgs, args: &RunArgs) -> Result<(), Failure> {
    let mut client = super::connect(common).await?;
    let fail_fast = (args.fail_fast || args.no_fail_fast).then_some(args.fail_fast);
    let request =
        Request::Register { alone: args.alone, fail_fast, stderr: FileId::of_link("/proc/self/fd/2") };
    let response = client.request(&request, |_, _| {}).await?;
    let Response::Registered { mark, unmanaged, fails_fast } = response else {
        return Err(unexpected_reply(&response));
    };
    if args.fail_fast && !fails_fast {
        let why =
            unmanaged.unwrap_or_else(|| "this node's agent is too old for it; upgrade the agent".into());
        let failure = Failure::new(ExitCode::NotStarted, "cannot start a run with --fail-fast", why);
        return Err(failure.with_advice("submit the program as a job, which always ends as a whole"));
    }
    if let Some(why) = unmanaged {
        let what = "the program starts, but its processes will not be load-balanced";
        let advice = "list the managed processes: homing ps";
        warn(common, &Failure::new(ExitCode::Done, what, why).with_advice(advice));
    }
    // Without the mark, descendants are still found through their parents.
    let _ = mark.map(RunMark::mark_this_process);
    let Some(profile) = args.confine else { return Ok(()) };
    match client.request(&Request::Confine(profile), |_, _| {}).await? {
        Response::Ack => Ok(()),
        other => Err(unexpected_reply(&other)),
    }
}

/// Notifies the agent at `socket`, if there is one, that a task's state has changed.
pub(super) async fn notify_task_changed(socket: &Path, task: TaskId) {
    let request = Request::Job(JobRequest::TaskChanged { task });
    let notification = async { Client::connect(socket).await?.request(&request, |_, _| {}).await };
    let _ = notification.await;
}

/// The time after which the status of a failed start is taken to be the program's own.
const START_TIME_MAX: Duration = Duration::from_secs(2);

/// The longest time by which an agent can delay the end of a run.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
