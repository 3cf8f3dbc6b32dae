//! The hook at a job's end, changes to its size, and its output wherever that goes.

use std::collections::BinaryHeap;

use cluster_tests::lab::{Backend, User};
use cluster_tests::support::wait_for;

use crate::jobs::scripts::stderr;
use crate::jobs::session::UserSession;

pub(crate) fn a_jobs_files_hook_and_changes_can_be_seen(backend: Backend) {
    let session = UserSession::new(backend, 2);
    check_redirected_output(&session);
    check_files_are_read_as_their_owner(&session);
    check_hooks_beside_submissions(&session);
    check_hook_and_size(&session);
}

fn check_redirected_output(session: &UserSession) {
    let logs = |flags: &str| session.homing_ok(&format!("logs {flags}"));
    let script = "echo out$HOMING_ATTEMPT; echo err$HOMING_ATTEMPT >&2; exit $((1 - HOMING_ATTEMPT))";
    for home in ["n1", "n2"] {
        let job = session.submit(&format!(
            "--home {home} --workdir /tmp --retries 1 --stdout o.%j --stderr o.%j -- sh -c '{script}'"
        ));
        assert_eq!(logs(&format!("-f {job}")), "out0\nerr0\nout1\nerr1");
        assert_eq!([logs(&job), logs(&format!("-n 1 {job}"))], ["out0\nerr0\nout1\nerr1", "err1"]);
        assert!(
            stderr(&session.homing(&format!("logs {job}")))
                .contains(&format!("goes to /tmp/o.{job} at {home}"))
        );
    }
    let array =
        session.submit("--array 0-1%1 --append --stdout shared -- sh -c 'echo $HOMING_TASK; echo kept >&2'");
    assert_eq!((session.wait(&array), logs(&array)), (0, "0\n1".into()));
    session.run_as(session.user, "rm shared");
    let errors = session.homing_fails(3, &format!("logs {array}_1"));
    assert!(errors.contains("kept") && errors.contains("No such file"), "{errors}");

    // Each line waits until the one before it is stored.
    let homing = cluster_tests::lab::homing().unwrap().display().to_string();
    let say =
        format!("say() {{ echo $1 >&$2; until {homing} logs $HOMING_JOB 2>&1 | grep -q $1; do :; done; }}");
    session.write("turns", &format!("{say}\nsay one 1; say two 2; say three 1; say four 2\n"));
    let job = session.submit("-- sh turns");
    assert_eq!(session.wait(&job), 0);
    assert_eq!(logs(&format!("{job} 2>&1")), "one\ntwo\nthree\nfour");

    session.write("slow.sh", "#!/bin/sh\n#SBATCH -o slow.out\nexec sleep 300\n");
    assert_eq!(session.wait(&session.submit("--sbatch --time 1s slow.sh")), 124);
    assert!(session.read_file("slow.out").contains("DUE TO TIME LIMIT"));
}

fn check_files_are_read_as_their_owner(session: &UserSession) {
    let root = session.for_user(User::Root);
    assert_eq!(root.run_as(User::Root, "sh -c 'umask 077; echo secret >/tmp/roots'").code, 0);
    let job = session.submit("--stdout replaced -- echo own");
    assert_eq!(session.wait(&job), 0);
    session.for_user(User::Colleague).homing_fails(4, &format!("logs {job}"));
    for (replace, code) in
        [("ln -s /tmp/roots", 3), ("ln -s /proc/self/maps", 0), ("ln -s /dev/zero", 0), ("mkfifo", 0)]
    {
        assert_eq!(session.run_as(session.user, &format!("sh -c 'rm replaced; {replace} replaced'")).code, 0);
        for reader in [session, &root] {
            reader.homing_fails(code, &format!("logs {job}"));
        }
    }
}

/// Each hook takes the next job number, for which the submissions compete.
fn check_hooks_beside_submissions(session: &UserSession) {
    let homing = cluster_tests::lab::homing().unwrap().display().to_string();
    let submit = format!(
        "{homing} submit --cpus 0 --on-end 'echo $HOMING_ENDED_JOB >>hooks' -- sh -c 'echo $HOMING_JOB >>programs'"
    );
    session.write("many", &format!("for i in 1 2 3; do for j in $(seq 12); do {submit}; done & done; wait"));
    let sorted = |text: &str| {
        text.lines().map(|line| line.parse::<u64>().unwrap()).collect::<BinaryHeap<_>>().into_sorted_vec()
    };
    let jobs = sorted(&session.run_as(session.user, "sh many").text());
    wait_for("all jobs to end", || session.homing_ok("jobs").lines().count() == 1);
    assert_eq!(
        (jobs.len(), sorted(&session.read_file("programs")), sorted(&session.read_file("hooks"))),
        (36, jobs.clone(), jobs)
    );
}

fn check_hook_and_size(session: &UserSession) {
    let hook = "echo $(id -un) $HOMING_ENDED_JOB $HOMING_ENDED_STATE $HOMING_ENDED_CODE >>ended";
    session.write(
        "job.toml",
        &format!("command = 'echo $HOMING_CPUS; exit 3'\nhold = true\ntime = '1h'\non-end = '{hook}'\n"),
    );
    let [changed, cancelled] = [(); 2].map(|()| session.submit("job.toml"));
    assert!(session.homing_fails(6, &format!("update {changed} --cpus 9999")).contains("no node can ever"));
    session.homing_ok(&format!("update {changed} --cpus 2 --mem 10M"));
    session.homing_ok(&format!("resume {changed}"));
    assert_eq!((session.wait(&changed), session.homing_ok(&format!("logs {changed}"))), (3, "2".into()));
    assert_eq!(session.wait(&format!("end-of-{changed}")), 0);
    session.homing_ok(&format!("cancel {cancelled}"));
    assert_eq!(session.wait(&format!("end-of-{cancelled}")), 0);
    assert_eq!(
        session.read_file("ended"),
        format!("worker {changed} failed 3\nworker {cancelled} cancelled 143\n")
    );
    assert_eq!(session.homing_ok(&format!("jobs {changed} {cancelled}")).lines().count(), 3);

    // The job's home is chosen by the queue, and all nodes are free for its hook.
    let placed = session.submit("--home any --workdir /tmp --on-end true -- true");
    assert_eq!((session.wait(&placed), session.wait(&format!("end-of-{placed}"))), (0, 0));
    let hook = session.job_json(&format!("end-of-{placed}"));
    assert_eq!(hook["home"], session.job_json(&placed)["home"]);

    let root = session.for_user(User::Root);
    root.homing_ok("queue cap --user worker --cpus 7");
    root.homing_ok("drain n2");
    let actions = [
        format!("worker has changed job {changed}: cores 2, memory 10 MiB"),
        "root has set a cap of worker to 7 cores".to_owned(),
        "root has drained n2".to_owned(),
    ];
    wait_for("the events", || actions.iter().all(|action| session.homing_ok("events").contains(action)));
}
