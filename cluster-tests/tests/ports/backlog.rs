//! Connections that wait for a server to accept them, or for capacity at a relay.

use std::io::Write;

use crate::ports::helpers::{
    await_event, await_output, await_port, finish, for_both, lab, output, own, start, start_as_uid,
};
use crate::ports::users::OTHER_UID;

/// The clients exit before the server accepts any of them. The clients at n2 exceed their own relay's limit, and those
/// at n3 the limit of home's relay.
pub(crate) fn no_accepted_connection_is_lost() {
    let lab = lab(3);
    let mut server = start(lab.node(1), "exec python3 /tmp/backlog.py collect $P/n1/worker/notes 2500");
    for (node, range, full_node) in [(2, "0 2400", 2), (3, "2400 2500", 1)] {
        await_port(lab.node(node), "n1/worker/notes");
        output(lab.node(node), &format!("python3 /tmp/backlog.py send $P/n1/worker/notes {range}"));
        await_event(lab.node(full_node), "worker has 2000 connections");
    }
    writeln!(server.stdin().unwrap()).unwrap();
    assert_eq!(finish(server), (0, "all arrived".into()));
}

pub(crate) fn idle_connections_do_not_lock_out_other_users() {
    let lab = lab(2);
    let _server = start(lab.node(1), "exec python3 /tmp/backlog.py greet $P/n1/worker/greet");
    await_port(lab.node(2), "n1/worker/greet");
    let idle = start_as_uid(OTHER_UID, lab.node(2), "python3 /tmp/backlog.py hold $P/n1/worker/greet 2300");
    await_output(&idle, "connected");
    output(lab.node(2), "python3 /tmp/backlog.py call $P/n1/worker/greet");
}

pub(crate) fn replacing_a_socket_by_rename_resets_no_connection() {
    let lab = lab(2);
    for_both(|_| {
        let port = own("live");
        let mut server = start(lab.node(1), &format!("exec python3 /tmp/backlog.py replace $P/{port}"));
        await_port(lab.node(2), &port);
        let mirror = || output(lab.node(2), &format!("stat -c %i $P/{port}"));
        let before = mirror();
        writeln!(server.stdin().unwrap()).unwrap();
        output(lab.node(2), &format!("python3 /tmp/backlog.py follow $P/{port} 20"));
        assert_eq!(
            mirror(),
            before,
            "the mirror was recreated, which resets the connections waiting at the old one"
        );
    });
}
