//! Port connections while relays, agents and links fail.

use std::io::Write;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Lab, LabNode, RunningProgram, User, kill};
use cluster_tests::support::{repetitions, restart_agents, try_to_migrate, wait_for};

use crate::ports::helpers::{
    await_event, await_output, await_port, compile_numbers, finish, for_both, lab, output, own, start,
    start_as,
};

pub(crate) fn unsupported_messages_reset_the_connection_and_are_logged() {
    assert_each_resets(&[
        ("socket.send_fds(c, [b'x'], [os.open('/etc/passwd', 0)])", "a file was passed with SCM_RIGHTS"),
        ("socket.send_fds(c, [b'x'], [os.open('/dev/fd/%d' % os.pipe()[0], os.O_PATH)])", "pipe:["),
    ]);
}

pub(crate) fn out_of_band_data_resets_the_connection() {
    assert_each_resets(&[("c.send(b'xy', socket.MSG_OOB)", "out-of-band")]);
}

/// Runs each statement on a connection, and expects a reset with that event.
fn assert_each_resets(cases: &[(&str, &str)]) {
    let lab = lab(2);
    for_both(|_| {
        let sink = own("sink");
        let listen = format!(
            "s = socket.create_server('$P/{sink}', family=socket.AF_UNIX); all = list(iter(s.accept, None))"
        );
        let _server = python(lab.node(1), &listen);
        await_port(lab.node(2), &sink);
        for (statement, expected_event) in cases {
            let client =
                format!("c = socket.socket(socket.AF_UNIX); c.connect('$P/{sink}'); {statement}; c.recv(1)");
            let (_, text) = finish(python(lab.node(2), &client));
            assert!(text.contains("ConnectionResetError"), "{statement}: {text}");
            await_event(lab.node(2), &format!("{sink} was reset: {expected_event}"));
        }
    });
}

/// A connection from n2 to n1 is passed to a process at n3, and then no longer depends on n2.
pub(crate) fn a_passed_connection_bypasses_the_node_that_passed_it() {
    let lab = lab(3);
    compile_numbers(&lab);
    let _echo = start(lab.node(1), "exec numbers echo echo");
    let recipient = "c = socket.socket(fileno=port.recv(port.serve('heir').accept()[0])[1][0])
for line in sys.stdin: print(port.call(c, line.encode())[0])";
    let mut recipient = python(lab.node(3), recipient);
    ["n1/worker/echo", "n3/worker/heir"].into_iter().for_each(|port| await_port(lab.node(2), port));
    let sender =
        "c = port.to('n1/worker/echo'); port.call(c, b''); port.send(port.to('n3/worker/heir'), b'', c)";
    assert_eq!(finish(python(lab.node(2), sender)), (0, String::new()));
    let mut input = recipient.stdin().unwrap();
    // The sender has closed its copy. The two ends negotiate the shortcut in band, within three round trips.
    for word in ["one", "two", "three", "four", "five"] {
        writeln!(input, "{word}").unwrap();
        await_output(&recipient, word);
    }
    kill(lab.node(2).relay_pid().unwrap());
    writeln!(input, "direct").unwrap();
    await_output(&recipient, "direct");
}

pub(crate) fn messages_arrive_despite_migrations_agent_kills_and_outages() {
    let lab = lab(3);
    compile_numbers(&lab);
    let receiver = start(lab.node(1), &format!("exec numbers receive numbers {SENDERS}"));
    (2..=3).for_each(|node| await_port(lab.node(node), "n1/worker/numbers"));
    output(lab.node(1), "chmod 666 $P/n1/worker/numbers");
    for node in lab.nodes() {
        wait_for("the mode", || output(node, "stat -c %a $P/n1/worker/numbers") == "666");
    }
    let send = format!("exec numbers send n1/worker/numbers {}", repetitions(4000, 1_000_000) / SENDERS);
    let mut senders: Vec<RunningProgram> = (0..SENDERS)
        .map(|number| start_as(User::UNPRIVILEGED[number % 2], lab.node(number % 3 + 1), &send))
        .collect();
    let inputs: Vec<_> = senders.iter_mut().map(RunningProgram::stdin).collect();
    await_output(&receiver, "all are there");
    let (is_finished, pid) = (AtomicBool::new(false), receiver.pid());
    let moves = AtomicUsize::new(0);
    let sent = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_finished.load(Ordering::Relaxed) {
                let to = ["n2", "n3", "home"][moves.load(Ordering::Relaxed) % 3];
                moves.fetch_add(usize::from(try_to_migrate(&lab, pid, to).is_ok()), Ordering::Relaxed);
            }
        });
        let sent = scope.spawn(|| {
            (0..repetitions(2, 12)).for_each(|round| disrupt_node(&lab, round % 3 + 1));
            wait_for("a round of migrations", || moves.load(Ordering::Relaxed) >= 3);
            drop(inputs);
            senders.into_iter().map(finish).map(|(_, text)| text.parse::<u64>().expect(&text)).sum::<u64>()
        });
        let sent = sent.join();
        is_finished.store(true, Ordering::Relaxed);
        sent.unwrap()
    });
    assert_eq!(finish(receiver), (0, format!("all are there\n{sent}")));
    println!("{sent} messages, {} migrations", moves.into_inner());
}

/// Restarts a node's agent and disconnects the node for a second.
fn disrupt_node(lab: &Lab, number: usize) {
    let node = lab.node(number);
    let relay = node.relay_pid();
    restart_agents(lab, number..=number, &[], &[]);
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

fn python(node: &LabNode, script: &str) -> RunningProgram {
    start(node, &format!("exec python3 -c \"import os, port, socket, sys\n{script}\""))
}

const SENDERS: usize = 8;
