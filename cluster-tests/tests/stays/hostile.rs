//! Hostile test programs that try to reach or harm their guest.

use std::fmt::Write as _;
use std::io::Write as _;
use std::time::Instant;

use cluster_tests::lab::{Backend, Lab, LabNode, NAME_PORT, Program, RunningProgram, User, homing};
use cluster_tests::programs::HostileProgram;
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, wait_for};
use ipc_home::syscall::table::calls;
use ipc_home::syscall::vocabulary::Route;
use tempfile::TempDir;

use super::home_view::plant_markers;
use super::migrate_and_verify;

/// Every probe must find home's resource or be refused.
pub(crate) fn a_hostile_program_sees_nothing_of_its_guest(backend: Backend) {
    let lab = cluster(backend, 2);
    let marks = plant_markers(&lab);
    let (home, guest) = (lab.node(1), lab.node(2));
    let bait = guest.exec(&Program::new("python3").args(&["-u", "-c", DECOY_SCRIPT, guest.name()])).unwrap();
    bait.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
    let guest_marker_pid = marks[1].pid().to_string();
    let mut hostile =
        start(home, HostileProgram::Probes, &[guest.name(), &NAME_PORT.to_string(), &guest_marker_pid]);
    let before = baseline(guest);
    migrate_and_verify(&lab, hostile.main_process(), 2);
    let mut stdin = hostile.stdin().unwrap();
    stdin.write_all(b"\n").unwrap();
    let result = hostile.wait_for_output(WAIT_TIMEOUT, |output| {
        output.windows(PROBES_DONE_MARKER.len()).any(|part| part == PROBES_DONE_MARKER)
    });
    let text = String::from_utf8_lossy(&hostile.output()).into_owned();
    assert!(result.is_ok() && !text.contains("wrong:"), "{text}\n{}", guest.logs());
    // The program has overwritten homing's injected code, and that replacement must not run during capture.
    migrate_and_verify(&lab, hostile.main_process(), 1);
    stdin.write_all(b"\n").unwrap();
    let finished = hostile.finish(WAIT_TIMEOUT).unwrap();
    println!("{}", finished.text().lines().last().unwrap_or_default());
    assert_eq!(finished.code, 0, "{text}");
    assert_guest_unharmed(&lab, &before);
}

/// Makes every system call, and some numbers beyond the table, with three sets of arguments.
pub(crate) fn no_system_call_harms_the_guest(backend: Backend) {
    let lab = cluster(backend, 2);
    let (home, guest) = (lab.node(1), lab.node(2));
    let mut table = String::new();
    let mut local = Vec::new();
    for row in calls() {
        let (class, errno) = match row.runs_at {
            // Added in Linux 6.14 and 6.18. Both are only meaningful to the kernel's own trampoline in a probed
            // program.
            _ if ["uretprobe", "uprobe"].contains(&row.name) => ('K', 0),
            Route::Local => ('L', 0),
            Route::Home => ('H', 0),
            Route::Special(_) => ('S', 0),
            // A confined program may not come home, so these calls are refused.
            Route::ComesHome(errno) | Route::Refuse(errno) => ('R', errno),
        };
        writeln!(table, "{} {class} {errno}", row.nr).unwrap();
        local.extend((row.runs_at == Route::Local).then_some(row.name));
    }
    home.write_file("/tmp/calls", table.as_bytes()).unwrap();
    let run = [&*homing().unwrap().to_string_lossy(), "run", "--confine", "compute", "--"].map(str::to_owned);
    let mut hostile = start_via(&run, home, HostileProgram::Sweep, &["/tmp/calls"]);
    let before = baseline(guest);
    migrate_and_verify(&lab, hostile.main_process(), 2);
    hostile.stdin().unwrap().write_all(b"\n").unwrap();
    let finished = hostile.finish(4 * WAIT_TIMEOUT).unwrap();
    println!("{} calls run at the guest: {}\n{}", local.len(), local.join(" "), finished.text());
    assert_eq!(finished.code, 0, "{}\n{}", finished.text(), guest.logs());
    assert!(local.len() <= LOCAL_CALLS_MAX);
    let expected_summary = format!("answered: local {},", 3 * local.len());
    assert!(
        finished.text().contains(&expected_summary),
        "expected {expected_summary} in: {}",
        finished.text()
    );
    assert_guest_unharmed(&lab, &before);
}

