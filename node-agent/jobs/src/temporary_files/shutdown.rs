//! Saves the temporary files of suspended tasks for the last time in a boot.
//!
//! The saved state is [final](Mark::Final) only if no program is left that could still change the files. A program that init
//! terminates later may release a lock in its last moment.

use std::fs::File;
use std::io;
use std::path::Path;

use checkpoint::save::helper::OtherWriters;
use machine::procfs::{self, Process};
use machine::user_files::Credentials;
use rustix::fs::{MemfdFlags, memfd_create};

use super::{Suspended, for_each_user, list_suspended, reading_helper, run, set_marks, warn};
use crate::quota::{check_checkpoint_size, has_no_process};
use crate::record::{Mark, TaskRecord};

/// A process that works for a user, and not for the system.
#[derive(Debug)]
struct Program {
    pid: u32,
    uid: u32,
    groups: Vec<u32>,
    /// Whether it belongs to a service's account. Such a process is trusted to leave other users' files alone, as root is.
    is_service: bool,
}

pub(super) fn save_all(records_dir: &Path) {
    let tasks = list_suspended(records_dir);
    if tasks.is_empty() {
        return;
    }
    // These are listed first, because one that exits while the files are read may have changed them.
    let programs = list_programs(records_dir);
    for_each_user(tasks, |uid, tasks| {
        let mut saved = Vec::new();
        for task in tasks {
            match save_again(task) {
                Ok(writers) => saved.push((task, writers)),
                Err(error) => warn(&task.record, "cannot save its temporary files again", &error),
            }
        }
        let can_write = |program: &&Program| {
            program.uid == uid
                || !program.is_service && saved.iter().any(|(_, writers)| writers.include(&program.groups))
        };
        match programs.iter().find(can_write) {
            None => set_marks(saved.iter().map(|(task, _)| *task), Mark::Final, true),
            Some(Program { pid, uid: owner, .. }) => tracing::warn!(
                "process {pid} of user {owner} is still running, so suspended jobs of user {uid} that have temporary files will be held"
            ),
        }
    });
}

fn save_again(Suspended { record, uid, number, .. }: &Suspended) -> io::Result<OtherWriters> {
    // On the disk, an update beyond its user's share would take the space of others until it is refused.
    let mut output = File::from(memfd_create("update", MemfdFlags::CLOEXEC)?);
    record.open_update()?.map_or(Ok(0), |mut earlier| io::copy(&mut earlier, &mut output))?;
    let report = run(reading_helper("update", record, Some(output.try_clone()?))?)?;
    record.store_update(*number, output, |bytes| check_checkpoint_size(record, *uid, bytes))?;
    Ok(serde_json::from_slice(&report)?)
}

fn list_programs(records_dir: &Path) -> Vec<Program> {
    let processes =
        procfs::processes().into_iter().filter(|it| it.has_live_thread() && !is_part_of_homing(it));
    let programs = processes.filter_map(|Process { pid, uids: [uid, ..], .. }| {
        let Credentials { gid, mut groups, .. } = Credentials::of_process(pid).ok()?;
        groups.push(gid);
        (uid != 0 || has_login(pid)).then_some(Program { pid, uid, groups, is_service: uid < USER_ID_MIN })
    });
    // The processes of root's tasks look like those of its services.
    let of_root = TaskRecord::list(records_dir).into_iter().filter_map(|(_, record)| {
        if has_no_process(&record) || record.suspended().ok()?.is_some() {
            return None;
        }
        let started = record.read_started_process().ok()??;
        let program = Program { pid: started.pid, uid: 0, groups: Vec::new(), is_service: true };
        (record.read_launch().ok()?.owner.uid == 0).then_some(program)
    });
    programs.chain(of_root).collect()
}

/// This includes the relay's port workers, which run as users.
fn is_part_of_homing(process: &Process) -> bool {
    let is_roots = |process: &Process| process.uids[0] == 0 && procfs::runs_own_executable(process.pid);
    is_roots(process)
        || procfs::runs_own_executable(process.pid)
            && procfs::process(process.parent).is_some_and(|it| is_roots(&it))
}

/// Returns whether a process descends from a login or a cron job. The kernel's value for none is the highest ID.
fn has_login(pid: u32) -> bool {
    let login = procfs::read_small_file(&format!("/proc/{pid}/loginuid"));
    login.and_then(|text| text.trim().parse::<u32>().ok()).is_some_and(|uid| uid != u32::MAX)
}

/// `UID_MIN` of login.defs(5) on all supported distributions.
const USER_ID_MIN: u32 = 1000;
