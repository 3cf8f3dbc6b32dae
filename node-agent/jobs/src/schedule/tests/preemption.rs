//! Tests of preemption, and of the places of suspended tasks.

use cluster::queue::{JobChange, KeptTask, SUSPEND_RETRY_MS, SuspendCause, Suspension};

use super::*;

fn with_priority(priority: u8, is_preemptible: bool, mut spec: JobSpec) -> JobSpec {
    (spec.priority, spec.options.is_preemptible) = (priority, is_preemptible);
    spec
}

impl Simulation {
    fn victims(&self) -> Vec<TaskId> {
        self.plan().preemptions.into_iter().map(|(victim, _)| victim).collect()
    }

    fn suspend(&mut self, task: TaskId) {
        self.suspend_keeping(task, KeptTask::default());
    }

    fn only_stop(&mut self, job: u64) {
        let kept =
            KeptTask { unsaved_reason: Some("no".into()), is_only_stopped: true, ..KeptTask::default() };
        self.suspend_keeping(TaskId { job, index: 0 }, kept);
    }

    fn suspend_keeping(&mut self, task: TaskId, kept: KeptTask) {
        let stored = self.queue.job(task.job).unwrap().stored_task(task.index).unwrap();
        let suspension = Box::new(Suspension {
            node: stored.state.node().unwrap(),
            number: stored.suspension_count() + 1,
            cause: SuspendCause::Drain,
            resume_error: None,
            at_unix_ms: self.now(),
            run_ms: 0,
            usage: AttemptUsage::default(),
            kept,
        });
        self.queue.apply(Command::Suspended { task, attempt: 0, suspension }).unwrap();
    }
}

#[test]
fn only_as_many_tasks_as_needed_are_suspended_and_only_for_a_higher_priority() {
    let mut cluster = Simulation::new(&[4]);
    let [_fixed, higher, lower] =
        [(10, false, 1), (30, true, 1), (20, true, 2)].map(|(priority, yields, count)| {
            cluster.submit(ANA, 99, with_priority(priority, yields, tasks(count, 1)))
        });
    cluster.schedule();
    let victim_jobs = |priority, cpus| {
        let mut cluster = cluster.clone();
        cluster.submit(BO, 1, with_priority(priority, false, tasks(1, cpus)));
        cluster.victims().iter().map(|victim| victim.job).collect::<Vec<_>>()
    };
    assert_eq!(victim_jobs(20, 1), [0; 0]);
    assert_eq!(victim_jobs(21, 1), [lower]);
    assert_eq!(victim_jobs(30, 3), [0; 0]);
    assert_eq!(victim_jobs(31, 3), [lower, lower, higher]);
    assert_eq!(victim_jobs(100, 4), [0; 0]);
}

#[test]
fn the_freed_cores_go_to_the_preempting_job_even_if_its_user_has_used_more() {
    let mut cluster = Simulation::new(&[2]);
    cluster.submit(BO, 60, tasks(2, 1));
    cluster.schedule();
    let array = cluster.submit(ANA, 99, with_priority(10, true, tasks(9, 1)));
    cluster.advance(60);
    let urgent = cluster.submit(BO, 1, tasks(1, 2));
    for remaining in [2, 1] {
        assert_eq!(cluster.victims().len(), remaining);
        assert_eq!(cluster.schedule()[&array], Delay::YieldsTo(urgent));
        cluster.suspend(cluster.victims()[0]);
    }
    cluster.schedule();
    assert_eq!((cluster.running(urgent), cluster.running(array), cluster.victims()), (1, 0, vec![]));
    cluster.advance(1);
    let running = cluster.queue.running_tasks().map(|(id, ..)| id.index);
    assert_eq!(running.collect::<Vec<_>>(), [0, 1]);
}

#[test]
fn a_task_that_cannot_be_saved_is_passed_over_for_a_while() {
    let mut cluster = Simulation::new(&[2]);
    cluster.submit(ANA, 99, with_priority(10, true, tasks(2, 1)));
    cluster.schedule();
    cluster.submit(BO, 1, tasks(1, 1));
    let (first, node) = (cluster.victims(), cluster.nodes[0].id);
    let refusal = Command::SuspendRefused {
        task: first[0],
        attempt: 0,
        node,
        reason: "a socket".into(),
        at_unix_ms: 0,
    };
    cluster.queue.apply(refusal).unwrap();
    assert!(cluster.victims().len() == 1 && cluster.victims() != first);
    cluster.minute += SUSPEND_RETRY_MS.div_ceil(MINUTE_MS);
    assert_eq!(cluster.victims(), first);
}

#[test]
fn a_suspended_task_waits_for_its_home_and_delays_no_other() {
    let mut cluster = Simulation::new(&[1, 1]);
    let job = cluster.submit(ANA, 1, tasks(4, 1));
    cluster.schedule();
    let (task, home) =
        cluster.queue.running_tasks().map(|(id, _, task)| (id, task.state.node())).next().unwrap();
    let set_drained = |cluster: &mut Simulation, is_drained| {
        cluster.nodes.iter_mut().find(|node| Some(node.id) == home).unwrap().is_drained = is_drained;
    };
    set_drained(&mut cluster, true);
    cluster.suspend(task);
    (0..5).for_each(|_| drop(cluster.advance(1)));
    assert_eq!((cluster.queue.job(job).unwrap().ended_count(), cluster.running(job)), (3, 0));
    set_drained(&mut cluster, false);
    let starts: Vec<_> = cluster.plan().starts.iter().map(|start| (start.task, Some(start.home))).collect();
    assert_eq!(starts, [(task, home)]);
}

