//! Restores a tree from a checkpoint, with no other permissions than its user's.
//!
//! Nothing of the tree runs, and no file is changed, before the whole checkpoint has been verified. The tree is killed
//! if the restorer exits before it has [resumed](Restored::resume) it.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use itertools::Itertools;
use machine::accounts::user_name;
use machine::exit::{ExitCode, Failure, error_chain};
use machine::mark::RunMark;
use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::{Errno, confine};
use machine::units::format_mib;
use migration::arrive::stub::BuildError;
use migration::cpu::{self, CpuFeatures};
use migration::process::tracee::{Stopped, TraceError, Waiter};
use rustix::process::Resource;

use crate::content::{self, ContentIndex, Progress, Store, Stores};
use crate::description::{AreaOwner, Description, Life, Omission};
use crate::file::{CheckpointFile, FormatError};
use crate::link::Link;
use crate::mounts::HiddenFiles;
use crate::skeleton::{Plan, Skeleton};
use crate::system_v;
use doubts::Obstacle;
use files::Files;
use open_files::{MappedOpenFiles, OpenFiles};
use process::EmptyProcess;
use tuning::{Tuner, with_group_of};

mod code;
mod copies;
mod doubts;
mod files;
mod journal_file;
mod locks;
mod memory;
mod notifiers;
mod open_files;
mod process;
mod rollback;
mod settings;
mod sockets;
mod tcp;
mod temporary;
mod terminals;
mod tuning;

pub use code::MissingCode;
pub use doubts::GuessedFiles;
pub use files::{FileState, GrownOutput};
pub(crate) use journal_file::JOURNAL_PREFIX;
pub use rollback::{OpenGuard, Rollback};
pub use temporary::{DeletedFiles, create_temporary_files};
pub(crate) use temporary::{
    EarlierRestores, earlier_restores, keep_from_cleaners, may_be_cleaned, undo_reboot,
};

/// Why a tree cannot be restored.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum RestoreError {
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error("it holds a program of {}", user_name(*.0))]
    OtherUser(u32),
    #[error("its program still runs, as process {0}")]
    StillRunning(u32),
    #[error("this CPU lacks {0}, which the program may use")]
    Cpu(String),
    #[error("it needs {} of memory, and {} are available", format_mib(*needed), format_mib(*available))]
    Memory { needed: u64, available: u64 },
    #[error("{}", .0.join("; "))]
    ChangedFiles(Vec<String>),
    #[error("{}", .0.join("; "))]
    GrownFiles(Vec<String>),
    #[error("{}", .0.join("; "))]
    SharedOutputs(Vec<String>),
    #[error("another program has locked {0}")]
    Locked(String),
    #[error("it may need {}", lines.join(" and "))]
    GuessedFiles { lines: Vec<String>, receipt: String },
    #[error("cannot {action} {path}")]
    File { action: &'static str, path: String, source: io::Error },
    #[error("{0}")]
    Skeleton(String),
    #[error("this user may not trace processes; the sysctl kernel.yama.ptrace_scope must be 0 or 1")]
    MayNotTrace,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error(transparent)]
    Trace(#[from] TraceError),
}

impl From<rustix::io::Errno> for RestoreError {
    fn from(errno: rustix::io::Errno) -> RestoreError {
        RestoreError::Io(errno.into())
    }
}

impl RestoreError {
    /// Returns the error for users. `what` is its first line.
    #[must_use]
    pub fn to_failure(&self, what: &str) -> Failure {
        let next = match self {
            RestoreError::OtherUser(_) => "restore it as that user",
            RestoreError::StillRunning(_) => "end that process first",
            RestoreError::Cpu(_) | RestoreError::Memory { .. } => "restore it on a machine that has this",
            RestoreError::ChangedFiles(_) => {
                "put the files back as they were at the checkpoint, with their owners and modes"
            }
            RestoreError::GrownFiles(_) => {
                "if the program itself has written those bytes, discard them with --truncate"
            }
            RestoreError::Locked(_) => "try again when that program has released the lock",
            RestoreError::GuessedFiles { .. } => {
                "put back what the program needs; --ignore-missing continues without the rest"
            }
            RestoreError::Format(FormatError::TooNew(_)) => "upgrade homing",
            _ => "",
        };
        let why = match self {
            RestoreError::ChangedFiles(files) | RestoreError::GrownFiles(files) => files.clone(),
            RestoreError::GuessedFiles { lines, .. } => {
                lines.iter().map(|file| format!("the program may need {file}")).collect()
            }
            _ => vec![error_chain(self)],
        };
        Failure {
            next: (!next.is_empty()).then(|| next.into()),
            ..Failure::with_texts(ExitCode::NotStarted, what, why)
        }
    }
}

