//! The state of sockets, terminals, deleted files, epoll entries, file locks and notifiers.

use cluster_tests::lab::{Lab, RunningProgram, User};
use cluster_tests::support::by_tier;

use super::commands::{restore, stop, take_pid};
use super::reboots::{reboot, shut_down};
use super::{assert_fails, attempt, node_with_pause_at, run_as, suspend_and_kill, while_paused};
use crate::workers::observe::{note, wait_timeout, wait_until};
use crate::workers::shell::{ONE_CORE, Shell, cluster};

pub(super) fn are_exact_or_refused() {
    let lab = node_with_pause_at();
    a_killed_helper_loses_no_input(&with_scripts(&lab, "killed"));
    // A refusal takes 2 s of waiting.
    std::thread::scope(|scope| {
        scope.spawn(|| refusals(&with_scripts(&lab, "refusals")));
        scope.spawn(|| a_port_is_lost_to_nobody(&with_scripts(&lab, "port")));
        scope.spawn(|| a_restore_waits_for_a_closed_connection(&with_scripts(&lab, "closing")));
        real_programs(&with_scripts(&lab, "programs"));
        a_run_includes_its_orphans(&Shell::new(&lab, "orphans"));
    });
    state_is_native(&with_scripts(&lab, "state"));
    locks_of_others(&with_scripts(&lab, "others"));
    a_newer_database_is_left_alone(&with_scripts(&lab, "database"));
    a_released_lock_needs_consent(&with_scripts(&lab, "mutex"));
    a_copied_database_needs_consent(&Shell::new(&lab, "copied"));
    a_nameless_file_outlives_its_directory(&Shell::new(&lab, "nameless"));
}

/// A job keeps its lock while it is preempted, and needs consent to take it again after a reboot.
pub(super) fn a_lock_is_kept_until_a_reboot() {
    let mut lab = cluster(1, ONE_CORE);
    let shell = Shell::on_disk(&lab, "need");
    shell.write("locker", "seq 1000 >data; exec 3<>data; flock 3; exec idle locker 1");
    let locker = shell.submit("--preemptible --priority 10 -- bash locker");
    let holder = shell.submit("--cpus 0 -- flock mutex idle holder 1");
    for name in ["locker", "holder"] {
        shell.pid(name);
    }
    let urgent = shell.submit("-- sh -c '! flock -n data true && exec idle urgent 1'");
    shell.pid("urgent");
    shut_down(&lab);
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "need");
    shell.stop();
    for id in [&locker, &holder] {
        wait_until(&lab, "the hold", || note(&lab, id).contains("the program held its lock"));
        // No command has shown the reason yet.
        assert_fails(&shell, &format!("homing resume {id}"), 6, "the program held its lock");
        shell.run(&format!("homing resume {id}"));
    }
    assert_eq!([locker, holder, urgent].map(|id| shell.wait(&id)), [0; 3]);
}

/// The program is restored with its own PIDs, and from a checkpoint of that in a PID namespace.
fn state_is_native(shell: &Shell<'_>) {
    // A later child would inherit the descriptors that `mapped_lock` and `one_shots` close.
    let checks =
        "sockets deleted_files notifiers locks unused_fifo terminals mapped_lock tcp tcp_handshake one_shots";
    let native = shell.finish(start(shell, checks));
    shell.run("rm stop sockets.pid");
    let original = start(shell, checks);
    let pid = original.pid();
    stop(shell, original, "saved");
    stop(shell, restore(shell, "--ignore-missing saved"), "again");
    assert_eq!(shell.finish(restore(shell, "--ignore-missing again")), native);
    shell.run("truncate -s 0 watched");
    take_pid(shell, pid);
    assert_eq!(shell.run("homing restore --ignore-missing again"), native);
}

