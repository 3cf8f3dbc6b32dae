//! The programs that are left at a shutdown, and may still change temporary files.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use checkpoint::save::helper::Writers;
use futures::future::join_all;
use machine::procfs::{self, Process};
use machine::user_files::Credentials;
use migration::arrive::init::FAMILY_UID_BASE;
use rustix::process::Signal;
use tokio::time::timeout;

use crate::record::{RecordState, StartedProcess, TaskRecord};
use crate::tree::{self, SIGTERM_GRACE_PERIOD};

/// A process that works for a user, and not for the system.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) process: Process,
    /// The users for whom it works: its real one, and the one whose permissions it has.
    uids: Vec<u32>,
    groups: Vec<u32>,
}

impl Program {
    /// Lists those on this node. Any that starts later descends from one of them, or from a service of root.
    pub(super) fn list(records_dir: &Path) -> Vec<Program> {
        // The processes of root's tasks look like those of its services.
        let of_root = running_tasks(records_dir).map(|(_, task)| task).filter(|task| task.owner == Some(0));
        let in_tasks: Vec<u32> = of_root
            .flat_map(|task| tree::task_processes(&task, Instant::now()))
            .map(|process| process.pid)
            .collect();
        let processes = procfs::processes().into_iter().filter(Process::has_live_thread);
        let programs = processes.filter(|process| !is_part_of_homing(process)).filter_map(|process| {
            let Credentials { uid, gid, mut groups } = Credentials::of_process(process.pid).ok()?;
            groups.push(gid);
            let is_roots_program = || has_login(process.pid) || in_tasks.contains(&process.pid);
            let uids =
                [process.uids[0], uid].into_iter().filter(|uid| *uid != 0 || is_roots_program()).collect();
            Some(Program { process, uids, groups })
        });
        programs.collect()
    }

    /// Returns whether it can change files of `owner`. The accounts of services are trusted to leave other users' files alone, as
    /// root is. Guest processes see no file.
    pub(super) fn is_among(&self, writers: &Writers, owner: u32) -> bool {
        let is_person = |uid: &u32| (USER_ID_MIN..FAMILY_UID_BASE).contains(&u64::from(*uid));
        writers.include_owner && self.uids.contains(&owner)
            || self.uids.iter().any(is_person) && writers.include_member_of(&self.groups)
    }
}

/// Returns a service of root that can still start a program for any user.
pub(super) fn find_launcher() -> Option<Process> {
    let is_launcher = |process: &Process| {
        let applet = || {
            procfs::arguments(process.pid).into_iter().nth(1).and_then(|name| String::from_utf8(name).ok())
        };
        let is_known = |name: &str| LAUNCHERS.contains(&name);
        process.uids[0] == 0
            && (is_known(&process.comm)
                || process.comm == "busybox" && applet().is_some_and(|name| is_known(&name)))
    };
    procfs::processes().into_iter().filter(Process::has_live_thread).find(is_launcher)
}

/// Ends the processes that tasks still have, as init is about to. Their handlers can then release locks before the last save.
pub async fn terminate_running_tasks(records_dir: &Path) {
    let terminate = async |(record, task): (TaskRecord, StartedProcess)| {
        if record.keeps_processes() || matches!(record.inspect(), Ok(RecordState::ParentAlive(_))) {
            // The parent terminates the tree, and reports an unsaved attempt as lost. A second signal could abort a handler.
            let _ = tree::signal_parent(&task, Signal::TERM);
        } else {
            tree::ask_to_terminate(&task).await;
        }
        let _ =
            timeout(SIGTERM_GRACE_PERIOD + KILL_TIMEOUT, tree::kill_after(&task, SIGTERM_GRACE_PERIOD)).await;
    };
    if !super::list_suspended(records_dir).is_empty() {
        join_all(running_tasks(records_dir).map(terminate)).await;
    }
}

fn running_tasks(records_dir: &Path) -> impl Iterator<Item = (TaskRecord, StartedProcess)> {
    let records = TaskRecord::list(records_dir).into_iter().map(|(_, record)| record);
    let running = records.filter(|record| {
        !record.has_no_process() && (record.keeps_processes() || matches!(record.suspended(), Ok(None)))
    });
    running.filter_map(|record| record.read_started_process().ok()?.map(|started| (record, started)))
}

/// This includes the relay's port workers, which run as users. An upgrade may have replaced their executable.
fn is_part_of_homing(process: &Process) -> bool {
    let executable = |process: &str| {
        let path = fs::read_link(format!("/proc/{process}/exe")).ok()?.into_os_string().into_encoded_bytes();
        Some(path.strip_suffix(b" (deleted)").unwrap_or(&path).to_vec())
    };
    let is_homing = |process: &Process| {
        executable(&process.pid.to_string()).is_some_and(|path| Some(path) == executable("self"))
    };
    let has_roots_parent =
        || procfs::process(process.parent).is_some_and(|it| it.uids[0] == 0 && is_homing(&it));
    is_homing(process) && (process.uids[0] == 0 || has_roots_parent())
}

/// Returns whether a process descends from a login or a cron job. The kernel's value for none is the highest ID.
fn has_login(pid: u32) -> bool {
    let login = procfs::read_small_file(&format!("/proc/{pid}/loginuid"));
    login.and_then(|text| text.trim().parse::<u32>().ok()).is_some_and(|uid| uid != u32::MAX)
}

/// The names of the services for timed commands and for logins.
const LAUNCHERS: [&str; 15] = [
    "cron",
    "crond",
    "anacron",
    "fcron",
    "atd",
    "sshd",
    "sshd-session",
    "dropbear",
    "telnetd",
    "inetd",
    "xinetd",
    "login",
    "getty",
    "agetty",
    "mingetty",
];

/// How long a killed process may take to exit. One that waits for a file server may never do so.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

/// `UID_MIN` of login.defs(5) on all supported distributions.
const USER_ID_MIN: u64 = 1000;
