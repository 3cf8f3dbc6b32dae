//! Terminates real processes that share memory with one that stands for the family of a killed warden.

use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;

use machine::config::{LOST_EXTENSION, home_warden_file};
use machine::pid::LocalPid;
use machine::sys::{signal, wait};
use migration::process::tracee::Running;

use super::*;
use crate::loss_notice::AffectedRuns;

#[test]
#[ignore = "needs root and python3"]
fn a_sharer_that_keeps_forking_exits_with_the_status_and_leaves_no_child() {
    assert_eq!(status_after_loss(64_124, FORK_IN_THREAD, |_| {}), JOB_LOST_STATUS);
}

#[test]
#[ignore = "needs root and python3"]
fn a_sharer_that_is_stopped_exits_with_the_status() {
    let stop = |pid: LocalPid| signal::kill(pid, libc::SIGSTOP).unwrap();
    assert_eq!(status_after_loss(64_125, "time.sleep(60)", stop), JOB_LOST_STATUS);
}

#[test]
#[ignore = "needs root and python3"]
fn a_sharer_under_a_debugger_is_killed() {
    let debug = |pid| {
        let (attached, has_attached) = mpsc::channel();
        thread::spawn(move || {
            attached.send(Running::seize(pid, 0)).unwrap();
            // The SIGCHLD of the lost child can stop the process first.
            while wait::poll_task(pid).is_ok_and(|event| !event.is_some_and(wait::Event::is_terminated)) {
                thread::sleep(POLL_INTERVAL);
            }
        });
        has_attached.recv().unwrap().unwrap();
    };
    assert_eq!(status_after_loss(64_126, "time.sleep(60)", debug), 128 + libc::SIGKILL);
}

/// Starts a process of user `uid` that shares memory with a child and then executes `rest`. Loses the child, calls
/// `prepare` with the process, and has the sharers terminated. Returns the status that the process's shell reports.
fn status_after_loss(uid: u32, rest: &str, prepare: fn(LocalPid)) -> i32 {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "/usr/bin/python3 -c \"$0\"; exit $?", &format!("{SHARE_WITH_CHILD}{rest}")]);
    let mut shell = command.uid(uid).gid(uid).current_dir("/").stdout(Stdio::piped()).spawn().unwrap();
    let (mut output, mut line) = (BufReader::new(shell.stdout.take().unwrap()), String::new());
    output.read_line(&mut line).unwrap();
    let (parent, child) = line.trim().split_once(' ').unwrap();
    let [parent, child]: [LocalPid; 2] = [parent, child].map(|pid| pid.parse().unwrap());
    let start_ticks = procfs::process(parent).unwrap().start_ticks;

    let wardens = tempfile::tempdir().unwrap();
    let record = wardens.path().join("home-1-1").with_extension(RECORD_EXTENSION);
    record::store(&record, SharingGroup::of_family(AffectedRuns::default(), &[], &[child], false).as_ref())
        .unwrap();
    signal::kill(child, libc::SIGKILL).unwrap();
    prepare(parent);
    terminate_recorded_sharers(wardens.path(), [record.clone()]);

    output.read_to_string(&mut line).unwrap();
    assert!(!line.contains("survived"), "a process has outlived the loss");
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while record.exists() {
        assert!(Instant::now() < deadline, "the record was not removed");
        thread::sleep(POLL_INTERVAL);
    }
    let report = home_warden_file(wardens.path(), parent.get(), start_ticks, LOST_EXTENSION);
    let LossRecord { reason, owner } = LossRecord::decode(&std::fs::read_to_string(report).unwrap());
    assert_eq!(owner, Some((uid, "python3".into())));
    assert!(reason.contains(&format!("{child}, which is gone: its home warden was killed")), "{reason}");
    shell.wait().unwrap().code().unwrap()
}

const SHARE_WITH_CHILD: &str = "
import mmap, os, threading, time
memory = mmap.mmap(-1, 4096)
def fork():
    pid = os.fork()
    if pid == 0:
        time.sleep(30)
        os.write(1, b'survived')
        os._exit(0)
    return pid
print(os.getpid(), fork(), flush=True)
";

const FORK_IN_THREAD: &str = "
threading.Thread(target=lambda: [fork() for _ in range(100)]).start()
time.sleep(60)
";
