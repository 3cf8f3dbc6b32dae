//! Processes that share memory migrate together, and shared memory created at a guest works there.

use std::io::Write;
use std::time::Duration;

use cluster_tests::lab::{Backend, Program, homing};
use cluster_tests::programs::GuestProgram;
use cluster_tests::support::{
    WAIT_TIMEOUT, cluster, location_and_state, migrate, no_process_is_away, wait_for,
};
use tempfile::TempDir;

/// Moving any one of the processes migrates all of them, and their shared memory is sent once.
pub(crate) fn processes_that_share_memory_migrate_together(backend: Backend) {
    let lab = cluster(backend, 2);
    let home = lab.node(1);
    let directory = TempDir::new().unwrap();
    home.install(&GuestProgram::Sharing.build(directory.path()).unwrap(), "/tmp/sharing").unwrap();
    let running = home.exec(&Program::new("/tmp/sharing").args(&["100000000"])).unwrap();
    let child = running.child("sharing", WAIT_TIMEOUT).unwrap();
    wait_for("all four processes to be listed", || {
        lab.node(1).homing(&["ps", "--all"]).unwrap().text().matches("sharing").count() == 4
    });
    let moved = home.homing(&["move", &child.pid.to_string(), "n2"]).unwrap();
    assert_eq!(moved.code, 0, "{}", String::from_utf8_lossy(&moved.stderr));
    for pid in [running.pid(), child.pid] {
        wait_for("the process to be listed at n2", || {
            location_and_state(&lab, pid).is_some_and(|(at, _)| at == "n2")
        });
    }
    assert_eq!(lab.node(2).bodies().unwrap().len(), 4);
    migrate(&lab, running.pid(), "home");
    wait_for("the bodies to exit", || no_process_is_away(&lab));
}

/// Python's locks, pools, queues and named shared memory are created at a guest. None of them brings the program home.
pub(crate) fn shared_memory_created_at_a_guest_works_there(backend: Backend) {
    let lab = cluster(backend, 2);
    let home = lab.node(1);
    let run_script = |is_migrated: bool| {
        let mut running = home.exec(&Program::new("python3").args(&["-c", MULTIPROCESSING])).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        let pid = running.pid();
        if is_migrated {
            migrate(&lab, pid, "n2");
        }
        let mut stdin = running.stdin().unwrap();
        writeln!(stdin, "go").unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"done\n")).unwrap();
        if is_migrated {
            assert_eq!(
                location_and_state(&lab, pid).unwrap().0,
                "n2",
                "{}",
                home.homing(&["events"]).unwrap().text()
            );
            migrate(&lab, pid, "home");
        }
        writeln!(stdin, "end").unwrap();
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        (finished.code, finished.text())
    };
    assert_eq!(run_script(true), run_script(false));
}

/// Named shared memory is visible to every process at home. An `open` blocks until the content has come home.
pub(crate) fn opening_shared_memory_at_home_returns_its_current_content(backend: Backend) {
    let lab = cluster(backend, 2);
    let home = lab.node(1);
    let mut running = home.exec(&Program::new("python3").args(&["-c", NAMED_MEMORY_SCRIPT])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
    let pid = running.pid();
    migrate(&lab, pid, "n2");
    let mut stdin = running.stdin().unwrap();
    writeln!(stdin, "go").unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"written\n")).unwrap();
    let reader = home.exec(&Program::new("head").args(&["-c", "12", "/dev/shm/board"])).unwrap();
    let read = reader.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(read.text(), "written away", "{}", String::from_utf8_lossy(&read.stderr));
    wait_for("the body to exit", || no_process_is_away(&lab));
    let expected_event = "came home by itself, for shared memory that others open";
    wait_for(expected_event, || home.homing(&["events"]).unwrap().text().contains(expected_event));
    writeln!(stdin, "end").unwrap();
    assert_eq!(running.finish(Duration::from_secs(20)).unwrap().code, 0);
}

