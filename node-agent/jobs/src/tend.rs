//! Reconciles one attempt of a task at its home: inspects its record and performs the [next action](crate::step).

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cluster::queue::{Command, End, Job, TaskId};
use cluster::{Handle, ProposeError, Refused};
use machine::exit::{ExitCode, Failure, chain};
use machine::proc::{self, unix_ms};
use rustix::io::Errno;
use tokio::process::{Child, Command as Process};
use tokio::time::sleep;
use transport::NodeId;

use crate::launch::{Launch, not_started};
use crate::parent::PARENT_VERB;
use crate::record::{Look, Record, Started, Status};
use crate::step::{Agreed, Step, next};
use crate::{propose, tree};

/// Everything needed to reconcile one attempt.
#[derive(Debug)]
pub struct Tending {
    /// The job that the task belongs to.
    pub job: Arc<Job>,
    /// ID of the task.
    pub task: TaskId,
    /// Attempt number.
    pub attempt: u32,
    /// The state that the queue wants; `None` if this node has yet to claim the task.
    pub agreed: Option<Agreed>,
    /// The attempt's on-disk record.
    pub record: Record,
    /// This node's ID.
    pub node: NodeId,
    /// Path of the `homing` binary.
    pub program: PathBuf,
    /// Path of the agent's socket.
    pub socket: PathBuf,
    /// The wardens' directory, where lost processes are reported.
    pub wardens: PathBuf,
    /// Handle to the replicated state, which holds the queue.
    pub handle: Handle,
    /// Whether the job was submitted at another node, whose users must not gain root here.
    pub foreign: bool,
}

/// The result of reconciling an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tended {
    /// The program, if it is running.
    pub program: Option<Started>,
    /// The program, if it has exited and some of its descendants are still running.
    pub leftovers: Option<Started>,
    /// The reason why the action failed. It will be retried.
    pub obstacle: Option<Obstacle>,
}

/// A temporary failure to reconcile an attempt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The disk is full or failing. That affects other tasks too, so another node is a better home.
    #[error("its home node cannot {0}")]
    Disk(String),
    /// An operation on this attempt failed for another reason.
    #[error("its home node cannot {0}")]
    Record(String),
    /// The update was not committed by a Raft quorum.
    #[error("cannot update the cluster's queue: {0}")]
    Cluster(String),
}

/// A job parent that this process has spawned. It outlives this process, but until then this process must reap it.
#[derive(Debug)]
pub struct Parent(Child);

impl Parent {
    /// Waits for the parent to exit, after which the task must be reconciled again.
    pub async fn ended(mut self) {
        if !self.0.wait().await.is_ok_and(|status| status.success()) {
            // Back off, because the next parent may fail too, for example when memory is short.
            sleep(START_AGAIN).await;
        }
    }
}

impl Tending {
    /// Performs the pending actions. If it spawned a parent, it also returns that, and the caller must wait for it.
    pub async fn run(self) -> (Tended, Option<Parent>) {
        let (mut parent, mut leftovers) = (None, None);
        let tended = match self.tend(&mut parent, &mut leftovers).await {
            Ok(program) => Tended { program, leftovers, obstacle: None },
            Err(obstacle) => Tended { program: None, leftovers, obstacle: Some(obstacle) },
        };
        (tended, parent)
    }

    async fn tend(
        &self,
        parent: &mut Option<Parent>,
        leftovers: &mut Option<Started>,
    ) -> Result<Option<Started>, Obstacle> {
        let agreed = match self.agreed {
            Some(agreed) => agreed,
            None if self.take().await? => Agreed::Runs { told: false },
            None => return Ok(None),
        };
        loop {
            let record = self.record.clone();
            let look = on_disk("read its record", move || record.look()).await?;
            match next(agreed, look.seen()) {
                Step::Start => {
                    drop(look);
                    let Some(end) = self.refusal() else {
                        // A resource shortage is temporary, so the task waits here and does not fail.
                        let started = self.start_parent().map_err(|error| obstacle("start it", &error))?;
                        *parent = Some(started);
                        return Ok(None);
                    };
                    let record = self.record.clone();
                    let look = on_disk("read its record", move || record.look()).await?;
                    self.write_down(look, end).await?;
                }
                Step::TellStart => {
                    let Look::Alive(Some(started)) = look else { return Ok(None) };
                    let (task, attempt, node, pid) = (self.task, self.attempt, self.node, started.pid);
                    self.tell(Command::Started { task, attempt, node, pid }).await?;
                    return Ok(Some(started));
                }
                Step::Stop => {
                    let Look::Alive(Some(started)) = look else { return Ok(None) };
                    stop(&self.record, &started).await;
                    return Ok(None);
                }
                Step::WriteDown(end) => self.write_down(look, end).await?,
                Step::TellEnd(end) => {
                    *leftovers = self.settle_leftovers(&look, agreed).await?;
                    let (task, attempt, node) = (self.task, self.attempt, self.node);
                    self.tell(Command::Ended { task, attempt, node, end, at_unix_ms: unix_ms() }).await?;
                    // A cancellation may have been committed just before, while the task still counted as running.
                    if let Some(started) = leftovers.take_if(|_| self.is_cancelled()) {
                        stop(&self.record, &started).await;
                    }
                    return Ok(None);
                }
                Step::Wait => {
                    let Look::Alive(started) = look else { return Ok(None) };
                    return Ok(started);
                }
            }
        }
    }

