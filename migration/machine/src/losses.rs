//! Notifies a job's parent that one of its descendants was lost with its guest.
//!
//! The script that waits for the process may ignore its status, and no agent need be running. So the parent creates a
//! file named after itself in the wardens' directory, and the home warden writes the reason into the file of any
//! ancestor of the lost process before that process ends. The parent removes the file once it has signalled the job.
//! The warden waits for that, so that the script cannot start its next step with incomplete data.
//!
//! A home warden that is killed cannot write anything. It therefore keeps a [`WardenMark`] beside that file while it has
//! deputies, and the parent takes the mark of a dead warden for a loss.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{iter, thread};

use crate::procfs::{self, Process};

/// A file that receives loss reports about the descendants of one process. It is removed on drop.
#[derive(Debug)]
pub struct LossReportFile(PathBuf);

impl LossReportFile {
    /// Creates the file in which lost descendants of `process` are reported.
    ///
    /// # Errors
    /// If the file cannot be created.
    pub fn create(wardens: &Path, process: &Process) -> io::Result<LossReportFile> {
        let path = report_file_path(wardens, process);
        File::create(&path)?;
        Ok(LossReportFile(path))
    }

    /// Returns why the first descendant was lost, if any was.
    #[must_use]
    pub fn first_reason(&self) -> Option<String> {
        self.reported_reason().or_else(|| self.has_dead_warden().then(|| DEAD_WARDEN_REASON.to_owned()))
    }

    fn has_dead_warden(&self) -> bool {
        let is_dead = |name: &str| {
            let pid = name.split('-').next().and_then(|pid| pid.parse::<u32>().ok());
            pid.is_some_and(|pid| match procfs::process(pid) {
                // A tracer is a zombie before the tracees that die with it can be reaped.
                Some(warden) => warden.zombie || mark_name(&warden) != name,
                None => is_gone(&pid.to_string()),
            })
        };
        let mut marks = fs::read_dir(self.0.with_extension(MARKS_EXTENSION)).into_iter().flatten().flatten();
        // The warden may have removed its mark and exited since the listing.
        marks.any(|mark| mark.file_name().to_str().is_some_and(is_dead) && mark.path().exists())
    }

    fn reported_reason(&self) -> Option<String> {
        let text = fs::read_to_string(&self.0).ok()?;
        Some(if text.starts_with('\0') { UNRECORDED_REASON } else { text.split_once('\n')?.0 }.to_owned())
    }
}

impl Drop for LossReportFile {
    fn drop(&mut self) {
        // If this fails, `remove_stale` removes the files later.
        let _ = fs::remove_file(&self.0);
        let _ = fs::remove_dir_all(self.0.with_extension(MARKS_EXTENSION));
    }
}

/// Tells the jobs of some processes that those die with a warden. It ends on drop, except during a panic. Its files
/// are empty, so they need no space.
#[derive(Debug)]
pub struct WardenMark(Vec<PathBuf>);

impl WardenMark {
    /// Marks `warden` for each ancestor of these processes that has a [`LossReportFile`].
    #[must_use]
    pub fn create(wardens: &Path, warden: &Process, processes: &[Process]) -> WardenMark {
        let roots =
            processes.iter().filter(|process| processes.iter().all(|other| other.pid != process.parent));
        let reports = roots.flat_map(ancestors).map(|ancestor| report_file_path(wardens, &ancestor));
        let mut marks = Vec::new();
        for dir in reports.filter(|path| path.exists()).map(|path| path.with_extension(MARKS_EXTENSION)) {
            let path = dir.join(mark_name(warden));
            match fs::create_dir_all(dir).and_then(|()| File::create(&path)) {
                Ok(_) => marks.push(path),
                Err(error) => tracing::warn!(%error, "cannot create {}", path.display()),
            }
        }
        WardenMark(marks)
    }

    /// Reports a loss to the marked jobs, for processes that have exited and so have no ancestors any more.
    pub fn report(&self, reason: &str) {
        let marked = self.0.iter().filter_map(|mark| mark.parent());
        marked.for_each(|dir| append_report(&dir.with_extension(REPORT_FILE_EXTENSION), reason));
    }
}

impl Drop for WardenMark {
    fn drop(&mut self) {
        if !thread::panicking() {
            // The marks of a job that has ended are gone already.
            self.0.iter().for_each(|path| drop(fs::remove_file(path)));
        }
    }
}

/// Reports that a process was lost with its guest, by appending `reason` to the [`LossReportFile`] of each ancestor
/// that has one.
pub fn report_to_ancestors(wardens: &Path, process: &Process, reason: &str) -> SentReports {
    let paths: Vec<PathBuf> =
        ancestors(process).map(|ancestor| report_file_path(wardens, &ancestor)).collect();
    paths.iter().for_each(|path| append_report(path, reason));
    SentReports { paths, deadline: Instant::now() + JOB_SIGNAL_TIMEOUT }
}

/// The reports of one loss, which the jobs' parents may not have read yet.
#[derive(Debug)]
pub struct SentReports {
    paths: Vec<PathBuf>,
    deadline: Instant,
}

impl SentReports {
    /// Blocks until the jobs have been signalled, or for a few seconds at most.
    pub fn wait_until_signalled(self) {
        while self.paths.iter().any(|path| path.exists()) && Instant::now() < self.deadline {
            thread::sleep(JOB_SIGNAL_POLL_INTERVAL);
        }
    }
}

