//! Tests of the scheduler in virtual time, on the real queue.

use std::collections::BTreeMap;

use cluster::format::Raise;
use cluster::queue::{
    AttemptEnd, AttemptUsage, Command, Devices, Home, JobOwner, Reply, SettingChange, Submission, TaskArray,
    UNLIMITED,
};
use cluster::{Proposal, ProposalId, State, StorageFormat};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::capacity::NodeResources;
use crate::prefetch::ShortTaskStreak;

mod memory;
mod preemption;

const ANA: u32 = 1000;
const BO: u32 = 1001;
const MINUTE_MS: u64 = 60_000;

/// A cluster whose clock advances by minutes.
#[derive(Clone)]
struct Simulation {
    queue: Queue,
    nodes: Vec<NodeCapacity>,
    minute: u64,
    /// For each job, the number of minutes for which its tasks run.
    run_minutes: BTreeMap<u64, u64>,
    busy_cores: BTreeMap<TaskId, u32>,
}

impl Simulation {
    fn new(cores: &[u32]) -> Simulation {
        let mut state = State::default();
        let raise = Raise { format: StorageFormat::NEWEST, supported_by: BTreeSet::new() };
        let command = cluster::Command::RaiseFormat(raise);
        state.apply(1, Proposal { request: ProposalId::from_number(1, 0), command }).unwrap();
        let nodes = (1_u8..).zip(cores).map(|(number, cores)| {
            let resources = NodeResources { cores: *cores, memory_bytes: 100, ..NodeResources::default() };
            NodeCapacity::new(NodeId([number; 32]), &format!("n{number}"), true, Some(resources))
        });
        Simulation {
            queue: state.queue,
            nodes: nodes.collect(),
            minute: 0,
            run_minutes: BTreeMap::new(),
            busy_cores: BTreeMap::new(),
        }
    }

    fn configure(&mut self, change: SettingChange) {
        self.queue.apply(Command::Configure(vec![change])).unwrap();
    }

    fn declare_gpus(&mut self, node: usize, ids: &[&str]) {
        let devices = Devices::from([("gpu".to_owned(), ids.iter().map(|id| (*id).to_owned()).collect())]);
        self.queue.apply(Command::DeclareDevices { node: self.nodes[node].id, devices }).unwrap();
    }

    fn submit(&mut self, uid: u32, run_minutes: u64, spec: JobSpec) -> u64 {
        let owner = JobOwner { uid, gid: uid, groups: Vec::new(), name: None };
        let submission = Submission { owner, origin: self.nodes[0].id, spec, at_unix_ms: self.now() };
        let reply = self.queue.apply(Command::Submit(Box::new(submission))).unwrap();
        let Reply::Submitted { job } = reply else { panic!("expected a job number") };
        self.run_minutes.insert(job, run_minutes);
        job
    }

    fn now(&self) -> u64 {
        self.minute * MINUTE_MS
    }

    fn claim(&self, task: TaskId, node: NodeId) -> Command {
        Command::Claim { task, attempt: 0, node, at_unix_ms: self.now() }
    }

