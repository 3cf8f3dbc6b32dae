//! Processes at home open a file that is mapped by a family that is away.

use std::fs;
use std::io::Write;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User, homing, resume, suspend};
use cluster_tests::support::{
    WAIT_TIMEOUT, cluster, location_and_state, migrate, no_process_is_away, try_to_migrate, wait_for,
};

/// A `vfork` child keeps the family from coming home. Root's calls on root's files must still work.
pub(crate) fn other_users_do_not_hang_when_opening_a_mapped_file(backend: Backend) {
    let lab = cluster(backend, 2);
    as_root(&lab, "for f in /tmp/read /dev/shm/read /dev/shm/written; do printf old >$f; chmod 644 $f; done");
    as_root(&lab, &format!("chown {} /dev/shm/written", User::Worker.id()));
    let mut running = lab.node(1).exec(&Program::new("python3").args(&["-c", BLOCKED_IN_VFORK])).unwrap();
    let mut stdin = running.stdin().unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"mapped\n").unwrap();
    migrate(&lab, running.pid(), "n2");
    writeln!(stdin).unwrap();
    wait_for("the vfork child to start", || lab.node(2).bodies().unwrap().len() == 2);
    let locks = "for f in /tmp/read /dev/shm/read; do grep \":$(stat -c %i $f) \" /proc/locks; done; true";
    assert_eq!(as_root(&lab, locks), "");
    assert_eq!(as_root(&lab, "cat /dev/shm/read && truncate -s 3 /tmp/read /dev/shm/read"), "old");
    // The first open blocks until its timeout. Neither may see what home has, which is stale.
    for _ in 0..2 {
        let refusal = as_root(&lab, "! LC_ALL=C cat /dev/shm/written 2>&1");
        assert_eq!(refusal, "cat: /dev/shm/written: Operation not permitted");
    }
    as_root(&lab, ": >/tmp/fifo");
    wait_for("the family to come home", || no_process_is_away(&lab));
    wait_for("the content", || as_root(&lab, "cat /dev/shm/written; true") == "new");
    writeln!(stdin).unwrap();
    assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().code, 0);
}

/// The owner must be able to open the file at any time.
pub(crate) fn another_users_shared_memory_is_not_taken_along(backend: Backend) {
    let lab = cluster(backend, 2);
    as_root(&lab, "printf old >/dev/shm/board; chmod 666 /dev/shm/board");
    let script =
        "import mmap, os; kept = mmap.mmap(os.open('/dev/shm/board', os.O_RDWR), 3); print(); input()";
    let running = lab.node(1).exec(&Program::new("python3").args(&["-uc", script])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"\n").unwrap();
    let refusal = try_to_migrate(&lab, running.pid(), "n2").unwrap_err();
    assert!(refusal.contains("code 6") && refusal.contains("another user's file"), "{refusal}");
    assert_eq!(lab.node(1).homing(&["move", "--alone", &running.pid().to_string(), "n2"]).unwrap().code, 0);
    assert_eq!(as_root(&lab, "cat /dev/shm/board"), "old");
}

/// No file lease can be taken on another user's file, but a change to it is still detected.
pub(crate) fn a_change_to_another_users_mapped_file_is_detected(backend: Backend) {
    let lab = cluster(backend, 2);
    let with_dd = "printf new | dd of=$0 conv=notrunc oflag=nonblock status=none";
    // After a read, tmpfs maps the page writable, so the write changes no time. One writer exits, and the other stays.
    let with_mmap = "python3 -c \"import mmap, os; m = mmap.mmap(os.open('$0', os.O_RDWR), 3); m[0]; m[:] = b'new'; \
                     os.read(0, $1)\"";
    for (path, write, stays) in [
        ("/tmp/news", with_dd, "0"),
        ("/dev/shm/news", with_dd, "0"),
        ("/dev/shm/news", with_mmap, "0"),
        ("/dev/shm/news", with_mmap, "1"),
    ] {
        as_root(&lab, &format!("printf old >{path}; chmod 644 {path}"));
        let mut running = lab.node(1).exec(&Program::new("python3").args(&["-c", READER, path])).unwrap();
        let mut stdin = running.stdin().unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"mapped\n").unwrap();
        migrate(&lab, running.pid(), "n2");
        let writer = Program::new("sh").args(&["-c", write, path, stays]).user(User::Root);
        let mut writer = lab.node(1).exec(&writer).unwrap();
        let writer_input = writer.stdin().unwrap();
        wait_for("the family to come home", || no_process_is_away(&lab));
        drop(writer_input);
        assert_eq!(writer.finish(WAIT_TIMEOUT).unwrap().code, 0);
        writeln!(stdin).unwrap();
        assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().text(), "mapped\nnew");
    }
}

