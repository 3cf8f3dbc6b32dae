//! Tests real agents on loopback: creating a cluster, joining, discovery, and rejection of non-members.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use crate::support::{Node, assert_exit, eventually, parse_join_line};

fn start_pair() -> (Node, Node) {
    let (mut alpha, mut bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    let (addr, token) = alpha.init(&[]);
    alpha.start(&[]);
    let joined = bravo.join(&addr, &token);
    assert!(joined.status.success(), "{joined:?}\n{}", alpha.log());
    bravo.start(&[]);
    let both = ["alpha", "bravo"];
    let connected = eventually(|| alpha.sees_ok(&both) && bravo.sees_ok(&both));
    assert!(
        connected,
        "{:?} {:?}\n{}\n{}",
        alpha.node_states(),
        bravo.node_states(),
        alpha.log(),
        bravo.log()
    );
    (alpha, bravo)
}

#[test]
#[ignore = "needs root and a process of its own"]
fn two_nodes_see_each_other_also_after_a_restart() {
    let (mut alpha, mut bravo) = start_pair();
    let both = ["alpha", "bravo"];
    for round in 0..2 {
        bravo.kill();
        assert!(eventually(|| !alpha.sees_ok(&both)), "round {round}: the killed node is still listed as ok");
        bravo.start(&[]);
        assert!(eventually(|| alpha.sees_ok(&both) && bravo.sees_ok(&both)), "round {round}");
        std::mem::swap(&mut alpha, &mut bravo);
    }
    let events = alpha.homing(&["events"]);
    assert!(String::from_utf8_lossy(&events.stdout).contains("is connected"), "{events:?}");
}

#[test]
#[ignore = "needs root and a process of its own"]
fn members_discover_a_third_node_through_each_other() {
    let (alpha, bravo) = start_pair();
    let (addr, token) = parse_join_line(&alpha.homing(&["token", "create"]));
    let mut charlie = Node::new("charlie", 3);
    assert!(charlie.join(&addr, &token).status.success());
    charlie.start(&[]);
    let all = ["alpha", "bravo", "charlie"];
    let connected = eventually(|| [&alpha, &bravo, &charlie].iter().all(|node| node.sees_ok(&all)));
    assert!(connected, "{:?} {:?} {:?}", alpha.node_states(), bravo.node_states(), charlie.node_states());
}

#[test]
#[ignore = "needs root and a process of its own"]
fn a_token_is_valid_once_until_it_expires_and_only_for_its_cluster() {
    let (mut alpha, bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    let (addr, token) = alpha.init(&[]);
    assert_exit(&bravo.join(&addr, &token), 5, "cannot reach the cluster");
    alpha.start(&[]);

    assert_exit(&bravo.join(&addr, "HM1-what-is-this"), 1, "not a join token");
    let last = if token.ends_with('0') { "1" } else { "0" };
    let wrong = format!("{}{last}", &token[..token.len() - 1]);
    assert_exit(&bravo.join(&addr, &wrong), 4, "did not issue the join token");
    let (_, short) = parse_join_line(&alpha.homing(&["token", "create", "--ttl", "1s"]));
    let expired = eventually(|| {
        let listed = alpha.json(&["token", "list", "--json"]);
        listed["tokens"].as_array().unwrap().len() == 1
    });
    assert!(expired);
    assert_exit(&bravo.join(&addr, &short), 4, "expired");

    let other = Node::new("other", 4);
    let (_, foreign) = other.init(&["--cluster", "elsewhere"]);
    assert_exit(&bravo.join(&addr, &foreign), 4, "is not the expected peer");

    assert!(bravo.join(&addr, &token).status.success());
    let charlie = Node::new("charlie", 3);
    assert_exit(&charlie.join(&addr, &token), 4, "used already");
    assert_exit(&bravo.join(&addr, &token), 1, "already");
    let (_, token) = parse_join_line(&alpha.homing(&["token", "create"]));
    let same_name = Node::new("bravo", 5);
    assert_exit(&same_name.join(&addr, &token), 1, "already: choose another name");
}

#[test]
#[ignore = "needs root and a process of its own"]
fn a_token_need_not_be_an_argument() {
    let (mut alpha, bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    let (addr, token) = alpha.init(&[]);
    alpha.start(&[]);
    let join = |node: &Node, token: &[&str]| {
        let node_args = ["--name", node.name, "--listen", &node.addr];
        node.command(&[&["join", &addr], token, &node_args].concat())
    };
    let mut joining = join(&bravo, &["-"]).stdin(Stdio::piped()).spawn().unwrap();
    // While the command waits for the token, other users can read its command line.
    let cmdline = || fs::read_to_string(format!("/proc/{}/cmdline", joining.id())).unwrap();
    assert!(eventually(|| cmdline().contains(&addr)) && !cmdline().contains(&token), "{:?}", cmdline());
    joining.stdin.take().unwrap().write_all(format!("{token}\n").as_bytes()).unwrap();
    assert!(joining.wait().unwrap().success());

    let charlie = Node::new("charlie", 3);
    let file = charlie.dir("token");
    let name = file.to_str().unwrap();
    assert_exit(&join(&charlie, &["--token-file", name]).output().unwrap(), 1, "cannot read");
    fs::write(&file, "\n").unwrap();
    assert_exit(&join(&charlie, &["--token-file", name]).output().unwrap(), 2, "contains no token");
    // The file may contain the whole `homing join` line as it was printed.
    fs::write(&file, alpha.homing(&["token", "create"]).stdout).unwrap();
    let joined = join(&charlie, &["--token-file", name]).output().unwrap();
    assert!(joined.status.success(), "{joined:?}");
}

#[test]
#[ignore = "needs root and a process of its own"]
fn a_node_of_another_cluster_is_rejected() {
    let (alpha, bravo) = start_pair();
    let mut stranger = Node::new("stranger", 3);
    stranger.init(&["--cluster", "elsewhere"]);
    let members = fs::read(bravo.dir("state").join("members.json")).unwrap();
    fs::write(stranger.dir("state").join("members.json"), members).unwrap();
    stranger.start(&[]);
    let reported = eventually(|| {
        let events = stranger.homing(&["events"]);
        String::from_utf8_lossy(&events.stdout).contains("a certificate of another cluster")
    });
    assert!(reported, "{}", stranger.log());
    assert!(alpha.sees_ok(&["alpha", "bravo"]), "{:?}", alpha.node_states());
}

#[test]
#[ignore = "needs root and a process of its own"]
fn an_agent_survives_a_full_log_device() {
    let mut alpha = Node::new("alpha", 1);
    alpha.init(&[]);
    alpha.start_logging_to(Path::new("/dev/full"), &[]);
    assert!(alpha.sees_ok(&["alpha"]));
}

#[test]
#[ignore = "needs root and a process of its own"]
fn garbage_on_the_udp_port_and_the_socket_is_harmless() {
    let (alpha, bravo) = start_pair();
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut noise: u32 = 1;
    for length in (1..1400).step_by(7) {
        let bytes: Vec<u8> = (0..length)
            .map(|_| {
                noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                noise.to_be_bytes()[0]
            })
            .collect();
        socket.send_to(&bytes, &alpha.addr).unwrap();
    }
    let client = std::os::unix::net::UnixStream::connect(alpha.dir("run").join("agent.sock")).unwrap();
    std::io::Write::write_all(&mut &client, &[0xff; 64]).unwrap();
    assert!(alpha.sees_ok(&["alpha", "bravo"]) && bravo.sees_ok(&["alpha", "bravo"]));
}
