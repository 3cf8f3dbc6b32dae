//! Runs the stored text of a job's script if its file has changed since the submission.
//!
//! The process that will execute the program compares the file, with the owner's permissions. If it differs, the job's
//! parent writes a copy into the run directory. All tasks of a job share it, so a user's share of the queue also limits
//! the space that copies take. The agent removes it when the job has finished.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::queue::{OsBytes, Queue, StoredScript};
use machine::clock::unix_ms;
use machine::user_files::{check_program, open_input};
use rustix::fs::{Access, OFlags, XattrFlags, access, fsetxattr};
use rustix::io::Errno;

use crate::launch::Launch;

/// Returns whether running `file` with this process's permissions would run the submitted text.
#[must_use]
pub fn is_unchanged(script: &StoredScript, file: &Path) -> bool {
    let read = || -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        open_input(file, OFlags::RDONLY)?.take(script.text.len() as u64 + 1).read_to_end(&mut text)?;
        Ok(text)
    };
    let can_run = script.path_index > 0 || access(file, Access::EXEC_OK).is_ok();
    can_run && file.is_file() && read().is_ok_and(|text| text == script.text)
}

/// The script of one attempt.
pub(crate) struct AttemptScript<'a> {
    launch: &'a Launch,
    stored: &'a StoredScript,
    file: &'a Path,
    arguments: &'a [OsBytes],
}

impl<'a> AttemptScript<'a> {
    /// Returns `None` if the job has no stored script.
    pub(crate) fn of(launch: &'a Launch) -> Option<AttemptScript<'a>> {
        let stored = launch.options.script.as_deref()?;
        let (file, arguments) = launch.command.get(stored.path_index..)?.split_first()?;
        Some(AttemptScript { launch, stored, file: Path::new(OsStr::from_bytes(file)), arguments })
    }

    /// Returns how long to wait before the file is compared. On an idle cluster, a loop that generates and submits
    /// scripts would otherwise rewrite the file just after the comparison, while the interpreter reads it.
    pub(crate) fn start_delay(&self) -> Option<Duration> {
        let age = Duration::from_millis(unix_ms().abs_diff(self.launch.submitted_unix_ms));
        TEMPORARY_SCRIPT_DELAY.checked_sub(age).filter(|_| self.stored.may_be_temporary)
    }

    /// Compares the file. It also counts as changed if another user could change it before it is executed, which is by
    /// name. The caller must have the owner's credentials and the job's working directory.
    pub(crate) fn has_changed(&self) -> bool {
        self.stored.has_no_file || check_program(self.file).is_err() || !is_unchanged(self.stored, self.file)
    }

    /// Returns the command that runs the copy. It names the interpreter, because `/run` is often mounted `noexec`.
    pub(crate) fn command_for_copy(&self) -> Vec<OsBytes> {
        [&self.stored.interpreter[..], &[self.copy_path().into_os_string().into_vec()], self.arguments]
            .concat()
    }

    /// Creates the copy atomically, unless another task has done so.
    pub(crate) fn write_copy(&self) -> io::Result<()> {
        let (dir, path) = (self.copy_dir(), self.copy_path());
        if path.try_exists()? {
            return Ok(());
        }
        for dir in [&copies_dir(&self.launch.wardens), &dir] {
            DirBuilder::new().recursive(true).mode(0o711).create(dir)?;
            fs::set_permissions(dir, Permissions::from_mode(0o711))?;
        }
        let new = dir.join(format!(".homing-{}.new", std::process::id()));
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o500).open(&new)?;
            file.write_all(&self.stored.text)?;
            allow_reading(&file, self.launch.owner.uid)?;
            fs::rename(&new, &path)
        };
        // If the removal fails too, the file goes with its directory.
        write().inspect_err(|_| drop(fs::remove_file(&new)))
    }

    fn copy_dir(&self) -> PathBuf {
        // Job numbers are used again after a copy of the state directory was restored.
        let name = format!("{}-{}", self.launch.task.job, self.launch.submitted_unix_ms);
        copies_dir(&self.launch.wardens).join(name)
    }

    fn copy_path(&self) -> PathBuf {
        self.copy_dir().join(self.file.file_name().unwrap_or(OsStr::new("script")))
    }
}

