//! Port connections while relays, agents and links fail.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Lab, LabNode, Running, User, kill};
use cluster_tests::support::{restart, times, try_to_migrate, wait_for};

use crate::ground::{
    await_event, await_port, await_word, compile_numbers, end, for_both, lab, output, own, start, start_as,
};

pub(crate) fn refusals() {
    let lab = lab(2);
    for_both(|_| {
        let sink = own("sink");
        let listen = format!(
            "s = socket.create_server('$P/{sink}', family=socket.AF_UNIX); all = list(iter(s.accept, None))"
        );
        let _server = python(lab.node(1), &listen);
        await_port(lab.node(2), &sink);
        for (statement, told) in [
            ("socket.send_fds(c, [b'x'], [os.open('/etc/passwd', 0)])", "a file was sent along"),
            ("socket.send_fds(c, [b'x'], [os.open('/dev/fd/%d' % os.pipe()[0], os.O_PATH)])", "pipe:["),
            ("c.send(b'xy', socket.MSG_OOB)", "out-of-band"),
        ] {
            let client =
                format!("c = socket.socket(socket.AF_UNIX); c.connect('$P/{sink}'); {statement}; c.recv(1)");
            let (_, said) = end(python(lab.node(2), &client));
            assert!(said.contains("ConnectionResetError"), "{statement}: {said}");
            await_event(lab.node(2), &format!("{sink} was reset: {told}"));
        }
    });
}

/// A connection from n2 to n1 is passed to a process at n3, and then no longer depends on n2.
pub(crate) fn no_detour() {
    let lab = lab(3);
    compile_numbers(&lab);
    let _echo = start(lab.node(1), "exec numbers echo echo");
    let heir = "c = socket.socket(fileno=port.recv(port.serve('heir').accept()[0])[1][0])
for line in sys.stdin: print(port.call(c, line.encode())[0])";
    let mut heir = python(lab.node(3), heir);
    ["n1/worker/echo", "n3/worker/heir"].into_iter().for_each(|port| await_port(lab.node(2), port));
    let giver =
        "c = port.to('n1/worker/echo'); port.call(c, b''); port.send(port.to('n3/worker/heir'), b'', c)";
    assert_eq!(end(python(lab.node(2), giver)), (0, String::new()));
    let mut input = heir.stdin().unwrap();
    // The sender has closed its copy. The two ends negotiate the shortcut in band, within three round trips.
    for word in ["one", "two", "three", "four", "five"] {
        writeln!(input, "{word}").unwrap();
        await_word(&heir, word);
    }
    kill(lab.node(2).relay_pid().unwrap());
    writeln!(input, "direct").unwrap();
    await_word(&heir, "direct");
}

pub(crate) fn numbers() {
    let lab = lab(3);
    compile_numbers(&lab);
    let receiver = start(lab.node(1), &format!("exec numbers receive numbers {SENDERS}"));
    (2..=3).for_each(|node| await_port(lab.node(node), "n1/worker/numbers"));
    output(lab.node(1), "chmod 666 $P/n1/worker/numbers");
    for node in lab.nodes() {
        wait_for("the mode", || output(node, "stat -c %a $P/n1/worker/numbers") == "666");
    }
    let send = format!("exec numbers send n1/worker/numbers {}", times(4000, 1_000_000) / SENDERS);
    let mut senders: Vec<Running> = (0..SENDERS)
        .map(|number| start_as(User::ORDINARY[number % 2], lab.node(number % 3 + 1), &send))
        .collect();
    let inputs: Vec<_> = senders.iter_mut().map(Running::stdin).collect();
    await_word(&receiver, "all are there");
    let (is_over, pid) = (AtomicBool::new(false), receiver.pid());
    let (sent, moves) = thread::scope(|scope| {
        let round = ["n2", "n3", "home"].into_iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed));
        let mover = scope.spawn(|| round.filter(|to| try_to_migrate(&lab, pid, to).is_ok()).count());
        let sent = scope.spawn(|| {
            (0..times(2, 12)).for_each(|round| strike(&lab, round % 3 + 1));
            drop(inputs);
            senders.into_iter().map(end).map(|(_, said)| said.parse::<u64>().expect(&said)).sum::<u64>()
        });
        let sent = sent.join();
        is_over.store(true, Ordering::Relaxed);
        (sent.unwrap(), mover.join().unwrap())
    });
    assert_eq!(end(receiver), (0, format!("all are there\n{sent}")));
    assert!(moves > 0);
    println!("{sent} messages, {moves} migrations");
}

/// Restarts a node's agent and disconnects the node for a second.
fn strike(lab: &Lab, number: usize) {
    let node = lab.node(number);
    let relay = node.relay_pid();
    restart(lab, number..=number, &[], &[]);
    node.run(&[
        "nft",
        "table inet cut { chain in { type filter hook input priority 0; meta l4proto udp drop; }; }",
    ])
    .unwrap();
    thread::sleep(Duration::from_secs(1));
    node.run(&["nft", "delete table inet cut"]).unwrap();
    wait_for("the same relay to serve the port again", || {
        node.relay_pid() == relay && output(node, "homing port ls").contains("n1/worker/numbers")
    });
}

fn python(node: &LabNode, script: &str) -> Running {
    start(node, &format!("exec python3 -c \"import os, port, socket, sys\n{script}\""))
}

const SENDERS: usize = 8;
