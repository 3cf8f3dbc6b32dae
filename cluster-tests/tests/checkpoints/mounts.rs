//! Root's helpers never run with a user's mounts.

use cluster_tests::lab::User;

use super::commands::{stop, take_pid, wait_until_restored};
use super::{assert_fails, attempt, node_with_pause_at, run_as, while_paused};
use crate::workers::observe::{wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

/// The command enters a user namespace while the helper is held between its check and its use of the namespaces.
pub(super) fn made_meanwhile() {
    let lab = node_with_pause_at();
    let shell = Shell::new(&lab, "meanwhile");
    shell.write("unshare.c", UNSHARE_ON_SIGUSR1);
    shell.run("sh -c 'mkdir spot && gcc -shared -fPIC -o unshare.so unshare.c'");
    let original = shell.start("idle program 1");
    let pid = shell.pid("program");
    stop(&shell, original, "saved");

    let agent = run_as(User::Root, &shell, "pgrep -of \" [a]gent \"");
    let tracer = shell.start_as(User::Root, &format!("pause_at paused -1 oom_score_adj -p {agent}"));
    tracer.wait_for_output(wait_timeout(), |output| !output.is_empty()).unwrap();
    let mut command = shell.start("env LD_PRELOAD=./unshare.so homing restore saved");
    while_paused(&shell, || {
        shell.run(&format!("kill -USR1 {}", command.pid()));
        wait_until(&lab, "the user's mount", || with_marker(&shell) == [command.pid()]);
    });
    wait_until(&lab, "the skeleton", || {
        assert!(!command.has_exited().unwrap(), "{}", command.stderr_so_far());
        attempt(&shell, &format!("test -e /proc/{pid}")).code == 0
    });
    assert_eq!(with_marker(&shell), [command.pid()]);
}

/// A user can arrange the mounts of a namespace that root has made, as with a set-user-ID `bwrap`.
pub(super) fn of_a_session() {
    let lab = node_with_pause_at();
    let shell = Shell::new(&lab, "session");
    shell.run("mkdir spot");
    let mount = "mount -t tmpfs -o mode=777 marker spot; exec idle session";
    let session = shell.start_as(User::Root, &format!("unshare --mount sh -ec '{mount}'"));
    let (holder, uid) = (shell.pid("session"), User::Worker.id());
    let inside = |line: &str| {
        let user = format!("setpriv --reuid {uid} --regid {uid} --clear-groups");
        shell.start_as(User::Root, &format!("nsenter --target {holder} --mount --wd {user} {line}"))
    };
    let original = inside("sh -c 'echo private >spot/file; exec <spot/file; idle program 1; cat; ls spot'");
    let (pid, worker) = (original.pid(), shell.pid("program"));

    let agent = run_as(User::Root, &shell, "pgrep -of \" [a]gent \"");
    let tracer = shell.start_as(User::Root, &format!("pause_at paused {} '' -p {agent}", libc::SYS_ptrace));
    tracer.wait_for_output(wait_timeout(), |output| !output.is_empty()).unwrap();
    let saving = inside(&format!("homing checkpoint --stop {pid} saved"));
    while_paused(&shell, || assert_eq!(with_marker(&shell), [holder, pid, worker, saving.pid()]));
    succeeded(&saving.finish(wait_timeout()).unwrap());
    original.finish(wait_timeout()).unwrap();

    let restored = wait_until_restored(&shell, inside("homing restore --stdin saved"));
    assert_eq!(with_marker(&shell), [holder, pid, worker, restored.pid()]);
    // A second copy finds the PIDs taken, and gets a namespace with its own `/proc`.
    shell.run(&format!("kill -KILL {}", restored.pid()));
    wait_until(&lab, "the tree's end", || with_marker(&shell) == [holder]);
    take_pid(&shell, pid);
    let isolated = wait_until_restored(&shell, inside("homing restore --stdin saved"));
    assert!(isolated.stderr_so_far().contains("PID namespace of its own"));
    assert_eq!(shell.finish(isolated), "private\nfile");
    shell.finish(session);
}

pub(super) fn of_a_container() {
    let lab = cluster(1, NO_BALANCING);
    let shell = Shell::new(&lab, "container");
    let original = shell.start("idle program 1");
    let pid = shell.pid("program");
    for flags in ["--user", "--map-root-user", "--map-root-user --net"] {
        assert_fails(
            &shell,
            &format!("unshare {flags} homing checkpoint {pid} saved"),
            6,
            "a user namespace",
        );
    }
    stop(&shell, original, "saved");
    assert_fails(&shell, "unshare --map-current-user homing restore saved", 125, "a user namespace");
}

/// Returns the processes that have the mount `marker`.
fn with_marker(shell: &Shell<'_>) -> Vec<u32> {
    let tables = run_as(User::Root, shell, "grep -ls \" marker \" /proc/[0-9]*/mountinfo || true");
    let mut pids: Vec<u32> =
        tables.lines().map(|path| path.split('/').nth(2).unwrap().parse().unwrap()).collect();
    pids.sort_unstable();
    pids
}

const UNSHARE_ON_SIGUSR1: &str = r#"
#define _GNU_SOURCE
#include <sched.h>
#include <signal.h>
#include <sys/mount.h>
#include <unistd.h>
static void enter(int number) {
    if (unshare(CLONE_NEWUSER | CLONE_NEWNS) || mount("marker", "spot", "tmpfs", 0, 0)) _exit(number);
}
__attribute__((constructor)) static void install(void) { signal(SIGUSR1, enter); }
"#;
