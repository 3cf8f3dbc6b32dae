//! `homing suspend` and `resume`, `drain --suspend`, and preemption.

use cluster_tests::lab::{Lab, User};
use cluster_tests::support::wait_for;

use super::{
    assert_fails, assert_unsaved_and_resume, attempt, has_file, kill_frozen, record_file, suspend_and_kill,
};
use crate::workers::observe::{job, proc_file, wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, ONE_CORE, Shell, cluster, succeeded};

pub(super) fn by_its_owner() {
    let lab = cluster(2, NO_BALANCING);
    output_and_time_continue(&Shell::new(&lab, "output"));
    a_refused_job_continues(&Shell::new(&lab, "refused"));
    steps_and_fork_servers_continue(&Shell::new(&lab, "steps"));
    // Only the alarm of the program's own timer is raised again after a restore.
    input_is_never_lost(&Shell::new(&lab, "alarm"), "os.kill(pid, 14)", 128 + libc::SIGALRM);
    input_is_never_lost(&Shell::new(&lab, "listener"), "own.connect('\\0listener'); own.send(b'*')", 42);
    an_array_is_suspended_and_cancelled(&Shell::new(&lab, "array"));
    a_released_lock_stays_released(&Shell::new(&lab, "lock"));
}

fn a_released_lock_stays_released(shell: &Shell<'_>) {
    shell.run("mkdir /tmp/lock /tmp/open /tmp/recreated");
    shell.run("echo kept >/tmp/open/file");
    shell.run("echo too >/tmp/recreated/file");
    let script =
        "exec </tmp/open/file 3</tmp/recreated/file; idle waiting 1; cat && cat <&3 && mkdir /tmp/lock";
    let id = shell.submit(&format!("-- sh -c '{script}'"));
    shell.pid("waiting");
    suspend_and_kill(User::Worker, shell, &id);
    shell.run("rm -r /tmp/lock /tmp/open /tmp/recreated");
    shell.run("mkdir /tmp/recreated");
    shell.stop();
    assert_fails(shell, &format!("homing resume {id}"), 6, "/tmp/open (it was deleted or renamed");
    shell.run(&format!("homing resume {id}"));
    assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, "kept\ntoo".into()));
}

fn output_and_time_continue(shell: &Shell<'_>) {
    let id =
        shell.submit("--time 1h -- sh -c 'echo first; echo note >&2; idle worker 4; echo second; exit 3'");
    let worker = shell.pid("worker");
    shell.migrate(worker, "n2");
    let denied =
        shell.start_as(User::Colleague, &format!("homing suspend {id}")).finish(wait_timeout()).unwrap();
    assert_eq!(denied.code, 4);
    shell.run(&format!("homing suspend {id}"));
    assert!(proc_file(shell.lab, worker, "status").contains("tracing stop"));
    assert_eq!(shell.run(&format!("homing slurm squeue -h -o %T -j {id}")), "SUSPENDED");
    assert_eq!(shell.run(&format!("homing logs {id}")), "first");

    // The new limit is longer than the job has run, and shorter than its age.
    let ran_s = || {
        let row = job(shell.lab, &id);
        (machine::clock::unix_ms()
            - row["started_unix_ms"].as_u64().unwrap()
            - row["suspended_ms"].as_u64().unwrap())
            / 1000
    };
    let limit_s = ran_s() + 6;
    shell.run(&format!("homing update {id} --time {limit_s}s"));
    wait_until(shell.lab, "the pause", || {
        job(shell.lab, &id)["suspended_ms"].as_u64() > Some(limit_s * 1000)
    });
    shell.stop();
    shell.run(&format!("homing resume {id}"));
    assert_eq!(shell.wait(&id), 3);
    let logs = attempt(shell, &format!("homing logs {id}"));
    assert_eq!((logs.text().as_str(), &logs.stderr[..]), ("first\nsecond", &b"note\n"[..]));
    let row = job(shell.lab, &id);
    assert!(row["attempt"] == 0 && row["usage"]["migrations"].as_u64() >= Some(1), "{row}");
    assert_eq!(checkpoint_count(shell.lab), 0);
}

