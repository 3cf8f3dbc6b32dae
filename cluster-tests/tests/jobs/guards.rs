//! Safeguards that keep one user's jobs and programs from harming other users.

use std::fs;

use cluster_tests::lab::{Backend, User, homing, kill};
use cluster_tests::support::{WAIT_TIMEOUT, wait_for};

use crate::jobs::session::{LONG_SLEEP, UserSession};

/// On a disk of 800 MiB the output quota is 100 MiB per user. It covers both finished and running tasks.
pub(crate) fn stored_output_has_a_per_user_quota(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let records = "/var/lib/homing/jobs";
    session.node().run(&["mount", "-t", "tmpfs", "-o", "size=800m,mode=700", "tmpfs", records]).unwrap();
    let colleague = session.for_user(User::Colleague);
    let oldest = colleague.submit("-- echo kept");
    assert_eq!(colleague.wait(&oldest), 0);
    let is_within_quota = || {
        let used = session.run_as(User::Root, &format!("du -sk {records}")).text();
        // Allow 64 KiB for the other user's job record.
        used.split_whitespace().next().unwrap().parse::<u64>().unwrap() <= (100 << 10) + 64
    };

    let ended = session.submit("--array 0-3%1 -- head -c 30M /dev/zero");
    assert_eq!(session.wait(&ended), 0);
    wait_for("old output to be removed", is_within_quota);
    assert!(session.homing_fails(3, &format!("logs {ended}_0")).contains("removed to make room"));
    assert_eq!(
        session.homing(&format!("logs {ended}_1")).output.len(),
        30 << 20,
        "only as much output as necessary should be removed"
    );

    // No output file of these tasks is full, so all of their output is in files that their parent processes have open.
    let script = "yes | head -c 7M; yes | head -c 7M >&2; : >written.$HOMING_TASK; flock -s gate echo end";
    session.write("writer", script);
    let gate = session.start_as(session.user, "flock gate sh -c 'echo closed; cat'");
    gate.wait_for_output(WAIT_TIMEOUT, |output| output == b"closed\n").unwrap();
    let running = session.submit("--cpus 0 --array 0-8 -- sh writer");
    wait_for("all tasks to write their output", || {
        session.run_as(session.user, "ls written.*").text().lines().count() == 9
    });
    wait_for("output of running tasks to be removed", is_within_quota);
    gate.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(session.wait(&running), 0);
    assert_eq!(colleague.homing_ok(&format!("logs {oldest}")), "kept");
    // The remaining output must be intact, and missing output must be reported.
    let mut incomplete = 0;
    for index in 0..9 {
        let logs = session.homing(&format!("logs {running}_{index}"));
        let errors = String::from_utf8_lossy(&logs.stderr);
        if logs.code == 3 {
            assert!(errors.contains("removed to make room"), "{errors}");
        } else {
            assert!(logs.output.ends_with(b"end\n") && !logs.output.contains(&0));
            assert!(logs.output.len() == (7 << 20) + 4 || errors.contains("of standard output were dropped"));
        }
        incomplete += usize::from(logs.code == 3 || errors.contains("were dropped"));
    }
    assert!((1..9).contains(&incomplete), "{incomplete} of 9 tasks have incomplete output");
}

pub(crate) fn a_job_inherits_no_descriptor_from_the_agent(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let node = session.node();
    node.kill_agent();
    node.run(&["install", "-m", "600", "/etc/hostname", "/tmp/secret"]).unwrap();
    let start = "setsid \"$0\" agent --no-balance </dev/null >/dev/null 2>&1 7</tmp/secret &";
    node.run(&["sh", "-c", start, &homing().unwrap().to_string_lossy()]).unwrap();
    wait_for("the agent to start", || session.homing("nodes").code == 0);
    session.for_both_users(|session| {
        let job = session.submit("-- sh -c 'ls /proc/$$/fd; true'");
        assert_eq!(session.wait(&job), 0);
        assert_eq!(session.homing_ok(&format!("logs {job}")), "0\n1\n2");
    });
    let open = fs::read_dir(format!("/proc/{}/fd", node.agent_pid().unwrap())).unwrap().flatten();
    let mut targets = open.filter_map(|entry| fs::read_link(entry.path()).ok());
    assert!(
        !targets.any(|target| target.ends_with("secret")),
        "the agent kept the inherited descriptor, so wardens and the relay would inherit it"
    );
}

