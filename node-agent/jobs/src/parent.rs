//! The parent process of an attempt of a job, which the node's [starter] forks.
//!
//! It starts the program, stores its output, kills its process tree at the time limit, forwards signals and records the
//! exit status. None of this needs an agent: a restarted agent reads the [record](super::record).
//!
//! Forking a parent costs more than a short task, so the agent may reuse it for another attempt of the same job. The
//! parent offers that only after it has recorded the status, reaped every descendant and released the record's lock.
//! Credentials, limits, environment and the run's mark are set in the child, so nothing carries over.

use std::fs::File;
use std::future::pending;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cluster::queue::{AttemptEnd, TaskId};
use futures::future::join_all;
use machine::cgroup;
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure};
use machine::losses::LossReportFile;
use machine::procfs::{self, Process};
use migration::arrive::cgroups::{ChargedMemory, TaskCgroup};
use rustix::fs::Mode;
use rustix::stdio::dup2_stderr;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::launch::Launch;
use crate::output::{self, OutputWriter};
use crate::record::{FinalStatus, RecordLock, TaskRecord};
use crate::script::AttemptScript;
use crate::usage::HomeUsage;
use copy::copy_output;
use link::{DONE_MESSAGE, IDLE_MESSAGE, Link, RUNNING_MESSAGE};
use signals::ParentSignals;
use spawn::{RunningProgram, WaitingChild};
use supervise::Supervisor;
use time_limit::TimeLimit;

mod copy;
mod link;
mod pool;
mod signals;
mod spawn;
pub mod starter;
mod supervise;
mod time_limit;

/// Runs the parent process of the attempt whose record is in `dir`, until the attempt ends. Agents up to
/// 162d9ef execute this directly, also when the binary has been upgraded under them.
///
/// `notify` prompts the agent at the given socket to check the task after each change; an agent that is down
/// checks by itself when it starts.
///
/// # Errors
/// Fails if the record cannot be read or the parent cannot be set up. The result of the attempt itself goes into the
/// record.
pub fn main(dir: &Path, notify: impl AsyncFn(&Path, TaskId)) -> Result<(), Failure> {
    let failed = |error: io::Error| {
        Failure::new(ExitCode::Failed, format!("cannot supervise the job in {}", dir.display()), error)
    };
    let record = TaskRecord::from_dir(dir.to_owned());
    let _cgroup_guard = cgroup::leave_agent_cgroup(&record.read_launch().map_err(failed)?.wardens);
    run(record, None, None, &notify).map_err(failed)
}

/// Supervises the attempt in `record`, and then any others that `agent` sends. Without `agent`, it starts at once.
fn run(
    mut record: TaskRecord,
    agent: Option<OwnedFd>,
    cgroup: Option<&TaskCgroup>,
    notify: &impl AsyncFn(&Path, TaskId),
) -> io::Result<()> {
    rustix::process::umask(Mode::from_raw_mode(0o077));
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    let process = procfs::process(std::process::id()).ok_or(io::ErrorKind::NotFound)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let agent = agent.map(Link::new).transpose()?;
        let mut parent = Parent { process, agent, signals: ParentSignals::install()? };
        while let Some(next) = parent.serve(&record, cgroup, notify).await? {
            record = next;
        }
        Ok::<(), io::Error>(())
    })
}

/// The state that a parent keeps from one attempt to the next.
struct Parent {
    /// This process, as of the end of its last attempt.
    process: Process,
    agent: Option<Link>,
    signals: ParentSignals,
}

/// An attempt whose program is ready to start.
struct PreparedAttempt {
    child: WaitingChild,
    losses: LossReportFile,
    /// Receives SIGCHLD.
    exits: unix::Signal,
}

