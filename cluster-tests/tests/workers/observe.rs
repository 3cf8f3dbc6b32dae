//! Helpers that query the agent of `n1` and `/proc`, and wait for conditions on them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Lab, User, usage};
use cluster_tests::support::{WAIT_TIMEOUT, is_full, poll};
use serde_json::Value;

/// Waits for a condition. A failure shows the processes, jobs and events of the cluster.
#[track_caller]
pub(crate) fn wait_until(lab: &Lab, what: &str, mut condition: impl FnMut() -> bool) {
    wait_until_some(lab, what, || condition().then_some(()));
}

/// Waits for a value, like [`wait_until`].
#[track_caller]
pub(crate) fn wait_until_some<T>(lab: &Lab, what: &str, check: impl FnMut() -> Option<T>) -> T {
    let timeout = wait_timeout();
    let Some(value) = poll(timeout, check) else {
        panic!("timed out after {timeout:?} waiting for {what}\n{}", report(lab));
    };
    value
}

/// Returns the timeout for every wait. The heavy workloads need longer on a fraction of a core.
pub(crate) fn wait_timeout() -> Duration {
    if is_full() { 5 * WAIT_TIMEOUT } else { WAIT_TIMEOUT }
}

/// Describes the state of the cluster, for failure messages.
pub(crate) fn report(lab: &Lab) -> String {
    [homing_output(lab, &["ps"]), homing_output(lab, &["jobs", "--all"]), homing_output(lab, &["events"])]
        .join("\n")
}

/// Runs a `homing` command as root, outside any container's CPU quota, and returns its output.
pub(crate) fn homing_output(lab: &Lab, args: &[&str]) -> String {
    String::from_utf8(lab.node(1).homing(args).unwrap().output).unwrap()
}

/// Returns the entries of all managed processes in `ps --json`.
pub(crate) fn processes(lab: &Lab) -> Vec<Value> {
    list(lab, &["ps", "--json"], "processes")
}

/// Returns the entry of a managed process in `ps --json`.
pub(crate) fn process(lab: &Lab, pid: u32) -> Option<Value> {
    processes(lab).into_iter().find(|process| process["pid"] == pid)
}

/// Returns the parent, job and migration blocker of a managed process.
pub(crate) fn lineage(lab: &Lab, pid: u32) -> Option<Value> {
    list(lab, &["ps", "--json"], "lineage").into_iter().find(|entry| entry["process"]["pid"] == pid)
}

/// Returns the guest at which a managed process runs, or `None` if it is at home or migrating.
pub(crate) fn guest_of(lab: &Lab, pid: u32) -> Option<String> {
    let process = process(lab, pid).filter(|process| process["state"] == "away")?;
    process["at"].as_str().map(str::to_owned)
}

/// Returns the row of a job in `jobs --all`, or null.
pub(crate) fn job(lab: &Lab, id: &str) -> Value {
    let rows = list(lab, &["jobs", "--all", "--json"], "jobs");
    rows.into_iter().find(|row| row["id"] == id).unwrap_or_default()
}

/// Returns whether `jobs` lists a job without `--all`.
pub(crate) fn is_listed(lab: &Lab, id: &str) -> bool {
    list(lab, &["jobs", "--json"], "jobs").iter().any(|row| row["id"] == id)
}

/// Returns the note in a job's row.
pub(crate) fn note(lab: &Lab, id: &str) -> String {
    job(lab, id)["note"].as_str().unwrap_or_default().to_owned()
}

/// Reads a file in `/proc/PID` at `n1`, or returns an empty string if the process is gone.
pub(crate) fn proc_file(lab: &Lab, pid: u32, name: &str) -> String {
    let content = lab.node(1).read_file(&format!("/proc/{pid}/{name}"));
    String::from_utf8_lossy(&content.unwrap_or_default()).into_owned()
}

/// Returns whether a process of `n1`, or its deputy, exists and is not a zombie.
pub(crate) fn is_alive(lab: &Lab, pid: u32) -> bool {
    stat_field(lab, pid, STAT_STATE).is_some_and(|state| state != "Z")
}

/// Returns the user time that a process has spent at `n1`, in clock ticks.
pub(crate) fn home_ticks(lab: &Lab, pid: u32) -> u64 {
    stat_field(lab, pid, STAT_USER_TIME).and_then(|ticks| ticks.parse().ok()).unwrap_or(0)
}

/// Returns the user time, in clock ticks by PID, of each of the user's processes at a node.
pub(crate) fn ticks(lab: &Lab, number: usize) -> BTreeMap<u32, u64> {
    let node = lab.node(number);
    if number > 1 {
        let bodies = node.bodies().unwrap().into_iter();
        return bodies.filter_map(|pid| Some((pid, usage(pid).ok()?.own.user))).collect();
    }
    let entries = fs::read_dir(format!("/proc/{}/root/proc", node.init_pid())).unwrap().flatten();
    let user_entries =
        entries.filter(|entry| entry.metadata().is_ok_and(|data| data.uid() == User::Worker.id()));
    let pids = user_entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.map(|pid| (pid, home_ticks(lab, pid))).collect()
}

/// Returns whether the user's processes compute at all nodes during one interval, according to the kernel rather than
/// homing.
pub(crate) fn all_nodes_compute(lab: &Lab) -> bool {
    let sample = || (1..=lab.nodes().len()).map(|number| ticks(lab, number)).collect::<Vec<_>>();
    let before = sample();
    thread::sleep(SAMPLE_INTERVAL);
    before.iter().zip(sample()).all(|(before, after)| {
        let gains = before.iter().filter_map(|(pid, ticks)| after.get(pid)?.checked_sub(*ticks));
        gains.sum::<u64>() >= COMPUTING_TICKS_MIN
    })
}

fn list(lab: &Lab, args: &[&str], key: &str) -> Vec<Value> {
    let listed: Value = serde_json::from_str(&homing_output(lab, args)).unwrap();
    listed[key].as_array().unwrap().clone()
}

/// Returns a field of `/proc/PID/stat`, numbered as in proc(5).
fn stat_field(lab: &Lab, pid: u32, number: usize) -> Option<String> {
    let stat = proc_file(lab, pid, "stat");
    stat.rsplit_once(')')?.1.split_whitespace().nth(number - STAT_STATE).map(str::to_owned)
}

const STAT_STATE: usize = 3;
const STAT_USER_TIME: usize = 14;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// A tenth of a core during [`SAMPLE_INTERVAL`]: more than deputies and waiting parents use.
const COMPUTING_TICKS_MIN: u64 = 5;
