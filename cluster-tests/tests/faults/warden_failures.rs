//! Wardens are killed while a family is away. The job exits promptly with a reason, and never sees wrong data.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{
    Backend, Lab, Program, RunningProgram, User, kill, programs_dir, turn_off_recovery,
};
use cluster_tests::support::{
    Rng, WAIT_TIMEOUT, by_tier, migrate, no_process_is_away, repetitions, wait_for,
};

use super::fixture::{Ledger, cluster};

/// The body dies with its warden before it can see a wrong page or system call result.
pub(crate) fn a_job_fails_promptly_when_its_guest_warden_dies(backend: Backend) {
    turn_off_recovery();
    let lab = cluster(backend, 3);
    let mut rng = Rng::new();
    for round in 0..by_tier(3, 6, 200) {
        let running = if round % 2 == 0 { start_memhash(&lab) } else { start_syscall_loop(&lab) };
        migrate(&lab, running.pid(), "n2");
        thread::sleep(KILL_DELAY_MAX.mul_f64(rng.fraction()));
        let wardens = lab.node(2).guest_wardens();
        // The family's init is killed when its parent dies.
        kill(wardens.into_iter().min().unwrap());
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, JOB_LOST, "{}", lab.node(1).logs());
        let text = finished.text() + &String::from_utf8_lossy(&finished.stderr);
        assert!(!text.contains("wrong") && !text.contains("Error"), "the program saw wrong data: {text}");
        wait_for("the body to exit", || no_process_is_away(&lab));
    }
    let events = || lab.node(1).homing(&["events"]).unwrap().text();
    wait_for("the guest's event with the reason", || events().contains("was killed"));
    assert!(events().contains("75") && !events().contains("has expired"), "{}", events());
    assert_cluster_still_works(&lab);
}

/// The deputy dies with the home warden, and the body is then killed.
pub(crate) fn the_body_is_killed_when_its_home_warden_dies(backend: Backend) {
    let lab = cluster(backend, 3);
    for _ in 0..repetitions(3, 50) {
        let running = start_syscall_loop(&lab);
        migrate(&lab, running.pid(), "n2");
        thread::sleep(Duration::from_millis(50));
        let killed = Instant::now();
        kill(lab.node(1).home_wardens().into_iter().min().unwrap());
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, KILLED, "{}", lab.node(1).logs());
        wait_for("the body to exit", || no_process_is_away(&lab));
        println!("the guest was cleaned up {:.1?} after the home warden was killed", killed.elapsed());
    }
    assert_cluster_still_works(&lab);
}

/// Starts a program that checks every byte of its memory against the expected value.
fn start_memhash(lab: &Lab) -> RunningProgram {
    lab.node(1).install(&programs_dir().unwrap().join("memhash"), "/tmp/memhash").unwrap();
    let memhash = Program::new("/tmp/memhash").args(&["8", "1000000"]).user(User::Worker);
    lab.node(1).exec(&memhash).unwrap()
}

/// Starts a program that makes system calls in a loop and checks each result.
fn start_syscall_loop(lab: &Lab) -> RunningProgram {
    let caller = Program::new("python3").args(&["-c", SYSCALL_LOOP_SCRIPT]).user(User::Worker);
    let running = lab.node(1).exec(&caller).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    running
}

/// Asserts that a new program can still migrate and run correctly.
fn assert_cluster_still_works(lab: &Lab) {
    let ledger = Ledger::start(lab);
    migrate(lab, ledger.pid(), "n2");
    ledger.finish_and_verify();
}

const SYSCALL_LOOP_SCRIPT: &str = r#"
import os
parent, size = os.getppid(), os.stat("/proc/self/exe").st_size
print("ready", flush=True)
while True:
    assert os.getppid() == parent
    assert os.stat("/proc/self/exe").st_size == size
    assert os.pread(os.open("/dev/zero", os.O_RDONLY), 64, 0) == bytes(64)
    os.close(3)
"#;

/// Exit code of a job whose body was lost.
const JOB_LOST: i32 = 75;

/// Exit status that a shell reports for SIGKILL: 128 + 9.
const KILLED: i32 = 137;

const KILL_DELAY_MAX: Duration = Duration::from_millis(80);
