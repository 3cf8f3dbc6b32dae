//! Locks in `/tmp` that are released while their jobs are suspended.

use cluster_tests::lab::{Lab, RunningProgram, User};

use super::reboots::{reboot, reboot_with, shut_down, stop_agent};
use super::{assert_fails, assert_fails_as, run_as};
use crate::workers::observe::{wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn through_reboots() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "locks");
    shell.run("sh -ec 'cd /tmp; mkdir shared; touch shared/log shared/lock before.lock kept.lock'");
    let [opener, sharer, before, state, kept] = [
        ("opener", "exec 3</tmp/shared/log; PAUSE; ls /tmp/shared"),
        ("sharer", ": </tmp/shared/lock; PAUSE; ls /tmp/shared"),
        ("before", ": </tmp/before.lock; PAUSE; ls /tmp/before.lock || echo released"),
        ("state", "echo old >/tmp/state; PAUSE; cat /tmp/state"),
        ("kept", ": </tmp/kept.lock; PAUSE; ls /tmp/kept.lock"),
    ]
    .map(|(name, script)| suspend(User::Worker, &shell, name, script));
    let theirs = suspend(User::Colleague, &shell, "theirs", "echo >/tmp/theirs; PAUSE; :");
    run_as(User::Colleague, &shell, "rm /tmp/theirs");

    // The directory comes back for one job, with its lock. The other lock stays released.
    shell.run("rm -r /tmp/shared /tmp/before.lock");
    assert_fails(&shell, &format!("homing resume {opener}"), 6, "/tmp/shared (it was deleted or renamed");
    wait_until(&lab, "the first change to be saved", || update_inode(&lab, &before).is_some());
    shut_down(&lab);
    reboot(&mut lab);

    // A user's locked journal stalls their resumption and so the shutdown, but not the saving of another user's change.
    let shell = Shell::on_disk(&lab, "locks");
    let holder = lock_journal(&shell);
    let _resuming = shell.start(&format!("homing resume {opener}"));
    wait_until(&lab, "the restore to wait", || shell.run("cat /proc/locks").contains("->"));
    std::thread::scope(|scope| {
        scope.spawn(|| shut_down(&lab));
        save_change(User::Colleague, &shell, &theirs, "echo >/tmp/theirs");
        lab.node(1).run(&["pgrep", "-f", " agent "]).unwrap();
        holder.finish(wait_timeout()).unwrap();
    });
    reboot(&mut lab);

    // A change before a power cut keeps the file's size and time. An orderly reboot follows, which must not hide it.
    let change = "touch -r /tmp/state time; echo new >/tmp/state; touch -r time /tmp/state";
    save_change(User::Worker, &Shell::on_disk(&lab, "locks"), &state, change);
    reboot(&mut lab);
    shut_down(&lab);
    reboot(&mut lab);

    let shell = Shell::on_disk(&lab, "locks");
    shell.stop();
    assert_fails(&shell, &format!("homing resume {sharer}"), 6, "/tmp/shared (it was deleted or renamed");
    for (id, output) in
        [(sharer, "lock\nlog"), (before, "released"), (state, "new"), (kept, "/tmp/kept.lock")]
    {
        assert_eq!(finish(User::Worker, &shell, &id), output);
    }
}

/// A release that is not saved holds each job of that user, because the lock comes back for all of them.
pub(super) fn without_an_update() {
    let mut lab = cluster(1, NO_BALANCING);
    for name in ["cut", "shutdown", "stop"] {
        let shell = Shell::on_disk(&lab, name);
        let script = format!(": </tmp/{name}; PAUSE; ls /tmp/{name}");
        shell.run(&format!("touch /tmp/{name}"));
        let [unsaved, other] = ["unsaved", "other"].map(|name| suspend(User::Worker, &shell, name, &script));
        let theirs =
            suspend(User::Colleague, &shell, "theirs", "echo 1 >/tmp/theirs; PAUSE; cat /tmp/theirs");
        let obstacle = record_file(&unsaved, "temporary-files.next");
        lab.node(1).run(&["mkdir", &obstacle]).unwrap();
        shell.run(&format!("rm /tmp/{name}"));
        match name {
            "cut" => wait_until(&lab, "the change to be marked for one job and saved for the other", || {
                is_behind(&lab, &unsaved) && update_inode(&lab, &other).is_some() && !is_behind(&lab, &other)
            }),
            "shutdown" => shut_down(&lab),
            _ => stop_agent(&lab, "TERM"),
        }
        reboot_with(&mut lab, |lab| _ = lab.node(1).run(&["rmdir", &obstacle]).unwrap());

        let shell = Shell::on_disk(&lab, name);
        shell.stop();
        for id in [unsaved, other] {
            let reason = format!("/tmp/{name} (it is as last saved");
            assert_fails(&shell, &format!("homing resume {id}"), 6, &reason);
            assert_eq!(finish(User::Worker, &shell, &id), format!("/tmp/{name}"));
        }
        if name == "stop" {
            assert_fails_as(User::Colleague, &shell, &format!("homing resume {theirs}"), 6, "as last saved");
        }
        assert_eq!(finish(User::Colleague, &shell, &theirs), "1");
    }
}

