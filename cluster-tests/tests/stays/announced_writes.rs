//! A process writes a file that a migrated program has mapped, and then notifies the program, which must read the new bytes.

use std::io::Write;
use std::time::Duration;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User, homing};
use cluster_tests::support::{
    WAIT_TIMEOUT, cluster, location_and_state, migrate, restart_agents, try_to_migrate, wait_for,
};

use super::openers::as_root;

pub(crate) fn an_announced_write_to_another_users_file_is_seen(backend: Backend) {
    let lab = cluster(backend, 2);
    for notice in ["pipe", "signal", "file", "mapping", "spawn"] {
        compare_with_native(&lab, User::Root, [notice, "/tmp/news", "write"]);
    }
}

/// Such a write causes no inotify event, and on tmpfs changes no time.
pub(crate) fn an_announced_write_through_a_mapping_is_seen(backend: Backend) {
    let lab = cluster(backend, 2);
    for path in ["/tmp/news", "/dev/shm/news"] {
        compare_with_native(&lab, User::Root, ["pipe", path, "store"]);
    }
}

/// A `vfork` child keeps the family from coming home until root has written the user's file.
pub(crate) fn an_announced_write_is_seen_after_the_writers_wait_has_expired(backend: Backend) {
    compare_with_native(&cluster(backend, 2), User::Worker, ["pipe-beside-vfork", "/tmp/news", "write"]);
}

/// The reader would open the FIFO for the `vfork` child, but it is held.
pub(crate) fn a_held_family_whose_vfork_child_waits_for_it_is_lost(backend: Backend) {
    let (lab, args) = (cluster(backend, 2), ["pipe-opens-gate", "/tmp/news", "write"]);
    let python = Program::new(homing().unwrap()).args(&["run", "--", "python3"]);
    let reader = start_reader(&lab, python, User::Root, args, true);
    let _writer = start_writer(&lab, &reader, args);
    let finished = reader.finish(Duration::from_secs(240)).unwrap();
    assert_eq!((finished.code, finished.text().as_str()), (75, "mapped\nold"));
    let message = String::from_utf8_lossy(&finished.stderr);
    assert!(message.contains("between vfork and exec"), "{message}");
}

/// The guest cannot hold a `vfork` child, so this one would read the old bytes.
pub(crate) fn a_vfork_child_that_learns_of_a_write_is_lost(backend: Backend) {
    let lab = cluster(backend, 2);
    for notice in ["pipe in vfork child", "lookup in vfork child"] {
        let (python, args) = (Program::new(homing().unwrap()), [notice, "/tmp/news", "write"]);
        let reader = start_reader(&lab, python.args(&["run", "--", "python3"]), User::Root, args, true);
        let _writer = start_writer(&lab, &reader, args);
        let finished = reader.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!((finished.code, finished.text().as_str()), (75, "mapped\nold"), "{notice}");
        let message = String::from_utf8_lossy(&finished.stderr);
        assert!(message.contains("may have learnt of that"), "{message}");
        wait_for("the guest to be empty", || lab.node(2).bodies().unwrap().is_empty());
    }
}

/// The pipe is busy enough for a direct channel, both before and after the reader maps the file.
pub(crate) fn a_write_that_another_family_announces_on_a_busy_pipe_is_seen(backend: Backend) {
    let lab = cluster(backend, 2);
    let run = |path: &str, migrates: bool| {
        let owner = if path == "/tmp/news" { User::Root } else { User::Worker }.id();
        as_root(
            &lab,
            &format!("rm -f /tmp/*.pid; printf old >{path}; chmod 666 {path}; chown {owner} {path}"),
        );
        let script = r#"python3 -Sc "$0" writer $1 | (exec 3<&0 </dev/null; python3 -uSc "$0" reader $1 <&3 3<&- & exec 3<&-; wait $!; echo $?; rm /tmp/mapped)"#;
        let pipeline = ["-c", script, BUSY_PIPE, path];
        let mut running = lab.node(1).exec(&Program::new("sh").args(&pipeline)).unwrap();
        for role in ["writer", "reader"] {
            let pid = || as_root(&lab, &format!("cat /tmp/{role}.pid; true")).parse::<u32>();
            wait_for(role, || pid().is_ok());
            if migrates {
                migrate(&lab, pid().unwrap(), "n2");
            }
        }
        writeln!(running.stdin().unwrap()).unwrap();
        running.finish(WAIT_TIMEOUT).unwrap().text()
    };
    assert_eq!([false, true].map(|migrates| run("/tmp/news", migrates)), ["old\nnew\n0"; 2]);
    // The reader can write this one, and the writer truncates it.
    assert_eq!(run("/dev/shm/news", true), "old\n75");
}