/// A checkpoint that can be restored on this machine now.
#[derive(Debug)]
pub struct Restorer<'a> {
    checkpoint: &'a CheckpointFile,
    files: Files<'a>,
}

/// A tree that is complete, and stopped.
#[derive(Debug)]
pub struct Restored<'a> {
    /// The PID of the first process on this node.
    pub program: LocalPid,
    /// The PIDs of all processes on this node.
    pub pids: Vec<u32>,
    /// An ID that was in use, because of which the tree has a PID namespace and cannot migrate.
    pub taken_id: Option<u32>,
    /// The names of the settings that the user may not set, or that this machine lacks.
    pub lost_settings: Vec<&'static str>,
    /// The processes that get the mark of the run.
    marked: Vec<LocalPid>,
    files: Files<'a>,
    /// The threads of each process, the leader first.
    processes: Vec<Vec<Stopped>>,
}

impl<'a> Restorer<'a> {
    /// Checks the user, the machine and the files. It first creates the missing temporary files.
    ///
    /// # Errors
    /// Returns the first kind of obstacle.
    pub fn new(
        checkpoint: &'a CheckpointFile,
        grown: GrownOutput,
        (deleted, guessed): (DeletedFiles, GuessedFiles<'_>),
    ) -> Result<Restorer<'a>, RestoreError> {
        let tree = &checkpoint.description;
        check_machine(tree)?;
        confine::set_soft_limit((Resource::Nofile, u64::MAX)).map_err(io::Error::from)?;
        let HiddenFiles { mounts, entries } = &checkpoint.hidden;
        if let Some(mount) = mounts.iter().find(|mount| tree.uses(mount.as_path())) {
            return Err(files::file_error("use its files in", mount.as_path())(Obstacle::Hidden.into()));
        }
        locks::check_unused(tree)?;
        let mut lacking = temporary::restore(checkpoint, deleted)?;
        let hidden = mounts
            .iter()
            .chain(entries.iter().map(|entry| &entry.path).filter(|path| !mounts.contains(path)));
        lacking.extend(hidden.map(|path| (path.clone(), Obstacle::Hidden)));
        let files = Files::check(tree, grown);
        let shifted = files.iter().flat_map(|files| open_files::shifted_directories(tree, files));
        lacking.extend(shifted.map(|path| (path.clone(), Obstacle::OtherPositions)));
        let locked =
            files.iter().flat_map(|_| tree.locked_files()).filter(|path| !locks::guards_only_itself(path));
        lacking.extend(locked.map(|path| (path.clone(), Obstacle::Unlocked)));
        lacking.extend(tree.doubtful_locks.iter().map(|path| (path.clone(), Obstacle::LockOfMapping)));
        lacking
            .extend(system_v::tables_with_losses(tree).into_iter().map(|path| (path, Obstacle::IpcObject)));
        let copied = files.iter().flat_map(|_| locks::with_other_inodes(tree));
        lacking.extend(copied.map(|path| (path.clone(), Obstacle::OtherInode)));
        // A program can be restored in a copy of its directory, but a job continues where it was.
        if deleted == DeletedFiles::Needed && files.is_ok() {
            lacking.extend(tree.replaced_paths().map(|path| (path.clone(), Obstacle::OtherFile)));
        }
        doubts::check(lacking, guessed, |lacking| temporary::copy_deleted(tree, lacking))?;
        temporary::claim(tree);
        Ok(Restorer { checkpoint, files: files? })
    }

