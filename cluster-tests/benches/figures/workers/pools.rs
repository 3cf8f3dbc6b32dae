//! Measures how well a Python pool uses a cluster, and what one remote access to its shared memory costs.

use cluster_tests::support::{location_and_state, try_to_migrate_alone};

use super::containers::{Containers, NODES, StartMode};
use super::{QUOTA_THOUSANDTHS, in_pairs, in_turns};
use crate::calls::{self, ACCESS};
use crate::delay;
use crate::fixture::{Bench, Result, WAIT_TIMEOUT};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mut rows = vec![remote_access(bench, "one remote access")?];
    let delay_us = delay::calibrate(bench, ROUND_TRIP_US)?;
    rows.push(delay::with_delay(bench, &bench.lab.nodes()[..2], delay_us, |_| {
        remote_access(bench, &format!("  with {ROUND_TRIP_US} us added to the round trip"))
    })?);

    let cluster = Containers::new(bench, Some(QUOTA_THOUSANDTHS))?;
    rows.extend(delay::with_delay(bench, cluster.nodes(), delay_us, |_| {
        let steps_per_ms = measure_steps_per_ms(&cluster)?;
        // Short tasks come first, so that the balancer has no profile of a pool that gained from migrating.
        let short = short_tasks(bench, &cluster, steps_per_ms)?;
        let [long, cost_of_recovery] = long_tasks(bench, &cluster, steps_per_ms)?;
        Ok([long, cost_of_recovery, short])
    })?);
    Ok(Section { name: "Pools: shared memory that stays at home", rows })
}

/// Compares one pool under homing, from its start to its end, with a native pool on each node at the same time,
/// and with itself without recovery.
fn long_tasks(bench: &Bench, cluster: &Containers, steps_per_ms: f64) -> Result<[Row; 2]> {
    let steps = steps_per_ms * LONG_TASK_MS;
    let tasks_per_node = bench.pick(12, 32);
    let native_command = pool_command(WORKERS / u32::from(NODES), tasks_per_node, steps);
    let native_times_ms = cluster.time_on_all_ms(&native_command)?;
    let together: f64 = native_times_ms.iter().map(|ms| f64::from(tasks_per_node) * 1000.0 / ms).sum();
    let tasks = bench.pick(120, 480);
    let command = pool_command(WORKERS, tasks, steps);
    let measure_rate = |start| Ok(f64::from(tasks) * 1000.0 / cluster.time_ms(start, &command)?);
    let [managed, uncovered] =
        in_turns([StartMode::Managed, StartMode::WithoutRecovery], bench.pick(1, 2), measure_rate)?;
    let name = format!("Pool({WORKERS}), {tasks} tasks of {LONG_TASK_MS} ms");
    let row = || Row::new(&name, Unit::PerSecond, managed.clone());
    Ok([
        row().against("four nodes together", &Sample::from_iter([together])).goal(Goal::AtLeast(0.85)),
        row().against("--no-recovery", &uncovered).goal(Goal::AtLeast(0.94)),
    ])
}

fn short_tasks(bench: &Bench, cluster: &Containers, steps_per_ms: f64) -> Result<Row> {
    let tasks = bench.pick(2000, 4000);
    let command = pool_command(WORKERS, tasks, steps_per_ms);
    let (managed, native) = in_pairs(bench.pick(1, 3), |start| cluster.time_ms(start, &command))?;
    let row = Row::new(format!("Pool({WORKERS}), {tasks} tasks of 1 ms"), Unit::Millis, managed);
    Ok(row.against("native", &native).goal(Goal::AtMost(1.1)))
}

/// Alternates batches of atomic additions to memory at home with as many round trips of the ping-pong.
fn remote_access(bench: &Bench, label: &str) -> Result<Row> {
    let mut program = calls::start(bench)?;
    // The first access maps the memory.
    calls::time_calls(&mut program, ACCESS, 1)?;
    try_to_migrate_alone(&bench.lab, program.pid(), "n2")?;
    let [median, _] = calls::against_tls(bench, &mut program, ACCESS, ACCESS.count)?;
    if location_and_state(&bench.lab, program.pid()).is_none_or(|(node, _)| node != "n2") {
        return Err("the program came home during the remote accesses".into());
    }
    Ok(Row { what: label.to_owned(), goal: None, ..median })
}

/// Installs the pool's program, and returns how many of its steps take a millisecond of CPU time.
fn measure_steps_per_ms(cluster: &Containers) -> Result<f64> {
    cluster.write("pool.py", POOL)?;
    let (running, _) = cluster.start(StartMode::Native, "python3 pool.py")?;
    Ok(String::from_utf8(running.finish(WAIT_TIMEOUT)?.stderr)?.trim().parse()?)
}

fn pool_command(workers: u32, tasks: u32, steps: f64) -> String {
    format!("python3 pool.py {workers} {tasks} {steps:.0}")
}

const WORKERS: u32 = 8;
const LONG_TASK_MS: f64 = 250.0;
const ROUND_TRIP_US: f64 = 200.0;

/// `pool.py WORKERS TASKS STEPS` hands out the tasks one by one. Without arguments it prints the steps per millisecond.
const POOL: &str = r"
import multiprocessing, sys, time

def task(steps):
    x = 1
    for _ in range(steps):
        x = x * 48271 % 2147483647
    return x

if len(sys.argv) == 1:
    started = time.process_time()
    task(5_000_000)
    print(5_000 / (time.process_time() - started))
else:
    workers, tasks, steps = map(int, sys.argv[1:])
    with multiprocessing.Pool(workers) as pool:
        assert pool.map(task, [steps] * tasks, 1) == [pow(48271, steps, 2147483647)] * tasks
";