/// Two families hold file leases on one file, and both open it for writing.
pub(crate) fn two_families_that_write_one_mapped_file_both_come_home(backend: Backend) {
    let lab = cluster(backend, 2);
    as_root(&lab, &format!("printf ab >/tmp/table; chown {} /tmp/table", User::Worker.id()));
    let mut writers = ["0", "1"].map(|offset| {
        let running = lab.node(1).exec(&Program::new("python3").args(&["-c", WRITER, offset])).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"mapped\n").unwrap();
        migrate(&lab, running.pid(), "n2");
        running
    });
    writers.iter_mut().for_each(|running| writeln!(running.stdin().unwrap()).unwrap());
    for running in writers {
        assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().text(), "mapped\nx");
    }
}

/// A writer waits for a family that cannot come home yet, while another family's warden inspects the same file.
pub(crate) fn a_warden_does_not_end_the_wait_of_a_writer(backend: Backend) {
    let lab = cluster(backend, 2);
    as_root(&lab, &format!("printf old >/tmp/table; chown {} /tmp/table", User::Worker.id()));
    let [mut away, at_home] = [(); 2].map(|()| {
        let running = lab.node(1).exec(&Program::new("python3").args(&["-c", READER, "/tmp/table"])).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"mapped\n").unwrap();
        running
    });
    migrate(&lab, away.pid(), "n2");
    let wardens = lab.node(2).guest_wardens();
    wardens.iter().copied().for_each(suspend);
    let writer = lab.node(1).exec(&Program::new("sh").args(&["-c", "printf new 1<>/tmp/table"])).unwrap();
    let is_blocked = || {
        fs::read_to_string(format!("/proc/{}/wchan", writer.outer_pid()))
            .is_ok_and(|name| name.contains("fanotify"))
    };
    wait_for("the writer to block", is_blocked);
    let refusal = try_to_migrate(&lab, at_home.pid(), "n2").unwrap_err();
    assert!(refusal.contains("open for writing"), "{refusal}");
    // The answer to any other event wakes the writer for a moment.
    wait_for("the writer to be still blocked", is_blocked);
    wardens.into_iter().for_each(resume);
    assert_eq!(writer.finish(WAIT_TIMEOUT).unwrap().code, 0);
    writeln!(away.stdin().unwrap()).unwrap();
    assert_eq!(away.finish(WAIT_TIMEOUT).unwrap().text(), "mapped\nnew");
}

/// No `open` at home recalls a confined program, and it may not have mappings that would require a recall.
pub(crate) fn opening_a_mapped_file_does_not_recall_a_confined_program(backend: Backend) {
    let lab = cluster(backend, 2);
    let homing = homing().unwrap();
    let run = ["run", "--confine", "compute", "--", "python3", "-u", "-c", CONFINED];
    let mut running = lab.node(1).exec(&Program::new(homing).args(&run)).unwrap();
    let mut stdin = running.stdin().unwrap();
    let await_output = |running: &RunningProgram, suffix: &str| {
        running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(suffix.as_bytes())).unwrap();
    };
    await_output(&running, "mapped\n");
    let refusal = try_to_migrate(&lab, running.pid(), "n2").unwrap_err();
    assert!(refusal.contains("code 6") && refusal.contains("/dev/shm/board: it is confined"), "{refusal}");
    writeln!(stdin).unwrap();
    await_output(&running, "unmapped\n");
    migrate(&lab, running.pid(), "n2");
    writeln!(stdin).unwrap();
    await_output(&running, "ENODEV\n");
    let opener = Program::new("sh").args(&["-c", "truncate -s 4096 /dev/shm/board && cat /dev/shm/table"]);
    assert_eq!(lab.node(1).exec(&opener).unwrap().finish(WAIT_TIMEOUT).unwrap().code, 0);
    assert_eq!(location_and_state(&lab, running.pid()).unwrap().0, "n2");
    writeln!(stdin).unwrap();
    assert!(running.finish(WAIT_TIMEOUT).unwrap().text().ends_with("still confined"));
}

