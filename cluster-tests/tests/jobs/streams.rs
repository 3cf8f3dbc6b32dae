//! A job's standard streams and the files that they are redirected to.

use cluster_tests::lab::Backend;

use crate::jobs::session::UserSession;

pub(crate) fn a_job_opens_its_standard_streams_by_name(backend: Backend) {
    UserSession::new(backend, 1).for_both_users(|session| {
        session.write(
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
            let job = session.submit(&format!("--cpus 0 {flags} -- sh -e names"));
            let task = if flags.contains("--array") { "_0" } else { "" };
            let (status, logs) = (session.wait(&job), session.homing(&format!("logs -q {job}{task}")));
            let texts = [&logs.output, &logs.stderr].map(|bytes| String::from_utf8_lossy(bytes));
            assert_eq!((status, &*texts[0], &*texts[1]), (0, output, errors), "{flags}");
        }
    });
}

pub(crate) fn job_output_is_never_overwritten(backend: Backend) {
    UserSession::new(backend, 1).for_both_users(|session| {
        check_retries_append(session);
        check_one_file_under_two_names(session);
        assert!(session.homing_fails(2, "submit --array 0-3 --stdout 100%%a -- true").contains("%a"));
        let overlapping = "submit --array 1,11 --stdout f.%a --stderr ./f.1%a -- true";
        assert!(session.homing_fails(2, overlapping).contains("same file"));
        assert!(session.homing_fails(2, "submit --stdout /dev/fd/7 -- true").contains("descriptor"));
        session.write("links", "for n in 1 3 4 5 6 7; do ln -s /dev/fd/$n fd$n; done");
        assert_eq!(session.wait(&session.submit("--cpus 0 -- sh links")), 0);
        for fd in [1, 3, 4, 5, 6, 7] {
            let job = session.submit(&format!("--cpus 0 --stdout fd{fd} -- echo lost"));
            assert_eq!(session.wait(&job), 125, "a link to descriptor {fd}");
        }
        session.write("data", "precious\n");
        let job = session.submit("--cpus 0 --stdin data --stdout ./data -- sort");
        assert_eq!((session.wait(&job), session.read_file("data").as_str()), (125, "precious\n"));
        assert_eq!(
            session.wait(&session.submit("--cpus 0 --stdout /dev/null -- true")),
            0,
            "/dev/null should be allowed as both input and output"
        );
    });
}

fn check_retries_append(session: &UserSession) {
    session.write("third", "echo attempt $HOMING_ATTEMPT; [ $HOMING_ATTEMPT = 2 ]");
    session.write("retry.log", "from an earlier job\n");
    let jobs = ["--stdout retry.log", ""]
        .map(|flag| session.submit(&format!("--cpus 0 --retries 2 {flag} -- sh third")));
    assert_eq!(jobs.each_ref().map(|job| session.wait(job)), [0, 0]);
    let all = "attempt 0\nattempt 1\nattempt 2\n";
    assert_eq!(session.read_file("retry.log"), all);
    let logs = session.homing(&format!("logs {}", jobs[1]));
    assert_eq!(String::from_utf8_lossy(&logs.output), all);
    assert!(String::from_utf8_lossy(&logs.stderr).contains("being retried: attempt 2"), "{logs:?}");
    assert_eq!(session.homing_ok(&format!("logs --last {}", jobs[1])), "attempt 2");

    // A retry does not append to a file that is older than the job.
    session.write(
        "stale",
        "echo attempt $HOMING_ATTEMPT; [ $HOMING_ATTEMPT = 1 ] || { touch -d yesterday stale.log; false; }",
    );
    assert_eq!(session.wait(&session.submit("--cpus 0 --retries 1 --stdout stale.log -- sh stale")), 0);
    assert_eq!(session.read_file("stale.log"), "attempt 1\n");
}

fn check_one_file_under_two_names(session: &UserSession) {
    assert_eq!(session.run_as(session.user, "ln -s both.log link.log").code, 0);
    assert_eq!(session.run_as(session.user, "ln -s /dev/stderr errors").code, 0);
    let as_stderr = ["./both.log", "link.log", "/dev/stdout"].map(|name| format!("both.log --stderr {name}"));
    let as_stdout = ["/dev/stderr", "errors"].map(|name| format!("{name} --stderr both.log"));
    for names in as_stderr.into_iter().chain(as_stdout) {
        let job =
            session.submit(&format!("--cpus 0 --stdout {names} -- sh -c 'echo the result; echo note >&2'"));
        assert_eq!(
            (session.wait(&job), session.read_file("both.log").as_str()),
            (0, "the result\nnote\n"),
            "{names}"
        );
    }
}