impl Parent {
    /// Prepares an attempt, starts it when the agent permits, and supervises it. Returns the next one, if any.
    async fn serve(
        &mut self,
        record: &TaskRecord,
        cgroup: Option<&TaskCgroup>,
        notify: &impl AsyncFn(&Path, TaskId),
    ) -> io::Result<Option<TaskRecord>> {
        let Parent { process, agent, signals } = self;
        let agent = agent.as_ref();
        if agent.is_some() {
            dup2_stderr(File::options().create(true).append(true).open(record.dir().join(LOG_FILE))?)?;
        }
        let launch = record.read_launch()?;
        let losses = LossReportFile::create(&launch.wardens, process)?;
        // The handler must exist before the child, because the starter ignores SIGCHLD.
        let exits = signal(SignalKind::child())?;
        let prepared = PreparedAttempt {
            child: WaitingChild::fork(&launch, record.starts_away()?, process, cgroup)?,
            losses,
            exits,
        };
        let notify_agent = async |message: &[u8]| {
            let is_sent = agent.is_some_and(|agent| agent.send(message, None).is_ok());
            if !is_sent {
                let _ = timeout(NOTIFY_AGENT_TIMEOUT, notify(&launch.agent, launch.task)).await;
            }
        };
        let mut lock = None;
        if let Some(agent) = agent {
            let Some(permit) = unless_signalled(signals, agent.receive_permit()).await else {
                return Ok(None);
            };
            lock = permit.lock;
        }
        if lock.is_none() && !launch.is_prefetched {
            lock = lock_if_never_started(record)?;
        }
        let Some(lock) = lock else {
            notify_agent(DONE_MESSAGE).await;
            return Ok(None);
        };
        let idle = run_attempt(record, lock, &launch, prepared, signals, notify_agent).await?;
        let (Some(idle), Some(agent)) = (idle, agent) else { return Ok(None) };
        *process = idle;
        Ok(unless_signalled(signals, agent.receive_record()).await)
    }
}

/// Waits for a message, but gives up at a signal: there is no program to forward it to, and it is not for the next one.
async fn unless_signalled<T>(
    signals: &mut ParentSignals,
    message: impl Future<Output = Option<T>>,
) -> Option<T> {
    tokio::select! {
        biased;
        _ = signals.recv() => None,
        message = message => message,
    }
}

/// Takes the record's lock, unless another process holds it, or the attempt has been started or has ended.
fn lock_if_never_started(record: &TaskRecord) -> io::Result<Option<RecordLock>> {
    let Some(lock) = record.lock()? else { return Ok(None) };
    Ok((record.read_started_process()?.is_none() && record.status()?.is_none()).then_some(lock))
}

