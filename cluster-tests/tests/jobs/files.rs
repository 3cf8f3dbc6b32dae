//! Job files, batch files, refused commands and a full disk.

use cluster_tests::lab::{Backend, User, homing};
use cluster_tests::support::wait_for;

use crate::jobs::session::{LONG_SLEEP, UserSession};

pub(crate) fn invalid_job_commands_are_refused_with_a_reason(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let too_long = session.homing_fails(1, &format!("submit -- echo {}", "x".repeat(70_000)));
    assert!(too_long.contains("argument 1 has 70000 bytes"), "{too_long}");
    let write_job_file = |text: &str| session.node().write_file("/tmp/job.toml", text.as_bytes()).unwrap();
    for (text, position) in [
        ("command = [\"true\"]\nnmae = \"x\"\n", "line 2, column 1"),
        ("command = [\"true\"\n", "line 1, column 18"),
        ("command = \"true\"\n  cpus = \"two\"\n", "line 2, column 10"),
    ] {
        write_job_file(text);
        let stderr = session.homing_fails(2, "submit /tmp/job.toml");
        assert!(stderr.contains("/tmp/job.toml") && stderr.contains(position), "{stderr}");
    }
    assert!(session.homing_fails(1, "submit /tmp/none.toml").contains("/tmp/none.toml"));
    let stderr = session.homing_fails(6, "submit --cpus 9999 --mem 900T -- true");
    assert!(stderr.contains("n1") && stderr.contains("9999") && stderr.contains("memory"), "{stderr}");
    assert!(session.homing_fails(3, "submit --home n9 -- true").contains("the nodes are n1"));
    assert!(session.homing_fails(3, "submit --after 99 -- true").contains("99"));
    assert!(session.homing_fails(2, "submit --array 0-3 --stdout same -- true").contains("%a"));
    let job = session.submit(&format!("--name same -- sleep {}", LONG_SLEEP.as_secs()));
    assert!(
        session.homing_fails(1, "submit --name same -- true").contains(&format!("job {job} is named same"))
    );
    // Commands on another user's job are refused.
    let colleague = session.for_user(User::Colleague);
    let other = colleague.submit(&format!("--name same -- sleep {}", LONG_SLEEP.as_secs()));
    for verb in ["kill", "hold", "resume", "cancel", "logs"] {
        assert!(
            session.homing_fails(4, &format!("{verb} {other}")).contains("belongs to colleague"),
            "{verb}"
        );
        assert!(colleague.homing_fails(4, &format!("{verb} {job}")).contains("belongs to worker"), "{verb}");
    }
    assert_eq!(session.job_json(&other)["command"], "sleep", "another user's arguments should be hidden");
    session.for_user(User::Root).homing_ok(&format!("cancel {other} {job}"));
    assert_eq!([&job, &other].map(|job| session.wait(job)), [143, 143]);
    let jobs = session.homing_ok("jobs --json");
    assert!(jobs.contains("\"jobs\":[]"), "no job should remain: {jobs}");
    wait_for("the sleep processes to exit", || {
        session.count_processes(&format!("sleep {}", LONG_SLEEP.as_secs())) == 0
    });
}

pub(crate) fn jobs_wait_with_a_reason_while_the_disk_is_full(backend: Backend) {
    let session = UserSession::new(backend, 2);
    let records = "/var/lib/homing/jobs";
    // The ballast frees 124 KiB beyond the disk's reserve. That is within the user's quota, which would remove the record.
    session.node().run(&["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", records]).unwrap();
    let fill =
        format!("sh -ec \"cd {records}; head -c 1824k /dev/zero >filler; head -c 224k /dev/zero >ballast\"");
    assert_eq!(session.run_as(User::Root, &fill).code, 0, "the filler should fit on the disk exactly");
    let job = session.submit("-- sh -c \"head -c 200000 /dev/zero; echo end >&2; exit 4\"");
    wait_for("the job's note to report the full disk", || {
        session.job_json(&job)["note"].as_str().unwrap().contains("No space left")
    });
    assert_eq!(session.job_json(&job)["state"], "waiting");
    // Give n2 fewer free cores than n1, and queue more tasks for n1 than it has cores.
    let busy = session.submit(&format!("--home n2 -- sleep {}", LONG_SLEEP.as_secs()));
    session.wait_for_state(&busy, "running");
    let stuck = session.submit("--array 0-19 -- true");
    let colleague = session.for_user(User::Colleague);
    assert_eq!(
        colleague.wait(&colleague.submit("--home any -- true")),
        0,
        "the job should run at n2 instead"
    );
    session.homing_ok(&format!("cancel {busy} {stuck}"));
    session.node().run(&["rm", &format!("{records}/ballast")]).unwrap();
    // Now the job record fits but not all of the output. The exit status must still be reported.
    assert_eq!(session.wait(&job), 4, "{}", session.logs());
    let logs = session.homing(&format!("logs {job}"));
    let warnings = String::from_utf8_lossy(&logs.stderr).matches("could not be kept").count();
    assert_eq!((logs.code, warnings), (3, 1), "{logs:?}");
}

