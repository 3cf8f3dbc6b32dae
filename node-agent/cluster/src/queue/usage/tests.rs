use transport::wire::stored;

use super::*;
use crate::queue::{Command, FINISHED_PER_UID_MAX, Home, JobOwner, JobSpec, Submission};

const HOME: NodeId = NodeId([1; 32]);
const GUEST: NodeNumber = NodeNumber(2);
const TASK: TaskId = TaskId { job: 1, index: 0 };
const ANA: u32 = 1000;

fn submit(queue: &mut Queue, retries: u32) {
    let spec = JobSpec { retries, ..JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any) };
    let owner = JobOwner { uid: ANA, gid: ANA, groups: vec![], name: None };
    queue
        .apply(Command::Submit(Box::new(Submission { owner, origin: HOME, spec, at_unix_ms: 100 })))
        .unwrap();
}

fn queue_with_job(format: StorageFormat, retries: u32) -> Queue {
    let mut queue = Queue::default();
    queue.raise_format(format);
    submit(&mut queue, retries);
    queue
}

/// Runs an attempt for 50 ms, and returns the command that has ended it.
fn run(queue: &mut Queue, attempt: u32, start: u64, status: u8, guests: &[(NodeNumber, u64)]) -> Command {
    queue.apply(Command::Claim { task: TASK, attempt, node: HOME, at_unix_ms: start }).unwrap();
    let usage = AttemptUsage { home_cpu_ms: 10, guest_cpu_ms: guests.to_vec(), ..AttemptUsage::default() };
    let end = AttemptEnd::Exit(status);
    let ended = Command::Ended {
        task: TASK,
        attempt,
        node: HOME,
        end,
        at_unix_ms: start + 50,
        usage,
        claimed_unix_ms: None,
    };
    queue.apply(ended.clone()).unwrap();
    ended
}

fn sum(queue: &Queue) -> Totals {
    let mut sum = Totals::default();
    queue.ledger().totals(0..u64::MAX).values().for_each(|totals| sum.merge(totals));
    sum
}

#[test]
fn each_attempt_counts_once_and_outlives_its_job() {
    let mut queue = queue_with_job(StorageFormat::V2, 1);
    let first = run(&mut queue, 0, 120, 1, &[(GUEST, 30)]);
    assert!(queue.apply(first).is_err());
    let second = run(&mut queue, 1, 175, 0, &[]);
    assert!(queue.apply(second).is_err());
    let last = queue.job(1).unwrap().recorded_usage(Some(0)).unwrap();
    assert_eq!((last.started_unix_ms, last.wait_ms, last.run_ms, last.cpu_ms), (175, 5, 50, 10));
    let expected =
        Totals { attempts: 2, failed: 1, wait_ms: 25, run_ms: 100, cpu_ms: 50, ..Totals::default() };
    assert_eq!(sum(&queue), expected);
    assert_eq!(queue.ledger().totals(0..u64::MAX)[&(ANA, GUEST)].cpu_ms, 30);
    let bytes = stored::encode_large(&queue, StorageFormat::V2).unwrap();
    assert_eq!(stored::decode_large::<Queue>(&bytes).unwrap(), queue);

    for job in (2..).take(FINISHED_PER_UID_MAX) {
        submit(&mut queue, 0);
        queue.apply(Command::Cancel { job, index: None, by: ANA, at_unix_ms: 300 }).unwrap();
    }
    assert!(queue.job(1).is_none());
    assert_eq!(sum(&queue), expected);
}

#[test]
fn late_cpu_time_is_added_once_and_only_by_the_home() {
    for guest_count in [1, 40] {
        let mut queue = queue_with_job(StorageFormat::V2, 0);
        let totals = |ms| (0..guest_count).map(|number| (NodeNumber(number), ms)).collect::<Vec<_>>();
        run(&mut queue, 0, 120, 0, &totals(30));
        let late = |node| Command::GuestCpu { task: TASK, attempt: 0, node, cpu_ms: totals(31) };
        assert!(queue.apply(late(NodeId([9; 32]))).is_err());
        queue.apply(late(HOME)).unwrap();
        queue.apply(late(HOME)).unwrap();
        let expected = 10 + u64::from(guest_count) * 30 + u64::from(guest_count.min(32));
        assert_eq!(sum(&queue).cpu_ms, expected);
        assert_eq!(queue.job(1).unwrap().recorded_usage(Some(0)).unwrap().cpu_ms, expected);
    }
}

#[test]
fn format_1_records_no_usage() {
    let mut queue = queue_with_job(StorageFormat::V1, 0);
    run(&mut queue, 0, 120, 0, &[]);
    assert_eq!(StorageFormat::for_fields_of(&queue), StorageFormat::V1);
}