fn refusals(shell: &Shell<'_>) {
    shell.write("shared", "data");
    let programs = [
        (start(shell, "foreign_listener"), "4712: it has a connection to accept"),
        (start(shell, "rebound"), "bound again"),
        (start(shell, "lock_of_a_mapping"), "a lock that none of its descriptors holds"),
        (start(shell, "lock_of_a_library"), "a lock that none of its descriptors holds"),
        (start(shell, "signed_listener"), "such as a key of TCP_MD5SIG"),
        (start(shell, "shared_port"), "SO_REUSEPORT"),
        (start(shell, "robust_mutex"), "it holds a robust mutex in"),
        (start(shell, "lease"), "holds a lease"),
        (start(shell, "foreign_peer"), "to 127.0.0.1:4712: it leaves the tree"),
        (start(shell, "urgent_mark"), "it has urgent data"),
        (start(shell, "typed_ahead"), "it has unread input"),
        (start(shell, "shared_terminal"), "controlling terminal of several processes"),
        (start(shell, "watched_directory"), "watches more than"),
        (
            shell.start("sh -c 'exec 3>>shared; flock 3; exec idle holder 1'"),
            "which it has locked, and which process",
        ),
    ];
    let rival = shell.start("sh -c 'exec idle rival 1 3<shared'");
    let job = shell.submit("--cpus 0 -- flock mutex idle job 1");
    shell.run("sh -c 'echo 4711 >short; seq 1000 | tee appended read >old; touch -d yesterday old'");
    let mutexes = [
        "3<>short; flock",
        "3>>appended; flock",
        "3<read; flock -s",
        "3<>old; flock",
        "3<>new; seq 1000 >&3; flock",
    ];
    let submit = |(index, lock)| {
        shell.write(&format!("noted{index}"), &format!("exec {lock} 3; exec idle noted{index} 1"));
        let job = shell.submit(&format!("--cpus 0 -- bash noted{index}"));
        shell.pid(&format!("noted{index}"));
        job
    };
    let noted: Vec<String> = mutexes.into_iter().enumerate().map(submit).collect();
    for name in ["holder", "rival", "job"] {
        shell.pid(name);
    }
    std::thread::scope(|scope| {
        for (running, reason) in &programs {
            let line = format!("homing checkpoint --stop {} saved", running.pid());
            scope.spawn(move || assert_fails(shell, &line, 6, reason));
        }
        for job in noted.iter().chain([&job]) {
            scope.spawn(move || {
                suspend_and_kill(User::Worker, shell, job);
                assert_fails(shell, &format!("homing resume {job}"), 6, "the program held its lock");
                shell.run(&format!("homing resume {job}"));
            });
        }
    });
    for running in programs.into_iter().map(|(running, _)| running).chain([rival]) {
        shell.finish(running);
    }
    assert!(noted.iter().chain([&job]).all(|job| shell.wait(job) == 0));
}

fn real_programs(shell: &Shell<'_>) {
    shell.write("follow", FOLLOW);
    let commands = [
        ("sqlite", "python3 writer.py sqlite rows.db"),
        ("h5py", "python3 writer.py h5py rows.h5"),
        ("follow", "bash follow"),
    ];
    let programs = commands.map(|(name, command)| {
        let mut running = shell.start(command);
        shell.pid(name);
        for round in 0..by_tier(2, 5, 20) {
            stop(shell, running, &format!("{name}-{round}"));
            running = restore(shell, &format!("--ignore-missing {name}-{round}"));
        }
        running
    });
    assert_eq!(programs.map(|running| shell.finish(running)), ["exact"; 3]);
}

/// A client connects during `--stop`, and another user listens on the port during a restore.
fn a_port_is_lost_to_nobody(shell: &Shell<'_>) {
    let send = "bash -c 'printf hello >/dev/tcp/127.0.0.1/4711'";
    let original = start(shell, "served");
    shell.run(&format!("homing checkpoint {} saved", original.pid()));
    let line = format!("homing checkpoint --stop {} late", original.pid());
    let saving = shell.start(&format!("pause_at paused {} '' -- {line}", libc::SYS_fallocate));
    while_paused(shell, || _ = shell.run(send));
    let refused = saving.finish(wait_timeout()).unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("has used 127.0.0.1:4711"), "{refused:?}");
    assert_eq!((refused.code, shell.finish(original).as_str()), (6, "b'hello'"));

    shell.run("rm stop");
    let rival = "import os, socket; it = socket.create_server(('', 4711)); os.system('idle rival 1')";
    let rival = shell.start_as(User::Colleague, &format!("python3 -c \"{rival}\""));
    shell.pid("rival");
    assert_fails(shell, "homing restore --stdin saved", 125, "cannot listen on 127.0.0.1:4711");
    shell.finish(rival);
    let restored = shell.start("homing restore --stdin saved");
    wait_until(shell.lab, "the listener", || attempt(shell, send).code == 0);
    assert_eq!(shell.finish(restored), "b'hello'");
}

