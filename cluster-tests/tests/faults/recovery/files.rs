//! Recovery of programs that read and append to regular files.

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, wait_for};

use super::{
    ONLY_DEPARTURE_POINT, RECOVERED, cluster_with_recovery, kill_guest_wardens, shell, wait_for_events,
};

pub(super) fn are_taken_back(backend: Backend) {
    let lab = cluster_with_input(backend);
    let variants = [("on", ">", ""), ("off", ">", ""), ("on", ">>", "timeout 1000")];
    for (round, (file_cache, redirection, wrapper)) in (1..).zip(variants) {
        // The shell waits with the same descriptors.
        let line = format!(
            "exec <input {redirection}output 2>&1; HOMING_FILE_CACHE={file_cache} {wrapper} python3 -c \"$0\"; exit"
        );
        let filter = start_filter(&lab, &line);
        work_at_guest(&lab);
        kill_guest_wardens(&lab);
        wait_for_events(&lab, RECOVERED, round);
        shell(&lab, "touch /tmp/stop");
        assert_eq!(filter.finish(WAIT_TIMEOUT).unwrap().code, 0);
        assert!(
            lab.node(1).read_file("/tmp/output").unwrap() == lab.node(1).read_file("/tmp/expected").unwrap()
        );
    }
}

/// Each file is left as the program has written it.
pub(super) fn of_other_processes(backend: Backend) {
    let lab = cluster_with_input(backend);
    // What the other process keeps of the program's descriptors, and what it does.
    let others =
        [("4>&-", "true"), ("3<&-", "echo line >&4; exec 4>&-"), ("4>&-", "head -c 1 <&3; exec 3<&-")];
    for (descriptors, other_use) in others {
        let line = format!(
            "exec 3<input 4>output
            await() {{ until [ -e $1 ]; do sleep 0.05; done; }}
            (exec {descriptors}; await use; {other_use}; touch used; await stop; touch ended) >/dev/null 2>&1 &
            exec python3 -c \"$0\" <&3 >&4"
        );
        let filter = start_filter(&lab, &line);
        work_at_guest(&lab);
        shell(&lab, "touch /tmp/use; until [ -e /tmp/used ]; do sleep 0.05; done");
        kill_guest_wardens(&lab);
        assert_eq!(filter.finish(WAIT_TIMEOUT).unwrap().code, 75, "{descriptors} {other_use}");
        assert!(output_bytes(&lab) >= BYTES_AT_GUEST, "{descriptors} {other_use}");
        shell(&lab, "touch /tmp/stop; until [ -e /tmp/ended ]; do sleep 0.05; done");
    }
}

/// The undo would be refused, so the filter must not be shown as covered.
pub(super) fn of_a_busy_parent(backend: Backend) {
    let lab = cluster_with_input(backend);
    let filter = start_filter(
        &lab,
        "exec 3<input; python3 -c \"$0\" <&3 >output & until [ -e stop ]; do sleep 0.05; done; wait",
    );
    work_at_guest(&lab);
    let pid = String::from_utf8(lab.node(1).read_file("/tmp/pid").unwrap()).unwrap();
    wait_for("the coverage to end", || {
        lab.node(1).homing(&["why", &pid]).unwrap().text().contains("another process uses a file")
    });
    shell(&lab, "touch /tmp/stop");
    assert_eq!(filter.finish(WAIT_TIMEOUT).unwrap().code, 0);
}

fn cluster_with_input(backend: Backend) -> super::LeakCheckedLab {
    let lab = cluster_with_recovery(backend, 2, ONLY_DEPARTURE_POINT);
    shell(&lab, "cd /tmp; rm input; seq 300000 >input; echo salt >salt; touch go stop");
    let native = Program::new("sh").args(&["-c", "cd /tmp; python3 -c \"$0\" <input >expected 2>&1", FILTER]);
    assert_eq!(lab.node(1).exec(&native.user(User::Worker)).unwrap().finish(WAIT_TIMEOUT).unwrap().code, 0);
    lab
}

fn start_filter(lab: &Lab, line: &str) -> RunningProgram {
    shell(lab, "cd /tmp; rm -f go stop use used ended output");
    let line = format!("cd /tmp; {line}");
    let filter =
        lab.node(1).exec(&Program::new("sh").args(&["-c", &line, FILTER]).user(User::Worker)).unwrap();
    wait_for("the first block", || output_bytes(lab) > 0);
    filter
}

/// Migrates the filter, and lets it do the first half of its work.
fn work_at_guest(lab: &Lab) {
    let pid = String::from_utf8(lab.node(1).read_file("/tmp/pid").unwrap()).unwrap();
    migrate(lab, pid.parse().unwrap(), "n2");
    shell(lab, ": >/tmp/go");
    wait_for("half of the output", || output_bytes(lab) >= BYTES_AT_GUEST);
}

/// Returns the output's size as another process sees it.
fn output_bytes(lab: &Lab) -> u64 {
    let path = format!("/proc/{}/root/tmp/output", lab.node(1).init_pid());
    std::fs::metadata(path).map_or(0, |output| output.len())
}

const BYTES_AT_GUEST: u64 = 200 * 32;

/// Writes a digest for each block of its input, alternately to stdout and stderr, and at last its open descriptors. It
/// waits after the first block and after the 200th, there with another file open. Like ffmpeg, it has a locked page.
const FILTER: &str = r#"
import ctypes, hashlib, mmap, os, time
locked = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE)
locked.write(b"key")
assert ctypes.CDLL(None).mlock(ctypes.byref(ctypes.c_char.from_buffer(locked)), 4096) == 0
def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.02)
with open("pid", "w") as pid:
    pid.write(str(os.getpid()))
digest, count = b"", 0
while block := os.read(0, 4096):
    with open("salt", "rb") as salt:
        digest = hashlib.sha256(digest + block + salt.read() + locked[:3]).digest()
        count += 1
        os.write(1 + count % 2 * os.path.sameopenfile(1, 2), digest)
        if count == 200:
            wait_for("stop")
    if count == 1:
        wait_for("go")
        # File times cannot order the events of one clock tick.
        time.sleep(0.05)
print(sorted(os.listdir("/proc/self/fd")))
"#;
