//! A node that refuses a program reports the reason, and the program continues where it is.

use cluster_tests::lab::{Backend, Lab, User, kill};
use cluster_tests::support::{cluster, is_full, location_and_state, migrate, wait_for};

use crate::control::work::Worker;

/// Agent flags that make a target refuse, with the expected exit code and message fragments.
struct Refusal<'a> {
    flags: &'a [&'a str],
    code: i32,
    fragments: &'a [&'a str],
}

pub(crate) fn a_refusing_target_reports_the_reason(backend: Backend) {
    let lab = cluster(backend, 3);
    let worker = Worker::start(lab.node(1), "refusals", User::Worker);
    let refusals = [
        Refusal {
            flags: &["--without-cpu", "sse4_2,sse2"],
            code: 6,
            fragments: &["the node's CPU lacks sse2, sse4_2"],
        },
        Refusal {
            flags: &["--guest-memory", "1M"],
            code: 6,
            fragments: &["the node has 65 MiB free", "the program needs"],
        },
        Refusal { flags: &["--speak-version", "9"], code: 8, fragments: &["version", "9, 8"] },
    ];
    // Test the refusals first with the program at home, then with it at a guest.
    for from in ["n1", "n3"] {
        if from != "n1" {
            migrate(&lab, worker.pid(), from);
        }
        if from == "n1" {
            kill_agent(&lab);
            assert_refused(&lab, &worker, from, "n2", 6, &["n2", "answer"]);
        }
        assert_refused(&lab, &worker, from, "n4", 3, &["no node is named n4: the nodes are n1, n2, n3"]);
        // A program that is away has its memory requirement measured differently: at the guest.
        let is_wanted =
            |refusal: &&Refusal<'_>| from == "n1" || is_full() || refusal.flags.contains(&"--guest-memory");
        for Refusal { flags, code, fragments } in refusals.iter().filter(is_wanted) {
            restart(&lab, flags);
            // The other agents only detect that their old connection is dead when a request gets no reply.
            wait_for("n1 to reach the restarted agent", || {
                let explanation =
                    lab.node(1).homing(&["why", &worker.pid().to_string(), "n2"]).unwrap().text();
                fragments.iter().all(|fragments| explanation.contains(fragments))
            });
            assert_refused(&lab, &worker, from, "n2", *code, fragments);
        }
    }
    restart(&lab, &[]);
    lab.wait_for_members().unwrap();
    migrate(&lab, worker.pid(), "n2");
    worker.wait_for_progress();
    println!("{} output lines match the native run", worker.finish());
}

/// Asserts that the migration is refused with the given code and message, and that the program is unaffected.
fn assert_refused(lab: &Lab, worker: &Worker<'_>, from: &str, to: &str, code: i32, fragments: &[&str]) {
    for extra_args in [&[][..], &["--dry-run"]] {
        let moved =
            lab.node(1).homing(&[&["move", &worker.pid().to_string(), to], extra_args].concat()).unwrap();
        let stderr = String::from_utf8_lossy(&moved.stderr);
        assert_eq!(moved.code, code, "{stderr}");
        assert!(
            fragments.iter().all(|fragments| stderr.contains(fragments)),
            "expected {fragments:?} in: {stderr}"
        );
        println!("exit code {code}: {}", stderr.trim());
    }
    assert_eq!(location_and_state(lab, worker.pid()).map(|(at, _)| at).as_deref(), Some(from));
    worker.wait_for_progress();
    if from == "n1" {
        let status = lab.node(1).read_file(&format!("/proc/{}/status", worker.pid())).unwrap();
        assert!(String::from_utf8_lossy(&status).contains("TracerPid:\t0\n"));
    }
}

fn restart(lab: &Lab, flags: &[&str]) {
    kill_agent(lab);
    lab.node(2).start_agent_with(flags, &[]).unwrap();
}

fn kill_agent(lab: &Lab) {
    if let Some(agent) = lab.node(2).agent_pid() {
        kill(agent);
        wait_for("the agent to exit", || lab.node(2).agent_pid().is_none());
    }
}
