//! Measures how well the workers of one `homing run` use a cluster, and what managing all descendants costs.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::support::cpu_time;
use serde_json::Value;

use crate::fixture::{Bench, Result, WAIT_TIMEOUT};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};
use containers::{Containers, NODES, StartMode};

pub(crate) mod build;
mod containers;
pub(crate) mod pools;

/// Measures the run time of one `xargs`, compared with the ideal of all cores being busy from start to end.
pub(crate) fn xargs(bench: &Bench) -> Result<Section> {
    let (workers, seconds) = (16_u32, bench.pick(4_u32, 20));
    let cores = f64::from(NODES) * f64::from(QUOTA_THOUSANDTHS) / 1000.0;
    let (mut times, mut ideal) = (Sample::default(), Sample::default());
    for _ in 0..bench.pick(1, 3) {
        let cluster = Containers::new(bench, Some(QUOTA_THOUSANDTHS))?;
        cluster.write("worker", WORKER)?;
        times.push(cluster.time_ms(StartMode::Managed, &xargs_command(workers, seconds))?);
        ideal.push(f64::from(workers * seconds) * 1000.0 / cores);
    }
    let row = Row::new(format!("{workers} workers of {seconds} s from one xargs"), Unit::Millis, times);
    let rows = vec![row.against("ideal", &ideal).goal(Goal::AtMost(1.15))];
    Ok(Section { name: "Workers: throughput", rows })
}

/// Measures the time from the start of a run until every node has its share of the workers, give or take one.
pub(crate) fn spread(bench: &Bench) -> Result<Section> {
    // The CPU time that home spends on each migration is the limit, so the result depends on its quota.
    let rows = [spread_with(bench, 1000)?, spread_with(bench, QUOTA_THOUSANDTHS)?];
    Ok(Section { name: "Workers: spreading", rows: rows.into() })
}

fn spread_with(bench: &Bench, quota_thousandths: u32) -> Result<Row> {
    let mut times = Sample::default();
    for _ in 0..bench.pick(1, 5) {
        let cluster = Containers::new(bench, Some(quota_thousandths))?;
        cluster.write("worker", WORKER)?;
        // The workers outlast the measurement and end with the containers. `xargs` would wait for the `exec` of each, which
        // under the quota takes longer than spreading them.
        let command = format!("bash -c 'for _ in {{1..{SPREAD_WORKERS}}}; do perl worker 1000 & done; wait'");
        let (_running, started_unix_ms) = cluster.start(StartMode::Managed, &command)?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let spread_unix_ms = loop {
            thread::sleep(EVENTS_INTERVAL);
            let (placement, spread_unix_ms) = replay(&cluster.events()?);
            match spread_unix_ms {
                Some(time) => break time,
                None if Instant::now() > deadline => {
                    return Err(
                        format!("the workers did not spread in time; placement: {placement:?}").into()
                    );
                }
                None => {}
            }
        };
        times.push(spread_unix_ms as f64 - started_unix_ms);
    }
    let cores = f64::from(quota_thousandths) / 1000.0;
    let name = format!("{SPREAD_WORKERS} workers, 7 to 9 on each {cores}-core node");
    Ok(Row::new(name, Unit::Millis, times).goal(Goal::AtMost(3000.0)))
}

/// Measures a build whose compilations are too short to be worth migrating.
pub(crate) fn make(bench: &Bench) -> Result<Section> {
    let cluster = Containers::new(bench, Some(QUOTA_THOUSANDTHS))?;
    cluster.write("Makefile", MAKEFILE)?;
    cluster.write("unit.c", SMALL_SOURCE)?;
    let command = "make -s -B -j8";
    // The first build fills the page cache.
    cluster.time_ms(StartMode::Native, command)?;
    let modes = [StartMode::Managed, StartMode::Native, StartMode::WithoutRecovery];
    let [managed, native, uncovered] =
        in_turns(modes, bench.pick(3, 11), |start| cluster.time_ms(start, command))?;
    let row = || Row::new("make -j8 of 100 small C files", Unit::Millis, managed.clone());
    let rows = vec![
        row().against("native", &native).goal(Goal::AtMost(1.03)),
        row().against("--no-recovery", &uncovered).goal(Goal::AtMost(1.05)),
    ];
    Ok(Section { name: "Workers: a build that stays at home", rows })
}

/// Measures a run that keeps starting short processes. It is paced by computation, since sleeps would hide a slowdown.
pub(crate) fn forks(bench: &Bench) -> Result<Section> {
    let cluster = Containers::new(bench, None)?;
    cluster.write("forks.c", FORKS)?;
    cluster.time_ms(StartMode::Native, "gcc -O2 -o forks forks.c")?;
    let steps = steps_between_forks(&cluster)?;
    let count = FORKS_PER_S * bench.pick(2, 5);
    let command = format!("./forks {count} {steps:.0}");
    let agent = cluster.agent_pid()?;
    let mut agent_percent = Sample::default();
    let (managed, native) = in_pairs(bench.pick(3, 15), |start| {
        let before = cpu_time(agent).ok_or("the agent has exited")?;
        let time_ms = cluster.time_ms(start, &command)?;
        let used = cpu_time(agent).ok_or("the agent has exited")?.saturating_sub(before);
        if start == StartMode::Managed {
            agent_percent.push(used.as_secs_f64() * 1000.0 / time_ms * 100.0);
        }
        Ok(time_ms)
    })?;
    let rate = f64::from(count) * 1000.0 / native.median();
    let run = Row::new(format!("{count} short processes, {rate:.0} a second"), Unit::Millis, managed);
    let rows = vec![
        run.against("native", &native).goal(Goal::AtMost(1.02)),
        Row::new("  agent CPU usage, of one core", Unit::Percent, agent_percent).goal(Goal::AtMost(5.0)),
    ];
    Ok(Section { name: "Workers: short processes", rows })
}

