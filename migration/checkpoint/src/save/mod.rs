//! Saves a tree. A [helper] does the work, for a client that provides the file and decides when it is complete.
//!
//! ```text
//! client                          helper
//!   Order, with the file  ──▶     brings the tree home, freezes and inspects it
//!                         ◀──     Reserve
//!   Proceed               ──▶     writes the file
//!                         ◀──     Progress ..., Saved
//!   Proceed               ──▶     kills the tree, or releases its memory, if it is to stop
//!                         ◀──     Done
//! ```
//! If the client closes the link, or the helper dies, before the last `Proceed`, the tree continues. A helper that
//! [keeps](kept) a tree goes on after `Done`.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use machine::pid::LocalPid;
use machine::runs::FileId;
use migration::leave::capture::CaptureError;
use migration::leave::freeze::FreezeError;
use migration::process::tracee::TraceError;
use serde::{Deserialize, Serialize};

use crate::code_store::CodeStore;
use crate::content::Progress;
use crate::description::CopyPlace;
use crate::link::Link;

mod changed_files;
mod channels;
mod code;
mod credentials;
mod descriptors;
mod disks;
mod files;
pub mod helper;
mod inspect;
pub mod kept;
mod locks;
mod memory;
mod notifiers;
mod orphans;
mod outsiders;
mod process;
mod ptracers;
mod release;
mod sandbox;
mod semaphores;
mod services;
mod signals;
pub mod survey;
mod tcp;
mod temporary;
mod terminals;

pub use temporary::is_read_since;
mod timers;
mod tree;
mod tuning;

/// A request to a helper to save a tree.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    /// The first process.
    #[serde(with = "crate::link::local_pid")]
    pub program: LocalPid,
    /// The identity of that process, as the client has checked it. Release 0.3.0 omits it.
    #[serde(default)]
    pub expected: Option<ExpectedProcess>,
    /// Whether the tree stops once the checkpoint is complete. It is killed, unless [`JobScope::keeps`] is set.
    pub stops: bool,
    /// When the program was first started, if it has been restored since.
    pub started_unix_ms: Option<u64>,
    /// Set if the tree is a job's.
    pub job: Option<JobScope>,
    /// Which files are saved with their content, although they have a path.
    #[serde(default)]
    pub copies: Copies,
}

/// The files that a checkpoint copies.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Copies {
    /// Where the executables, libraries and scripts go.
    pub code: Option<CopyPlace>,
    /// Whether it has the outputs that a [rollback](crate::restore::Rollback) must rewrite.
    pub has_outputs: bool,
}

/// Distinguishes a process from a later one with its PID, and from itself after a change of user.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ExpectedProcess {
    /// Its start time.
    pub start_ticks: u64,
    /// Its user, who owns the checkpoint's file.
    pub uid: u32,
}

/// The facts about a job's tree that only its parent knows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JobScope {
    /// The job's parent. All its children belong to the tree, except the helper.
    #[serde(with = "crate::link::local_pid")]
    pub parent: LocalPid,
    /// The pipes of standard output and standard error.
    pub pipes: [Option<FileId>; 2],
    /// The memory beyond which the restored job would be killed.
    pub memory_limit_bytes: Option<u64>,
    /// Whether a reboot follows, so that all temporary files must be saved.
    pub precedes_reboot: bool,
    /// Whether waiting connections and inotify events are left out. The helper then reports them as new input.
    pub omits_input: bool,
    /// Set if the processes stay frozen instead of being killed.
    pub keeps: Option<Saves>,
}

/// What is written of a tree whose processes stay frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Saves {
    /// A checkpoint.
    Everything,
    /// The private memory, in a file that only its helper can use.
    Memory,
    /// Nothing, so the tree keeps its memory.
    Nothing,
}

impl Order {
    fn keeps(&self) -> Option<Saves> {
        self.job.as_ref()?.keeps
    }

    fn saves(&self) -> Saves {
        self.keeps().unwrap_or(Saves::Everything)
    }
}