fn a_refused_job_continues(shell: &Shell<'_>) {
    shell.write("traced.pl", "syscall 101, 0, 0, 0, 0; $0 = 'traced'; open F, '>traced.pid'; print F qq($$\\n); close F; sleep 1 until -e 'stop'");
    let id = shell.submit("-- perl -e 'system q(perl traced.pl)'");
    shell.pid("traced");
    assert_fails(shell, &format!("homing suspend {id}"), 6, "is traced by");
    wait_for_event(shell, &format!("job {id} could not be suspended, and keeps running: "));
    shell.write(
        "forks.pl",
        "$x = 1; $x x= 2e7; fork or sleep 999, exit for 1 .. 5; system 'idle forks 0'; kill 9, 0",
    );
    let limited = shell.submit("--cpus 0 --mem-limit 80M -- perl forks.pl");
    shell.pid("forks");
    assert_unsaved_and_resume(shell, &limited, "its limit is 80 MiB");
    let others_view =
        succeeded(&shell.start_as(User::Colleague, "homing jobs").finish(wait_timeout()).unwrap());
    assert!(
        others_view.contains("could not be suspended") && !others_view.contains("traced by"),
        "{others_view}"
    );
    shell.stop();
    assert_eq!((shell.wait(&id), checkpoint_count(shell.lab)), (0, 0));
}

fn steps_and_fork_servers_continue(shell: &Shell<'_>) {
    let pool = "import multiprocessing, os\nif __name__ == '__main__':\n    multiprocessing.set_start_method('forkserver')\n    \
        for command in 'idle first 0', 'true':\n        with multiprocessing.Pool(1) as pool: print(pool.map(os.system, [command]))";
    shell.write("pool.py", pool);
    let steps = "homing slurm srun python3 pool.py & until [ -e first.pid ]; do sleep 0.1; done; echo $$ >waits.pid; homing slurm srun ls stop; wait";
    shell.write("script", &format!("#!/bin/sh\n{steps}\n"));
    let id = shell.run("homing slurm sbatch --parsable -o out -e /dev/null script");
    shell.pid("waits");
    suspend_and_kill(User::Worker, shell, &id);
    shell.run(&format!("homing resume {id}"));
    wait_for_state(shell.lab, &id, "running");
    shell.stop();
    assert_eq!((shell.wait(&id), shell.read("out")), (0, "[0]\n[0]\nstop\n".into()));
}

/// `send` reaches one job while it is being saved or is frozen, and another before its processes are killed.
fn input_is_never_lost(shell: &Shell<'_>, send: &str, status: i32) {
    let server = "import os, socket\nheap = os.urandom(20 << 20)\n\
        listener = socket.create_server('\\0listener', family=socket.AF_UNIX)\n\
        print(os.getpid(), file=open('server.pid', 'w'))\nexit(listener.accept()[0].recv(1)[0])";
    shell.write("server.py", server);
    for is_killed in [false, true] {
        let (id, pid) = (shell.submit("-- python3 server.py"), shell.pid("server"));
        let client = format!(
            "import glob, os, socket\nprint('ready', flush=True)\n\
             while not any(map(os.path.getsize, glob.glob('{}'))): pass\n\
             own, pid = socket.socket(socket.AF_UNIX), {pid}\n{send}",
            record_file(&id, "checkpoint")
        );
        shell.write("client.py", &client);
        let sending = shell.start_as(User::Root, "python3 client.py");
        sending.wait_for_output(wait_timeout(), |output| !output.is_empty()).unwrap();
        shell.run(&format!("sh -ec 'rm server.pid; homing suspend {id}'"));
        succeeded(&sending.finish(wait_timeout()).unwrap());
        if is_killed {
            kill_frozen(shell.lab, &id);
            assert_fails(shell, &format!("homing resume {id}"), 6, "its checkpoint lacks that");
            shell.run(&format!("homing cancel {id}"));
            wait_until(shell.lab, "the checkpoint to be removed", || checkpoint_count(shell.lab) == 0);
        } else {
            attempt(shell, &format!("homing resume {id}"));
            assert_eq!(shell.wait(&id), status);
        }
    }
}

