//! Locks in `/tmp` that are released while their jobs are suspended.

use cluster_tests::lab::{Lab, User};

use super::reboots::{reboot, shut_down};
use super::{assert_fails, run_as};
use crate::workers::observe::{wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn through_reboots() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "locks");
    shell
        .run("sh -ec 'cd /tmp; mkdir shared; touch shared/log shared/lock before.lock after.lock kept.lock'");
    let [opener, sharer, before, after, state, kept] = [
        ("opener", "exec 3</tmp/shared/log; PAUSE; ls /tmp/shared"),
        ("sharer", ": </tmp/shared/lock; PAUSE; ls /tmp/shared"),
        ("before", ": </tmp/before.lock; PAUSE; ls /tmp/before.lock || echo released"),
        ("after", ": </tmp/after.lock; PAUSE; ls /tmp/after.lock"),
        ("state", "echo old >/tmp/state; PAUSE; cat /tmp/state"),
        ("kept", ": </tmp/kept.lock; PAUSE; ls /tmp/kept.lock"),
    ]
    .map(|(name, script)| {
        shell.write(name, &script.replace("PAUSE", &format!("idle {name} 1")));
        let id = shell.submit(&format!("--cpus 0 -- bash {name}"));
        shell.pid(name);
        shell.run(&format!("homing suspend {id}"));
        id
    });
    shell.write("theirs", "echo >/tmp/theirs; echo up; sleep 1000; :");
    let theirs = run_as(User::Colleague, &shell, "homing submit --cpus 0 -- bash theirs");
    wait_until(&lab, "the other user's job", || {
        run_as(User::Colleague, &shell, &format!("homing logs {theirs}")) == "up"
    });
    run_as(User::Colleague, &shell, &format!("homing suspend {theirs}; rm /tmp/theirs"));

    // The directory comes back for one job, with its lock. The other lock stays released.
    shell.run("rm -r /tmp/shared /tmp/before.lock");
    assert_fails(&shell, &format!("homing resume {opener}"), 6, "/tmp/shared (it was deleted or renamed");
    wait_until(&lab, "the first change to be saved", || update_inode(&lab, &before).is_some());
    shut_down(&lab);
    reboot(&mut lab);

    // A user's locked journal stalls their resumption and so the shutdown, but not the saving of another user's change.
    let shell = Shell::on_disk(&lab, "locks");
    shell.write(
        "holder",
        "exec flock -F /dev/shm/.homing-restored-$(id -u)-* sh -c 'echo $$ >holder.pid; exec cat'",
    );
    let holder = shell.start("sh holder");
    shell.pid("holder");
    let _resuming = shell.start(&format!("homing resume {opener}"));
    wait_until(&lab, "the restore to wait", || shell.run("cat /proc/locks").contains("->"));
    let earlier = update_inode(&lab, &theirs);
    std::thread::scope(|scope| {
        scope.spawn(|| shut_down(&lab));
        run_as(User::Colleague, &shell, "echo >/tmp/theirs");
        wait_until(&lab, "the other user's update", || update_inode(&lab, &theirs) != earlier);
        lab.node(1).run(&["pgrep", "-f", " agent "]).unwrap();
        holder.finish(wait_timeout()).unwrap();
    });
    reboot(&mut lab);

    // Before a power cut, one change is saved, and another is only noted because root has blocked its new file. The first keeps
    // the file's size and time. An orderly reboot follows, which must hide neither.
    lab.node(1).run(&["mkdir", &record_file(&after, ".refresh")]).unwrap();
    let earlier = update_inode(&lab, &state);
    let change =
        "rm /tmp/after.lock; touch -r /tmp/state time; echo new >/tmp/state; touch -r time /tmp/state";
    Shell::on_disk(&lab, "locks").run(&format!("sh -ec '{change}'"));
    wait_until(&lab, "both changes", || {
        has_file(&lab, &after, ".changed")
            && update_inode(&lab, &state) != earlier
            && !has_file(&lab, &state, ".changed")
    });
    lab.node(1).run(&["rmdir", &record_file(&after, ".refresh")]).unwrap();
    reboot(&mut lab);
    shut_down(&lab);
    reboot(&mut lab);

    let shell = Shell::on_disk(&lab, "locks");
    shell.stop();
    assert_fails(&shell, &format!("homing resume {sharer}"), 6, "/tmp/shared (it was deleted or renamed");
    assert_fails(&shell, &format!("homing resume {after}"), 6, "/tmp/after.lock (it is as last saved");
    shell.run(&format!("homing resume {sharer} {before} {after} {state} {kept}"));
    for (id, output) in [
        (sharer, "lock\nlog"),
        (before, "released"),
        (after, "/tmp/after.lock"),
        (state, "new"),
        (kept, "/tmp/kept.lock"),
    ] {
        assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, output.into()));
    }
}

fn record_file(id: &str, suffix: &str) -> String {
    format!("/var/lib/homing/jobs/{id}_0.0/temporary-files{suffix}")
}

fn has_file(lab: &Lab, id: &str, suffix: &str) -> bool {
    lab.node(1).run(&["test", "-e", &record_file(id, suffix)]).is_ok()
}

fn update_inode(lab: &Lab, id: &str) -> Option<String> {
    lab.node(1).run(&["stat", "-c", "%i", &record_file(id, "")]).ok().map(|output| output.text())
}
