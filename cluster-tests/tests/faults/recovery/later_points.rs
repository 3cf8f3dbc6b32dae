//! Recovery from points that are taken while a program is away.

use cluster_tests::lab::{Backend, Lab, Program, User, suspend};
use cluster_tests::support::{WAIT_TIMEOUT, call_counts, migrate, restart_agents, wait_for};

use super::{
    RECOVERED, cluster_with_recovery, finish, kill_guest_wardens, send_away, shell, start_worker,
    wait_for_events, why,
};

/// Each effect needs a new point, which inherits most of its pages. The last is taken at another guest than the first.
pub(super) fn after_effects(backend: Backend) {
    let lab = cluster_with_recovery(backend, 3, &[]);
    let worker = start_worker(&lab);
    send_away(&lab, &worker, "n3");
    shell(&lab, "touch /tmp/print");
    worker.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"printed\n")).unwrap();
    wait_until_covered(&lab, worker.pid());
    send_away(&lab, &worker, "n2");
    for _ in 0..2 {
        shell(&lab, &format!("kill -USR1 {}", worker.pid()));
        wait_until_covered(&lab, worker.pid());
    }
    assert!(lab.node(1).homing(&["ps"]).unwrap().text().contains("moved 2 times"), "a point is no migration");
    kill_guest_wardens(&lab);
    wait_for_events(&lab, RECOVERED, 1);
    assert!(lab.node(1).homing(&["events", "--json"]).unwrap().text().contains(r#""recovered""#));
    assert_eq!(finish(&lab, worker), "ready\nprinted\nx 2 True");
}

/// The program has 16 MiB of random bytes, and changes one page of them at its guest.
pub(super) fn after_the_departure(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, &[]);
    let holder = lab.node(1).exec(&Program::new("python3").args(&["-c", HOLDER]).user(User::Worker)).unwrap();
    holder.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    send_away(&lab, &holder, "n2");
    let (_, sent_before) = lab.node(2).network_bytes();
    shell(&lab, "touch /tmp/print");
    holder.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"changed\n")).unwrap();
    wait_until_covered(&lab, holder.pid());
    let sent = lab.node(2).network_bytes().1 - sent_before;
    assert!(sent < 4 << 20, "{sent}");
    kill_guest_wardens(&lab);
    wait_for_events(&lab, RECOVERED, 1);
    shell(&lab, "touch /tmp/stop");
    assert_eq!(holder.finish(WAIT_TIMEOUT).unwrap().text(), "ready\nchanged\nTrue");
}

/// The program opens its output at the guest, which is an effect, and from then on appends all the time.
pub(super) fn of_a_busy_filter(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, &[]);
    let filter = lab.node(1).exec(&Program::new("python3").args(&["-c", FILTER]).user(User::Worker)).unwrap();
    filter.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    send_away(&lab, &filter, "n2");
    shell(&lab, "touch /tmp/open");
    filter.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"opened\n")).unwrap();
    wait_until_covered(&lab, filter.pid());
    kill_guest_wardens(&lab);
    wait_for_events(&lab, RECOVERED, 1);
    shell(&lab, "touch /tmp/stop");
    assert_eq!(filter.finish(WAIT_TIMEOUT).unwrap().text(), "ready\nopened\nTrue");
}

/// Waits until the worker has completed its latest effect, which precedes its next calls, and has a point again.
fn wait_until_covered(lab: &Lab, pid: u32) {
    let calls = || call_counts(lab, pid).1;
    for _ in 0..2 {
        let before = calls();
        wait_for("further calls", || calls() > before + 2);
    }
    wait_for("a new point", || why(lab, pid).contains("recovery: covered, a loss would repeat"));
}

/// The guest warden dies in its second point. The first one or the second must cover the program.
pub(super) fn at_each_step(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, FREQUENT_POINTS);
    let worker = start_worker(&lab);
    for (round, step) in (1..).zip(["copy", "stop", "take", "go on"]) {
        restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", &format!("guest-point.{step}:kill 2"))]);
        migrate(&lab, worker.pid(), "n2");
        wait_for_events(&lab, RECOVERED, round);
    }
    shell(&lab, "touch /tmp/print");
    assert_eq!(finish(&lab, worker), "ready\nprinted\nx 0 True");
}

