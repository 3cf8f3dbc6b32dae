//! Restores the process tree of a suspended attempt.
//!
//! The parent forks a builder, which is root and creates the processes, and a restorer, which is the job's owner and
//! alone reads the checkpoint. The restorer lets the tree run only after the record has stopped being suspended.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::time::Duration;

use checkpoint::caller::Mounts;
use checkpoint::file::CheckpointFile;
use checkpoint::restore::{
    DeletedFiles, GrownOutput, GuessedFiles, RestoreError, Restorer, create_temporary_files,
};
use checkpoint::{link, skeleton};
use cluster::queue::{AttemptEnd, JobOwner};
use machine::exit::error_chain;
use machine::mark::RunMark;
use machine::procfs::{self, Process};
use machine::sys::namespaces::{fork_child, wait_child};
use machine::sys::{confine, fds, inherited, spawn};
use machine::user_files::Credentials;
use migration::arrive::cgroups::TaskCgroup;
use tokio::time::{Instant, sleep};

use super::link::Link;
use super::signals::ParentSignals;
use super::spawn::{RunningProgram, enter_cgroup, pipe_owned_by, register_outputs};
use super::suspend::{shorten_reason, transfer_timeout};
use crate::launch::Launch;
use crate::limits;
use crate::record::{Mark, RecordLock, StartedProcess, TaskRecord};
use crate::script::AttemptScript;

/// Why an attempt has not been resumed. No process of it is left.
pub(super) enum ResumeError {
    /// The program has not run, so its checkpoint is still valid.
    Failed(RestoreFailure),
    /// The machine is shutting down. The checkpoint is still valid.
    Interrupted,
    /// The attempt is to be stopped, or a part of the program may have run.
    Ended(AttemptEnd),
}

/// Why a restore has failed.
pub(super) struct RestoreFailure {
    pub(super) reason: String,
    /// Set if it only lacks temporary files that the program may need.
    pub(super) guesses_receipt: Option<String>,
}

impl RestoreFailure {
    fn new(reason: impl Into<String>) -> RestoreFailure {
        RestoreFailure { reason: reason.into(), guesses_receipt: None }
    }

    /// Returns the restorer's message for an error.
    fn encode(error: &RestoreError) -> String {
        let RestoreError::GuessedFiles { receipt, .. } = error else {
            return shorten_reason(&error_chain(error));
        };
        // The queue may cut off the end.
        let reason = format!(
            "put these files right, requeue it, or resume again in this boot to continue with them as they are: {error}"
        );
        format!("{receipt}{RECEIPT_END}{}", shorten_reason(&reason))
    }