/// `FIN_WAIT2` occupies the port as `TIME_WAIT` does, but its length can be chosen.
fn a_restore_waits_for_a_closed_connection(shell: &Shell<'_>) {
    stop(shell, start(shell, "quiet_listener"), "saved");
    shell.stop();
    let script = "import os, socket\nit = socket.socket()\nit.bind(('127.0.0.1', 4713))\nit.listen()\n\
        client, (end, _) = socket.create_connection(it.getsockname()), it.accept()\n\
        end.setsockopt(socket.SOL_TCP, socket.TCP_LINGER2, 2)\nend.close()\nit.close()\n\
        os.system('homing restore saved 2>&1')";
    shell.write("occupy.py", script);
    assert_eq!(shell.run("python3 occupy.py"), "4713");
}

/// The helper is killed as soon as it makes an unfinished line readable.
fn a_killed_helper_loses_no_input(shell: &Shell<'_>) {
    let original = start(shell, "many_terminals");
    let pid = original.pid();
    shell.write("killer.py", KILL_HELPER);
    let killer = shell.start_as(User::Root, &format!("python3 killer.py {pid}"));
    shell.pid("killer");
    wait_until(shell.lab, "the kill", || {
        let saved = attempt(shell, &format!("homing checkpoint {pid} saved"));
        String::from_utf8_lossy(&saved.stderr).contains("the helper has failed")
    });
    assert_eq!([original, killer].map(|running| shell.finish(running)), [r"{b'half\n'}", ""]);
}

/// The connection is idle, and so holds no lock.
fn a_copied_database_needs_consent(shell: &Shell<'_>) {
    let script = "import os, sqlite3\nit = sqlite3.connect('rows.db', isolation_level=None)\n\
        it.execute('create table rows (a)')\nos.system('idle reader 1')";
    shell.write("reader.py", script);
    let original = shell.start("python3 reader.py");
    shell.pid("reader");
    stop(shell, original, "saved");
    shell.run("sh -ec 'mv rows.db old; cp -p old rows.db'");
    assert_fails(shell, "homing restore saved", 125, "rows.db (it has another inode now");
    shell.run("mv old rows.db");
    shell.finish(restore(shell, "saved"));
}

/// The daemon has left the process group, unlike the worker.
fn a_run_includes_its_orphans(shell: &Shell<'_>) {
    shell.write("run", "(idle worker 1 &); (setsid idle daemon 1 >/dev/null 2>&1 &); exec idle first 1");
    let mut running = shell.start("homing run -- sh run");
    let [worker, daemon, _] = ["worker", "daemon", "first"].map(|name| shell.pid(name));
    let is_alive = |pid| attempt(shell, &format!("grep -q 'State:.[RS]' /proc/{pid}/status")).code == 0;
    for file in ["saved", "again"] {
        stop(shell, running, file);
        assert_eq!([worker, daemon].map(is_alive), [false, true]);
        running = restore(shell, file);
        assert!(is_alive(worker));
    }
    shell.finish(running);
}

fn locks_of_others(shell: &Shell<'_>) {
    stop(shell, start(shell, "locks"), "saved");
    for (script, file) in
        [("fcntl.flock(file, fcntl.LOCK_SH)", "whole"), ("fcntl.lockf(file, fcntl.LOCK_SH, 1, 9)", "ranges")]
    {
        let script = format!(
            "import fcntl, os; file = os.open('{file}', 0); {script}; os.system('homing restore saved')"
        );
        let output = attempt(shell, &format!("python3 -c \"{script}\""));
        let reason = String::from_utf8_lossy(&output.stderr);
        assert!(reason.contains("another program has locked") && reason.contains(file), "{reason}");
    }

    // The other program comes and goes after the restore has checked the files.
    let restoring = shell.start(&format!(
        "pause_at paused {} '' -- homing restore --ignore-missing --truncate saved",
        libc::SYS_ptrace
    ));
    while_paused(shell, || _ = shell.run("flock -n whole sh -c 'printf more >>whole'"));
    let refused = restoring.finish(wait_timeout()).unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("whole has grown"), "{refused:?}");
    assert_eq!((refused.code, shell.read("whole")), (125, "data".repeat(128) + "more"));
    shell.run("truncate -s 512 whole");
    shell.finish(restore(shell, "--ignore-missing saved"));
}

/// The journal is a temporary file, which the other program deletes. The old one would undo that program's change.
fn a_newer_database_is_left_alone(shell: &Shell<'_>) {
    let original = shell.start("python3 writer.py sqlite /tmp/rows.db");
    shell.pid("sqlite");
    stop(shell, original, "saved");
    let execute = |statement: &str| {
        let connect = "import sqlite3; it = sqlite3.connect('/tmp/rows.db', isolation_level=None)";
        shell.run(&format!(
            "python3 -c \"{connect}; print(it.execute('{statement}').fetchall()); it.close()\""
        ))
    };
    execute("delete from rows");
    assert_fails(shell, "homing restore saved", 125, "/tmp/rows.db has");
    shell.run("test ! -e /tmp/rows.db-wal");
    assert_eq!(execute("select count(*) from rows"), "[(0,)]");
}

