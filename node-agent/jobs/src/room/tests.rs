use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn room(number: u8, cores: u32, memory_bytes: u64) -> Room {
    let size = Size { cores, memory_bytes, ..Size::default() };
    Room::new(NodeId([number; 32]), &format!("n{number}"), true, Some(size))
}

fn spec(cpus: u32, memory_bytes: u64, home: Home) -> Spec {
    Spec { cpus, memory_bytes, ..Spec::new(vec![b"x".to_vec()], b"/".to_vec(), home) }
}

fn at(name: &str) -> Home {
    Home::Node(name.into())
}

#[test]
fn tasks_start_at_their_home_as_long_as_the_cluster_has_cores() {
    let mut rooms = [room(1, 2, 100), room(2, 2, 100)];
    let spec = spec(1, 0, at("n1"));
    for _ in 0..4 {
        assert_eq!(take(&spec, &mut rooms), Ok(NodeId([1; 32])));
    }
    assert_eq!(rooms.iter().map(|room| room.cores_free).collect::<Vec<_>>(), [0, 0]);
    assert!(take(&spec, &mut rooms).unwrap_err().contains("0 of 4 cores are free"));
}

#[test]
fn cores_are_kept_for_who_waits_for_them_alone() {
    let mut rooms = [room(1, 4, 100), room(2, 4, 100)];
    take(&spec(1, 0, at("n1")), &mut rooms).unwrap();
    for never in [spec(5, 0, at("n1")), spec(4, 200, at("n1")), spec(4, 0, at("n3"))] {
        assert!(!waits_for_cores(&never, &rooms));
    }
    assert!(waits_for_cores(&spec(4, 0, at("n1")), &rooms));
    keep(&spec(4, 0, at("n1")), &mut rooms);
    assert!(take(&spec(1, 0, at("n2")), &mut rooms).is_err());
    assert!(take(&spec(0, 0, at("n2")), &mut rooms).is_ok());
}

#[test]
fn tasks_that_need_no_core_are_not_started_without_an_end() {
    let mut rooms = [room(1, 2, 100)];
    for home in [at("n1"), Home::Any] {
        let spec = spec(0, 0, home);
        while rooms[0].tasks < TASKS_MAX {
            assert!(take(&spec, &mut rooms).is_ok());
        }
        assert!(take(&spec, &mut rooms).is_err());
    }
}

#[test]
fn any_home_is_the_one_with_most_room() {
    let mut rooms = [room(1, 2, 100), room(2, 4, 100), room(3, 8, 10)];
    let spec = spec(1, 50, Home::Any);
    assert_eq!(take(&spec, &mut rooms), Ok(NodeId([2; 32])));
    assert_eq!(take(&spec, &mut rooms), Ok(NodeId([2; 32])));
    assert_eq!(take(&spec, &mut rooms), Ok(NodeId([1; 32])));
    assert!(take(&spec, &mut rooms).is_ok() && take(&spec, &mut rooms).is_err(), "no memory is left");
}

#[test]
fn a_job_is_at_home_where_it_was_submitted_if_it_can_be_there() {
    let here = room(1, 2, 100);
    assert_eq!(usual_home(&spec(2, 100, Home::Any), &here), at("n1"));
    let not_here = Spec { not_nodes: vec!["n1".into()], ..spec(1, 0, Home::Any) };
    for elsewhere in [not_here, spec(3, 0, Home::Any), spec(1, 101, Home::Any)] {
        assert_eq!(usual_home(&elsewhere, &here), Home::Any);
    }
}

#[test]
fn memory_that_is_promised_is_not_counted_again_when_it_is_used() {
    let mut rooms = [room(1, 9, 100)];
    let spec = spec(1, 40, at("n1"));
    assert!(take(&spec, &mut rooms).is_ok());
    rooms[0].memory_used_bytes = 45;
    assert!(take(&spec, &mut rooms).is_ok());
    assert!(take(&spec, &mut rooms).unwrap_err().contains("free at n1"));
}

