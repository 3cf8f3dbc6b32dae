//! Suspended jobs whose processes stay frozen.

use std::time::{Duration, Instant};

use cluster_tests::lab::{Lab, User};
use cluster_tests::support::by_tier;
use cluster_tests::support::restart_agents;

use super::jobs::wait_for_state;
use super::reboots::{reboot, shut_down};
use super::{
    assert_fails, assert_unsaved, assert_unsaved_and_resume, attempt, parent_of, record_file, run_as,
    suspend_and_kill,
};
use crate::workers::observe::{job, note, proc_file, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn keep_all_but_memory() {
    let lab = cluster(1, NO_BALANCING);
    lab.node(1).run(&["mount", "-o", "remount,size=30G", "/"]).unwrap();
    let checks = [
        ("saved", nothing_strands_a_job as fn(&Shell<'_>)),
        ("unsaved", an_unsaved_job_frees_its_memory),
        ("stopped", an_immobile_job_is_only_stopped),
        ("ended", frozen_processes_end_with_their_attempt),
        ("damaged", a_damaged_file_holds_the_job),
        ("late", the_time_between_tries_counts),
        ("robust", a_killed_process_releases_its_robust_mutex),
    ];
    std::thread::scope(|scope| {
        scope.spawn(|| another_directory_holds_the_job(&Shell::on_disk(&lab, "replaced")));
        for (name, check) in checks {
            let lab = &lab;
            scope.spawn(move || check(&Shell::new(lab, name)));
        }
    });
}

fn nothing_strands_a_job(shell: &Shell<'_>) {
    let kinds = "private shared truncated threads locked masked timers unlinked";
    let script =
        format!("exec 3<list; MIB={} python3 frozen.py job {kinds}; cat <&3", by_tier(32, 1024, 1024));
    [("script", &*script), ("list", "first\n"), ("frozen.py", FROZEN)]
        .into_iter()
        .for_each(|(name, text)| shell.write(name, text));
    let id = shell.submit("--cpus 0 -- bash script");
    let pid = shell.pid("job");
    assert_fails(shell, &format!("homing suspend {id}"), 0, "suspended job");
    let (began, row) = (Instant::now(), job(shell.lab, &id));
    assert!(row["state"] == "suspended" && row["unsaved"] == 0, "{row}");
    assert!(held_kib(shell.lab, &id) < 16 << 10);
    assert!(proc_file(shell.lab, pid, "cmdline").contains("frozen.py"));
    assert!(!shell.run("homing ps").contains(&format!("/{pid} ")));
    assert_eq!(attempt(shell, "flock -n job.lock true").code, 1);
    assert_eq!(shell.run(&format!("head -c 4 /proc/{pid}/fd/9")), "xxxx");
    shell.run("sh -ec 'sed -i s/cat/false/ script; rm frozen.py; echo second >>list; : >job.mapped'");
    wait_until(shell.lab, "the pause", || began.elapsed() > PAUSE);
    shell.write("paused", &PAUSE.as_secs_f64().to_string());
    assert_eq!(finish(shell, &id), "waiting\nkept\nfirst\nsecond");
}

fn an_unsaved_job_frees_its_memory(shell: &Shell<'_>) {
    let (id, _) = submit(shell, "", "job", "private threads unsaved low_water");
    assert_unsaved(shell, &id, "it is not saved, so a reboot would end it: process");
    assert!(held_kib(shell.lab, &id) < 16 << 10);
    assert!(shell.run(&format!("homing show {id}")).contains("a reboot would end it"));
    let others_view = run_as(User::Colleague, shell, &format!("homing show {id}; homing events"));
    assert!(others_view.contains("not saved") && !others_view.contains("descriptor"), "{others_view}");
    let (full, _) = submit(shell, "", "full", "full");
    assert_unsaved(shell, &full, "it is not saved");
    assert_eq!(finish(shell, &full), "waiting\nkept");
    assert_eq!(finish(shell, &id), "waiting\nkept");
}

/// The job runs for two seconds while homing tries to save it.
fn the_time_between_tries_counts(shell: &Shell<'_>) {
    let (id, _) = submit(shell, "", "job", "unsaved");
    assert_unsaved(shell, &id, "it is not saved");
    shell.stop();
    shell.run(&format!("homing resume {id}"));
    assert_eq!(shell.wait(&id), 0);
    let row = job(shell.lab, &id);
    let [started, ended, suspended] =
        ["started_unix_ms", "ended_unix_ms", "suspended_ms"].map(|field| row[field].as_u64().unwrap());
    assert!(ended - started - suspended >= 2000, "{row}");
}

fn an_immobile_job_is_only_stopped(shell: &Shell<'_>) {
    let (id, pid) = submit(shell, "", "job", "private stopped awaiting seccomp");
    assert_unsaved(shell, &id, "it is only stopped");
    shell.run(&format!("sh -ec 'kill -CONT {pid}; kill -USR1 {pid}'"));
    assert!(proc_file(shell.lab, pid, "status").contains("tracing stop"));
    let (writer, _) = submit(shell, "", "writer", "seccomp long_write");
    for _ in 0..2 {
        assert_unsaved_and_resume(shell, &writer, "it is only stopped");
    }
    assert_eq!(finish(shell, &id), "waiting\nkept");
    assert_eq!(shell.wait(&writer), 0);
}

fn frozen_processes_end_with_their_attempt(shell: &Shell<'_>) {
    let (id, _) = submit(shell, "", "job", "locked");
    shell.run(&format!("sh -ec 'homing suspend {id}; rm job.pid; homing requeue {id}; homing resume {id}'"));
    let pid = shell.pid("job");
    shell.run(&format!("sh -ec 'homing suspend {id}; homing cancel {id}'"));
    wait_until(shell.lab, "the process to go", || proc_file(shell.lab, pid, "stat").is_empty());
    let checkpoint = record_file(&id, &format!("../{id}_0.1/checkpoint"));
    wait_until(shell.lab, "the checkpoint to go", || {
        shell.lab.node(1).run(&["test", "-e", &checkpoint]).is_err()
    });

    // The death of another process than the first is left to its parent.
    let id = shell.submit("--cpus 0 -- sh -c 'python3 frozen.py child private threads; echo $?'");
    let pid = shell.pid("child");
    shell.run(&format!("sh -ec 'homing suspend {id}; kill -KILL {pid}; homing resume {id}'"));
    assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, "waiting\n137".into()));

    let (id, pid) = submit(shell, "", "killed", "");
    shell.run(&format!("sh -ec 'homing suspend {id}; kill -KILL {pid}'"));
    assert_eq!(shell.wait(&id), 137);
}

fn a_damaged_file_holds_the_job(shell: &Shell<'_>) {
    let (id, _) = submit(shell, "", "job", "private");
    shell.run(&format!("homing suspend {id}"));
    let flip = format!(
        "open F, '+<', '{}' or die; seek F, 9e6, 0; read F, $_, 1; seek F, 9e6, 0; print F ~$_",
        record_file(&id, "checkpoint")
    );
    shell.lab.node(1).run(&["perl", "-e", &flip]).unwrap();
    assert_fails(shell, &format!("homing resume {id}"), 6, "damaged");
    shell.lab.node(1).run(&["perl", "-e", &flip]).unwrap();
    assert_eq!(finish(shell, &id), "waiting\nkept");
}

fn a_killed_process_releases_its_robust_mutex(shell: &Shell<'_>) {
    let ((id, _), holder) = (submit(shell, "", "job", "robust"), shell.pid("holder"));
    shell.run(&format!("sh -ec 'homing suspend {id}; kill -KILL {holder}'"));
    wait_until(shell.lab, "the holder's death", || proc_file(shell.lab, holder, "status").contains("zombie"));
    assert_eq!(finish(shell, &id), "waiting\nkept");
}

fn another_directory_holds_the_job(shell: &Shell<'_>) {
    let id = submit_in_directory(shell);
    suspend_and_kill(User::Worker, shell, &id);
    shell.run(REPLACE_DIRECTORY);
    assert_fails(shell, &format!("homing resume {id}"), 6, "work (it is not the one");
    shell.run("sh -ec 'rmdir work; mv moved work; mv log old; cp old log'");
    assert_fails(shell, &format!("homing resume {id}"), 6, "log (it is not the one");
    shell.run("mv old log");
    assert_eq!(finish(shell, &id), "first");
}

/// Submits a job that later prints a file in its working directory.
fn submit_in_directory(shell: &Shell<'_>) -> String {
    let script = "mkdir work; cd work; echo first >result; (cd ..; exec idle worker 1 >>log); cat result";
    let id = shell.submit(&format!("--cpus 0 -- sh -c '{script}'"));
    shell.pid("worker");
    id
}

const REPLACE_DIRECTORY: &str = "sh -ec 'mv work moved; mkdir work'";

/// The agent, a helper and the whole node go away while jobs are frozen.
pub(super) fn through_failures() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "failures");
    let [(restored, _), (signalled, pid), (disturbed, its_pid), (orphaned, _), (lost, _), (drained, _)] = [
        ("restored", "masked"),
        ("signalled", ""),
        ("disturbed", ""),
        ("orphaned", "unsaved"),
        ("lost", "unsaved"),
        ("drained", "unsaved"),
    ]
    .map(|(name, kinds)| submit(&shell, "", name, kinds));
    shell.write("list", "first\n");
    let edited =
        shell.submit("--cpus 0 -- sh -c 'exec 3<list; python3 frozen.py edited private shared; cat <&3'");
    let blocked = shell.submit("--cpus 0 -- sh -c 'exec idle blocked 1 3<list'");
    let moved = submit_in_directory(&shell);
    let visited = shell.submit("--cpus 0 -- sh -c 'exec python3 frozen.py visited listening 3<list'");
    for name in ["edited", "blocked", "visited"] {
        shell.pid(name);
    }
    std::thread::scope(|scope| {
        for id in [
            &restored, &signalled, &disturbed, &orphaned, &lost, &drained, &edited, &blocked, &moved,
            &visited,
        ] {
            scope.spawn(|| shell.run(&["homing suspend", id.as_str()].join(" ")));
        }
    });
    shell.run(&format!("sh -ec 'echo second >>list; kill -TERM {its_pid}'"));
    restart_agents(&lab, 1..=1, &[], &[]);
    for id in [&edited, &blocked] {
        wait_until(&lab, "the change to be noticed", || job(&lab, id)["unsaved"] == 1);
    }
    assert!(note(&lab, &edited).contains("list has changed"));
    let mark = record_file(&disturbed, "checkpoint");
    wait_until(&lab, "the signal to be noticed", || lab.node(1).run(&["test", "-x", &mark]).is_ok());
    let signal_helper = |id: &str, signal: &str| {
        let find = format!("pgrep -P {} -u 0,{} -f helper", parent_of(&lab, id), User::Worker.id());
        lab.node(1).run(&["sh", "-ec", &format!("kill -{signal} $({find})")]).unwrap();
    };
    for id in [&restored, &disturbed, &orphaned] {
        signal_helper(id, "KILL");
    }
    signal_helper(&blocked, "STOP");
    assert_eq!(shell.wait(&orphaned), 75);
    shell.run(&format!("homing resume {restored}"));
    assert_fails(&shell, &format!("homing resume {disturbed}"), 6, "a signal, a connection or other input");

    let draining = lab.node(1).start_homing(&["drain", "n1", "--wait", "--suspend"]).unwrap();
    let waits_for_both = |text: String| {
        [&lost, &drained].iter().all(|id| text.contains(&format!("{id} (suspended, but not saved)")))
    };
    wait_until(&lab, "the drain's report", || waits_for_both(draining.stderr_so_far()));
    shell.run(&format!("homing resume {drained}"));
    wait_for_state(&lab, &restored, "suspended");
    shell.stop();
    assert_eq!(
        (shell.wait(&drained), shell.run(&format!("homing logs {drained}"))),
        (0, "waiting\nkept".into())
    );
    drop(draining);
    wait_until(&lab, "the drain's new checkpoint", || job(&lab, &edited)["unsaved"] == 0);
    signal_helper(&blocked, "CONT");

    // Only the shutdown has the time to save these.
    shell.run(REPLACE_DIRECTORY);
    run_as(User::Colleague, &shell, r#"bash -c ": </dev/tcp/127.0.0.1/4713""#);
    shell.run(&format!("sh -ec 'echo third >>list; kill -TERM {pid}'"));
    shut_down(&lab);
    assert_eq!(proc_file(&lab, pid, "stat"), "");
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "failures");
    run_as(User::Root, &shell, "homing undrain n1");
    assert_eq!([&lost, &restored].map(|id| shell.wait(id)), [75, 0]);
    shell.run(&format!("homing resume {signalled}"));
    assert_eq!(shell.wait(&signalled), 143);
    assert_eq!(finish(&shell, &disturbed), "waiting\nrestored");
    assert_eq!(finish(&shell, &edited), "waiting\nrestored\nfirst\nsecond\nthird");
    assert_fails(&shell, &format!("homing resume {visited}"), 6, "a signal, a connection or other input");
    assert_eq!(finish(&shell, &visited), "waiting\nrestored");
    assert_eq!([moved, blocked].map(|id| finish(&shell, &id))[0], "first");
}