/// Measures with and without homing, and alternates which comes first. Returns the managed and the native times.
fn in_pairs(pairs: usize, measure: impl FnMut(StartMode) -> Result<f64>) -> Result<(Sample, Sample)> {
    Ok(in_turns([StartMode::Managed, StartMode::Native], pairs, measure)?.into())
}

/// Measures each mode once in every round, and rotates which comes first.
fn in_turns<const N: usize>(
    modes: [StartMode; N],
    rounds: usize,
    mut measure: impl FnMut(StartMode) -> Result<f64>,
) -> Result<[Sample; N]> {
    let mut samples = modes.map(|_| Sample::default());
    for round in 0..rounds {
        for index in (0..N).map(|turn| (round + turn) % N) {
            samples[index].push(measure(modes[index])?);
        }
    }
    Ok(samples)
}

/// Returns the computation steps that slow the fork loop to [`FORKS_PER_S`]; 0 on a machine that cannot reach that
/// rate.
fn steps_between_forks(cluster: &Containers) -> Result<f64> {
    let trial_steps = 200_000_u32;
    let bare_ms = cluster.time_ms(StartMode::Native, &format!("./forks {FORKS_PER_S} 0"))?;
    let slowed_ms = cluster.time_ms(StartMode::Native, &format!("./forks {FORKS_PER_S} {trial_steps}"))?;
    Ok(f64::from(trial_steps) * (1000.0 - bare_ms).max(0.0) / (slowed_ms - bare_ms).max(1.0))
}

/// Applies the logged migrations in order. Returns the workers per node, and the time at which they were first spread.
fn replay(events: &[Value]) -> (BTreeMap<String, i64>, Option<u64>) {
    let mut moves: Vec<(u64, &str, &str)> = events.iter().filter_map(migration_of_worker).collect();
    moves.sort_by_key(|(time, ..)| *time);
    let mut placement = BTreeMap::from([("n1".to_owned(), i64::from(SPREAD_WORKERS))]);
    for (time, from, to) in moves {
        *placement.entry(from.to_owned()).or_default() -= 1;
        *placement.entry(to.to_owned()).or_default() += 1;
        if placement.len() == usize::from(NODES) && placement.values().all(|count| (7..=9).contains(count)) {
            return (placement, Some(time));
        }
    }
    (placement, None)
}

/// Parses the time, source and target from an event such as `71 perl: moved n1 -> n2, ...`.
fn migration_of_worker(event: &Value) -> Option<(u64, &str, &str)> {
    let route = event["text"].as_str()?.split_once(" perl: moved ")?.1.split_once(',')?.0;
    let (from, to) = route.split_once(" -> ")?;
    Some((event["at_unix_ms"].as_u64()?, from, to))
}

fn xargs_command(workers: u32, seconds: u32) -> String {
    format!("sh -c 'seq {workers} | xargs -P {workers} -n 1 perl worker {seconds}'")
}

/// CPU quota per node, in thousandths of a core. Four such nodes leave some of a two-core machine for everything else.
const QUOTA_THOUSANDTHS: u32 = 450;

const SPREAD_WORKERS: u32 = 32;
const FORKS_PER_S: u32 = 5000;

/// Events carry their own times, so rare polls lose no precision and leave the quota to the agent and the workers.
const EVENTS_INTERVAL: Duration = Duration::from_secs(2);

/// Perl script that uses the given CPU seconds. It sums differences, because the counter drops when a process returns
/// home.
const WORKER: &str = r"
my ($used, $last) = (0, 0);
while ($used < $ARGV[0]) {
    my $sum = 0;
    $sum += $_ for 1 .. 1_000_000;
    my ($user, $system) = times;
    $used += $user + $system - $last if $user + $system > $last;
    $last = $user + $system;
}
";

const MAKEFILE: &str = "\
objects := $(patsubst %,%.o,$(shell seq 100))
all: $(objects)
$(objects): %.o: unit.c
\tgcc -O2 -DUNIT=$* -c -o $@ $<
";

const SMALL_SOURCE: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
int print(const char *text) { return printf("%d %zu %d\n", UNIT, strlen(text), atoi(text)); }
"#;

/// C source of `forks COUNT STEPS`, which forks children one at a time and computes for STEPS steps after each.
const FORKS: &str = r"
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>
int main(int argc, char **argv) {
    if (argc != 3) return 2;
    long count = atol(argv[1]), steps = atol(argv[2]);
    volatile unsigned long state = 1;
    while (count-- > 0) {
        pid_t child = fork();
        if (child == 0) _exit(0);
        if (child < 0 || waitpid(child, NULL, 0) != child) return 1;
        for (long step = 0; step < steps; step++) state = state * 48271 + 1;
    }
    return 0;
}
";
