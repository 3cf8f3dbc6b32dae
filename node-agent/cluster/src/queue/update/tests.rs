use transport::NodeId;

use super::*;
use crate::queue::{
    AttemptEnd, AttemptUsage, Command, Home, JobOptions, JobOwner, JobSpec, Reply, Submission, TaskId,
    TaskState,
};

const ANA: u32 = 1000;
const NODE: NodeId = NodeId([1; 32]);

fn submit(queue: &mut Queue, options: JobOptions) -> u64 {
    let defaults = JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any);
    let spec = JobSpec { options, retries: 1, time_limit_ms: Some(1000), ..defaults };
    let owner = JobOwner { uid: ANA, gid: ANA, groups: Vec::new(), name: None };
    match queue.apply(Command::Submit(Box::new(Submission { owner, origin: NODE, spec, at_unix_ms: 1 }))) {
        Ok(Reply::Submitted { job }) => job,
        other => panic!("{other:?}"),
    }
}

fn claim(queue: &mut Queue, job: u64, attempt: u32, at_unix_ms: u64) -> bool {
    queue.apply(Command::Claim { task: TaskId { job, index: 0 }, attempt, node: NODE, at_unix_ms }).is_ok()
}

fn end(queue: &mut Queue, job: u64, attempt: u32, code: u8) {
    let (task, end, usage) = (TaskId { job, index: 0 }, AttemptEnd::Exit(code), AttemptUsage::default());
    let ended =
        Command::Ended { task, attempt, node: NODE, end, at_unix_ms: 9, usage, claimed_unix_ms: None };
    queue.apply(ended).unwrap();
}

#[test]
fn a_requeued_task_runs_again_whatever_its_status_and_keeps_its_retries() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, JobOptions::default());
    assert!(queue.update(job, ANA, &[JobChange::Requeue(None)]).is_err());
    for (attempt, code) in [(0, 0), (1, 1)] {
        assert!(claim(&mut queue, job, attempt, 2));
        queue.update(job, ANA, &[JobChange::Requeue(None)]).unwrap();
        assert!(!claim(&mut queue, job, attempt + 1, 2), "the attempt has not ended");
        end(&mut queue, job, attempt, code);
    }
    for attempt in [2, 3] {
        assert!(claim(&mut queue, job, attempt, 2));
        assert!(!queue.job(job).unwrap().stored_task(0).unwrap().must_stop());
        end(&mut queue, job, attempt, 1);
    }
    assert_eq!(queue.job(job).unwrap().result(), Some(&AttemptEnd::Exit(1)));
}

#[test]
fn a_cancellation_overrides_a_requeue() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, JobOptions::default());
    assert!(claim(&mut queue, job, 0, 2));
    queue.update(job, ANA, &[JobChange::Requeue(Some(0))]).unwrap();
    queue.apply(Command::Cancel { job, index: None, by: ANA, at_unix_ms: 3 }).unwrap();
    end(&mut queue, job, 0, 1);
    assert!(matches!(queue.job(job).unwrap().stored_task(0).unwrap().state, TaskState::Ended { .. }));
}

#[test]
fn cancelling_the_waiting_tasks_spares_a_running_one() {
    let mut queue = Queue::default();
    let [running, waiting] =
        [(); 2].map(|()| submit(&mut queue, JobOptions { forbids_requeue: true, ..JobOptions::default() }));
    assert!(claim(&mut queue, running, 0, 2));
    assert!(queue.update(running, 0, &[JobChange::Requeue(None)]).is_err());
    let is_cancelled = [running, waiting]
        .map(|job| queue.apply(Command::CancelWaiting { job, by: ANA, at_unix_ms: 3 }).is_ok());
    assert_eq!(is_cancelled, [false, true]);
    assert!(
        queue.job(waiting).unwrap().is_finished()
            && !queue.job(running).unwrap().stored_task(0).unwrap().must_stop()
    );
}

