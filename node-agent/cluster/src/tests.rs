use std::collections::BTreeSet;

use super::simulation::{Faults, Simulation, node_id};
use super::state::{Command, Refused};
use super::{Reply, membership};

/// Returns the number of seeds for a randomized test.
fn seeds() -> u64 {
    test_tier::by_tier(80, 1000, 20_000)
}

/// Injects random faults into a cluster, heals it, and checks that no command was lost or applied twice and no log
/// diverged.
fn run_with_faults(seed: u64, servers: u64, change_membership: bool) {
    let mut world = Simulation::with_servers(seed, servers);
    let mut next_server = servers + 1;
    let mut removed = BTreeSet::new();
    world.faults = Faults {
        loss_per_mille: world.random().below(200),
        duplicate_per_mille: world.random().below(100),
        delay_ms: world.random().below(150),
        write_failure_per_mille: if world.random().with_probability(500) { 2 } else { 0 },
    };
    for _ in 0..60 {
        let ids: Vec<u64> = world.servers.keys().copied().collect();
        let random_id = ids[usize::try_from(world.random().below(ids.len() as u64)).unwrap()];
        match world.random().below(12) {
            0 | 1 => world.crash(random_id),
            2..=4 if world.servers[&random_id].core.is_none() => world.start(random_id),
            5 => {
                let side = ids.iter().copied().filter(|_| world.random().with_probability(400)).collect();
                world.partitioned = side;
            }
            6 => world.partitioned.clear(),
            7 if change_membership && next_server < 20 => {
                world.join(next_server);
                next_server += 1;
            }
            8 if change_membership => {
                let rest: Vec<u64> = world.members().filter(|id| !removed.contains(id)).collect();
                if rest.len() > 3 {
                    world.remove(rest[1]);
                    removed.insert(rest[1]);
                }
            }
            _ => _ = world.admit_plain_node(),
        }
        let ms = 50 + world.random().below(600);
        world.advance(ms);
    }
    world.heal();
    world.settle();
    let leader = world.leader().unwrap();
    let nodes = world.core(leader).state().membership.nodes().len();
    let admitted = world.observer.outcomes().len();
    assert!(nodes <= admitted + 1, "{nodes} nodes were admitted by only {admitted} commands");
}

#[test]
fn commits_are_never_lost_duplicated_or_divergent() {
    for seed in 0..seeds() {
        run_with_faults(seed, 3 + 2 * (seed % 2), false);
    }
}