pub(crate) fn user_text_is_escaped_in_terminal_output(backend: Backend) {
    let session = UserSession::new(backend, 2);
    let (colleague, root) = (session.for_user(User::Colleague), session.for_user(User::Root));
    let name = "a\x1b[1m\u{9b}\u{202e}\nz";
    let check = |what: &str, text: &str| {
        assert!(!text.contains(['\x1b', '\u{9b}', '\u{202e}']) && !text.contains("\nz"), "{what}: {text:?}");
    };
    let missing = session.submit(&format!("-- '/{name}'"));
    assert_eq!(session.run_as(session.user, &format!("ln -s /usr/bin/perl '{name}'")).code, 0);
    let job = session.submit(&format!("-- './{name}' -e '$| = 1; print qq(a\\e]0;title\\az\\n); sleep'"));
    wait_for("the job's output", || session.homing(&format!("logs {job}")).text() == "a\x1b]0;title\x07z");
    session.wait_for_state(&job, "running");
    let pid = session.job_json(&job)["pid"].clone();
    session.homing_ok(&format!("move {pid} n2"));
    for (reader, line) in [
        (&colleague, format!("wait {missing}")),
        (&colleague, "jobs --all".into()),
        (&colleague, "jobs --all --json".into()),
        (&colleague, "ps".into()),
        (&colleague, "ps --json".into()),
        (&colleague, "events".into()),
        (&colleague, "events --json".into()),
        (&root, format!("why {pid}")),
        (&root, format!("why {pid} --json")),
        (&root, format!("kill -s cont {job}")),
    ] {
        let finished = reader.homing(&line);
        let text = finished.text() + &String::from_utf8_lossy(&finished.stderr);
        assert!(text.contains("[1m"), "`{line}` should show the program name: {text:?}");
        check(&line, &text);
    }
    assert_eq!(
        session.job_json(&missing)["command"],
        format!("/{name}"),
        "JSON should contain the original value"
    );
    assert!(session.logs().contains("[1m"));
    check("the logs", &session.logs());
    let mut terminal = session.node().terminal(User::Root).unwrap();
    let shown = terminal.run(&format!("{} logs {job}", homing().unwrap().display())).unwrap();
    assert!(shown.contains("a?]0;title?z"), "{shown:?}");
    session.homing_ok(&format!("cancel {job}"));
    assert_eq!(session.wait(&job), 143);
}

pub(crate) fn run_and_pin_report_the_limit_of_managed_processes(backend: Backend) {
    let session = UserSession::new(backend, 1);
    // Start 1024 processes, including the parent. They exit when standard input is closed.
    let many_processes =
        session.start_homing("run -- perl -e 'for (2..1024) { fork or last } <STDIN>; 1 while wait > 0'");
    wait_for("the managed process limit to be reached", || {
        session.homing_ok("events").contains("no more processes of worker")
    });
    for (user, is_at_limit) in [(User::Worker, true), (User::Colleague, false)] {
        let session = session.for_user(user);
        let run = session.homing("run -- echo ran");
        let errors = String::from_utf8_lossy(&run.stderr);
        assert_eq!((run.code, run.text().as_str()), (0, "ran"));
        assert_eq!(errors.contains("limit of 1024 managed processes"), is_at_limit, "{errors}");
        let sleeper = session.start_as(user, &format!("sleep {}", LONG_SLEEP.as_secs()));
        let pin = session.homing(&format!("pin {}", sleeper.pid()));
        let errors = String::from_utf8_lossy(&pin.stderr);
        let expected = if is_at_limit { (6, "limit of 1024") } else { (0, "stays at n1") };
        assert!(pin.code == expected.0 && errors.contains(expected.1), "{}: {errors}", pin.code);
        kill(sleeper.outer_pid());
    }
    assert_eq!(many_processes.finish(WAIT_TIMEOUT).unwrap().code, 0);
    wait_for("the process count to drop below the limit", || session.homing("run -- true").stderr.is_empty());
}
