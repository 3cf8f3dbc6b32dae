//! Reservations of memory at guests.

use std::time::Instant;

use cluster::queue::HomeWait;

use super::*;
use crate::away::{AwayTask, DEADLOCK_TIMEOUT, DeadlockWatch, Step};

fn three_nodes() -> Simulation {
    let mut cluster = Simulation::new(&[4, 4, 4]);
    cluster.nodes.iter_mut().for_each(|node| node.resources.guest_memory_bytes = 85);
    cluster
}

fn needing(memory_bytes: u64, count: u32, home: usize) -> JobSpec {
    JobSpec { memory_bytes, home: Home::Node(format!("n{home}")), ..tasks(count, 1) }
}

impl Simulation {
    fn reserved(&self) -> Vec<u64> {
        self.snapshot().capacities().iter().map(|node| node.memory.reserved_bytes).collect()
    }

    /// Performs the next step for a task at a guest that needs its home.
    fn ask_for_home(&mut self, task: TaskId) -> Option<Step> {
        self.step(task, |_| {})
    }

    fn step(&mut self, task: TaskId, change: impl Fn(&mut AwayTask<'_>)) -> Option<Step> {
        let (job, reservation) = (self.queue.job(task.job)?, self.queue.guest_reservation(task)?);
        let node = job.stored_task(task.index)?.state.node()?;
        let mut nodes = self.snapshot().capacities();
        nodes.sort_by_key(|other| other.id != node);
        let mut away = AwayTask {
            id: task,
            spec: &job.spec,
            reservation,
            host: Some(reservation.guest),
            is_urgent: false,
            is_queue_stuck: false,
            is_gate_closed: false,
            needs_home: true,
            failed_guests: Vec::new(),
            is_evicted: false,
            used_bytes: 0,
            stopped_bytes: 0,
        };
        change(&mut away);
        let step = away.next_step(|| &nodes)?;
        let command = match step {
            Step::AwaitHome(wait) => Command::AwaitHome { task, attempt: 0, node, wait },
            Step::MoveMemory(to) => {
                Command::MoveMemory { task, attempt: 0, node, to: self.snapshot().memory_for_move(node, to)? }
            }
            other => panic!("unexpected step {other:?}"),
        };
        self.queue.apply(command).unwrap();
        Some(step)
    }
}

#[test]
fn only_guests_that_can_take_a_task_get_one() {
    let running = |uid, change: fn(&mut [NodeCapacity])| {
        let mut cluster = three_nodes();
        change(&mut cluster.nodes);
        let job = cluster.submit(uid, 10, needing(60, 6, 1));
        cluster.schedule();
        cluster.running(job)
    };
    assert_eq!(running(ANA, |_| {}), 3);
    assert_eq!(running(0, |_| {}), 1);
    assert_eq!(running(ANA, |nodes| nodes[0].resources.is_balancing_off = true), 1);
    assert_eq!(running(ANA, |nodes| nodes[1].resources.is_balancing_off = true), 2);
    assert_eq!(running(ANA, |nodes| nodes[1].resources.guest_memory_bytes = 59), 2);
    assert_eq!(running(ANA, |nodes| nodes[1].resources.cannot_host = true), 2);
    assert_eq!(running(ANA, |nodes| nodes[1].memory.other_use_bytes = 31), 2);
    assert_eq!(running(ANA, |nodes| nodes[1].is_drained = true), 2);
    assert_eq!(running(ANA, |nodes| nodes[1].cores_free = 0), 2);
}

#[test]
fn the_queue_refuses_the_second_claim_of_the_same_memory() {
    for homes in [[1, 2], [2, 1], [1, 3]] {
        let mut cluster = three_nodes();
        let place = MemoryPlace { node: cluster.nodes[1].id, limit_bytes: 100 };
        let outcomes = homes.map(|home| {
            let task = TaskId { job: cluster.submit(ANA, 10, needing(60, 1, home)), index: 0 };
            let node = cluster.nodes[home - 1].id;
            cluster
                .queue
                .apply(Command::ClaimWithMemory { task, attempt: 0, node, at_unix_ms: 0, place })
                .is_ok()
        });
        assert_eq!(outcomes, [true, false], "{homes:?}");
    }
}

#[test]
fn returning_tasks_go_first_and_their_job_then_starts_only_at_home() {
    let mut cluster = three_nodes();
    cluster.submit(BO, 5, needing(60, 1, 1));
    cluster.schedule();
    let job = cluster.submit(ANA, 60, needing(60, 6, 1));
    cluster.schedule();
    let away = [0, 1].map(|index| TaskId { job, index });
    assert_eq!(
        away.map(|task| cluster.ask_for_home(task)),
        [Some(Step::AwaitHome(Some(HomeWait::AtGuest))); 2]
    );
    cluster.advance(5);
    assert_eq!(cluster.reserved(), [0, 60, 60]);
    assert_eq!(
        away.map(|task| cluster.ask_for_home(task)),
        [Some(Step::MoveMemory(cluster.nodes[0].id)), None]
    );
    cluster.schedule();
    assert_eq!(cluster.reserved(), [60, 0, 60]);
}

#[test]
fn simultaneous_returns_leave_room_for_other_programs() {
    let mut cluster = three_nodes();
    (cluster.nodes[0].resources.memory_used_bytes, cluster.nodes[0].memory.other_use_bytes) = (95, 95);
    let job = cluster.submit(ANA, 60, needing(15, 6, 1));
    cluster.schedule();
    (cluster.nodes[0].resources.memory_used_bytes, cluster.nodes[0].memory.other_use_bytes) = (80, 80);
    let node = cluster.nodes[0].id;
    let to = cluster.snapshot().memory_for_move(node, node).unwrap();
    let moves = (0..6).map(|index| Command::MoveMemory { task: TaskId { job, index }, attempt: 0, node, to });
    assert_eq!(moves.flat_map(|command| cluster.queue.apply(command)).count(), 1);
    assert_eq!(
        cluster.ask_for_home(TaskId { job, index: 1 }),
        Some(Step::AwaitHome(Some(HomeWait::AtGuest)))
    );
}

#[test]
fn a_return_behind_its_users_own_task_keeps_no_memory_idle_for_long() {
    let mut cluster = three_nodes();
    cluster.submit(ANA, 1000, needing(30, 1, 1));
    let job = cluster.submit(ANA, 1000, needing(80, 1, 1));
    cluster.schedule();
    assert_eq!(
        cluster.ask_for_home(TaskId { job, index: 0 }),
        Some(Step::AwaitHome(Some(HomeWait::AtGuest)))
    );
    let other = cluster.submit(BO, 5, JobSpec { nodes: vec!["n1".into()].into(), ..needing(20, 1, 1) });
    assert_eq!(cluster.start_minute(other), 10);
}

#[test]
fn only_idle_tasks_that_are_in_the_way_make_a_deadlock() {
    let (home, start, task) = (&three_nodes().nodes[0], Instant::now(), TaskId { job: 1, index: 0 });
    let is_deadlocked = |elapsed, reserved_bytes, cpu_ms| {
        let mut watch = DeadlockWatch::default();
        assert!(!watch.is_deadlocked(start, 60, home, [(task, reserved_bytes, 0)].into_iter()));
        watch.is_deadlocked(start + elapsed, 60, home, [(task, reserved_bytes, cpu_ms)].into_iter())
    };
    assert!(is_deadlocked(DEADLOCK_TIMEOUT, 41, 1000));
    assert!(!is_deadlocked(DEADLOCK_TIMEOUT / 2, 41, 1000));
    assert!(!is_deadlocked(DEADLOCK_TIMEOUT, 40, 1000));
    assert!(!is_deadlocked(DEADLOCK_TIMEOUT, 41, 60_000));
}

#[test]
fn a_task_frees_a_guest_that_it_cannot_reach_or_has_left() {
    let mut cluster = three_nodes();
    let task = TaskId { job: cluster.submit(ANA, 60, needing(60, 2, 1)), index: 1 };
    cluster.schedule();
    cluster.step(task, |away| {
        (away.host, away.is_gate_closed, away.needs_home) = (None, true, false);
        away.failed_guests.push(away.reservation.guest);
    });
    assert_eq!(cluster.reserved(), [60, 0, 60]);
    assert_eq!(cluster.step(task, |away| away.host = None), Some(Step::AwaitHome(Some(HomeWait::Stopped))));
    let other = cluster.submit(BO, 60, needing(60, 2, 3));
    cluster.schedule();
    assert_eq!(cluster.running(other), 2);
}

#[test]
fn a_task_that_exceeds_its_reservation_returns_only_if_all_of_it_fits() {
    let mut cluster = three_nodes();
    cluster.submit(BO, 60, needing(70, 1, 1));
    cluster.submit(BO, 1, needing(30, 1, 1));
    cluster.schedule();
    let task = TaskId { job: cluster.submit(ANA, 60, needing(10, 1, 1)), index: 0 };
    cluster.schedule();
    cluster.advance(1);
    assert_eq!(
        cluster.step(task, |away| away.used_bytes = 31),
        Some(Step::AwaitHome(Some(HomeWait::AtGuest)))
    );
    assert_eq!(cluster.step(task, |away| away.used_bytes = 30), Some(Step::MoveMemory(cluster.nodes[0].id)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_node_is_overcommitted_and_every_task_runs(
        jobs in prop::collection::vec((1..=100_u64, 1..5_u32, 1..=3_usize, 1..4_u64, any::<bool>()), 1..6),
    ) {
        let (mut cluster, mut returning) = (three_nodes(), Vec::new());
        for (bytes, count, home, minutes, returns) in jobs {
            let job = cluster.submit(ANA + count % 2, minutes, needing(bytes, count, home));
            returning.extend((0..count).filter(|_| returns).map(|index| TaskId { job, index }));
        }
        while cluster.queue.unfinished_jobs().next().is_some() {
            cluster.advance(1);
            returning.iter().for_each(|task| _ = cluster.ask_for_home(*task));
            prop_assert!(cluster.minute < 100 && cluster.reserved().iter().all(|bytes| *bytes <= 100));
        }
        prop_assert!(returning.iter().all(|task| cluster.queue.guest_reservation(*task).is_none()));
    }
}
