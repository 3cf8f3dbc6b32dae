//! Saves the process tree of an attempt in its record, and kills it.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use checkpoint::Progress;
use checkpoint::caller::HELPER_SUBCOMMAND;
use checkpoint::link::Link;
use checkpoint::save::{self, Destination, JobScope, Order};
use machine::pid::LocalPid;
use machine::runs::FileId;
use tokio::task::spawn_blocking;

use crate::launch::Launch;
use crate::quota::check_checkpoint_size;
use crate::record::{StartedProcess, TaskRecord};

/// Suspends the program of one attempt.
#[derive(Clone)]
pub(super) struct Suspender {
    pub(super) record: TaskRecord,
    pub(super) launch: Launch,
    /// The pipes of standard output and standard error.
    pub(super) pipes: [Option<FileId>; 2],
}

/// Why a program has not been suspended.
pub(super) enum SuspendError {
    /// It continues.
    Refused(String),
    /// The helper has died while it was killing the processes.
    Interrupted,
}

impl Suspender {
    /// Writes the checkpoint, and kills the processes once it is safely on the disk.
    pub(super) async fn suspend(&self, program: &StartedProcess) -> Result<(), SuspendError> {
        let (suspender, program) = (self.clone(), LocalPid::new(program.pid));
        let saved =
            spawn_blocking(move || suspender.save(program)).await.unwrap_or(Err(SuspendError::Interrupted));
        saved.inspect_err(|_| self.record.remove_checkpoint())
    }

    fn save(&self, program: LocalPid) -> Result<(), SuspendError> {
        let refused = |error: io::Error| SuspendError::Refused(format!("its home cannot save it: {error}"));
        let file = self.record.create_checkpoint(self.launch.owner.uid).map_err(refused)?;
        let link = self.start_helper().map_err(refused)?;
        let job = Some(JobScope { parent: LocalPid::own(), pipes: self.pipes });
        let mut destination = RecordFile { suspender: self, file, is_committed: false };
        match save::save(&link, &Order { program, stops: true, job }, &mut destination, "") {
            Ok(_) => Ok(()),
            Err(_) if destination.is_committed => Err(SuspendError::Interrupted),
            Err(failure) => {
                Err(SuspendError::Refused(failure.why.join("; ").chars().take(REASON_CHARS_MAX).collect()))
            }
        }
    }

    fn start_helper(&self) -> io::Result<Link> {
        let ((link, helpers_end), owner) = (Link::pair()?, &self.launch.owner);
        let mut command = Command::new("/proc/self/exe");
        command.arg0("homing").arg("--socket").arg(&self.launch.agent).args([HELPER_SUBCOMMAND, "suspend"]);
        command.args([owner.uid, owner.gid].iter().chain(&owner.groups).map(u32::to_string));
        // The parent reaps it like any other child.
        command.env_clear().stdin(OwnedFd::from(helpers_end)).stdout(Stdio::null()).spawn()?;
        Ok(link)
    }
}

struct RecordFile<'a> {
    suspender: &'a Suspender,
    file: File,
    is_committed: bool,
}

impl Destination for RecordFile<'_> {
    fn file(&self) -> &File {
        &self.file
    }

    fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        let check = || check_checkpoint_size(&self.suspender.record, self.suspender.launch.owner.uid, bytes);
        // Another task may have passed the first check at the same time.
        check().and_then(|()| save::allocate(&self.file, bytes)).and_then(|()| check())
    }

    fn poll(&mut self, _: Option<Progress>) -> io::Result<()> {
        if self.suspender.record.is_stop_requested() {
            Err(io::Error::other("it is being stopped"))
        } else {
            Ok(())
        }
    }

    fn commit(&mut self) -> io::Result<()> {
        self.suspender.record.sync_launch()?;
        self.is_committed = true;
        Ok(())
    }
}

pub(super) const REASON_CHARS_MAX: usize = 1000;
