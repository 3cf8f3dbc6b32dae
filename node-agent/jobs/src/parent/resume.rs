//! Restores the process tree of a suspended attempt.
//!
//! The parent forks a builder, which is root and creates the processes, and a restorer, which is the job's owner and
//! alone reads the checkpoint. The restorer lets the tree run only after the record has stopped being suspended.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use checkpoint::caller::Mounts;
use checkpoint::file::CheckpointFile;
use checkpoint::restore::{
    DeletedFiles, GrownOutput, GuessedFiles, MissingCode, OpenGuard, RestoreError, Restorer, Rollback,
    create_temporary_files,
};
use checkpoint::{link, skeleton};
use cluster::queue::{AttemptEnd, JobOwner};
use itertools::Itertools;
use machine::exit::error_chain;
use machine::mark::RunMark;
use machine::pid::LocalPid;
use machine::procfs::{self, Process};
use machine::sys::namespaces::{die_with_parent, fork_child, wait_child};
use machine::sys::{confine, fds, inherited, spawn};
use machine::user_files::Credentials;
use migration::arrive::cgroups::TaskCgroup;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use transport::wire::stored::{self, StorageFormat};

use super::link::Link;
use super::signals::ParentSignals;
use super::spawn::{RunningProgram, enter_cgroup, pipe_owned_by, register_outputs};
use super::suspend::{TRANSFER_TIMEOUT_MIN, shorten_reason, transfer_timeout};
use crate::boot::BootPatience;
use crate::launch::Launch;
use crate::limits;
use crate::output::{self, OutputWriter};
use crate::record::{CheckpointKind, Mark, PendingRollback, RecordLock, StartedProcess, TaskRecord};
use crate::scratch::TaskDirectory;
use crate::script::AttemptScript;

/// Why an attempt has not been resumed. No process of it is left.
pub(super) enum ResumeError {
    /// The program has not run, so its checkpoint is still valid.
    Failed(RestoreFailure),
    /// The machine is shutting down. The checkpoint is still valid.
    Interrupted,
    /// This path is missing, and may yet be mounted.
    Late(String),
    /// The attempt is to be stopped, or a part of the program may have run.
    Ended(AttemptEnd),
}

/// Why a restore has failed.
#[derive(Serialize, Deserialize)]
pub(super) struct RestoreFailure {
    pub(super) reason: String,
    /// Set if it only lacks temporary files that the program may need.
    pub(super) guesses_receipt: Option<String>,
}

impl RestoreFailure {
    fn new(reason: impl Into<String>) -> RestoreFailure {
        RestoreFailure { reason: reason.into(), guesses_receipt: None }
    }

    /// `kept` says where a rollback has put what it has taken out before the error.
    fn of(error: &RestoreError, guessed: GuessedFiles<'_>, kept: Option<&str>) -> RestoreFailure {
        // The queue may cut off the end.
        let (reason, guesses_receipt) = match error {
            RestoreError::GuessedFiles { receipt, .. } => (
                format!(
                    "put these files right, requeue it, or resume again in this boot to continue with them as they are: {error}"
                ),
                Some(receipt.clone()),
            ),
            RestoreError::SharedOutputs(_) => (
                format!(
                    "requeue it, or resume again to go back to its checkpoint, which keeps a copy of each file that it changes: {error}"
                ),
                // Nobody may read the reason of a try that no user has asked for.
                (guessed != GuessedFiles::Refuse).then(|| SHARED_OUTPUTS_RECEIPT.into()),
            ),
            _ => (error_chain(error), None),
        };
        let reason = kept.into_iter().chain([&*reason]).join("; ");
        RestoreFailure { reason: shorten_reason(&reason), guesses_receipt }
    }
}

/// A message of the restorer.
#[derive(Serialize, Deserialize)]
enum Report {
    /// A step has ended: the copies of a rollback and its changes, if there is one; the building of the tree, perhaps with a
    /// warning; and its start. The changes and the start wait for [`RUN_MESSAGE`].
    Done(Option<String>),
    Late(String),
    Failed(RestoreFailure),
}