    /// Terminates the processes that outlive the program if the task is cancelled or will be retried. Returns the
    /// program if they may keep running.
    async fn settle_leftovers(&self, look: &Look, agreed: Agreed) -> Result<Option<Started>, Obstacle> {
        let Look::Ended(Status { end, has_leftovers: true, .. }) = look else { return Ok(None) };
        let record = self.record.clone();
        let Some(started) = on_disk("read its record", move || record.started()).await? else {
            return Ok(None);
        };
        let is_tried_again =
            self.job.touched(self.task.index).is_some_and(|task| self.job.is_tried_again(task, end));
        if agreed == Agreed::Unwanted || is_tried_again {
            stop(&self.record, &started).await;
            return Ok(None);
        }
        Ok(Some(started))
    }

    fn is_cancelled(&self) -> bool {
        let state = self.handle.state().borrow().clone();
        let task = state.queue.job(self.task.job).and_then(|job| job.touched(self.task.index));
        task.is_some_and(|task| task.cancel.is_some())
    }

    /// Creates the record and claims the task from the queue. Returns false if the queue refuses, for example because
    /// another node has it.
    async fn take(&self) -> Result<bool, Obstacle> {
        let (record, launch) = (self.record.clone(), self.launch());
        on_disk("prepare it", move || record.create(&launch)).await?;
        let (task, attempt, node) = (self.task, self.attempt, self.node);
        self.tell(Command::Take { task, attempt, node, at_unix_ms: unix_ms() }).await
    }

    fn launch(&self) -> Launch {
        let mut launch = Launch::of(&self.job, self.task.index, self.attempt, &self.socket, &self.wardens);
        if self.foreign {
            launch.owner.groups = proc::groups_here(launch.owner.uid, &launch.owner.groups);
        }
        launch
    }

    /// Returns the failure to record if this node must never start the task.
    fn refusal(&self) -> Option<End> {
        let refused = |why: &str| {
            Some(not_started(&Failure::new(ExitCode::NotStarted, "its home node refuses to start it", why)))
        };
        let (uid, gid) = (self.job.owner.uid, self.job.owner.gid);
        if self.foreign && uid == 0 {
            return refused("it would run as root, and was submitted at another node");
        }
        if self.foreign && proc::groups_here(uid, &[gid]).is_empty() {
            return refused(&format!(
                "uid {uid} is not in group {gid} there, and it was submitted at another node"
            ));
        }
        None
    }

    /// Spawns the parent, which notifies the agent once it has started the program.
    fn start_parent(&self) -> io::Result<Parent> {
        let log = File::create(self.record.dir().join(LOG))?;
        let mut command = Process::new(&self.program);
        command.arg(PARENT_VERB).arg(self.record.dir()).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Ok(Parent(command.spawn()?))
    }

    /// Kills any remaining processes and records the result, for an attempt without a parent.
    async fn write_down(&self, look: Look, end: End) -> Result<(), Obstacle> {
        // If a parent holds the lock, it records the result itself.
        let Look::Alone(started, lock) = look else { return Ok(()) };
        if let Some(started) = &started {
            tree::kill_after(started, Duration::ZERO).await;
        }
        let (record, status) = (self.record.clone(), Status::plain(end));
        on_disk("record its result", move || record.write_status(&lock, &status)).await
    }

    /// Proposes a command to the queue. Returns false if the queue refuses it.
    async fn tell(&self, command: Command) -> Result<bool, Obstacle> {
        match propose(&self.handle, command).await {
            Ok(()) => Ok(true),
            Err(ProposeError::Refused(Refused::Queue(refused))) => {
                tracing::debug!("job {}: {refused}", self.task);
                Ok(false)
            }
            Err(error) => Err(Obstacle::Cluster(chain(&error))),
        }
    }
}

/// Terminates the process tree of an attempt. The parent completes this if the caller dies in the meantime.
pub async fn stop(record: &Record, started: &Started) {
    if let Err(error) = record.set_unwanted() {
        tracing::warn!(%error, "{}: cannot notify the job's parent", record.dir().display());
    }
    tree::end(started).await;
}

/// Runs disk I/O on a blocking thread.
async fn on_disk<T: Send + 'static>(
    what: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Obstacle> {
    let done = tokio::task::spawn_blocking(work).await.map_err(io::Error::other);
    done.and_then(|done| done).map_err(|error| obstacle(what, &error))
}

fn obstacle(what: &str, error: &io::Error) -> Obstacle {
    let why = format!("{what}: {error}");
    if is_of_disk(error) { Obstacle::Disk(why) } else { Obstacle::Record(why) }
}

/// Returns whether the error affects the whole disk and not just this record.
fn is_of_disk(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
        || error.raw_os_error() == Some(Errno::IO.raw_os_error())
}

/// Name of the parent's log file in the record directory.
const LOG: &str = "parent.log";

/// Delay before retrying after a parent has failed.
const START_AGAIN: Duration = Duration::from_secs(1);
