//! Tests the subcommands of the real binary and their exit codes.

use std::io::{BufRead, BufReader};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};

use crate::support::{ChildGuard, Node, assert_exit, eventually};

fn start_single_node() -> Node {
    let mut alpha = Node::new("alpha", 1);
    alpha.init(&[]);
    alpha.start(&[]);
    alpha
}

#[test]
#[ignore = "needs root and a process of its own"]
fn every_subcommand_reports_a_missing_agent() {
    let node = Node::new("alpha", 1);
    for args in [&["ps"][..], &["nodes", "--json"], &["move", "1", "home"], &["why", "1"], &["events"]] {
        assert_exit(&node.homing(args), 5, "no agent at");
    }
    assert_exit(&node.homing(&["top"]), 5, "no agent at");
    assert_exit(&node.homing(&["run", "--", "true"]), 125, "no agent at");
    assert_exit(&node.homing(&["agent"]), 1, "in no cluster");
}

#[test]
#[ignore = "needs root and a process of its own"]
fn usage_errors_exit_with_2_except_for_run() {
    let node = Node::new("alpha", 1);
    assert_exit(&node.homing(&["levitate"]), 2, "unrecognized subcommand");
    assert_exit(&node.homing(&["move", "x", "y"]), 2, "not a PID");
    assert_exit(&node.homing(&["run"]), 125, "required");
    assert_exit(&node.homing(&["--socket", "/x", "run"]), 125, "required");
    assert_exit(&node.homing(&["--socket", "run", "levitate"]), 2, "unrecognized subcommand");
    let value = "a\u{202e}\u{9b}\x1b[2J\nb";
    for verb in [&["submit", "--array"][..], &["port", "serve"], &["port", "rm"], &[]] {
        let output = node.homing(&[verb, &[value]].concat());
        assert_exit(&output, 2, "'a???[2J?b'");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(!text.contains(['\u{202e}', '\u{9b}', '\x1b']) && !text.contains("\nb"), "{text:?}");
    }
    assert_eq!(node.homing(&["--help"]).status.code(), Some(0));
}

#[test]
#[ignore = "needs root and a process of its own"]
fn run_execs_the_program() {
    let node = start_single_node();
    let output =
        node.homing(&["run", "--", "sh", "-c", "echo $$ $PPID $0 \"$@\"; exit 7", "a", "--json", "-q"]);
    assert_eq!(output.status.code(), Some(7), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains(&format!(" {} a --json -q", std::process::id())), "{text}");
    assert_eq!(node.homing(&["run", "--", "sh", "-c", "kill -9 $$"]).status.signal(), Some(9));
    assert_exit(&node.homing(&["run", "--", "no-such-program"]), 127, "no such program");
    assert_exit(&node.homing(&["run", "--", "/etc/passwd"]), 126, "cannot run /etc/passwd");
}

#[test]
#[ignore = "needs root and a process of its own"]
fn a_process_is_listed_until_it_exits() {
    let mut node = start_single_node();
    let mut command = node.command(&["run", "--", "sh", "-c", "echo there; exec sleep 100"]);
    let mut child = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    let pid = child.pid();
    let mut line = String::new();
    BufReader::new(child.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let row = |node: &Node| {
        let view = node.json(&["ps", "--json"]);
        assert_eq!(view["v"], 1);
        view["processes"].as_array().unwrap().iter().find(|row| row["pid"] == pid).cloned()
    };
    assert!(eventually(|| row(&node).is_some_and(|row| row["command"] == "sleep 100")));
    let found = row(&node).unwrap();
    assert_eq!(
        (&found["home"], &found["at"], &found["state"]),
        (&"alpha".into(), &"alpha".into(), &"home".into())
    );
    node.kill();
    node.start(&[]);
    assert!(eventually(|| row(&node).is_some()), "the restarted agent does not list the process");
    let table = String::from_utf8(node.homing(&["ps"]).stdout).unwrap();
    assert!(table.contains("sleep 100") && table.contains("PID  COMMAND"), "{table}");
    drop(child);
    let gone =
        || node.json(&["ps", "--json"])["processes"].as_array().unwrap().iter().all(|row| row["pid"] != pid);
    assert!(eventually(gone));
}

#[test]
#[ignore = "needs root and a process of its own"]
fn move_and_why_explain_their_errors() {
    let node = start_single_node();
    let sleeper = ChildGuard(Command::new("sleep").arg("100").uid(64_123).gid(64_123).spawn().unwrap());
    let pid = sleeper.pid().to_string();
    let outcomes = [
        (node.homing(&["move", "4194304", "alpha"]), 3, "alpha has no process 4194304"),
        (node.homing(&["why", "4194304"]), 3, "alpha has no process 4194304"),
        (node.homing(&["move", &pid, "bravo"]), 3, "no node is named bravo: the nodes are alpha"),
        (node.homing(&["why", &pid, "bravo"]), 3, "no node is named bravo"),
        (node.homing(&["move", "2", "home"]), 6, "kernel thread"),
        (node.homing(&["move", &pid, "home"]), 0, "is at alpha already"),
        (node.homing(&["token", "revoke", "00"]), 3, "no such token"),
        (node.homing(&["events", "-f", "--timeout", "300ms"]), 0, ""),
    ];
    for (output, code, words) in &outcomes {
        assert_exit(output, *code, words);
    }
}

#[test]
#[ignore = "needs root and a process of its own"]
fn processes_of_other_users_are_off_limits() {
    let node = start_single_node();
    let mut permissions = std::fs::metadata(node.dir("")).unwrap().permissions();
    std::os::unix::fs::PermissionsExt::set_mode(&mut permissions, 0o755);
    std::fs::set_permissions(node.dir(""), permissions).unwrap();
    // Copy the binary to where another user can execute it.
    let program = node.dir("homing");
    std::fs::copy(env!("CARGO_BIN_EXE_homing"), &program).unwrap();
    let own_pid = std::process::id().to_string();
    let as_other = |args: &[&str]| {
        let mut command = Command::new(&program);
        command.args(args).env("HOMING_SOCKET", node.dir("run").join("agent.sock"));
        command.uid(64_123).gid(64_123).current_dir("/").output().unwrap()
    };
    assert_exit(&as_other(&["move", &own_pid, "home"]), 4, "it belongs to root");
    assert_exit(&as_other(&["why", &own_pid]), 4, "it belongs to root");
    assert_exit(&as_other(&["token", "create"]), 4, "only root may");
    let output = as_other(&["run", "--", "id", "-u"]);
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "64123", "{output:?}");
    let all = String::from_utf8(as_other(&["ps", "--all", "--json"]).stdout).unwrap();
    assert!(!all.contains(&format!("\"pid\":{own_pid},")), "{all}");
}

#[test]
#[ignore = "needs root and a process of its own"]
fn a_root_process_does_not_migrate_by_default() {
    let (mut alpha, mut bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    let (addr, token) = alpha.init(&[]);
    alpha.start(&[]);
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    let pid = std::process::id().to_string();
    assert!(eventually(|| alpha.sees_ok(&["alpha", "bravo"])));
    assert_exit(&alpha.homing(&["move", &pid, "bravo"]), 4, "it runs as uid 0");
}

#[test]
#[ignore = "needs root and a process of its own"]
fn doctor_reports_its_checks() {
    let node = Node::new("alpha", 1);
    let report = node.homing(&["doctor", "--json"]);
    let report: serde_json::Value = serde_json::from_slice(&report.stdout).unwrap();
    assert_eq!(report["v"], 1);
    assert!(report["checks"].as_array().unwrap().len() >= 15);
}
