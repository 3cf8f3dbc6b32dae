//! Job arrays, dependencies and retries, and the commands that hold, signal and cancel jobs.

use std::fs;

use cluster_tests::lab::{Backend, Group, Limit};
use cluster_tests::support::{WAIT_TIMEOUT, wait_for};

use crate::jobs::session::UserSession;

pub(crate) fn arrays_dependencies_and_retries_work(backend: Backend) {
    UserSession::new(backend, 1).for_both_users(check_arrays);
}

fn check_arrays(session: &UserSession) {
    // Each task logs its start and end, so that exceeding the concurrency limit would be detected.
    let task = "echo + >>trace; echo index $HOMING_TASK; sleep 0.1; echo - >>trace; [ $HOMING_TASK != 4 ]";
    session.write("task", task);
    session.write("trace", "");
    let job = session.submit("--array 0-7%2 -- sh task");
    let after = session.submit(&format!("--after {job} -- true"));
    let after_any = session.submit(&format!("--after-any {job} -- cp trace seen"));
    assert!(session.job_json(&after_any)["note"].as_str().unwrap().contains(&format!("job {job}")));
    assert_eq!(session.wait(&job), 1, "the array should fail because one task fails");
    let trace = session.read_file("trace");
    let (mut concurrent, mut max_concurrent) = (0, 0);
    for line in trace.lines() {
        concurrent += if line == "+" { 1 } else { -1 };
        max_concurrent = max_concurrent.max(concurrent);
    }
    assert_eq!((trace.lines().count(), concurrent), (16, 0), "{trace}");
    assert!(max_concurrent <= 2, "{max_concurrent} tasks ran concurrently");
    for index in 0..8 {
        assert_eq!(session.homing(&format!("logs {job}_{index}")).text(), format!("index {index}"));
        assert_eq!(session.wait(&format!("{job}_{index}")), i32::from(index == 4));
    }
    assert_eq!(session.wait(&after), 143);
    assert_eq!(session.wait(&after_any), 0);
    assert_eq!(
        session.read_file("seen"),
        trace,
        "the dependent job should run after all tasks have finished"
    );

    assert!(session.homing_fails(2, &format!("hold {job}_3")).contains("whole jobs"));

    let fails_twice =
        "echo begin; until [ -e go ]; do sleep 0.01; done; echo x | tee -a tries; [ $(wc -l <tries) = 3 ]";
    session.write("twice", fails_twice);
    session.write("tries", "");
    let job = session.submit("--retries 5 -- sh twice");
    let follower = session.start_homing(&format!("logs -f {job}"));
    follower.wait_for_output(WAIT_TIMEOUT, |output| output == b"begin\n").unwrap();
    session.write("go", "");
    let followed = follower.finish(WAIT_TIMEOUT).unwrap().text();
    assert_eq!(followed, "begin\nx\nbegin\nx\nbegin\nx", "`logs -f` should print every attempt completely");
    assert_eq!(session.wait(&job), 0);
    assert_eq!(
        (session.read_file("tries").lines().count(), session.job_json(&job)["attempt"].as_u64()),
        (3, Some(2))
    );

    let sleeper = format!("sleep 4243.{}", session.user.id());
    let job = session.submit(&format!("--time-limit 300ms -- {sleeper}"));
    assert_eq!(session.wait(&job), 124);
    assert_eq!(session.count_processes(&sleeper), 0);
}

/// If a node's process limit is lower than an array needs, the tasks start one after another and none fails.
pub(crate) fn tasks_wait_when_the_node_is_at_its_process_limit(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let agent = session.node().agent_pid().unwrap();
    let threads = fs::read_dir(format!("/proc/{agent}/task")).unwrap().count();
    let group = Group::new(Limit::Pids(u32::try_from(threads).unwrap() + 32)).unwrap();
    group.add_process(agent).unwrap();
    session.for_both_users(|session| {
        let job = session.submit("--array 0-19 --cpus 0 -- sleep 1");
        assert_eq!(session.wait(&job), 0, "{}", session.logs());
    });
}

