//! Tests of the nodes that `homing dev` creates. They share this machine's files, are otherwise isolated, and reach
//! this machine over their network.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use cluster_tests::harness::Tests;
use cluster_tests::lab;
use dev_cluster::node::{DevNode, NodeError};
use dev_cluster::spec::{CommandSpec, Isolation, NodeSpec};
use dev_cluster::switch::VirtualSwitch;
use dev_cluster::uplink::HostUplink;
use tempfile::TempDir;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    tests
        .on_namespaces("a_node_runs_its_command", a_node_runs_its_command)
        .on_namespaces(
            "a_node_that_fails_to_start_reports_the_reason",
            a_node_that_fails_to_start_reports_the_reason,
        )
        .on_namespaces("networks_do_not_meet", networks_do_not_meet)
}

fn a_node_runs_its_command() {
    let (switch, directory) = (VirtualSwitch::new().unwrap(), TempDir::new().unwrap());
    let uplink = HostUplink::new(&switch).unwrap();
    let host_ip = uplink.address(1).ip;
    let listener = TcpListener::bind((host_ip, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let script = format!(
        "echo $(uname -n) $GIVEN; ls /proc | grep -c '^[0-9]'; \
         perl -MIO::Socket::INET -e 'print {{IO::Socket::INET->new(\"{host_ip}:{port}\")}} \"hello\"'; exit 9"
    );
    let log = directory.path().join("log");
    let command = CommandSpec {
        args: ["sh", "-c", &script].map(String::from).to_vec(),
        env: vec![("GIVEN".into(), "x".into())],
        log: log.clone(),
    };
    let spec = NodeSpec { command: Some(command), ..default_spec(&uplink) };
    let node = DevNode::start(&lab::homing().unwrap(), &spec, &switch).unwrap();
    let (mut caller, from) = listener.accept().unwrap();
    let mut received = String::new();
    caller.read_to_string(&mut received).unwrap();
    assert_eq!((received.as_str(), from.ip()), ("hello", spec.address.ip.into()));
    assert_eq!(node.wait_for_command(TIMEOUT), Some(9));
    let log = fs::read_to_string(log).unwrap();
    let [greeting, processes] = log.lines().collect::<Vec<_>>()[..] else { panic!("{log}") };
    assert_eq!(greeting, "n2 x");
    assert!(processes.parse::<u32>().unwrap() < 8, "{processes} processes are visible");
    assert_ne!(fs::read_to_string("/proc/sys/kernel/hostname").unwrap().trim(), "n2");

    let init_pid = node.init_pid();
    drop(node);
    assert!(!Path::new(&format!("/proc/{init_pid}")).exists());
}

fn a_node_that_fails_to_start_reports_the_reason() {
    let switch = VirtualSwitch::new().unwrap();
    let uplink = HostUplink::new(&switch).unwrap();
    let homing = lab::homing().unwrap();
    let args = vec!["/no/such/program".to_owned()];
    let command = CommandSpec { args, env: Vec::new(), log: "/dev/null".into() };
    let spec = NodeSpec { command: Some(command), ..default_spec(&uplink) };
    let Err(NodeError::Failed { reason }) = DevNode::start(&homing, &spec, &switch) else {
        panic!("the node should fail to start")
    };
    assert!(reason.starts_with("cannot start /no/such/program: No such file"), "{reason}");

    let error = DevNode::start(Path::new("/bin/true"), &default_spec(&uplink), &switch).unwrap_err();
    assert!(matches!(error, NodeError::Exited), "{error}");
}

/// Two networks that exist at the same time get different interfaces and addresses.
fn networks_do_not_meet() {
    let (first, second) = (VirtualSwitch::new().unwrap(), VirtualSwitch::new().unwrap());
    let (first_uplink, second_uplink) = (HostUplink::new(&first).unwrap(), HostUplink::new(&second).unwrap());
    assert_ne!(first_uplink.interface(), second_uplink.interface());
    assert_ne!(first_uplink.address(1), second_uplink.address(1));
    let taken = [first_uplink.address(1).ip, second_uplink.address(1).ip];
    drop((first_uplink, first));
    let new_uplink = HostUplink::new(&second).unwrap();
    assert_eq!(new_uplink.address(1).ip, taken[0], "a released address should be reusable");
}

fn default_spec(uplink: &HostUplink) -> NodeSpec {
    NodeSpec {
        name: "n2".into(),
        isolation: Isolation::Namespaces { clock_ahead_s: 0 },
        address: uplink.address(2),
        root: None,
        binds: Vec::new(),
        files: Vec::new(),
        name_port: None,
        command: None,
    }
}

const TIMEOUT: Duration = Duration::from_secs(20);