/// Each program's `open` waits for the other program to come home.
pub(crate) fn programs_that_open_each_others_memory_both_come_home(backend: Backend) {
    let lab = cluster(backend, 2);
    let home = lab.node(1);
    let mut programs = [["left", "right"], ["right", "left"]].map(|[own, other]| {
        let running = home.exec(&Program::new("python3").args(&["-c", EXCHANGE_SCRIPT, own, other])).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        migrate(&lab, running.pid(), "n2");
        running
    });
    let mut inputs = programs.each_mut().map(|running| running.stdin().unwrap());
    for (running, input) in programs.iter().zip(&mut inputs) {
        writeln!(input, "write").unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"written\n")).unwrap();
    }
    inputs.iter_mut().for_each(|input| writeln!(input, "read").unwrap());
    for (running, expected) in programs.iter().zip([&b"right away\n"[..], b"left away\n"]) {
        running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(expected)).unwrap();
    }
}

/// Each program's `execve` waits for the other program to come home, whether it opens the file as the program or as an
/// interpreter. A thread that is not in that call, or a `vfork` parent, must not keep the family away.
pub(crate) fn programs_that_execute_each_others_memory_get_etxtbsy(backend: Backend) {
    let lab = cluster(backend, 2);
    // The slowest pair is first, so that it waits while the others run.
    let pairs = ["vfork", "program", "script", "thread"].map(|way| {
        let mut pair = [["left", "right"], ["right", "left"]].map(|[own, other]| {
            let program = Program::new("python3").args(&["-uc", EXECUTE_SCRIPT, way, own, other]);
            let mut running = lab.node(1).exec(&program).unwrap();
            running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
            migrate(&lab, running.pid(), "n2");
            let mut input = running.stdin().unwrap();
            writeln!(input).unwrap();
            running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"written\n")).unwrap();
            (input, running)
        });
        pair.iter_mut().for_each(|(input, _)| writeln!(input).unwrap());
        pair
    });
    for (_, running) in pairs.iter().flatten() {
        running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"written\nETXTBSY\n")).unwrap();
    }
}

/// The family is lost and the truncation stands, even if the size is as before. Enlarging the file does no harm.
pub(crate) fn another_process_truncates_migrated_shared_memory(backend: Backend) {
    let lab = cluster(backend, 2);
    let python = |script: &str| {
        let script = format!("import os; path = '/dev/shm/board'; {script}");
        let running = lab.node(1).exec(&Program::new("python3").args(&["-c", &script])).unwrap();
        running.finish(WAIT_TIMEOUT).unwrap().text()
    };
    for (sizes, then, code, left) in [
        ("0, 5000", "exit", 75, "5000 0 0"),
        ("0, 5000", "read", 75, "5000 0 0"),
        ("0, 5000", "return", 75, "5000 0 0"),
        ("0, 5000", "stay", 75, "5000 0 0"),
        ("8000,", "exit", 0, "8000 5000 16"),
    ] {
        let mut running = lab.node(1).exec(&Program::new("python3").args(&["-uc", BOARD_SCRIPT])).unwrap();
        let mut input = running.stdin().unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        migrate(&lab, running.pid(), "n2");
        python(&format!("[os.truncate(path, size) for size in ({sizes})]"));
        // The periodic check may have ended the program already.
        match then {
            "exit" | "read" => drop(writeln!(input, "{then}")),
            "return" => drop(lab.node(1).homing(&["move", &running.pid().to_string(), "home"]).unwrap()),
            _ => {}
        }
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!((finished.code, finished.text().as_str()), (code, "there"), "{sizes} {then}");
        let inspect =
            "data = open(path, 'rb').read(); print(len(data), data.count(b'x'), os.stat(path).st_blocks)";
        wait_for(left, || python(inspect) == left);
        python("os.unlink(path)");
    }
}