/// No memory of the guest arrives intact, so each return fails and the guest thaws the family.
pub(crate) fn an_outdated_mapping_is_not_read_after_a_failed_return(backend: Backend) {
    let lab = cluster(backend, 2);
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "pages:damage 1")]);
    let args = ["pipe", "/tmp/news", "write"];
    let reader = start_reader(&lab, Program::new("python3"), User::Root, args, true);
    assert_eq!(start_writer(&lab, &reader, args).finish(WAIT_TIMEOUT).unwrap().code, 0);
    // The automatic return has failed before this one starts.
    let move_home = || try_to_migrate(&lab, reader.pid(), "home");
    wait_for("a move home to fail", || move_home().is_err_and(|message| message.contains("corrupted")));
    as_root(&lab, &format!("kill {}", reader.pid()));
    assert_eq!(reader.finish(WAIT_TIMEOUT).unwrap().text(), "mapped\nold");
}

/// A confined program cannot come home, so it is lost.
pub(crate) fn a_confined_program_never_reads_an_outdated_mapping(backend: Backend) {
    let lab = cluster(backend, 2);
    let args = ["pipe", "/tmp/news", "write"];
    let confined = Program::new(homing().unwrap()).args(&["run", "--confine", "compute", "--", "python3"]);
    let reader = start_reader(&lab, confined, User::Root, args, true);
    let _writer = start_writer(&lab, &reader, args);
    let finished = reader.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!((finished.code, finished.text().as_str()), (75, "mapped\nold"));
}

/// The arguments are the kind of notice, the file, and how it is written.
fn compare_with_native(lab: &Lab, owner: User, args: [&str; 3]) {
    let run = |migrates: bool| {
        let reader = start_reader(lab, Program::new("python3"), owner, args, migrates);
        let mut writer = start_writer(lab, &reader, args);
        let writer_input = writer.stdin().unwrap();
        let output = reader.finish(WAIT_TIMEOUT).unwrap().text();
        drop(writer_input);
        assert_eq!(writer.finish(WAIT_TIMEOUT).unwrap().code, 0);
        output
    };
    assert_eq!([run(false), run(true)], ["mapped\nold\nnew"; 2], "{args:?}");
}

/// Returns once the reader has read the old content.
fn start_reader(lab: &Lab, python: Program, owner: User, args: [&str; 3], migrates: bool) -> RunningProgram {
    let (path, owner) = (args[1], owner.id());
    as_root(
        lab,
        &format!(
            "cd /tmp; rm -f {path} done pipe gate; mkfifo -m 666 pipe gate; printf 0 >flag; printf old >{path}; \
             chmod 644 flag {path}; chown {owner} {path}"
        ),
    );
    let mut reader = lab.node(1).exec(&python.args(&["-uSc", READER]).args(&args)).unwrap();
    reader.wait_for_output(WAIT_TIMEOUT, |output| output == b"mapped\n").unwrap();
    if migrates {
        migrate(lab, reader.pid(), "n2");
    }
    writeln!(reader.stdin().unwrap()).unwrap();
    reader.wait_for_output(WAIT_TIMEOUT, |output| output == b"mapped\nold\n").unwrap();
    if migrates {
        let bodies = match args[0] {
            "spawn" | "pipe in vfork child" | "lookup in vfork child" => 2,
            "pipe-beside-vfork" | "pipe-opens-gate" => 3,
            _ => 1,
        };
        wait_for("the children to start", || lab.node(2).bodies().unwrap().len() == bodies);
        as_root(lab, &format!("cat {path}"));
        assert_eq!(location_and_state(lab, reader.pid()).unwrap().0, "n2", "a reader must not recall it");
    }
    reader
}

