//! Programs that continue at home from their recovery point when their guest is lost.

mod files;
mod later_points;
mod replay;
mod users;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User, kill};
use cluster_tests::support::{
    WAIT_TIMEOUT, call_counts, migrate, no_process_is_away, repetitions, restart_agents, wait_for,
};

use super::fixture::{LeakCheckedLab, cluster_on_tmpfs};
use super::network::{Direction, FirewallRule};

pub(super) fn add_tests(tests: Tests) -> Tests {
    [
        ("a_covered_program_is_recovered_after_a_power_cut", after_a_power_cut as fn(Backend)),
        ("a_guest_that_returns_after_a_recovery_changes_nothing", after_a_partition),
        ("no_program_is_recovered_after_an_effect", after_an_effect),
        ("no_program_is_recovered_from_a_damaged_point", with_a_damaged_point),
        ("a_later_point_covers_a_program_after_its_effects", later_points::after_effects),
        ("the_first_point_at_a_guest_omits_unchanged_pages", later_points::after_the_departure),
        ("a_filter_that_is_never_quiet_gets_a_point", later_points::of_a_busy_filter),
        ("the_pages_of_a_useless_departure_are_freed", without_a_later_point),
        ("a_guest_can_be_lost_at_each_step_of_a_point", later_points::at_each_step),
        ("a_blocked_call_in_a_point_is_interrupted_by_a_signal", later_points::with_a_blocked_call),
        ("a_recovery_takes_back_reads_and_repeats_appends", files::are_taken_back),
        ("a_recovery_undoes_nothing_that_others_can_have_seen", replay::is_exact_or_lost),
        ("a_silent_guest_is_given_up_only_for_a_replay_that_succeeds", replay::with_a_silent_guest),
        ("a_replay_whose_writer_is_held_ends_in_time", replay::with_a_held_writer),
        ("a_steady_writer_gets_new_points", replay::of_a_steady_writer),
        ("no_program_is_recovered_if_another_has_used_its_files", files::of_other_processes),
        ("a_busy_parent_with_the_same_input_ends_coverage", files::of_a_busy_parent),
        ("a_run_a_job_or_an_agent_can_turn_recovery_off", users::turn_it_off),
        ("the_report_and_the_metrics_count_a_recovery", users::see_a_recovery),
        ("a_full_disk_only_ends_coverage", users::fill_the_disk),
        ("a_pool_outlives_the_guest_of_its_workers", later_points::of_a_pool),
    ]
    .into_iter()
    .fold(tests, |tests, (name, run)| super::add(tests, &["nft", "python3"], name, run))
}

fn after_a_power_cut(backend: Backend) {
    let mut lab = cluster_with_recovery(backend, 3, &[]);
    let worker = start_worker(&lab);
    for round in 1..=repetitions(2, 20) {
        // A migration between guests keeps the point.
        if round % 2 == 0 {
            send_away(&lab, &worker, "n3");
        }
        send_away(&lab, &worker, "n2");
        lab.power_off(2).unwrap();
        lab.power_on(2).unwrap();
        lab.node(2).start_agent().unwrap();
        wait_for_events(&lab, RECOVERED, round);
        lab.wait_for_members().unwrap();
    }
    shell(&lab, "touch /tmp/print");
    assert_eq!(finish(&lab, worker), "ready\nprinted\nx 0 True");
}

/// The signal is on its way to the guest when home gives up, and must arrive once.
fn after_a_partition(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, ONLY_DEPARTURE_POINT);
    let worker = start_worker(&lab);
    send_away(&lab, &worker, "n2");
    let fault = FirewallRule::install(lab.node(2), "drop", Direction::Both);
    shell(&lab, &format!("kill -USR1 {}; touch /tmp/print", worker.pid()));
    wait_for_events(&lab, RECOVERED, 1);
    assert_eq!(lab.node(2).bodies().unwrap().len(), 1);
    drop(fault);
    wait_for("the stale body to be killed", || no_process_is_away(&lab));
    assert_eq!(finish(&lab, worker), "ready\nprinted\nx 1 True");
}

fn after_an_effect(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, ONLY_DEPARTURE_POINT);
    for effect in ["printf x >/tmp/input", "kill -USR1 PID", "touch /tmp/print"] {
        let worker = start_worker(&lab);
        send_away(&lab, &worker, "n2");
        wait_for("the point", || why(&lab, worker.pid()).contains("recovery: covered"));
        shell(&lab, &effect.replace("PID", &worker.pid().to_string()));
        wait_for("the effect", || why(&lab, worker.pid()).contains("recovery: not covered"));
        kill_guest_wardens(&lab);
        assert_eq!(worker.finish(WAIT_TIMEOUT).unwrap().code, 75, "{effect}");
    }
}

fn without_a_later_point(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, ONLY_DEPARTURE_POINT);
    let worker = start_worker(&lab);
    send_away(&lab, &worker, "n2");
    wait_for("the point's file", || point_file(&lab).is_some());
    shell(&lab, "touch /tmp/print");
    wait_for("the file to be closed", || point_file(&lab).is_none());
    assert_eq!(finish(&lab, worker), "ready\nprinted\nx 0 True");
}

