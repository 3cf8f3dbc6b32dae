//! A job runs `homing restore`.

use super::commands::stop;
use super::{assert_fails, attempt};
use crate::workers::observe::{job, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(super) fn ends_with_it() {
    let lab = cluster(1, NO_BALANCING);
    let shell = Shell::new(&lab, "restoring");
    // The child leaves the program's process group. It shows that it runs again by answering the file `ask`.
    shell.write("child", "echo $$ >child.pid; while :; do rm ask 2>/dev/null; sleep 0.05; done");
    let original = shell.start("sh -c 'setsid sh child >/dev/null 2>&1 & idle program 1; echo ended'");
    let [child, _] = ["child", "program"].map(|name| shell.pid(name));
    stop(&shell, original, "saved");
    let restore_in_job = |script: &str| {
        shell.write("ask", "");
        let id = shell.submit(&format!("-- sh -c '{script}'"));
        wait_until(&lab, "the child to continue", || attempt(&shell, "test -e ask").code != 0);
        id
    };
    let wait_for_end = |id: &str, status| {
        assert_eq!(shell.wait(id), status);
        wait_until(&lab, "the child's end", || attempt(&shell, &format!("kill -0 {child}")).code != 0);
    };

    let id = restore_in_job("homing restore saved");
    assert_fails(&shell, &format!("homing suspend {id}"), 6, "`homing restore`, which cannot be saved");
    shell.run(&format!("homing update {id} --time 1s"));
    wait_for_end(&id, 124);

    // Here the command has returned, and has left the child behind.
    let id = restore_in_job("homing restore saved; echo $$ >returned.pid; sleep 1000");
    shell.stop();
    shell.pid("returned");
    assert_eq!(
        (shell.run(&format!("homing logs {id}")), &job(&lab, &id)["state"]),
        ("ended".into(), &"running".into())
    );
    shell.run(&format!("kill -0 {child}"));
    succeeded(&lab.node(1).homing(&["cancel", &id]).unwrap());
    wait_for_end(&id, 143);
}
