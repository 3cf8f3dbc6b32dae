use super::*;

#[test]
fn reload_keeps_only_live_processes() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("care.json");
    let own = procfs::process(std::process::id()).unwrap();
    let mut sleeper = std::process::Command::new("sleep").arg("60").spawn().unwrap();
    let mut managed = ManagedProcesses::load(file.clone()).unwrap();
    managed.manage(&own);
    managed.manage(&procfs::process(sleeper.id()).unwrap());
    managed.record_migration(own.pid, 12);
    assert_eq!(ManagedProcesses::load(file.clone()).unwrap().pids().len(), 2);
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
    let reloaded = ManagedProcesses::load(file).unwrap();
    assert_eq!(reloaded.pids(), [own.pid]);
    assert_eq!(reloaded.get(own.pid).unwrap().last_pause_us, Some(12));
    assert_eq!(reloaded.get(own.pid).unwrap().moves, 1);
    assert_eq!(reloaded.snapshot(own.pid).unwrap().comm, own.comm);
}

#[test]
fn exec_of_a_long_idle_process_is_detected() {
    use std::process::{Command, Stdio};

    let dir = tempfile::tempdir().unwrap();
    let mut managed = ManagedProcesses::load(dir.path().join("care.json")).unwrap();
    let mut command = Command::new("sh");
    let mut shell = command.args(["-c", "read x; exec sleep 60"]).stdin(Stdio::piped()).spawn().unwrap();
    let pid = shell.id();
    managed.manage(&procfs::process(pid).unwrap());
    let is_idle =
        |managed: &ManagedProcesses| managed.last_reading(pid).is_some_and(|reading| !reading.has_changed());
    while !is_idle(&managed) {
        managed.poll();
    }
    (0..4 * FULL_POLL_PERIOD).for_each(|_| managed.poll());
    assert!(is_idle(&managed));
    drop(shell.stdin.take());
    while managed.last_reading(pid).unwrap().process.comm != "sleep" {
        managed.poll();
    }
    shell.kill().unwrap();
    shell.wait().unwrap();
    (0..2).for_each(|_| managed.poll());
    assert!(managed.pids().is_empty());
}

#[test]
fn a_reused_pid_is_another_process() {
    let dir = tempfile::tempdir().unwrap();
    let mut managed = ManagedProcesses::load(dir.path().join("care.json")).unwrap();
    let own = procfs::process(std::process::id()).unwrap();
    managed.manage(&own);
    managed.record_migration(own.pid, 12);
    managed.manage(&Process { start_ticks: own.start_ticks + 1, ..own.clone() });
    assert_eq!(managed.get(own.pid).unwrap().moves, 0);
    managed.poll();
    assert_eq!(managed.get(own.pid), None);
}

#[test]
fn user_at_the_limit_does_not_block_other_users() {
    let dir = tempfile::tempdir().unwrap();
    let mut managed = ManagedProcesses::load(dir.path().join("care.json")).unwrap();
    let own = procfs::process(std::process::id()).unwrap();
    let mut manage = |pid, uid| {
        managed.manage_descendant(&Process { pid, uids: [uid; 3], ..own.clone() }, RunMark::new(1, 1))
    };
    assert_eq!((0..2000).filter(|number| manage(5_000_000 + number, 1000)).count(), PROCESSES_PER_USER_MAX);
    assert!(manage(6_000_000, 1001));
    assert_eq!(managed.users_at_limit().collect::<Vec<_>>(), [1000]);
}

#[test]
fn a_node_manages_at_most_16384_processes() {
    let dir = tempfile::tempdir().unwrap();
    let mut managed = ManagedProcesses::load(dir.path().join("care.json")).unwrap();
    let own = procfs::process(std::process::id()).unwrap();
    let manage = |number: &u32| {
        let process = Process { pid: 5_000_000 + number, uids: [1000 + number % 100; 3], ..own.clone() };
        managed.manage_descendant(&process, RunMark::new(1, 1))
    };
    assert_eq!((0..16_385).filter(manage).count(), 16_384);
    assert!(matches!(managed.reached_limit(2000), Some(ManagementLimit::ProcessesPerNode)));
}