    fn decode(message: &str) -> RestoreFailure {
        match message.split_once(RECEIPT_END) {
            Some((receipt, reason)) => {
                RestoreFailure { reason: reason.into(), guesses_receipt: Some(receipt.into()) }
            }
            None => RestoreFailure::new(message),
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
}

impl Resumption<'_> {
    pub(super) async fn resume(&self, signals: &mut ParentSignals) -> Result<RunningProgram, ResumeError> {
        let resumed = self.try_resume(signals).await;
        match resumed {
            Ok(_) | Err(ResumeError::Ended(_)) => self.record.remove_checkpoint(),
            Err(ResumeError::Failed(_) | ResumeError::Interrupted) => {}
        }
        resumed.inspect_err(|_| skeleton::kill_descendants())
    }

    async fn try_resume(&self, signals: &mut ParentSignals) -> Result<RunningProgram, ResumeError> {
        let (restorer, program) = tokio::select! {
            restored = self.restore() => restored?,
            error = self.interruption(signals) => return Err(error),
        };
        let lost = |why: &str| {
            ResumeError::Ended(AttemptEnd::Lost {
                reason: format!("it was lost while it was resumed: {why}"),
            })
        };
        self.record.write_started(self.lock, &program.started)?;
        self.record.clear_suspended(self.lock).map_err(|error| lost(&error.to_string()))?;
        restorer.send(RUN_MESSAGE, None).map_err(|errno| lost(&errno.to_string()))?;
        tokio::select! {
            reply = receive_success(&restorer) => reply.map(|_| program).map_err(|failure| lost(&failure.reason)),
            _ = self.interruption(signals) => Err(lost("that was interrupted")),
        }
    }

    /// Waits for a reason to give up.
    async fn interruption(&self, signals: &mut ParentSignals) -> ResumeError {
        let (limit, began) = (transfer_timeout(self.launch), Instant::now());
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

    /// Returns the complete tree, which is still stopped, and the link to its restorer.
    async fn restore(&self) -> Result<(Link, RunningProgram), ResumeError> {
        if self.record.is_stored_script_used()? {
            // A reboot has emptied the run directory.
            AttemptScript::of(self.launch).map_or(Ok(()), |script| script.write_copy())?;
        }
        let (checkpoint, owner) = (self.record.open_checkpoint()?, &self.launch.owner);
        let update = self.record.open_update()?;
        let ((out, out_end), (err, err_end)) = (pipe_owned_by(owner)?, pipe_owned_by(owner)?);
        let (to_builder, to_restorer) = link::Link::pair()?;
        let (builder, builder_pid) = self.fork(vec![to_restorer.as_fd().as_raw_fd()], |parent| {
            let JobOwner { uid, gid, groups, .. } = owner.clone();
            let program =
                skeleton::build(&to_restorer, &Credentials { uid, gid, groups }, &Mounts::current()?);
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
        kept.extend(update.iter().chain(&existed).chain(&recreated).map(File::as_raw_fd));
        let saved = SavedFiles {
            checkpoint,
            update,
            existed,
            recreated,
            is_outdated: self.record.has_mark(Mark::Outdated),
        };
        let (restorer, _) = self.fork(kept, move |parent| {
            let restored =
                run_restorer(owner, (saved, self.guessed), &to_builder, [out_end, err_end], parent);
            let message =
                restored.map_or_else(|error| RestoreFailure::encode(&error), |()| SUCCESS_MESSAGE.into());
            Ok(fds::send(parent.as_fd(), message.as_bytes(), None)?)
        })?;
        drop(to_restorer);
        let restore_warning = receive_success(&restorer).await.map_err(ResumeError::Failed)?;
        let pid =
            builder.receive().await.and_then(|(bytes, _)| bytes.try_into().ok()).map(u32::from_ne_bytes);
        // Only then is the program this process's child.
        wait_child(builder_pid).map_err(io::Error::other)?;
        let program = pid.and_then(procfs::process).filter(|program| program.parent == self.parent.pid);
        let program = program.ok_or_else(|| io::Error::other("the restored program has been killed"))?;
        let started = StartedProcess {
            is_resumed: true,
            restore_warning,
            ..StartedProcess::below(self.parent, &program, owner.uid, self.cgroup)
        };
        Ok((
            restorer,
            RunningProgram { started, outputs: register_outputs([out, err])?, deadline: None, gate: None },
        ))
    }

    /// Runs `work` in a child that has the job's limits, the descriptors `kept`, and a socket to this process.
    fn fork(
        &self,
        mut kept: Vec<RawFd>,
        work: impl FnOnce(&OwnedFd) -> io::Result<()>,
    ) -> io::Result<(Link, machine::pid::LocalPid)> {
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

/// The files from which a suspended attempt is restored.
struct SavedFiles {
    checkpoint: File,
    update: Option<File>,
    existed: Option<File>,
    recreated: Option<File>,
    is_outdated: bool,
}

impl SavedFiles {
    fn read(self) -> Result<CheckpointFile, RestoreError> {
        let mut checkpoint = CheckpointFile::open(self.checkpoint)?;
        self.update.iter().try_for_each(|update| checkpoint.apply_update(update))?;
        self.existed.iter().for_each(|list| checkpoint.read_existed_list(list));
        checkpoint.set_hidden_files_aside();
        checkpoint.recreated_list = self.recreated;
        checkpoint.may_lack_changes = self.is_outdated;
        // The restore reports what fails here. If it is refused, the list must have the entries that it would have created.
        let _ = create_temporary_files(&checkpoint, self.existed.as_ref());
        Ok(checkpoint)
    }
}

/// Returns the warning that comes with a success, if any.
async fn receive_success(restorer: &Link) -> Result<Option<String>, RestoreFailure> {
    match restorer.receive_from_user().await {
        Some(message) => {
            let message = String::from_utf8_lossy(&message);
            let warning =
                message.strip_prefix(SUCCESS_MESSAGE).ok_or_else(|| RestoreFailure::decode(&message))?;
            Ok((!warning.is_empty()).then(|| warning.to_owned()))
        }
        None => Err(RestoreFailure::new("the process that restores it has been killed")),
    }
}

fn run_restorer(
    owner: &JobOwner,
    (saved, guessed): (SavedFiles, GuessedFiles<'_>),
    builder: &link::Link,
    [out, err]: [OwnedFd; 2],
    parent: &OwnedFd,
) -> Result<(), RestoreError> {
    // This reads the process's own memory through `/proc`, which only root can.
    let _ = migration::vdso::Image::local();
    confine::become_user(owner.uid, owner.gid, &owner.groups)
        .and_then(|()| confine::set_not_dumpable())
        .map_err(io::Error::from)?;
    let (checkpoint, null) = (saved.read()?, File::open("/dev/null")?);
    let restorer = Restorer::new(&checkpoint, GrownOutput::KeepAppended, (DeletedFiles::Needed, guessed))?;
    let restored = restorer.restore(builder, [null.as_fd(), out.as_fd(), err.as_fd()], |_| {})?;
    let mark = procfs::parent_and_start(restored.program)
        .map(|(_, ticks)| RunMark::new(restored.program.get(), ticks));
    let report = SUCCESS_MESSAGE.to_owned() + &restored.warning().unwrap_or_default();
    fds::send(parent.as_fd(), report.as_bytes(), None).map_err(io::Error::from)?;
    let mut message = [0; RUN_MESSAGE.len()];
    fds::receive(parent.as_fd(), &mut message).map_err(io::Error::from)?;
    if message == RUN_MESSAGE {
        restored.resume(mark)
    } else {
        Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
    }
}

/// Starts the restorer's report that the tree is complete, and later that it runs. A warning may follow. Any other message is an error.
const SUCCESS_MESSAGE: &str = "\0\0";

/// Follows the receipt in the restorer's message for [`RestoreError::GuessedFiles`]. No path contains it.
const RECEIPT_END: char = '\0';

const RUN_MESSAGE: &[u8] = b"go";

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);
