//! The queue starts no more tasks than the cluster can run.

use std::ops::RangeInclusive;

use cluster_tests::lab::Lab;
use cluster_tests::support::restart_agents;

use crate::workers::observe::{job, note, report, wait_until};
use crate::workers::shell::{Shell, cluster};

/// Uses two nodes with three cores each.
pub(crate) fn the_queue_admits_no_more_tasks_than_can_run() {
    let lab = cluster(2, &["--part", "--cpus", "3", "--speed", "1"]);
    check_cores_limit_an_array(&lab, 1, 6..=6);
    // After one task per node, two cores are free, but at different nodes.
    check_cores_limit_an_array(&lab, 2, 2..=3);
    tasks_that_cannot_leave_fill_their_home(&lab);
}

/// `n2` lacks a CPU feature of `n1` that the baseline does not include.
pub(crate) fn the_queue_counts_only_cores_that_tasks_can_reach() {
    let lab = cluster(2, &["--part", "--cpus", "1", "--speed", "1"]);
    restart_agents(&lab, 2..=2, &["--part", "--cpus", "3", "--without-cpu", "aes"], &[]);
    for (flag, running, named) in [("", 1, true), ("--cpu-baseline v2", 4, false)] {
        let shell = Shell::new(&lab, &format!("reach-{running}"));
        let id = shell.submit(&format!("--array 1-6 {flag} -- sh -c 'idle $HOMING_TASK'"));
        shell.pid(&running.to_string());
        wait_until(&lab, "the reason for waiting", || {
            note(&lab, &id).starts_with(&format!("0 of {running} cores"))
        });
        assert_eq!(job(&lab, &id)["running"], running);
        assert_eq!(note(&lab, &id).contains("cannot migrate to n2: CPU features"), named, "{}", report(&lab));
        shell.stop();
        assert_eq!(shell.wait(&id), 0, "{}", report(&lab));
    }
}

/// Each task counts the running tasks when it starts, so an excess between two polls is not missed.
fn check_cores_limit_an_array(lab: &Lab, cpus: u32, expected: RangeInclusive<usize>) {
    let shell = Shell::new(lab, &format!("array-of-{cpus}-cores"));
    shell.write("task", COUNTING_TASK);
    let id = shell.submit(&format!("--array 1-{TASKS} --cpus {cpus} -- sh task"));
    wait_until(lab, "the cluster to fill up", || {
        let started = shell.read("counts").lines().count();
        started > *expected.end() || started >= *expected.start() && note(lab, &id).contains("core")
    });
    shell.stop();
    assert_eq!(shell.wait(&id), 0, "{}", report(lab));
    let counts: Vec<usize> = shell.read("counts").lines().map(|count| count.parse().unwrap()).collect();
    assert_eq!(counts.len(), TASKS);
    assert!(
        expected.contains(counts.iter().max().unwrap()),
        "unexpected numbers of concurrent tasks: {counts:?}"
    );
    assert_eq!(shell.read("cpus"), format!("{cpus}\n").repeat(TASKS));
}

/// The cores of `n2` are free, but a task that cannot migrate occupies all cores of `n1`.
fn tasks_that_cannot_leave_fill_their_home(lab: &Lab) {
    let shell = Shell::new(lab, "held");
    let first = shell.submit("--cpus 3 -- mapped first");
    wait_until(lab, "the note that the first job cannot migrate", || {
        note(lab, &first).contains("shared with a file")
    });

    let second = shell.submit("-- mapped second");
    wait_until(lab, "the note that explains why the second job waits", || {
        assert_eq!(job(lab, &second)["state"], "waiting", "{}", report(lab));
        let note = note(lab, &second);
        note.contains("cannot leave") && note.contains("--home any")
    });
    let elsewhere = shell.submit("--home any --workdir / -- uname -n");
    assert_eq!(shell.wait(&elsewhere), 0, "{}", report(lab));
    assert_eq!(job(lab, &elsewhere)["home"], "n2");
    assert_eq!(job(lab, &second)["state"], "waiting", "{}", report(lab));

    shell.stop();
    assert_eq!((shell.wait(&first), shell.wait(&second)), (0, 0), "{}", report(lab));
}

const TASKS: usize = 10;

const COUNTING_TASK: &str = r#"
echo "$HOMING_CPUS" >>cpus
: >"running.$HOMING_TASK"
set -- running.*
echo $# >>counts
idle "$HOMING_TASK"
rm "running.$HOMING_TASK"
"#;