    fn snapshot(&self) -> Snapshot<'_> {
        let mut idle_nodes = self.nodes.clone();
        for node in &mut idle_nodes {
            node.devices = self.queue.device_counts(node.id);
        }
        capacity::subtract_suspended_tasks(&self.queue, &mut idle_nodes);
        Snapshot {
            queue: &self.queue,
            idle_nodes,
            me: self.nodes[0].id,
            claiming: BTreeMap::new(),
            skipped: BTreeSet::new(),
            busy_cores: self.busy_cores.clone(),
            now_unix_ms: self.now(),
        }
    }

    fn plan(&self) -> Plan<'_> {
        self.snapshot().plan(usize::MAX)
    }

    fn claim_start(&self, start @ Start { task, attempt, home: node, .. }: Start<'_>) -> Command {
        let Some(place) = start.memory else { return self.claim(task, node) };
        Command::ClaimWithMemory { task, attempt, node, at_unix_ms: self.now(), place }
    }

    /// Starts the tasks of one pass. Returns why the other jobs wait.
    fn schedule(&mut self) -> BTreeMap<u64, Delay> {
        let Plan { starts, delays, .. } = self.plan();
        let claims: Vec<Command> = starts.into_iter().map(|start| self.claim_start(start)).collect();
        for claim in claims {
            self.queue.apply(claim).unwrap();
        }
        delays.into_iter().collect()
    }

    /// Advances the clock, ends the tasks that are due, and schedules.
    fn advance(&mut self, minutes: u64) -> BTreeMap<u64, Delay> {
        self.minute += minutes;
        let now = self.now();
        let ends = self.queue.running_tasks().filter_map(|(task, _, stored)| {
            let TaskState::Running { node, at_unix_ms, .. } = stored.state else { return None };
            let (end, usage) = (AttemptEnd::Exit(0), AttemptUsage::default());
            let is_due = at_unix_ms + self.run_minutes[&task.job] * MINUTE_MS <= now;
            is_due.then_some(Command::Ended {
                task,
                attempt: 0,
                node,
                end,
                at_unix_ms: now,
                usage,
                claimed_unix_ms: None,
            })
        });
        let ends: Vec<Command> = ends.collect();
        for end in ends {
            self.queue.apply(end).unwrap();
        }
        self.schedule()
    }

    fn running(&self, job: u64) -> u32 {
        self.queue.job(job).unwrap().running_count()
    }

    /// Runs until a job has started, and returns that minute.
    fn start_minute(mut self, job: u64) -> u64 {
        self.schedule();
        while self.running(job) == 0 {
            assert!(self.minute < 600, "job {job} never starts");
            self.advance(1);
        }
        self.minute
    }
}

fn tasks(count: u32, cpus: u32) -> JobSpec {
    let spec = JobSpec::new(vec![b"x".to_vec()], b"/".to_vec(), Home::Any);
    JobSpec { cpus, array: TaskArray::with_count(count, None), ..spec }
}

fn limited(minutes: u64, cpus: u32) -> JobSpec {
    JobSpec { time_limit_ms: Some(minutes * MINUTE_MS), ..tasks(1, cpus) }
}

#[test]
fn two_users_get_equal_shares_over_ten_hours() {
    // The cores and minutes of each user's tasks.
    for sizes in
        [[(1, 10), (1, 10)], [(1, 2), (1, 60)], [(1, 7), (4, 45)], [(8, 5), (1, 25)], [(3, 20), (2, 3)]]
    {
        let [(ana_cpus, ana_minutes), (bo_cpus, bo_minutes)] = sizes;
        let mut cluster = Simulation::new(&[8, 8]);
        let ana = cluster.submit(ANA, ana_minutes, JobSpec { priority: 100, ..tasks(10_000, ana_cpus) });
        let bo = cluster.submit(BO, bo_minutes, JobSpec { priority: 0, ..tasks(10_000, bo_cpus) });
        cluster.schedule();
        let mut core_minutes = [0, 0];
        while cluster.minute < 600 {
            core_minutes[0] += cluster.running(ana) * ana_cpus;
            core_minutes[1] += cluster.running(bo) * bo_cpus;
            cluster.advance(1);
        }
        let percent = core_minutes.map(|used: u32| f64::from(used) * 100.0 / (16.0 * 600.0));
        assert!(percent.iter().all(|share| (45.0..=55.0).contains(share)), "{sizes:?}: {percent:?}");
    }
}