/// A job with a device gives up its core, and nothing else.
pub(super) fn with_a_device() {
    let flags = ["--no-balance", "--part", "--cpus", "1", "--resource", "gpu=[a]"];
    let lab = cluster(1, &flags);
    let shell = Shell::new(&lab, "device");
    let (holder, _) = submit(&shell, "--gpus 1 --preemptible --priority 10", "holder", "");
    let rival = shell.submit("--gpus 1 -- true");
    let urgent = shell.submit("-- idle urgent 1");
    shell.pid("urgent");
    let text = note(&lab, &holder);
    assert!(
        text.contains(&format!("suspended for job {urgent}")) && text.contains("it holds devices"),
        "{text}"
    );
    shell.run(&format!("homing cancel {urgent}"));
    wait_for_state(&lab, &holder, "running");
    assert_eq!(job(&lab, &rival)["state"], "waiting");

    // Its owner cannot keep the device beyond the time limit.
    assert_unsaved(&shell, &holder, "it holds devices");
    assert_eq!(job(&lab, &rival)["state"], "waiting");
    shell.run(&format!("homing update {holder} --time 1s"));
    assert_eq!([holder, rival].map(|id| shell.wait(&id)), [124, 0]);
}

fn submit(shell: &Shell<'_>, flags: &str, name: &str, kinds: &str) -> (String, u32) {
    shell.write("frozen.py", FROZEN);
    let cores = if flags.is_empty() { "--cpus 0" } else { flags };
    (shell.submit(&format!("{cores} -- python3 frozen.py {name} {kinds}")), shell.pid(name))
}

