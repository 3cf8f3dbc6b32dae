//! Tests that one user who blocks system calls of the relay or the agent does not stall another user.

use std::fs;
use std::io::Write;

use cluster_tests::lab::{Lab, LabNode, RunningProgram, User, kill};
use cluster_tests::support::wait_for;
use serde_json::Value;

use crate::ports::helpers::{await_event, await_output, await_port, finish, lab, output, start, start_as};

pub(crate) fn locked_pipes() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    output(home, "mkfifo $P/n1/worker/a.out");
    let _server = play(User::Worker, home, "read_pipes pipes");
    await_port(other, "n1/worker/pipes");
    let mut lockers = [(home, "lock_fifo n1/worker/a.out"), (other, "send_locked_pipe n1/worker/pipes")]
        .map(|(node, role)| play(User::Worker, node, role));
    lockers.iter().for_each(|locker| await_output(locker, "locked"));
    let reader = start(other, "cat $P/n1/worker/a.out");
    lab.nodes()
        .iter()
        .for_each(|node| wait_for("a relay that waits for the lock", || waits_for_a_pipe(node)));

    assert_colleague_is_served(&lab);
    lockers.iter_mut().for_each(|locker| writeln!(locker.stdin().unwrap()).unwrap());
    assert_eq!(finish(reader), (0, "unlocked".into()));
    assert_eq!(lockers.map(finish), [(0, "locked".into()), (0, "locked\nunlocked".into())]);
}

pub(crate) fn blocked_closes() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    let file_system = play(User::Root, other, "file_that_root_cannot_close /tmp/slow");
    let _sink = play(User::Worker, home, "sink n1/worker/stream n1/worker/datagrams");
    output(home, "homing port serve echo --keep -- cat");
    ["n1/worker/stream", "n1/worker/echo"].into_iter().for_each(|port| await_port(other, port));
    await_output(&file_system, "mounted");
    let mut sender = play(User::Worker, other, "send_copies /tmp/slow n1/worker/stream n1/worker/datagrams");
    await_event(other, "/stream was reset: a file was passed with SCM_RIGHTS");

    assert_colleague_is_served(&lab);
    await_event(other, "/stream was reset: worker has sent 256 or more files whose close blocks");
    writeln!(sender.stdin().unwrap()).unwrap();
    await_event(other, "/datagrams was dropped: worker has sent 256 or more files");
    assert_eq!(finish(sender), (0, "sent".into()));
    kill(file_system.outer_pid());
    wait_for("the user's next call", || {
        finish(start(other, "homing port call n1/worker/echo back")).1 == "back"
    });
}

pub(crate) fn link_to_a_silent_file_system() {
    let lab = lab(1);
    let node = lab.node(1);
    let file_system = play(User::Root, node, "silent_directory /tmp/silent");
    let serve_by_link = "exec python3 -c \"import os, socket
server = socket.create_server('/tmp/$USER.socket', family=socket.AF_UNIX); os.symlink('/tmp/$USER.socket', '$P/n1/$USER/link'); input()\"";
    let ports = || {
        let listed = finish(start_as(User::Colleague, node, "homing port ls --json")).1;
        serde_json::from_str::<Value>(&listed).unwrap()["ports"].as_array().unwrap().clone()
    };
    let _former = start(node, serve_by_link);
    wait_for("the first link", || ports().len() == 1);
    await_output(&file_system, "mounted");
    output(node, "cd $P/n1/worker; ln -s /tmp/silent/socket new; mv -T new link");
    await_event(node, "the symlinked ports of worker are not updated");

    let _server = start_as(User::Colleague, node, serve_by_link);
    wait_for("the other user's link and its server", || {
        let ports = ports();
        ports.len() == 2 && ports.iter().any(|port| port["server"].is_object())
    });
    kill(file_system.outer_pid());
    wait_for("the end of the broken link", || ports().len() == 1);
}

/// Asserts that a second user can create ports, for which the other relay starts a worker, and send through a pipe and
/// a FIFO.
fn assert_colleague_is_served(lab: &Lab) {
    let (home, other) = (lab.node(1), lab.node(2));
    let reader = start_as(User::Colleague, home, "cd $P/n1/colleague; mkfifo in; echo made; cat in");
    await_output(&reader, "made");
    let _server = play(User::Colleague, home, "read_pipes pipes");
    await_port(other, "n1/colleague/pipes");
    assert_eq!(
        finish(play(User::Colleague, other, "send_pipe n1/colleague/pipes")),
        (0, "through a pipe".into())
    );
    assert_eq!(finish(start_as(User::Colleague, other, "echo fifo > $P/n1/colleague/in")).0, 0);
    assert_eq!(finish(reader), (0, "made\nfifo".into()));
}

/// Returns whether a thread of the relay sleeps uninterruptibly in `read` or `open`.
fn waits_for_a_pipe(node: &LabNode) -> bool {
    let threads = fs::read_dir(format!("/proc/{}/task", node.relay_pid().unwrap())).unwrap();
    threads.flatten().any(|thread| {
        let [stat, call] =
            ["stat", "syscall"].map(|file| fs::read_to_string(thread.path().join(file)).unwrap_or_default());
        let calls = [libc::SYS_read, libc::SYS_open, libc::SYS_openat];
        stat.contains(") D ") && calls.iter().any(|number| call.starts_with(&format!("{number} ")))
    })
}

/// Runs a function of `stalls.py`.
fn play(user: User, node: &LabNode, role: &str) -> RunningProgram {
    start_as(user, node, &format!("exec python3 -S /tmp/stalls.py {role}"))
}
