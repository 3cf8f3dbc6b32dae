//! Tests of the lab backends: nodes are isolated, can reach each other, and leave nothing behind.

use std::env;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;
use std::panic;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use cluster_tests::harness::Tests;
use cluster_tests::lab::{
    Backend, CLOCK_STEP_S, HostResources, Lab, LabNode, NAME_PORT, Program, User, kill, usage,
};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    tests
        .on_each_backend("nodes_are_isolated", nodes_are_isolated)
        .on_each_backend("nodes_reach_each_other", nodes_reach_each_other)
        .on_each_backend(
            "programs_run_with_the_requested_user_and_environment",
            programs_run_with_the_requested_user_and_environment,
        )
        .on_each_backend("a_dropped_lab_leaves_nothing_behind", a_dropped_lab_leaves_nothing_behind)
        .on_each_backend("nodes_form_a_cluster", nodes_form_a_cluster)
        .on_namespaces("each_node_has_its_own_clock_offset", each_node_has_its_own_clock_offset)
        .on_namespaces("a_panicking_test_leaves_nothing_behind", a_panicking_test_leaves_nothing_behind)
        .on_namespaces("a_killed_test_leaves_no_processes", a_killed_test_leaves_no_processes)
}

fn nodes_are_isolated(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.node(1).write_file("/tmp/only-here", b"data of n1").unwrap();
    assert_eq!(output(lab.node(1), "cat /tmp/only-here"), "data of n1");
    assert!(!Path::new("/tmp/only-here").exists(), "a node's files should not be visible on the host");
    assert_eq!(output(lab.node(2), "cat /tmp/only-here || echo none"), "none");
    for (node, other) in [(lab.node(1), "n2"), (lab.node(2), "n1")] {
        let name = node.name();
        assert_eq!(output(node, "uname -n"), name);
        assert_eq!(output(node, "cat /etc/hostname"), name);
        assert_eq!(output(node, "grep -c '^marker-' /etc/passwd"), "1");
        assert!(output(node, "grep '^marker-' /etc/passwd").starts_with(&format!("marker-{name}:")));
        let query_name = format!(
            "perl -MIO::Socket::INET -e 'print IO::Socket::INET->new(\"127.0.0.1:{NAME_PORT}\")->getline'"
        );
        assert_eq!(output(node, &query_name), name, "127.0.0.1 should reach the node itself");
        let process_count = output(node, "ls /proc | grep -c '^[0-9]'").parse::<u32>().unwrap();
        assert!(process_count < 8, "{name} should see only its own processes, but sees {process_count}");
        assert_eq!(output(node, &format!("getent passwd marker-{other} || echo unknown")), "unknown");
    }
}

fn nodes_reach_each_other(backend: Backend) {
    let lab = Lab::new(backend, 3).unwrap();
    let server = "use IO::Socket::INET; my $s = IO::Socket::INET->new(Proto => 'udp', LocalPort => 4000) or die; \
                  $| = 1; print \"up\\n\"; $s->recv(my $b, 100); $s->send(\"echo $b\");";
    let client = "use IO::Socket::INET; my $s = IO::Socket::INET->new(Proto => 'udp', PeerAddr => $ARGV[0]) or die; \
                  $s->send('hello'); $s->recv(my $b, 100); print $b;";
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        let running = lab.node(to).exec(&Program::new("perl").args(&["-e", server])).unwrap();
        running.wait_for_output(TIMEOUT, |output| output == b"up\n").unwrap();
        let peer = format!("{}:4000", lab.node(to).address());
        let program = Program::new("perl").args(&["-e", client, &peer]);
        let finished = lab.node(from).exec(&program).unwrap().finish(TIMEOUT).unwrap();
        assert_eq!(finished.text(), "echo hello", "n{from} to n{to}");
        assert_eq!(running.finish(TIMEOUT).unwrap().code, 0);
    }
    // The host can reach a node's address, but not services bound to the node's 127.0.0.1.
    let refused =
        TcpStream::connect_timeout(&(lab.node(1).address(), NAME_PORT).into(), TIMEOUT).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
}

fn programs_run_with_the_requested_user_and_environment(backend: Backend) {
    let lab = Lab::new(backend, 1).unwrap();
    let node = lab.node(1);
    let shell = |script: &str| Program::new("sh").args(&["-c", script]);
    for (user, id) in [(User::Root, "0"), (User::Worker, "1000")] {
        let program =
            shell("echo $(id -u) $(id -g) $HOME $GIVEN; echo note >&2; exit 7").user(user).env("GIVEN", "x");
        let finished = node.exec(&program).unwrap().finish(TIMEOUT).unwrap();
        assert_eq!(finished.text(), format!("{id} {id} {} x", user.home()));
        assert_eq!((finished.code, finished.stderr.as_slice()), (7, &b"note\n"[..]));
    }
    let killed = node.exec(&shell("kill -TERM $$")).unwrap().finish(TIMEOUT).unwrap();
    assert_eq!(killed.code, 128 + 15);

    let mut cat = node.exec(&Program::new("cat")).unwrap();
    assert_eq!(
        output(node, &format!("cat /proc/{}/comm", cat.pid())),
        "cat",
        "`pid` should be the PID in the node's namespace"
    );
    let mut comm = String::new();
    let path = format!("/proc/{}/comm", cat.outer_pid());
    std::fs::File::open(path).unwrap().read_to_string(&mut comm).unwrap();
    assert_eq!(comm, "cat\n", "`outer_pid` should be the PID on the host");
    assert!(usage(cat.outer_pid()).unwrap().resident_kib > 0);
    assert_eq!(node.bodies().unwrap(), [0; 0], "the node should have no bodies");
    cat.feed(vec![b'x'; 1 << 20], Duration::ZERO);
    assert_eq!(cat.finish(TIMEOUT).unwrap().output.len(), 1 << 20);
}

