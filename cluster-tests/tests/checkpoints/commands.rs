//! What `homing checkpoint` and `homing restore` refuse, and what a restored program keeps.

use cluster_tests::lab::{RunningProgram, User};
use cluster_tests::support::migrate;
use serde_json::Value;

use super::{assert_fails, attempt, run_as};
use crate::workers::observe::{wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(super) fn refusals() {
    let lab = cluster(1, NO_BALANCING);
    of_checkpoints(&Shell::new(&lab, "checkpoints"));
    of_restores(&Shell::new(&lab, "restores"));
}

fn of_checkpoints(shell: &Shell<'_>) {
    let connected = shell.start("bash -c 'exec 3<>/dev/udp/127.0.0.1/9; exec idle connected 1'");
    let plain = shell.start("idle plain 8");
    let [connected_pid, pid] = ["connected", "plain"].map(|name| shell.pid(name));
    assert_fails(shell, &format!("homing checkpoint --stop {connected_pid} saved"), 6, "descriptor 3");
    let read_only = shell.start("sh -c 'umask 222; exec idle read-only 1 >/tmp/read-only'");
    assert_fails(
        shell,
        &format!("homing checkpoint --stop {} saved", shell.pid("read-only")),
        6,
        "/tmp/read-only",
    );
    shell.run("rm -f read-only.pid");
    assert_fails(shell, "homing checkpoint 1 saved", 4, "belongs to root");
    assert_fails(shell, "homing checkpoint 4000000 saved", 3, "no such process");
    assert_fails(shell, "sh -c 'homing checkpoint $$ saved; exit $?'", 6, "one of its descendants");
    assert_fails(shell, &format!("homing checkpoint --stop {pid} plain.pid"), 1, "is not a checkpoint");
    assert_fails(shell, &format!("homing checkpoint --stop {pid} /etc/saved"), 1, "Permission denied");

    shell.lab.node(1).run(&["sh", "-c", "mkdir /small && mount -t tmpfs -o size=12M small /small"]).unwrap();
    shell.run(&format!("homing checkpoint {pid} /small/saved"));
    assert_fails(shell, &format!("homing checkpoint --stop {pid} /small/saved"), 1, "No space left");
    assert!(shell.run("homing checkpoint --show /small/saved").contains("intact"));
    assert_eq!(shell.run("ls -A . /small"), ".:\nconnected.pid\nplain.pid\n\n/small:\nsaved");
    for running in [connected, plain, read_only] {
        shell.finish(running);
    }
}

fn of_restores(shell: &Shell<'_>) {
    shell.write("input", "first");
    let original = shell.start("sh -c 'echo before; idle waiting 1; cat; echo' <input >output");
    shell.pid("waiting");
    shell.run(&format!("homing checkpoint {} saved", original.pid()));
    assert_fails(shell, "homing restore saved", 125, "still runs");
    shell.finish(original);
    assert_fails(shell, "homing restore saved", 125, "output has grown by 6 bytes");
    shell.write("input", "other");
    assert_fails(shell, "homing restore --truncate saved", 125, "input has changed");
    let shown: Value = serde_json::from_str(&shell.run("homing checkpoint --show saved --json")).unwrap();
    let files = shown["files"].as_array().unwrap().iter().filter(|file| file["state"] != "unchanged");
    let states = files.map(|file| {
        let [path, state] = ["path", "state"].map(|field| file[field].as_str().unwrap());
        (path.rsplit('/').next().unwrap(), state)
    });
    // The script `idle` is a temporary file of root.
    assert_eq!(states.collect::<Vec<_>>(), [("input", "changed"), ("output", "grown"), ("idle", "present")]);

    shell.write("input", "first");
    shell.run("sh -c 'head -c -1 saved >cut; cp saved flipped; printf damage | dd of=flipped bs=1 seek=9000 conv=notrunc 2>&1'");
    assert_fails(shell, "homing restore --truncate cut", 125, "cut short");
    assert_fails(shell, "homing restore --truncate flipped", 125, "damaged");
    assert_fails(shell, "homing checkpoint --show flipped", 1, "damaged");
    assert_fails(shell, "homing restore input", 125, "not a checkpoint");
    shell.run("chmod 644 saved");
    let foreign = shell.start_as(User::Colleague, "homing restore saved").finish(wait_timeout()).unwrap();
    assert_eq!((foreign.code, shell.read("output")), (125, "before\nfirst\n".into()));
    shell.run("homing restore --truncate saved");
    assert_eq!(shell.read("output"), "before\nfirst\n");
}

pub(super) fn restores() {
    let lab = cluster(2, NO_BALANCING);
    state_is_kept(&Shell::new(&lab, "state"));
    a_restored_program_is_a_run(&Shell::new(&lab, "run"));
    most_descriptors_can_be_in_use(&Shell::new(&lab, "descriptors"));
    timers_continue(&Shell::new(&lab, "timers"));
    a_sleep_continues(&Shell::new(&lab, "sleep"));
    a_cleaned_temporary_directory_returns(&Shell::new(&lab, "cleaned"));
    // No journal of restored files can be created there.
    lab.node(1).run(&["mount", "-t", "tmpfs", "-o", "nr_inodes=1", "full", "/dev/shm"]).unwrap();
    a_cleaned_temporary_directory_returns(&Shell::new(&lab, "full"));
}

/// The program is restored with its own PIDs, then in a PID namespace, and then from a checkpoint of that.
fn state_is_kept(shell: &Shell<'_>) {
    shell.write("state.py", include_str!("../../programs/checkpoints/state.py"));
    shell.write("line", "typed\n");
    let stop_with_open_input = |mut running: RunningProgram, file: &str| {
        let _input = running.stdin();
        stop(shell, running, file);
    };
    let original = shell.start("python3 state.py");
    let pid = shell.pid("state");
    stop_with_open_input(original, "saved");
    let check = |restored: RunningProgram| {
        shell.run(&format!("kill -USR1 {}", restored.pid()));
        let finished = restored.finish(wait_timeout()).unwrap();
        assert_eq!((finished.code, finished.text().as_str()), (9, STATE), "{finished:?}");
        String::from_utf8(finished.stderr).unwrap()
    };
    assert_eq!(check(restore(shell, "saved <line")), "");

    take_pid(shell, pid);
    assert!(check(restore(shell, "saved <line")).contains("PID namespace of its own"));
    stop_with_open_input(restore(shell, "saved"), "again");
    check(restore(shell, "again <line"));
}

fn a_restored_program_is_a_run(shell: &Shell<'_>) {
    let original = shell.start("sh -c 'idle worker 4; echo ended'");
    let worker = shell.pid("worker");
    stop(shell, original, "saved");
    let restored = restore(shell, "saved");
    assert!(shell.run("homing ps").contains(&worker.to_string()));
    assert_fails(shell, "homing restore saved", 125, "another `homing restore`");
    shell.run("cp saved copy");
    assert_fails(shell, "homing restore copy", 125, "the same program runs");
    migrate(shell.lab, worker, "n2");
    stop(shell, restored, "again");

    assert_fails(shell, "prlimit --nproc=1 homing restore again", 125, "limit of processes");
    for signal in ["KILL", "TERM"] {
        let restored = restore(shell, "again");
        shell.run(&format!("kill -{signal} {}", restored.pid()));
        assert_ne!(restored.finish(wait_timeout()).unwrap().code, 0);
        wait_until(shell.lab, "the worker's end", || attempt(shell, &format!("kill -0 {worker}")).code != 0);
    }
    assert_eq!(shell.finish(restore(shell, "again")), "ended");
}

fn most_descriptors_can_be_in_use(shell: &Shell<'_>) {
    shell.write("script", r#"for fd in {10..209}; do eval "exec $fd>file.$fd"; done; exec idle holder 1"#);
    let original = shell.start("bash script");
    shell.pid("holder");
    stop(shell, original, "saved");
    shell.stop();
    shell.run("prlimit --nofile=256 homing restore saved");
}

fn timers_continue(shell: &Shell<'_>) {
    let script = "import os, signal\nsignal.signal(signal.SIGALRM, lambda *_: None)\n\
        signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)\nprint(os.getpid(), file=open('ticks.pid', 'w'))\n\
        while not os.path.exists('stop'): signal.pause()\nfor _ in range(9): signal.pause()\n\
        signal.setitimer(signal.ITIMER_REAL, 0)";
    shell.write("ticks.py", script);
    let original = shell.start("python3 ticks.py");
    shell.pid("ticks");
    stop(shell, original, "saved");
    shell.finish(restore(shell, "saved"));

    // The wait would never end if each refusal started it again. An orderly exit would close the socket, which is the obstacle.
    let script = "import os, select, socket\nsocket = socket.socket()\nprint(1, file=open('waits.pid', 'w'))\n\
        select.epoll().poll(3)\nos._exit(0)";
    shell.write("waits.py", script);
    let mut waiting = shell.start("python3 waits.py");
    shell.pid("waits");
    wait_until(shell.lab, "the timeout", || {
        assert_ne!(attempt(shell, &format!("homing checkpoint {} never", waiting.pid())).code, 0);
        waiting.has_exited().unwrap()
    });
}

fn a_cleaned_temporary_directory_returns(shell: &Shell<'_>) {
    let original =
        shell.start("sh -c 'mkdir /tmp/own; echo kept >/tmp/own/part; idle waiting 1; cat /tmp/own/part'");
    shell.pid("waiting");
    shell.run("touch /tmp/unrelated");
    stop(shell, original, "saved");
    shell.run("rm -r /tmp/own /tmp/unrelated");
    assert_eq!(shell.finish(restore(shell, "saved")), "kept");
    shell.run("test ! -e /tmp/unrelated");
    shell.run("rm -r /tmp/own");
}

/// A call that started again would have its own number instead of that of `restart_syscall`.
fn a_sleep_continues(shell: &Shell<'_>) {
    let mut sleep = shell.start("sleep 1000");
    let pid = sleep.pid();
    for (file, number) in [("first", "230 "), ("second", "219 "), ("third", "219 ")] {
        let call = || {
            succeeded(
                &shell
                    .start_as(User::Root, &format!("cat /proc/{pid}/syscall"))
                    .finish(wait_timeout())
                    .unwrap(),
            )
        };
        wait_until(shell.lab, "the sleep", || call().starts_with(number));
        stop(shell, sleep, file);
        sleep = restore(shell, file);
    }
}

/// Starts a process with this PID.
pub(super) fn take_pid(shell: &Shell<'_>, pid: u32) {
    let script =
        format!("echo {} >/proc/sys/kernel/ns_last_pid; setsid sleep 1000 >/dev/null 2>&1 &", pid - 1);
    wait_until(shell.lab, "the PID to be taken", || {
        run_as(User::Root, shell, &script);
        attempt(shell, &format!("grep -qx sleep /proc/{pid}/comm")).code == 0
    });
}

/// Ends a program's input, unless the caller has taken that pipe. Then saves and kills the program.
pub(super) fn stop(shell: &Shell<'_>, mut running: RunningProgram, file: &str) {
    drop(running.stdin());
    shell.run(&format!("homing checkpoint --stop {} {file}", running.pid()));
    assert_ne!(running.finish(wait_timeout()).unwrap().code, 0);
}

/// Starts a restore, and waits until the command stands in for its program.
pub(super) fn restore(shell: &Shell<'_>, arguments: &str) -> RunningProgram {
    wait_until_restored(shell, shell.start(&format!("homing restore --stdin {arguments}")))
}

pub(crate) fn wait_until_restored(shell: &Shell<'_>, mut restoring: RunningProgram) -> RunningProgram {
    wait_until(shell.lab, "the restore", || {
        assert!(!restoring.has_exited().unwrap(), "{}", restoring.stderr_so_far());
        stands_in(shell, restoring.pid())
    });
    restoring
}

/// Returns whether a `homing restore` has let its program continue.
pub(super) fn stands_in(shell: &Shell<'_>, pid: u32) -> bool {
    let is_waiting =
        format!("sh -c 'grep -qx homing-restore /proc/{pid}/comm && grep -q poll /proc/{pid}/wchan'");
    shell.start_as(User::Root, &is_waiting).finish(wait_timeout()).unwrap().code == 0
}

const STATE: &str =
    "[5, 0] b'child' b'unread'\n1 7 b'deleted' 0o27\nTrue True True\n['SIGUSR2'] typed\nb'named' b''";