#[test]
fn only_root_lifts_its_hold_or_extends_a_running_task() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, JobOptions { starts_held: true, ..JobOptions::default() });
    assert!(!claim(&mut queue, job, 0, 2));
    assert!(queue.update(job, ANA, &[JobChange::HoldAsRoot]).is_err());
    queue.update(job, 0, &[JobChange::HoldAsRoot]).unwrap();
    queue.apply(Command::Hold { job, by: ANA }).unwrap();
    assert!(matches!(queue.apply(Command::Resume { job, by: ANA }), Err(Refused::OnlyRoot { .. })));
    queue.apply(Command::Resume { job, by: 0 }).unwrap();
    queue.update(job, ANA, &[JobChange::TimeLimit(Some(2000))]).unwrap();
    assert!(claim(&mut queue, job, 0, 2));
    let before = queue.clone();
    assert!(queue.update(job, ANA, &[JobChange::Priority(1), JobChange::TimeLimit(None)]).is_err());
    assert_eq!(queue, before);
    queue.update(job, ANA, &[JobChange::TimeLimit(Some(500))]).unwrap();
    queue.update(job, 0, &[JobChange::TimeLimit(None)]).unwrap();
}

#[test]
fn a_job_waits_for_its_time_and_a_singleton_for_its_namesakes() {
    let mut queue = Queue::default();
    let named = || JobOptions { name: Some("chain".to_owned()), ..JobOptions::default() };
    let first = submit(&mut queue, JobOptions { begin_unix_ms: Some(5), ..named() });
    let [second, third] = [(); 2].map(|()| submit(&mut queue, JobOptions { is_singleton: true, ..named() }));
    assert!(!claim(&mut queue, first, 0, 4) && claim(&mut queue, first, 0, 5));
    queue.apply(Command::Cancel { job: second, index: None, by: ANA, at_unix_ms: 6 }).unwrap();
    assert!(queue.startable_jobs().is_empty() && !claim(&mut queue, third, 0, 7));
    end(&mut queue, first, 0, 0);
    assert!(queue.startable_jobs().len() == 1 && claim(&mut queue, third, 0, 10));
}

#[test]
fn a_hook_is_submitted_once_when_its_job_has_finished() {
    let mut queue = Queue::default();
    let options = JobOptions { end_hook: Some("notify".into()), ..JobOptions::default() };
    let [retried, cancelled] = [(); 2].map(|()| submit(&mut queue, options.clone()));
    for attempt in [0, 1] {
        assert_eq!(queue.jobs().count(), 2);
        assert!(claim(&mut queue, retried, attempt, 2));
        end(&mut queue, retried, attempt, 7);
    }
    queue.apply(Command::Cancel { job: cancelled, index: None, by: ANA, at_unix_ms: 3 }).unwrap();
    for (hook, expected) in [(3, ["1", "failed", "exit", "7"]), (4, ["2", "cancelled", "cancelled", "143"])] {
        let job = queue.job(hook).unwrap().clone();
        let values: Vec<_> = job.spec.setting.env.iter().map(|(_, value)| value.as_slice()).collect();
        assert_eq!((values, job.owner.uid), (expected.map(str::as_bytes).to_vec(), ANA));
        assert!(job.reserved_bytes() <= queue.job(hook - 2).unwrap().reserved_bytes());
        assert!(claim(&mut queue, hook, 0, 2));
        end(&mut queue, hook, 0, 1);
    }
    assert_eq!((queue.jobs().count(), queue.unfinished_jobs().count()), (4, 0));
}

#[test]
fn only_a_job_without_running_tasks_is_resized_and_roots_limit_follows() {
    let mut queue = Queue::default();
    queue.apply(Command::Configure(vec![crate::queue::SettingChange::MemoryIsLimit(true)])).unwrap();
    let job = submit(&mut queue, JobOptions::default());
    for bytes in [1 << 30, 2 << 30] {
        queue.update(job, ANA, &[JobChange::Cpus(3), JobChange::Memory(bytes)]).unwrap();
        let spec = &queue.job(job).unwrap().spec;
        assert_eq!((spec.cpus, spec.memory_bytes, spec.memory_limit_bytes()), (3, bytes, Some(bytes)));
    }
    assert!(claim(&mut queue, job, 0, 2));
    assert!(queue.update(job, 0, &[JobChange::Cpus(1)]).is_err());
}

#[test]
fn the_hook_of_a_job_whose_home_has_left_can_start_elsewhere() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, JobOptions { end_hook: Some("notify".into()), ..JobOptions::default() });
    queue.job_mut(job).unwrap().spec.home = Home::Node("gone".into());
    assert!(claim(&mut queue, job, 0, 2));
    queue.mark_tasks_lost(NODE);
    queue.place_end_hooks(&crate::membership::Membership::default());
    assert!(queue.job(job + 1).unwrap().spec.allows_home("other"));
}
