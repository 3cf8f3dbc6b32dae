//! Saves the process tree of an attempt in its record, and keeps it frozen or kills it.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use checkpoint::Progress;
use checkpoint::caller::HELPER_SUBCOMMAND;
use checkpoint::code_store::CodeStore;
use checkpoint::description::CopyPlace;
use checkpoint::link::Link;
use checkpoint::save::kept::KeptTree;
use checkpoint::save::{self, Copies, Destination, ExpectedProcess, JobScope, Order, Saves};
use cluster::queue::{KeptTask, SuspendCause};
use machine::pid::LocalPid;
use machine::runs::FileId;
use machine::sys::pidfd;
use tokio::task::spawn_blocking;

use super::kept::KeptProcesses;
use super::renewal::Renewals;
use crate::launch::Launch;
use crate::quota::{check_checkpoint_size, checkpoint_room};
use crate::record::{CheckpointKind, Keeping, Mark, StartedProcess, TaskRecord};

/// Suspends the program of one attempt.
#[derive(Clone)]
pub(super) struct Suspender {
    pub(super) record: TaskRecord,
    pub(super) launch: Launch,
    /// The pipes of standard output and standard error.
    pub(super) pipes: [Option<FileId>; 2],
    /// When the attempt was first started.
    pub(super) started_unix_ms: u64,
}

/// Why a program has not been suspended.
pub(super) enum SuspendError {
    /// The program continues.
    Refused(String),
    /// The helper has died while it was killing the processes, or releasing their memory.
    Interrupted,
}

/// A program that has been suspended.
pub(super) struct Suspension {
    /// When the program was frozen for the last time. It has run between the earlier tries.
    pub(super) frozen_at: Instant,
    /// Its processes, unless they have been killed or cannot run any more.
    pub(super) kept: Option<KeptProcesses>,
}

/// A try that has succeeded.
struct Saved {
    link: Link,
    /// The file, which is locked.
    checkpoint: File,
    order: Order,
    frozen_at: Instant,
}

impl Suspender {
    /// Carries out the request in the record.
    pub(super) async fn suspend(
        &self,
        program: &StartedProcess,
        cause: SuspendCause,
    ) -> Result<Suspension, SuspendError> {
        let (suspender, program) = (self.clone(), program.clone());
        let saved = spawn_blocking(move || suspender.save_most(&program, cause))
            .await
            .unwrap_or(Err(SuspendError::Interrupted));
        saved.inspect_err(|_| self.record.remove_checkpoint())
    }

    /// Saves as much as the program allows, and the request.
    fn save_most(&self, program: &StartedProcess, cause: SuspendCause) -> Result<Suspension, SuspendError> {
        let choices: &[Saves] = match self.record.requested_keeping() {
            None => {
                let Saved { frozen_at, .. } =
                    self.save(program, cause, None)?.map_err(SuspendError::Refused)?;
                return Ok(Suspension { frozen_at, kept: None });
            }
            Some(Keeping::IfSaved) => &[Saves::Everything],
            Some(Keeping::Always) => &[Saves::Everything, Saves::Memory, Saves::Nothing],
            Some(Keeping::Unsaved) => &[Saves::Nothing],
        };
        let mut refusals = Vec::new();
        for saves in choices.iter().copied() {
            let Saved { link, checkpoint, order, frozen_at } = match self.save(program, cause, Some(saves))? {
                Ok(saved) => saved,
                Err(reason) => {
                    refusals.push(reason);
                    continue;
                }
            };
            let tree = match KeptTree::new(link, &patience(&self.record, &self.launch)) {
                Ok(tree) => tree,
                Err(error) => {
                    tracing::warn!(%error, "cannot keep the processes of a suspended job");
                    // Nothing has checked for input since the processes were frozen.
                    let is_saved = saves == Saves::Everything
                        && self.record.set_mark_durably(Mark::Disturbed, true).is_ok();
                    return is_saved
                        .then_some(Suspension { frozen_at, kept: None })
                        .ok_or(SuspendError::Interrupted);
                }
            };
            refusals.dedup();
            let reason = shorten_reason(&refusals.join("; "));
            let state = KeptTask {
                unsaved_reason: (saves != Saves::Everything).then_some(reason),
                is_only_stopped: saves == Saves::Nothing,
                memory_bytes: Some(tree.memory_bytes).filter(|bytes| *bytes >= KEPT_BYTES_MIN).unwrap_or(0),
                ..KeptTask::default()
            };
            let renewals = Renewals::new(self.record.clone(), self.launch.clone(), order);
            return Ok(Suspension {
                frozen_at,
                kept: Some(KeptProcesses { tree, checkpoint, state, renewals }),
            });
        }
        Err(SuspendError::Refused(refusals.pop().unwrap_or_default()))
    }

