//! Tests of user IDs that differ between nodes, and of rebooting a node.

use cluster_tests::lab::{Backend, Lab, LabNode, User, homing};
use cluster_tests::support::{WAIT_TIMEOUT, wait_for};

use crate::jobs::session::{UserSession, start_at};

/// Runs `homing` at a node, and returns its exit code and all that it has printed.
pub(crate) fn homing_at(node: &LabNode, user: User, line: &str) -> (i32, String) {
    let line = format!("{} {line}", homing().unwrap().display());
    let finished = start_at(node, user, &line).finish(WAIT_TIMEOUT).unwrap();
    (finished.code, finished.text() + &String::from_utf8_lossy(&finished.stderr))
}

pub(crate) fn a_job_never_runs_as_another_user_with_the_same_uid(backend: Backend) {
    let session = UserSession::new(backend, 3);
    let other = session.lab.node(2);
    let passwd = String::from_utf8(other.read_file("/etc/passwd").unwrap()).unwrap();
    other.write_file("/etc/passwd", passwd.replace("\nworker:", "\neve:").as_bytes()).unwrap();
    let mismatch = format!("uid {} is worker here, but eve at n2", User::Worker.id());
    wait_for("doctor to report the mismatch", || session.homing("doctor").text().contains(&mismatch));
    let report = session.homing("doctor").text();
    assert!(report.contains("sudo homing doctor") && !report.contains("is not writable"), "{report}");

    assert!(session.homing_fails(4, "submit --home n2 -- id -un").contains(&mismatch));
    let elsewhere = session.submit("--home any --not-node n1 --array 0-3 -- sh -c 'id -un; hostname'");
    assert_eq!(session.wait(&elsewhere), 0);
    for task in 0..4 {
        assert_eq!(session.homing_ok(&format!("logs {elsewhere}_{task}")), "worker\nn3");
    }
    let waiting = session.submit("--cpus 0 -- sleep 4259");
    let shown = || homing_at(other, User::Worker, &format!("jobs {waiting} --json")).1;
    wait_for("n2 to list the job", || shown().contains("sleep"));
    assert!(shown().contains("worker") && !shown().contains("4259"), "{}", shown());
    let (code, text) = homing_at(other, User::Worker, &format!("cancel {waiting}"));
    assert!(code == 4 && text.contains("belongs to worker"), "{text}");
    let colleague = session.for_user(User::Colleague);
    assert_eq!(colleague.wait(&colleague.submit("--home n2 -- true")), 0);

    // A home that cannot be asked at submission compares the names itself.
    other.kill_agent();
    let unchecked = session.submit("--home n2 -- id -un");
    other.start_agent().unwrap();
    assert_eq!(session.wait(&unchecked), 125);
    let job = session.job_json(&unchecked);
    assert!(job["note"].as_str().unwrap().contains("is eve there, but worker"), "{job}");
}

pub(crate) fn a_new_cluster_has_the_newest_storage_format(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let status: serde_json::Value = serde_json::from_str(&session.homing_ok("raft status --json")).unwrap();
    assert_eq!(status["raft"]["storage_format"], 4);
}

/// The first job of a cluster at format 1 is stored without its owner's name.
pub(crate) fn a_job_without_its_owners_name_stays_private(backend: Backend) {
    let lab = Lab::new(backend, 3).unwrap();
    let passwd = String::from_utf8(lab.node(2).read_file("/etc/passwd").unwrap()).unwrap();
    lab.node(2).write_file("/etc/passwd", passwd.replace("\nworker:", "\neve:").as_bytes()).unwrap();
    lab.start_cluster_at_format_1().unwrap();
    let session = UserSession::in_lab(lab);
    let job = session.submit("--cpus 0 -- perl -le '$| = 1; print 4259001; sleep 300'");
    let [as_eve, as_owner] = [2, 3].map(|number| {
        let node = session.lab.node(number);
        move |line: String| homing_at(node, User::Worker, &line)
    });
    wait_for("the owner to get the output", || as_owner(format!("logs {job}")).1.contains("4259001"));
    wait_for("n2 to list the job", || as_eve(format!("jobs {job}")).1.contains("perl"));
    for verb in ["jobs --json", "show", "slurm scontrol show job", "logs", "rerun", "cancel"] {
        let (code, text) = as_eve(format!("{verb} {job}"));
        assert!(!text.contains("4259001"), "{verb}: {text}");
        assert!(code == 4 || !["logs", "rerun", "cancel"].contains(&verb), "{verb}: {code}: {text}");
    }
    assert_eq!(as_owner(format!("cancel {job}")).0, 0);
    assert_eq!(session.wait(&job), 143);
}

pub(crate) fn drain_waits_until_the_machine_can_be_rebooted(backend: Backend) {
    let session = UserSession::new(backend, 2);
    let (node, root) = (session.node(), session.for_user(User::Root));
    let job = session.start_bystander();
    let program = session.start_homing("run -- sleep 4501");
    wait_for("the program to be managed", || session.homing_ok("ps").contains("sleep 4501"));

    assert!(homing_at(node, User::Root, "drain n1").1.contains("end with it"));
    let waiting = |text: &str| {
        let (code, printed) = homing_at(node, User::Root, "drain n1 --wait --timeout 5s");
        assert!(code == 7 && printed.contains(text), "{code}: {printed}");
    };
    waiting("1 task to end");
    job.finish(&session);
    waiting(&format!("n1/{} of worker", program.pid()));

    let drain = root.start_homing("drain n1 --wait --json");
    node.run(&["kill", &program.pid().to_string()]).unwrap();
    program.finish(WAIT_TIMEOUT).unwrap();
    let drained = drain.finish(WAIT_TIMEOUT).unwrap();
    let messages = String::from_utf8_lossy(&drained.stderr);
    assert!(drained.code == 0 && messages.contains("n1 can be rebooted"), "{messages}");
    let report: serde_json::Value = serde_json::from_str(&drained.text()).unwrap();
    assert_eq!(
        (&report["processes"], &report["loses_quorum"]),
        (&serde_json::json!([]), &serde_json::json!(true))
    );

    assert_eq!(homing_at(node, User::Worker, "reclaim").0, 4);
    root.homing_ok("reclaim");
    assert!(homing_at(node, User::Root, "undrain n1").1.contains("is still reclaimed"));
}
