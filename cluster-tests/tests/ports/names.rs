//! Port names, access control, and the `homing port` subcommands.

use std::fs;
use std::path::Path;
use std::time::Instant;

use cluster_tests::lab::{Backend, Lab, User, kill, programs_dir};
use cluster_tests::support::{WAIT_TIMEOUT, restart_agents, wait_for};

use crate::ports::helpers::{
    await_event, await_output, await_port, finish, for_both, lab, output, own, source_path, start, start_as,
    with_clients,
};

/// Retries each command of the manual until it prints what the page shows, because names take a moment to propagate.
/// `…` matches any word.
pub(crate) fn the_manuals_examples_print_what_it_shows() {
    let (lab, page) = (lab(2), fs::read_to_string(source_path("docs/ports.md")).unwrap());
    let page = page.replace("alpha", "n1").replace("bravo", "n2").replace("ana", "worker");
    let (mut steps, mut servers) = (Vec::<(usize, &str, Vec<&str>)>::new(), Vec::new());
    for line in
        page.split("```console\n").skip(1).flat_map(|block| block.split("```").next().unwrap().lines())
    {
        match line.strip_prefix('n').and_then(|line| line.split_once("$ ")) {
            Some((node, command)) => steps.push((node.parse().unwrap(), command, Vec::new())),
            None => steps.last_mut().unwrap().2.extend(line.split_whitespace()),
        }
    }
    assert!(steps.len() > 20);
    for (node, command, expected) in steps {
        if let Some(server) = command.strip_suffix('&') {
            servers.push(start(lab.node(node), server));
            continue;
        }
        let started = Instant::now();
        loop {
            let (_, text) = finish(start(lab.node(node), command));
            let words: Vec<&str> = text.split_whitespace().collect();
            if words.len() == expected.len()
                && words.iter().zip(&expected).all(|(word, shown)| word == shown || *shown == "…")
            {
                break;
            }
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "the output differs from the manual: {command}\n{text}"
            );
        }
    }
}

pub(crate) fn a_port_name_tracks_the_state_of_its_socket() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    assert_eq!(home.relay_pid(), None);
    assert!(output(other, "homing port call /node/n1/memory").contains("free_bytes"));
    let expect_call_result = |code: i32, fragment: &str| {
        wait_for(fragment, || {
            let result = finish(start(other, "homing port call n1/worker/echo hello"));
            result.0 == code && result.1.contains(fragment)
        });
    };
    let server = start(home, "exec homing port serve echo -- cat");
    expect_call_result(0, "hello");
    assert!(finish(start(home, "homing port serve echo --keep -- cat")).1.contains("the name is taken"));
    assert_eq!(finish(start(other, "touch $P/n1/worker/x || touch $P/n2/x || touch $P/any/x")).0, 1);
    output(home, "chmod 400 $P/n1/worker/echo");
    expect_call_result(4, "Permission denied");
    output(home, "chmod 600 $P/n1/worker/echo");
    kill(server.outer_pid());
    expect_call_result(1, "no process is serving the port");

    let server = start(home, "exec homing port serve echo -- sleep 1000");
    await_port(other, "n1/worker/echo");
    assert_eq!(finish(start(other, "homing port call n1/worker/echo --timeout 500ms")).0, 7);
    wait_for("the cancelled call's process to exit", || home.run(&["pgrep", "-x", "sleep"]).is_err());
    output(home, "homing port rm echo");
    assert_eq!(finish(server).0, 0);
    expect_call_result(3, "there is no such port");
    wait_for("the relays to exit", || lab.nodes().iter().all(|node| node.relay_pid().is_none()));
    assert_eq!(output(other, "ls $P"), "home\nn2");
}

