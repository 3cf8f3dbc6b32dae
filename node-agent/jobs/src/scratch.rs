//! The private directory of an attempt, which holds its scratch directory and the [ledger of its steps](crate::steps).
//!
//! Its name is random and is first seen when the program's process creates it, so no other user can take it. It belongs to
//! the job's owner, whose permissions are used for everything in it.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cluster::queue::{JobOwner, OsBytes};
use machine::user_files::Credentials;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, fstat, openat2, unlinkat};
use rustix::rand::{GetRandomFlags, getrandom};

use crate::launch::Launch;
use crate::steps::{self, Ledger};

/// A node's settings for scratch directories.
#[derive(Clone, Debug)]
pub struct ScratchSettings {
    /// The directory in which they are created.
    pub base: PathBuf,
    /// Whether `TMPDIR` names them too.
    pub is_tmpdir: bool,
}

impl Default for ScratchSettings {
    fn default() -> ScratchSettings {
        ScratchSettings { base: DEFAULT_BASE.into(), is_tmpdir: false }
    }
}

impl ScratchSettings {
    /// Gives an attempt its variables. Values that name the directory of the task that has submitted it are replaced.
    pub(crate) fn assign(&self, launch: &mut Launch) -> io::Result<()> {
        let mut random = [0; 8];
        getrandom(&mut random, GetRandomFlags::empty())?;
        let name = format!("{NAME_PREFIX}{}.{:016x}", launch.task, u64::from_ne_bytes(random));
        let path = self.base.join(name).join(SCRATCH).into_os_string().into_vec();
        let env = &mut launch.setting.env;
        let is_ours =
            |name: &OsBytes| [VARIABLE, SLURM_VARIABLE, TMPDIR].iter().any(|ours| name == ours.as_bytes());
        let has_tmpdir = |env: &[(OsBytes, OsBytes)]| env.iter().any(|(name, _)| name == TMPDIR.as_bytes());
        let had_tmpdir = has_tmpdir(env);
        env.retain(|(name, value)| {
            !is_ours(name) || !Path::new(OsStr::from_bytes(value)).ancestors().any(is_task_directory)
        });
        // A user's own value may name a directory whose files must stay.
        let has_own = env.iter().any(|(name, value)| name == SLURM_VARIABLE.as_bytes() && !value.is_empty());
        let is_tmpdir = self.is_tmpdir || had_tmpdir && !has_tmpdir(env);
        let names = [Some(VARIABLE), (!has_own).then_some(SLURM_VARIABLE), is_tmpdir.then_some(TMPDIR)];
        env.extend(names.into_iter().flatten().map(|name| (name.into(), path.clone())));
        Ok(())
    }
}

/// Returns the private directory to which a scratch directory belongs, if it is one.
#[must_use]
pub fn task_directory(scratch: &Path) -> Option<&Path> {
    scratch.parent().filter(|parent| is_task_directory(parent) && scratch.ends_with(SCRATCH))
}

fn is_task_directory(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_bytes().starts_with(NAME_PREFIX.as_bytes()))
}

/// The private directory of one attempt.
#[derive(Debug)]
pub(crate) struct TaskDirectory {
    /// Where it is unless that base is missing or full.
    planned: PathBuf,
    owner: JobOwner,
}

impl TaskDirectory {
    /// Returns `None` for an attempt that an earlier release has prepared.
    pub(crate) fn of(launch: &Launch) -> Option<TaskDirectory> {
        let (_, scratch) = launch.setting.env.iter().rfind(|(name, _)| name == VARIABLE.as_bytes())?;
        let planned = task_directory(Path::new(OsStr::from_bytes(scratch)))?.to_owned();
        Some(TaskDirectory { planned, owner: launch.owner.clone() })
    }

    /// One user who fills a file system must not keep the jobs of all others from starting.
    fn places(&self) -> impl Iterator<Item = PathBuf> {
        let name = self.planned.file_name().unwrap_or_default();
        [self.planned.clone()].into_iter().chain(OTHER_BASES.map(|base| Path::new(base).join(name)))
    }

