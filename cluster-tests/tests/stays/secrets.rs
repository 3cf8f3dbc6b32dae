//! A program's secrets never leak into logs, state files or other users' output, wherever it migrates and whatever
//! fails.

use std::fmt::Write as _;

use cluster_tests::lab::{Backend, Lab, LabNode, Program, User, homing, kill, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, restart_agents, wait_for};

pub(crate) fn a_programs_secrets_appear_in_no_log_or_output(backend: Backend) {
    turn_off_recovery();
    let lab = cluster(backend, 3);
    // Enable the most verbose logging in agents and wardens.
    restart_agents(&lab, 1..=3, &[], &[("HOMING_LOG", "debug")]);
    let home = lab.node(1);
    home.write_file("/tmp/keeper", SECRET_HOLDER_SCRIPT.as_bytes()).unwrap();
    let run = ["run", "--", "python3", "-u", "/tmp/keeper", "planted-argument"];
    let program = Program::new(homing().unwrap()).args(&run).env("PASSWORD", "planted-variable");
    let secret_holder = home.exec(&program).unwrap();
    secret_holder.wait_for_output(WAIT_TIMEOUT, |output| output.starts_with(b"at work")).unwrap();
    let pid = secret_holder.pid().to_string();
    let mut all_output = String::new();
    for to in ["n2", "n3", "home", "n4", "n2"] {
        match to {
            "n4" => all_output += &homing_output(home, User::Root, &["move", &pid, to]),
            _ => migrate(&lab, secret_holder.pid(), to),
        }
        all_output += &outsider_output(&lab, &pid);
    }
    home.kill_agent();
    home.start_agent_with(&[], &[("HOMING_LOG", "debug")]).unwrap();
    lab.wait_for_members().unwrap();
    all_output += &outsider_output(&lab, &pid);
    // The owner and root can see the arguments, even while the program is away. No user can see its memory or
    // environment.
    for user in [User::Root, User::Worker] {
        wait_for("the arguments to be listed", || {
            homing_output(home, user, &["ps", "--json"]).contains("planted-argument")
        });
        let listed = homing_output(home, user, &["ps", "--json"]);
        assert!(!listed.contains("planted-variable") && !listed.contains("planted-memory"), "{listed}");
    }
    kill(lab.node(2).guest_wardens()[0]);
    assert_ne!(secret_holder.finish(WAIT_TIMEOUT).unwrap().code, 0);
    wait_for("the loss in the event log", || {
        homing_output(home, User::Root, &["events"]).contains("with status 75")
    });
    all_output += &outsider_output(&lab, &pid);
    assert!(all_output.len() > 1000 && !all_output.contains("planted-"), "{all_output}");
    for node in lab.nodes() {
        let grep_args = ["-rla", "planted-", "/run/homing", "/var/lib/homing", "/var/log", "/tmp"];
        let found = node
            .exec(&Program::new("grep").args(&grep_args).user(User::Root))
            .unwrap()
            .finish(WAIT_TIMEOUT)
            .unwrap();
        // Only the file that the program itself wrote at home may contain the secret.
        let expected_files = if node.name() == "n1" { "/tmp/kept" } else { "" };
        assert_eq!(found.text(), expected_files, "files with secrets at {}", node.name());
        println!("{}: no secret in {} bytes of logs", node.name(), node.logs().len());
    }
}

/// Returns the command output available to users other than the owner and home's root.
fn outsider_output(lab: &Lab, pid: &str) -> String {
    let mut all_output = String::new();
    for node in lab.nodes() {
        for verb in [
            &["ps", "--all", "--json"][..],
            &["nodes", "--json"],
            &["events", "--json"],
            &["why", pid, "--json"],
        ] {
            // Root of another node gets arguments from `ps` on request, but nothing from its agent's own state.
            let user = if node.name() == "n1" || verb[0] == "ps" { "1234" } else { "0" };
            let (user, group) = (format!("--reuid={user}"), format!("--regid={user}"));
            let homing = homing().unwrap();
            let as_user = Program::new("setpriv").args(&[
                user.as_str(),
                &group,
                "--clear-groups",
                &homing.to_string_lossy(),
            ]);
            let finished =
                node.exec(&as_user.args(verb).user(User::Root)).unwrap().finish(WAIT_TIMEOUT).unwrap();
            write!(all_output, "{}{}", finished.text(), String::from_utf8_lossy(&finished.stderr)).unwrap();
        }
    }
    all_output
}

fn homing_output(node: &LabNode, user: User, args: &[&str]) -> String {
    let finished = node
        .exec(&Program::new(homing().unwrap()).args(args).user(user))
        .unwrap()
        .finish(WAIT_TIMEOUT)
        .unwrap();
    finished.text() + &String::from_utf8_lossy(&finished.stderr)
}

/// A script whose secret also passes through system calls, on a file and a pipe.
const SECRET_HOLDER_SCRIPT: &str = r#"
import os, time
secret = b'yromem-detnalp'[::-1]
kept = os.open('/tmp/kept', os.O_CREAT | os.O_RDWR, 0o600)
out, into = os.pipe()
print('at work')
while True:
    os.pwrite(kept, secret, 0)
    os.write(into, secret)
    assert os.read(out, 100) == os.pread(kept, 100, 0) == secret
    time.sleep(0.001)
"#;
