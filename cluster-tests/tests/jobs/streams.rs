//! A job's standard streams and the files that they are redirected to.

use cluster_tests::lab::Ground;

use crate::desk::Desk;

pub(crate) fn by_name(ground: Ground) {
    Desk::new(ground, 1).for_both(|desk| {
        desk.write(
            "names",
            "cat /dev/stdin; echo result >>/dev/stdout; echo note >>/dev/stderr; echo 1 >>/dev/fd/1",
        );
        for (flags, output, errors) in [
            ("", "result\n1\n", "note\n"),
            ("--stdout /dev/stdout --stderr /dev/stderr", "result\n1\n", "note\n"),
            ("--stderr /dev/stdout", "result\nnote\n1\n", ""),
            ("--stdout /dev/fd/1 --stderr /proc/self/fd/2", "result\n1\n", "note\n"),
            ("--stdout /dev/stderr", "", "result\nnote\n1\n"),
            ("--stdout /dev/stderr --stderr /dev/stdout", "", "result\nnote\n1\n"),
            ("--array 0 --stdout /dev/null", "", "note\n"),
            ("--array 0 --stderr /dev/fd/1", "result\nnote\n1\n", ""),
        ] {
            let job = desk.submit(&format!("--cpus 0 {flags} -- sh -e names"));
            let task = if flags.contains("--array") { "_0" } else { "" };
            let (status, logs) = (desk.wait(&job), desk.homing(&format!("logs -q {job}{task}")));
            let texts = [&logs.output, &logs.errors].map(|bytes| String::from_utf8_lossy(bytes));
            assert_eq!((status, &*texts[0], &*texts[1]), (0, output, errors), "{flags}");
        }
    });
}

pub(crate) fn not_overwritten(ground: Ground) {
    Desk::new(ground, 1).for_both(|desk| {
        retries(desk);
        one_file_by_two_names(desk);
        assert!(desk.refused(2, "submit --array 0-3 --stdout 100%%a -- true").contains("%a"));
        let overlapping = "submit --array 1,11 --stdout f.%a --stderr ./f.1%a -- true";
        assert!(desk.refused(2, overlapping).contains("same file"));
        assert!(desk.refused(2, "submit --stdout /dev/fd/7 -- true").contains("descriptor"));
        desk.write("data", "precious\n");
        let job = desk.submit("--cpus 0 --stdin data --stdout ./data -- sort");
        assert_eq!((desk.wait(&job), desk.file("data").as_str()), (125, "precious\n"));
        assert_eq!(
            desk.wait(&desk.submit("--cpus 0 --stdout /dev/null -- true")),
            0,
            "/dev/null should be allowed as both input and output"
        );
    });
}

fn retries(desk: &Desk) {
    desk.write("third", "echo attempt $HOMING_ATTEMPT; [ $HOMING_ATTEMPT = 2 ]");
    desk.write("retry.log", "from an earlier job\n");
    let jobs = ["--stdout retry.log", ""]
        .map(|flag| desk.submit(&format!("--cpus 0 --retries 2 {flag} -- sh third")));
    assert_eq!(jobs.each_ref().map(|job| desk.wait(job)), [0, 0]);
    let all = "attempt 0\nattempt 1\nattempt 2\n";
    assert_eq!(desk.file("retry.log"), all);
    let logs = desk.homing(&format!("logs {}", jobs[1]));
    assert_eq!(String::from_utf8_lossy(&logs.output), all);
    assert!(String::from_utf8_lossy(&logs.errors).contains("being retried: attempt 2"), "{logs:?}");
    assert_eq!(desk.done(&format!("logs --last {}", jobs[1])), "attempt 2");

    // A retry does not append to a file that is older than the job.
    desk.write(
        "stale",
        "echo attempt $HOMING_ATTEMPT; [ $HOMING_ATTEMPT = 1 ] || { touch -d yesterday stale.log; false; }",
    );
    assert_eq!(desk.wait(&desk.submit("--cpus 0 --retries 1 --stdout stale.log -- sh stale")), 0);
    assert_eq!(desk.file("stale.log"), "attempt 1\n");
}

fn one_file_by_two_names(desk: &Desk) {
    assert_eq!(desk.run_as(desk.user, "ln -s both.log link.log").code, 0);
    assert_eq!(desk.run_as(desk.user, "ln -s /dev/stderr errors").code, 0);
    let as_stderr = ["./both.log", "link.log", "/dev/stdout"].map(|name| format!("both.log --stderr {name}"));
    let as_stdout = ["/dev/stderr", "errors"].map(|name| format!("{name} --stderr both.log"));
    for names in as_stderr.into_iter().chain(as_stdout) {
        let job =
            desk.submit(&format!("--cpus 0 --stdout {names} -- sh -c 'echo the result; echo note >&2'"));
        assert_eq!((desk.wait(&job), desk.file("both.log").as_str()), (0, "the result\nnote\n"), "{names}");
    }
}