pub(crate) fn job_files_and_batch_files_are_run(backend: Backend) {
    let session = UserSession::new(backend, 1);
    session.for_both_users(check_batches);
    check_files_saved_on_other_systems(&session);
    check_table_widths(&session);
}

fn check_files_saved_on_other_systems(session: &UserSession) {
    let json = |line: &str| serde_json::from_str::<serde_json::Value>(&session.homing_ok(line)).unwrap();
    let batch: Vec<u8> =
        "\u{feff}echo one \\\r\n  größe\r\necho two\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    session.node().write_file("/tmp/windows.txt", &batch).unwrap();
    let first = json("submit --json --batch /tmp/windows.txt")["id"].as_str().unwrap().to_owned();
    assert_eq!(json(&format!("wait --json {first}"))["job"]["done"], 2);
    assert_eq!(session.homing_ok(&format!("logs {first}_0")), "one größe");

    let file = format!(
        "command = 'echo $N'\rafter = {first}\rnode = 'n1'\rtime_limit = 600\rstdout = '~/o.log'\renv = {{ N = 3.10 }}\r"
    );
    session.write("job.TOML", &file);
    let submit = format!("env HOME={} {} submit job.TOML", session.user.home(), homing().unwrap().display());
    assert_eq!(session.wait(&session.run_as(session.user, &submit).text()), 0);
    assert_eq!(session.read_file("o.log"), "3.10\n");
}

fn check_table_widths(session: &UserSession) {
    let command = format!("true{}", " argument".repeat(10));
    assert_eq!(session.wait(&session.submit(&command)), 0);
    assert!(session.homing_ok("jobs --all").contains(&command), "a pipe should get the whole command");
    let mut terminal = session.node().terminal(session.user).unwrap();
    let shown = terminal.run(&format!("{} jobs --all", homing().unwrap().display())).unwrap();
    assert!(shown.contains("true arg") && shown.lines().all(|line| line.chars().count() <= 80), "{shown}");
}

fn check_batches(session: &UserSession) {
    let lines = "# a comment\necho one\n\necho two; exit 3\necho $HOMING_TASK three | tr a-z A-Z\n";
    session.write("lines", lines);
    let job = session.submit("--batch lines --at-most 2");
    assert_eq!(session.wait(&job), 3);
    for (index, (text, code)) in [("one", 0), ("two", 3), ("2 THREE", 0)].into_iter().enumerate() {
        assert_eq!(session.homing(&format!("logs {job}_{index}")).text(), text);
        assert_eq!(session.wait(&format!("{job}_{index}")), code);
    }
    let file = "name = \"render\"\ncommand = [\"sh\", \"-c\", \"pwd; echo $MODE $HOMING_TASK; exit 2\"]\narray = \"5-6%1\"\nworkdir = \"/tmp\"\nhome = \"any\"\nretries = 1\nenv = { MODE = \"fast\" }\n";
    session.write("render.toml", file);
    let job = session.submit("render.toml");
    assert_eq!(session.wait("render"), 2);
    assert_eq!(session.homing(&format!("logs --last {job}_6")).text(), "/tmp\nfast 6");
    assert_eq!(session.job_json(&format!("{job}_6"))["attempt"], 1);
}