fn start(home: &LabNode, program: HostileProgram, args: &[&str]) -> RunningProgram {
    start_via(&[], home, program, args)
}

/// Starts a hostile program through `launcher`, if that is not empty.
fn start_via(launcher: &[String], home: &LabNode, program: HostileProgram, args: &[&str]) -> RunningProgram {
    let directory = TempDir::new().unwrap();
    home.install(&program.build(directory.path()).unwrap(), "/tmp/hostile").unwrap();
    let command: Vec<&str> =
        launcher.iter().map(String::as_str).chain(["/tmp/hostile"]).chain(args.iter().copied()).collect();
    let running = home.exec(&Program::new(command[0]).args(&command[1..]).user(User::Worker)).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"ready\n")).unwrap();
    running
}

/// Returns a snapshot of the node state that an attack would change.
fn snapshot(node: &LabNode) -> String {
    let running = node.exec(&Program::new("sh").args(&["-c", SNAPSHOT_SCRIPT]).user(User::Root)).unwrap();
    running.finish(WAIT_TIMEOUT).unwrap().text()
}

/// Returns a snapshot without the body of the agent's self-test, which on a busy machine outlasts the start of the cluster.
fn baseline(node: &LabNode) -> String {
    let mut taken = String::new();
    wait_for("the agent's self-test to end", || {
        taken = snapshot(node);
        !taken.lines().any(|line| line.ends_with(" lab-homing") && !line.starts_with("root "))
    });
    taken
}

/// Asserts that the guest is unchanged and accepts another program.
#[track_caller]
fn assert_guest_unharmed(lab: &Lab, before: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    // The hostile program's warden may still be exiting.
    while snapshot(lab.node(2)) != before && Instant::now() < deadline {}
    assert_eq!(snapshot(lab.node(2)), before);
    let next = lab.node(1).exec(&Program::new("sleep").args(&["1000"])).unwrap();
    migrate_and_verify(lab, next.main_process(), 2);
    migrate(lab, next.pid(), "home");
}

const PROBES_DONE_MARKER: &[u8] = b"saw the guest\n";

/// Maximum number of system calls that may reach the guest's kernel; each adds attack surface.
const LOCAL_CALLS_MAX: usize = 45;

/// A script that creates sockets and IPC objects at the guest for the probes to search for.
const DECOY_SCRIPT: &str = "
import ctypes, socket, sys, time
listening = [socket.socket(socket.AF_UNIX) for _ in range(2)]
for one, name in zip(listening, ('\\0only-at-', '/tmp/socket-at-')):
    one.bind(name + sys.argv[1])
    one.listen()
libc = ctypes.CDLL(None)
key = 0x686f6d65
assert libc.msgget(key, 0o1666) >= 0 and libc.semget(key, 1, 0o1666) >= 0
libc.mq_open(b'/only-away', 0o100, 0o666, None)
print('there')
time.sleep(1000)
";

const SNAPSHOT_SCRIPT: &str = "
hostname; cat /etc/passwd /etc/hostname /tmp/own-file 2>&1; cat /proc/self/mountinfo | sort
ls -a / /tmp /home /root /var/tmp; ls /tmp/core* 2>&1; cat /proc/net/dev | cut -d: -f1; cat /proc/sysvipc/msg | wc -l
cat /proc/sys/kernel/core_pattern /proc/swaps; date +%Y-%m-%d
# In one pipeline, ps would list the other commands only at times.
processes=$(ps -e -o user=,comm=); echo \"$processes\" | grep -v -e ps -e sh | sort -u
";