fn start_writer(lab: &Lab, reader: &RunningProgram, args: [&str; 3]) -> RunningProgram {
    let writer =
        Program::new("python3").args(&["-Sc", WRITER]).args(&args).args(&[&reader.pid().to_string()]);
    lab.node(1).exec(&writer.user(User::Root)).unwrap()
}

/// The loops keep the thread in calls that delay a freeze.
const READER: &str = r#"
import ctypes, mmap, os, signal, sys
notice, path = sys.argv[1:3]
mapped = mmap.mmap(os.open(path, os.O_RDONLY), 3, prot=mmap.PROT_READ)
pipe, flag, seen = os.open("/tmp/pipe", os.O_RDWR), os.open("/tmp/flag", os.O_RDONLY), []
signal.signal(signal.SIGUSR1, lambda *_: seen.append(mapped[:]))
def spawn():
    os.posix_spawn("/bin/true", ["true"], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, "/tmp/gate", os.O_RDONLY, 0)])
print("mapped")
sys.stdin.readline()
print(mapped[:].decode())
if notice.startswith("pipe-") and os.fork() == 0:
    spawn()
    os._exit(0)
if notice.endswith("in vfork child"):
    libc = ctypes.PyDLL(None)
    libc.vfork()
while notice.startswith("lookup") and libc.open(b"/tmp/done", os.O_RDONLY) < 0:
    pass
if notice.startswith("pipe"):
    os.read(pipe, 1)
elif notice == "spawn":
    spawn()
while notice == "signal" and not seen:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
while notice == "file" and not os.access("/tmp/done", os.F_OK):
    pass
while notice == "mapping" and mmap.mmap(flag, 1, mmap.MAP_PRIVATE, mmap.PROT_READ)[:] == b"0":
    pass
if notice == "pipe-opens-gate":
    os.open("/tmp/gate", os.O_WRONLY)
print((seen[0] if seen else mapped[:]).decode())
"#;

const WRITER: &str = r#"
import mmap, os, select, signal, sys
notice, path, how, pid = sys.argv[1:]
file = os.open(path, os.O_RDWR)
if how == "store":
    mapped = mmap.mmap(file, 3)
    mapped[0]
    mapped[:] = b"new"
else:
    os.write(file, b"new")
if notice.startswith("pipe"):
    pipe = os.open("/tmp/pipe", os.O_RDWR)
    os.write(pipe, b".")
elif notice == "signal":
    os.kill(int(pid), signal.SIGUSR1)
elif notice == "file" or notice.startswith("lookup"):
    os.mknod("/tmp/done", 0o644)
elif notice == "mapping":
    os.write(os.open("/tmp/flag", os.O_WRONLY), b"1")
while notice == "pipe-beside-vfork" and select.select([pipe], [], [], 0)[0]:
    pass
if notice in ("spawn", "pipe-beside-vfork"):
    os.open("/tmp/gate", os.O_WRONLY)
sys.stdin.read()
"#;

const BUSY_PIPE: &str = r#"
import mmap, os, sys, time
with open(f"/tmp/{sys.argv[1]}.pid", "w") as file:
    print(os.getpid(), file=file)
path = sys.argv[2]
is_memory = path.startswith("/dev/shm/")
if sys.argv[1] == "writer":
    sys.stdin.readline()
    for _ in range(800):
        os.write(1, b".")
        time.sleep(0.001)
    while not os.access("/tmp/mapped", os.F_OK):
        os.write(1, b".")
    if is_memory:
        os.truncate(path, 0)
    else:
        os.write(os.open(path, os.O_WRONLY), b"new")
    os.write(1, b"!")
    # An exit would close the channel.
    while os.access("/tmp/mapped", os.F_OK):
        pass
    sys.exit()
for _ in range(400):
    os.read(0, 1)
if is_memory:
    mapped = mmap.mmap(os.open(path, os.O_RDWR), 3)
else:
    mapped = mmap.mmap(os.open(path, os.O_RDONLY), 3, prot=mmap.PROT_READ)
print(mapped[:].decode())
os.mknod("/tmp/mapped")
while os.read(0, 1) == b".":
    pass
print(mapped[:].decode())
"#;