    /// Starts a helper that saves the program. After the inner error, saving less may work.
    fn save(
        &self,
        program: &StartedProcess,
        cause: SuspendCause,
        keeps: Option<Saves>,
    ) -> Result<Result<Saved, String>, SuspendError> {
        let prepare = || {
            let file = self.record.create_checkpoint(self.launch.owner.uid)?;
            // A signal that arrives during the commit is lost, so nothing slow is left for it.
            self.record.sync_launch()?;
            io::Result::Ok((file, self.start_helper()?))
        };
        let (file, (link, helper)) = match prepare() {
            Ok(prepared) => prepared,
            Err(error) => return Ok(Err(format!("its home cannot save it: {error}"))),
        };
        let order = self.order(program, keeps, cause == SuspendCause::Drain);
        let mut destination = RecordFile {
            suspender: self,
            file,
            helper,
            began: Instant::now(),
            frozen_at: None,
            is_committed: false,
            is_away: false,
        };
        match save::save(&link, &order, &mut destination, "") {
            Ok(_) => {
                let frozen_at = destination.frozen_at.unwrap_or_else(Instant::now);
                Ok(Ok(Saved { link, checkpoint: destination.file, order, frozen_at }))
            }
            Err(_) if destination.is_committed => Err(SuspendError::Interrupted),
            Err(failure) => {
                let reason = shorten_reason(&failure.why.join("; "));
                // If it came home just now, the next try would save less than it could.
                if destination.is_away { Err(SuspendError::Refused(reason)) } else { Ok(Err(reason)) }
            }
        }
    }

    /// Returns the order that saves and stops the program.
    pub(super) fn order(
        &self,
        program: &StartedProcess,
        keeps: Option<Saves>,
        precedes_reboot: bool,
    ) -> Order {
        let job = JobScope {
            parent: LocalPid::own(),
            pipes: self.pipes,
            memory_limit_bytes: self.launch.setting.memory_limit_bytes(),
            precedes_reboot,
            omits_input: false,
            keeps,
        };
        Order {
            program: LocalPid::new(program.pid),
            expected: Some(ExpectedProcess { start_ticks: program.start_ticks, uid: self.launch.owner.uid }),
            stops: true,
            started_unix_ms: Some(self.started_unix_ms),
            job: Some(job),
            copies: Copies { code: Some(CopyPlace::CodeStore), has_outputs: false },
        }
    }

    /// Returns the link to a new helper, and its pidfd.
    pub(super) fn start_helper(&self) -> io::Result<(Link, OwnedFd)> {
        let ((link, helpers_end), mut command) = (Link::pair()?, helper_command("suspend", &self.launch));
        // The parent reaps it like any other child.
        let helper = command.stdin(OwnedFd::from(helpers_end)).stdout(Stdio::null()).spawn()?;
        Ok((link, pidfd::open(helper.id())?))
    }
}

/// Returns the command of a checkpoint helper that does `task` for a job.
pub(crate) fn helper_command(task: &str, launch: &Launch) -> Command {
    let (mut command, owner) = (Command::new("/proc/self/exe"), &launch.owner);
    command.arg0("homing").arg("--socket").arg(&launch.agent).args([HELPER_SUBCOMMAND, task]).env_clear();
    command.args([owner.uid, owner.gid].iter().chain(&owner.groups).map(u32::to_string));
    command
}