impl Report {
    fn send(&self, parent: &OwnedFd) -> io::Result<()> {
        Ok(fds::send(
            parent.as_fd(),
            &stored::encode(self, StorageFormat::V1).map_err(io::Error::other)?,
            None,
        )?)
    }

    /// Sends this report, and waits for the permission to go on.
    fn send_and_wait(&self, parent: &OwnedFd) -> io::Result<()> {
        self.send(parent)?;
        let mut message = [0; RUN_MESSAGE.len()];
        fds::receive(parent.as_fd(), &mut message)?;
        if message == RUN_MESSAGE { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    /// Returns the warning that comes with a success, if any.
    async fn receive(restorer: &Link) -> Result<Option<String>, ResumeError> {
        let report = restorer.receive_from_user().await.and_then(|message| stored::decode(&message).ok());
        match report {
            Some(Report::Done(warning)) => Ok(warning),
            Some(Report::Late(path)) => Err(ResumeError::Late(path)),
            Some(Report::Failed(failure)) => Err(ResumeError::Failed(failure)),
            None => {
                Err(ResumeError::Failed(RestoreFailure::new("the process that restores it has been killed")))
            }
        }
    }
}

impl From<io::Error> for ResumeError {
    fn from(error: io::Error) -> ResumeError {
        ResumeError::Failed(RestoreFailure::new(error.to_string()))
    }
}

/// The context in which a job's parent resumes an attempt. The parent must have no other threads.
pub(super) struct Resumption<'a> {
    pub(super) record: &'a TaskRecord,
    pub(super) lock: &'a RecordLock,
    pub(super) launch: &'a Launch,
    pub(super) parent: &'a Process,
    pub(super) cgroup: Option<&'a TaskCgroup>,
    pub(super) guessed: GuessedFiles<'a>,
    pub(super) rollback: Option<&'a PendingRollback>,
    /// Whether no user has asked for this try. It then waits for late files.
    pub(super) is_patient: bool,
}

impl Resumption<'_> {
    /// Returns the program, and the writers that continue its output in `output_dir`.
    pub(super) async fn resume(
        &self,
        output_dir: &Path,
        signals: &mut ParentSignals,
    ) -> Result<(RunningProgram, [OutputWriter; 2]), ResumeError> {
        let resumed = self.try_resume(output_dir, signals).await;
        match resumed {
            Ok(_) | Err(ResumeError::Ended(_)) => self.record.remove_checkpoint(),
            Err(ResumeError::Failed(_) | ResumeError::Interrupted | ResumeError::Late(_)) => {}
        }
        resumed.inspect_err(|_| skeleton::kill_descendants())
    }

    async fn try_resume(
        &self,
        output_dir: &Path,
        signals: &mut ParentSignals,
    ) -> Result<(RunningProgram, [OutputWriter; 2]), ResumeError> {
        let (began, helpers) = (Instant::now(), self.start_helpers()?);
        if self.rollback.is_some() {
            self.supervise_rollback(&helpers.restorer, signals, began).await?;
        }
        let (restorer, program) = tokio::select! {
            restored = self.wait_for_tree(helpers) => restored?,
            error = self.interruption(signals, began) => return Err(error),
        };
        let lost = |why: &str| {
            ResumeError::Ended(AttemptEnd::Lost {
                reason: format!("it was lost while it was resumed: {why}"),
            })
        };
        self.rollback
            .iter()
            .try_for_each(|rollback| output::cut_back(output_dir, rollback.output_lengths))?;
        let writers = OutputWriter::continuing_pair(output_dir)?;
        self.record.write_started(self.lock, &program.started)?;
        self.record.clear_suspended(self.lock).map_err(|error| lost(&error.to_string()))?;
        restorer.send(RUN_MESSAGE, None).map_err(|errno| lost(&errno.to_string()))?;
        tokio::select! {
            reply = Report::receive(&restorer) => match reply {
                Ok(_) => Ok((program, writers)),
                Err(ResumeError::Failed(failure)) => Err(lost(&failure.reason)),
                Err(_) => Err(lost("its restorer has sent an invalid report")),
            },
            _ = self.interruption(signals, Instant::now()) => Err(lost("that was interrupted")),
        }
    }

