//! Migrations that are refused before they start, with the correct reason.

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User, kill, resume};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, wait_for};

use crate::limits::subject::{LimitsProgram, assert_refused, suspended_warden};

pub(crate) fn timers(backend: Backend) {
    let lab = cluster(backend, 2);
    let profiled = start(&lab, &format!("{HANDLER}; signal.setitimer(signal.ITIMER_PROF, 100, 100)"));
    assert_refused(&lab, profiled.pid(), "setitimer");
    // Without a handler, only the capture finds the timer.
    let timed = start(&lab, "import signal; signal.setitimer(signal.ITIMER_PROF, 100)");
    assert_eq!(lab.node(1).homing(&["move", &timed.pid().to_string(), "n2"]).unwrap().code, 6);
    let only_handler = start(&lab, HANDLER);
    migrate(&lab, only_handler.pid(), "n2");
}

pub(crate) fn filters(backend: Backend) {
    let lab = cluster(backend, 2);
    let filtered = start(&lab, FILTERED_THREAD);
    assert_refused(&lab, filtered.pid(), "seccomp");
}

/// Runs a Python script, whose process then sleeps.
fn start(lab: &Lab, script: &str) -> RunningProgram {
    let script = format!("{script}\nprint('ready', flush=True)\nimport time; time.sleep(1000)");
    let running =
        lab.node(1).exec(&Program::new("python3").args(&["-c", &script]).user(User::Worker)).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    running
}

/// An agent learns a family's members only after a migration has started, so the wardens must lock each other out.
pub(crate) fn only_one_migration_of_a_family_runs_at_a_time(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_untrusted_cluster(&[("HOMING_FAIL", "home.to stop:stop")]).unwrap();
    let home = lab.node(1);
    let mut subject = LimitsProgram::start(&lab, "family 2");
    let memory = format!("/proc/{}/mem", subject.running.child("limits", WAIT_TIMEOUT).unwrap().pid);
    let is_claimed = || home.run(&["flock", "--nonblock", &memory, "true"]).is_err();

    // This process simulates a warden that the agent does not know about yet.
    let script = "exec 3<$0; flock 3; echo locked; read line";
    let mut rival =
        home.exec(&Program::new("bash").args(&["-c", script, &memory]).user(User::Worker)).unwrap();
    let input = rival.stdin().unwrap();
    rival.wait_for_output(WAIT_TIMEOUT, |output| output == b"locked\n").unwrap();
    assert_refused(&lab, subject.pid(), "busy: another move");
    drop(input);
    rival.finish(WAIT_TIMEOUT).unwrap();
    assert!(!is_claimed());

    let move_command = home.start_homing(&["move", &subject.pid().to_string(), "n2"]).unwrap();
    let warden = suspended_warden(home);
    assert!(is_claimed());
    resume(warden);
    assert_eq!(move_command.finish(WAIT_TIMEOUT).unwrap().code, 0);
    assert_eq!(subject.send_command("check"), "ok");
}

pub(crate) fn a_process_that_exits_during_a_move_is_reported_as_exited(backend: Backend) {
    let lab = cluster(backend, 2);
    let home = lab.node(1);
    let mut reports = 0;
    for round in 0.. {
        if round >= ROUNDS && reports > 0 {
            break;
        }
        assert!(round < 10 * ROUNDS, "the command always ends before the process");
        // Releasing this much memory makes the process take a while to exit.
        let subject = LimitsProgram::start(&lab, "heap 128");
        let move_command =
            home.start_homing(&["move", "--dry-run", &subject.pid().to_string(), "n2"]).unwrap();
        if round % 2 == 1 {
            wait_for("the home warden to start", || {
                !home.home_wardens().is_empty() || move_command.main_process().has_exited()
            });
        }
        kill(subject.running.outer_pid());
        let finished = move_command.finish(WAIT_TIMEOUT).unwrap();
        let errors = String::from_utf8_lossy(&finished.stderr);
        let reports_exit = errors.contains("has ended") || errors.contains("has no process");
        assert!(
            finished.code == 0 || reports_exit && !errors.contains("doctor"),
            "{}: {errors}",
            finished.code
        );
        reports += u32::from(finished.code != 0);
    }
}

pub(crate) fn a_move_from_a_guest_fails_if_the_process_ends_meanwhile(backend: Backend) {
    let lab = Lab::new(backend, 3).unwrap();
    lab.start_untrusted_cluster(&[("HOMING_FAIL", "home.to copy:stop 2")]).unwrap();
    let home = lab.node(1);
    for to in ["home", "n3"] {
        let running = start(&lab, "pass");
        migrate(&lab, running.pid(), "n2");
        let move_command = home.start_homing(&["move", &running.pid().to_string(), to]).unwrap();
        let warden = suspended_warden(home);
        kill(running.outer_pid());
        resume(warden);
        let finished = move_command.finish(WAIT_TIMEOUT).unwrap();
        let errors = String::from_utf8_lossy(&finished.stderr);
        assert!(finished.code == 1 && errors.contains("ended"), "{to}: {}{errors}", finished.text());
        assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().code, 137);
    }
}

const ROUNDS: u32 = 8;

const HANDLER: &str = "import signal; signal.signal(signal.SIGPROF, print)";

const FILTERED_THREAD: &str = r#"
import ctypes, struct, threading, time
def filtered():
    libc = ctypes.CDLL(None)
    allow = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0x7fff0000))
    PR_SET_NO_NEW_PRIVS, PR_SET_SECCOMP, SECCOMP_MODE_FILTER = 38, 22, 2
    assert libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
    assert libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, struct.pack("HxxxxxxQ", 1, ctypes.addressof(allow))) == 0
    installed.set()
    time.sleep(1000)
installed = threading.Event()
threading.Thread(target=filtered).start()
installed.wait()
"#;