/// The signal never reaches the guest, so the call that home restarts must be interrupted by it.
pub(super) fn with_a_blocked_call(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, FREQUENT_POINTS);
    let waiter = lab.node(1).exec(&Program::new("python3").args(&["-c", WAITER]).user(User::Worker)).unwrap();
    waiter.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    migrate(&lab, waiter.pid(), "n2");
    shell(&lab, "touch /tmp/moved");
    let call = || lab.node(1).read_file(&format!("/proc/{}/syscall", waiter.pid())).unwrap();
    wait_for("the sleep", || call().starts_with(format!("{} ", libc::SYS_clock_nanosleep).as_bytes()));
    let epoch = || lab.node(1).run(&["sh", "-c", "cat /run/homing/wardens/home-*.epoch"]).unwrap().text();
    for _ in 0..3 {
        let before = epoch();
        wait_for("another point to begin", || epoch() != before);
    }
    lab.node(2).guest_wardens().into_iter().for_each(suspend);
    shell(&lab, &format!("kill -USR1 {}", waiter.pid()));
    kill_guest_wardens(&lab);
    let finished = waiter.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!((finished.code, finished.text().as_str()), (0, "ready\n-1 True"));
}

/// Each worker has taken the pool's locks at its guest, so its state at departure is useless.
pub(super) fn of_a_pool(backend: Backend) {
    let lab = cluster_with_recovery(backend, 3, &[]);
    let pool = lab.node(1).exec(&Program::new("python3").args(&["-c", POOL]).user(User::Worker)).unwrap();
    let wait_for_three = |name: &str| {
        let read =
            || String::from_utf8(lab.node(1).read_file(&format!("/tmp/{name}")).unwrap_or_default()).unwrap();
        wait_for(name, || read().lines().count() == 3);
        read()
    };
    let pids = wait_for_three("first");
    for (pid, guest) in pids.lines().zip(["n2", "n2", "n3"]) {
        assert_eq!(lab.node(1).homing(&["move", "--alone", pid, guest]).unwrap().code, 0);
    }
    shell(&lab, "touch /tmp/first.end");
    wait_for_three("second");
    for pid in pids.lines() {
        wait_until_covered(&lab, pid.parse().unwrap());
    }
    kill_guest_wardens(&lab);
    wait_for_events(&lab, RECOVERED, 2);
    shell(&lab, "touch /tmp/second.end");
    let finished = pool.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!((finished.code, finished.text().as_str()), (0, "[0, 1, 4, 9, 16, 25, 36, 49, 64]"));
    assert_eq!(wait_for_three("second").len(), pids.len());
}

const HOLDER: &str = r#"
import hashlib, os, time
def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.02)
data = bytearray(os.urandom(16 << 20))
os.write(1, b"ready\n")
wait_for("/tmp/print")
data[8 << 20] ^= 1
digest = hashlib.sha256(data).digest()
os.write(1, b"changed\n")
wait_for("/tmp/stop")
print(digest == hashlib.sha256(data).digest())
"#;

const FILTER: &str = r#"
import os, time
os.write(1, b"ready\n")
while not os.path.exists("/tmp/open"):
    time.sleep(0.02)
output, count = open("/tmp/numbers", "wb", 0), 0
os.write(1, b"opened\n")
while not os.path.exists("/tmp/stop"):
    output.write(b"%d\n" % count)
    count += 1
    time.sleep(0.001)
print([int(line) for line in open("/tmp/numbers")] == list(range(count)))
"#;

const POOL: &str = r#"
import multiprocessing, os, time
def task(number):
    if name := {0: "/tmp/first", 1: "/tmp/second"}.get(number // 3):
        with open(name, "a") as pids:
            print(os.getpid(), file=pids)
        while not os.path.exists(name + ".end"):
            os.getppid()
            time.sleep(0.02)
    return number * number
with multiprocessing.Pool(3) as pool:
    print(pool.map(task, range(9), 1))
"#;

const FREQUENT_POINTS: &[(&str, &str)] = &[("HOMING_FAIL", "points:every 200")];

const WAITER: &str = r#"
import ctypes, os, signal
signal.signal(signal.SIGUSR1, lambda *_: None)
libc, duration, left = ctypes.CDLL(None), (ctypes.c_long * 2)(1000, 0), (ctypes.c_long * 2)()
os.write(1, b"ready\n")
while not os.path.exists("/tmp/moved"):
    os.sched_yield()
print(libc.nanosleep(duration, left), 900 < left[0] <= 1000)
"#;