/// A change is saved if it is made while no agent runs, or while a shutdown waits after its last update.
pub(super) fn around_the_agents_end() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "end");
    let id = suspend(User::Worker, &shell, "job", "echo 0 >/tmp/state; PAUSE; cat /tmp/state");
    let slow = suspend(User::Colleague, &shell, "slow", "PAUSE; :");
    stop_agent(&lab, "TERM");
    shell.run("sh -c 'echo 1 >/tmp/state'");
    lab.node(1).start_agent().unwrap();
    wait_until(&lab, "the change to be saved", || {
        update_inode(&lab, &id).is_some() && !is_behind(&lab, &id) && !is_behind(&lab, &slow)
    });

    // The other user's update, or a comparison before it, waits for a writer of this FIFO.
    let fifo = record_file(&slow, "temporary-files.latest");
    lab.node(1).run(&["mkfifo", &fifo]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| shut_down(&lab));
        wait_until(&lab, "the last updates", || is_behind(&lab, &slow) && !is_behind(&lab, &id));
        save_change(User::Worker, &shell, &id, "echo 2 >/tmp/state");
        lab.node(1).run(&["sh", "-c", "exec 3>$0; rm -f $0", &fifo]).unwrap();
    });
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "end");
    shell.stop();
    assert_eq!(finish(User::Worker, &shell, &id), "2");
}

/// A lock is released after a shutdown has suspended its job, while the agent waits for another one. The user's commands take
/// all of their connections.
pub(super) fn during_a_shutdown() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "shutdown");
    shell.write("job", ": >/tmp/lock; idle job 1; ls /tmp/lock || echo released");
    let id = shell.submit("--cpus 0 -- bash job");
    shell.submit("--cpus 0 -- sh -c 'echo $PPID >parent.pid; exec idle slow 1'");
    let [_, _, parent] = ["job", "slow", "parent"].map(|name| shell.pid(name).to_string());
    shell.run(&format!("sh -c 'for i in $(seq 16); do setsid -f homing wait {id} >/dev/null 2>&1; done'"));
    wait_until(&lab, "the connections", || {
        shell.run("cat /proc/net/unix").matches("agent.sock").count() > 16
    });
    lab.node(1).run(&["kill", "-STOP", &parent]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| shut_down(&lab));
        wait_until(&lab, "the suspension", || has_file(&lab, &id, "suspended"));
        shell.run("rm /tmp/lock");
        lab.node(1).run(&["kill", "-CONT", &parent]).unwrap();
    });
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "shutdown");
    shell.stop();
    assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, "released".into()));
}

/// Returns the program that makes the user's restores of temporary files wait until it is finished.
fn lock_journal(shell: &Shell<'_>) -> RunningProgram {
    let script = "exec flock -F /dev/shm/.homing-restored-$(id -u)-* sh -c 'echo $$ >holder.pid; exec cat'";
    shell.write("holder", script);
    let holder = shell.start("sh holder");
    shell.pid("holder");
    holder
}

/// Submits a script, and suspends it at the word `PAUSE`.
fn suspend(user: User, shell: &Shell<'_>, name: &str, script: &str) -> String {
    shell.write(name, &script.replace("PAUSE", &format!("idle {name} 1")));
    let id = run_as(user, shell, &format!("homing submit --cpus 0 -- bash {name}"));
    shell.pid(name);
    run_as(user, shell, &format!("homing suspend {id}"));
    id
}

/// Resumes a job that must succeed, and returns its output.
#[track_caller]
fn finish(user: User, shell: &Shell<'_>, id: &str) -> String {
    run_as(user, shell, &format!("homing resume {id} >&2; homing wait {id} >&2; homing logs {id}"))
}

fn save_change(user: User, shell: &Shell<'_>, id: &str, change: &str) {
    let (lab, earlier) = (shell.lab, update_inode(shell.lab, id));
    run_as(user, shell, change);
    wait_until(lab, "the change to be saved", || update_inode(lab, id) != earlier && !is_behind(lab, id));
}

fn record_file(id: &str, name: &str) -> String {
    format!("/var/lib/homing/jobs/{id}_0.0/{name}")
}

fn has_file(lab: &Lab, id: &str, name: &str) -> bool {
    lab.node(1).run(&["test", "-e", &record_file(id, name)]).is_ok()
}

fn is_behind(lab: &Lab, id: &str) -> bool {
    !lab.node(1).run(&["find", &record_file(id, "checkpoint"), "-perm", "-100"]).unwrap().text().is_empty()
}

fn update_inode(lab: &Lab, id: &str) -> Option<String> {
    let stat = ["stat", "-c", "%i", &record_file(id, "temporary-files.latest")];
    lab.node(1).run(&stat).ok().map(|output| output.text())
}
