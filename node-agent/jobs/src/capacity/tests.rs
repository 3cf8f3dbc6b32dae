use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn capacity(number: u8, cores: u32, memory_bytes: u64) -> NodeCapacity {
    let size = NodeResources { cores, memory_bytes, ..NodeResources::default() };
    NodeCapacity::new(NodeId([number; 32]), &format!("n{number}"), true, Some(size))
}

fn spec(cpus: u32, memory_bytes: u64, home: Home) -> JobSpec {
    JobSpec { cpus, memory_bytes, ..JobSpec::new(vec![b"x".to_vec()], b"/".to_vec(), home) }
}

fn home_at(name: &str) -> Home {
    Home::Node(name.into())
}

fn reserve_for_task(spec: &JobSpec, nodes: &mut [NodeCapacity]) -> Result<NodeId, WaitReason> {
    let home = find_home(spec, nodes)?;
    reserve_at_home(home, spec, nodes);
    Ok(home)
}

#[test]
fn tasks_start_at_their_home_as_long_as_the_cluster_has_cores() {
    let mut nodes = [capacity(1, 2, 100), capacity(2, 2, 100)];
    let spec = spec(1, 0, home_at("n1"));
    for _ in 0..4 {
        assert_eq!(reserve_for_task(&spec, &mut nodes), Ok(NodeId([1; 32])));
    }
    assert_eq!(nodes.iter().map(|room| room.cores_free).collect::<Vec<_>>(), [0, 0]);
    assert!(reserve_for_task(&spec, &mut nodes).unwrap_err().to_string().contains("0 of 4 cores are free"));
}

#[test]
fn a_task_that_is_larger_than_every_node_takes_cores_of_several() {
    for home in [home_at("n1"), Home::Any] {
        let mut nodes = [capacity(1, 4, 100), capacity(2, 4, 100), capacity(3, 2, 100)];
        let (wide, narrow) = (spec(7, 0, home.clone()), spec(1, 0, home.clone()));
        assert!(reasons_job_cannot_run(&wide, &nodes).is_empty());
        let too_wide = reasons_job_cannot_run(&spec(11, 0, home), &nodes);
        assert_eq!(too_wide, ["all nodes together: 10 cores, it needs 11"]);
        reserve_for_task(&wide, &mut nodes).unwrap();
        assert_eq!(find_home(&wide, &nodes).unwrap_err().to_string(), "3 of 10 cores are free, it needs 7");
        assert!(waits_for_cores(&wide, &nodes));
        assert_eq!((0..9).filter(|_| reserve_for_task(&narrow, &mut nodes).is_ok()).count(), 3);
    }
}

#[test]
fn only_the_cores_that_a_task_can_reach_count() {
    use migration::cpu::{MicroarchLevel, TUNABLES, feature_bits};

    let mut nodes = [capacity(1, 1, 100), capacity(2, 4, 100), capacity(3, 8, 100)];
    nodes[0].resources.cpu_features = feature_bits(|name| ["sse2", "avx2"].contains(&name));
    nodes[1].resources.lacking_cpu_features = feature_bits(|name| name == "avx2");
    nodes[2].resources.cannot_host = true;
    let admitted = |spec: &JobSpec, mut nodes: [NodeCapacity; 3]| {
        let count = (0..20).filter(|_| reserve_for_task(spec, &mut nodes).is_ok()).count();
        (count, find_home(spec, &nodes).unwrap_err().to_string())
    };
    let mut task = spec(1, 0, home_at("n1"));
    let (count, why) = admitted(&task, nodes.clone());
    assert!(count == 1 && why.starts_with("0 of 1 cores"), "{count}: {why}");
    assert!(why.contains("to n2: CPU features") && why.contains("to n3: a self-test"), "{why}");
    assert_eq!(admitted(&spec(1, 0, Home::Any), nodes.clone()).0, 13);
    task.setting.env.push((TUNABLES.into(), MicroarchLevel::V2.added_to(b"glibc.malloc.check=0")));
    assert_eq!(admitted(&task, nodes.clone()).0, 5);
    let mut mixed = nodes.clone();
    mixed[1].runs_other_version = true;
    assert_eq!(admitted(&task, mixed).0, 1);
    nodes[0].resources.cannot_send = true;
    assert_eq!(admitted(&task, nodes).0, 1);
}