fn with_a_damaged_point(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, ONLY_DEPARTURE_POINT);
    let worker = start_worker(&lab);
    send_away(&lab, &worker, "n2");
    let tasks = format!("/proc/{}/task", lab.node(1).home_wardens()[0]);
    wait_for("the thread that writes the point to end", || {
        let mut names =
            fs::read_dir(&tasks).unwrap().flatten().flat_map(|task| fs::read(task.path().join("comm")));
        names.all(|name| name != b"point\n")
    });
    let file = File::options().write(true).open(point_file(&lab).unwrap()).unwrap();
    // Some parts of the file are unused.
    for offset in (0..file.metadata().unwrap().len()).step_by(1 << 20) {
        file.write_all_at(b"damage", offset).unwrap();
    }
    kill_guest_wardens(&lab);
    assert_eq!(worker.finish(WAIT_TIMEOUT).unwrap().code, 75);
    wait_for_events(&lab, "not recovered: its recovery point is damaged", 1);
}

fn cluster_with_recovery(backend: Backend, nodes: u8, env: &[(&str, &str)]) -> LeakCheckedLab {
    let lab = cluster_on_tmpfs(backend, nodes);
    // A guest that misses its dismissal kills the stale body when the lease expires.
    restart_agents(&lab, 1..=1, &["--lease", "40"], env);
    shell(&lab, "mkfifo /tmp/input");
    lab
}

fn start_worker(lab: &Lab) -> RunningProgram {
    let worker = lab.node(1).exec(&Program::new("python3").args(&["-c", WORKER]).user(User::Worker)).unwrap();
    worker.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    worker
}

/// Migrates the worker, and lets it change its memory there.
fn send_away(lab: &Lab, worker: &RunningProgram, guest: &str) {
    migrate(lab, worker.pid(), guest);
    wait_for("forwarded calls", || call_counts(lab, worker.pid()).1 > 10);
}

fn finish(lab: &Lab, worker: RunningProgram) -> String {
    shell(lab, "printf x >/tmp/input; touch /tmp/stop");
    let finished = worker.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    finished.text()
}

fn shell(lab: &Lab, script: &str) {
    let running = lab.node(1).exec(&Program::new("sh").args(&["-ec", script]).user(User::Worker)).unwrap();
    assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().code, 0, "{script}");
}

fn kill_guest_wardens(lab: &Lab) {
    lab.node(2).guest_wardens().into_iter().for_each(kill);
}

fn wait_for_events(lab: &Lab, text: &str, count: usize) {
    wait_for(text, || lab.node(1).homing(&["events"]).unwrap().text().matches(text).count() >= count);
}

fn why(lab: &Lab, pid: u32) -> String {
    lab.node(1).homing(&["why", &pid.to_string()]).unwrap().text()
}

/// Returns the descriptor by which a home warden holds a point.
fn point_file(lab: &Lab) -> Option<PathBuf> {
    let tables =
        lab.node(1).home_wardens().into_iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")));
    let is_unnamed = |target: PathBuf| target.to_string_lossy().contains(&format!("{POINTS_DIR}/#"));
    tables.flatten().flatten().map(|fd| fd.path()).find(|fd| fs::read_link(fd).is_ok_and(is_unnamed))
}

const POINTS_DIR: &str = "/var/lib/homing";
const ONLY_DEPARTURE_POINT: &[(&str, &str)] = &[("HOMING_FAIL", "points:every 3600000")];
const RECOVERED: &str = "recovery from the loss of n2";

/// Rewrites, maps and unmaps memory, and counts in a shared page, while a thread waits for input. It has no effect until the test causes one, and at
/// last checks its memory against a repetition of all steps.
const WORKER: &str = r#"
import hashlib, mmap, os, signal, threading, time
def step(blocks, n):
    blocks[n % 32] = hashlib.sha256(blocks[(n - 1) % 32] + blocks[n % 32]).digest() * (5000 + n % 7 * 1000)
def start():
    return [bytes([n]) * 200000 for n in range(32)]
def work_until(path):
    global steps
    while not os.path.exists(path):
        step(blocks, steps)
        steps += 1
        shared[0] = (shared[0] + 1) % 256
        time.sleep(0.02)
blocks, steps, signals, received = start(), 0, [], []
shared = mmap.mmap(-1, 4096)
signal.signal(signal.SIGUSR1, lambda *_: signals.append(1))
fifo = os.open("/tmp/input", os.O_RDWR)
reader = threading.Thread(target=lambda: received.append(os.read(fifo, 1).decode()) or work_ended.wait())
work_ended = threading.Event()
reader.start()
os.write(1, b"ready\n")
work_until("/tmp/print")
os.utime("/tmp/input")
os.write(1, b"printed\n")
work_until("/tmp/stop")
work_ended.set()
reader.join()
expected = start()
for n in range(steps):
    step(expected, n)
print(*received, len(signals), blocks == expected and shared[0] == steps % 256)
"#;