    /// Asks the builder at the other end of `link` to create the processes, and fills them. `streams` replace the standard
    /// streams that led out of the tree.
    ///
    /// # Errors
    /// Fails if the content is damaged or any step fails. The builder's parent must then kill the skeleton.
    pub fn restore(
        self,
        link: &Link,
        streams: [BorrowedFd<'_>; 3],
        mut report: impl FnMut(Progress),
    ) -> Result<Restored<'a>, RestoreError> {
        let Restorer { checkpoint, mut files } = self;
        let (tree, waiter) = (&checkpoint.description, Waiter::new().map_err(io::Error::from)?);
        let (plan, executables) = Plan::for_tree(tree).ok_or(io::Error::from(io::ErrorKind::InvalidData))?;
        let mut stores = Stores::default();
        files.copy_executables(&executables, &mut stores)?;
        let (sender, skeleton) = request_skeleton(link, &plan, &executables, &files)?;
        let (mut processes, mut marked, mut tuner) = (Vec::new(), Vec::new(), Tuner::default());
        let mut mapped = MappedOpenFiles::new(tree);
        for (index, (saved, pid)) in tree.processes.iter().zip(&skeleton.pids).enumerate() {
            let pid = LocalPid::new(*pid);
            let mut process = EmptyProcess::seize(pid, plan.reserved_region, &sender, &waiter)?;
            if index == 0 {
                files.copy_other_files(pid, &mut stores)?;
            }
            match &saved.life {
                Life::Zombie(status) => process.exit_with(*status)?,
                Life::Running(running) => {
                    let vdso =
                        memory::map(&mut process, running, &tree.vdso, (&files, &mut mapped), &mut tuner)?;
                    marked.extend((!settings::has_own_lock_limit(&running.settings)).then_some(pid));
                    stores.insert(AreaOwner::Process(index), Store::Process(pid, process.memory()?));
                    processes.push((process, running, saved.position, vdso));
                }
            }
        }
        let unused_copies = tree.files.iter().positions(|file| file.is_needed() && file.copy.is_some());
        unused_copies.for_each(|index| stores.insert(AreaOwner::File(index), Store::Ignored));
        checkpoint.read_stored_code(&stores)?;
        fill(checkpoint, &stores, &mut report)?;
        let program =
            LocalPid::new(*skeleton.pids.first().ok_or(io::Error::from(io::ErrorKind::InvalidData))?);
        let by_id = processes.iter_mut().map(|(process, _, position, _)| (position.pid, process)).collect();
        let mut open_files =
            OpenFiles::open(tree, (&files, mapped), streams, (program, skeleton.taken_id.is_some()), by_id)?;
        tuner.lost.extend((!open_files.keeps_terminal_names).then_some("the name of a pseudo-terminal"));
        let mut threads = Vec::new();
        for (mut process, running, position, vdso) in processes {
            open_files.install(&mut process, position.pid, &running.descriptors)?;
            let cwd = format!("/proc/{}/cwd", process.pid);
            threads.push(process.finish(running, position.parent.is_some(), vdso, &mut tuner)?);
            files.verify_directory(running.settings.directory.as_path(), cwd.as_ref())?;
        }
        files.finish()?;
        Ok(Restored {
            program,
            pids: skeleton.pids,
            taken_id: skeleton.taken_id.map(HomePid::get),
            lost_settings: tuner.lost.into_iter().collect(),
            marked,
            files,
            processes: threads,
        })
    }
}

impl Description {
    /// Returns a directory or file that a restore needs, and that does not exist.
    #[must_use]
    pub fn first_missing_path(&self) -> Option<&Path> {
        let is_on_other_mount = |path: &Path| {
            let mut unsaved = self.temporary.iter().filter(|entry| entry.omission == Omission::Unrecorded);
            unsaved.any(|entry| path.starts_with(entry.path.as_path()))
        };
        // The restore creates those, or they are gone for good.
        let is_temporary = |path: &Path| {
            crate::TEMPORARY_DIRECTORIES.iter().any(|top| path.starts_with(top)) && !is_on_other_mount(path)
        };
        let mut paths = self.directories().chain(self.used_paths());
        paths.find(|path| {
            !is_temporary(path) && !path.starts_with("/proc") && matches!(path.try_exists(), Ok(false))
        })
    }
}

