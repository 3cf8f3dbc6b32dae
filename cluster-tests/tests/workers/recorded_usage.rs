//! The recorded usage of ended jobs, its sums in reports, and their events.

use cluster_tests::lab::Lab;
use cluster_tests::support::restart_agents;
use serde_json::{Value, json};

use crate::workers::observe::{job, report, wait_until, wait_until_some};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(crate) fn usage_and_events_are_recorded_across_nodes_and_agent_restarts() {
    let lab = cluster(3, NO_BALANCING);
    let native_ms = native_cpu_ms(&lab);
    let shell = prepare(&lab, "job");
    let id = shell.submit("-- sh script");
    shell.pid("home");
    shell.migrate(shell.pid("late"), "n2");
    shell.migrate(shell.pid("early"), "n3");
    wait_until(&lab, "the memory of all workers to be sampled", || {
        job(&lab, &id)["memory_used_bytes"].as_u64() >= Some(WORKERS_MEMORY_BYTES)
    });
    shell.write("go", "");
    // One worker has then left n3 for good, and the others are halfway.
    wait_until(&lab, "the first part of the work to be reported", || {
        job(&lab, &id)["cpu_time_ms"].as_u64() >= Some(3900)
    });
    restart_agents(&lab, 1..=2, &[], &[]);
    shell.write("continue", "");
    assert_eq!(shell.wait(&id), 0, "{}", report(&lab));

    // The last report of a guest can follow the end of the job.
    let row = wait_until_some(&lab, "the CPU time of both guests", || {
        let row = job(&lab, &id);
        let is_complete = |node: &&str| row["usage"]["cpu_ms_by_node"][*node].as_u64() >= Some(1700);
        (["n2", "n3"].iter().all(is_complete) && number(&row["usage"]["cpu_ms"]) >= native_ms * 95 / 100)
            .then_some(row)
    });
    let usage = &row["usage"];
    assert!(number(&usage["cpu_ms"]) <= native_ms * 105 / 100, "{native_ms} ms natively: {row}");
    assert_eq!((&usage["migrations"], &row["end_cause"]), (&json!(2), &json!("exit")), "{row}");
    assert!(number(&usage["peak_memory_bytes"]) >= WORKERS_MEMORY_BYTES, "{row}");
    let (started, ended) = (number(&row["started_unix_ms"]), number(&row["ended_unix_ms"]));
    assert_eq!(number(&row["submitted_unix_ms"]) + number(&usage["wait_ms"]), started, "{row}");
    assert_eq!(started + number(&usage["run_ms"]), ended, "{row}");
    assert!(shell.run(&format!("homing jobs {id} --usage")).contains("n3 "));

    let array = shell.submit("--array 0-9 -- false");
    assert_eq!(shell.wait(&array), 1);
    restart_agents(&lab, 1..=1, &[], &[]);
    the_report_counts_each_attempt_once(&shell, [&id, &array]);
    each_job_has_one_end_event(&shell, &id);
}

fn the_report_counts_each_attempt_once(shell: &Shell<'_>, ids: [&str; 2]) {
    let sums = wait_until_some(shell.lab, "the report to match the jobs", || {
        let cpu_ms: u64 = ids.iter().map(|id| number(&job(shell.lab, id)["usage"]["cpu_ms"])).sum();
        let sums: Value = serde_json::from_str(&shell.run("homing report --since 2h --json")).unwrap();
        (sums["total"]["cpu_ms"] == cpu_ms).then_some(sums)
    });
    let counts = ["attempts", "failed", "migrations"].map(|field| number(&sums["total"][field]));
    assert_eq!(counts, [11, 10, 2], "{sums}");
    let csv = shell.run("homing report --by node --csv");
    let nodes: Vec<&str> = csv.lines().map(|line| line.split(',').nth(2).unwrap()).collect();
    assert_eq!(nodes, ["node", "n1", "n2", "n3"]);
    let metrics = shell.run("homing metrics");
    assert!(
        metrics.lines().any(|line| line == r#"homing_user_attempts_total{user="worker"} 11"#),
        "{metrics}"
    );
}

fn each_job_has_one_end_event(shell: &Shell<'_>, first_job: &str) {
    let lines = shell.run("homing events --json");
    let events: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(events.is_sorted_by_key(|event| number(&event["at_unix_ms"])), "{lines}");
    let of_type = |name: &'static str| events.iter().filter(move |event| event["type"] == name);
    let ends = of_type("job_ended").map(|event| json!([event["user"], event["data"]["failed"]]));
    assert_eq!(ends.collect::<Vec<_>>(), [json!(["worker", 0]), json!(["worker", 10])], "{lines}");
    // These are from before both restarts.
    assert_eq!(of_type("migrated").count(), 2, "{lines}");
    let first_job: u64 = first_job.parse().unwrap();
    assert_eq!(
        of_type("job_started").filter(|event| event["data"]["job"] == first_job).count(),
        1,
        "{lines}"
    );
}

/// Runs the script without homing, and returns the CPU time that the kernel has counted for it.
fn native_cpu_ms(lab: &Lab) -> u64 {
    let shell = prepare(lab, "native");
    shell.write("go", "");
    shell.write("continue", "");
    shell.write("measure", MEASURE);
    shell.run("python3 measure").parse().unwrap()
}

fn prepare<'a>(lab: &'a Lab, directory: &str) -> Shell<'a> {
    let shell = Shell::new(lab, directory);
    shell.write("worker", WORKER);
    shell.write("script", "for name in home late early; do python3 worker $name & done; wait\n");
    shell
}

#[track_caller]
fn number(value: &Value) -> u64 {
    value.as_u64().unwrap()
}

const WORKERS_MEMORY_BYTES: u64 = 3 * (32 << 20);

/// Uses two seconds of its own CPU clock, which does not depend on the machine's load, and 32 MiB.
const WORKER: &str = r"
import os, sys, time
def wait_for(name):
    while not os.path.exists(name): time.sleep(0.2)
def compute_until(seconds):
    while time.process_time() < seconds: sum(range(500_000))
memory = b'x' * (32 << 20)
with open(sys.argv[1] + '.pid', 'w') as file: file.write(f'{os.getpid()}\n')
wait_for('go')
compute_until(1)
if sys.argv[1] != 'early': wait_for('continue')
compute_until(2)
";

const MEASURE: &str = r"
import resource, subprocess
subprocess.run(['sh', 'script'], check=True)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(round((usage.ru_utime + usage.ru_stime) * 1000))
";
