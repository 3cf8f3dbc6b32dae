use super::*;
use cluster::queue::{Owner, Setting};
use machine::proc;

const TASK: TaskId = TaskId { job: 71, index: 3 };

fn launch() -> Launch {
    Launch {
        task: TASK,
        attempt: 1,
        owner: Owner { uid: 0, gid: 0, groups: vec![] },
        submitted_unix_ms: 7,
        command: vec![b"/bin/true".to_vec()],
        setting: Setting::of(b"/".to_vec()),
        time_limit_ms: None,
        agent: "/run/none.sock".into(),
        wardens: "/run/none".into(),
    }
}

#[test]
fn a_record_tells_what_was_and_what_is() {
    let dir = tempfile::tempdir().unwrap();
    let record = Record::of(dir.path(), TASK, 1);
    assert!(matches!(record.look().unwrap(), Look::Absent));
    record.create(&launch()).unwrap();
    assert_eq!(record.launch().unwrap(), launch());
    let lock = record.lock().unwrap().unwrap();
    assert!(matches!(record.look().unwrap(), Look::Alive(None)));
    let own = Started::of(&proc::process(std::process::id()).unwrap());
    record.write_started(&lock, &own).unwrap();
    assert!(own.process().is_some());
    assert!(Started { start_ticks: 1, ..own.clone() }.process().is_none());
    drop(lock);
    let Look::Alone(Some(started), lock) = record.look().unwrap() else { panic!("expected a record without a parent") };
    assert_eq!(started, own);
    let status = Status::plain(End::Exit(3));
    record.write_status(&lock, &status).unwrap();
    assert!(matches!(record.look().unwrap(), Look::Ended(found) if found == status));
    assert_eq!(Record::all(dir.path()), [(TASK, record.clone())]);
    assert_eq!(record.attempt(), Some(1));
    record.remove().unwrap();
    assert!(Record::all(dir.path()).is_empty());
}

#[test]
fn a_record_stays_unless_it_is_of_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let record = Record::of(dir.path(), TASK, 1);
    record.create(&launch()).unwrap();
    let status = Status::plain(End::Exit(3));
    record.write_status(&record.lock().unwrap().unwrap(), &status).unwrap();
    record.create(&Launch { agent: "/run/other.sock".into(), ..launch() }).unwrap();
    assert_eq!(record.status().unwrap(), Some(status));
    record.create(&Launch { submitted_unix_ms: 8, ..launch() }).unwrap();
    assert_eq!(record.status().unwrap(), None);
}

#[test]
fn what_is_longer_than_its_room_is_written_too() {
    let dir = tempfile::tempdir().unwrap();
    let record = Record::of(dir.path(), TASK, 1);
    record.create(&launch()).unwrap();
    let lock = record.lock().unwrap().unwrap();
    let end = End::Lost { reason: "x".repeat(2 * RESERVED_BYTES) };
    record.write_status(&lock, &Status::plain(end.clone())).unwrap();
    assert_eq!(record.status().unwrap().unwrap().end, end);
}

#[test]
fn files_of_earlier_releases_are_read() {
    let started: Started = serde_json::from_str(r#"{"pid":7,"start_ticks":9,"boot_id":"b"}"#).unwrap();
    assert_eq!((started.subreaper, started.owner), (None, None));
    let status: Status = serde_json::from_str(r#"{"end":{"Exit":3},"dropped_bytes":0}"#).unwrap();
    assert_eq!(status, Status::plain(End::Exit(3)));
}

#[test]
fn a_cancellation_does_not_erase_an_imposed_end() {
    let jobs = tempfile::tempdir().unwrap();
    let record = Record::of(jobs.path(), TASK, 1);
    record.create(&launch()).unwrap();
    record.set_unwanted().unwrap();
    assert_eq!((record.is_unwanted(), record.imposed_end()), (true, None));
    let end = End::out_of_memory(608 << 20, 20 << 20);
    record.impose_end(&end).unwrap();
    record.set_unwanted().unwrap();
    assert_eq!(record.imposed_end().as_ref(), Some(&end));
    assert_eq!((end.code(), end.to_string().as_str()), (137, "out of memory: 608 MiB used, limit 20 MiB"));
}
