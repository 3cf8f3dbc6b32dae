//! Jobs whose agent, parent process, body, home or Raft servers die.

use std::fs;
use std::sync::Arc;

use cluster_tests::lab::{Backend, User, homing, kill, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, location_and_state, repetitions, wait_for};

use crate::jobs::session::{UserSession, start_at};

pub(crate) fn jobs_survive_the_death_of_their_agent(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let bystander = session.start_bystander();
    for round in 0..repetitions(2, 20) {
        // The script logs each start, so that a duplicate start would be detected.
        let script = format!(
            "echo start >>/tmp/starts{round}; seq 1 1000; until [ -e /tmp/go{round} ]; do sleep 0.01; done; seq 1 1000; exit 7"
        );
        session.node().write_file("/tmp/script", script.as_bytes()).unwrap();
        session.node().write_file(&format!("/tmp/starts{round}"), b"").unwrap();
        let job = session.submit("--name it -- sh /tmp/script");
        let queued = session.submit("--name next --after it -- echo next");
        let watchers = (round % 2 == 0).then(|| {
            session.wait_for_state("it", "running");
            let waiter = session.start_homing(&format!("wait {job}"));
            let follower = session.start_homing(&format!("logs -f {job}"));
            follower.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"\n1000\n")).unwrap();
            wait_for("`homing wait` to connect to the agent", || has_socket(waiter.outer_pid()));
            (waiter, follower)
        });
        session.node().kill_agent();
        if round % 2 == 0 {
            // Let the job exit while no agent is running.
            session.node().write_file(&format!("/tmp/go{round}"), b"").unwrap();
            wait_for("the program to exit", || session.count_processes("/tmp/script") == 0);
        }
        session.node().start_agent().unwrap();
        session.node().write_file(&format!("/tmp/go{round}"), b"").unwrap();
        let native = session.run_as(User::Worker, "sh -c \"seq 1 1000; seq 1 1000\"");
        if let Some((waiter, follower)) = watchers {
            assert_eq!(waiter.finish(WAIT_TIMEOUT).unwrap().code, 7, "{}", session.logs());
            assert_eq!(follower.finish(WAIT_TIMEOUT).unwrap().output, native.output);
        }
        assert_eq!(session.wait(&job), 7);
        let row = session.job_json(&job);
        assert_eq!((&row["state"], &row["code"]), (&"failed".into(), &7.into()), "{row}");
        assert_eq!(session.homing(&format!("logs {job}")).output, native.output);
        assert_eq!(
            session.read_file(&format!("/tmp/starts{round}")),
            "start\n",
            "the job should start exactly once"
        );
        assert_eq!(session.wait(&queued), 143, "a job that depends on a failed job should be cancelled");
    }
    bystander.finish(&session);
}

/// The agent is killed whenever some more tasks have run, so that it dies at arbitrary steps of their lives.
pub(crate) fn short_tasks_run_once_across_agent_deaths(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let (deaths, tasks_per_death) = (repetitions(6, 25), 25);
    let count = (deaths + 1) * tasks_per_death;
    // A task runs only when the test has allowed it, so that tasks remain for every death.
    let script = "until [ -e allowed.$((HOMING_TASK / 25)) ]; do sleep 0.01; done
        echo $HOMING_TASK >>starts
        [ $((HOMING_TASK % 10)) != 0 ] || echo output of $HOMING_TASK
        exit $((HOMING_TASK % 3))";
    session.write("task", script);
    let job = session.submit(&format!("--array 0-{} -- sh task", count - 1));
    for round in 0..=deaths {
        session.write(&format!("allowed.{round}"), "");
        wait_for("more tasks to run", || {
            session.read_file("starts").lines().count() > round * tasks_per_death
        });
        if round < deaths {
            session.node().kill_agent();
            session.node().start_agent().unwrap();
        }
    }
    assert_eq!(session.wait(&job), 1, "{}", session.logs());
    let mut starts: Vec<usize> =
        session.read_file("starts").lines().map(|line| line.parse().unwrap()).collect();
    starts.sort_unstable();
    assert_eq!(starts, (0..count).collect::<Vec<_>>(), "each task should start exactly once");
    let listed: serde_json::Value =
        serde_json::from_str(&session.homing_ok(&format!("jobs {job} --json"))).unwrap();
    for (index, row) in listed["jobs"].as_array().unwrap().iter().enumerate() {
        assert_eq!(row["code"], index % 3, "{row}");
    }
    for index in (0..count).step_by(5) {
        let expected = if index % 10 == 0 { format!("output of {index}") } else { String::new() };
        assert_eq!(session.homing_ok(&format!("logs {job}_{index}")), expected);
    }
    // A record stays if its agent died between reporting the result and removing it.
    let records = session.run_as(User::Root, "find /var/lib/homing/jobs -name launch").text();
    assert!(records.lines().count() < count / 2, "only tasks with output should keep a record: {records}");
}