/// The private mapping would get its pages from home's copy, which is stale while the guest has the shared one.
pub(crate) fn a_confined_program_cannot_map_a_memfd_in_both_ways(backend: Backend) {
    let lab = cluster(backend, 2);
    let run = ["run", "--confine", "compute", "--", "python3", "-u", "-c", MAPS_IN_BOTH_WAYS];
    let mut running = lab.node(1).exec(&Program::new(homing().unwrap()).args(&run)).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"ready\n")).unwrap();
    migrate(&lab, running.pid(), "n2");
    writeln!(running.stdin().unwrap()).unwrap();
    assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().text(), "ready\nENODEV\nENODEV");
}

pub(super) fn as_root(lab: &Lab, script: &str) -> String {
    let running = lab.node(1).exec(&Program::new("sh").args(&["-c", script]).user(User::Root)).unwrap();
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "{script}: {}", String::from_utf8_lossy(&finished.stderr));
    finished.text()
}

const BLOCKED_IN_VFORK: &str = r#"
import mmap, os, sys
kept = [mmap.mmap(os.open(path, os.O_RDONLY), 3, prot=mmap.PROT_READ) for path in ("/tmp/read", "/dev/shm/read")]
kept.append(mmap.mmap(os.open("/dev/shm/written", os.O_RDWR), 3))
os.mkfifo("/tmp/fifo")
print("mapped", flush=True)
sys.stdin.readline()
kept[2][:] = b"new"
os.waitpid(os.posix_spawn("/bin/true", ["true"], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, "/tmp/fifo", os.O_RDONLY, 0)]), 0)
sys.stdin.readline()
"#;

const READER: &str = r#"
import mmap, os, sys
mapped = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 3, prot=mmap.PROT_READ)
print("mapped", flush=True)
sys.stdin.readline()
print(mapped[:].decode())
"#;

const CONFINED: &str = r#"
import errno, mmap, os, sys
def create(path):
    file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    os.ftruncate(file, 4096)
    return file
board = create("/dev/shm/board")
os.close(create("/dev/shm/table"))
table = mmap.mmap(os.open("/dev/shm/table", os.O_RDONLY), 4096, prot=mmap.PROT_READ)
with mmap.mmap(board, 4096):
    print("mapped")
    sys.stdin.readline()
print("unmapped")
sys.stdin.readline()
try:
    mmap.mmap(board, 4096)
except OSError as error:
    print(errno.errorcode[error.errno])
sys.stdin.readline()
try:
    open("/etc/passwd")
except PermissionError:
    print("still confined")
"#;

const MAPS_IN_BOTH_WAYS: &str = r#"
import errno, mmap, os, sys
files = [os.memfd_create(name) for name in "ab"]
for file in files:
    os.ftruncate(file, 4096)
print("ready")
sys.stdin.readline()
for file, flags in zip(files, [(mmap.MAP_SHARED, mmap.MAP_PRIVATE), (mmap.MAP_PRIVATE, mmap.MAP_SHARED)]):
    first = mmap.mmap(file, 4096, flags[0])
    try:
        mmap.mmap(file, 4096, flags[1])
    except OSError as error:
        print(errno.errorcode[error.errno])
"#;

const WRITER: &str = r#"
import mmap, os, sys
mapped = mmap.mmap(os.open("/tmp/table", os.O_RDONLY), 2, prot=mmap.PROT_READ)
print("mapped", flush=True)
sys.stdin.readline()
at = int(sys.argv[1])
os.pwrite(os.open("/tmp/table", os.O_WRONLY | os.O_NONBLOCK), b"x", at)
print(chr(mapped[at]))
"#;