pub(crate) fn jobs_can_be_held_signalled_and_cancelled(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let bystander = session.start_bystander();
    let cores = session.node_cpus();
    // Reserve all cores, so that the next job has to wait.
    let busy = session.submit(&format!("--cpus {cores} -- sleep 4244"));
    let job = session.submit("--name it -- echo it ran");
    assert!(
        session.job_json("it")["note"].as_str().unwrap().contains("cores are free"),
        "{}",
        session.job_json("it")
    );
    session.homing_ok("hold it");
    assert_eq!(session.job_json("it")["state"], "held");
    session.homing_ok(&format!("cancel {busy}"));
    assert_eq!(session.wait(&busy), 143);
    wait_for("the sleep process to exit", || session.count_processes("sleep 4244") == 0);
    assert_eq!(session.job_json("it")["state"], "held");
    session.homing_ok("resume it");
    assert_eq!(session.wait(&job), 0);
    assert_eq!(session.homing(&format!("logs {job}")).text(), "it ran");

    // Cores that become free are reserved for an earlier job that needs several.
    if cores > 1 {
        let first = session.submit("-- sleep 4245");
        session.wait_for_state(&first, "running");
        let large = session.submit(&format!("--cpus {cores} -- sleep 4246"));
        let small = session.submit("-- true");
        let note = session.job_json(&small)["note"].as_str().unwrap().to_owned();
        assert!(note.contains(&format!("reserved for job {large}")), "{note}");
        session.homing_ok(&format!("cancel {first}"));
        session.wait_for_state(&large, "running");
        assert_eq!(session.job_json(&small)["state"], "waiting");
        session.homing_ok(&format!("cancel {large}"));
        assert_eq!(session.wait(&small), 0);
    }

    let trap = "trap 'echo heard; exit 5' USR1; echo up; while :; do sleep 0.01; done";
    session.node().write_file("/tmp/trap", trap.as_bytes()).unwrap();
    let job = session.submit("-- sh /tmp/trap");
    wait_for("the job to install its signal handler", || {
        session.homing(&format!("logs {job}")).text() == "up"
    });
    let stderr = session.homing_fails(6, &format!("hold {job}"));
    assert!(stderr.contains("kill -s STOP"), "{stderr}");
    session.homing_ok(&format!("kill -s STOP {job}"));
    session.homing_ok(&format!("kill -s USR1 {job}"));
    session.homing_ok(&format!("kill -s CONT {job}"));
    assert_eq!(session.wait(&job), 5);
    assert_eq!(session.homing(&format!("logs {job}")).text(), "up\nheard");
    assert!(session.homing_fails(6, &format!("kill {job}")).contains("it has already finished"));
    assert!(session.homing_fails(3, "kill 999").contains("999"));

    // A process that ignores SIGTERM is killed, even if its parent has already exited on that signal.
    session.node().write_file("/tmp/deaf", b"trap '' TERM; echo up; while :; do sleep 0.01; done").unwrap();
    session.node().write_file("/tmp/leaves", b"sh /tmp/deaf & wait").unwrap();
    let [ignores_term, leaves_orphan, timed_out] =
        ["/tmp/deaf", "/tmp/leaves", "--time-limit 2s -- sh /tmp/leaves"].map(|line| {
            let line = if line.starts_with('/') { format!("-- sh {line}") } else { line.to_owned() };
            let job = session.submit(&format!("--cpus 0 {line}"));
            wait_for("the job to install its signal handler", || {
                session.homing(&format!("logs {job}")).text() == "up"
            });
            job
        });
    session.homing_ok(&format!("cancel {ignores_term}"));
    session.homing_ok(&format!("cancel {leaves_orphan}"));
    assert_eq!([ignores_term, leaves_orphan, timed_out].map(|job| session.wait(&job)), [143, 143, 124]);
    assert_eq!(session.count_processes("/tmp/deaf"), 0);
    bystander.finish(&session);
}

impl UserSession {
    fn node_cpus(&self) -> u64 {
        let listed: serde_json::Value = serde_json::from_str(&self.homing_ok("nodes --json")).unwrap();
        listed["nodes"][0]["cpus"].as_u64().unwrap()
    }
}
