//! Placement of programs that spend more time waiting for each other than computing.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::support::{WAIT_TIMEOUT, location_and_state, wait_for};

use super::{events, move_manually, run, three_nodes};

/// Two programs pass a byte back and forth. While they are at different guests, every byte goes through their home, so
/// both come home as soon as they are unpinned, and stay there.
pub(crate) fn two_communicating_programs_end_up_on_one_node() {
    let lab = three_nodes();
    let home = lab.node(1);
    home.run(&["mkfifo", "-m", "666", "/tmp/there", "/tmp/back"]).unwrap();
    let programs = [PING_SCRIPT, PONG_SCRIPT].map(|script| run(home, &["python3", "-c", script]));
    for (program, node) in programs.iter().zip(["n2", "n3"]) {
        move_manually(&lab, program.pid(), node);
    }
    thread::sleep(Duration::from_secs(8));
    for (program, node) in programs.iter().zip(["n2", "n3"]) {
        assert_eq!(
            location_and_state(&lab, program.pid()).unwrap().0,
            node,
            "a manually moved process should stay pinned:\n{}",
            events(&lab)
        );
        let unpinned = home.homing(&["unpin", &program.pid().to_string()]).unwrap();
        assert_eq!(unpinned.code, 0);
    }
    let at_home = || {
        programs
            .iter()
            .all(|program| location_and_state(&lab, program.pid()).is_some_and(|(at, _)| at == "n1"))
    };
    wait_for("both programs to come home", at_home);
    let since = Instant::now();
    while since.elapsed() < Duration::from_secs(8) {
        assert!(at_home(), "{}", events(&lab));
        thread::sleep(Duration::from_millis(500));
    }
    println!("{}", events(&lab));
}

/// Two programs that use a direct channel gain nothing at home, so the unpinned one migrates to its peer's node.
pub(crate) fn a_program_migrates_to_its_direct_channel_peer() {
    let lab = three_nodes();
    let parent = run(lab.node(1), &["python3", "-c", SOCKETPAIR_SCRIPT]);
    parent.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"\n")).unwrap();
    let child = String::from_utf8(parent.output_so_far()).unwrap().trim().parse().unwrap();
    move_manually(&lab, child, "n2");
    move_manually(&lab, parent.pid(), "n3");
    wait_for("the direct channel", || {
        lab.node(1).homing(&["flows"]).unwrap().text().contains("unix, direct")
    });
    assert_eq!(lab.node(1).homing(&["unpin", &parent.pid().to_string()]).unwrap().code, 0);
    wait_for("the parent to leave n3", || {
        location_and_state(&lab, parent.pid()).is_some_and(|(at, _)| at != "n3")
    });
    assert_eq!(location_and_state(&lab, parent.pid()).unwrap().0, "n2", "{}", events(&lab));
}

const SOCKETPAIR_SCRIPT: &str = "
import os, socket
end = socket.socketpair()[(child := os.fork()) == 0]
child and (print(child, flush=True), end.send(b'x'))
while end.recv(1):
    end.send(b'x')
";

const PING_SCRIPT: &str = "
import os
there, back = os.open('/tmp/there', os.O_WRONLY), os.open('/tmp/back', os.O_RDONLY)
while True:
    os.write(there, b'x')
    os.read(back, 1)
";

const PONG_SCRIPT: &str = "
import os
there, back = os.open('/tmp/there', os.O_RDONLY), os.open('/tmp/back', os.O_WRONLY)
while os.read(there, 1):
    os.write(back, b'x')
";