    /// Waits until the outputs have gone back. An interruption lets the changes end, or a file could be left half rewritten.
    async fn supervise_rollback(
        &self,
        restorer: &Link,
        signals: &mut ParentSignals,
        began: Instant,
    ) -> Result<(), ResumeError> {
        tokio::select! {
            copied = Report::receive(restorer) => drop(copied?),
            error = self.interruption(signals, began) => return Err(error),
        }
        restorer.send(RUN_MESSAGE, None).map_err(io::Error::from)?;
        tokio::select! {
            changed = Report::receive(restorer) => changed.map(drop),
            error = self.interruption(signals, began) => {
                // The owner can stop the restorer.
                let _ = timeout(TRANSFER_TIMEOUT_MIN, Report::receive(restorer)).await;
                Err(error)
            }
        }
    }

    /// Waits for a reason to give up. The time limit counts from `began`.
    async fn interruption(&self, signals: &mut ParentSignals, began: Instant) -> ResumeError {
        let limit = transfer_timeout(self.launch);
        while signals.shutdown_end().await.is_none() {
            if self.record.is_stop_requested() {
                let end = self.record.requested_attempt_end();
                return ResumeError::Ended(end.unwrap_or(AttemptEnd::Signal(libc::SIGKILL)));
            }
            if limit.is_some_and(|limit| began.elapsed() > limit) {
                return ResumeError::Failed(RestoreFailure::new(
                    "restoring it has taken longer than its time limit",
                ));
            }
            sleep(STOP_POLL_INTERVAL).await;
        }
        ResumeError::Interrupted
    }

    fn start_helpers(&self) -> io::Result<Helpers> {
        if self.record.is_stored_script_used()? {
            // A reboot has emptied the run directory.
            AttemptScript::of(self.launch).map_or(Ok(()), |script| script.write_copy())?;
        }
        let (checkpoint, owner) = (self.record.open_checkpoint()?, &self.launch.owner);
        let update = self.record.open_update()?;
        let ((out, out_end), (err, err_end)) = (pipe_owned_by(owner)?, pipe_owned_by(owner)?);
        let (to_builder, to_restorer) = link::Link::pair()?;
        let (builder, builder_pid) = self.fork(vec![to_restorer.as_fd().as_raw_fd()], |parent| {
            let program = skeleton::build(&to_restorer, &self.credentials(), &Mounts::current()?);
            Ok(fds::send(parent.as_fd(), &program.map_or(0, |pid| pid.get()).to_ne_bytes(), None)?)
        })?;
        let mut kept = vec![
            to_builder.as_fd().as_raw_fd(),
            checkpoint.as_raw_fd(),
            out_end.as_raw_fd(),
            err_end.as_raw_fd(),
        ];
        let [existed, recreated] = [self.record.existed_list(), self.record.recreated_list(owner.uid)]
            .map(|path| CheckpointFile::open_list(&path));
        let kind =
            if self.rollback.is_some() { CheckpointKind::Periodic } else { CheckpointKind::Suspension };
        let code = self.record.open_code(kind)?;
        kept.extend(update.iter().chain(&existed).chain(&recreated).chain(&code).map(File::as_raw_fd));
        let saved = SavedFiles {
            checkpoint,
            update,
            existed,
            recreated,
            code,
            is_outdated: self.record.has_mark(Mark::Outdated) && self.rollback.is_none(),
        };
        let waits_for_files = self.is_patient && BootPatience::current(&self.launch.wardens).is_some();
        let (restorer, _) = self.fork(kept, move |parent| {
            let (outputs, mut kept) = ([out_end, err_end], None);
            let restored =
                self.run_restorer((saved, waits_for_files), &to_builder, outputs, parent, &mut kept);
            let failure = |error| Report::Failed(RestoreFailure::of(&error, self.guessed, kept.as_deref()));
            restored.unwrap_or_else(failure).send(parent)
        })?;
        Ok(Helpers { restorer, builder, builder_pid, outputs: [out, err] })
    }