#[test]
fn a_home_that_does_not_answer_is_waited_for() {
    let mut rooms = [Room { answers: false, ..room(1, 2, 100) }, room(2, 2, 100)];
    assert!(take(&spec(1, 0, at("n1")), &mut rooms).unwrap_err().contains("n1 does not answer"));
    assert!(take(&spec(1, 200, at("n2")), &mut rooms).unwrap_err().contains("free at n2"));
    charge_running(vec![(NodeId([1; 32]), &spec(2, 0, at("n1")))], &mut rooms);
    assert_eq!(rooms[1].cores_free, 2, "tasks on an unreachable node use no cores of other nodes");
    rooms[1].is_drained = true;
    assert!(take(&spec(1, 0, at("n2")), &mut rooms).unwrap_err().contains("n2 is drained"));
    assert!(take(&spec(1, 0, Home::Any), &mut rooms).is_err());
}

#[test]
fn a_node_whose_disk_fails_is_no_home() {
    let mut rooms = [Room { disk_fails: true, ..room(1, 8, 100) }, room(2, 2, 100)];
    for _ in 0..3 {
        assert_eq!(take(&spec(1, 0, Home::Any), &mut rooms), Ok(NodeId([2; 32])), "the cores of the node with the failing disk still count");
    }
    let why = |spec, rooms: &[Room]| find(&spec, rooms).unwrap_err();
    assert!(why(spec(1, 0, at("n1")), &rooms).contains("disk of its home n1"));
    assert!(why(spec(4, 0, Home::Any), &rooms).contains("the disks of all nodes"));
    assert!(why(spec(9, 0, Home::Any), &rooms).contains("has 9 cores"));
}

#[test]
fn a_node_that_lets_nobody_in_takes_only_what_is_to_be_there() {
    let mut rooms = [Room { is_closed: true, ..room(1, 8, 100) }, room(2, 2, 100)];
    for expected in [Ok(NodeId([2; 32])), Ok(NodeId([2; 32]))] {
        assert_eq!(take(&spec(1, 0, Home::Any), &mut rooms), expected);
    }
    assert!(take(&spec(1, 0, Home::Any), &mut rooms).unwrap_err().contains("0 of 2 cores"));
    assert_eq!(take(&spec(1, 0, at("n1")), &mut rooms), Ok(NodeId([1; 32])));
    // Tasks that started there earlier use that node's cores and no other's.
    let mut rooms = [Room { is_closed: true, ..room(1, 8, 100) }, room(2, 2, 100)];
    charge_running(vec![(NodeId([1; 32]), &spec(4, 0, Home::Any))], &mut rooms);
    assert_eq!(rooms.map(|room| room.cores_free), [4, 2]);
}

#[test]
fn needs_that_no_node_meets_are_named_node_by_node() {
    let rooms = [room(1, 2, 100), room(2, 8, 10)];
    assert!(obstacles(&spec(8, 0, at("n1")), &rooms).is_empty());
    let both = obstacles(&spec(4, 50, Home::Any), &rooms);
    assert!(
        matches!(both.as_slice(), [one, two] if one.contains("n1: 2 cores, it needs 4") && two.contains("n2") && two.contains("memory")),
        "{both:?}"
    );
    let home = obstacles(&spec(1, 50, at("n2")), &rooms);
    assert!(matches!(home.as_slice(), [one] if one.contains("n2, its home")), "{home:?}");
    let unknown = [rooms[0].clone(), Room::new(NodeId([2; 32]), "n2", false, None)];
    assert!(obstacles(&spec(64, 0, Home::Any), &unknown).is_empty(), "a node with unknown resources may come back");
}

#[test]
fn cores_scattered_over_nodes_admit_no_task_that_needs_them_together() {
    let mut rooms = [1, 2, 3, 4].map(|number| room(number, 2, 100));
    let mut admitted = |spec: Spec, count| (0..count).filter(|_| take(&spec, &mut rooms).is_ok()).count();
    assert_eq!(admitted(spec(1, 0, at("n1")), 5), 5);
    assert_eq!(admitted(spec(2, 0, at("n1")), 40), 1);
    let mut rooms = [room(1, 3, 100), room(2, 3, 100)];
    let pair = spec(2, 0, at("n1"));
    charge_running(vec![(NodeId([1; 32]), &pair); 2], &mut rooms);
    assert_eq!(find(&pair, &rooms).unwrap_err(), "2 of 6 cores are free, it needs 2 on one node");
}

