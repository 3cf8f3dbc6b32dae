//! One user reaches a limit or blocks in `close`, and other users are unaffected.

use cluster_tests::lab::{LabNode, RunningProgram, User, resume, suspend};
use cluster_tests::support::{restart_agents, wait_for};
use serde_json::Value;

use crate::ports::helpers::{
    PORTS_DIR, await_event, await_output, await_port, finish, lab, output, output_text, start, start_as,
    start_as_uid,
};

pub(crate) fn a_lingering_socket_blocks_neither_agent_nor_relay() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    let _servers =
        ["hold n1/worker/stream", "answer_late n1/worker/datagrams"].map(|role| start_role(1000, home, role));
    output(home, "homing port serve echo --mode 666 --keep -- cat");
    ["n1/worker/stream", "n1/worker/echo"].into_iter().for_each(|port| await_port(other, port));
    await_datagram_port(other, "n1/worker/datagrams");

    // Stop the agent and the relay, so that the sender closes its copies of the descriptors before they are received.
    let pids = [other.agent_pid().unwrap(), other.relay_pid().unwrap()];
    pids.into_iter().for_each(suspend);
    let sender = start_role(1000, other, "linger n1/worker/stream n1/worker/datagrams");
    await_output(&sender, "sent");
    pids.into_iter().for_each(resume);

    await_event(other, "a connection to port n1/worker/stream was reset");
    await_event(other, "a datagram to port n1/worker/datagrams was dropped");
    let script =
        "homing nodes >/dev/null && homing port ls >/dev/null && homing port call n1/worker/echo fine";
    let (code, reply) = finish(start_as_uid(1001, other, script));
    assert_eq!((code, reply.trim()), (0, "fine"));
}

pub(crate) fn memfds_stay_sparse_and_1024_datagram_clients_get_replies() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    let _servers =
        ["measure n1/worker/memfd", "answer_late n1/worker/late"].map(|role| start_role(1000, home, role));
    await_port(other, "n1/worker/memfd");
    await_datagram_port(other, "n1/worker/late");
    assert_eq!(
        finish(start_role(1000, other, "send_sparse n1/worker/memfd")),
        (0, "8388608 True 5000000 b'x'".into())
    );
    assert_eq!(finish(start_role(1000, other, "ask_late n1/worker/late")), (0, "1024".into()));
}

pub(crate) fn connection_quotas_leave_capacity_for_other_users() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    let _server = start_role(1000, home, "hold n1/worker/hold");
    output(home, "homing port serve echo --mode 666 --keep -- sh -c 'echo $HOMING_CLIENT'");
    ["n1/worker/hold", "n1/worker/echo"].into_iter().for_each(|port| await_port(other, port));
    let exhaust_quota = |uid, node, role| {
        let client = start_role(uid, node, role);
        await_output(&client, " connections");
        (output_text(&client).split(' ').next().unwrap().parse::<u32>().unwrap(), client)
    };

    let (count, _caller) = exhaust_quota(1000, home, "ask_all n1/node/time");
    assert_eq!(count, 32);
    await_event(home, "worker has 32 connections to those ports open");
    assert!(finish(start_as_uid(1001, home, "homing port call /node/n1/time")).1.contains("unix_ms"));

    let _first = exhaust_quota(1001, other, "connect_all n1/worker/hold 2000");
    await_event(other, " has 2000 connections and passed descriptors to other nodes");
    let _second = exhaust_quota(1002, other, "connect_all n1/worker/hold 1000");
    await_event(other, "1002 has 1000 connections and passed descriptors to n1");
    let (code, client) = finish(start_as_uid(1003, other, "homing port call n1/worker/echo ''"));
    assert!(code == 0 && client.starts_with("n2/"), "{client}");
}

/// The mirror of each port needs a worker with that port's group.
pub(crate) fn workers() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    let groups = "setpriv --reuid 1001 --regid 1001 --groups $(seq -s, 30000 30064)";
    let _server = start_as(
        User::Root,
        home,
        &format!("exec {groups} python3 -S /tmp/shares.py serve_groups n1/colleague"),
    );
    await_event(other, "colleague has 64 homing-port processes here");
    output(home, "homing port serve echo --keep -- cat");
    await_port(other, "n1/worker/echo");
    assert_eq!(
        output(other, "homing port call n1/worker/echo fine; echo; pgrep -cu 1001 homing-port"),
        "fine\n64"
    );
}

pub(crate) fn users_cannot_see_other_users_programs_on_a_port() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    let _server = start_role(1000, home, "hold n1/worker/hold");
    await_port(other, "n1/worker/hold");
    let connect = "import socket, time; c = socket.socket(socket.AF_UNIX); c.connect('$P/n1/worker/hold'); print(c.recv(1)); time.sleep(999)";
    let clients = [1001, 1002].map(|uid| start_as_uid(uid, other, &format!("python3 -c \"{connect}\"")));
    clients.iter().for_each(|client| await_output(client, "!"));
    for (uid, sees_server, clients) in [(0, true, 2), (1000, true, 2), (1001, true, 1), (1003, false, 0)] {
        let json = |verb| -> Value {
            serde_json::from_str(&finish(start_as_uid(uid, other, &format!("homing {verb} --json"))).1)
                .unwrap()
        };
        let port = &json("port ls")["ports"][0];
        assert_eq!(
            (port["server"].is_object(), &port["connections"]),
            (sees_server, &Value::from(2)),
            "{uid}"
        );
        assert_eq!(json("port who n1/worker/hold")["clients"].as_array().unwrap().len(), clients, "{uid}");
        if uid > 1000 {
            assert_eq!(json("flows")["flows"].as_array().unwrap().len(), clients, "{uid}");
        }
    }
}

pub(crate) fn udp_port_quotas_leave_capacity_for_other_users() {
    let lab = lab(2);
    restart_agents(&lab, 1..=1, &["--ports", "7750-7755"], &[]);
    let mut programs = Vec::new();
    let mut send = |uid, from, to| {
        let program = start_as_uid(uid, lab.node(from), "sh -c 'echo ready; read line'");
        await_output(&program, "ready");
        let outcome =
            finish(start_as_uid(uid, lab.node(from), &format!("homing move {} {to}", program.pid())));
        programs.push(program);
        outcome
    };
    for _ in 0..2 {
        assert_eq!(send(1000, 1, "n2").0, 0);
    }
    for (code, refusal) in [send(1000, 1, "n2"), send(1000, 2, "n1")] {
        assert!(code != 0 && refusal.contains("worker has 2 families"), "{refusal}");
        assert!(refusal.contains("--ports"), "{refusal}");
    }
    assert_eq!(send(1001, 1, "n2").0, 0);
    for (uid, program) in [(1000, &programs[0]), (1001, &programs[4])] {
        assert_eq!(
            finish(start_as_uid(uid, lab.node(1), &format!("homing move {} home", program.pid()))).0,
            0
        );
    }
    let again = format!("homing move {} n2", programs[2].pid());
    wait_for("the UDP ports of the returned families to be released", || {
        finish(start(lab.node(1), &again)).0 == 0
    });
}

/// Runs a function of `shares.py`.
fn start_role(uid: u32, node: &LabNode, role: &str) -> RunningProgram {
    start_as_uid(uid, node, &format!("python3 -S /tmp/shares.py {role}"))
}

fn await_datagram_port(node: &LabNode, port: &str) {
    let probe = std::os::unix::net::UnixDatagram::unbound().unwrap();
    wait_for(port, || probe.connect(format!("/proc/{}/root{PORTS_DIR}/{port}", node.init_pid())).is_ok());
}