impl Restored<'_> {
    /// Returns how the tree differs from the saved one, if it does.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let isolated = self
            .taken_id
            .map(|id| format!("it has a PID namespace and cannot migrate, because PID {id} is in use"));
        let lost = (!self.lost_settings.is_empty())
            .then(|| format!("it has lost these settings: {}", self.lost_settings.join(", ")));
        isolated.into_iter().chain(lost).reduce(|first, second| format!("{first}; {second}"))
    }

    /// Puts the run's mark on the processes, truncates the outputs that have grown, and lets the tree continue.
    ///
    /// # Errors
    /// Fails if a file cannot be truncated, or a process has been killed.
    pub fn resume(self, mark: Option<RunMark>) -> Result<(), RestoreError> {
        for pid in self.marked {
            // Without the mark, the processes are still found through their parents.
            let _ = mark.map(|mark| with_group_of(pid, || mark.mark_process(pid)));
        }
        self.files.truncate_grown()?;
        let threads: Vec<Stopped> = self.processes.into_iter().rev().flatten().collect();
        // A thread that another one kills cannot be detached, and must not take the others along later.
        threads.iter().try_for_each(|task| task.set_options(0))?;
        for task in threads {
            match task.detach(0) {
                Ok(()) | Err(TraceError::Died(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

fn check_machine(tree: &Description) -> Result<(), RestoreError> {
    if tree.origin.uid != rustix::process::geteuid().as_raw() {
        return Err(RestoreError::OtherUser(tree.origin.uid));
    }
    let (pid, start_ticks) = tree.origin.program;
    if tree.origin.boot_id == procfs::boot_id()
        && procfs::is_alive(pid, start_ticks)
        && !procfs::has_exited(pid)
    {
        return Err(RestoreError::StillRunning(pid));
    }
    let cpu = CpuFeatures::detect();
    let (features, registers) = (cpu.missing_features(&tree.cpu), cpu.missing_xfeatures(&tree.cpu));
    if !features.is_empty() {
        return Err(RestoreError::Cpu(cpu::summarize_features(&features)));
    }
    if registers != 0 {
        return Err(RestoreError::Cpu(cpu::xfeature_names(registers)));
    }
    let (needed, available) = (tree.memory_bytes(), procfs::available_memory_bytes()?);
    if needed > available { Err(RestoreError::Memory { needed, available }) } else { Ok(()) }
}

/// Sends the builder its plan. Returns the socket that leads to descriptor 0 of every process, and the reply.
fn request_skeleton(
    link: &Link,
    plan: &Plan,
    executables: &[usize],
    files: &Files<'_>,
) -> Result<(Link, Skeleton), RestoreError> {
    let (sender, receiver) = Link::pair()?;
    let executables =
        executables.iter().map(|file| files.open(*file, libc::O_RDONLY)).collect::<Result<Vec<_>, _>>()?;
    let sent = link.send(plan, None).and_then(|()| link.send_fd(&receiver));
    let sent = sent.and_then(|()| executables.iter().try_for_each(|file| link.send_fd(file)));
    // A builder that refuses does not read all of that, which resets the connection once.
    let reply: Result<Skeleton, String> = match link.receive() {
        Err(error) if error.raw_os_error() == Some(libc::ECONNRESET) => link.receive(),
        reply => reply,
    }
    .map_err(|error| sent.err().unwrap_or(error))?;
    Ok((sender, reply.map_err(RestoreError::Skeleton)?))
}

/// Verifies the content, and copies it into the processes and deleted files.
fn fill(
    checkpoint: &CheckpointFile,
    stores: &Stores,
    report: &mut impl FnMut(Progress),
) -> Result<(), RestoreError> {
    let index = ContentIndex::new(&checkpoint.description.areas);
    let copy = |offset, block: &mut [u8]| {
        checkpoint.read_block(offset, block)?;
        Ok(index.for_each_part(offset, block, |owner, start, part| stores.get(owner)?.write(start, part))?)
    };
    content::for_each_block(checkpoint.description.content_bytes(), copy, |progress| {
        report(progress);
        Ok(())
    })
}

/// Repeats an attempt to trace a process of the skeleton, which admits its user just after root has released it.
fn when_traceable<T>(mut attach: impl FnMut() -> Result<T, TraceError>) -> Result<T, RestoreError> {
    let deadline = Instant::now() + TRACEABLE_TIMEOUT;
    loop {
        match attach() {
            Err(TraceError::Kernel { errno: Errno(libc::EPERM), .. }) if Instant::now() < deadline => {
                std::thread::sleep(TRACEABLE_POLL_INTERVAL);
            }
            Err(TraceError::Kernel { errno: Errno(libc::EPERM), .. }) => {
                return Err(RestoreError::MayNotTrace);
            }
            attached => return Ok(attached?),
        }
    }
}

const TRACEABLE_TIMEOUT: Duration = Duration::from_secs(10);
const TRACEABLE_POLL_INTERVAL: Duration = Duration::from_micros(200);
