//! What an earlier release has saved or started continues under this build.

use std::path::Path;
use std::process::Command;

use cluster_tests::lab::{Backend, Lab};
use cluster_tests::upgrade::Installation;

use super::commands::stop;
use super::jobs::wait_for_state;
use super::{assert_fails, assert_unsaved_and_resume, attempt};
use crate::workers::programs;
use crate::workers::shell::Shell;

pub(super) fn from_another_version(release: &Path) {
    let can_save = Command::new(release).args(["suspend", "--help"]).output().unwrap().status.success();
    let lab = Lab::new(Backend::Namespaces, 1).unwrap();
    let installation = Installation::new(&lab, 1, release);
    lab.start_cluster().unwrap();
    programs::install(lab.node(1));
    let (shell, link) = (Shell::new(&lab, "upgrade"), format!("{}/homing", programs::DIRECTORY));
    lab.node(1).run(&["ln", "-sf", &lab.node(1).homing_path().unwrap().to_string_lossy(), &link]).unwrap();
    shell.write("script", "echo before; idle $1 4; echo after");
    let [early, late] = ["early", "late"].map(|name| shell.submit(&format!("--cpus 0 -- sh script {name}")));
    let program = shell.start("sh script program </dev/null >output 2>&1");
    shell.run("mkfifo input");
    let (_writer, piped) = (shell.start("sleep 600 >input"), shell.start("idle piped 1 <input"));
    let _ = ["early", "late", "program", "piped"].map(|name| shell.pid(name));
    if can_save {
        stop(&shell, program, "saved");
        stop(&shell, piped, "piped");
        shell.run(&format!("homing suspend {early}"));
    }
    installation.upgrade(&lab);

    // Its parent is still the release's.
    assert_eq!(attempt(&shell, &format!("homing suspend {late}")).code, if can_save { 0 } else { 6 });
    // The first job after the upgrade switches the storage format.
    let unsaved = shell.submit("--cpus 0 -- bash -c 'exec 3<>/dev/udp/127.0.0.1/9; exec idle unsaved 1'");
    shell.pid("unsaved");
    assert_unsaved_and_resume(&shell, &unsaved, "it is not saved");
    for id in [&early, &late].into_iter().filter(|_| can_save) {
        shell.run(&format!("homing resume {id}"));
        wait_for_state(&lab, id, "running");
    }
    shell.stop();
    for id in [&early, &late] {
        assert_eq!((shell.wait(id), shell.run(&format!("homing logs {id}"))), (0, "before\nafter".into()));
    }
    if can_save {
        shell.run("homing restore saved");
        assert_eq!(shell.read("output"), "before\nafter\n");
        assert_fails(&shell, "homing restore piped", 125, "add --stdin");
        shell.run("homing restore --stdin piped");
    }
}
