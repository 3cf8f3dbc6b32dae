//! Unmodified programs spread over a cluster of four containers and give the same output as natively.

use cluster_tests::lab::{Backend, Lab, Limit, tighten};

use crate::workers::observe::{all_nodes_compute, homing_output, report, wait_timeout, wait_until};
use crate::workers::programs;
use crate::workers::shell::{ONE_CORE, Shell, cluster, succeeded};
use crate::workers::workloads::{SCRIPT, SMALL_BUILD, Workload, XARGS};

/// Runs the workloads that need no extra packages. They share a lab, because containers are slow to start.
pub(crate) fn a_script_xargs_and_an_array_use_all_nodes(backend: Backend) {
    let lab = four_nodes(backend);
    uses_all_nodes(&lab, &SCRIPT);
    uses_all_nodes(&lab, &XARGS);
    array_uses_all_nodes(&lab);
}

pub(crate) fn check_heavy_workload(backend: Backend, workload: &Workload) {
    uses_all_nodes(&four_nodes(backend), workload);
}

/// A short compilation costs its home more when it migrates than when it stays.
pub(crate) fn make_of_small_files_stays_at_home(backend: Backend) {
    let lab = four_nodes(backend);
    let shell = prepare(&lab, &SMALL_BUILD);
    let running = shell.start(&format!("homing run -- {}", SMALL_BUILD.command));
    let output = succeeded(&running.finish(wait_timeout()).unwrap());
    let events = homing_output(&lab, &["events"]);
    assert!(!events.contains(": moved "), "{events}");
    assert_native(&shell, &SMALL_BUILD, &output);
}

/// The workers have the size and run time of a C compiler. Only their earlier runs show that they repay a migration.
pub(crate) fn a_series_of_short_workers_spreads() {
    let lab = cluster(3, ONE_CORE);
    let shell = Shell::new(&lab, "series");
    shell.write("brief.pl", BRIEF_WORKER);
    shell.write(
        "script",
        "seq 6 | xargs -P 6 -n 1 sh -c 'until [ -e stop ]; do perl brief.pl || exit; done'\n",
    );
    // No family adopts a process with this flag, so each worker must migrate by itself.
    let running = shell.start("homing run -- setpriv --no-new-privs sh script");
    wait_until(&lab, "four workers to have moved to each guest", || {
        let events = homing_output(&lab, &["events"]);
        ["n2", "n3"].iter().all(|guest| events.matches(&format!("perl: moved n1 -> {guest}")).count() >= 4)
    });
    let output = shell.finish(running);
    assert!(output.lines().count() >= 8 && output.lines().all(|line| line == "25165824"), "{output}");
    shell.wait_for_empty_guests();
    let events = homing_output(&lab, &["events"]);
    assert!(!events.contains("ended"), "a worker that exits during its migration is no failure\n{events}");
}

fn uses_all_nodes(lab: &Lab, workload: &Workload) {
    let shell = prepare(lab, workload);
    let mut running = shell.start(&format!("homing run -- {}", workload.command));
    let mut has_spread = false;
    wait_until(lab, "the workload to compute at all nodes", || {
        has_spread = all_nodes_compute(lab);
        has_spread || running.has_exited().unwrap()
    });
    shell.stop();
    let output = succeeded(&running.finish(wait_timeout()).unwrap());
    assert!(has_spread, "the workload exited before it used all nodes\n{}", report(lab));
    assert_native(&shell, workload, &output);
    shell.wait_for_empty_guests();
}

/// The work of each task is done by a child of the task's shell.
fn array_uses_all_nodes(lab: &Lab) {
    let shell = Shell::new(lab, "array");
    shell.write("task", "result=$(compute \"$HOMING_TASK\") || exit\necho \"task $HOMING_TASK: $result\"\n");
    let job = shell.submit(&format!("--array 1-{TASKS} -- bash task"));
    wait_until(lab, "the tasks to compute at all nodes", || all_nodes_compute(lab));
    shell.stop();
    assert_eq!(shell.wait(&job), 0, "{}", report(lab));
    let logs: String =
        (1..=TASKS).map(|task| homing_output(lab, &["logs", &format!("{job}_{task}")])).collect();
    let native = shell.run(&format!("sh -c 'for n in $(seq {TASKS}); do HOMING_TASK=$n bash task; done'"));
    assert_eq!(logs.trim(), native);
}

fn prepare<'a>(lab: &'a Lab, workload: &Workload) -> Shell<'a> {
    let shell = Shell::new(lab, workload.name);
    for (name, content) in workload.files {
        shell.write(name, content);
    }
    shell
}

#[track_caller]
fn assert_native(shell: &Shell<'_>, workload: &Workload, output: &str) {
    let native = succeeded(&shell.start(workload.command).finish(wait_timeout()).unwrap());
    assert_eq!(native.lines().count(), workload.lines, "{native}");
    assert_eq!(output, native);
}

/// Starts four nodes with CPU quotas, which each agent detects by itself.
pub(crate) fn four_nodes(backend: Backend) -> Lab {
    let lab = Lab::new(backend, 4).unwrap();
    for node in lab.nodes() {
        tighten(node.init_pid(), Limit::Cpu(QUOTA_THOUSANDTHS)).unwrap();
    }
    lab.start_balancing(&["--speed", "1"]).unwrap();
    programs::install(lab.node(1));
    lab
}

/// Fills 24 MiB, computes for 0.45 s of CPU time, and prints how much of the memory is intact.
const BRIEF_WORKER: &str = r#"
my ($memory, $used, $last) = ('x', 0, 0);
$memory x= 24 << 20;
while ($used < 0.45) {
    my $sum = 0;
    $sum += $_ for 1 .. 500_000;
    my ($user) = times;
    $used += $user - $last if $user > $last;
    $last = $user;
}
print $memory =~ tr/x//, "\n";
"#;

/// CPU quota per node, in thousandths of a core. Four such nodes leave part of a two-core machine to the test.
const QUOTA_THOUSANDTHS: u32 = 450;

/// More tasks than the cluster has cores, so that some wait in the queue.
const TASKS: u32 = 6;
