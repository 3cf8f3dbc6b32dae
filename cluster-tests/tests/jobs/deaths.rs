//! Jobs whose agent, parent process, body, home or Raft servers die.

use std::fs;
use std::sync::Arc;

use cluster_tests::lab::{Ground, User, homing, kill};
use cluster_tests::support::{PATIENCE, place, times, wait_for};

use crate::desk::{Desk, start_at};

pub(crate) fn agents(ground: Ground) {
    let desk = Desk::new(ground, 1);
    let bystander = desk.start_bystander();
    for round in 0..times(2, 20) {
        // The script logs each start, so that a duplicate start would be detected.
        let script = format!(
            "echo start >>/tmp/starts{round}; seq 1 1000; until [ -e /tmp/go{round} ]; do sleep 0.01; done; seq 1 1000; exit 7"
        );
        desk.node().write_file("/tmp/script", script.as_bytes()).unwrap();
        desk.node().write_file(&format!("/tmp/starts{round}"), b"").unwrap();
        let job = desk.submit("--name it -- sh /tmp/script");
        let queued = desk.submit("--name next --after it -- echo next");
        let watchers = (round % 2 == 0).then(|| {
            desk.wait_for_state("it", "running");
            let waiter = desk.start_homing(&format!("wait {job}"));
            let follower = desk.start_homing(&format!("logs -f {job}"));
            follower.wait_for_output(PATIENCE, |output| output.ends_with(b"\n1000\n")).unwrap();
            wait_for("`homing wait` to connect to the agent", || has_socket(waiter.outer_pid()));
            (waiter, follower)
        });
        kill(desk.node().agent_pid().unwrap());
        wait_for("the agent to exit", || desk.node().agent_pid().is_none());
        if round % 2 == 0 {
            // Let the job exit while no agent is running.
            desk.node().write_file(&format!("/tmp/go{round}"), b"").unwrap();
            wait_for("the program to exit", || desk.count("/tmp/script") == 0);
        }
        desk.node().start_agent().unwrap();
        desk.node().write_file(&format!("/tmp/go{round}"), b"").unwrap();
        let native = desk.run_as(User::Worker, "sh -c \"seq 1 1000; seq 1 1000\"");
        if let Some((waiter, follower)) = watchers {
            assert_eq!(waiter.finish(PATIENCE).unwrap().code, 7, "{}", desk.logs());
            assert_eq!(follower.finish(PATIENCE).unwrap().output, native.output);
        }
        assert_eq!(desk.wait(&job), 7);
        let row = desk.row(&job);
        assert_eq!((&row["state"], &row["code"]), (&"failed".into(), &7.into()), "{row}");
        assert_eq!(desk.homing(&format!("logs {job}")).output, native.output);
        assert_eq!(desk.file(&format!("/tmp/starts{round}")), "start\n", "the job should start exactly once");
        assert_eq!(desk.wait(&queued), 143, "a job that depends on a failed job should be cancelled");
    }
    bystander.finish(&desk);
}

pub(crate) fn parents(ground: Ground) {
    let desk = Desk::new(ground, 1);
    let bystander = desk.start_bystander();
    let job = desk.submit("-- sleep 4242");
    desk.wait_for_state(&job, "running");
    kill(parent(&desk, &job));
    assert_eq!(desk.wait(&job), 75, "{}", desk.logs());
    assert!(desk.row(&job)["note"].as_str().unwrap().contains("the job's parent process was killed"), "{}", desk.row(&job));
    assert_eq!(desk.count("sleep 4242"), 0, "the job's program should be killed");

    let job = desk.submit("--restart always -- sleep 4242");
    for attempt in 0..3 {
        wait_for("the next attempt to run", || {
            let row = desk.row(&job);
            row["state"] == "running" && row["attempt"] == attempt
        });
        assert_eq!(desk.count("sleep 4242"), 1, "only one attempt should run at a time");
        kill(parent(&desk, &job));
    }
    desk.done(&format!("cancel {job}"));
    assert_eq!(desk.wait(&job), 143);
    bystander.finish(&desk);
}

pub(crate) fn bodies(ground: Ground) {
    let desk = Desk::new(ground, 2);
    let bystander = desk.start_bystander();
    let job = desk.submit("-- sleep 4245");
    desk.wait_for_state(&job, "running");
    let pid = u32::try_from(desk.row(&job)["pid"].as_u64().unwrap()).unwrap();
    wait_for("the process to be managed", || place(&desk.lab, pid).is_some());
    desk.done(&format!("move {pid} n2"));
    kill(desk.lab.node(2).guest_wardens()[0]);
    assert_eq!(desk.wait(&job), 75);
    let row = desk.row(&job);
    assert_eq!(row["state"], "lost");
    assert!(row["note"].as_str().unwrap().contains("lost with n2"), "{row}");
    // A job that itself exits with 75 has failed; it is not lost.
    let job = desk.submit("-- sh -c \"exit 75\"");
    assert_eq!((desk.wait(&job), desk.row(&job)["state"].as_str()), (75, Some("failed")));
    bystander.finish(&desk);
}