#[test]
fn a_task_that_cannot_be_placed_anyway_does_not_wait_for_cores() {
    let mut nodes = [capacity(1, 4, 100), capacity(2, 4, 100)];
    reserve_for_task(&spec(1, 0, home_at("n1")), &mut nodes).unwrap();
    for unplaceable in [spec(9, 0, home_at("n1")), spec(4, 200, home_at("n1")), spec(4, 0, home_at("n3"))] {
        assert!(!waits_for_cores(&unplaceable, &nodes));
    }
    assert!(waits_for_cores(&spec(4, 0, home_at("n1")), &nodes));
}

#[test]
fn tasks_that_need_no_core_are_limited_too() {
    let mut nodes = [capacity(1, 2, 100)];
    for home in [home_at("n1"), Home::Any] {
        let spec = spec(0, 0, home);
        while nodes[0].tasks < TASKS_PER_HOME_MAX {
            assert!(reserve_for_task(&spec, &mut nodes).is_ok());
        }
        assert!(reserve_for_task(&spec, &mut nodes).is_err());
    }
}

#[test]
fn home_any_picks_the_node_with_most_free_cores() {
    let mut nodes = [capacity(1, 2, 100), capacity(2, 4, 100), capacity(3, 8, 10)];
    let spec = spec(1, 50, Home::Any);
    assert_eq!(reserve_for_task(&spec, &mut nodes), Ok(NodeId([2; 32])));
    assert_eq!(reserve_for_task(&spec, &mut nodes), Ok(NodeId([2; 32])));
    assert_eq!(reserve_for_task(&spec, &mut nodes), Ok(NodeId([1; 32])));
    assert!(
        reserve_for_task(&spec, &mut nodes).is_ok() && reserve_for_task(&spec, &mut nodes).is_err(),
        "no memory is left"
    );
}

#[test]
fn the_default_home_is_the_submitting_node_if_the_job_fits() {
    let nodes = [capacity(1, 2, 100), capacity(2, 4, 200)];
    for cpus in [2, 6] {
        assert_eq!(default_home(&spec(cpus, 100, Home::Any), &nodes[0], &nodes), Ok(home_at("n1")));
    }
    let not_here = JobSpec { not_nodes: vec!["n1".into()].into(), ..spec(1, 0, Home::Any) };
    for elsewhere in [not_here, spec(3, 0, Home::Any), spec(1, 101, Home::Any)] {
        assert!(default_home(&elsewhere, &nodes[0], &nodes).is_err());
    }
}

#[test]
fn reserved_memory_is_not_counted_again_when_used() {
    let mut nodes = [capacity(1, 9, 100)];
    let spec = spec(1, 40, home_at("n1"));
    assert!(reserve_for_task(&spec, &mut nodes).is_ok());
    nodes[0].resources.memory_used_bytes = 45;
    assert!(reserve_for_task(&spec, &mut nodes).is_ok());
    assert!(reserve_for_task(&spec, &mut nodes).unwrap_err().to_string().contains("free at n1"));
}

#[test]
fn a_task_waits_for_an_unreachable_home() {
    let mut nodes = [NodeCapacity { is_reachable: false, ..capacity(1, 2, 100) }, capacity(2, 2, 100)];
    assert!(
        reserve_for_task(&spec(1, 0, home_at("n1")), &mut nodes)
            .unwrap_err()
            .to_string()
            .contains("n1 does not answer")
    );
    assert!(
        reserve_for_task(&spec(1, 200, home_at("n2")), &mut nodes)
            .unwrap_err()
            .to_string()
            .contains("free at n2")
    );
    subtract_running_tasks(vec![(NodeId([1; 32]), &spec(2, 0, home_at("n1")))], &mut nodes);
    assert_eq!(nodes[1].cores_free, 2, "tasks on an unreachable node use no cores of other nodes");
    nodes[1].is_drained = true;
    assert!(
        reserve_for_task(&spec(1, 0, home_at("n2")), &mut nodes)
            .unwrap_err()
            .to_string()
            .contains("n2 is drained")
    );
    assert!(reserve_for_task(&spec(1, 0, Home::Any), &mut nodes).is_err());
}

#[test]
fn a_node_with_a_failing_disk_is_not_chosen_as_home() {
    let mut nodes = [capacity(1, 8, 100), capacity(2, 2, 100)];
    nodes[0].resources.is_disk_failing = true;
    for _ in 0..3 {
        assert_eq!(
            reserve_for_task(&spec(1, 0, Home::Any), &mut nodes),
            Ok(NodeId([2; 32])),
            "the cores of the node with the failing disk still count"
        );
    }
    let why = |spec, nodes: &[NodeCapacity]| find_home(&spec, nodes).unwrap_err().to_string();
    assert!(why(spec(1, 0, home_at("n1")), &nodes).contains("disk of its home n1"));
    assert!(why(spec(4, 0, Home::Any), &nodes).contains("the disks of all nodes"));
    nodes[0].is_reachable = false;
    assert!(why(spec(8, 0, Home::Any), &nodes).contains("has 8 cores"));
}

