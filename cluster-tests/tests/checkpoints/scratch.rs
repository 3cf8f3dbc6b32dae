//! The scratch directory of a task.

use cluster_tests::lab::{Lab, User};
use cluster_tests::support::restart_agents;

use super::long_jobs::outlook;
use super::reboots::{cut_power, reboot, shut_down};
use crate::workers::observe::{wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn lasts_as_long_as_its_task() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "scratch");
    // Only /var/lib survives the reboot of a lab's node.
    restart_agents(&lab, 1..=1, &["--scratch-dir", "/var/lib/scratch"], &[]);
    shell.write(
        "job",
        "#!/bin/sh -e\necho $SLURM_TMPDIR >path; cd $HOMING_SCRATCH; echo kept >part; mkdir -p locked/in; chmod 0 locked\n\
         cd - >/dev/null; homing slurm srun idle rank 1; cat $SLURM_TMPDIR/part",
    );
    let id = shell.run("homing slurm sbatch --parsable -o out job");
    shell.pid("rank");
    let path = shell.read("path").trim().to_owned();
    let listed = shell.start_as(User::Colleague, &format!("ls {path}")).finish(wait_timeout()).unwrap();
    assert!(String::from_utf8_lossy(&listed.stderr).contains("Permission denied"), "{listed:?}");
    shell.run(&format!("sh -ec 'homing suspend {id}; homing resume {id}'"));
    shut_down(&lab);
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "scratch");
    shell.stop();
    assert_eq!((shell.wait(&id), shell.read("out")), (0, "kept\n".into()));
    assert_eq!(shell.run(&format!("homing slurm sacct -nP -j {id}.0 -o JobName,State")), "idle|COMPLETED");
    wait_until(&lab, "its removal", || {
        lab.node(1).run(&["test", "-e", path.trim_end_matches("/tmp")]).is_err()
    });

    is_removed_with_a_suspended_task(&shell);
    has_no_copies_after_a_rollback(&mut lab);

    let shell = Shell::on_disk(&lab, "scratch");
    restart_agents(&lab, 1..=1, &["--scratch-dir", "/dev/shm", "--scratch-is-tmpdir"], &[]);
    shell.run("homing submit --wait --stdout tmpdir -- printenv TMPDIR");
    assert!(shell.read("tmpdir").starts_with("/dev/shm/homing-task-"));
}

fn is_removed_with_a_suspended_task(shell: &Shell<'_>) {
    shell.run("rm stop");
    let id = shell.submit("-- sh -c 'touch $HOMING_SCRATCH/part; idle cancelled 1'");
    shell.pid("cancelled");
    shell.run(&format!("sh -ec 'homing suspend {id}; homing cancel {id}'"));
    wait_until(shell.lab, "its removal", || !shell.run("ls /var/tmp").contains("homing-task"));
}

fn has_no_copies_after_a_rollback(lab: &mut Lab) {
    restart_agents(lab, 1..=1, &["--scratch-dir", "/var/lib/scratch"], &[]);
    let shell = Shell::on_disk(lab, "scratch");
    let script =
        "exec 3>$HOMING_SCRATCH/part; until [ -e stop ]; do echo >&3; sleep 0.05; done; ls $HOMING_SCRATCH";
    let id = shell.submit(&format!("--checkpoint-every 2s -- sh -c '{script}'"));
    wait_until(lab, "a checkpoint", || outlook(&shell, &id)["power_cut"]["survives"] == true);
    shell.run("sh -c 'echo later | tee -a homing-task-*/tmp/part'");
    cut_power(lab);
    let shell = Shell::on_disk(lab, "scratch");
    shell.stop();
    assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, "part".into()));
}
