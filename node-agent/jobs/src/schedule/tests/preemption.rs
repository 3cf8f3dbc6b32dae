//! Tests of preemption, and of the places of suspended tasks.

use cluster::queue::{SUSPEND_RETRY_MS, SuspendCause, Suspension};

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
        let stored = self.queue.job(task.job).unwrap().stored_task(task.index).unwrap();
        let suspension = Box::new(Suspension {
            node: stored.state.node().unwrap(),
            number: stored.suspension_count() + 1,
            cause: SuspendCause::Drain,
            resume_error: None,
            at_unix_ms: self.now(),
            run_ms: 0,
            usage: AttemptUsage::default(),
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