/// Runs the attempt until its last process has exited. Returns this process if it has offered to be reused.
async fn run_attempt(
    record: &TaskRecord,
    lock: RecordLock,
    launch: &Launch,
    PreparedAttempt { child, losses, exits }: PreparedAttempt,
    signals: &mut ParentSignals,
    notify_agent: impl AsyncFn(&[u8]),
) -> io::Result<Option<Process>> {
    // Access the record through a descriptor: once it is removed, a job of another cluster may reuse its name.
    let dir = File::open(record.dir())?;
    let pinned_record = TaskRecord::from_dir(procfs::fd_path(&dir));
    if let Some(delay) = AttemptScript::of(launch).and_then(|script| script.start_delay()) {
        sleep(delay).await;
    }
    let (started_unix_ms, started_at) = (unix_ms(), Instant::now());
    let RunningProgram { started, outputs, deadline, gate } = match child.exec(record, &lock, launch).await {
        Ok(program) => program,
        Err(end) => {
            let end = signals.shutdown_end().await.unwrap_or(end);
            let status = FinalStatus { leaves_nothing: true, ..FinalStatus::from_end(end) };
            write_status_with_retry(&pinned_record, &lock, &status).await;
            notify_agent(DONE_MESSAGE).await;
            return Ok(None);
        }
    };
    let cgroup = started.cgroup.clone();
    let mut supervisor = Supervisor::new(started, pinned_record.clone(), exits);
    let dropped = Arc::new(AtomicU64::new(0));
    let copies = outputs.into_iter().zip(OutputWriter::pair(pinned_record.dir()));
    let copies =
        copies.map(|(output, writer)| tokio::spawn(copy_output(output, writer, Arc::clone(&dropped))));
    let mut copies = join_all(copies);
    let time_limit = TimeLimit::new(launch, deadline, gate.as_ref().map(|gate| gate.mark.clone()));
    let mut start_failure = None;
    let report_start = async {
        sleep(START_REPORT_DELAY).await;
        notify_agent(RUNNING_MESSAGE).await;
        if let Some(gate) = gate {
            start_failure = gate.open(&pinned_record, launch).await.err();
        }
        pending::<AttemptEnd>().await
    };
    let end = tokio::select! {
        // A gate sends its failure before it exits.
        biased;
        never = report_start => never,
        end = supervisor.wait_for_program(time_limit, losses, signals) => end,
    };
    let end = start_failure.filter(|_| matches!(end, AttemptEnd::Exit(_))).unwrap_or(end);
    if end == AttemptEnd::TimeLimit && launch.setting.has_slurm_variables {
        output::redirected::report_time_limit(launch).await;
    }
    let is_long = started_at.elapsed() >= SYNCED_RUN_TIME_MIN;
    let usage = Some(HomeUsage::ending_now(started_unix_ms, supervisor.usage()));
    // The program's output is already in the pipes, but leftover processes may keep them open for a long time.
    let drained = timeout(OUTPUT_DRAIN_TIMEOUT, &mut copies).await.ok();
    let (dropped_bytes, has_leftovers) = (dropped.load(Ordering::Relaxed), supervisor.has_processes());
    let leaves_nothing = !has_leftovers && matches!(drained.as_deref(), Some([Ok(0), Ok(0)]));
    // Files that a task has left on tmpfs would count against the next one in its cgroup.
    let has_left_memory =
        || cgroup.as_deref().and_then(ChargedMemory::read).is_some_and(|left| left.shared_bytes > 0);
    let is_reusable =
        !is_long && !has_leftovers && drained.is_some() && supervisor.has_reaped_all() && !has_left_memory();
    let status = FinalStatus { end, dropped_bytes, has_leftovers, leaves_nothing, usage };
    if is_long {
        write_status_durably(&pinned_record, &lock, &status).await;
    } else {
        write_status_with_retry(&pinned_record, &lock, &status).await;
    }
    // Signalling the tree starts a thread, and a process with threads cannot fork.
    if is_reusable && let Some(own) = procfs::process(std::process::id()).filter(|own| own.thread_count == 1)
    {
        drop(lock);
        notify_agent(IDLE_MESSAGE).await;
        return Ok(Some(own));
    }
    notify_agent(DONE_MESSAGE).await;
    supervisor.wait_for_descendants().await;
    if drained.is_none() {
        copies.await;
    }
    Ok(None)
}

/// Writes the final status so that it survives a power cut. The output is synced first, because the agent may report the
/// status as soon as it exists.
async fn write_status_durably(record: &TaskRecord, lock: &RecordLock, status: &FinalStatus) {
    let synced_output = output::sync(record.dir());
    write_status_with_retry(record, lock, status).await;
    if let Err(error) = synced_output.and(record.sync_status()) {
        tracing::warn!("cannot sync the job's output and status to disk: {error}");
    }
}

/// Writes the attempt's final status to its task record, retrying indefinitely, because only this process knows it.
async fn write_status_with_retry(record: &TaskRecord, lock: &RecordLock, status: &FinalStatus) {
    let mut pause = STATUS_WRITE_RETRY_MIN;
    while let Err(error) = record.write_status(lock, status) {
        tracing::error!("{}: cannot write the job's status, will retry: {error}", record.dir().display());
        // The record was removed with the job, or with the whole cluster.
        if error.kind() == io::ErrorKind::NotFound {
            return;
        }
        sleep(pause).await;
        pause = (pause * 2).min(STATUS_WRITE_RETRY_MAX);
    }
}

/// The hidden subcommand of the starter and of the parents of jobs.
pub const PARENT_SUBCOMMAND: &str = "job-parent";

/// Name of the parent's log file in the record directory.
const LOG_FILE: &str = "parent.log";

/// How long a program runs before the agent is notified. A shorter one is never managed, and costs no commit of its PID.
const START_REPORT_DELAY: Duration = Duration::from_millis(20);

/// Run time from which an attempt's output and status are synced to disk before its end is reported.
const SYNCED_RUN_TIME_MIN: Duration = Duration::from_secs(1);

/// Time allowed for draining the output pipes after the program has exited.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

const NOTIFY_AGENT_TIMEOUT: Duration = Duration::from_secs(1);

const STATUS_WRITE_RETRY_MIN: Duration = Duration::from_millis(100);

const STATUS_WRITE_RETRY_MAX: Duration = Duration::from_secs(5);