#[test]
fn only_roots_priority_applies_across_users_unless_the_order_is_by_priority() {
    let mut cluster = Simulation::new(&[1]);
    cluster.submit(ANA, 1, tasks(1, 1));
    cluster.schedule();
    let plain = cluster.submit(ANA, 1, tasks(1, 1));
    let urgent = cluster.submit(ANA, 1, JobSpec { priority: 100, ..tasks(1, 1) });
    let other = cluster.submit(BO, 1, JobSpec { priority: 20, ..tasks(1, 1) });
    let [root_low, root_high] =
        [10, 51].map(|priority| cluster.submit(0, 1, JobSpec { priority, ..tasks(1, 1) }));
    let minutes = |cluster: &Simulation| {
        [root_high, other, urgent, plain, root_low].map(|job| cluster.clone().start_minute(job))
    };
    assert_eq!(minutes(&cluster), [1, 2, 3, 4, 5]);
    cluster.configure(SettingChange::Order(QueueOrder::Priority));
    assert_eq!(minutes(&cluster), [2, 4, 1, 3, 5]);
}

#[test]
fn caps_count_tasks_without_cores_and_bind_every_home() {
    let mut cluster = Simulation::new(&[8]);
    let cap = |uid, value| SettingChange::Cap { uid, kind: CapKind::Cpus, value };
    cluster.configure(cap(None, Some(2)));
    let [ana, bo, root] = [ANA, BO, 0].map(|uid| cluster.submit(uid, 9, tasks(4, 0)));
    assert_eq!(cluster.schedule()[&ana], Delay::Cap(CapKind::Cpus, 2));
    assert_eq!([ana, bo, root].map(|job| cluster.running(job)), [2, 2, 4]);
    let racing = cluster.claim(TaskId { job: ana, index: 2 }, cluster.nodes[0].id);
    assert!(cluster.queue.apply(racing).is_err());
    cluster.configure(cap(Some(ANA), Some(3)));
    cluster.configure(cap(Some(BO), Some(UNLIMITED)));
    cluster.schedule();
    assert_eq!([ana, bo].map(|job| cluster.running(job)), [3, 4]);
}

#[test]
fn cores_that_are_used_without_a_reservation_count_against_the_cap_and_the_rank() {
    let mut cluster = Simulation::new(&[4]);
    let [ana, _] = [(ANA, 1), (BO, 2)].map(|(uid, count)| cluster.submit(uid, 9, tasks(count, 1)));
    cluster.schedule();
    cluster.busy_cores.insert(TaskId { job: ana, index: 0 }, 3);
    let [ana, bo] = [ANA, BO].map(|uid| cluster.submit(uid, 9, tasks(1, 1)));
    assert_eq!(cluster.plan().starts.iter().map(|start| start.task.job).collect::<Vec<_>>(), [bo]);
    cluster.configure(SettingChange::Cap { uid: None, kind: CapKind::Cpus, value: Some(3) });
    assert_eq!(cluster.schedule()[&ana], Delay::Cap(CapKind::Cpus, 3));
}

#[test]
fn tasks_without_cores_do_not_flood_a_cluster_while_another_user_waits() {
    let mut cluster = Simulation::new(&[2]);
    cluster.submit(ANA, 9, tasks(2, 1));
    cluster.schedule();
    let (waiting, flood) = (cluster.submit(BO, 9, tasks(1, 1)), cluster.submit(ANA, 9, tasks(30, 0)));
    assert_eq!(cluster.schedule()[&flood], Delay::CorelessBehind(waiting));
    assert_eq!(cluster.running(flood), 4);
}

#[test]
fn a_short_job_uses_cores_that_are_reserved_for_later() {
    let mut cluster = Simulation::new(&[4]);
    cluster.submit(ANA, 60, limited(60, 3));
    cluster.schedule();
    let wide = cluster.submit(BO, 1, tasks(1, 4));
    let [long, short] = [61, 60].map(|minutes| cluster.submit(ANA, minutes, limited(minutes, 1)));
    assert_eq!(cluster.schedule()[&long], Delay::ReservedFor(wide));
    assert_eq!(cluster.running(short), 1);
    assert_eq!(cluster.start_minute(wide), 60);
}