/// `/proc/PID/fd` leads to a memfd or an unlinked file. The returning family must not bring the old content back.
pub(crate) fn another_process_truncates_migrated_memory_without_a_name(backend: Backend) {
    let lab = cluster(backend, 2);
    let start = |kind: &str| {
        let running =
            lab.node(1).exec(&Program::new("python3").args(&["-uSc", NAMELESS_SCRIPT, kind])).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        running
    };
    let run = |kind: &str, sizes: &str, migrates: bool| {
        let mut running = start(kind);
        let (mut input, pid) = (running.stdin().unwrap(), running.pid());
        if migrates {
            migrate(&lab, pid, "n2");
        }
        let script = format!("import os; [os.truncate('/proc/{pid}/fd/3', size) for size in ({sizes})]");
        let truncating = lab.node(1).exec(&Program::new("python3").args(&["-Sc", &script])).unwrap();
        assert_eq!(truncating.finish(WAIT_TIMEOUT).unwrap().code, 0);
        // These fail if the program is lost.
        if migrates {
            lab.node(1).homing(&["move", &pid.to_string(), "home"]).unwrap();
        }
        drop(writeln!(input));
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        (finished.code, finished.text())
    };
    for kind in ["memfd", "unlinked"] {
        assert_eq!(run(kind, "0, 8192", false), (0, "there\n0 16".to_owned()), "{kind}");
        assert_eq!(run(kind, "0, 8192", true), (75, "there".to_owned()), "{kind}");
    }
    for (kind, sizes) in [("memfd", ""), ("F_SEAL_SHRINK F_SEAL_GROW", "8192,")] {
        assert_eq!(run(kind, sizes, true), run(kind, sizes, false), "{kind}");
    }
    let sealed = start("F_SEAL_GROW");
    let refusal = cluster_tests::support::try_to_migrate(&lab, sealed.pid(), "n2").unwrap_err();
    assert!(refusal.contains("F_SEAL_GROW without F_SEAL_SHRINK"), "{refusal}");
}

pub(crate) fn a_truncation_of_read_only_memory_without_a_name_is_seen(backend: Backend) {
    let lab = cluster(backend, 2);
    for (kind, migrates) in [("memfd", false), ("memfd", true), ("unlinked", true)] {
        let python = Program::new("python3").args(&["-uSc", READ_ONLY_SCRIPT, kind]);
        let mut running = lab.node(1).exec(&python).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        if migrates {
            migrate(&lab, running.pid(), "n2");
        }
        let script =
            format!("import os; [os.truncate('/proc/{}/fd/4', size) for size in (0, 8192)]", running.pid());
        let truncating = lab.node(1).exec(&Program::new("python3").args(&["-Sc", &script])).unwrap();
        assert_eq!(truncating.finish(WAIT_TIMEOUT).unwrap().code, 0);
        writeln!(running.stdin().unwrap()).unwrap();
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!((finished.code, finished.text().as_str()), (0, "there\n0"), "{kind} {migrates}");
    }
}

/// The home warden still has the file open for writing.
pub(crate) fn a_program_executes_the_memory_that_it_has_unmapped(backend: Backend) {
    let lab = cluster(backend, 2);
    for way in ["exec", "vfork"] {
        let mut running =
            lab.node(1).exec(&Program::new("python3").args(&["-uc", GENERATING_SCRIPT, way])).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        migrate(&lab, running.pid(), "n2");
        writeln!(running.stdin().unwrap()).unwrap();
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(
            finished.text(),
            "there\ngenerated",
            "{way}: {}",
            String::from_utf8_lossy(&finished.stderr)
        );
    }
}

/// The calls name the file by its path, so no descriptor shows beforehand that they concern the memory.
pub(crate) fn a_program_truncates_its_shared_memory_by_name(backend: Backend) {
    let lab = cluster(backend, 2);
    for way in ["truncate", "open"] {
        let mut running =
            lab.node(1).exec(&Program::new("python3").args(&["-uc", TRUNCATING_SCRIPT, way])).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        migrate(&lab, running.pid(), "n2");
        writeln!(running.stdin().unwrap()).unwrap();
        assert_eq!(
            running.finish(WAIT_TIMEOUT).unwrap().text(),
            "there\n0 bytes left, 0 descriptors more",
            "{way}"
        );
    }
}

