use super::*;
use cluster::queue::{ExecEnvironment, JobOwner};
use machine::procfs;

const TASK: TaskId = TaskId { job: 71, index: 3 };

fn launch() -> Launch {
    Launch {
        task: TASK,
        attempt: 1,
        owner: JobOwner { uid: 0, gid: 0, groups: vec![], name: None },
        submitted_unix_ms: 7,
        command: vec![b"/bin/true".to_vec()],
        setting: ExecEnvironment::in_dir(b"/".to_vec()),
        time_limit_ms: None,
        agent: "/run/none.sock".into(),
        wardens: "/run/none".into(),
        boot_id: Some(procfs::boot_id()),
        is_prefetched: false,
        options: cluster::queue::JobOptions::default(),
    }
}

#[test]
fn a_record_follows_the_attempt_lifecycle() {
    let dir = tempfile::tempdir().unwrap();
    let record = TaskRecord::for_attempt(dir.path(), TASK, 1);
    assert!(matches!(record.inspect().unwrap(), RecordState::Absent));
    record.create(&launch()).unwrap();
    assert_eq!(record.read_launch().unwrap(), launch());
    let lock = record.lock().unwrap().unwrap();
    assert!(matches!(record.inspect().unwrap(), RecordState::ParentAlive(None)));
    let own = StartedProcess::from_process(&procfs::process(std::process::id()).unwrap());
    record.write_started(&lock, &own).unwrap();
    assert!(own.process().is_some());
    assert!(StartedProcess { start_ticks: 1, ..own.clone() }.process().is_none());
    drop(lock);
    let RecordState::NoParent(Some(started), lock) = record.inspect().unwrap() else {
        panic!("expected a record without a parent")
    };
    assert_eq!(started, own);
    let status = FinalStatus::from_end(AttemptEnd::Exit(3));
    record.write_status(&lock, &status).unwrap();
    assert!(matches!(record.inspect().unwrap(), RecordState::Ended(found) if found == status));
    assert_eq!(TaskRecord::list(dir.path()), [(TASK, record.clone())]);
    assert_eq!(record.attempt(), Some(1));
    record.remove().unwrap();
    assert!(TaskRecord::list(dir.path()).is_empty());
}

#[test]
fn a_record_is_replaced_only_for_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let record = TaskRecord::for_attempt(dir.path(), TASK, 1);
    record.create(&launch()).unwrap();
    let status = FinalStatus::from_end(AttemptEnd::Exit(3));
    record.write_status(&record.lock().unwrap().unwrap(), &status).unwrap();
    record.create(&Launch { agent: "/run/other.sock".into(), ..launch() }).unwrap();
    assert_eq!(record.status().unwrap(), Some(status));
    record.create(&Launch { submitted_unix_ms: 8, ..launch() }).unwrap();
    assert_eq!(record.status().unwrap(), None);
}

#[test]
fn no_remains_of_a_power_cut_let_the_program_start_again() {
    let files = [LAUNCH_FILE, LOCK_FILE, STARTED_PROCESS_FILE, STATUS_FILE];
    // Each file is intact, truncated or lost.
    for fates in 0..3_u32.pow(4) {
        let dir = tempfile::tempdir().unwrap();
        let record = TaskRecord::for_attempt(dir.path(), TASK, 1);
        record.create(&Launch { boot_id: Some("earlier".into()), ..launch() }).unwrap();
        let own = StartedProcess::from_process(&procfs::process(std::process::id()).unwrap());
        let lock = record.lock().unwrap().unwrap();
        record.write_started(&lock, &own).unwrap();
        record.write_status(&lock, &FinalStatus::from_end(AttemptEnd::Exit(3))).unwrap();
        drop(lock);
        let fate = |position| fates / 3_u32.pow(position) % 3;
        for (position, name) in (0..).zip(files) {
            match fate(position) {
                0 => {}
                1 => fs::write(record.dir().join(name), b"").unwrap(),
                _ => fs::remove_file(record.dir().join(name)).unwrap(),
            }
        }
        let expected =
            if fate(3) == 0 { RecordPhase::Ended(AttemptEnd::Exit(3)) } else { RecordPhase::ParentDied };
        assert_eq!(record.inspect().unwrap().phase(0), expected, "{fates}");
    }
}

#[test]
fn an_unclaimed_attempt_and_one_of_a_release_can_start_after_a_reboot() {
    let dir = tempfile::tempdir().unwrap();
    let [unclaimed, released] = [1, 2].map(|attempt| TaskRecord::for_attempt(dir.path(), TASK, attempt));
    unclaimed.create(&Launch { boot_id: Some("earlier".into()), ..launch() }).unwrap();
    unclaimed.create(&launch()).unwrap();
    released.create(&Launch { attempt: 2, boot_id: None, ..launch() }).unwrap();
    for record in [unclaimed, released] {
        assert_eq!(record.inspect().unwrap().phase(0), RecordPhase::NotStarted);
    }
}