#[test]
fn a_task_that_is_suspended_at_a_drained_home_reserves_nothing_and_keeps_its_place_in_a_limit() {
    let mut cluster = Simulation::new(&[2, 2]);
    let job = cluster.submit(ANA, 9, JobSpec { array: TaskArray::with_count(2, Some(1)), ..tasks(2, 2) });
    cluster.schedule();
    let (task, home) =
        cluster.queue.running_tasks().map(|(id, _, task)| (id, task.state.node())).next().unwrap();
    cluster.nodes.iter_mut().find(|node| Some(node.id) == home).unwrap().is_drained = true;
    cluster.suspend(task);
    for _ in 0..2 {
        let other = cluster.submit(BO, 9, tasks(1, 1));
        cluster.schedule();
        assert_eq!((cluster.running(job), cluster.running(other)), (0, 1));
    }
    assert!(cluster.queue.apply(cluster.claim(TaskId { job, index: 1 }, home.unwrap())).is_err());
}

#[test]
fn a_stopped_task_keeps_its_memory_and_is_not_stopped_for_it_again() {
    let mut cluster = Simulation::new(&[2]);
    let large = || JobSpec { memory_bytes: 60, ..tasks(1, 1) };
    let low = cluster.submit(ANA, 9, with_priority(10, true, large()));
    cluster.schedule();
    let high = cluster.submit(BO, 9, with_priority(90, false, large()));
    assert_eq!(cluster.victims(), [TaskId { job: low, index: 0 }]);
    cluster.only_stop(low);
    cluster.schedule();
    assert_eq!((cluster.running(low), cluster.running(high), cluster.victims()), (1, 0, Vec::new()));
}

#[test]
fn a_stopped_task_keeps_its_device_and_its_part_of_a_cap() {
    let mut cluster = Simulation::new(&[4]);
    cluster.declare_gpus(0, &["a", "b"]);
    cluster.configure(SettingChange::Cap { uid: Some(ANA), kind: CapKind::Gpus, value: Some(1) });
    let with_gpu = || JobSpec { resources: [("gpu".to_owned(), 1)].into(), ..tasks(1, 1) };
    let first = cluster.submit(ANA, 9, with_gpu());
    cluster.schedule();
    let assigned =
        |cluster: &Simulation| cluster.queue.assigned_devices(TaskId { job: first, index: 0 }).cloned();
    let before = assigned(&cluster);
    cluster.only_stop(first);
    cluster.queue.apply(Command::Hold { job: first, by: ANA }).unwrap();
    let defer = Command::Update { job: first, by: ANA, changes: vec![JobChange::Begin(u64::MAX)] };
    assert!(cluster.queue.apply(defer).is_err());
    let others = [ANA, BO, BO].map(|uid| cluster.submit(uid, 9, with_gpu()));
    cluster.schedule();
    assert_eq!(others.map(|job| cluster.running(job)), [0, 1, 0]);
    cluster.queue.apply(Command::Resume { job: first, by: ANA }).unwrap();
    cluster.schedule();
    assert_eq!((cluster.running(first), assigned(&cluster)), (1, before));
}

#[test]
fn an_owner_cannot_keep_a_preempted_task_stopped_by_filling_a_cap() {
    let mut cluster = Simulation::new(&[4]);
    cluster.configure(SettingChange::Cap { uid: Some(ANA), kind: CapKind::Cpus, value: Some(1) });
    let stopped = cluster.submit(ANA, 9, with_priority(10, true, tasks(1, 1)));
    cluster.schedule();
    cluster.only_stop(stopped);
    let filler = cluster.submit(ANA, 9, with_priority(90, false, tasks(1, 1)));
    cluster.schedule();
    assert_eq!([stopped, filler].map(|job| cluster.running(job)), [1, 0]);
}

#[test]
fn an_unsaved_task_continues_at_a_drained_home() {
    let mut cluster = Simulation::new(&[1]);
    let job = cluster.submit(ANA, 9, tasks(1, 1));
    cluster.schedule();
    cluster.only_stop(job);
    cluster.nodes[0].is_drained = true;
    cluster.schedule();
    assert_eq!(cluster.running(job), 1);
}

#[test]
fn a_stopped_task_does_not_wait_behind_a_saved_one_that_lacks_memory() {
    let mut cluster = Simulation::new(&[4]);
    let job = cluster.submit(ANA, 9, JobSpec { memory_bytes: 40, ..tasks(2, 1) });
    cluster.schedule();
    cluster.suspend(TaskId { job, index: 0 });
    cluster
        .suspend_keeping(TaskId { job, index: 1 }, KeptTask { is_only_stopped: true, ..KeptTask::default() });
    cluster.nodes[0].resources.memory_used_bytes = 70;
    let starts: Vec<u32> = cluster.plan().starts.iter().map(|start| start.task.index).collect();
    assert_eq!(starts, [1]);
}