pub(crate) fn killing_a_jobs_parent_process_kills_its_program(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let bystander = session.start_bystander();
    let job = session.submit("-- sleep 4242");
    session.wait_for_state(&job, "running");
    kill(parent(&session, &job));
    assert_eq!(session.wait(&job), 75, "{}", session.logs());
    assert!(
        session.job_json(&job)["note"].as_str().unwrap().contains("the job's parent process was killed"),
        "{}",
        session.job_json(&job)
    );
    assert_eq!(session.count_processes("sleep 4242"), 0, "the job's program should be killed");
    let logs = session.homing(&format!("logs {job}"));
    assert!(String::from_utf8_lossy(&logs.stderr).contains("output may be missing"));

    let job = session.submit("--restart always -- sleep 4242");
    for attempt in 0..3 {
        wait_for("the next attempt to run", || {
            let row = session.job_json(&job);
            row["state"] == "running" && row["attempt"] == attempt
        });
        assert_eq!(session.count_processes("sleep 4242"), 1, "only one attempt should run at a time");
        kill(parent(&session, &job));
    }
    session.homing_ok(&format!("cancel {job}"));
    assert_eq!(session.wait(&job), 143);
    bystander.finish(&session);
}

pub(crate) fn a_job_whose_body_is_lost_reports_the_reason(backend: Backend) {
    turn_off_recovery();
    let session = UserSession::new(backend, 2);
    let bystander = session.start_bystander();
    let job = session.submit("-- sleep 4245");
    session.wait_for_state(&job, "running");
    let pid = u32::try_from(session.job_json(&job)["pid"].as_u64().unwrap()).unwrap();
    wait_for("the process to be managed", || location_and_state(&session.lab, pid).is_some());
    session.homing_ok(&format!("move {pid} n2"));
    kill(session.lab.node(2).guest_wardens()[0]);
    assert_eq!(session.wait(&job), 75);
    let row = session.job_json(&job);
    assert_eq!(row["state"], "lost");
    assert!(row["note"].as_str().unwrap().contains("lost with n2"), "{row}");
    // A job that itself exits with 75 has failed; it is not lost.
    let job = session.submit("-- sh -c \"exit 75\"");
    assert_eq!((session.wait(&job), session.job_json(&job)["state"].as_str()), (75, Some("failed")));
    bystander.finish(&session);
}

pub(crate) fn a_home_reports_lost_jobs_and_resumes_after_power_loss(backend: Backend) {
    let mut session = UserSession::new(backend, 2);
    let bystander = session.start_bystander();
    let lost = session.submit("--home n2 -- sleep 4246");
    let restarting =
        session.submit("--home n2 --restart always -- sh -c \"[ \\$HOMING_ATTEMPT = 1 ] || sleep 4247\"");
    let next = session.submit(&format!("--home n2 --after-any {lost} -- echo next"));
    session.wait_for_state(&lost, "running");
    session.wait_for_state(&restarting, "running");
    Arc::get_mut(&mut session.lab).unwrap().power_off(2).unwrap();
    wait_for("the job's note to report that n2 is unreachable", || {
        session.job_json(&lost)["note"].as_str().unwrap().contains("n2 does not answer")
    });
    assert_eq!(
        session.job_json(&lost)["state"],
        "running",
        "the job should count as running until its home is back"
    );
    Arc::get_mut(&mut session.lab).unwrap().power_on(2).unwrap();
    session.lab.node(2).start_agent().unwrap();
    assert_eq!(session.wait(&lost), 75, "{}", session.logs());
    assert!(session.job_json(&lost)["note"].as_str().unwrap().contains("restarted"));
    for flag in ["--all", "--usage"] {
        let table = session.homing(&format!("jobs {lost} {flag}")).text();
        assert!(table.contains("lost") && !table.contains(" 0 B"), "unknown usage is shown as zero: {table}");
    }
    assert_eq!((session.wait(&restarting), session.wait(&next)), (0, 0));
    assert_eq!(session.homing(&format!("logs {next}")).text(), "next");
    bystander.finish(&session);
}