/// Sockets and FIFOs work in both directions between relays of different versions.
pub(crate) fn with_another_version(program: &Path) {
    // The nodes can see this directory.
    let shared =
        tempfile::TempPath::try_from_path(programs_dir().unwrap().join("lab-ports-another-homing")).unwrap();
    fs::copy(program, &shared).unwrap();
    let lab = Lab::new(Backend::Namespaces, 2).unwrap();
    lab.node(2).set_homing_binary(shared.to_path_buf());
    lab.start_cluster().unwrap();
    let lab = with_clients(lab);
    for (home, other) in [(lab.node(1), lab.node(2)), (lab.node(2), lab.node(1))] {
        output(home, "mkfifo $P/home/worker/{in,a.out}; homing port serve echo --keep -- cat");
        let _copier = start(home, "cd $P/home/worker; cat in > a.out");
        let directory = format!("{}/worker", home.name());
        await_port(other, &format!("{directory}/echo"));
        assert_eq!(output(other, &format!("homing port call {directory}/echo socket")), "socket");
        assert_eq!(output(other, &format!("cd $P/{directory}; echo fifo > in; cat a.out")), "fifo");
    }
}

pub(crate) fn remote_clients_cannot_act_as_root_or_system_users() {
    let lab = lab(3);
    let server = start_as(
        User::Root,
        lab.node(1),
        "exec homing port serve me --mode 666 -- printenv HOMING_CLIENT_USER",
    );
    await_output(&server, "n1/me");
    let call_as = |node: usize, user: &str| {
        await_port(lab.node(node), "n1/me");
        finish(start_as(
            User::Root,
            lab.node(node),
            &format!("setpriv --reuid {user} homing port call n1/me"),
        ))
    };
    assert_eq!(call_as(2, "worker"), (0, "worker".into()));
    // The client is in root's group at its own node; the port worker must not inherit that.
    let workers =
        output(lab.node(1), "ps -o uid=,gid=,supgid= -C homing-port | awk '$1 == 1000 { print $2, $3 }'");
    assert_eq!(workers, "65534 -");
    for user in ["root", "daemon", "nobody"] {
        assert_eq!(call_as(2, user).0, 1, "{user}");
        await_event(lab.node(1), &format!("n2 is not trusted to connect as {user}"));
    }
    restart_agents(&lab, 1..=1, &["--port-users", "n2:root"], &[]);
    wait_for("n1 to trust root of n2", || call_as(2, "root") == (0, "root".into()));
    assert_eq!((call_as(3, "root").0, call_as(2, "worker").0), (1, 1));
}

pub(crate) fn a_queue_exits_with_its_creator_unless_kept() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    for_both(|_| {
        let creator = start(home, "homing port queue kept --keep; exec homing port queue own");
        for queue in ["kept", "own"].map(own) {
            await_port(other, &queue);
            output(other, &format!("homing port send {queue} letter"));
        }
        output(home, &format!("kill {}", creator.pid()));
        finish(creator);
        assert_ne!(finish(start(other, "homing port recv n1/$USER/own")).0, 0);
        assert_eq!(output(other, "homing port recv n1/$USER/kept"), "letter");
    });
}

pub(crate) fn a_user_cannot_serve_under_another_users_name() {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    home.run(&["mkfifo", "-m", "666", "/run/homing/port/n1/roots"]).unwrap();
    output(home, "mkfifo -m 666 $P/n1/worker/in; homing port serve mine --keep -- echo mine");
    await_port(other, "n1/worker/mine");
    let bind =
        |name| format!("python3 -c \"import socket; socket.socket(socket.AF_UNIX).bind('$P/{name}')\"");
    let attempts = [home, other].map(|node| {
        [
            (node, bind("n1/worker/new")),
            (node, bind("any/worker/new")),
            (node, "rm -f $P/n1/worker/mine".to_owned()),
        ]
    });
    for (node, script) in
        attempts.into_iter().flatten().chain([(other, "tee $P/n1/worker/in <<< ''".to_owned())])
    {
        let (_, text) = finish(start_as(User::Colleague, node, &script));
        assert!(text.contains("Permission denied"), "{script}: {text}");
    }
    assert!(finish(start(other, "cat $P/n1/worker/in")).1.contains("Permission denied"));
    finish(start_as(User::Root, other, "echo x > $P/n1/roots"));
    await_event(home, "n2 is not trusted to connect as root");
    assert_eq!(output(other, "homing port call any/worker/mine"), "mine");
}