#[test]
fn a_closed_node_accepts_only_tasks_that_name_it_as_home() {
    let mut nodes = [capacity(1, 8, 100), capacity(2, 2, 100)];
    nodes[0].resources.refuses_guests = true;
    for expected in [Ok(NodeId([2; 32])), Ok(NodeId([2; 32]))] {
        assert_eq!(reserve_for_task(&spec(1, 0, Home::Any), &mut nodes), expected);
    }
    assert!(
        reserve_for_task(&spec(1, 0, Home::Any), &mut nodes)
            .unwrap_err()
            .to_string()
            .contains("0 of 2 cores")
    );
    assert_eq!(reserve_for_task(&spec(1, 0, home_at("n1")), &mut nodes), Ok(NodeId([1; 32])));
    // Tasks that started there earlier use that node's cores and no other's.
    let mut nodes = [capacity(1, 8, 100), capacity(2, 2, 100)];
    nodes[0].resources.refuses_guests = true;
    subtract_running_tasks(vec![(NodeId([1; 32]), &spec(4, 0, Home::Any))], &mut nodes);
    assert_eq!(nodes.map(|room| room.cores_free), [4, 2]);
}

#[test]
fn unmet_requirements_are_reported_for_each_node() {
    let nodes = [capacity(1, 2, 100), capacity(2, 8, 10)];
    assert!(reasons_job_cannot_run(&spec(8, 0, home_at("n1")), &nodes).is_empty());
    let both = reasons_job_cannot_run(&spec(4, 50, Home::Any), &nodes);
    assert!(
        matches!(both.as_slice(), [one, two] if one.contains("n1: 2 cores, it needs 4") && two.contains("n2") && two.contains("memory")),
        "{both:?}"
    );
    let home = reasons_job_cannot_run(&spec(1, 50, home_at("n2")), &nodes);
    assert!(matches!(home.as_slice(), [one] if one.contains("n2, its home")), "{home:?}");
    let unknown = [nodes[0].clone(), NodeCapacity::new(NodeId([2; 32]), "n2", false, None)];
    assert!(
        reasons_job_cannot_run(&spec(64, 0, Home::Any), &unknown).is_empty(),
        "a node with unknown resources may come back"
    );
}

#[test]
fn cores_scattered_over_nodes_admit_no_task_that_needs_them_together() {
    let mut nodes = [1, 2, 3, 4].map(|number| capacity(number, 2, 100));
    let mut admitted =
        |spec: JobSpec, count| (0..count).filter(|_| reserve_for_task(&spec, &mut nodes).is_ok()).count();
    assert_eq!(admitted(spec(1, 0, home_at("n1")), 5), 5);
    assert_eq!(admitted(spec(2, 0, home_at("n1")), 40), 1);
    let mut nodes = [capacity(1, 3, 100), capacity(2, 3, 100)];
    let pair = spec(2, 0, home_at("n1"));
    subtract_running_tasks(vec![(NodeId([1; 32]), &pair); 2], &mut nodes);
    assert_eq!(
        find_home(&pair, &nodes).unwrap_err().to_string(),
        "2 of 6 cores are free, it needs 2 on one node"
    );
}

#[test]
fn tasks_that_cannot_leave_start_only_within_the_cores_of_their_home() {
    let stuck = JobSpec {
        program: cluster::queue::ProgramSpec::Command(vec![b"db".to_vec()]),
        ..spec(1, 0, home_at("n1"))
    };
    let with_running = |count| {
        let home =
            NodeCapacity { immobile_programs: vec![CommandHash::from_spec(&stuck)], ..capacity(1, 2, 100) };
        let mut nodes = [home, capacity(2, 4, 100)];
        subtract_running_tasks(vec![(NodeId([1; 32]), &stuck); count], &mut nodes);
        nodes
    };
    assert!(find_home(&stuck, &with_running(1)).is_ok());
    let why = find_home(&stuck, &with_running(2)).unwrap_err().to_string();
    assert!(why.contains("cannot leave n1") && why.contains("--home any"), "{why}");
    assert_eq!(
        find_home(&JobSpec { home: Home::Any, ..stuck.clone() }, &with_running(2)),
        Ok(NodeId([2; 32]))
    );
    let other = spec(1, 0, home_at("n1"));
    assert!(find_home(&other, &with_running(1)).is_ok());
    assert!(find_home(&other, &with_running(2)).unwrap_err().to_string().contains("need 2 of its 2 cores"));
}