struct RecordFile<'a> {
    suspender: &'a Suspender,
    file: File,
    helper: OwnedFd,
    began: Instant,
    /// When the helper began to write.
    frozen_at: Option<Instant>,
    is_committed: bool,
    is_away: bool,
}

impl Destination for RecordFile<'_> {
    fn file(&self) -> &File {
        &self.file
    }

    fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        self.frozen_at.get_or_insert_with(Instant::now);
        let Suspender { record, launch, .. } = self.suspender;
        allocate_within_share(record, launch, &self.file, bytes)
    }

    fn open_code_store(&mut self) -> Option<CodeStore> {
        open_code_store(&self.suspender.record, &self.suspender.launch, CheckpointKind::Suspension)
    }

    fn poll(&mut self, _: Option<Progress>) -> io::Result<()> {
        if transfer_timeout(&self.suspender.launch).is_some_and(|timeout| self.began.elapsed() > timeout) {
            pidfd::send_signal(self.helper.as_fd(), libc::SIGKILL)?;
            return Err(io::Error::other("saving it has taken longer than its time limit"));
        }
        if self.suspender.record.is_stop_requested() {
            Err(io::Error::other("it is being stopped"))
        } else {
            Ok(())
        }
    }

    fn on_away(&mut self) {
        self.is_away = true;
    }

    fn commit(&mut self) -> io::Result<()> {
        self.is_committed = true;
        Ok(())
    }
}

/// Allocates `bytes` for one of a record's checkpoints, if its user's share has room for them.
pub(super) fn allocate_within_share(
    record: &TaskRecord,
    launch: &Launch,
    file: &File,
    bytes: u64,
) -> io::Result<()> {
    let other_bytes = checkpoint_bytes(record).saturating_sub(file.metadata()?.blocks() * 512);
    let check = || check_checkpoint_size(record, launch.owner.uid, bytes + other_bytes);
    // Another task may have passed the first check at the same time.
    check().and_then(|()| save::allocate(file, bytes)).and_then(|()| check())
}

/// Opens the store for the code of a checkpoint whose content is allocated.
pub(super) fn open_code_store(
    record: &TaskRecord,
    launch: &Launch,
    kind: CheckpointKind,
) -> Option<CodeStore> {
    let open = || {
        let (room_bytes, _) = checkpoint_room(record, launch.owner.uid)?;
        // A job is better saved without its code than not at all, so the code leaves room for the next.
        let needed_bytes = checkpoint_bytes(record) * if kind == CheckpointKind::Periodic { 2 } else { 1 };
        record.open_code_store(kind, launch.owner.uid, room_bytes.saturating_sub(needed_bytes) / 2)
    };
    open().inspect_err(|error| tracing::warn!(%error, "cannot store the job's code")).ok()
}

fn checkpoint_bytes(record: &TaskRecord) -> u64 {
    record.checkpoint_usage().map_or(0, |(_, bytes)| bytes)
}

/// Cuts a reason to the length that a record takes.
pub(super) fn shorten_reason(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
}

/// Returns a check that fails once a step which begins now has taken too long, or the attempt is to be stopped.
pub(super) fn patience(record: &TaskRecord, launch: &Launch) -> impl Fn() -> io::Result<()> + Send + use<> {
    let (record, timeout, began) = (record.clone(), transfer_timeout(launch), Instant::now());
    move || match timeout {
        Some(timeout) if began.elapsed() > timeout => Err(io::ErrorKind::TimedOut.into()),
        _ if record.is_stop_requested() => Err(io::Error::other("it is being stopped")),
        _ => Ok(()),
    }
}

/// Returns how long a job may take to be saved or restored. Its owner can block either, as with a FUSE server, and must not
/// escape the time limit in that way.
pub(super) fn transfer_timeout(launch: &Launch) -> Option<Duration> {
    launch.time_limit_ms.map(|ms| Duration::from_millis(ms).max(TRANSFER_TIMEOUT_MIN))
}

pub(super) const TRANSFER_TIMEOUT_MIN: Duration = Duration::from_secs(600);

/// The memory from which frozen processes keep a part of their reservation.
const KEPT_BYTES_MIN: u64 = 16 << 20;

const REASON_CHARS_MAX: usize = 1000;
