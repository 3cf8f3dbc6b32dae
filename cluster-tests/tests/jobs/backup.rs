//! `homing backup`.

use cluster_tests::lab::{Backend, Lab, LabNode, User};
use cluster_tests::support::wait_for;
use serde_json::Value;

use super::session::UserSession;

/// n1 to n3 are the Raft servers. The agent of n4 runs throughout, and has seen a later state than the backup's.
pub(super) fn a_cluster_is_restored_after_the_loss_of_its_servers(backend: Backend) {
    let lab = Lab::new(backend, 4).unwrap();
    lab.start_cluster_with_servers(3).unwrap();
    let session = UserSession::in_lab(lab);
    let (lab, root) = (&session.lab, session.for_user(User::Root));
    let on_n4 = |line: &str| lab.node(4).homing(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let until_stopped = "sh -c 'until [ -e /tmp/stop ]; do sleep 0.1; done; echo survived'";
    let running = session.submit(&format!("--home n4 -- {until_stopped}"));
    let started_later = session.submit(&format!("--home n4 --cpus 0 --hold -- {until_stopped}"));
    let waiting = session.submit(&format!("--home n4 --after {running} -- echo once"));
    let on_lost_server = session.submit("--home n3 -- true");
    assert_eq!(session.wait(&on_lost_server), 0);
    wait_for("the first job", || session.job_json(&running)["pid"].is_u64());

    assert!(session.homing_fails(4, "backup create /tmp/backup").contains("sudo"));
    assert_eq!(on_n4("backup create /tmp/backup").code, 6);
    assert!(root.homing_fails(1, "backup create /var/lib/homing/node.json").contains("is not a backup"));
    root.homing_ok("backup create /tmp/backup");
    let later = session.submit(&format!("--home n4 --cpus 0 -- {until_stopped}"));
    session.homing_ok(&format!("resume {started_later}"));
    for job in [&later, &started_later] {
        wait_for("the later jobs", || session.job_json(job)["pid"].is_u64());
    }

    assert!(root.homing_fails(6, "backup restore /tmp/backup").contains("agent is running"));
    lab.node(1).kill_agent();
    assert!(root.homing_fails(6, "backup restore /tmp/backup").contains("on the Raft server"));
    [2, 3].into_iter().for_each(|number| lab.node(number).kill_agent());
    lab.node(1).run(&["sh", "-c", "rm -r /var/lib/homing/* && head -c -1 /tmp/backup >/tmp/cut"]).unwrap();
    assert!(root.homing_fails(1, "backup restore /tmp/cut").contains("cut short"));
    lab.node(1).run(&["install", "-m", "666", "/tmp/backup", "/tmp/open"]).unwrap();
    assert!(root.homing_fails(4, "backup restore /tmp/open").contains("other than root"));
    let restored: Value = serde_json::from_str(&root.homing_ok("backup restore /tmp/backup --json")).unwrap();
    assert_eq!(restored["held_jobs"].to_string(), format!("[{started_later},{waiting}]"));
    lab.node(1).start_agent().unwrap();

    wait_for("n4 to follow the restored server", || on_n4(&format!("jobs {later}")).code == 3);
    assert!(!root.homing_ok("nodes").contains("n2"));
    for job in [&later, &started_later] {
        wait_for("the warning", || {
            root.homing_ok("events").contains(&format!("job {job} still runs as n4/"))
        });
    }
    lab.node(4).run(&["touch", "/tmp/stop"]).unwrap();
    assert_eq!(
        (session.wait(&running), session.homing_ok(&format!("logs {running}"))),
        (0, "survived".into())
    );
    assert_eq!(session.job_json(&waiting)["state"], "held");
    assert!(session.homing_ok(&format!("jobs {waiting}")).contains("may have run since"));
    assert!(session.homing_ok("events").contains("old, and held 2 jobs"));
    assert_eq!(session.job_json(&on_lost_server)["home"], "n3");
    session.homing_ok(&format!("resume {waiting}"));
    assert_eq!((session.wait(&waiting), session.homing_ok(&format!("logs {waiting}"))), (0, "once".into()));
    let new = session.submit("-- true");
    assert!(new.parse::<u64>().unwrap() > 1_000_000, "{new}");

    [2, 3].into_iter().for_each(|number| lab.node(number).start_agent().unwrap());
    for node in [lab.node(2), lab.node(3)] {
        let message = format!("{} was removed", node.name());
        wait_for("a former server to learn of its removal", || {
            String::from_utf8_lossy(&node.homing(&["nodes"]).unwrap().stderr).contains(&message)
        });
    }
    // Without n1, nothing repeats the report, and n4 starts without knowing the members.
    lab.nodes().iter().for_each(LabNode::kill_agent);
    lab.nodes()[1..].iter().for_each(|node| node.start_agent().unwrap());
    let saved = lab.node(2).homing(&["backup", "create", "/tmp/former", "--json"]).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&saved.output).unwrap()["has_quorum"], false);
    assert_ne!(on_n4(&format!("jobs {on_lost_server}")).code, 0, "n4 has the former servers' queue");
    lab.node(1).start_agent().unwrap();
    let refused = lab.node(2).homing(&["submit", "--", "true"]).unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("n2 was removed"), "{refused:?}");
    [2, 3].into_iter().for_each(|number| lab.node(number).kill_agent());
    assert_eq!(lab.node(2).homing(&["leave", "--force"]).unwrap().code, 0);
    assert_eq!(lab.node(2).join(&root.homing_ok("token create --role server")).unwrap().code, 0);
    lab.node(2).start_agent().unwrap();
    wait_for("n2 to have the queue", || lab.node(2).homing(&["jobs", &new]).unwrap().code == 0);
}
