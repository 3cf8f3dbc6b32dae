use super::*;
use crate::StorageFormat;
use crate::queue::{Command, Home, JobChange, JobOwner, JobSpec, Submission};

const ANA: u32 = 1000;
const HOME: NodeId = NodeId([1; 32]);
const TASK: TaskId = TaskId { job: 1, index: 0 };

/// Returns a queue whose only task has been running since time 100.
fn running() -> Queue {
    let mut queue = Queue::default();
    queue.raise_format(StorageFormat::V3);
    let spec = JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any);
    let owner = JobOwner { uid: ANA, gid: ANA, groups: Vec::new(), name: None };
    queue.apply(Command::Submit(Box::new(Submission { owner, origin: HOME, spec, at_unix_ms: 1 }))).unwrap();
    assert!(claim(&mut queue, HOME, 100));
    queue
}

fn claim(queue: &mut Queue, node: NodeId, at_unix_ms: u64) -> bool {
    queue.apply(Command::Claim { task: TASK, attempt: 0, node, at_unix_ms }).is_ok()
}

/// Reports that the task has been suspended after 50 ms.
fn report(queue: &mut Queue, number: u32, resume_error: Option<String>) -> bool {
    let usage = AttemptUsage { started_unix_ms: Some(100), home_cpu_ms: 40, ..AttemptUsage::default() };
    let cause = SuspendCause::Request;
    let kept = KeptTask::default();
    let suspension = Box::new(Suspension {
        node: HOME,
        number,
        cause,
        resume_error,
        at_unix_ms: 150,
        run_ms: 50,
        usage,
        kept,
    });
    queue.apply(Command::Suspended { task: TASK, attempt: 0, suspension }).is_ok()
}

fn suspended() -> Queue {
    let mut queue = running();
    assert!(report(&mut queue, 1, None));
    queue
}

fn job(queue: &Queue) -> &Job {
    queue.job(TASK.job).unwrap()
}

#[test]
fn only_its_home_resumes_a_task_and_the_pause_is_no_run_time() {
    let mut queue = running();
    queue.update(1, ANA, &[JobChange::Suspend]).unwrap();
    assert!(report(&mut queue, 1, None) && !claim(&mut queue, HOME, 900), "the job is held");
    queue.apply(Command::Resume { job: 1, by: ANA }).unwrap();
    assert!(!claim(&mut queue, NodeId([2; 32]), 900) && claim(&mut queue, HOME, 900));
    assert!(!report(&mut queue, 1, None), "a delayed report must not suspend the task again");
    assert_eq!(job(&queue).stored_task(0).unwrap().suspended_ms(950), 750);
    let (end, usage) =
        (AttemptEnd::Exit(0), AttemptUsage { started_unix_ms: Some(100), ..AttemptUsage::default() });
    let ended = Command::Ended {
        task: TASK,
        attempt: 0,
        node: HOME,
        end,
        at_unix_ms: 1000,
        usage,
        claimed_unix_ms: None,
    };
    queue.apply(ended).unwrap();
    assert_eq!(job(&queue).recorded_usage(Some(0)).unwrap().run_ms, 150);
    assert_eq!(job(&queue).stored_task(0).unwrap().suspended_ms(9999), 750);
}

#[test]
fn a_suspended_task_is_cancelled_requeued_or_lost_without_its_home() {
    let [mut cancelled, mut requeued, mut lost] = [(); 3].map(|()| suspended());
    assert!(cancelled.apply(Command::CancelWaiting { job: 1, by: ANA, at_unix_ms: 900 }).is_err());
    assert!(cancelled.update(1, ANA, &[JobChange::Cpus(2)]).is_err());
    cancelled.apply(Command::Cancel { job: 1, index: Some(0), by: ANA, at_unix_ms: 900 }).unwrap();
    requeued.update(1, ANA, &[JobChange::Requeue(None)]).unwrap();
    lost.mark_tasks_lost(HOME);
    for (queue, result, waiting) in
        [(cancelled, Some("cancelled"), 0), (requeued, None, 1), (lost, Some("lost"), 0)]
    {
        let (job, usage) = (job(&queue), job(&queue).recorded_usage(Some(0)).unwrap());
        assert_eq!(
            (job.result().map(AttemptEnd::name), job.waiting_count(), job.running_count()),
            (result, waiting, 0)
        );
        assert_eq!((usage.run_ms, usage.cpu_ms, job.suspended_tasks().count()), (50, 40, 0));
        assert_eq!(job.waiting_tasks().collect::<Vec<_>>(), [(TASK, 1)][..waiting as usize]);
    }
}

#[test]
fn a_refusal_lifts_the_hold_and_a_failed_resumption_places_one() {
    let mut queue = running();
    queue.update(1, 0, &[JobChange::Suspend]).unwrap();
    assert!(queue.apply(Command::Resume { job: 1, by: ANA }).is_err(), "root has suspended it");
    assert!(queue.update(1, ANA, &[JobChange::Suspend]).is_err(), "a refusal would lift root's hold");
    queue.refuse_suspension((TASK, 0, HOME), "a socket".into(), 120).unwrap();
    assert_eq!(
        (job(&queue).held, job(&queue).stored_task(0).unwrap().suspend_refusal()),
        (false, Some(("a socket", 120)))
    );
    assert!(report(&mut queue, 1, Some("a file has changed".into())) && job(&queue).held);
    queue.apply(Command::Resume { job: 1, by: ANA }).unwrap();
}

#[test]
fn a_cancelled_task_is_not_suspended() {
    let mut queue = running();
    queue.apply(Command::Cancel { job: 1, index: None, by: ANA, at_unix_ms: 120 }).unwrap();
    assert!(!report(&mut queue, 1, None));
}