#[test]
fn servers_join_and_leave_under_faults() {
    for seed in 0..seeds() {
        run_with_faults(seed, 3, true);
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| {
        let mut world = Simulation::with_servers(seed, 3);
        world.faults = Faults {
            loss_per_mille: 100,
            duplicate_per_mille: 100,
            delay_ms: 100,
            write_failure_per_mille: 0,
        };
        (0..20).for_each(|_| _ = world.admit_plain_node());
        world.advance(20_000);
        (world.now_ms, world.describe())
    };
    assert_eq!(run(7), run(7));
}

#[test]
fn clusters_of_one_to_five_servers_commit() {
    for servers in 1..=5 {
        let mut world = Simulation::with_servers(servers, servers);
        let request = world.admit_plain_node();
        world.settle();
        assert_eq!(world.observer.outcomes()[&request], Ok(Reply::Done));
    }
}

#[test]
fn dead_leader_is_replaced_within_five_seconds() {
    for seed in 0..20 {
        let mut world = Simulation::with_servers(seed, 3);
        let dead = world.leader().unwrap();
        world.crash(dead);
        let start_ms = world.now_ms;
        world.admit_plain_node();
        world.run_until(10_000, "a new leader is elected", |world| {
            world.leader().is_some() && world.pending_count() == 0
        });
        assert!(world.now_ms - start_ms < 5_000, "{} ms", world.now_ms - start_ms);
        world.start(dead);
        world.settle();
    }
}

#[test]
fn commits_stop_without_quorum_and_resume_afterwards() {
    let mut world = Simulation::with_servers(1, 5);
    let leader = world.leader().unwrap();
    let others: Vec<u64> = world.servers.keys().copied().filter(|id| *id != leader).take(3).collect();
    others.iter().for_each(|id| world.crash(*id));
    world.advance(1_000);
    let request = world.admit_plain_node();
    world.advance(30_000);
    assert_eq!(world.observer.outcomes().get(&request), None);
    // A leader that cannot reach a quorum steps down.
    assert_eq!(world.leader(), None, "{}", world.describe());
    world.heal();
    world.settle();
    assert_eq!(world.observer.outcomes()[&request], Ok(Reply::Done));
}

#[test]
fn partitioned_leader_steps_down_and_catches_up() {
    let mut world = Simulation::with_servers(2, 3);
    let old = world.leader().unwrap();
    world.partitioned = [old].into();
    world.advance(5_000);
    assert_ne!(world.leader(), Some(old));
    assert!(!world.core(old).is_leader());
    for _ in 0..5 {
        world.admit_plain_node();
    }
    world.run_until(10_000, "all commands are committed", |world| world.pending_count() == 0);
    world.partitioned.clear();
    world.settle();
}

#[test]
fn a_joiner_after_compaction_gets_a_snapshot_with_the_state() {
    let mut world = Simulation::with_servers(3, 3);
    // Commit more entries than compaction keeps, by repeating one command under new proposal IDs.
    for _ in 0..1500 {
        world.propose_command(Command::Drain(super::drain::Command::Stop { node: node_id(1) }));
    }
    world.run_until(600_000, "all commands are committed", |world| world.pending_count() == 0);
    let before = world.snapshots;
    let leader = world.leader().unwrap();
    assert!(world.core(leader).status().first > 500, "{:?}", world.core(leader));
    world.join(4);
    world.settle();
    world.run_until(10_000, "the new server has the leader's state", |world| {
        let leader = world.leader().unwrap();
        world.core(4).state() == world.core(leader).state()
    });
    assert!(world.snapshots > before);
    // The state from the snapshot survives a restart.
    world.crash(4);
    world.start(4);
    world.settle();
}

#[test]
fn removed_server_causes_no_elections() {
    let mut world = Simulation::with_servers(4, 4);
    let leader = world.leader().unwrap();
    let victim = world.members().find(|id| *id != leader).unwrap();
    world.remove(victim);
    world.run_until(20_000, "the removed server leaves the Raft configuration", |world| {
        world.leader().is_some_and(|leader| !world.core(leader).status().conf.contains(victim))
    });
    let term = world.core(world.leader().unwrap()).status().term;
    world.advance(30_000);
    assert_eq!(world.core(world.leader().unwrap()).status().term, term);
    world.admit_plain_node();
    world.settle();
}

#[test]
fn a_leader_can_be_removed() {
    let mut world = Simulation::with_servers(5, 4);
    let victim = world.leader().unwrap();
    world.remove(victim);
    world.run_until(
        60_000,
        "another server is leader and the old one has left the Raft configuration",
        |world| {
            world
                .leader()
                .is_some_and(|leader| leader != victim && !world.core(leader).status().conf.contains(victim))
        },
    );
    world.admit_plain_node();
    world.settle();
}

#[test]
fn sole_voter_transfers_leadership_and_leaves() {
    let mut world = Simulation::with_servers(8, 2);
    let victim = world.leader().unwrap();
    world.propose_command(Command::Membership(membership::Command::Retire { id: node_id(victim) }));
    world.run_until(20_000, "the other server is leader and the only voter", |world| {
        world
            .leader()
            .is_some_and(|leader| leader != victim && world.core(leader).status().conf.voters == [leader])
    });
    let leader = world.leader().unwrap();
    world.run_until(5_000, "the retired server leaves the Raft configuration", |world| {
        !world.core(leader).status().conf.contains(victim)
    });
    world.remove(victim);
    world.admit_plain_node();
    world.settle();
}

#[test]
fn a_dead_server_is_replaced() {
    let mut world = Simulation::with_servers(6, 4);
    let leader = world.leader().unwrap();
    let dead = *world.core(leader).status().conf.voters.iter().find(|id| **id != leader).unwrap();
    world.crash(dead);
    world.run_until(60_000, "the learner replaces the dead voter", |world| {
        world.leader().is_some_and(|leader| {
            let conf = world.core(leader).status().conf;
            conf.voters.len() == 3 && !conf.voters.contains(&dead) && conf.voters_outgoing.is_empty()
        })
    });
    world.remove(dead);
    world.join(7);
    world.run_until(60_000, "the new server is a learner", |world| {
        world.leader().is_some_and(|leader| world.core(leader).status().conf.learners == [7])
    });
}

/// The entry that ends a joint configuration has no data. A server that skipped empty entries before checking their
/// type would stay in the joint configuration forever.
#[test]
fn joint_configuration_change_completes() {
    for seed in 0..20 {
        let mut world = Simulation::new(seed);
        world.join(2);
        world.join(3);
        world.run_until(60_000, "there are three voters", |world| {
            world.servers.keys().all(|id| {
                let conf = world.core(*id).status().conf;
                conf.voters.len() == 3 && conf.voters_outgoing.is_empty()
            })
        });
    }
}

/// The leader crashes at varying points of a joint configuration change, and its successor completes the change.
#[test]
fn joint_configuration_change_survives_leader_crash() {
    for delay in 0..40 {
        let mut world = Simulation::with_servers(delay, 4);
        let old = world.leader().unwrap();
        let learner = *world.core(old).status().conf.learners.first().unwrap();
        let victim = *world.core(old).status().conf.voters.iter().find(|id| **id != old).unwrap();
        world.remove(victim);
        world.advance(100 + delay * 25);
        world.crash(old);
        world.run_until(60_000, "the learner is a voter and the joint configuration has ended", |world| {
            world.leader().is_some_and(|leader| {
                let conf = world.core(leader).status().conf;
                conf.voters.contains(&learner) && !conf.contains(victim) && conf.voters_outgoing.is_empty()
            })
        });
    }
}

#[test]
fn disk_failure_stops_only_its_own_server() {
    let mut world = Simulation::with_servers(8, 3);
    world.faults.write_failure_per_mille = 30;
    for _ in 0..40 {
        world.admit_plain_node();
        world.advance(200);
        for id in 1..=3 {
            if world.servers[&id].core.is_none() {
                world.start(id);
            }
        }
    }
    world.heal();
    world.settle();
}

#[test]
fn a_command_that_is_refused_is_refused_everywhere() {
    let mut world = Simulation::with_servers(9, 3);
    let unknown = membership::Command::RevokeToken { id: [99; 4] };
    let request = world.propose_command(Command::Membership(unknown));
    world.run_until(10_000, "the command has an outcome", |world| world.pending_count() == 0);
    let refused = Refused::Membership(membership::Refused::UnknownToken);
    assert_eq!(world.observer.outcomes()[&request], Err(refused));
}
