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
    let [opener, sharer, before, after, kept] = [
        ("opener", "exec 3</tmp/shared/log; PAUSE; ls /tmp/shared"),
        ("sharer", ": </tmp/shared/lock; PAUSE; ls /tmp/shared"),
        ("before", ": </tmp/before.lock; PAUSE; ls /tmp/before.lock || echo released"),
        ("after", ": </tmp/after.lock; PAUSE; ls /tmp/after.lock"),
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

    // The directory comes back for one job, with its lock. An orderly shutdown saves the other change, which therefore holds no job.
    shell.run("rm -r /tmp/shared /tmp/before.lock");
    assert_fails(&shell, &format!("homing resume {opener}"), 6, "/tmp/shared (it was deleted or renamed");
    wait_until(&lab, "the first change to be noted", || has_file(&lab, &before, ".changed"));
    shut_down(&lab);
    reboot(&mut lab);

    // Without root's list an update waits for its user's journal, which delays no other user's update.
    let shell = Shell::on_disk(&lab, "locks");
    lab.node(1).run(&["rm", &record_file(&kept, ".existed")]).unwrap();
    run_as(User::Colleague, &shell, "echo >/tmp/theirs");
    let holder = shell.start(
        "sh -c 'exec 3<$(ls /dev/shm/.homing-restored-$(id -u)-*); flock 3; echo $$ >holder.pid; exec cat'",
    );
    shell.pid("holder");
    let update = record_file(&theirs, "");
    let read_update = || lab.node(1).read_file(&update).unwrap();
    let earlier = read_update();
    std::thread::scope(|scope| {
        scope.spawn(|| shut_down(&lab));
        wait_until(&lab, "the other user's update", || read_update() != earlier);
        assert!(has_file(&lab, &kept, ".due") && !has_file(&lab, &theirs, ".due"));
        holder.finish(wait_timeout()).unwrap();
    });
    reboot(&mut lab);

    // This lock is released before a power cut. An orderly reboot follows, which must not hide that.
    Shell::on_disk(&lab, "locks").run("rm /tmp/after.lock");
    wait_until(&lab, "the second change to be noted", || has_file(&lab, &after, ".changed"));
    reboot(&mut lab);
    shut_down(&lab);
    reboot(&mut lab);

    let shell = Shell::on_disk(&lab, "locks");
    shell.stop();
    assert_fails(&shell, &format!("homing resume {sharer}"), 6, "/tmp/shared (it was deleted or renamed");
    assert_fails(&shell, &format!("homing resume {after}"), 6, "/tmp/after.lock (it is as last saved");
    shell.run(&format!("homing resume {sharer} {before} {after} {kept}"));
    for (id, output) in
        [(sharer, "lock\nlog"), (before, "released"), (after, "/tmp/after.lock"), (kept, "/tmp/kept.lock")]
    {
        assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, output.into()));
    }
}

fn record_file(id: &str, suffix: &str) -> String {
    format!("/var/lib/homing/jobs/{id}_0.0/temporary-files{suffix}")
}

fn has_file(lab: &Lab, id: &str, suffix: &str) -> bool {
    lab.node(1).run(&["test", "-e", &record_file(id, suffix)]).is_ok()
}
