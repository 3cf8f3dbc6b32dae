//! Isolation between the ports of different users.

use std::io::Write;
use std::path::Path;

use cluster_tests::lab::LabNode;
use cluster_tests::support::{restart_agents, wait_for};
use rustix::process::{Pid, Signal, kill_process};

use crate::ports::helpers::{
    PORTS_DIR, await_event, await_output, await_port, finish, lab, output, start, start_as_uid,
};

/// Stopping an agent keeps its port listing stale for as long as the test needs.
pub(crate) fn a_user_cannot_reach_another_users_fifo() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    output(home, "cd $P/n1/worker; mkdir d; mkdir -m 777 shared; mkfifo d/in d/a.out shared/mine.out");
    let mut victim = start_as_uid(
        OTHER_UID,
        home,
        "cd $(homing port dir) || exit
        mkdir -m 700 private; mkfifo -m 600 private/{in,a.out} $P/n1/worker/shared/theirs.out
        exec 3<> private/in 4<> private/a.out 5<> $P/n1/worker/shared/theirs.out
        echo secret >&4; echo secret >&5; echo ready; read; echo nothing >&3; head -1 <&3",
    );
    await_output(&victim, "ready");
    for name in ["d/in", "d/a.out", "shared/mine.out", "shared/theirs.out"] {
        wait_for(name, || exists(other, &format!("n1/worker/{name}")));
    }
    // Let the relays connect before an agent is stopped.
    let _writer = start(home, "echo own > $P/n1/worker/d/a.out");
    assert_eq!(output(other, "cat $P/n1/worker/d/a.out"), "own");

    signal_agent(home, Signal::STOP);
    output(home, &format!("cd $P/n1/worker; mv d former; ln -s ../uid{OTHER_UID}/private d"));
    assert_eq!(output(other, "echo forged > $P/n1/worker/d/in; head -1 $P/n1/worker/d/a.out"), "");
    signal_agent(home, Signal::CONT);
    await_event(home, "n1/worker/d/in was reset");

    signal_agent(other, Signal::STOP);
    output(home, "cd $P/n1/worker/shared; mv theirs.out mine.out");
    wait_for("the port listing to be updated", || !output(home, "homing port ls").contains("theirs.out"));
    assert_eq!(output(other, "head -1 $P/n1/worker/shared/mine.out"), "");
    signal_agent(other, Signal::CONT);

    writeln!(victim.stdin().unwrap()).unwrap();
    assert_eq!(finish(victim), (0, "ready\nnothing".into()));
}

pub(crate) fn a_stopped_port_worker_delays_only_its_user() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    let _first = start_as_uid(OTHER_UID, home, "exec homing port serve first -- true");
    await_port(other, &format!("n1/uid{OTHER_UID}/first"));
    let (code, worker) = finish(start_as_uid(
        OTHER_UID,
        other,
        "p=$(pgrep -u $UID -x homing-port) && kill -STOP $p && echo $p",
    ));
    assert_eq!(code, 0, "{worker}");
    let script = "cd $(homing port dir) && python3 -c \"import socket, sys
all = [socket.create_server('p%d' % n, family=socket.AF_UNIX) for n in range(8)]
print('ready'); sys.stdin.read()\"";
    let more = start_as_uid(OTHER_UID, home, script);
    await_output(&more, "ready");

    output(home, "homing port serve greet --keep -- echo hello");
    wait_for("the other user's port", || exists(other, "any/worker/greet"));
    assert_eq!(output(other, "homing port call any/worker/greet"), "hello");
    assert_eq!(
        output(other, &format!("ps -o state= -p {worker}")),
        "T",
        "the worker should still be stopped, so the call did not wait for it"
    );
    assert!(
        !exists(other, &format!("any/uid{OTHER_UID}/p0")),
        "the link should not appear before its target"
    );

    await_event(other, "did not respond for 10 s and was killed");
    (0..8).for_each(|n| await_port(other, &format!("n1/uid{OTHER_UID}/p{n}")));
}

pub(crate) fn each_user_has_a_quota_of_port_names() {
    let lab = lab(1);
    let node = lab.node(1);
    let count = |user: &str| output(node, "homing port ls").matches(&format!("n1/{user}/")).count();
    let fill = |count: usize| {
        format!(
            "cd $(homing port dir) && python3 -c \"import os; [os.mknod('s%d' % n, 0o140600) for n in range({count})]\""
        )
    };
    let succeeds =
        |uid, script: &str| assert_eq!(finish(start_as_uid(uid, node, script)), (0, String::new()));

    // The socket outlives its process, but the PID link to it does not.
    let mut owner =
        start(node, "exec python3 -c \"import os, port; s = port.serve(str(os.getpid())); input()\"");
    let mailbox = format!("n1/{}", owner.pid());
    wait_for("the PID link to appear", || exists(node, &mailbox));
    writeln!(owner.stdin().unwrap()).unwrap();
    assert_eq!(finish(owner).0, 0);
    wait_for("the PID link to disappear", || !exists(node, &mailbox));

    output(node, &format!("cd $P/n1/worker; rm [0-9]*; homing port serve old --keep -- true; {}", fill(510)));
    output(node, "homing port serve last --keep -- true");
    for verb in ["serve more --keep -- true", "queue more --keep", "share $P/n1/worker/old --as more"] {
        let (code, text) = finish(start(node, &format!("homing port {verb}")));
        assert!(code == 1 && text.contains("limit of 512 ports in worker/"), "{verb}: {text}");
        assert!(!exists(node, "n1/worker/more"));
    }
    wait_for("512 ports to be listed", || count("worker") == 512);
    output(node, "mkfifo $P/n1/worker/{a,z}-extra");
    await_event(node, "limit of 512 ports in worker/");
    assert!(count("worker") == 512 && !output(node, "homing port ls").contains("-extra"));

    (2001..2008).for_each(|uid| succeeds(uid, &fill(512)));
    wait_for("4096 ports to be listed", || count("uid2007") > 500);
    succeeds(OTHER_UID, &fill(100));
    wait_for("another user's ports to be listed", || count(&format!("uid{OTHER_UID}")) == 100);
    await_event(node, "limit of 4096 ports");
    assert!(output(node, "homing port ls").contains("n1/worker/old"));
}

pub(crate) fn a_full_port_directory_affects_only_its_user() {
    let lab = lab(1);
    let node = lab.node(1);
    output(node, "homing port serve before --keep -- echo before");
    for fill in ["head -c 32M /dev/zero > big", "seq 4000 | xargs touch"] {
        let (_, text) = finish(start_as_uid(
            OTHER_UID,
            node,
            &format!("cd $(homing port dir) && {{ {fill}; }} 2>&1 | tail -1"),
        ));
        assert!(text.contains("No space left on device"), "{fill}: {text}");
    }
    restart_agents(&lab, 1..=1, &[], &[]);
    output(node, "echo 1 > $P/n1/worker/after.pid; homing port serve after --keep -- echo after");
    assert_eq!(
        output(node, "homing port call n1/worker/before; homing port call n1/worker/after"),
        "before\nafter"
    );
}

fn exists(node: &LabNode, name: &str) -> bool {
    Path::new(&format!("/proc/{}/root{PORTS_DIR}/{name}", node.init_pid())).symlink_metadata().is_ok()
}

fn signal_agent(node: &LabNode, signal: Signal) {
    kill_process(Pid::from_raw(node.agent_pid().unwrap().cast_signed()).unwrap(), signal).unwrap();
}

pub(crate) const OTHER_UID: u32 = 1004;