#[test]
fn no_job_uses_reserved_cores_while_the_task_in_the_way_may_end_at_any_moment() {
    let mut cluster = Simulation::new(&[4]);
    cluster.submit(ANA, 5, tasks(1, 2));
    cluster.submit(ANA, 60, limited(60, 1));
    cluster.schedule();
    let wide = cluster.submit(BO, 1, tasks(1, 3));
    let later = [limited(9, 1), tasks(1, 1)].map(|spec| cluster.submit(ANA, 9, spec));
    let delays = cluster.schedule();
    assert_eq!(later.map(|job| delays[&job]), [Delay::ReservedFor(wide); 2]);
    assert_eq!(cluster.start_minute(wide), 5);
}

#[test]
fn a_known_start_is_kept_although_another_node_may_become_free_sooner() {
    let mut cluster = Simulation::new(&[2, 2]);
    cluster.submit(ANA, 5, limited(5, 1));
    cluster.submit(ANA, 99, tasks(1, 1));
    cluster.schedule();
    let wide = cluster.submit(BO, 1, tasks(1, 2));
    let long = cluster.submit(ANA, 99, tasks(1, 1));
    assert_eq!(cluster.schedule()[&long], Delay::ReservedFor(wide));
    assert_eq!(cluster.start_minute(wide), 5);
}

#[test]
fn a_job_that_cannot_start_keeps_no_core_idle_for_ever() {
    // The owner of the endless task, and the minute at which the job behind it loses its reservation.
    for (blocker, lapse) in [(ANA, 10), (0, 240)] {
        let mut cluster = Simulation::new(&[4]);
        // This gives the second user more usage than the first will have.
        cluster.submit(BO, 100, tasks(1, 4));
        cluster.schedule();
        cluster.advance(100);
        cluster.submit(blocker, 9999, tasks(1, 1));
        cluster.schedule();
        cluster.submit(ANA, 1, tasks(1, 5));
        let wide = cluster.submit(ANA, 1, tasks(1, 4));
        let small = cluster.submit(BO, 1, tasks(1, 1));
        assert_eq!(cluster.advance(lapse - 1)[&small], Delay::ReservedFor(wide));
        cluster.queue.apply(Command::Hold { job: wide, by: ANA }).unwrap();
        cluster.queue.apply(Command::Resume { job: wide, by: ANA }).unwrap();
        cluster.submit(ANA, 1, tasks(1, 4));
        cluster.advance(1);
        assert_eq!(cluster.running(small), 1);
    }
}