#[test]
fn a_task_that_cannot_leave_and_is_larger_than_its_home_starts_once_that_is_free() {
    for (home, guest_cores) in [(home_at("n1"), 2), (home_at("n1"), 8), (Home::Any, 2)] {
        let (wide, narrow) =
            (spec(3, 0, home), JobSpec::new(vec![b"y".to_vec()], b"/".to_vec(), home_at("n1")));
        let mut nodes = [capacity(1, 2, 100), capacity(2, guest_cores, 100)];
        nodes.iter_mut().for_each(|node| node.immobile_programs = vec![CommandHash::from_spec(&wide)]);
        let mut busy = nodes.clone();
        reserve_for_task(&JobSpec { cpus: 1, ..narrow }, &mut busy).unwrap();
        assert_ne!(find_home(&wide, &busy), Ok(NodeId([1; 32])));
        assert_eq!(reserve_for_task(&wide, &mut nodes), Ok(NodeId([1; 32])));
        assert!(find_home(&wide, &nodes).is_err());
    }
}

/// Searches all assignments of tasks to nodes for one that overloads no node.
fn can_be_placed(tasks: &[&JobSpec], nodes: &mut [NodeCapacity]) -> bool {
    let Some((task, rest)) = tasks.split_first() else { return true };
    let needed = i64::from(task.cpus);
    (0..nodes.len()).any(|index| {
        if !task.allows_node(&nodes[index].name) || nodes[index].cores_free < needed {
            return false;
        }
        nodes[index].cores_free -= needed;
        let fits = can_be_placed(rest, nodes);
        nodes[index].cores_free += needed;
        fits
    })
}

/// A test step that submits a task (cores, memory, home, bitmask of excluded nodes), after ending the running task with
/// the given index, if there is one.
type Step = (u32, u64, u8, u8, usize);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let excluded = prop_oneof![Just(0_u8), 0..16_u8];
    prop::collection::vec((1..5_u32, 0..60_u64, 0..5_u8, excluded, 0..24_usize), 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn the_queue_never_overcommits(
        sizes in prop::collection::vec((1..6_u32, 50..200_u64), 1..5), steps in steps()
    ) {
        let empty: Vec<NodeCapacity> = (1..).zip(&sizes).map(|(number, size)| capacity(number, size.0, size.1)).collect();
        let mut running: Vec<(NodeId, JobSpec)> = Vec::new();
        for (cpus, memory_bytes, home, excluded, ended) in steps {
            if ended < running.len() {
                running.remove(ended);
            }
            let home = if home == 0 { Home::Any } else { home_at(&format!("n{home}")) };
            let not_nodes = (1..5).filter(|node| excluded >> (node - 1) & 1 == 1).map(|node| format!("n{node}"));
            let task = JobSpec { not_nodes: not_nodes.collect(), ..spec(cpus, memory_bytes, home) };
            if task.check().is_err() {
                continue;
            }
            let mut nodes = empty.clone();
            subtract_running_tasks(running.iter().map(|(home, spec)| (*home, spec)).collect(), &mut nodes);
            match reserve_for_task(&task, &mut nodes) {
                Ok(home) => running.push((home, task)),
                Err(why) => {
                    let is_home = |room: &NodeCapacity| task.allows_home(&room.name);
                    let fits = |room: &NodeCapacity| is_home(room) && unmet_requirements(&task, task.cpus, room).is_empty();
                    prop_assert!(!running.is_empty() || !empty.iter().any(fits), "an idle cluster refused a task that fits: {why}");
                    continue;
                }
            }
            let parts = |spec: &JobSpec| {
                let cpus = cores_together(spec, &empty);
                vec![JobSpec { cpus, ..spec.clone() }; (spec.cpus / cpus) as usize]
            };
            let parts: Vec<JobSpec> = running.iter().flat_map(|(_, spec)| parts(spec)).collect();
            let mut tasks: Vec<&JobSpec> = parts.iter().collect();
            tasks.sort_by_key(|spec| Reverse(spec.cpus));
            prop_assert!(tasks.iter().map(|spec| spec.cpus).sum::<u32>() <= sizes.iter().map(|size| size.0).sum());
            prop_assert!(can_be_placed(&tasks, &mut empty.clone()));
            for room in &empty {
                let here = running.iter().filter(|(home, _)| *home == room.id);
                prop_assert!(here.map(|(_, spec)| spec.memory_bytes).sum::<u64>() <= room.resources.memory_bytes);
            }
        }
    }
}
