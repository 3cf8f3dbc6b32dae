//! A job behaves like an ordinary program started by its owner.

use cluster_tests::lab::{Backend, User, homing};
use cluster_tests::support::{WAIT_TIMEOUT, location_and_state, wait_for};

use crate::jobs::deaths::has_socket;
use crate::jobs::session::UserSession;

/// A script that prints everything that a program inherits from its parent. It omits the soft limit on file locks,
/// which homing uses to mark a run.
const PRINT_INHERITED_STATE: &str = "id -u; id -g; id -G; pwd; umask; ulimit -a | grep -v ^locks; ulimit -Ha; env -u HOMING_JOB -u HOMING_CPUS -u HOMING_ATTEMPT -u HOMING_SCRATCH -u SLURM_TMPDIR -u _ -u OLDPWD -u PWD | sort; cat; grep -E '^(Cap|Sig[BIC]|NoNewPrivs|Seccomp:|Threads)' /proc/self/status; readlink /proc/self/exe; echo error >&2; exit 7";

pub(crate) fn a_job_runs_as_if_its_owner_had_started_it(backend: Backend) {
    let session = UserSession::new(backend, 1);
    session.write("/tmp/mirror", PRINT_INHERITED_STATE);
    session.write("/tmp/input", "what it reads\n");
    session.for_both_users(compare_with_native);
    compare_with_native(&session.for_user(User::Root));
    for (line, code) in [("sh -c \"kill -9 \\$\\$\"", 137), ("/no/such/program", 127), ("/etc/passwd", 126)] {
        let job = session.submit(&format!("-- {line}"));
        assert_eq!(session.wait(&job), code, "{line}");
    }
    let job = session.submit("--workdir /root/none -- true");
    assert_eq!(session.wait(&job), 125);
    assert!(session.job_json(&job)["note"].as_str().unwrap().contains("/root/none"));
}

fn compare_with_native(session: &UserSession) {
    let (id, home, homing) = (session.user.id(), session.user.home(), homing().unwrap());
    // Use an unusual supplementary group, resource limits and umask.
    let run_customized = |line: &str| {
        let groups = if session.user == User::Worker {
            "--keep-groups".into()
        } else {
            format!("--groups {id},44,1234")
        };
        session.run_as(User::Root, &format!("setpriv --reuid {id} --regid {id} {groups} env HOME={home} EXTRA=1 sh -c 'cd /tmp && umask 027 && ulimit -n 777 && ulimit -S -c 0 && {line}'"))
    };
    let native = run_customized("sh /tmp/mirror </tmp/input");
    let job =
        run_customized(&format!("{} submit --env EXTRA --stdin input -- sh /tmp/mirror", homing.display()));
    assert_eq!(job.code, 0, "{}", String::from_utf8_lossy(&job.stderr));
    let job = job.text();
    let status = session.wait(&job);
    let logs = session.homing(&format!("logs {job}"));
    // The lab's `posix_spawn` leaves signals 32 and 33 ignored, which a login does not.
    let expected = native.text().replace("SigIgn:\t0000000180000000", "SigIgn:\t0000000000000000");
    assert_eq!(logs.text(), expected, "{}", session.logs());
    assert_eq!((status, logs.stderr), (native.code, native.stderr));
    assert_eq!(native.code, 7);
}

pub(crate) fn job_output_is_stored_and_can_be_followed(backend: Backend) {
    UserSession::new(backend, 1).for_both_users(check_output);
}

fn check_output(session: &UserSession) {
    // The script prints a line each time the test creates a trigger file.
    let script =
        "for n in 1 2 3; do until [ -e say$n ]; do sleep 0.01; done; echo word $n; echo error $n >&2; done";
    session.write("asks", script);
    let job = session.submit("-- sh asks");
    let follower = session.start_homing(&format!("logs -f {job}"));
    let attached = session.start_homing(&format!("attach {job}"));
    wait_for("`homing attach` to connect to the agent", || has_socket(attached.outer_pid()));
    let mut expected = String::new();
    for number in 1..=3 {
        session.write(&format!("say{number}"), "");
        expected.push_str(&format!("word {number}\n"));
        follower.wait_for_output(WAIT_TIMEOUT, |output| output == expected.as_bytes()).unwrap();
    }
    let followed = follower.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(String::from_utf8_lossy(&followed.stderr), "error 1\nerror 2\nerror 3\n");
    let attached = attached.finish(WAIT_TIMEOUT).unwrap();
    let seen = attached.text();
    assert!(attached.code == 0 && seen.ends_with("word 3") && expected.trim().ends_with(&seen), "{seen}");
    // Output within the size limit must match byte for byte; larger output loses its beginning.
    let within_limit = session.submit("-- seq 1 1000000");
    assert_eq!(session.wait(&within_limit), 0);
    let native = session.run_as(session.user, "seq 1 1000000");
    assert_eq!(session.homing(&format!("logs {within_limit}")).output, native.output);
    let over_limit = session.submit("-- sh -c \"seq 1 8000000; echo end\"");
    assert_eq!(session.wait(&over_limit), 0);
    let logs = session.homing(&format!("logs {over_limit}"));
    let text = String::from_utf8_lossy(&logs.output);
    assert!(text.ends_with("7999999\n8000000\nend\n"), "the end of the output should be kept");
    assert!(text.len() <= 32 << 20, "the stored output exceeds the limit: {} bytes", text.len());
    assert!(String::from_utf8_lossy(&logs.stderr).contains("were dropped"));
    // Redirect the output to a file.
    let redirected = session.submit("--stdout out.%j --stderr out.%j -- sh -c \"echo out; echo err >&2\"");
    assert_eq!(session.wait(&redirected), 0);
    assert_eq!(session.read_file(&format!("out.{redirected}")), "out\nerr\n");
    let stat = session.run_as(session.user, &format!("stat -c %U:%a out.{redirected}")).text();
    assert_eq!(stat, format!("{}:644", session.user.name()));
    let notes = String::from_utf8_lossy(&session.homing(&format!("logs {redirected}")).stderr).into_owned();
    assert!(notes.contains("goes to") && notes.contains(&format!("out.{redirected}")), "{notes}");
}

pub(crate) fn a_job_migrates_like_any_process(backend: Backend) {
    UserSession::new(backend, 2).for_both_users(check_migration);
}

fn check_migration(session: &UserSession) {
    let count = "$|=1; for $n (1..400) { print \"$n\\n\"; select undef, undef, undef, 0.01 } select undef, undef, undef, 0.01 until -e 'end'; exit 9";
    session.write("count", count);
    let job = session.submit("-- perl count");
    session.wait_for_state(&job, "running");
    let pid = u32::try_from(session.job_json(&job)["pid"].as_u64().unwrap()).unwrap();
    wait_for("the process to be managed", || location_and_state(&session.lab, pid).is_some());
    session.homing_ok(&format!("move {pid} n2"));
    assert_eq!(session.job_json(&job)["at"], "n2", "{}", session.job_json(&job));
    session.homing_ok(&format!("move {pid} home"));
    session.homing_ok(&format!("move {pid} n2"));
    session.write("end", "");
    assert_eq!(session.wait(&job), 9);
    let native = session.run_as(session.user, "seq 1 400");
    assert_eq!(session.homing(&format!("logs {job}")).output, native.output);
}
