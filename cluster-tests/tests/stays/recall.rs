//! A program that makes a call which only works at home comes home automatically and transparently.

use std::io::Write;

use cluster_tests::lab::{Backend, Program};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, no_process_is_away, wait_for};

/// Tests each kind of home-only call, while a second thread keeps counting.
pub(crate) fn home_only_system_calls_bring_a_program_home(backend: Backend) {
    let lab = cluster(backend, 2);
    let home = lab.node(1);
    for (reason, calls) in HOME_ONLY_CALLS {
        let script = format!("{SCRIPT_PROLOGUE}{calls}{SCRIPT_EPILOGUE}");
        let program = Program::new("python3").args(&["-c", &script]);
        let run_script = |is_migrated: bool| {
            let mut running = home.exec(&program).unwrap();
            running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
            let pid = running.pid();
            if is_migrated {
                migrate(&lab, pid, "n2");
            }
            let mut stdin = running.stdin().unwrap();
            writeln!(stdin, "go").unwrap();
            running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"done\n")).unwrap();
            if is_migrated {
                wait_for("the body to exit", || no_process_is_away(&lab));
                let expected_event = format!("{pid} python3: came home by itself, for {reason}");
                let events = || home.homing(&["events"]).unwrap().text();
                wait_for(&expected_event, || events().contains(&expected_event));
                let listed = home.homing(&["ps"]).unwrap().text();
                assert!(listed.contains(&format!("came home by itself, for {reason}")), "{listed}");
                let why = home.homing(&["why", &pid.to_string()]).unwrap().text();
                assert!(why.contains(&format!("for {reason}; it can be moved again in ")), "{why}");
                let refused = home.homing(&["move", &pid.to_string(), "n2"]).unwrap();
                assert_eq!(refused.code, REFUSED, "{}", String::from_utf8_lossy(&refused.stderr));
            }
            writeln!(stdin, "end").unwrap();
            let finished = running.finish(WAIT_TIMEOUT).unwrap();
            (finished.code, finished.text())
        };
        assert_eq!(run_script(true), run_script(false), "{reason}");
    }
}

const SCRIPT_PROLOGUE: &str = r#"
import ctypes, mmap, os, sys, threading
libc = ctypes.CDLL(None, use_errno=True)
libc.shmat.restype = ctypes.c_void_p
counted, over = 0, False
def count():
    global counted
    while not over:
        counted += 1
counter = threading.Thread(target=count)
counter.start()
print("there", flush=True)
sys.stdin.readline()
"#;

const SCRIPT_EPILOGUE: &str = r#"
print("done", flush=True)
sys.stdin.readline()
before = counted
while counted == before:
    pass
over = True
counter.join()
sys.exit(7)
"#;

/// Each reason as `homing` reports it, with a script that triggers it.
const HOME_ONLY_CALLS: [(&str, &str); 5] = [
    (
        "mmap of a shared writable file",
        r#"
with open("/tmp/shared", "w+b") as file:
    file.write(b"before")
    file.flush()
    mapped = mmap.mmap(file.fileno(), 6)
    mapped[:] = b"behind"
    print(os.pread(file.fileno(), 6, 0), mapped[:])
"#,
    ),
    (
        "shmget",
        r#"
number = libc.shmget(0, 4096, 0o1600)
at = libc.shmat(number, None, 0)
ctypes.memmove(at, b"word\0", 5)
print(number >= 0, ctypes.string_at(at), libc.shmctl(number, 0, None))
"#,
    ),
    (
        "setitimer with ITIMER_VIRTUAL or ITIMER_PROF",
        r#"
import signal
fired = threading.Event()
signal.signal(signal.SIGPROF, lambda *_: (signal.setitimer(signal.ITIMER_PROF, 0), fired.set()))
signal.setitimer(signal.ITIMER_PROF, 0.01)
while not fired.is_set():
    pass
print("fired")
"#,
    ),
    (
        "a write of more than 256 KiB that must stay whole",
        r#"
with open("/tmp/log", "ab", buffering=0) as log:
    print(log.write(b"x" * 300_000), os.path.getsize("/tmp/log"))
os.unlink("/tmp/log")
"#,
    ),
    (
        "execve",
        r#"
many = ["true"] + ["x" * 20] * 30_000
print(os.spawnv(os.P_WAIT, "/bin/true", many))
"#,
    ),
];

/// Exit code of `homing move` when the migration is refused.
const REFUSED: i32 = 6;
