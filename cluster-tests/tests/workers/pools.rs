//! Unmodified worker pools, which share semaphores or locks, spread by load and give the same output as natively.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cluster_tests::lab::{Backend, Lab, RunningProgram};
use cluster_tests::programs::WorkerProgram;
use cluster_tests::support::home_return_reasons;

use crate::workers::observe::{all_nodes_compute, is_alive, processes, report, wait_timeout, wait_until};
use crate::workers::programs;
use crate::workers::shell::{ONE_CORE, Shell, cluster, succeeded};
use crate::workers::spread::four_nodes;

/// A program with a pool. See `programs/pools.py` for what all of them have in common.
#[derive(Clone, Copy)]
pub(crate) struct Pool {
    pub(crate) name: &'static str,
    /// Programs that must be installed.
    pub(crate) needs: &'static [&'static str],
    command: &'static str,
    /// Whether workers exit after some tasks and are replaced.
    replaces_workers: bool,
}

impl Pool {
    const fn new(name: &'static str, command: &'static str) -> Pool {
        Pool { name, needs: &["python3"], command, replaces_workers: false }
    }
}

pub(crate) const ALL: [Pool; 10] = [
    Pool::new("a_pool_with_fork", "python3 pools.py fork"),
    Pool::new("a_pool_with_forkserver", "python3 pools.py forkserver"),
    Pool::new("a_pool_with_spawn", "python3 pools.py spawn"),
    Pool::new("a_pool_that_is_terminated", "python3 pools.py terminate"),
    Pool {
        replaces_workers: true,
        ..Pool::new("a_pool_with_maxtasksperchild", "python3 pools.py maxtasksperchild")
    },
    Pool::new("a_process_pool_executor", "python3 pools.py executor"),
    Pool::new("a_program_with_values_queues_an_event_and_a_barrier", "python3 pools.py primitives"),
    Pool { needs: &["gcc"], ..Pool::new("a_c_program_with_condition_variables", "pool") },
    Pool {
        needs: &["python:joblib", "python:numpy"],
        ..Pool::new("joblib_with_an_array", "python3 pools.py joblib")
    },
    Pool { needs: &["python:distributed"], ..Pool::new("a_local_dask_cluster", "python3 pools.py dask") },
];

pub(crate) fn uses_all_nodes(backend: Backend, pool: &Pool) {
    let lab = if backend == Backend::Containers { four_nodes(backend) } else { cluster(3, ONE_CORE) };
    if pool.command == WorkerProgram::Pool.name() {
        programs::install_compiled(lab.node(1), WorkerProgram::Pool);
    }
    let shell = Shell::new(&lab, pool.name);
    shell.write("pools.py", include_str!("../../programs/pools.py"));
    let mut running = shell.start(&format!("homing run -- {}", pool.command));

    let mut stays = Stays::default();
    wait_while_running(&lab, &mut running, "workers to complete tasks at all nodes", || {
        stays.update(&shell);
        stays.productive_nodes().len() == lab.nodes().len()
    });
    wait_while_running(&lab, &mut running, "all nodes to compute at once", || all_nodes_compute(&lab));
    if pool.replaces_workers {
        wait_while_running(&lab, &mut running, "a worker to exit at a guest", || {
            stays.update(&shell);
            stays.has_one_ended_away(&lab)
        });
    }
    shell.stop();
    let finished = running.finish(wait_timeout());
    let output = succeeded(&finished.unwrap_or_else(|error| panic!("{error}\n{}", report(&lab))));
    shell.wait_for_empty_guests();
    assert_eq!(home_return_reasons(&lab), [""; 0], "{}", report(&lab));

    let native = shell.run(pool.command);
    assert!(native.lines().count() >= TASKS_PER_ROUND, "{native}");
    assert_eq!(output, native);
}

/// Waits for a condition, unless the program exits, which it does only after an error that its status then shows.
#[track_caller]
fn wait_while_running(
    lab: &Lab,
    running: &mut RunningProgram,
    what: &str,
    mut condition: impl FnMut() -> bool,
) {
    wait_until(lab, what, || {
        assert!(
            !running.has_exited().unwrap(),
            "exited before {what}: {}\n{}",
            running.stderr_so_far(),
            report(lab)
        );
        condition()
    });
}

/// The stays of all processes that have been seen, by PID and by the number of migrations before the stay.
#[derive(Default)]
struct Stays(BTreeMap<(u32, u64), Stay>);

struct Stay {
    node: String,
    /// The number of tasks that the process had completed when the stay was first and last seen.
    tasks: Range<usize>,
}

impl Stays {
    fn update(&mut self, shell: &Shell<'_>) {
        for process in processes(shell.lab) {
            let pid = u32::try_from(process["pid"].as_u64().unwrap()).unwrap();
            if process["state"] == "home" || process["state"] == "away" {
                let tasks = shell.read(&format!("{pid}.tasks")).len();
                let stay = Stay { node: process["at"].as_str().unwrap().to_owned(), tasks: tasks..tasks };
                self.0.entry((pid, process["moves"].as_u64().unwrap())).or_insert(stay).tasks.end = tasks;
            }
        }
    }

    fn productive_nodes(&self) -> BTreeSet<&str> {
        let productive = self.0.values().filter(|stay| stay.tasks.len() >= TASKS_PER_STAY_MIN);
        productive.map(|stay| stay.node.as_str()).collect()
    }

    /// Returns whether a process that was last seen working at a guest has exited.
    fn has_one_ended_away(&self, lab: &Lab) -> bool {
        let last_stays: BTreeMap<u32, &Stay> = self.0.iter().map(|((pid, _), stay)| (*pid, stay)).collect();
        last_stays
            .iter()
            .any(|(&pid, stay)| stay.node != "n1" && !stay.tasks.is_empty() && !is_alive(lab, pid))
    }
}

const TASKS_PER_ROUND: usize = 24;

/// The first task may have begun before the stay, so at least two were taken from the queue during it.
const TASKS_PER_STAY_MIN: usize = 3;