/// Resumes a job that must succeed, and returns its output.
#[track_caller]
fn finish(shell: &Shell<'_>, id: &str) -> String {
    shell.stop();
    shell.run(&format!("homing resume {id}"));
    let (code, logs) = (shell.wait(id), attempt(shell, &format!("homing logs {id}")));
    assert_eq!(code, 0, "{}", String::from_utf8_lossy(&logs.stderr));
    logs.text()
}

/// Returns the anonymous and shared memory of a job's parent, its helper and its processes.
fn held_kib(lab: &Lab, id: &str) -> u64 {
    let walk =
        "walk() { cat /proc/$1/smaps_rollup; for child in $(pgrep -P $1); do walk $child; done; }; walk $0";
    let text = lab.node(1).run(&["sh", "-c", walk, &parent_of(lab, id).to_string()]).unwrap().text();
    let counted =
        text.lines().filter_map(|line| line.strip_prefix("Pss_Anon:").or(line.strip_prefix("Pss_Shmem:")));
    let sizes: Vec<u64> = counted.map(|size| size.trim_end_matches("kB").trim().parse().unwrap()).collect();
    assert!(sizes.len() >= 6, "{text}");
    println!("job {id} holds {} KiB", sizes.iter().sum::<u64>());
    sizes.iter().sum()
}

const FROZEN: &str = include_str!("../../programs/checkpoints/frozen.py");

const PAUSE: Duration = Duration::from_secs(2);