#[test]
fn a_prefetched_record_is_replaced_only_if_it_can_never_start() {
    let dir = tempfile::tempdir().unwrap();
    let [unused, started, interrupted] =
        [1, 2, 3].map(|attempt| TaskRecord::for_attempt(dir.path(), TASK, attempt));
    let prefetched = Launch { is_prefetched: true, ..launch() };
    unused.create(&prefetched).unwrap();
    unused.create(&launch()).unwrap();
    unused.create(&prefetched).unwrap();
    assert_eq!(unused.read_launch().unwrap(), launch(), "a parent may have a permit for an ordinary record");

    started.create(&prefetched).unwrap();
    let RecordState::Prefetched(lock) = started.inspect().unwrap() else { panic!("expected the lock") };
    let (agent, parent) = machine::sys::fds::socket_pair().unwrap();
    machine::sys::fds::send(agent.as_fd(), b"go", Some(lock.fd())).unwrap();
    drop((lock, agent));
    started.create(&launch()).unwrap();
    assert_eq!(
        started.inspect().unwrap().phase(0),
        RecordPhase::Starting,
        "a permit in flight holds the lock"
    );
    let (_, passed) = machine::sys::fds::receive(parent.as_fd(), &mut [0; 2]).unwrap();
    let own = StartedProcess::from_process(&procfs::process(std::process::id()).unwrap());
    started.write_started(&RecordLock::from_passed_fd(passed.unwrap()), &own).unwrap();
    started.create(&launch()).unwrap();
    assert_eq!(started.read_started_process().unwrap(), Some(own));

    interrupted.create(&Launch { boot_id: Some("earlier".into()), ..prefetched }).unwrap();
    assert_eq!(interrupted.inspect().unwrap().phase(0), RecordPhase::ParentDied);
}

#[test]
fn an_empty_file_replaces_a_record_without_output() {
    let dir = tempfile::tempdir().unwrap();
    let record = TaskRecord::for_attempt(dir.path(), TASK, 1);
    record.create(&launch()).unwrap();
    assert!(!record.was_empty());
    record.replace_with_empty_marker().unwrap();
    assert!(record.was_empty() && !record.dir().exists());
    let listed = TaskRecord::list(dir.path());
    let [(TASK, marker)] = &listed[..] else { panic!("expected only the empty file: {listed:?}") };
    assert_eq!(marker.dir().metadata().unwrap().len(), 0);
    marker.remove().unwrap();
    assert!(!record.was_empty());
}

#[test]
fn a_status_longer_than_the_reserved_space_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let record = TaskRecord::for_attempt(dir.path(), TASK, 1);
    record.create(&launch()).unwrap();
    let lock = record.lock().unwrap().unwrap();
    let end = AttemptEnd::Lost { reason: "x".repeat(2 * PREALLOCATED_BYTES) };
    record.write_status(&lock, &FinalStatus::from_end(end.clone())).unwrap();
    assert_eq!(record.status().unwrap().unwrap().end, end);
}

#[test]
fn files_of_earlier_releases_are_read() {
    let started: StartedProcess = serde_json::from_str(r#"{"pid":7,"start_ticks":9,"boot_id":"b"}"#).unwrap();
    assert_eq!((started.subreaper, started.owner), (None, None));
    let status: FinalStatus = serde_json::from_str(r#"{"end":{"Exit":3},"dropped_bytes":0}"#).unwrap();
    assert_eq!(status, FinalStatus::from_end(AttemptEnd::Exit(3)));
}

#[test]
fn a_cancellation_does_not_erase_an_imposed_end() {
    let jobs = tempfile::tempdir().unwrap();
    let record = TaskRecord::for_attempt(jobs.path(), TASK, 1);
    record.create(&launch()).unwrap();
    record.request_stop().unwrap();
    assert_eq!((record.is_stop_requested(), record.requested_attempt_end()), (true, None));
    let end = AttemptEnd::out_of_memory(608 << 20, 20 << 20);
    record.request_stop_with_result(&end).unwrap();
    record.request_stop().unwrap();
    assert_eq!(record.requested_attempt_end().as_ref(), Some(&end));
    assert_eq!(
        (end.exit_code(), end.to_string().as_str()),
        (137, "out of memory: 608 MiB used, limit 20 MiB")
    );
}

#[test]
fn a_record_is_suspended_only_until_its_program_may_run_again() {
    let dir = tempfile::tempdir().unwrap();
    let record = TaskRecord::for_attempt(dir.path(), TASK, 1);
    record.create(&Launch { boot_id: Some("earlier".into()), ..launch() }).unwrap();
    let (lock, cause) = (record.lock().unwrap().unwrap(), cluster::queue::SuspendCause::Shutdown);
    record
        .write_started(&lock, &StartedProcess::from_process(&procfs::process(std::process::id()).unwrap()))
        .unwrap();
    let usage = HomeUsage { started_unix_ms: 1, ended_unix_ms: 2, cpu_ms: 0, peak_memory_bytes: 0 };
    let suspended = SuspendedAttempt {
        rollback: None,
        kept: cluster::queue::KeptTask::default(),
        number: 2,
        cause,
        resume_error: None,
        guesses_receipt: None,
        run_ms: 1,
        is_warned: false,
        dropped_bytes: 0,
        usage,
    };
    record.write_suspended(&lock, &suspended).unwrap();
    assert_eq!(record.inspect().unwrap().phase(2), RecordPhase::Starting, "the recorded program is gone");
    drop(lock);
    let phases = [1, 2].map(|reported| record.inspect().unwrap().phase(reported));
    assert_eq!(phases, [false, true].map(|is_reported| RecordPhase::Suspended { is_reported }));
    record.clear_suspended(&record.lock().unwrap().unwrap()).unwrap();
    assert_eq!(record.inspect().unwrap().phase(2), RecordPhase::ParentDied);
}