#[test]
fn tasks_that_cannot_leave_start_only_within_the_cores_of_their_home() {
    let stuck =
        Spec { program: cluster::queue::ProgramSpec::Command(vec![b"db".to_vec()]), ..spec(1, 0, at("n1")) };
    let with_running = |count| {
        let home = Room { immobile: vec![Program::of(&stuck)], ..room(1, 2, 100) };
        let mut rooms = [home, room(2, 4, 100)];
        charge_running(vec![(NodeId([1; 32]), &stuck); count], &mut rooms);
        rooms
    };
    assert!(find(&stuck, &with_running(1)).is_ok());
    let why = find(&stuck, &with_running(2)).unwrap_err();
    assert!(why.contains("cannot leave n1") && why.contains("--home any"), "{why}");
    assert_eq!(find(&Spec { home: Home::Any, ..stuck.clone() }, &with_running(2)), Ok(NodeId([2; 32])));
    let other = spec(1, 0, at("n1"));
    assert!(find(&other, &with_running(1)).is_ok());
    assert!(find(&other, &with_running(2)).unwrap_err().contains("need 2 of its 2 cores"));
}

/// Searches all assignments of tasks to nodes for one that overloads no node.
fn can_be_placed(tasks: &[&Spec], rooms: &mut [Room]) -> bool {
    let Some((task, rest)) = tasks.split_first() else { return true };
    let needed = i64::from(task.cpus);
    (0..rooms.len()).any(|index| {
        if !task.may_be_at(&rooms[index].name) || rooms[index].cores_free < needed {
            return false;
        }
        rooms[index].cores_free -= needed;
        let fits = can_be_placed(rest, rooms);
        rooms[index].cores_free += needed;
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
    fn the_queue_never_admits_more_than_there_is(
        sizes in prop::collection::vec((1..6_u32, 50..200_u64), 1..5), steps in steps()
    ) {
        let empty: Vec<Room> = (1..).zip(&sizes).map(|(number, size)| room(number, size.0, size.1)).collect();
        let mut running: Vec<(NodeId, Spec)> = Vec::new();
        for (cpus, memory_bytes, home, excluded, ended) in steps {
            if ended < running.len() {
                running.remove(ended);
            }
            let home = if home == 0 { Home::Any } else { at(&format!("n{home}")) };
            let not_nodes = (1..5).filter(|node| excluded >> (node - 1) & 1 == 1).map(|node| format!("n{node}"));
            let task = Spec { not_nodes: not_nodes.collect(), ..spec(cpus, memory_bytes, home) };
            if task.check().is_err() {
                continue;
            }
            let mut rooms = empty.clone();
            charge_running(running.iter().map(|(home, spec)| (*home, spec)).collect(), &mut rooms);
            match take(&task, &mut rooms) {
                Ok(home) => running.push((home, task)),
                Err(why) => {
                    let is_home = |room: &Room| task.may_have_as_home(&room.name);
                    let fits = |room: &Room| is_home(room) && lacks(&task, room).is_empty();
                    prop_assert!(!running.is_empty() || !empty.iter().any(fits), "an idle cluster refused a task that fits: {why}");
                    continue;
                }
            }
            let mut tasks: Vec<&Spec> = running.iter().map(|(_, spec)| spec).collect();
            tasks.sort_by_key(|spec| Reverse(spec.cpus));
            prop_assert!(tasks.iter().map(|spec| spec.cpus).sum::<u32>() <= sizes.iter().map(|size| size.0).sum());
            prop_assert!(can_be_placed(&tasks, &mut empty.clone()));
            for room in &empty {
                let here = running.iter().filter(|(home, _)| *home == room.id);
                prop_assert!(here.map(|(_, spec)| spec.memory_bytes).sum::<u64>() <= room.memory_bytes);
            }
        }
    }
}
