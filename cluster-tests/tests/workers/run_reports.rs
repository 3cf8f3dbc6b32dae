//! `homing nproc`, `homing run --cores`, and the reports of runs and jobs.

use cluster_tests::support::call_counts;
use serde_json::{Value, json};

use super::Test;
use super::never_slower::stays_because;
use crate::workers::observe::{job, lineage, wait_timeout, wait_until, wait_until_some};
use crate::workers::shell::{NO_BALANCING, ONE_CORE, Shell, cluster};

pub(super) const ALL: [Test; 5] = [
    ("by_load::failed_migrations_are_the_reported_obstacle", failed_migrations_are_the_reported_obstacle),
    (
        "a_guest_with_a_full_run_directory_loses_no_cpu_time",
        a_guest_with_a_full_run_directory_loses_no_cpu_time,
    ),
    ("a_run_sees_the_free_cores_of_open_nodes", a_run_sees_the_free_cores_of_open_nodes),
    ("a_report_changes_no_signal_or_status", a_report_changes_no_signal_or_status),
    ("runs_and_jobs_report_their_work_away", runs_and_jobs_report_their_work_away),
];

fn a_run_sees_the_free_cores_of_open_nodes() {
    let lab = cluster(2, &["--part", "--cpus", "3", "--speed", "1"]);
    let shell = Shell::new(&lab, "cores");
    let wait_for_output = |line: &str, expected: &str| wait_until(&lab, line, || shell.run(line) == expected);
    wait_for_output("homing nproc", "6");
    wait_for_output("homing run --cores all -- printenv MAKEFLAGS", "-j6");

    shell.run("mkdir .cargo");
    shell.write(".cargo/config.toml", "[build]\njobs = 2\n");
    let environment = shell.run("env MC_CORES=2 MAKEFLAGS=-j3 homing run --cores 9 -- env");
    let value = |name: &str| environment.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    assert_eq!(["PYTHON_CPU_COUNT", "MC_CORES", "MAKEFLAGS"].map(value), ["9", "2", "-j3"].map(Some));
    assert_eq!(["CARGO_BUILD_JOBS", "CMAKE_BUILD_PARALLEL_LEVEL", "OMP_NUM_THREADS"].map(value), [None; 3]);

    assert!(shell.run("env MC_CORES=2 homing run --cores 9 -- true 2>&1").ends_with("already set: MC_CORES"));
    let flags = shell.run("env MAKEFLAGS='s -- A=b' homing run --cores 9 -- printenv MAKEFLAGS");
    assert_eq!(flags.split_whitespace().collect::<Vec<_>>(), ["s", "-j9", "--", "A=b"]);

    lab.node(2).homing(&["block"]).unwrap();
    shell.write("held.py", HELD);
    let running = shell.start("homing run --report -- python3 held.py");
    let pid = shell.pid("held");
    wait_for_output("homing nproc", "2");
    wait_until(&lab, "the obstacle to be found", || {
        lineage(&lab, pid).is_some_and(|entry| entry["hold"].is_string())
    });
    let why = shell.why(pid);
    assert!(why["holds"][0]["fix"].as_str().is_some_and(|fix| fix.contains("--cores")), "{why}");
    assert_eq!(why["holds"][0]["code"], "shared_file", "{why}");
    shell.stop();
    let report = String::from_utf8(running.finish(wait_timeout()).unwrap().stderr).unwrap();
    for part in ["on 1 node,", "gain: 1.0 ", "mapped a file for writing", "secret", "homing run --cores"] {
        assert!(report.contains(part), "{part}: {report}");
    }
    let event = run_ended_event(&shell);
    assert!(event["data"]["obstacle"] == "shared_file" && !event.to_string().contains("secret"), "{event}");
}

fn a_report_changes_no_signal_or_status() {
    let lab = cluster(1, NO_BALANCING);
    let shell = Shell::new(&lab, "signals");
    shell.write("job_control.py", include_str!("../../programs/job_control.py"));
    let [plain, reported] =
        ["", "--report"].map(|flag| shell.run(&format!("python3 job_control.py homing run {flag} --")));
    assert!(plain.contains("SigIgn"), "{plain}");
    assert_eq!(plain, reported);

    shell.write("locked.py", LOCKED);
    assert_eq!(shell.run("python3 locked.py homing run --report -- grep -c POSIX /proc/self/fdinfo/9"), "1");
}

fn runs_and_jobs_report_their_work_away() {
    let lab = cluster(2, NO_BALANCING);
    let shell = Shell::new(&lab, "reports");
    shell.write("work.py", WORK);
    let running = shell.start("homing run --report -- python3 work.py run");
    let id = shell.submit("-- python3 work.py job");
    ["run", "job"].into_iter().for_each(|name| shell.migrate(shell.pid(name), "n2"));
    wait_until(&lab, "the job to be sampled", || job(&lab, &id)["cpu_time_ms"].is_u64());
    wait_until(&lab, "the gain so far", || {
        lineage(&lab, shell.pid("run")).is_some_and(|entry| entry["run"]["gain_percent"].is_u64())
    });
    let pid = shell.pid("run");
    wait_until(&lab, "the calls", || shell.run(&format!("homing why {pid}")).contains("% getsid"));
    // The run is sampled between two polls of its warden.
    for _ in 0..2 {
        let before = call_counts(&lab, pid).1;
        wait_until(&lab, "another poll", || call_counts(&lab, pid).1 > before);
    }
    shell.write("go", "");
    let finished = running.finish(wait_timeout()).unwrap();
    let text = String::from_utf8_lossy(&finished.stderr);
    assert!(text.contains("forwarded calls: ") && text.contains("% getsid"), "{text}");
    assert!(finished.code == 3 && finished.output.is_empty() && text.contains("on 2 nodes"), "{text}");

    assert_eq!(shell.wait(&id), 3);
    let of_job = wait_until_some(&lab, "the job's last CPU time", || {
        Some(job(&lab, &id)["usage"]["report"].take())
            .filter(|report| report["away_cpu_ms"].as_u64() >= Some(480))
    });
    for report in [&run_ended_event(&shell)["data"], &of_job] {
        let [all_ms, away_ms] = ["cpu_ms", "away_cpu_ms"].map(|field| report[field].as_u64().unwrap());
        assert!(
            (480..960).contains(&away_ms) && all_ms - away_ms >= 280 && report["nodes"] == json!(2),
            "{report}"
        );
    }
    assert!(shell.run(&format!("homing jobs {id} --usage 2>&1")).contains("on 2 nodes"));
}

