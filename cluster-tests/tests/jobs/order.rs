//! Job arrays, dependencies and retries, and the commands that hold, signal and cancel jobs.

use std::fs;

use cluster_tests::lab::{Ground, Group, Limit};
use cluster_tests::support::{PATIENCE, wait_for};

use crate::desk::Desk;

pub(crate) fn arrays(ground: Ground) {
    Desk::new(ground, 1).for_both(arrays_of);
}

fn arrays_of(desk: &Desk) {
    // Each task logs its start and end, so that exceeding the concurrency limit would be detected.
    let task = "echo + >>trace; echo index $HOMING_TASK; sleep 0.1; echo - >>trace; [ $HOMING_TASK != 4 ]";
    desk.write("task", task);
    desk.write("trace", "");
    let job = desk.submit("--array 0-7%2 -- sh task");
    let after = desk.submit(&format!("--after {job} -- true"));
    let anyway = desk.submit(&format!("--after-any {job} -- cp trace seen"));
    assert!(desk.row(&anyway)["note"].as_str().unwrap().contains(&format!("job {job}")));
    assert_eq!(desk.wait(&job), 1, "the array should fail because one task fails");
    let trace = desk.file("trace");
    let (mut now, mut most) = (0, 0);
    for line in trace.lines() {
        now += if line == "+" { 1 } else { -1 };
        most = most.max(now);
    }
    assert_eq!((trace.lines().count(), now), (16, 0), "{trace}");
    assert!(most <= 2, "{most} tasks ran concurrently");
    for index in 0..8 {
        assert_eq!(desk.homing(&format!("logs {job}_{index}")).text(), format!("index {index}"));
        assert_eq!(desk.wait(&format!("{job}_{index}")), i32::from(index == 4));
    }
    assert_eq!(desk.wait(&after), 143);
    assert_eq!(desk.wait(&anyway), 0);
    assert_eq!(desk.file("seen"), trace, "the dependent job should run after all tasks have finished");

    assert!(desk.refused(2, &format!("hold {job}_3")).contains("whole jobs"));

    let twice =
        "echo begin; until [ -e go ]; do sleep 0.01; done; echo x | tee -a tries; [ $(wc -l <tries) = 3 ]";
    desk.write("twice", twice);
    desk.write("tries", "");
    let job = desk.submit("--retries 5 -- sh twice");
    let follower = desk.start_homing(&format!("logs -f {job}"));
    follower.wait_for_output(PATIENCE, |output| output == b"begin\n").unwrap();
    desk.write("go", "");
    let followed = follower.finish(PATIENCE).unwrap().text();
    assert_eq!(followed, "begin\nx\nbegin\nx\nbegin\nx", "`logs -f` should print every attempt completely");
    assert_eq!(desk.wait(&job), 0);
    assert_eq!((desk.file("tries").lines().count(), desk.row(&job)["attempt"].as_u64()), (3, Some(2)));

    let sleeper = format!("sleep 4243.{}", desk.user.id());
    let job = desk.submit(&format!("--time-limit 300ms -- {sleeper}"));
    assert_eq!(desk.wait(&job), 124);
    assert_eq!(desk.count(&sleeper), 0);
}

/// If a node's process limit is lower than an array needs, the tasks start one after another and none fails.
pub(crate) fn crowds(ground: Ground) {
    let desk = Desk::new(ground, 1);
    let agent = desk.node().agent_pid().unwrap();
    let threads = fs::read_dir(format!("/proc/{agent}/task")).unwrap().count();
    let group = Group::new(Limit::Pids(u32::try_from(threads).unwrap() + 32)).unwrap();
    group.take(agent).unwrap();
    desk.for_both(|desk| {
        let job = desk.submit("--array 0-19 --cpus 0 -- sleep 1");
        assert_eq!(desk.wait(&job), 0, "{}", desk.logs());
    });
}