fn nodes_form_a_cluster(backend: Backend) {
    let lab = Lab::new(backend, 3).unwrap();
    lab.start_cluster().unwrap();
    let listed = lab.node(3).homing(&["nodes"]).unwrap().text();
    for node in lab.nodes() {
        assert!(listed.contains(node.name()), "{listed}");
    }
    let agent = lab.node(2).agent_pid().unwrap();
    kill(agent);
    let deadline = Instant::now() + TIMEOUT;
    while lab.node(2).agent_pid().is_some() {
        assert!(Instant::now() < deadline, "agent {agent} is still running");
        std::thread::yield_now();
    }
    lab.node(2).start_agent().unwrap();
}

fn a_dropped_lab_leaves_nothing_behind(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    let traces = lab.host_resources().unwrap();
    // The orphan has its own session and no pipe to the test, so only destroying its PID namespace kills it.
    let orphan = Program::new("sh").args(&["-c", "setsid sleep 1000 </dev/null >/dev/null 2>&1 & echo left"]);
    assert_eq!(lab.node(1).exec(&orphan).unwrap().finish(TIMEOUT).unwrap().text(), "left");
    let found = traces.existing();
    let container_kind = (backend == Backend::Containers).then_some("container");
    for kind in ["process", "interface", "directory"].into_iter().chain(container_kind) {
        assert!(found.iter().any(|trace| trace.starts_with(kind)), "no {kind} in {found:?}");
    }
    drop(lab);
    assert_eq!(traces.remaining_after(TIMEOUT), [""; 0]);
}

fn a_panicking_test_leaves_nothing_behind() {
    let (sender, traces) = std::sync::mpsc::channel();
    let result = panic::catch_unwind(move || {
        let lab = Lab::new(Backend::Namespaces, 1).unwrap();
        sender.send(lab.host_resources().unwrap()).unwrap();
        panic!("deliberate panic to simulate a failing test");
    });
    assert!(result.is_err());
    assert_eq!(traces.recv().unwrap().remaining_after(TIMEOUT), [""; 0]);
}

/// A killed test process leaves only an empty directory.
fn a_killed_test_leaves_no_processes() {
    let mut holder = Command::new(env::current_exe().unwrap());
    let mut holder =
        holder.env(HOLD_LAB_VARIABLE, "1").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(holder.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let traces: HostResources = serde_json::from_str(&line).unwrap();
    assert!(traces.existing().iter().any(|trace| trace.starts_with("process")));
    holder.kill().unwrap();
    holder.wait().unwrap();
    let is_directory = |trace: &String| trace.starts_with("directory");
    let deadline = Instant::now() + TIMEOUT;
    while !traces.existing().iter().all(is_directory) {
        assert!(Instant::now() < deadline, "leftovers: {:?}", traces.existing());
        std::thread::yield_now();
    }
    std::fs::remove_dir_all(traces.directory()).unwrap();
}

/// Child process of [`a_killed_test_leaves_no_processes`]: creates a lab and waits to be killed.
pub(crate) fn hold_a_lab() -> ExitCode {
    let lab = Lab::new(Backend::Namespaces, 2).unwrap();
    println!("{}", serde_json::to_string(&lab.host_resources().unwrap()).unwrap());
    // Exit if the test ends without killing this process.
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
    ExitCode::FAILURE
}

fn each_node_has_its_own_clock_offset() {
    let lab = Lab::new(Backend::Namespaces, 2).unwrap();
    let up_s = |text: &str| text.split('.').next().unwrap().parse::<i64>().unwrap();
    let host_uptime_s = up_s(&std::fs::read_to_string("/proc/uptime").unwrap());
    for (number, node) in (1..).zip(lab.nodes()) {
        let ahead = up_s(&output(node, "cat /proc/uptime")) - host_uptime_s;
        assert!((CLOCK_STEP_S * number..CLOCK_STEP_S * number + 60).contains(&ahead), "n{number}: {ahead} s");
    }
}

fn output(node: &LabNode, script: &str) -> String {
    let program = Program::new("sh").args(&["-c", script]);
    node.exec(&program).unwrap().finish(TIMEOUT).unwrap().text()
}

pub(crate) const HOLD_LAB_VARIABLE: &str = "HOMING_TEST_HOLD_A_LAB";
const TIMEOUT: Duration = Duration::from_secs(20);