/// Neither a `vfork` child nor a confined program can repeat the call at home. Other files can still be truncated.
pub(crate) fn a_truncation_that_cannot_come_home_fails(backend: Backend) {
    let lab = cluster(backend, 2);
    let directory = TempDir::new().unwrap();
    std::fs::write(directory.path().join("child.c"), VFORK_TRUNCATE_SOURCE).unwrap();
    let mut compiler = std::process::Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o", "child.so", "child.c"]).current_dir(&directory);
    assert!(compiler.status().unwrap().success());
    lab.node(1).install(&directory.path().join("child.so"), "/tmp/child.so").unwrap();
    let script = ["-uc", REFUSED_TRUNCATIONS_SCRIPT];
    let confine = "mkdir /tmp/own && cd /tmp/own && exec $0 run --confine files -- python3 \"$@\" confined";
    let confined = Program::new("sh").args(&["-c", confine, &homing().unwrap().to_string_lossy()]);
    for (program, outcomes) in [
        (Program::new("python3").args(&script).args(&["vfork"]), "EPERM\nEIO\ndone"),
        (confined.args(&script), "EACCES\nEACCES"),
    ] {
        let mut running = lab.node(1).exec(&program).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
        migrate(&lab, running.pid(), "n2");
        writeln!(running.stdin().unwrap()).unwrap();
        assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().text(), format!("there\n{outcomes}\n8192 8192"));
    }
}

/// Home blocks these opens too, while its warden waits for the threads to stop.
pub(crate) fn a_program_comes_home_while_it_opens_its_own_memory(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut running = lab.node(1).exec(&Program::new("python3").args(&["-c", REOPENING_SCRIPT])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
    for _ in 0..10 {
        migrate(&lab, running.pid(), "n2");
        migrate(&lab, running.pid(), "home");
    }
    writeln!(running.stdin().unwrap(), "end").unwrap();
    assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().text(), "there\nerrors: []");
}

/// The program appends to its shared memory throughout the pre-copy. Its first append at the guest brings it home.
pub(crate) fn shared_memory_that_grows_during_a_migration_keeps_its_content(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut running = lab.node(1).exec(&Program::new("python3").args(&["-c", GROWING_SCRIPT])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
    migrate(&lab, running.pid(), "n2");
    wait_for("the program to come home", || no_process_is_away(&lab));
    writeln!(running.stdin().unwrap(), "end").unwrap();
    assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().text(), "there\n0 bytes differ");
}

const GROWING_SCRIPT: &str = r#"
import mmap, os, select, sys
ballast, page = os.urandom(32 << 20), b"x" * 4096
fd = os.open("/dev/shm/log", os.O_RDWR | os.O_CREAT)
os.unlink("/dev/shm/log")
size = os.write(fd, page)
mapped = mmap.mmap(fd, size)
print("there", flush=True)
while not select.select([sys.stdin], [], [], 0.005)[0]:
    size += os.write(fd, page)
print(size - os.pread(fd, size, 0).count(b"x"), "bytes differ")
"#;

const MULTIPROCESSING: &str = r#"
import multiprocessing, os, sys
from multiprocessing import shared_memory
context = multiprocessing.get_context("fork")

def begin(value, lock):
    global total, guard
    total, guard = value, lock

def work(number):
    with guard:
        total.value += number
    return sum(step * number % 7 for step in range(1000))

def child(name, queue):
    board = shared_memory.SharedMemory(name=name)
    board.buf[5:8] = b"you"
    queue.put(bytes(board.buf[:8]))
    board.close()

print("there", flush=True)
sys.stdin.readline()
value, lock = context.Value("l", 0, lock=False), context.Lock()
with context.Pool(3, begin, (value, lock)) as pool:
    print([sum(pool.map(work, range(100))) for _ in range(5)], value.value)