fn append_report(path: &Path, reason: &str) {
    let line = format!("{}\n", reason.replace('\n', " "));
    if let Ok(mut file) = File::options().append(true).open(path)
        && file.write_all(line.as_bytes()).is_err()
        // A hole needs no space, and still marks the loss.
        && let Err(error) = file.metadata().and_then(|known| file.set_len(known.len().max(1)))
    {
        tracing::warn!(%error, reason, "cannot report a loss to its job");
    }
}

/// Removes the [`LossReportFile`] files of processes that no longer exist.
pub fn remove_stale(wardens: &Path) {
    let paths = fs::read_dir(wardens).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_ours = |path: &PathBuf| {
        path.extension().is_some_and(|kind| {
            [REPORT_FILE_EXTENSION, MARKS_EXTENSION, RESTORES_EXTENSION].iter().any(|ours| kind == *ours)
        })
    };
    for path in paths.filter(is_ours) {
        let owner = path.file_stem().and_then(|stem| stem.to_str()?.strip_prefix("job-")?.split('-').next());
        if owner.is_none_or(is_gone) {
            // On failure, the next cleanup tries again.
            let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        }
    }
}

/// Returns the socket on which a job's parent starts the helpers of restores. It is cleaned up with its report file.
#[must_use]
pub fn restore_socket_path(wardens: &Path, parent: &Process) -> PathBuf {
    report_file_path(wardens, parent).with_extension(RESTORES_EXTENSION)
}

fn is_gone(pid: &str) -> bool {
    matches!(Path::new("/proc").join(pid).try_exists(), Ok(false))
}

/// Iterates over the processes among which the parent of a job is searched.
pub fn ancestors(process: &Process) -> impl Iterator<Item = Process> + use<> {
    iter::successors(procfs::process(process.parent), |child| procfs::process(child.parent))
        .take(ANCESTOR_SEARCH_MAX)
}

fn mark_name(warden: &Process) -> String {
    format!("{}-{}", warden.pid, warden.start_ticks)
}

fn report_file_path(wardens: &Path, process: &Process) -> PathBuf {
    wardens.join(format!("job-{}-{}.{REPORT_FILE_EXTENSION}", process.pid, process.start_ticks))
}

/// Stands for the reason of a loss that could not be written.
pub const UNRECORDED_REASON: &str =
    "a process was lost; the run directory at home was too full to record why";

const DEAD_WARDEN_REASON: &str = "a process was lost: its home warden was killed";

/// Longest wait for a job's parent, which reads its file once a second. That of 0.2.0 keeps the file until the job has ended.
const JOB_SIGNAL_TIMEOUT: Duration = Duration::from_secs(5);
const JOB_SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(10);

const REPORT_FILE_EXTENSION: &str = "losses";
const MARKS_EXTENSION: &str = "wardens";
/// This extension must not be longer than that of a warden's socket, because socket paths have a low length limit.
const RESTORES_EXTENSION: &str = "start";

/// Maximum number of ancestors visited between a process and its job's parent.
const ANCESTOR_SEARCH_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_a_warden_that_dies_with_its_mark_is_a_loss() {
        let wardens = tempfile::tempdir().unwrap();
        let mut sleeper = Command::new("sleep").arg("60").spawn().unwrap();
        let [own, child] = [std::process::id(), sleeper.id()].map(|pid| procfs::process(pid).unwrap());
        let file = LossReportFile::create(wardens.path(), &own).unwrap();
        let mark = WardenMark::create(wardens.path(), &child, std::slice::from_ref(&child));
        let while_alive = file.first_reason();
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        assert_eq!((while_alive, file.first_reason().as_deref()), (None, Some(DEAD_WARDEN_REASON)));
        drop(mark);
        assert_eq!(file.first_reason(), None);
        drop(file);
        assert_eq!(fs::read_dir(wardens.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_mark_reaches_the_job_after_its_process_has_exited() {
        let wardens = tempfile::tempdir().unwrap();
        let mut sleeper = Command::new("sleep").arg("60").spawn().unwrap();
        let [own, child] = [std::process::id(), sleeper.id()].map(|pid| procfs::process(pid).unwrap());
        let file = LossReportFile::create(wardens.path(), &own).unwrap();
        let mark = WardenMark::create(wardens.path(), &own, &[child]);
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        mark.report("lost");
        assert_eq!(file.first_reason().as_deref(), Some("lost"));
    }

    #[test]
    fn a_loss_reaches_the_report_file_of_an_ancestor_only() {
        let wardens = tempfile::tempdir().unwrap();
        let mut sleeper = Command::new("sleep").arg("60").spawn().unwrap();
        let [own, child] = [std::process::id(), sleeper.id()].map(|pid| procfs::process(pid).unwrap());
        let [ancestor_file, child_file] =
            [&own, &child].map(|process| LossReportFile::create(wardens.path(), process).unwrap());
        report_to_ancestors(wardens.path(), &own, "not a descendant");
        report_to_ancestors(wardens.path(), &child, "lost with\nbravo");
        report_to_ancestors(wardens.path(), &child, "again");
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        assert_eq!(
            (ancestor_file.first_reason().as_deref(), child_file.first_reason()),
            (Some("lost with bravo"), None)
        );
        remove_stale(wardens.path());
        assert!(ancestor_file.0.exists() && !child_file.0.exists());
    }
}