pub(super) fn with_changed_input() {
    let lab = cluster(1, NO_BALANCING);
    let shell = &Shell::new(&lab, "changed");
    shell.write("input", "first");
    let ids = ["never", "always"].map(|restart| {
        let id = shell
            .submit(&format!("--cpus 0 --restart {restart} --stdin input -- sh -c 'idle {restart} 1; cat'"));
        shell.pid(restart);
        suspend_and_kill(User::Worker, shell, &id);
        id
    });
    shell.write("input", "other");
    shell.stop();
    let [waiting, restarted] = &ids;
    assert_fails(shell, &format!("homing resume {waiting}"), 6, "input has changed");
    wait_for_event(shell, &format!("job {waiting} could not be resumed, and is held: "));
    assert_fails(shell, &format!("homing slurm scontrol resume {waiting}"), 1, "input has changed");
    assert_fails(shell, &format!("homing resume {restarted}"), 6, "input has changed");
    shell.run(&format!("sh -ec 'homing requeue {restarted}; homing resume {restarted}'"));
    let others_view =
        succeeded(&shell.start_as(User::Colleague, "homing events").finish(wait_timeout()).unwrap());
    assert!(others_view.contains("is held") && !others_view.contains("input"), "{others_view}");
    assert_eq!((shell.wait(restarted), shell.run(&format!("homing logs {restarted}"))), (0, "other".into()));
    wait_for_note(shell.lab, waiting, "input has changed");
    shell.write("input", "first");
    assert_fails(shell, &format!("homing resume {waiting}"), 0, "resumed job");
    assert_eq!((shell.wait(waiting), shell.run(&format!("homing logs {waiting}"))), (0, "first".into()));
    an_array_is_refused_as_a_whole(&Shell::new(&lab, "array"));
}

/// The helper of a suspension waits longer for the agent than a command would.
pub(super) fn with_a_slow_agent() {
    let lab = cluster(1, NO_BALANCING);
    let (shell, node) = (Shell::new(&lab, "slow"), lab.node(1));
    let id = shell.submit("--cpus 0 -- sh -c 'echo $PPID >parent.pid; exec idle job 1'");
    let [_, parent] = ["job", "parent"].map(|name| shell.pid(name).to_string());
    let agent = node.run(&["pgrep", "-of", " agent "]).unwrap().text();
    let signal = |name, pid| node.run(&["kill", "-s", name, pid]).unwrap();

    signal("STOP", &parent);
    let _suspending = shell.start(&format!("homing suspend {id}"));
    wait_until(&lab, "the request", || has_file(&lab, &id, "suspend"));
    signal("STOP", &agent);
    signal("CONT", &parent);
    wait_for("the helper", || node.run(&["pgrep", "-f", "helper suspend"]).is_ok());
    assert_fails(&shell, "homing nodes", 5, "did not reply");
    signal("CONT", &agent);
    wait_until(&lab, "the outcome", || {
        has_file(&lab, &id, "suspended") || has_file(&lab, &id, "not-suspended")
    });
    assert!(has_file(&lab, &id, "suspended"));
}

/// The second task's restore waits at a FIFO until the first has been refused.
fn an_array_is_refused_as_a_whole(shell: &Shell<'_>) {
    shell.write("input", "first");
    let id = shell.submit("--cpus 0 --array 0-1 --stdin input -- sh -c 'idle $HOMING_TASK 1; cat'");
    let _ = ["0", "1"].map(|task| shell.pid(task));
    shell.run(&format!("homing suspend {id}"));
    ["0", "1"].into_iter().for_each(|task| kill_frozen(shell.lab, &format!("{id}_{task}")));
    shell.write("input", "other");
    let fifo = format!("/var/lib/homing/jobs/{id}_1.0/temporary-files");
    shell.lab.node(1).run(&["mkfifo", &fifo]).unwrap();
    let resuming = shell.start(&format!("homing resume {id}"));
    wait_for_event(shell, &format!("job {id}_0 could not be resumed"));
    shell.lab.node(1).run(&["sh", "-c", "exec 3>$0; rm $0", &fifo]).unwrap();
    let stderr = String::from_utf8(resuming.finish(wait_timeout()).unwrap().stderr).unwrap();
    assert!([0, 1].iter().all(|task| stderr.contains(&format!("{id}_{task}: "))), "{stderr}");
}