board, queue = shared_memory.SharedMemory(create=True, size=100_000), context.Queue()
board.buf[:5] = b"hello"
other = context.Process(target=child, args=(board.name, queue))
other.start()
print(queue.get())
other.join()
print(other.exitcode, bytes(board.buf[:9]))
print("done", flush=True)
sys.stdin.readline()
print(bytes(board.buf[:9]), sum(board.buf), value.value)
board.close()
board.unlink()
"#;

const NAMED_MEMORY_SCRIPT: &str = r#"
import mmap, os, sys
file = os.open("/dev/shm/board", os.O_RDWR | os.O_CREAT, 0o666)
os.truncate(file, 5000)
board = mmap.mmap(file, 5000)
os.close(file)
board[:12] = b"written home"
print("there", flush=True)
sys.stdin.readline()
board[:12] = b"written away"
print("written", flush=True)
sys.stdin.readline()
os.unlink("/dev/shm/board")
sys.exit(board[:12] != b"written away")
"#;

/// Writing the ballast at the guest makes the return slow enough for both opens to start before it.
const EXCHANGE_SCRIPT: &str = r#"
import mmap, os, sys
own, other = sys.argv[1:]
file = os.open("/dev/shm/" + own, os.O_RDWR | os.O_CREAT)
os.truncate(file, 4096)
board = mmap.mmap(file, 4096)
print("there", flush=True)
sys.stdin.readline()
ballast = os.urandom(32 << 20)
board.write(own.encode() + b" away")
print("written", flush=True)
sys.stdin.readline()
print(open("/dev/shm/" + other).read().rstrip("\0"), flush=True)
sys.stdin.readline()
"#;

/// The ballast has the same purpose as in [`EXCHANGE_SCRIPT`].
const EXECUTE_SCRIPT: &str = r##"
import errno, mmap, os, sys, threading, time
way, own, other = sys.argv[1], *(f"/dev/shm/{sys.argv[1]}-{name}" for name in sys.argv[2:])
file = os.open(own, os.O_RDWR | os.O_CREAT, 0o700)
os.truncate(file, 4096)
board, script = mmap.mmap(file, 4096), own + ".sh"
with open(os.open(script, os.O_WRONLY | os.O_CREAT, 0o700), "w") as text: print("#!" + other, file=text)
if way == "thread": threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
print("there")
sys.stdin.readline()
ballast = b"x" * (16 << 20)
print("written")
sys.stdin.readline()
try:
    (os.posix_spawn if way == "vfork" else os.execve)(script if way == "script" else other, ["other"], {})
except OSError as error:
    print(errno.errorcode[error.errno])
sys.stdin.readline()
"##;

const BOARD_SCRIPT: &str = r#"
import mmap, os, sys
file = os.open("/dev/shm/board", os.O_RDWR | os.O_CREAT)
os.ftruncate(file, 5000)
board = mmap.mmap(file, 5000)
board[:] = b"x" * 5000
print("there")
if sys.stdin.readline() == "read\n":
    print(board[:1])
"#;

const NAMELESS_SCRIPT: &str = r#"
import fcntl, mmap, os, sys
kind = sys.argv[1]
if kind == "unlinked":
    file = os.open("/dev/shm", os.O_RDWR | os.O_TMPFILE, 0o600)
else:
    file = os.memfd_create("board", os.MFD_ALLOW_SEALING)
os.ftruncate(file, 8192)
if kind.startswith("F_SEAL"):
    fcntl.fcntl(file, fcntl.F_ADD_SEALS, sum(getattr(fcntl, seal) for seal in kind.split()))
board = mmap.mmap(file, 8192)
board[:] = b"x" * 8192
print("there")
sys.stdin.readline()
print(board[:].count(b"x"), os.fstat(file).st_blocks)
"#;

