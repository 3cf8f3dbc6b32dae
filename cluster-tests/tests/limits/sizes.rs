//! Programs exactly at a size limit migrate, and programs just above it are refused.

use cluster_tests::lab::{Backend, Program, User, homing};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, is_full, migrate, wait_for};

use crate::limits::subject::{LimitsProgram, assert_refused};

pub(crate) fn a_process_at_the_thread_limit_migrates(backend: Backend) {
    check_limit(backend, "threads", 4096, "4097 threads");
}

pub(crate) fn a_process_at_the_mapping_limit_migrates(backend: Backend) {
    check_limit(backend, "mappings", 30_000, "30001 mappings");
}

fn check_limit(backend: Backend, kind: &str, limit: u32, refusal: &str) {
    let lab = cluster(backend, 3);
    let mut subject = LimitsProgram::start(&lab, &format!("{kind} {limit}"));
    ["n2", "n3", "home"].into_iter().for_each(|to| subject.migrate_and_check(&lab, to));
    drop(subject);
    let subject = LimitsProgram::start(&lab, &format!("{kind} {}", limit + 1));
    assert_refused(&lab, subject.pid(), refusal);
}

/// The process image with these threads does not fit in one message.
pub(crate) fn threads_created_at_a_guest_come_home(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut subject = LimitsProgram::start(&lab, "threads 400 later");
    migrate(&lab, subject.pid(), "n2");
    assert_eq!(subject.send_command("grow"), "ready");
    subject.migrate_and_check(&lab, "home");
}

pub(crate) fn hundreds_of_processes_migrate_together(backend: Backend) {
    let lab = cluster(backend, 2);
    let processes = if is_full() { 340 } else { 100 };
    let mut subject = LimitsProgram::start(&lab, &format!("family {processes}"));
    subject.migrate_and_check(&lab, "n2");
    assert_eq!(lab.node(2).bodies().unwrap().len(), processes);
    subject.migrate_and_check(&lab, "home");
}

pub(crate) fn pins(backend: Backend) {
    let lab = cluster(backend, 1);
    let (node, homing) = (lab.node(1), homing().unwrap());
    let script = r#"for _ in {1..1024}; do sleep 10000 & "$0" pin -q $! || exit; printf .; done; wait"#;
    let crowd = node.exec(&Program::new("bash").args(&["-c", script, &homing.to_string_lossy()])).unwrap();
    for pinned in 1..=1024 {
        crowd.wait_for_output(WAIT_TIMEOUT, |output| output.len() >= pinned).unwrap();
    }
    let _run = node.start_homing_as(User::Colleague, &["run", "--", "sleep", "1000"]).unwrap();
    wait_for("the other user's run in ps", || node.homing(&["ps"]).unwrap().text().contains("colleague"));
}