pub(crate) fn control(ground: Ground) {
    let desk = Desk::new(ground, 1);
    let bystander = desk.start_bystander();
    let cores = desk.row_of_node();
    // Reserve all cores, so that the next job has to wait.
    let busy = desk.submit(&format!("--cpus {cores} -- sleep 4244"));
    let job = desk.submit("--name it -- echo it ran");
    assert!(desk.row("it")["note"].as_str().unwrap().contains("cores are free"), "{}", desk.row("it"));
    desk.done("hold it");
    assert_eq!(desk.row("it")["state"], "held");
    desk.done(&format!("cancel {busy}"));
    assert_eq!(desk.wait(&busy), 143);
    wait_for("the sleep process to exit", || desk.count("sleep 4244") == 0);
    assert_eq!(desk.row("it")["state"], "held");
    desk.done("resume it");
    assert_eq!(desk.wait(&job), 0);
    assert_eq!(desk.homing(&format!("logs {job}")).text(), "it ran");

    // Cores that become free are reserved for an earlier job that needs several.
    if cores > 1 {
        let first = desk.submit("-- sleep 4245");
        desk.wait_for_state(&first, "running");
        let large = desk.submit(&format!("--cpus {cores} -- sleep 4246"));
        let small = desk.submit("-- true");
        let note = desk.row(&small)["note"].as_str().unwrap().to_owned();
        assert!(note.contains(&format!("reserved for job {large}")), "{note}");
        desk.done(&format!("cancel {first}"));
        desk.wait_for_state(&large, "running");
        assert_eq!(desk.row(&small)["state"], "waiting");
        desk.done(&format!("cancel {large}"));
        assert_eq!(desk.wait(&small), 0);
    }

    let trap = "trap 'echo heard; exit 5' USR1; echo up; while :; do sleep 0.01; done";
    desk.node().write_file("/tmp/trap", trap.as_bytes()).unwrap();
    let job = desk.submit("-- sh /tmp/trap");
    wait_for("the job to install its signal handler", || desk.homing(&format!("logs {job}")).text() == "up");
    let why = desk.refused(6, &format!("hold {job}"));
    assert!(why.contains("kill -s STOP"), "{why}");
    desk.done(&format!("kill -s STOP {job}"));
    desk.done(&format!("kill -s USR1 {job}"));
    desk.done(&format!("kill -s CONT {job}"));
    assert_eq!(desk.wait(&job), 5);
    assert_eq!(desk.homing(&format!("logs {job}")).text(), "up\nheard");
    assert!(desk.refused(6, &format!("kill {job}")).contains("it has already finished"));
    assert!(desk.refused(3, "kill 999").contains("999"));

    // A process that ignores SIGTERM is killed, even if its parent has already exited on that signal.
    desk.node().write_file("/tmp/deaf", b"trap '' TERM; echo up; while :; do sleep 0.01; done").unwrap();
    desk.node().write_file("/tmp/leaves", b"sh /tmp/deaf & wait").unwrap();
    let [deaf, leaves, late] =
        ["/tmp/deaf", "/tmp/leaves", "--time-limit 2s -- sh /tmp/leaves"].map(|line| {
            let line = if line.starts_with('/') { format!("-- sh {line}") } else { line.to_owned() };
            let job = desk.submit(&format!("--cpus 0 {line}"));
            wait_for("the job to install its signal handler", || desk.homing(&format!("logs {job}")).text() == "up");
            job
        });
    desk.done(&format!("cancel {deaf}"));
    desk.done(&format!("cancel {leaves}"));
    assert_eq!([deaf, leaves, late].map(|job| desk.wait(&job)), [143, 143, 124]);
    assert_eq!(desk.count("/tmp/deaf"), 0);
    bystander.finish(&desk);
}

impl Desk {
    fn row_of_node(&self) -> u64 {
        let listed: serde_json::Value = serde_json::from_str(&self.done("nodes --json")).unwrap();
        listed["nodes"][0]["cpus"].as_u64().unwrap()
    }
}
