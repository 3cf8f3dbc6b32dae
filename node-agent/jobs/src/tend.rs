//! Tends one attempt of a task at its home: looks at its record, and does what is [next](crate::step).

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

/// All that it takes.
#[derive(Debug)]
pub struct Tending {
    /// Its job.
    pub job: Arc<Job>,
    /// Which task.
    pub task: TaskId,
    /// Which attempt.
    pub attempt: u32,
    /// `None` for a task that is still to be taken.
    pub agreed: Option<Agreed>,
    /// What is written down of it.
    pub record: Record,
    /// This node.
    pub node: NodeId,
    /// The `homing` binary.
    pub program: PathBuf,
    /// The agent's socket.
    pub socket: PathBuf,
    /// Where wardens say what they have lost.
    pub wardens: PathBuf,
    /// The queue.
    pub handle: Handle,
    /// It was submitted elsewhere, and whoever did must not become root here.
    pub foreign: bool,
}

/// What came of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tended {
    /// The program, if it runs.
    pub program: Option<Started>,
    /// The program, if it has ended and some of its descendants go on.
    pub leftovers: Option<Started>,
    /// Why it could not be done now; it is tried again.
    pub obstacle: Option<Obstacle>,
}

/// What keeps a task from being tended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The disk refuses it, as it may refuse others: another node is a better home.
    #[error("its home node cannot {0}")]
    Disk(String),
    /// It is refused for another reason.
    #[error("its home node cannot {0}")]
    Record(String),
    /// No majority has taken it.
    #[error("the cluster was not told: {0}")]
    Cluster(String),
}

/// The parent of an attempt, as a child of this process. It lives on after it; but whoever has started it must reap it.
#[derive(Debug)]
pub struct Parent(Child);

impl Parent {
    /// Waits for its end, after which there is news of the task.
    pub async fn ended(mut self) {
        if !self.0.wait().await.is_ok_and(|status| status.success()) {
            // The next one may fail as well, for instance where there is no memory.
            sleep(START_AGAIN).await;
        }
    }
}

impl Tending {
    /// Does what is to be done now. Returns the parent, too, if it was started: whoever has it waits for its end.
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
                        // A shortage passes, so the task waits here.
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
                    // A cancellation can have been committed just before, when the task still counted as running.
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

    /// Ends the processes that outlive the program if the task is cancelled or will run again. Returns the program if they
    /// may go on.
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

    /// Prepares the record and asks the queue for the task; false if somebody else has it.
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

    /// Why this node must never start it.
    fn refusal(&self) -> Option<End> {
        let refused = |why: &str| {
            Some(not_started(&Failure::new(ExitCode::NotStarted, "its home node does not start it", why)))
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

    /// Starts the parent, which tells when it has started the program.
    fn start_parent(&self) -> io::Result<Parent> {
        let log = File::create(self.record.dir().join(LOG))?;
        let mut command = Process::new(&self.program);
        command.arg(PARENT_VERB).arg(self.record.dir()).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Ok(Parent(command.spawn()?))
    }

    /// Writes down how it ended, for a parent that cannot.
    async fn write_down(&self, look: Look, end: End) -> Result<(), Obstacle> {
        // Whoever holds the lock has its say.
        let Look::Alone(started, lock) = look else { return Ok(()) };
        if let Some(started) = &started {
            tree::kill_after(started, Duration::ZERO).await;
        }
        let (record, status) = (self.record.clone(), Status::plain(end));
        on_disk("write down how it ended", move || record.write_status(&lock, &status)).await
    }

    /// Tells the queue; false if that knows better.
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

/// Ends the process tree of an attempt. The parent completes this if the caller dies meanwhile.
pub async fn stop(record: &Record, started: &Started) {
    if let Err(error) = record.set_unwanted() {
        tracing::warn!(%error, "{}: cannot notify the job's parent", record.dir().display());
    }
    tree::end(started).await;
}

/// Does what may wait for the disk.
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

/// Whether no record could be written now, not just this one.
fn is_of_disk(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
        || error.raw_os_error() == Some(Errno::IO.raw_os_error())
}

/// What a parent has to say for itself.
const LOG: &str = "parent.log";

/// After a parent that has failed.
const START_AGAIN: Duration = Duration::from_secs(1);
