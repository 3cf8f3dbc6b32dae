//! Root runs `checkpoint` and `restore` on directories and processes that a user has prepared.

use cluster_tests::lab::User;

use super::commands::{restore, stop};
use super::{assert_fails_as, node_with_pause_at, run_as, while_paused};
use crate::workers::observe::wait_timeout;
use crate::workers::shell::{Shell, succeeded};

pub(super) fn directories() {
    let lab = node_with_pause_at();
    let shell = Shell::new(&lab, "directories");
    run_as(User::Root, &shell, "mkdir -m 755 etc; : >etc/saved");
    shell.run(
        "sh -ec 'mkdir own secret; : >secret/input; ln -s ../etc/saved own/file; ln -s ../etc own/directory'",
    );
    let running = shell.start("idle program 1 <secret/input");
    let (pid, state_of_etc) = (shell.pid("program"), || shell.run("sh -c 'stat -c \"%n %U %s\" etc/*'"));
    let refused = |line: &str, code| assert_fails_as(User::Root, &shell, line, code, "is a symbolic link");
    for path in ["own/file", "own/directory/saved", "own/directory/new"] {
        refused(&format!("homing checkpoint {pid} {path}"), 1);
        assert_eq!(state_of_etc(), "etc/saved root 0");
    }

    let line = format!("pause_at paused {} '' -- homing checkpoint --json {pid} own/saved", libc::SYS_linkat);
    let saving = shell.start_as(User::Root, &line);
    while_paused(&shell, || drop(shell.run("sh -ec 'mv own moved; ln -s etc own'")));
    assert!(succeeded(&saving.finish(wait_timeout()).unwrap()).contains("idle"));
    assert_eq!(
        (state_of_etc(), shell.run("stat -c %U moved/saved")),
        ("etc/saved root 0".into(), "worker".into())
    );

    // Root looks at the files that a checkpoint names only as its user could.
    run_as(User::Root, &shell, "chown root secret; chmod 700 secret; cp moved/saved etc/copy");
    for path in ["moved/saved", "etc/copy"] {
        let shown =
            run_as(User::Root, &shell, &format!("homing checkpoint --show {path} | grep secret/input"));
        assert!(shown.starts_with("unreadable"), "{shown}");
    }
    refused("homing checkpoint --show own/copy", 1);
    refused("homing restore own/copy", 125);
    assert_fails_as(User::Root, &shell, "homing restore moved/saved", 125, "belongs to worker");
    run_as(User::Root, &shell, "chmod 666 etc/copy");
    assert_fails_as(User::Root, &shell, "homing restore etc/copy", 125, "other users can change it");
    shell.finish(running);
}

pub(super) fn processes() {
    let lab = node_with_pause_at();
    a_name_and_a_pidfd_stand_for_nothing(&Shell::new(&lab, "impostor"));
    a_process_that_becomes_root_is_not_given_to_its_earlier_user(&Shell::new(&lab, "becomes-root"));
    a_new_agent_knows_what_a_restore_stands_for(&Shell::new(&lab, "restart"));
}

fn a_name_and_a_pidfd_stand_for_nothing(shell: &Shell<'_>) {
    let victim = shell.start_as(User::Colleague, "idle victim 1");
    let script = format!(
        "import ctypes, os, time\nheld = os.pidfd_open({})\nctypes.CDLL(None).prctl(15, b'homing-restore')\n\
         print(os.getpid(), file=open('impostor.pid', 'w'), flush=True)\ntime.sleep(1000)",
        shell.pid("victim")
    );
    shell.write("impostor.py", &script);
    let _impostor = shell.start("python3 impostor.py");
    assert_fails_as(
        User::Root,
        shell,
        &format!("homing checkpoint --stop {} saved", shell.pid("impostor")),
        6,
        "pidfd",
    );
    shell.finish(victim);
}

/// This is what a process does that executes a set-user-ID program.
fn a_process_that_becomes_root_is_not_given_to_its_earlier_user(shell: &Shell<'_>) {
    let script = "import os, time\n\
        def announce(name, uid, until):\n    os.setresuid(uid, uid, 0)\n    \
            with open(name, 'w') as file: print(os.getpid(), file=file)\n    \
            while not os.path.exists(until): time.sleep(0.01)\n\
        announce('user.pid', 1000, 'change')\nannounce('root.pid', 0, 'stop')";
    shell.write("changes.py", script);
    let running = shell.start_as(User::Root, "python3 changes.py");
    let line =
        format!("pause_at paused {} '' -- homing checkpoint {} saved", libc::SYS_fchown, shell.pid("user"));
    let saving = shell.start_as(User::Root, &line);
    while_paused(shell, || {
        shell.write("change", "");
        shell.pid("root");
    });
    let refused = saving.finish(wait_timeout()).unwrap();
    assert!(
        refused.code == 6 && String::from_utf8_lossy(&refused.stderr).contains("another user"),
        "{refused:?}"
    );
    shell.run("test ! -e saved");
    shell.finish(running);
}

fn a_new_agent_knows_what_a_restore_stands_for(shell: &Shell<'_>) {
    let original = shell.start("idle program 1");
    shell.pid("program");
    stop(shell, original, "saved");
    let restored = restore(shell, "saved");
    shell.lab.node(1).kill_agent();
    shell.lab.node(1).start_agent().unwrap();
    run_as(User::Root, shell, &format!("homing checkpoint --stop {} again", restored.pid()));
    assert_ne!(restored.finish(wait_timeout()).unwrap().code, 0);
    shell.finish(restore(shell, "again"));
}
