//! The parent process of an attempt of a job, which the node's [starter] forks.
//!
//! The parent starts the program, stores its output, kills its process tree at the time limit, forwards signals, suspends and
//! resumes it, and records the exit status. None of this needs an agent: a restarted agent reads the [record](super::record).
//!
//! Forking a parent costs more than a short task, so the agent may reuse it for another attempt of the same job. The
//! parent offers that only after it has recorded the status, reaped every descendant and released the record's lock.
//! Credentials, limits, environment and the run's mark are set in the child, so nothing carries over.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use cluster::queue::TaskId;
use machine::cgroup;
use machine::exit::{ExitCode, Failure};
use machine::losses::LossReportFile;
use machine::procfs::{self, Process};
use migration::arrive::cgroups::TaskCgroup;
use rustix::fs::Mode;
use rustix::stdio::dup2_stderr;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::record::{RecordLock, TaskRecord};
use crate::restores::RestoreSocket;
use attempt::{Attempt, Beginning};
use link::{DONE_MESSAGE, Link};
use signals::ParentSignals;
use spawn::WaitingChild;

mod attempt;
mod copy;
mod kept;
mod link;
mod missing;
mod periodic;
mod pool;
mod renewal;
mod resume;
mod signals;
mod spawn;
pub mod starter;
mod supervise;
pub(crate) mod suspend;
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
        let restores = RestoreSocket::bind(&launch.wardens, process)?;
        // The handler must exist before the child, because the starter ignores SIGCHLD.
        let exits = signal(SignalKind::child())?;
        let beginning = match record.suspended()? {
            Some(suspended) => Beginning::Resume(suspended),
            None => Beginning::Start(WaitingChild::fork(&launch, record.starts_away()?, process, cgroup)?),
        };
        let call_agent =
            async || drop(timeout(NOTIFY_AGENT_TIMEOUT, notify(&launch.agent, launch.task)).await);
        let notify_agent = async |message: &[u8]| {
            let is_sent = agent.is_some_and(|agent| agent.send(message, None).is_ok());
            if !is_sent {
                call_agent().await;
            }
        };
        let mut lock = None;
        if let Some(agent) = agent {
            let Some(permit) = unless_signalled(signals, agent.receive_permit()).await else {
                return Ok(None);
            };
            lock = permit.lock;
        }
        if lock.is_none() && (!launch.is_prefetched || matches!(beginning, Beginning::Resume(_))) {
            lock = lock_if_unchanged(record, &beginning)?;
        }
        let Some(lock) = lock else {
            notify_agent(DONE_MESSAGE).await;
            return Ok(None);
        };
        let attempt = Attempt::new(record, &launch, process, cgroup, notify_agent, &call_agent)?;
        let idle = attempt.run(lock, beginning, losses, exits, signals).await;
        drop(restores);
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

/// Takes the record's lock, unless another process holds it, or the attempt has got beyond its `beginning`.
fn lock_if_unchanged(record: &TaskRecord, beginning: &Beginning) -> io::Result<Option<RecordLock>> {
    let Some(lock) = record.lock()? else { return Ok(None) };
    let is_unchanged = match beginning {
        Beginning::Start(_) => record.read_started_process()?.is_none() && record.suspended()?.is_none(),
        Beginning::Resume(suspended) => record.suspended()?.as_ref() == Some(suspended),
    };
    Ok((is_unchanged && record.status()?.is_none()).then_some(lock))
}

/// The hidden subcommand of the starter and of the parents of jobs.
pub const PARENT_SUBCOMMAND: &str = "job-parent";

/// Name of the parent's log file in the record directory.
const LOG_FILE: &str = "parent.log";

const NOTIFY_AGENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes a job's parent read its record at once. The parents of earlier releases ignore it.
pub(crate) const WAKE_SIGNAL: i32 = libc::SIGURG;