/// A summary of a finished checkpoint.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// The number of processes.
    pub processes: usize,
    /// The size of the file.
    pub bytes: u64,
    /// For each standard stream, whether a restore replaces it.
    pub replaced_streams: [bool; 3],
    /// Whether a restore needs the rest of the standard input.
    #[serde(default)]
    pub needs_input: bool,
    /// Whether a restore needs temporary files that the checkpoint lacks.
    #[serde(default)]
    pub lacks_temporary_files: bool,
    /// Whether it has copies of code.
    #[serde(default)]
    pub has_code: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Report {
    /// The file will grow to this size.
    Reserve(u64),
    /// The client replies with the room and the two directories of a [`CodeStore`], or without a descriptor.
    OpenCodeStore,
    Progress(Progress),
    Saved(Summary),
    Done,
    /// The tree has not come home, for this reason.
    Away(String),
    Failed {
        is_refusal: bool,
        why: Vec<String>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
struct Proceed;

/// The owner of the file that a checkpoint is written to.
pub trait Destination {
    /// Returns the file, which is empty at first.
    fn file(&self) -> &File;

    /// Allocates space for a file of this size.
    ///
    /// # Errors
    /// An error ends the checkpoint.
    fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        allocate(self.file(), bytes)
    }

    /// Opens the store for an order with [`CopyPlace::CodeStore`]. Without one, the checkpoint has no copies.
    fn open_code_store(&mut self) -> Option<CodeStore> {
        None
    }

    /// Is called several times a second, with the progress if there is any.
    ///
    /// # Errors
    /// An error ends the checkpoint.
    fn poll(&mut self, progress: Option<Progress>) -> io::Result<()>;

    /// Is called before the checkpoint fails because the tree has not come home.
    fn on_away(&mut self) {}

    /// Gives the complete, synced file its name.
    ///
    /// # Errors
    /// An error lets the tree continue.
    fn commit(&mut self) -> io::Result<()>;
}

/// Allocates a file's blocks, if its file system can.
///
/// # Errors
/// Fails if they are not available.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, bytes) {
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => Ok(()),
        allocated => Ok(allocated?),
    }
}

/// Asks the helper at the other end of `link` to carry out an order. `what` starts the message of a failure.
///
/// # Errors
/// `Refused` if the tree cannot be saved. It continues after any error before [`Destination::commit`] has succeeded.
pub fn save(
    link: &Link,
    order: &Order,
    destination: &mut dyn Destination,
    what: &str,
) -> Result<Summary, Failure> {
    let failed = |error: io::Error| Failure::new(ExitCode::Failed, what, error);
    let lost = |error| Failure::new(ExitCode::Failed, what, format!("the helper has failed: {error}"));
    // A helper that refuses its caller may have exited already, and its reason is read below.
    let _ = link.send(order, Some(destination.file().as_fd()));
    let (mut progress, mut saved) = (None, None);
    loop {
        if saved.is_none() {
            destination.poll(progress).map_err(failed)?;
        }
        if !link.is_readable_within(POLL_INTERVAL) {
            continue;
        }
        match link.receive().map_err(lost)? {
            Report::Progress(latest) => progress = Some(latest),
            Report::Reserve(bytes) => {
                destination.reserve(bytes).map_err(failed)?;
                link.send(&Proceed, None).map_err(lost)?;
            }
            Report::OpenCodeStore => match destination.open_code_store() {
                Some(CodeStore { shared, own, room_bytes }) => {
                    link.send(&room_bytes, Some(shared.as_fd()))
                        .and_then(|()| link.send_fd(own))
                        .map_err(lost)?;
                }
                None => link.send(&0_u64, None).map_err(lost)?,
            },
            Report::Saved(summary) => {
                destination.commit().map_err(failed)?;
                saved = Some(summary);
                link.send(&Proceed, None).map_err(lost)?;
            }
            Report::Done => return saved.ok_or_else(|| lost(io::ErrorKind::InvalidData.into())),
            Report::Away(why) => {
                destination.on_away();
                return Err(Failure::with_texts(ExitCode::Refused, what, vec![why]));
            }
            Report::Failed { is_refusal, why } => {
                let code = if is_refusal { ExitCode::Refused } else { ExitCode::Failed };
                return Err(Failure::with_texts(code, what, why));
            }
        }
    }
}

/// Why one try to save a tree has failed.
#[derive(Debug, thiserror::Error)]
enum SaveError {
    /// The tree has state that cannot be saved, which may be gone a moment later.
    #[error("{}", .0.join("; "))]
    Obstacles(Vec<String>),
    /// The tree is not at home, or not yet.
    #[error("{0}")]
    Away(String),
    #[error("{0}")]
    Refused(String),
    #[error("cannot write the checkpoint")]
    Write(#[source] io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Kernel(#[from] machine::sys::Errno),
    #[error(transparent)]
    Rustix(#[from] rustix::io::Errno),
    #[error(transparent)]
    Freeze(#[from] FreezeError),
    #[error(transparent)]
    Trace(#[from] TraceError),
    #[error(transparent)]
    Capture(#[from] CaptureError),
}

impl SaveError {
    fn obstacle(reason: impl Into<String>) -> SaveError {
        SaveError::Obstacles(vec![reason.into()])
    }

    /// Puts `subject` before each obstacle.
    fn about(self, subject: impl std::fmt::Display) -> SaveError {
        let SaveError::Obstacles(reasons) = self else { return self };
        SaveError::Obstacles(reasons.iter().map(|reason| format!("{subject}: {reason}")).collect())
    }

    /// Names the process that the obstacles belong to.
    fn in_process(self, pid: LocalPid) -> SaveError {
        self.about(format_args!("process {pid} ({})", machine::procfs::command(pid).unwrap_or_default()))
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);
