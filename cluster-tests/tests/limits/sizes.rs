//! Programs exactly at a size limit migrate, and programs just above it are refused.

use cluster_tests::lab::{Ground, Program, User, homing};
use cluster_tests::support::{PATIENCE, cluster, migrate, times, wait_for};

use crate::subject::{Subject, assert_refused};

pub(crate) fn threads(ground: Ground) {
    at_the_limit(ground, "threads", 4096, "4097 threads");
}

pub(crate) fn mappings(ground: Ground) {
    at_the_limit(ground, "mappings", 30_000, "30001 mappings");
}

fn at_the_limit(ground: Ground, kind: &str, most: u32, refusal: &str) {
    let lab = cluster(ground, 3);
    let mut subject = Subject::start(&lab, &format!("{kind} {most}"));
    ["n2", "n3", "home"].into_iter().for_each(|to| subject.go(&lab, to));
    drop(subject);
    let subject = Subject::start(&lab, &format!("{kind} {}", most + 1));
    assert_refused(&lab, subject.pid(), refusal);
}

/// The process image with these threads does not fit in one message.
pub(crate) fn threads_made_away(ground: Ground) {
    let lab = cluster(ground, 2);
    let mut subject = Subject::start(&lab, "threads 400 later");
    migrate(&lab, subject.pid(), "n2");
    assert_eq!(subject.ask("grow"), "ready");
    subject.go(&lab, "home");
}

pub(crate) fn family(ground: Ground) {
    let lab = cluster(ground, 2);
    let processes = times(100, 340);
    let mut subject = Subject::start(&lab, &format!("family {processes}"));
    subject.go(&lab, "n2");
    assert_eq!(lab.node(2).bodies().unwrap().len(), processes);
    subject.go(&lab, "home");
}

pub(crate) fn pins(ground: Ground) {
    let lab = cluster(ground, 1);
    let (node, homing) = (lab.node(1), homing().unwrap());
    let script = r#"for _ in {1..1024}; do sleep 10000 & "$0" pin -q $! || exit; printf .; done; wait"#;
    let crowd = node.exec(&Program::new("bash").args(&["-c", script, &homing.to_string_lossy()])).unwrap();
    for pinned in 1..=1024 {
        crowd.wait_for_output(PATIENCE, |output| output.len() >= pinned).unwrap();
    }
    let _run = node.start_homing_as(User::Colleague, &["run", "--", "sleep", "1000"]).unwrap();
    wait_for("the other user's run in ps", || node.homing(&["ps"]).unwrap().text().contains("colleague"));
}
