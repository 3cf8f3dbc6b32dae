//! Job files, batch files, refused commands and a full disk.

use cluster_tests::lab::{Ground, User};
use cluster_tests::support::wait_for;

use crate::desk::{Desk, LONG};

pub(crate) fn refusals(ground: Ground) {
    let desk = Desk::new(ground, 1);
    let file = |text: &str| desk.node().write_file("/tmp/job.toml", text.as_bytes()).unwrap();
    for (text, place) in [
        ("command = [\"true\"]\nnmae = \"x\"\n", "line 2, column 1"),
        ("command = [\"true\"\n", "line 1, column 18"),
        ("command = \"true\"\n  cpus = \"two\"\n", "line 2, column 10"),
    ] {
        file(text);
        let why = desk.refused(2, "submit /tmp/job.toml");
        assert!(why.contains("/tmp/job.toml") && why.contains(place), "{why}");
    }
    assert!(desk.refused(1, "submit /tmp/none.toml").contains("/tmp/none.toml"));
    let why = desk.refused(6, "submit --cpus 9999 --mem 900T -- true");
    assert!(why.contains("n1") && why.contains("9999") && why.contains("memory"), "{why}");
    assert!(desk.refused(3, "submit --home n9 -- true").contains("the nodes are n1"));
    assert!(desk.refused(3, "submit --after 99 -- true").contains("99"));
    assert!(desk.refused(2, "submit --array 0-3 --stdout same -- true").contains("%a"));
    let job = desk.submit(&format!("--name same -- sleep {}", LONG.as_secs()));
    assert!(desk.refused(1, "submit --name same -- true").contains(&format!("job {job} is named same")));
    // Commands on another user's job are refused.
    let colleague = desk.of(User::Colleague);
    let other = colleague.submit(&format!("--name same -- sleep {}", LONG.as_secs()));
    for verb in ["kill", "hold", "resume", "cancel", "logs"] {
        assert!(desk.refused(4, &format!("{verb} {other}")).contains("belongs to colleague"), "{verb}");
        assert!(colleague.refused(4, &format!("{verb} {job}")).contains("belongs to worker"), "{verb}");
    }
    assert_eq!(desk.row(&other)["command"], "sleep", "another user's arguments should be hidden");
    desk.of(User::Root).done(&format!("cancel {other} {job}"));
    assert_eq!([&job, &other].map(|job| desk.wait(job)), [143, 143]);
    let jobs = desk.done("jobs --json");
    assert!(jobs.contains("\"jobs\":[]"), "no job should remain: {jobs}");
    wait_for("the sleep processes to exit", || desk.count(&format!("sleep {}", LONG.as_secs())) == 0);
}

pub(crate) fn full_disk(ground: Ground) {
    let desk = Desk::new(ground, 2);
    let records = "/var/lib/homing/jobs";
    desk.node().run(&["mount", "-t", "tmpfs", "-o", "size=128k", "tmpfs", records]).unwrap();
    let fill = format!("sh -c \"head -c 128k /dev/zero >{records}/ballast\"");
    assert_eq!(desk.run_as(User::Root, &fill).code, 0, "the filler should fit on the disk exactly");
    let job = desk.submit("-- sh -c \"head -c 200000 /dev/zero; echo end >&2; exit 4\"");
    wait_for("the job's note to report the full disk", || desk.row(&job)["note"].as_str().unwrap().contains("No space left"));
    assert_eq!(desk.row(&job)["state"], "waiting");
    // Give n2 fewer free cores than n1, and queue more tasks for n1 than it has cores.
    let busy = desk.submit(&format!("--home n2 -- sleep {}", LONG.as_secs()));
    desk.wait_for_state(&busy, "running");
    let stuck = desk.submit("--array 0-19 -- true");
    let colleague = desk.of(User::Colleague);
    assert_eq!(colleague.wait(&colleague.submit("--home any -- true")), 0, "the job should run at n2 instead");
    desk.done(&format!("cancel {busy} {stuck}"));
    desk.node().run(&["rm", &format!("{records}/ballast")]).unwrap();
    // Now the job record fits but not all of the output. The exit status must still be reported.
    assert_eq!(desk.wait(&job), 4, "{}", desk.logs());
    let logs = desk.homing(&format!("logs {job}"));
    assert!(String::from_utf8_lossy(&logs.errors).contains("could not be kept"), "{logs:?}");
}

pub(crate) fn batches(ground: Ground) {
    Desk::new(ground, 1).for_both(batches_of);
}

fn batches_of(desk: &Desk) {
    let lines = "# a comment\necho one\n\necho two; exit 3\necho $HOMING_TASK three | tr a-z A-Z\n";
    desk.write("lines", lines);
    let job = desk.submit("--batch lines --at-most 2");
    assert_eq!(desk.wait(&job), 3);
    for (index, (text, code)) in [("one", 0), ("two", 3), ("2 THREE", 0)].into_iter().enumerate() {
        assert_eq!(desk.homing(&format!("logs {job}_{index}")).text(), text);
        assert_eq!(desk.wait(&format!("{job}_{index}")), code);
    }
    let file = "name = \"render\"\ncommand = [\"sh\", \"-c\", \"pwd; echo $MODE $HOMING_TASK; exit 2\"]\narray = \"5-6%1\"\nworkdir = \"/tmp\"\nhome = \"any\"\nretries = 1\nenv = { MODE = \"fast\" }\n";
    desk.write("render.toml", file);
    let job = desk.submit("render.toml");
    assert_eq!(desk.wait("render"), 2);
    assert_eq!(desk.homing(&format!("logs --last {job}_6")).text(), "/tmp\nfast 6");
    assert_eq!(desk.row(&format!("{job}_6"))["attempt"], 1);
}