/// Submits jobs at every node while each node's agent is killed in turn, including the Raft leader's.
pub(crate) fn every_acknowledged_job_runs_once_while_agents_and_leaders_die(backend: Backend) {
    let session = UserSession::with_raft_servers(backend, 3);
    let nodes = session.lab.nodes();
    for node in nodes {
        node.write_file("/tmp/starts", b"").unwrap();
        node.write_file("/tmp/task", b"echo $HOMING_JOB >>/tmp/starts; sleep 0.3").unwrap();
    }
    let mut jobs = Vec::new();
    for round in 0..repetitions(12, 200) {
        let (submit_node, victim) = (&nodes[round % 3], &nodes[round / 3 % 3]);
        let submits: Vec<_> = (0..3)
            .map(|number| {
                start_at(
                    submit_node,
                    User::UNPRIVILEGED[number % 2],
                    &format!("{} submit -- sh /tmp/task", homing().unwrap().display()),
                )
            })
            .collect();
        if round % 2 == 0 {
            let has_ended = |pid| fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty();
            let has_connected = |pid| has_socket(pid) || has_ended(pid);
            wait_for("`homing submit` to connect to the agent", || {
                submits.iter().any(|submit| has_connected(submit.outer_pid()))
            });
        }
        victim.kill_agent();
        victim.start_agent().unwrap();
        for submit in submits {
            let submit = submit.finish(WAIT_TIMEOUT).unwrap();
            assert_eq!(submit.code, 0, "{}{}", String::from_utf8_lossy(&submit.stderr), session.logs());
            jobs.push(submit.text());
        }
    }
    for job in &jobs {
        assert_eq!(session.wait(job), 0, "{}", session.logs());
    }
    let starts = nodes.iter().map(|node| String::from_utf8(node.read_file("/tmp/starts").unwrap()).unwrap());
    let mut starts: Vec<String> = starts.collect::<String>().lines().map(str::to_owned).collect();
    starts.sort();
    jobs.sort();
    assert_eq!(starts, jobs, "each job should start exactly once");
}

pub(crate) fn without_a_quorum_submit_fails_and_running_jobs_continue(backend: Backend) {
    let session = UserSession::with_raft_servers(backend, 3);
    let bystander = session.start_bystander();
    session
        .node()
        .write_file("/tmp/trap", b"trap 'echo heard; exit 5' USR1; echo up; while :; do sleep 0.01; done")
        .unwrap();
    let job = session.submit("-- sh /tmp/trap");
    wait_for("the job to install its signal handler", || {
        session.homing(&format!("logs {job}")).text() == "up"
    });
    let others = &session.lab.nodes()[1..];
    for node in others {
        node.kill_agent();
    }
    let stderr = session.homing_fails(5, "submit -- true");
    assert!(stderr.contains("no majority") && stderr.contains("check homing jobs"), "{stderr}");
    // A running job can still be signalled and its logs read; its exit is recorded once the quorum is back.
    session.homing_ok(&format!("kill -s USR1 {job}"));
    wait_for("the output of the signal handler", || {
        session.homing(&format!("logs {job}")).text() == "up\nheard"
    });
    others.iter().for_each(|node| node.start_agent().unwrap());
    assert_eq!(session.wait(&job), 5);
    let next = session.submit("-- true");
    assert_eq!(session.wait(&next), 0);
    bystander.finish(&session);
}

pub(crate) fn has_socket(pid: u32) -> bool {
    let links = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    links
        .filter_map(|link| fs::read_link(link.path()).ok())
        .any(|target| target.to_string_lossy().starts_with("socket:"))
}

/// Returns the host PID of a job's parent process.
fn parent(session: &UserSession, job: &str) -> u32 {
    let mut found = None;
    wait_for("the job's parent process", || {
        found = parents_of(session, job).first().copied();
        found.is_some()
    });
    found.unwrap()
}

fn parents_of(session: &UserSession, job: &str) -> Vec<u32> {
    let node_namespace = fs::read_link(format!("/proc/{}/ns/pid", session.node().init_pid())).unwrap();
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let is_parent_of_job = |pid: &u32| {
        let log = fs::read_link(format!("/proc/{pid}/fd/2")).unwrap_or_default();
        let is_at_node =
            fs::read_link(format!("/proc/{pid}/ns/pid")).is_ok_and(|namespace| namespace == node_namespace);
        let record = log.iter().nth_back(1).unwrap_or_default().to_string_lossy();
        is_at_node && log.ends_with("parent.log") && record.split('_').next() == Some(job)
    };
    pids.filter(is_parent_of_job).collect()
}