fn a_released_lock_needs_consent(shell: &Shell<'_>) {
    let original = shell.start("flock mutex idle holder 1");
    shell.pid("holder");
    stop(shell, original, "saved");
    assert_fails(shell, "homing restore saved", 125, "mutex (the program held its lock");
    let restored = restore(shell, "--ignore-missing saved");
    assert_eq!(attempt(shell, "flock -n mutex true").code, 1);
    shell.finish(restored);

    // Only the mapping holds this shared open file description lock, and the kernel names no holder.
    let mapper = "import ctypes, fcntl, os\nfcntl.fcntl(3, fcntl.F_OFD_SETLK, bytes(32))\n\
        ctypes.CDLL(None).mmap(None, 4, 1, 2, 3, None)\nos.close(3)\nos.system('idle mapper 1')";
    shell.write("mapper.py", mapper);
    let original = shell.start("sh -c 'rm stop; echo 1 >data; exec python3 mapper.py 3<data'");
    shell.pid("mapper");
    stop(shell, original, "mapped");
    assert_fails(
        shell,
        "homing restore mapped",
        125,
        "data (the program's mapping of it may have held a lock",
    );

    // The taker has exited, so the node's PID namespace hides this lock.
    shell.write("mapper.py", &mapper.replace("fcntl.fcntl(3, fcntl.F_OFD_SETLK, bytes(32))", ""));
    shell.run("rm mapper.pid");
    let original = shell.start("sh -c 'exec 3<data; flock 3; exec python3 mapper.py'");
    shell.pid("mapper");
    stop(shell, original, "hidden");
    assert_fails(shell, "homing restore hidden", 125, "data (the program's mapping of it");
}

/// The directory is gone, as `/run/user/UID` is after a logout.
fn a_nameless_file_outlives_its_directory(shell: &Shell<'_>) {
    run_as(User::Root, shell, "mkdir -m 777 /run/session");
    let script = "import os, tempfile\nfile = tempfile.TemporaryFile(dir='/run/session')\nfile.write(b'kept')\n\
        file.seek(0)\nos.system('idle nameless 1')\nprint(file.read().decode())";
    shell.write("nameless.py", script);
    let original = shell.start("python3 nameless.py");
    shell.pid("nameless");
    stop(shell, original, "saved");
    run_as(User::Root, shell, "rmdir /run/session");
    assert_eq!(shell.finish(restore(shell, "saved")), "kept");
}

fn with_scripts<'a>(lab: &'a Lab, name: &str) -> Shell<'a> {
    let shell = Shell::new(lab, name);
    shell.write("descriptors.py", include_str!("../../programs/checkpoints/descriptors.py"));
    shell.write("writer.py", include_str!("../../programs/checkpoints/writer.py"));
    shell
}

fn start(shell: &Shell<'_>, checks: &str) -> RunningProgram {
    let running = shell.start(&format!("python3 descriptors.py {checks}"));
    shell.pid(checks.split(' ').next().unwrap());
    running
}

const KILL_HELPER: &str = r#"import contextlib, glob, os, re, select, sys
paths = map(os.readlink, glob.glob(f"/proc/{sys.argv[1]}/fd/*"))
slaves = [os.open(path, os.O_NOCTTY) for path in paths if re.match(r"/dev/pts/\d", path)]
with contextlib.suppress(PermissionError):
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
print(os.getpid(), file=open("killer.pid", "w"), flush=True)
tracer = 0
while not tracer:
    select.select(slaves, [], [])
    tracer = int(re.findall(r"TracerPid:\s(\d+)", open(f"/proc/{sys.argv[1]}/status").read())[0])
os.kill(tracer, 9)"#;

/// `tail -f` follows a log that its shell writes.
const FOLLOW: &str = r#"exec 3>log
tail -f -n +1 log >copy &
until grep -qs "^inotify" /proc/$!/fdinfo/*; do sleep 0.01; done
echo $$ >follow.pid
until [ -e stop ]; do echo $((++count)) >&3; sleep 0.02; done
until cmp -s log copy; do sleep 0.01; done
kill $! && echo exact"#;
