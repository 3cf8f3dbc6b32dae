//! Notifies a job's parent that one of its descendants was lost with its guest.
//!
//! The script that waits for the process may ignore its status, and no agent need be running. So the parent creates a
//! file named after itself in the wardens' directory, and the home warden writes the reason into the file of any
//! ancestor of the lost process before that process ends.

use std::fs::{self, File};
use std::io::{self, Write};
use std::iter;
use std::path::{Path, PathBuf};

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

    /// Returns why the first descendant was lost with its guest, if any was.
    #[must_use]
    pub fn first_reason(&self) -> Option<String> {
        Some(fs::read_to_string(&self.0).ok()?.split_once('\n')?.0.to_owned())
    }
}

impl Drop for LossReportFile {
    fn drop(&mut self) {
        // If this fails, `remove_stale` removes the file later.
        let _ = fs::remove_file(&self.0);
    }
}

/// Reports that a process was lost with its guest, by appending `reason` to the [`LossReportFile`] of each ancestor
/// that has one.
pub fn report_to_ancestors(wardens: &Path, process: &Process, reason: &str) {
    let line = format!("{}\n", reason.replace('\n', " "));
    let ancestors = iter::successors(procfs::process(process.parent), |child| procfs::process(child.parent));
    for ancestor in ancestors.take(ANCESTOR_SEARCH_MAX) {
        if let Ok(mut file) = File::options().append(true).open(report_file_path(wardens, &ancestor))
            && let Err(error) = file.write_all(line.as_bytes())
        {
            tracing::warn!(%error, "cannot report the loss of process {} to its job", process.pid);
        }
    }
}

/// Removes the [`LossReportFile`] files of processes that no longer exist.
pub fn remove_stale(wardens: &Path) {
    let paths = fs::read_dir(wardens).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in paths.filter(|path| path.extension().is_some_and(|kind| kind == REPORT_FILE_EXTENSION)) {
        let owner = path.file_stem().and_then(|stem| stem.to_str()?.strip_prefix("job-")?.split('-').next());
        if owner.is_none_or(|pid| matches!(Path::new("/proc").join(pid).try_exists(), Ok(false))) {
            // On failure, the next cleanup tries again.
            let _ = fs::remove_file(path);
        }
    }
}

fn report_file_path(wardens: &Path, process: &Process) -> PathBuf {
    wardens.join(format!("job-{}-{}.{REPORT_FILE_EXTENSION}", process.pid, process.start_ticks))
}

const REPORT_FILE_EXTENSION: &str = "losses";

/// Maximum number of ancestors visited between a process and its job's parent.
const ANCESTOR_SEARCH_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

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
