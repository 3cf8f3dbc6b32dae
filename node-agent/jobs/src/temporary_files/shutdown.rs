//! Saves the temporary files of suspended tasks for the last time in a boot.
//!
//! The saved state is [final](Mark::Final) only if no program is left that could still change the files, and no service that could
//! start one. A program that init terminates later may release a lock in its last moment.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use checkpoint::save::helper::Writers;
use machine::cgroup::is_systemd_booted;
use rustix::fs::{MemfdFlags, memfd_create};

use super::boot::{BootState, LastSaver};
use super::programs::{Program, find_launcher};
use super::{Suspended, for_each_user, list_suspended, reading_helper, run, set_marks, warn};
use crate::quota::check_checkpoint_size;
use crate::record::Mark;

/// Returns whether the files of all tasks are final. It logs why they are not.
pub(super) fn save_all(records_dir: &Path, boot: &BootState) -> bool {
    let tasks = list_suspended(records_dir);
    if tasks.is_empty() {
        return true;
    }
    if !boot.has_same_directories() {
        tracing::warn!(
            "/tmp or /dev/shm has been unmounted or replaced, so suspended jobs' files there are not saved"
        );
        return false;
    }
    // These are listed first, because one that exits while the files are read may have changed them.
    let launcher = describe_launcher(boot);
    let (programs, are_final) = (Program::list(records_dir), AtomicBool::new(true));
    for_each_user(tasks, |uid, tasks| {
        are_final.fetch_and(save_for_user(uid, tasks, &programs, launcher.as_deref()), Ordering::Relaxed);
    });
    are_final.into_inner()
}

/// Names what can still start a program for a user, and the remedy.
fn describe_launcher(boot: &BootState) -> Option<String> {
    // The agent stops before other units, whose `ExecStop=` may run as any user.
    if boot.saver == LastSaver::Agent && is_systemd_booted() {
        return Some("systemd (install homing-temporary-files.service)".to_owned());
    }
    find_launcher()
        .map(|process| format!("process {} ({:?}; stop it before the last save)", process.pid, process.comm))
}

fn save_for_user(uid: u32, tasks: &[Suspended], programs: &[Program], launcher: Option<&str>) -> bool {
    let (mut saved, search_deadline) = (Vec::new(), Instant::now() + SEARCH_TIME_MAX);
    for task in tasks {
        match save_again(task, search_deadline) {
            Ok(writers) => saved.push((task, writers)),
            Err(error) => warn(&task.record, "cannot save its temporary files again", &error),
        }
    }
    // The older files can come back for all of the user's jobs.
    if let Some((task, _)) = saved.iter().find(|(_, writers)| writers.have_unsaved_changes) {
        tracing::warn!(
            "{}: some temporary files are too large or hidden, and keep their older state",
            task.record.dir().display()
        );
        return false;
    }
    let can_write = |program: &&Program| saved.iter().any(|(_, writers)| program.is_among(writers, uid));
    if let Some(Program { process, .. }) = programs.iter().find(can_write) {
        let (pid, name, owner) = (process.pid, &process.comm, process.uids[1]);
        tracing::warn!(
            "process {pid} ({name:?}) of user {owner} can still change the temporary files of user {uid}'s suspended jobs"
        );
        return false;
    }
    if let Some(launcher) = launcher.filter(|_| saved.iter().any(|(_, writers)| writers.include_owner)) {
        tracing::warn!(
            "{launcher} can still start programs that change the temporary files of user {uid}'s suspended jobs"
        );
        return false;
    }
    set_marks(saved.iter().map(|(task, _)| *task), Mark::Final, true);
    tasks.iter().all(|task| task.record.has_mark(Mark::Final))
}

fn save_again(
    Suspended { record, uid, number, .. }: &Suspended,
    search_deadline: Instant,
) -> io::Result<Writers> {
    // On the disk, an update beyond its user's share would take the space of others until it is refused.
    let mut output = File::from(memfd_create("update", MemfdFlags::CLOEXEC)?);
    record.open_update()?.map_or(Ok(0), |mut earlier| io::copy(&mut earlier, &mut output))?;
    let mut helper = reading_helper("update", record, Some(output.try_clone()?))?;
    helper.arg(format!(
        "--search-ms={}",
        search_deadline.saturating_duration_since(Instant::now()).as_millis()
    ));
    let report = run(helper)?;
    record.store_update(*number, output, |bytes| check_checkpoint_size(record, *uid, bytes))?;
    Ok(serde_json::from_slice(&report)?)
}

/// How long the helpers of one user's tasks may search for moved files, so that other users' files cannot prevent a save.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(10);