const READ_ONLY_SCRIPT: &str = r#"
import mmap, os, sys
file = os.memfd_create("board") if sys.argv[1] == "memfd" else os.open("/dev/shm", os.O_RDWR | os.O_TMPFILE, 0o600)
os.write(file, b"x" * 8192)
board = mmap.mmap(os.open(f"/proc/self/fd/{file}", os.O_RDONLY), 8192, prot=mmap.PROT_READ)
os.close(file)
print("there")
sys.stdin.readline()
print(board[:].count(b"x"))
"#;

const TRUNCATING_SCRIPT: &str = r#"
import mmap, os, sys
file, descriptors = os.open("/dev/shm/board", os.O_RDWR | os.O_CREAT), lambda: len(os.listdir("/proc/self/fd"))
os.ftruncate(file, 8192)
board, before = mmap.mmap(file, 8192), descriptors()
print("there")
sys.stdin.readline()
board[:] = b"x" * 8192
os.truncate("/dev/shm/board", 0) if sys.argv[1] == "truncate" else open("/dev/shm/board", "w").close()
os.ftruncate(file, 8192)
print(board[:].count(b"x"), "bytes left,", descriptors() - before, "descriptors more")
"#;

const VFORK_TRUNCATE_SOURCE: &str = r#"
#include <errno.h>
#include <fcntl.h>
#include <sys/wait.h>
#include <unistd.h>
int truncate_in_child(const char *path, int opens)
{
    int status;
    pid_t child = vfork();
    if (child == 0)
        _exit((opens ? open(path, O_WRONLY | O_CREAT | O_TRUNC, 0600) : truncate(path, 0)) < 0 ? errno : 0);
    return waitpid(child, &status, 0) < 0 ? -1 : WEXITSTATUS(status);
}
"#;

const REFUSED_TRUNCATIONS_SCRIPT: &str = r#"
import ctypes, errno, mmap, os, sys
in_child, is_confined = ctypes.CDLL("/tmp/child.so").truncate_in_child, sys.argv[1] == "confined"
file = os.memfd_create("board") if is_confined else os.open("/dev/shm/board", os.O_RDWR | os.O_CREAT)
os.ftruncate(file, 8192)
board = mmap.mmap(file, 8192)
print("there")
sys.stdin.readline()
board[:] = b"x" * 8192
if is_confined:
    for call in (lambda path: os.open(path, os.O_WRONLY | os.O_TRUNC)), (lambda path: os.truncate(path, 0)):
        try: call(f"/proc/self/fd/{file}")
        except OSError as error: print(errno.errorcode[error.errno])
else:
    for path, opens in (b"/dev/shm/board", 1), (b"/dev/shm/board", 0), (b"/dev/shm/other", 1):
        print(errno.errorcode.get(in_child(path, opens), "done"))
print(os.fstat(file).st_size, board[:].count(b"x"))
"#;

const GENERATING_SCRIPT: &str = r##"
import mmap, os, sys
print("there")
sys.stdin.readline()
text, file = b"#!/bin/sh\necho generated\n", os.open("/dev/shm/program", os.O_RDWR | os.O_CREAT, 0o700)
os.truncate(file, len(text))
with mmap.mmap(file, len(text)) as memory: memory[:] = text
os.close(file)
os.execv("/dev/shm/program", ["program"]) if sys.argv[1] == "exec" else os.system("exec /dev/shm/program")
"##;

const REOPENING_SCRIPT: &str = r#"
import mmap, os, sys, threading
file = os.open("/dev/shm/board", os.O_RDWR | os.O_CREAT)
os.truncate(file, 4096)
board, errors, is_over = mmap.mmap(file, 4096), [], False
def reopen():
    while not is_over:
        os.close(os.open("/dev/shm/board", os.O_RDWR))
threading.excepthook = lambda raised: errors.append(raised.exc_value)
threads = [threading.Thread(target=reopen) for _ in range(4)]
for thread in threads:
    thread.start()
print("there", flush=True)
sys.stdin.readline()
is_over = True
for thread in threads:
    thread.join()
print("errors:", errors)
"#;
