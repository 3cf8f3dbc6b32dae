//! Which files of `/tmp` a job takes through a reboot.

use cluster_tests::lab::User;

use super::run_as;
use crate::workers::programs;
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn only_used() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "temporary");
    // The shell's last path overwrites the earlier ones, so only the script still has a pattern for them.
    shell.write("script", "for i in 1 2 3; do echo $i >/tmp/part.$i; done\nidle waiting 1\ncat /tmp/part.*");
    let id = shell.submit("-- sh script");
    shell.pid("waiting");
    shell.run(
        "sh -ec 'truncate -s 40M /tmp/download; echo small >/tmp/unrelated; echo small >/dev/shm/contested'",
    );
    shell.run(&format!("homing suspend {id}"));
    lab.power_off(1).unwrap();
    lab.power_on(1).unwrap();
    programs::install(lab.node(1));
    lab.node(1).start_agent().unwrap();
    lab.wait_for_members().unwrap();

    let shell = Shell::on_disk(&lab, "temporary");
    run_as(User::Colleague, &shell, ": >/dev/shm/contested");
    shell.stop();
    shell.run(&format!("homing resume {id}"));
    assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, "1\n2\n3".into()));
    shell.run("test ! -e /tmp/unrelated");
}