#[test]
fn a_device_has_one_holder_even_when_it_is_renamed() {
    let mut cluster = Simulation::new(&[8, 8]);
    cluster.declare_gpus(1, &["a", "b", "c"]);
    let gpus = |count: u32| JobSpec { resources: [("gpu".to_owned(), count)].into(), ..tasks(2, 1) };
    let (pairs, singles) = (cluster.submit(ANA, 5, gpus(2)), cluster.submit(BO, 1, gpus(1)));
    let held = |cluster: &Simulation, job: u64, index: u32| {
        cluster.queue.assigned_devices(TaskId { job, index }).map(|devices| devices["gpu"].join(","))
    };
    cluster.schedule();
    assert_eq!(
        (held(&cluster, pairs, 0), held(&cluster, singles, 0)),
        (Some("a,b".into()), Some("c".into()))
    );
    let racing = cluster.claim(TaskId { job: singles, index: 1 }, cluster.nodes[1].id);
    assert!(cluster.queue.apply(racing).is_err());
    cluster.declare_gpus(1, &["0", "1", "2"]);
    cluster.advance(4);
    assert_eq!((held(&cluster, singles, 0), cluster.running(singles)), (None, 0));
    cluster.advance(1);
    assert_eq!(
        (held(&cluster, singles, 1), held(&cluster, pairs, 1)),
        (Some("0".into()), Some("1,2".into()))
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn backfill_never_delays_the_first_in_line(
        cores in prop::collection::vec(2..5_u32, 1..4),
        earlier in prop::collection::vec((1..4_u32, 1..30_u64), 1..10),
        later in prop::collection::vec((1..4_u32, 1..40_u64, any::<bool>(), 1..4_u32), 1..12),
    ) {
        let mut cluster = Simulation::new(&cores);
        cluster.configure(SettingChange::Order(QueueOrder::Priority));
        for (cpus, minutes) in earlier {
            let job = cluster.submit(ANA, minutes, limited(minutes, cpus));
            cluster.schedule();
            if cluster.running(job) == 0 {
                cluster.queue.apply(Command::Hold { job, by: ANA }).unwrap();
            }
        }
        let first = cluster.submit(BO, 1, tasks(1, *cores.iter().max().unwrap()));
        let alone = cluster.clone().start_minute(first);
        for (cpus, minutes, has_limit, count) in later {
            let time_limit_ms = has_limit.then_some(minutes * MINUTE_MS);
            cluster.submit(ANA, minutes, JobSpec { time_limit_ms, ..tasks(count, cpus) });
        }
        let with_backfill = cluster.start_minute(first);
        prop_assert!(with_backfill <= alone, "it starts in minute {with_backfill} instead of {alone}");
    }
}

#[test]
fn tasks_are_prefetched_only_for_an_unlimited_array_of_short_tasks_that_waits_alone() {
    let (here, short) = (|| Home::Node("n1".into()), [true; 8].as_slice());
    for (array, home, ends, has_rival, is_prefetched) in [
        ("0-99", here(), short, false, true),
        ("0-99", here(), &short[1..], false, false),
        ("0-99", here(), [short, [false].as_slice()].concat().as_slice(), false, false),
        ("0-99", here(), short, true, false),
        ("0-99%50", here(), short, false, false),
        ("0-99", Home::Any, short, false, false),
    ] {
        let mut simulation = Simulation::new(&[2]);
        let single = JobSpec { cpus: 1, ..JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), home) };
        let job =
            simulation.submit(ANA, 1, JobSpec { array: Some(array.parse().unwrap()), ..single.clone() });
        if has_rival {
            simulation.submit(BO, 1, single);
        }
        let mut streak = ShortTaskStreak::default();
        ends.iter().for_each(|is_short| streak.on_task_ended(job, *is_short));
        let chosen = streak.job_to_prefetch(&simulation.queue, &simulation.plan(), simulation.nodes[0].id);
        assert_eq!(chosen.map(|job| job.id), is_prefetched.then_some(job), "{array} {ends:?} {has_rival}");
    }
}

#[test]
fn one_user_cannot_take_all_places_of_a_home() {
    let mut cluster = Simulation::new(&[2]);
    let ana = cluster.submit(ANA, 60, tasks(2000, 0));
    assert_eq!(cluster.schedule()[&ana], Delay::LastPlaces);
    let bo = [cluster.submit(BO, 60, tasks(2, 1)), cluster.submit(BO, 60, tasks(2, 0))];
    cluster.schedule();
    assert_eq!((cluster.running(ana), bo.map(|job| cluster.running(job))), (900, [2, 2]));
}

#[test]
fn a_job_with_a_cpu_baseline_does_not_wait_behind_the_same_one_without() {
    use migration::cpu::{MicroarchLevel, TUNABLES, feature_bits};

    let (mut cluster, avx2) = (Simulation::new(&[2, 2]), feature_bits(|name| name == "avx2"));
    (cluster.nodes[0].resources.cpu_features, cluster.nodes[1].resources.lacking_cpu_features) = (avx2, avx2);
    let mut spec = JobSpec { home: Home::Node("n1".into()), ..tasks(1, 3) };
    let plain = cluster.submit(ANA, 1, spec.clone());
    spec.setting.env.push((TUNABLES.into(), MicroarchLevel::V2.added_to(b"")));
    let portable = cluster.submit(ANA, 1, spec);
    cluster.schedule();
    assert_eq!([plain, portable].map(|job| cluster.running(job)), [0, 1]);
}