fn an_array_is_suspended_and_cancelled(shell: &Shell<'_>) {
    let id = shell.submit("--cpus 0 --array 0-2%2 -- sh -c 'idle $HOMING_TASK 1'");
    let _ = ["0", "1"].map(|task| shell.pid(task));
    shell.run(&format!("homing suspend {id}"));
    let row = job(shell.lab, &id);
    assert!(row["state"] == "suspended" && row["waiting"] == 3 && checkpoint_count(shell.lab) == 2, "{row}");
    shell.run(&format!("homing cancel {id}"));
    assert_eq!(shell.wait(&id), 143);
    wait_until(shell.lab, "the checkpoints to be removed", || checkpoint_count(shell.lab) == 0);
}

pub(super) fn by_the_cluster() {
    let lab = cluster(1, ONE_CORE);
    let (shell, home) = (Shell::new(&lab, "cluster"), lab.node(1));
    let long = shell
        .submit("--preemptible --priority 10 -- sh -c 'echo begun; idle long 4; echo ended' /tmp/scratch");
    shell.pid("long");
    let urgent =
        shell.start_as(User::Colleague, "homing submit -- sh -c 'until [ -e go ]; do sleep 0.1; done'");
    let urgent = succeeded(&urgent.finish(wait_timeout()).unwrap());
    wait_for_note(&lab, &long, &format!("suspended for job {urgent}"));
    wait_for_state(&lab, &urgent, "running");

    succeeded(&home.homing(&["drain", "n1", "--wait", "--suspend"]).unwrap());
    wait_for_note(&lab, &urgent, "suspended for a drain");
    wait_for_event(&shell, &format!("job {urgent} is suspended for a drain"));
    assert_fails(&shell, &format!("homing resume {long}"), 0, "stays suspended");
    succeeded(&home.homing(&["undrain", "n1"]).unwrap());
    wait_for_state(&lab, &urgent, "running");
    assert_eq!(job(&lab, &long)["state"], "suspended");
    shell.write("go", "");
    wait_for_state(&lab, &long, "running");
    assert_eq!(job(&lab, &urgent)["state"], "done");

    // A user's share is a tenth of the disk, and at least 100 MiB.
    home.run(&["mount", "-o", "remount,size=900M", "/"]).unwrap();
    let large = shell.submit("--cpus 0 -- idle large 110");
    shell.pid("large");
    assert_unsaved_and_resume(&shell, &large, "share of its home's disk");

    shell.run("truncate -s 40M /tmp/scratch");
    let draining = home.start_homing(&["drain", "n1", "--wait", "--suspend"]).unwrap();
    wait_for_note(&lab, &long, "/tmp/scratch is too large");
    shell.stop();
    succeeded(&draining.finish(wait_timeout()).unwrap());
    assert_eq!((shell.wait(&long), shell.wait(&large)), (0, 0));
    assert_eq!(shell.run(&format!("homing logs {long}")), "begun\nended");
}

pub(super) fn wait_for_state(lab: &Lab, id: &str, state: &str) {
    wait_until(lab, state, || job(lab, id)["state"] == state);
}

pub(super) fn wait_for_note(lab: &Lab, id: &str, part: &str) {
    wait_until(lab, part, || job(lab, id)["note"].as_str().is_some_and(|note| note.contains(part)));
}

pub(super) fn wait_for_event(shell: &Shell<'_>, part: &str) {
    wait_until(shell.lab, part, || shell.run("homing events").contains(part));
}

fn checkpoint_count(lab: &Lab) -> usize {
    lab.node(1)
        .run(&["find", "/var/lib/homing", "-ignore_readdir_race", "-name", "checkpoint"])
        .unwrap()
        .text()
        .lines()
        .count()
}
