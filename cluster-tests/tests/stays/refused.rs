//! A program that cannot migrate is refused with a reason, before it is stopped.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;

use cluster_tests::lab::{Backend, Lab, LabNode, Program, RunningProgram, User, is_suspended, resume};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, location_and_state, migrate, wait_for};

/// Other processes must see the program's writes to the mapped file, so it cannot leave.
pub(crate) fn a_program_with_a_shared_writable_file_mapping_is_refused(backend: Backend) {
    let lab = cluster(backend, 2);
    let home = lab.node(1);
    let running = home.exec(&Program::new("python3").args(&["-c", WRITES_A_FILE])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
    let part = running.main_process();
    let is_untouched = || {
        let before = (context_switches(part.outer_pid), maps(part.outer_pid));
        let refused = home.homing(&["move", &part.pid.to_string(), "n2"]).unwrap();
        let reason = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert_eq!(refused.code, REFUSED, "{reason}");
        assert!(reason.contains("/tmp/data") && reason.contains("writable memory shared"), "{reason}");
        (context_switches(part.outer_pid), maps(part.outer_pid)) == before
    };
    // The process may be scheduled for other reasons, so retry. A stop by homing would show in every attempt.
    assert!((0..ATTEMPTS).any(|_| is_untouched()), "process {} was stopped by a refused move", part.pid);
    let why = home.homing(&["why", &part.pid.to_string()]).unwrap().text();
    assert!(why.contains("/tmp/data"), "{why}");
    assert!(lab.node(2).bodies().unwrap().is_empty());
}

/// However many reasons there are, the refusal reaches the user and the rest of the cluster.
pub(crate) fn a_thousand_refusal_reasons_break_no_connection(backend: Backend) {
    let lab = cluster(backend, 2);
    let home = lab.node(1);
    let running = home.exec(&Program::new("python3").args(&["-c", MANY_MAPPINGS])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
    let refused = home.homing(&["move", &running.pid().to_string(), "n2"]).unwrap();
    let reason = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.code, REFUSED, "{reason}");
    assert!(reason.contains("writable memory shared") && reason.contains("more reasons"), "{reason}");
    for node in lab.nodes() {
        let has_event = || node.homing(&["events"]).unwrap().text().contains("cannot move");
        wait_for("the refusal in every node's event log", has_event);
    }
    lab.wait_for_members().unwrap();
}

/// A setuid-root program must not run at a guest, because root there could then act as root at home.
pub(crate) fn executing_a_setuid_program_brings_a_process_home(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_untrusted_cluster(&[]).unwrap();
    let home = lab.node(1);
    install_setuid(home, "/bin/sleep", "root");
    let shell = Program::new("bash").args(&["-c", "read word; exec /tmp/bin/setuid 4248"]).user(User::Worker);
    let mut running = home.exec(&shell).unwrap();
    migrate(&lab, running.pid(), "n2");
    writeln!(running.stdin().unwrap(), "go").unwrap();
    wait_for("the process to become root", || runs_as(&running, 0));
    wait_for("the body to exit", || lab.node(2).bodies().unwrap().is_empty());
    wait_for("the process to be listed at home", || {
        location_and_state(&lab, running.pid()).is_some_and(|(at, _)| at == "n1")
    });
    let refused = home.homing(&["move", &running.pid().to_string(), "n2"]).unwrap();
    assert_eq!(refused.code, NOT_ALLOWED, "{}", String::from_utf8_lossy(&refused.stderr));
}

pub(crate) fn why_answers_during_a_migration(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_untrusted_cluster(&[("HOMING_FAIL", "guest.accept:stop")]).unwrap();
    let (home, sleep) = (lab.node(1), Program::new("sleep").args(&["1000"]).user(User::Worker));
    let running = home.exec(&sleep).unwrap();
    let pid = running.pid().to_string();
    let move_command = home.start_homing(&["move", &pid, "n2"]).unwrap();
    let stopped = || lab.node(2).guest_wardens().into_iter().find(|warden| is_suspended(*warden));
    wait_for("the guest warden to pause", || stopped().is_some());
    let why = home.homing(&["why", &pid]).unwrap();
    assert!(why.code == 0 && why.text().contains("it is migrating"), "{why:?}");
    resume(stopped().unwrap());
    assert_eq!(move_command.finish(WAIT_TIMEOUT).unwrap().code, 0);
}

/// Credentials are checked when the program is frozen, because it may exec a setuid program after the move was
/// requested.
pub(crate) fn a_setuid_exec_during_migration_aborts_the_move(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_untrusted_cluster(&[("HOMING_FAIL", "home.to copy:stop")]).unwrap();
    let home = lab.node(1);
    for (owner, uid, script) in [("root", 0, WAITS), ("daemon", DAEMON_UID, BECOMES_ITS_OWNER)] {
        install_setuid(home, "/usr/bin/python3", owner);
        let script = format!("read word; exec /tmp/bin/setuid -c '{script}'");
        let mut running = home.exec(&Program::new("bash").args(&["-c", &script]).user(User::Worker)).unwrap();
        let move_command = home.start_homing(&["move", &running.pid().to_string(), "n2"]).unwrap();
        let stopped = || home.home_wardens().into_iter().find(|warden| is_suspended(*warden));
        wait_for("the home warden to pause before inspecting the program", || stopped().is_some());
        writeln!(running.stdin().unwrap(), "go").unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        assert!(runs_as(&running, uid));
        resume(stopped().unwrap());
        let finished = move_command.finish(WAIT_TIMEOUT).unwrap();
        let reason = String::from_utf8_lossy(&finished.stderr).into_owned();
        assert_ne!(finished.code, 0, "{}", home.logs());
        assert!(reason.contains("it runs ") && reason.contains("continues at n1"), "{reason}");
        wait_for("the prepared body to be removed", || lab.node(2).bodies().unwrap().is_empty());
        assert!(runs_as(&running, uid), "the program should keep running at home");
    }
}

/// A seccomp filter or CPU limit that a program sets while its memory is being copied still prevents the migration. On
/// a terminal, the error replaces the progress bar.
pub(crate) fn a_filter_or_cpu_limit_set_during_migration_aborts_the_move(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_untrusted_cluster(&[("HOMING_FAIL", "home.to copy:stop")]).unwrap();
    let home = lab.node(1);
    let mut terminal = home.terminal(User::Root).unwrap();
    let homing = home.homing_path().unwrap().display().to_string();
    for (script, expected) in [(FILTERS_ITSELF, "seccomp"), (LIMITS_ITSELF, "ulimit -t")] {
        let mut running =
            home.exec(&Program::new("python3").args(&["-c", script]).user(User::Worker)).unwrap();
        let mut stdin = running.stdin().unwrap();
        terminal.type_line(&format!("TERM=xterm {homing} move {} n2 || echo failed", running.pid()));
        terminal.wait_text(&format!("moving {}\x1b[K", running.pid())).unwrap();
        let stopped = || home.home_wardens().into_iter().find(|warden| is_suspended(*warden));
        wait_for("the home warden to pause before inspecting the program", || stopped().is_some());
        writeln!(stdin, "go").unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        resume(stopped().unwrap());
        let reason = terminal.wait_prompt().unwrap();
        assert!(reason.ends_with("\nfailed\n"), "{reason}\n{}", home.logs());
        assert!(reason.contains("\x1b[Khoming: "), "the progress bar was not erased: {reason:?}");
        assert!(reason.contains(expected) && reason.contains("continues at n1"), "{reason}");
        writeln!(stdin, "on").unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\non\n").unwrap();
    }
}

/// Installs a setuid copy of `program` that belongs to `owner`.
fn install_setuid(home: &LabNode, program: &str, owner: &str) {
    // The lab's own file system does not allow setuid programs.
    home.run(&["mkdir", "-p", "/tmp/bin"]).unwrap();
    home.run(&["mount", "-t", "tmpfs", "tmpfs", "/tmp/bin"]).unwrap();
    home.run(&["install", "-o", owner, "-m", "4755", program, "/tmp/bin/setuid"]).unwrap();
}

fn runs_as(running: &RunningProgram, uid: u32) -> bool {
    fs::metadata(format!("/proc/{}", running.outer_pid())).is_ok_and(|metadata| metadata.uid() == uid)
}

/// A script with 1000 shared writable mappings, each of which is a separate reason for refusal.
const MANY_MAPPINGS: &str = r#"
import mmap, os, time
file = os.open("/tmp/data", os.O_RDWR | os.O_CREAT)
os.truncate(file, 4096)
shared = [mmap.mmap(file, 4096) for _ in range(1000)]
print("there", flush=True)
time.sleep(4249)
"#;

const WRITES_A_FILE: &str = r#"
import mmap, os, time
file = os.open("/tmp/data", os.O_RDWR | os.O_CREAT)
os.truncate(file, 4096)
shared = mmap.mmap(file, 4096)
print("there", flush=True)
time.sleep(4249)
"#;

const FILTERS_ITSELF: &str = r#"
import ctypes, struct
input()
libc = ctypes.CDLL(None)
allow = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0x7fff0000))
PR_SET_NO_NEW_PRIVS, PR_SET_SECCOMP, SECCOMP_MODE_FILTER = 38, 22, 2
assert libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
assert libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, struct.pack("HxxxxxxQ", 1, ctypes.addressof(allow))) == 0
print("there", flush=True)
print(input(), flush=True)
input()
"#;

const LIMITS_ITSELF: &str = r#"
import resource
input()
resource.setrlimit(resource.RLIMIT_CPU, (1000, 1000))
print("there", flush=True)
print(input(), flush=True)
input()
"#;

/// A Python script that only waits.
const WAITS: &str = r#"import time; print("there", flush=True); time.sleep(4248)"#;

/// A script that sets all its user IDs to the effective one, which hides who started it.
const BECOMES_ITS_OWNER: &str = r#"
import os, time
os.setresuid(*[os.geteuid()] * 3)
print("there", flush=True)
time.sleep(4248)
"#;

/// UID of the user `daemon` on every system.
const DAEMON_UID: u32 = 1;

/// Returns a process's context switch counts. Stopping and resuming an idle process increases them.
fn context_switches(pid: u32) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.lines().filter(|line| line.contains("ctxt_switches")).collect()
}

fn maps(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/maps")).unwrap()
}

/// Number of attempts, because the process may happen to be scheduled during one.
const ATTEMPTS: u32 = 5;

/// Exit code of `homing move` when the migration is refused.
const REFUSED: i32 = 6;

/// Exit code when this user or this program is not permitted to migrate.
const NOT_ALLOWED: i32 = 4;