    /// Returns the complete tree, which is still stopped.
    async fn wait_for_tree(&self, helpers: Helpers) -> Result<(Link, RunningProgram), ResumeError> {
        let Helpers { restorer, builder, builder_pid, outputs } = helpers;
        let restore_warning = Report::receive(&restorer).await?;
        let pid =
            builder.receive().await.and_then(|(bytes, _)| bytes.try_into().ok()).map(u32::from_ne_bytes);
        // Only then is the program this process's child.
        wait_child(builder_pid).map_err(io::Error::other)?;
        let program = pid.and_then(procfs::process).filter(|program| program.parent == self.parent.pid);
        let program = program.ok_or_else(|| io::Error::other("the restored program has been killed"))?;
        let started = StartedProcess {
            is_resumed: true,
            restore_warning,
            ..StartedProcess::below(self.parent, &program, self.launch.owner.uid, self.cgroup)
        };
        Ok((
            restorer,
            RunningProgram { started, outputs: register_outputs(outputs)?, deadline: None, gate: None },
        ))
    }

    /// Runs in the restorer, and returns its last report. `kept` gets a warning if outputs have lost their later content.
    fn run_restorer(
        &self,
        (saved, waits_for_files): (SavedFiles, bool),
        builder: &link::Link,
        [out, err]: [OwnedFd; 2],
        parent: &OwnedFd,
        kept: &mut Option<String>,
    ) -> Result<Report, RestoreError> {
        let owner = &self.launch.owner;
        // This reads the process's own memory through `/proc`, which only root can.
        let _ = migration::vdso::Image::local();
        let guard = self.rollback.map(|_| OpenGuard::start(&self.credentials())).transpose()?;
        confine::become_user(owner.uid, owner.gid, &owner.groups)
            .and_then(|()| confine::set_not_dumpable())
            .map_err(io::Error::from)?;
        // It must not go on changing the outputs of a job that has been given up. A change of IDs clears this signal.
        die_with_parent().map_err(io::Error::other)?;
        let missing = if waits_for_files { MissingCode::Refuse } else { MissingCode::Replace };
        let (mut checkpoint, null) = (saved.read(missing)?, File::open("/dev/null")?);
        // A rollback would create a missing output again, below a mount that is yet to come.
        if waits_for_files && let Some(path) = checkpoint.description.first_missing_path() {
            return Ok(Report::Late(shorten_reason(&path.to_string_lossy())));
        }
        if let Some(rollback) = self.rollback.zip(guard) {
            // Every user can read a warning, so it names no file.
            self.roll_back(&mut checkpoint, rollback, parent, |suffix| {
                *kept = Some(format!(
                    "its outputs have gone back, and their later content is in files that end with .{suffix}"
                ));
            })?;
        }
        let deleted = if self.rollback.is_some() { DeletedFiles::Named } else { DeletedFiles::Needed };
        let restorer = Restorer::new(&checkpoint, GrownOutput::KeepAppended, (deleted, self.guessed))?;
        let restored = restorer.restore(builder, [null.as_fd(), out.as_fd(), err.as_fd()], |_| {})?;
        let mark = procfs::parent_and_start(restored.program)
            .map(|(_, ticks)| RunMark::new(restored.program.get(), ticks));
        let warning = restored.warning().into_iter().chain(kept.clone()).join("; ");
        Report::Done((!warning.is_empty()).then(|| shorten_reason(&warning))).send_and_wait(parent)?;
        restored.resume(mark).map(|()| Report::Done(None))
    }