fn failed_migrations_are_the_reported_obstacle() {
    let lab = cluster(2, ONE_CORE);
    lab.node(1).run(&["sh", "-c", &format!("{MOUNT_SMALL_DIRECTORY} && {FILL_DIRECTORY}")]).unwrap();
    let shell = Shell::new(&lab, "failing");
    // The failure applies for most of the run's time.
    shell.write(
        "busy",
        "echo $$ >$1.pid; until [ -e stop ]; do for ((i = 0; i < 9999; i++)); do :; done; done\n\
                         end=$((2 * SECONDS + 3)); while ((SECONDS < end)); do :; done",
    );
    let running = shell.start("homing run --report -- sh -c 'seq 3 | xargs -P3 -n1 bash busy'");
    let pids = ["1", "2", "3"].map(|name| shell.pid(name));
    wait_until(&lab, "a migration to fail", || {
        pids.iter().any(|pid| stays_because(&shell, *pid, "No space left"))
    });
    shell.stop();
    let report = String::from_utf8(running.finish(wait_timeout()).unwrap().stderr).unwrap();
    assert!(report.contains("No space left"), "{report}");
}

fn a_guest_with_a_full_run_directory_loses_no_cpu_time() {
    let lab = cluster(2, NO_BALANCING);
    let shell = Shell::new(&lab, "full-guest");
    shell.write("work.py", WORK);
    lab.node(2).run(&["sh", "-c", MOUNT_SMALL_DIRECTORY]).unwrap();
    let running = shell.start("homing run --report -- python3 work.py early");
    shell.migrate(shell.pid("early"), "n2");
    lab.node(2).run(&["sh", "-c", FILL_DIRECTORY]).unwrap();
    shell.write("go", "");
    assert_eq!(running.finish(wait_timeout()).unwrap().code, 3);
    let event = run_ended_event(&shell);
    assert!(event["data"]["away_cpu_ms"].as_u64() >= Some(480), "{event}");

    // The first warden's files may still free blocks of the old file system.
    lab.node(2).run(&["sh", "-c", &format!("{MOUNT_SMALL_DIRECTORY} && {FILL_DIRECTORY}")]).unwrap();
    let late = shell.start("homing run -- idle late");
    let refusal = shell.run(&format!("sh -c '! homing move {} n2 2>&1'", shell.pid("late")));
    assert!(refusal.contains("cannot write to the run directory"), "{refusal}");
    shell.finish(late);
}

#[track_caller]
fn run_ended_event(shell: &Shell<'_>) -> Value {
    let lines = shell.run("homing events --json");
    let events = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut ends: Vec<Value> = events.filter(|event| event["type"] == "run_ended").collect();
    assert_eq!(ends.len(), 1, "{lines}");
    ends.remove(0)
}

const MOUNT_SMALL_DIRECTORY: &str = "mount -t tmpfs -o size=1m,mode=700 small /run/homing/wardens";
const FILL_DIRECTORY: &str = "! cat /dev/zero >/run/homing/wardens/filler";

/// Computes with a file mapped. Its obstacle is known when `stop` exists, and then applies for most of its time.
const HELD: &str = r"
import mmap, os, time
started = time.monotonic()
file = open('secret', 'w+b')
file.truncate(4096)
memory = mmap.mmap(file.fileno(), 4096)
open('held.pid', 'w').write(f'{os.getpid()}\n')
while not os.path.exists('stop'):
    sum(range(100_000))
end = 2 * time.monotonic() - started + 1.5
while time.monotonic() < end:
    pass
";

/// Uses 0.3 CPU seconds in children that are too short to be sampled and, after `go`, 0.5 just before it exits.
const WORK: &str = r"
import os, sys, time
def compute(seconds):
    end = time.process_time() + seconds
    while time.process_time() < end:
        sum(range(20_000))
for _ in range(30):
    if os.fork() == 0:
        compute(0.01)
        os._exit(0)
    os.wait()
open(sys.argv[1] + '.pid', 'w').write(f'{os.getpid()}\n')
while not os.path.exists('go'):
    for _ in range(10):
        os.getsid(1)
    time.sleep(0.05)
compute(0.5)
sys.exit(3)
";

/// Executes its arguments with a POSIX lock on descriptor 9.
const LOCKED: &str = r#"import fcntl, os, sys
opened = os.open("lock", os.O_CREAT | os.O_WRONLY)
os.dup2(opened, 9)
os.close(opened)
fcntl.lockf(9, fcntl.LOCK_EX)
os.execvp(sys.argv[1], sys.argv[1:])
"#;