/// Removes the copies of the scripts of finished jobs.
pub fn remove_unused_copies(wardens: &Path, queue: &Queue) {
    let is_over = |id: u64| queue.job(id).map_or(queue.was_job_id_issued(id), |job| job.is_finished());
    for entry in fs::read_dir(copies_dir(wardens)).into_iter().flatten().flatten() {
        let job = entry.file_name().to_str().and_then(|name| name.split_once('-')?.0.parse().ok());
        if job.is_some_and(is_over)
            && let Err(error) = fs::remove_dir_all(entry.path())
        {
            tracing::warn!("cannot remove {}: {error}", entry.path().display());
        }
    }
}

/// Returns the directory of the copies, which is beside that of the wardens in the node's run directory.
fn copies_dir(wardens: &Path) -> PathBuf {
    wardens.with_file_name("scripts")
}

/// Lets one user read and execute a file of root. It uses an ACL if possible, because the file's owner could make it
/// writable and fill the file system.
fn allow_reading(file: &File, uid: u32) -> io::Result<()> {
    // The layout and the tags of linux/posix_acl_xattr.h: owner, named user, group, mask, others.
    let entries: [(u16, u16); 5] = [(0x01, 0o5), (0x02, 0o5), (0x04, 0), (0x10, 0o5), (0x20, 0)];
    let mut acl = ACL_VERSION.to_le_bytes().to_vec();
    for (tag, permissions) in entries {
        acl.extend(tag.to_le_bytes().into_iter().chain(permissions.to_le_bytes()).chain(uid.to_le_bytes()));
    }
    match fsetxattr(file, "system.posix_acl_access", &acl, XattrFlags::empty()) {
        Err(Errno::OPNOTSUPP) => fchown(file, Some(uid), None),
        result => Ok(result?),
    }
}

const ACL_VERSION: u32 = 2;

/// Time from the submission of a script that [may be temporary](StoredScript::may_be_temporary) to its earliest start.
const TEMPORARY_SCRIPT_DELAY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use cluster::queue::{Command, Home, JobOptions, JobOwner, JobSpec, SCRIPT_BYTES_MAX, Submission};
    use transport::NodeId;

    use super::*;

    fn submit(bytes: usize, path_index: usize) -> Command {
        let (text, interpreter) = (vec![b'#'; bytes], vec![b"/bin/sh".to_vec()]);
        let script = Some(Box::new(StoredScript {
            text,
            interpreter,
            path_index,
            may_be_temporary: false,
            has_no_file: false,
        }));
        let options = JobOptions { script, ..JobOptions::default() };
        let spec = JobSpec { options, ..JobSpec::new(vec![b"../job.sh".to_vec()], b"/".to_vec(), Home::Any) };
        let owner = JobOwner { uid: 1000, gid: 1000, groups: vec![], name: None };
        Command::Submit(Box::new(Submission { owner, origin: NodeId([1; 32]), spec, at_unix_ms: 7 }))
    }

    #[test]
    fn a_script_is_validated_and_counts_towards_its_owners_share() {
        let mut queue = Queue::default();
        assert!(queue.apply(submit(SCRIPT_BYTES_MAX + 1, 0)).is_err());
        assert!(queue.apply(submit(1, 1)).is_err());
        queue.apply(submit(SCRIPT_BYTES_MAX, 0)).unwrap();
        assert!(queue.usage_of_user(1000).bytes > SCRIPT_BYTES_MAX);
    }

    #[test]
    fn a_copy_stays_until_its_job_has_finished() {
        let (dir, mut queue) = (tempfile::tempdir().unwrap(), Queue::default());
        let (wardens, copy) = (dir.path().join("wardens"), dir.path().join("scripts/1-7/job.sh"));
        queue.apply(submit(2, 0)).unwrap();
        let launch = Launch::for_attempt(queue.job(1).unwrap(), 0, 0, "n1", &wardens, &wardens);
        AttemptScript::of(&launch).unwrap().write_copy().unwrap();
        // A restarted agent may not know the job yet.
        remove_unused_copies(&wardens, &Queue::default());
        remove_unused_copies(&wardens, &queue);
        assert_eq!(fs::read(&copy).unwrap(), b"##");
        queue.apply(Command::Cancel { job: 1, index: None, by: 0, at_unix_ms: 8 }).unwrap();
        remove_unused_copies(&wardens, &queue);
        assert!(!copy.exists());
    }
}