pub(crate) fn homes(ground: Ground) {
    let mut desk = Desk::new(ground, 2);
    let bystander = desk.start_bystander();
    let lost = desk.submit("--home n2 -- sleep 4246");
    let again =
        desk.submit("--home n2 --restart always -- sh -c \"[ \\$HOMING_ATTEMPT = 1 ] || sleep 4247\"");
    let next = desk.submit(&format!("--home n2 --after-any {lost} -- echo next"));
    desk.wait_for_state(&lost, "running");
    desk.wait_for_state(&again, "running");
    Arc::get_mut(&mut desk.lab).unwrap().power_off(2).unwrap();
    wait_for("the job's note to report that n2 is unreachable", || desk.row(&lost)["note"].as_str().unwrap().contains("n2 does not answer"));
    assert_eq!(desk.row(&lost)["state"], "running", "the job should count as running until its home is back");
    Arc::get_mut(&mut desk.lab).unwrap().power_on(2).unwrap();
    desk.lab.node(2).start_agent().unwrap();
    assert_eq!(desk.wait(&lost), 75, "{}", desk.logs());
    assert!(desk.row(&lost)["note"].as_str().unwrap().contains("restarted"));
    assert_eq!((desk.wait(&again), desk.wait(&next)), (0, 0));
    assert_eq!(desk.homing(&format!("logs {next}")).text(), "next");
    bystander.finish(&desk);
}

/// Submits jobs at every node while each node's agent is killed in turn, including the Raft leader's.
pub(crate) fn servers(ground: Ground) {
    let desk = Desk::of_servers(ground, 3);
    let nodes = desk.lab.nodes();
    for node in nodes {
        node.write_file("/tmp/starts", b"").unwrap();
        node.write_file("/tmp/task", b"echo $HOMING_JOB >>/tmp/starts; sleep 0.3").unwrap();
    }
    let mut jobs = Vec::new();
    for round in 0..times(12, 200) {
        let (at, victim) = (&nodes[round % 3], &nodes[round / 3 % 3]);
        let submits: Vec<_> = (0..3)
            .map(|number| {
                start_at(
                    at,
                    User::ORDINARY[number % 2],
                    &format!("{} submit -- sh /tmp/task", homing().unwrap().display()),
                )
            })
            .collect();
        if round % 2 == 0 {
            let has_ended = |pid| fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty();
            let has_asked = |pid| has_socket(pid) || has_ended(pid);
            wait_for("`homing submit` to connect to the agent", || submits.iter().any(|submit| has_asked(submit.outer_pid())));
        }
        kill(victim.agent_pid().unwrap());
        wait_for("the agent to exit", || victim.agent_pid().is_none());
        victim.start_agent().unwrap();
        for submit in submits {
            let submit = submit.finish(PATIENCE).unwrap();
            assert_eq!(submit.code, 0, "{}{}", String::from_utf8_lossy(&submit.errors), desk.logs());
            jobs.push(submit.text());
        }
    }
    for job in &jobs {
        assert_eq!(desk.wait(job), 0, "{}", desk.logs());
    }
    let starts = nodes.iter().map(|node| String::from_utf8(node.read_file("/tmp/starts").unwrap()).unwrap());
    let mut starts: Vec<String> = starts.collect::<String>().lines().map(str::to_owned).collect();
    starts.sort();
    jobs.sort();
    assert_eq!(starts, jobs, "each job should start exactly once");
}

pub(crate) fn majority(ground: Ground) {
    let desk = Desk::of_servers(ground, 3);
    let bystander = desk.start_bystander();
    desk.node()
        .write_file("/tmp/trap", b"trap 'echo heard; exit 5' USR1; echo up; while :; do sleep 0.01; done")
        .unwrap();
    let job = desk.submit("-- sh /tmp/trap");
    wait_for("the job to install its signal handler", || desk.homing(&format!("logs {job}")).text() == "up");
    let others = &desk.lab.nodes()[1..];
    for node in others {
        kill(node.agent_pid().unwrap());
        wait_for("the agent to exit", || node.agent_pid().is_none());
    }
    let why = desk.refused(5, "submit -- true");
    assert!(why.contains("no majority") && why.contains("check homing jobs"), "{why}");
    // A running job can still be signalled and its logs read; its exit is recorded once the quorum is back.
    desk.done(&format!("kill -s USR1 {job}"));
    wait_for("the output of the signal handler", || desk.homing(&format!("logs {job}")).text() == "up\nheard");
    others.iter().for_each(|node| node.start_agent().unwrap());
    assert_eq!(desk.wait(&job), 5);
    let next = desk.submit("-- true");
    assert_eq!(desk.wait(&next), 0);
    bystander.finish(&desk);
}

pub(crate) fn has_socket(pid: u32) -> bool {
    let links = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    links
        .filter_map(|link| fs::read_link(link.path()).ok())
        .any(|target| target.to_string_lossy().starts_with("socket:"))
}

/// Returns the host PID of a job's parent process.
fn parent(desk: &Desk, job: &str) -> u32 {
    let mut found = None;
    wait_for("the job's parent process", || {
        found = parents_of(desk, job).first().copied();
        found.is_some()
    });
    found.unwrap()
}

fn parents_of(desk: &Desk, job: &str) -> Vec<u32> {
    let own = fs::read_link(format!("/proc/{}/ns/pid", desk.node().init_pid())).unwrap();
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let is_it = |pid: &u32| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let there = fs::read_link(format!("/proc/{pid}/ns/pid")).is_ok_and(|namespace| namespace == own);
        let record = line.rsplit('/').next().unwrap_or_default();
        there && line.split('\0').nth(1) == Some("job-parent") && record.split(['_', '.']).next() == Some(job)
    };
    pids.filter(is_it).collect()
}
