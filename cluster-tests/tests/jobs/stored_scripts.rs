//! Scripts whose files change after they were submitted.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use cluster_tests::lab::{Backend, Lab, User};
use cluster_tests::support::{restart_agents, wait_for};
use cluster_tests::upgrade::Installation;

use crate::jobs::scripts::stderr;
use crate::jobs::session::UserSession;

pub(crate) fn a_job_runs_the_script_that_was_submitted(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let jobs = check_sweep(&session);
    let again = session.homing(&format!("rerun --wait {}", jobs[0]));
    assert!(stderr(&again).contains("--current-script"), "{again:?}");
    assert_eq!(logs(&session, &again.text()), "1 a b point.sh");
    let again = session.homing_ok(&format!("rerun --wait --current-script {}", jobs[0]));
    assert_eq!(logs(&session, &again), "3 a b ./point.sh");

    let gate = session.submit("--cpus 0 sleep 300");
    session.write("gone", "#!/usr/bin/perl -l\n$| = 1; print $0; sleep 300\n");
    session.run_as(User::Root, &format!("chmod +x {}/gone", session.user.home()));
    let array = session.submit(&format!("--cpus 0 --array 1-2 --after-any {gate} gone"));
    assert_eq!(session.run_as(session.user, "rm gone").code, 0);
    session.homing_ok(&format!("cancel {gate}"));
    wait_for("the note", || {
        session.homing_ok("jobs --json").contains("2 of 2 tasks started from the stored")
    });
    wait_for("the copy's path", || !logs(&session, &format!("{array}_1")).is_empty());
    let copy = logs(&session, &format!("{array}_1"));
    assert_eq!(session.run_as(session.user, &format!("cat {copy}")).code, 0);
    assert_ne!(session.run_as(session.user, &format!("chmod +w {copy}")).code, 0);
    assert_ne!(session.run_as(User::Colleague, &format!("cat {copy}")).code, 0);
    session.homing_ok(&format!("cancel {array}"));
    assert_eq!(session.wait(&array), 143);

    for (bytes, is_stored) in [(128 << 10, true), ((128 << 10) + 1, false)] {
        session.write("long.sh", &format!("{}\nexit 4\n", "#".repeat(bytes - 8)));
        let submitted = session.homing("submit --wait long.sh");
        assert_eq!((submitted.code, !stderr(&submitted).contains("not stored")), (4, is_stored));
    }
}

/// Scripts run with a warning while a Raft server or another node runs a release that cannot store them, and are stored afterwards.
pub(crate) fn with_another_version(release: &Path) {
    // Stored scripts have arrived in the same release as this verb.
    let lacks_scripts = !Command::new(release).args(["requeue", "--help"]).output().unwrap().status.success();
    let agent_help = Command::new(release).args(["agent", "--help"]).output().unwrap().stdout;
    let lacks_scratch = !String::from_utf8_lossy(&agent_help).contains("--scratch-dir");
    for old_node in [1, 2] {
        let lab = Lab::new(Backend::Namespaces, 2).unwrap();
        let installation = Installation::new(&lab, old_node, release);
        lab.start_cluster().unwrap();
        let session = UserSession { lab: Arc::new(lab), user: User::Worker };
        let script = b"#SBATCH -t 5\n[ $SLURM_JOBID -gt 0 ] && exit 4\n";
        session.lab.nodes().iter().for_each(|node| node.write_file("/tmp/job.sh", script).unwrap());
        for home in ["n1", "n2"] {
            let submitted = session.homing(&format!("submit --wait --home {home} /tmp/job.sh"));
            let warnings = stderr(&submitted);
            assert_eq!(submitted.code, 4, "{warnings}");
            assert_eq!(
                ["not stored", "SLURM_JOBID"].map(|text| warnings.contains(text)),
                [lacks_scripts; 2],
                "{warnings}"
            );
            // n2 then has to decode a snapshot in which the other version has encoded a job.
            restart_agents(&session.lab, 2..=2, &[], &[]);
        }
        if old_node == 2 && !lacks_scripts && lacks_scratch {
            session.write("/tmp/scratch.sh", "echo $SLURM_TMPDIR\n");
            let warns = |home: &str| {
                stderr(&session.homing(&format!("submit --home {home} /tmp/scratch.sh")))
                    .contains("unset if it starts at n2")
            };
            wait_for("the version of n2 to be known", || warns("n2"));
            assert!(!warns("n1"));
            assert!(
                warns("n2 --env SLURM_TMPDIR=/var/tmp/homing-task-1_0.0/tmp")
                    && !warns("n2 --env SLURM_TMPDIR=/tmp")
            );
        }
        installation.upgrade(&session.lab);
        wait_for("scripts to be stored", || {
            !stderr(&session.homing("submit --wait /tmp/job.sh")).contains("not stored")
        });
        check_sweep(&session);
        assert_eq!(session.wait("1"), 4);
    }
}

/// Submits three versions of one file before any starts, and checks that each runs. Returns the jobs.
fn check_sweep(session: &UserSession) -> [String; 3] {
    let gate = session.submit("--cpus 0 sleep 300");
    let jobs = [1, 2, 3].map(|value| {
        session.write("point.sh", &format!("echo {value} \"$1\" ${{0##/run/*/}}\n"));
        session.submit(&format!("--after-any {gate} point.sh 'a b'"))
    });
    restart_agents(&session.lab, 1..=1, &[], &[]);
    session.homing_ok(&format!("cancel {gate}"));
    let expected = [("1 a b point.sh", true), ("2 a b point.sh", true), ("3 a b ./point.sh", false)];
    for (job, (output, has_note)) in jobs.iter().zip(expected) {
        assert_eq!((session.wait(job), logs(session, job).as_str()), (0, output));
        let row = session.job_json(job);
        assert_eq!(row["note"].as_str().unwrap().contains("stored script"), has_note, "{row}");
    }
    jobs
}

fn logs(session: &UserSession, job: &str) -> String {
    session.homing_ok(&format!("logs {job}"))
}