    /// Creates the directory. The caller is the job's owner.
    pub(crate) fn create(&self) -> io::Result<()> {
        let create = |path: &Path| DirBuilder::new().mode(0o700).create(path);
        let is_full = |place: &PathBuf| {
            let disk = place.parent().and_then(|base| rustix::fs::statvfs(base).ok());
            disk.is_some_and(|disk| {
                disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN
                    || disk.f_files > 0 && disk.f_favail < FREE_INODES_MIN
            })
        };
        let mut first_error = None;
        for place in self.places().skip_while(is_full).chain(self.places()) {
            match create(&place)
                .and_then(|()| create(&place.join(SCRATCH)).inspect_err(|_| drop(fs::remove_dir(&place))))
            {
                Ok(()) => return Ok(()),
                Err(error) => drop(first_error.get_or_insert(error)),
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    /// Returns the directory that has been created, and makes the variables name it. It also creates a missing `TMPDIR`, or
    /// else replaces that. The caller is the job's owner.
    pub(crate) fn enter(&self, env: &mut [(OsString, OsString)]) -> PathBuf {
        let is_own =
            |place: &PathBuf| place.symlink_metadata().is_ok_and(|found| found.uid() == self.owner.uid);
        let place = self.places().find(is_own).unwrap_or_else(|| self.planned.clone());
        let planned = self.planned.join(SCRATCH);
        for (name, value) in env {
            let is_unusable = |path: &Path| {
                path.is_absolute()
                    && !path.exists()
                    && DirBuilder::new().recursive(true).mode(0o700).create(path).is_err()
            };
            if *value == planned || name == TMPDIR && is_unusable(Path::new(value)) {
                *value = place.join(SCRATCH).into();
            }
        }
        place
    }

    /// Returns whether a path is in the directory.
    pub(crate) fn contains(&self, path: &Path) -> bool {
        path.ancestors().any(|directory| directory.file_name() == self.planned.file_name())
    }

    /// Reads what the attempt's steps have recorded.
    pub(crate) fn read_ledger(&self) -> io::Result<Ledger> {
        self.as_owner(|| {
            let Some((_, directory, _)) = self.open() else { return Ok(Ledger::default()) };
            let mut bytes = Vec::new();
            if let Ok(file) =
                open_below(&directory, steps::LEDGER_FILE.as_ref(), OFlags::RDONLY | OFlags::NONBLOCK)
            {
                File::from(file).take(steps::LEDGER_BYTES_MAX).read_to_end(&mut bytes).unwrap_or_default();
            }
            let has_refusal = fstat(&directory)?.st_mode & steps::REFUSAL_MODE_BIT != 0;
            Ok(Ledger::from_bytes(&bytes, has_refusal))
        })
    }

    /// Removes the directory if it has no files of the program. Otherwise returns the command that removes it.
    pub(crate) fn remove(&self) -> io::Result<Option<Command>> {
        let left = self.as_owner(|| {
            let Some((base, directory, place)) = self.open() else { return Ok(None) };
            let remove_empty = || {
                let _ = unlinkat(&directory, SCRATCH, AtFlags::REMOVEDIR);
                unlinkat(&base, place.file_name().unwrap_or_default(), AtFlags::REMOVEDIR)
            };
            let remove_with_ledger = |_| {
                let _ = unlinkat(&directory, steps::LEDGER_FILE, AtFlags::empty());
                let _ = unlinkat(&directory, steps::RUNNING_DIRECTORY, AtFlags::REMOVEDIR);
                remove_empty()
            };
            Ok(remove_empty().or_else(remove_with_ledger).is_err().then_some(place))
        })?;
        Ok(left.map(|place| {
            let mut command = Command::new("/bin/sh");
            command
                .args(["-c", REMOVAL])
                .arg(place)
                .env_clear()
                .env("PATH", "/usr/bin:/bin")
                .current_dir("/");
            command.uid(self.owner.uid).gid(self.owner.gid);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            command
        }))
    }

    /// Returns the base, the directory and its path. It enters no mount, which could wait for a user's FUSE server.
    fn open(&self) -> Option<(OwnedFd, OwnedFd, PathBuf)> {
        self.places().find_map(|place| {
            let base =
                rustix::fs::open(place.parent()?, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
            let directory = open_below(&base, place.file_name()?, OFlags::PATH | OFlags::DIRECTORY).ok()?;
            (fstat(&directory).ok()?.st_uid == self.owner.uid).then_some((base, directory, place))
        })
    }

    fn as_owner<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let JobOwner { uid, gid, groups, .. } = self.owner.clone();
        Credentials { uid, gid, groups }.run_as(work)
    }
}

fn open_below(directory: impl AsFd, name: &OsStr, flags: OFlags) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
    Ok(openat2(directory, name, flags | OFlags::CLOEXEC, Mode::empty(), resolve)?)
}

/// The variable that names a task's scratch directory.
pub const VARIABLE: &str = "HOMING_SCRATCH";

/// The name that many sites have for it.
pub const SLURM_VARIABLE: &str = "SLURM_TMPDIR";

const TMPDIR: &str = "TMPDIR";

/// Unlike `/tmp`, it survives a reboot.
pub const DEFAULT_BASE: &str = "/var/tmp";
const OTHER_BASES: [&str; 2] = ["/tmp", "/dev/shm"];

const FREE_BYTES_MIN: u64 = 256 << 10;
const FREE_INODES_MIN: u64 = 32;

const NAME_PREFIX: &str = "homing-task-";
const SCRATCH: &str = "tmp";

/// Go's module cache and many archives have read-only directories.
const REMOVAL: &str = r#"rm -rf --one-file-system "$0" && exit
    find "$0" -xdev -type d ! -perm -700 -exec chmod u+rwx {} ';'
    rm -rf --one-file-system "$0""#;