    /// Takes the outputs back after a loss.
    fn roll_back(
        &self,
        checkpoint: &mut CheckpointFile,
        (pending, guard): (&PendingRollback, OpenGuard),
        parent: &OwnedFd,
        on_kept: impl FnOnce(&str),
    ) -> Result<(), RestoreError> {
        let rollback = Rollback {
            is_shared: &|path| is_shared_by_tasks(self.launch, path),
            is_private: &|path| {
                TaskDirectory::of(self.launch).is_some_and(|directory| directory.contains(path))
            },
            before_changes: &|| Report::Done(None).send_and_wait(parent),
            guard,
            ended_at: UNIX_EPOCH + Duration::from_millis(pending.gone_unix_ms),
            is_agreed: self.guessed == GuessedFiles::OmitReported(SHARED_OUTPUTS_RECEIPT),
        };
        rollback.apply(checkpoint, on_kept)?;
        Ok(Report::Done(None).send(parent)?)
    }

    fn credentials(&self) -> Credentials {
        let JobOwner { uid, gid, groups, .. } = self.launch.owner.clone();
        Credentials { uid, gid, groups }
    }

    /// Runs `work` in a child that has the job's limits, the descriptors `kept`, and a socket to this process.
    fn fork(
        &self,
        mut kept: Vec<RawFd>,
        work: impl FnOnce(&OwnedFd) -> io::Result<()>,
    ) -> io::Result<(Link, LocalPid)> {
        let (socket, childs_end) = fds::socket_pair()?;
        kept.extend([0, 1, 2, childs_end.as_raw_fd()]);
        let child = || {
            enter_cgroup(self.cgroup);
            inherited::reset()?;
            spawn::close_fds_except(&kept)?;
            rustix::process::setsid()?;
            self.launch.setting.limits.iter().try_for_each(limits::set_limit)?;
            work(&childs_end)
        };
        let pid = fork_child(|| i32::from(child().is_err())).map_err(io::Error::other)?;
        Ok((Link::new(socket)?, pid))
    }
}

/// The two processes that restore a tree, and the pipes from which its output is read.
struct Helpers {
    restorer: Link,
    builder: Link,
    builder_pid: LocalPid,
    outputs: [OwnedFd; 2],
}

/// The files from which a suspended attempt is restored.
struct SavedFiles {
    checkpoint: File,
    update: Option<File>,
    existed: Option<File>,
    recreated: Option<File>,
    code: Option<File>,
    is_outdated: bool,
}

impl SavedFiles {
    fn read(self, missing: MissingCode) -> Result<CheckpointFile, RestoreError> {
        let mut checkpoint = CheckpointFile::open(self.checkpoint)?;
        self.update.iter().try_for_each(|update| checkpoint.apply_update(update))?;
        self.existed.iter().for_each(|list| checkpoint.read_existed_list(list));
        checkpoint.set_hidden_files_aside();
        checkpoint.recreated_list = self.recreated;
        checkpoint.may_lack_changes = self.is_outdated;
        // The restore reports what fails here. If it is refused, the list must have the entries that it would have created.
        let _ = create_temporary_files(&checkpoint, self.existed.as_ref());
        checkpoint.use_copies_of_changed_code(self.code.as_ref(), missing);
        Ok(checkpoint)
    }
}

/// Returns whether the other tasks of an array probably have the same file, because its path lacks this one's index.
fn is_shared_by_tasks(launch: &Launch, path: &Path) -> bool {
    let name = path.strip_prefix(OsStr::from_bytes(&launch.setting.dir)).unwrap_or(path).to_string_lossy();
    let mut numbers = name.split(|letter: char| !letter.is_ascii_digit());
    launch.is_of_array() && !numbers.any(|number| number.parse() == Ok(launch.task.index))
}

/// Shows that a `homing resume` has printed which outputs may hold the work of others.
const SHARED_OUTPUTS_RECEIPT: &str = "outputs";

const RUN_MESSAGE: &[u8] = b"go";

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);
