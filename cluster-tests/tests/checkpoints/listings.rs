//! A program that is reading a directory continues with the same names after a restore, or is not saved.

use cluster_tests::lab::{Backend, User};

use super::{assert_fails, assert_unsaved_and_resume, suspend_and_kill};
use crate::stays::file_systems::mount_disk;
use crate::workers::observe::wait_until;
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

/// An overlay's offsets count the entries, so they mean something else after a change.
pub(super) fn in_overlay() {
    let lab = cluster(1, NO_BALANCING);
    let mount = "cd /tmp; mkdir -p lower/data upper/data work merged; chmod 777 upper/data; \
        (cd upper/data; seq 3000 | xargs touch); mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay merged";
    lab.node(1).run(&["sh", "-ec", mount]).unwrap();
    let is_old = "[ $(($(date +%s) - $(stat -c %Z /tmp/merged/data))) -gt 3 ]";
    wait_until(&lab, "the directory to be clearly older than a new job", || {
        lab.node(1).run(&["sh", "-c", is_old]).is_ok()
    });
    // The job reads nine names, runs `then`, waits, and prints the number of all names.
    let submit = |name: &str, then: &str| {
        let shell = Shell::new(&lab, name);
        let script = format!(
            "opendir D, '/tmp/merged/data'; @seen = grep /\\d/, map scalar readdir(D), 1..9; {then}; \
            system qq(echo @seen >seen; echo $$ >lister.pid); select undef, undef, undef, 0.05 until -e 'stop'; \
            print 9 + (() = readdir D)"
        );
        shell.write("lister", &script);
        let job = shell.submit("-- perl lister");
        shell.pid("lister");
        (shell, job)
    };
    let (shell, job) = submit("changed-later", "");
    suspend_and_kill(User::Worker, &shell, &job);
    shell.run(&format!("homing resume {job}"));
    suspend_and_kill(User::Worker, &shell, &job);
    let remove_seen = |fields: &str| {
        shell.run(&format!(
            "sh -c 'for name in $(cut -d\" \" -f{fields} seen); do rm /tmp/merged/data/$name; done'"
        ))
    };
    remove_seen("-3");
    assert_fails(&shell, &format!("homing resume {job}"), 6, "a position from telldir(3) is now invalid");
    shell.run(&format!("homing resume {job}"));
    remove_seen("4-");
    shell.stop();
    assert_eq!((shell.wait(&job), shell.run(&format!("homing logs {job}"))), (0, "3002".into()));

    let (shell, job) = submit("changed-while-open", "mkdir '/tmp/merged/data/new'");
    assert_unsaved_and_resume(&shell, &job, "has changed since");
    shell.stop();
    assert_eq!(shell.wait(&job), 0);

    let shell = Shell::new(&lab, "no-job");
    let lister = shell.start("perl -e 'opendir D, q(/tmp/merged); readdir D; system q(idle lister 1)'");
    shell.pid("lister");
    assert_fails(&shell, &format!("homing checkpoint {} saved", lister.pid()), 6, "may list other entries");
    shell.finish(lister);
}

/// A new open on btrfs would list the file that the job has replaced once more. `/proc` changes without a new change time.
pub(super) fn that_a_new_open_would_change(_: Backend) {
    let lab = cluster(1, NO_BALANCING);
    mount_disk(&lab, "btrfs");
    let replace = "open F, '>/tmp/disk/new'; rename '/tmp/disk/new', '/tmp/disk/old'";
    lab.node(1).write_file("/tmp/disk/old", b"").unwrap();
    for (name, path, then, reason) in [
        ("btrfs", "/tmp/disk", replace, "has changed since"),
        ("proc", "/proc", "", "may list other entries"),
    ] {
        let shell = Shell::new(&lab, name);
        shell
            .write("lister", &format!("opendir D, '{path}'; readdir D; {then}; exit system 'idle lister 1'"));
        let job = shell.submit("-- perl lister");
        shell.pid("lister");
        assert_unsaved_and_resume(&shell, &job, reason);
        shell.stop();
        assert_eq!(shell.wait(&job), 0);
    }
}
