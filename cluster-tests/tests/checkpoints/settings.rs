//! A restored program has its input, its settings and its interrupted calls as in a native run, or is not restored.

use std::io::Write;

use cluster_tests::lab::{RunningProgram, User};
use cluster_tests::support::is_selected;

use super::commands::{stop, take_pid, wait_until_restored};
use super::{assert_fails, attempt, run_as, suspend_and_kill};
use crate::workers::observe::{note, proc_file, wait_timeout, wait_until};
use crate::workers::shell::{ONE_CORE, Shell, cluster, succeeded};

pub(super) fn are_kept() {
    let lab = cluster(2, ONE_CORE);
    let cases = [
        ("worker", (|shell| tuning_is_kept(shell, User::Worker)) as fn(&Shell<'_>)),
        ("root", |shell| tuning_is_kept(shell, User::Root)),
        ("privileges", a_restore_grants_no_group_or_priority),
        ("input", a_pipe_from_outside_needs_its_rest),
        ("write", a_signal_ends_a_partial_write),
        ("warning", an_event_has_the_warning_of_a_restore),
        ("listing", a_listing_continues_in_a_recreated_directory),
        ("wide", a_wide_job_that_cannot_migrate_continues),
    ];
    for (name, check) in cases.into_iter().filter(|(name, _)| is_selected(name)) {
        check(&Shell::new(&lab, name));
    }
}

fn tuning_is_kept(shell: &Shell<'_>, user: User) {
    shell.write("settings.py", include_str!("../../programs/checkpoints/settings.py"));
    let native = run_as(user, shell, ": >stop; python3 settings.py; rm stop settings.pid");
    let original = shell.start_as(user, "python3 settings.py </dev/null");
    run_as(user, shell, &format!("homing checkpoint --stop {} saved", shell.pid("settings")));
    original.finish(wait_timeout()).unwrap();
    shell.stop();
    assert_eq!(run_as(user, shell, "homing restore saved 2>&1"), native);
}

fn a_restore_grants_no_group_or_priority(shell: &Shell<'_>) {
    let start = |groups: &str, line: &str| -> RunningProgram {
        shell.start_as(User::Root, &format!("setpriv --reuid {} {groups} {line}", User::Worker.id()))
    };
    let groups = "--regid 7 --groups 8";
    let original = start(groups, "sh -c 'idle program 1; id -G; ionice' </dev/null");
    shell.pid("program");
    run_as(
        User::Root,
        shell,
        &format!("ionice -c 1 -p {0}; homing checkpoint --stop {0} saved", original.pid()),
    );
    original.finish(wait_timeout()).unwrap();
    shell.stop();
    let restore_with = |groups: &str, flags: &str| {
        let finished =
            start(groups, &format!("homing restore {flags} saved")).finish(wait_timeout()).unwrap();
        (finished.code, finished.text(), String::from_utf8_lossy(&finished.stderr).into_owned())
    };
    for (other, reason) in [
        ("--regid 8 --groups 7", "the primary group 7"),
        ("--regid 7 --clear-groups", "supplementary group 8"),
    ] {
        let (code, _, errors) = restore_with(other, "");
        assert!(code == 125 && errors.contains(reason), "{code}: {errors}");
    }
    for (groups, flags, expected) in
        [(groups, "", "7 8\n"), ("--regid 9 --clear-groups", "--ignore-groups", "9\n")]
    {
        let (code, output, errors) = restore_with(groups, flags);
        assert!(
            code == 0 && output.starts_with(expected) && !output.contains("realtime"),
            "{output}{errors}"
        );
        assert!(errors.contains("I/O priority"), "{errors}");
    }
}

fn a_pipe_from_outside_needs_its_rest(shell: &Shell<'_>) {
    // The shell reads no byte beyond its line.
    shell.write("sum", "read a; idle waiting 1; while read b; do a=$((a + b)); done; echo $a");
    let pipeline = shell.start("sh -c 'seq 30000 | sh -c \"echo \\$\\$ >sum.pid; . ./sum\"'");
    shell.pid("waiting");
    let saved = attempt(shell, &format!("homing checkpoint {} saved", shell.pid("sum")));
    assert!(
        saved.code == 0 && String::from_utf8_lossy(&saved.stderr).contains("restore --stdin"),
        "{saved:?}"
    );
    assert!(shell.run("homing checkpoint --show saved").contains("needs --stdin"));
    let native = shell.finish(pipeline);
    assert_fails(shell, "homing restore saved", 125, "add --stdin");
    assert_fails(shell, "homing restore saved", 125, "unread bytes at the checkpoint");
    assert_eq!(shell.run("sh -c 'seq 2 30000 | homing restore --stdin saved'"), native);

    shell.run("rm stop waiting.pid");
    let mut original = shell.start("sh sum");
    original.stdin().unwrap().write_all(b"1\n2\n").unwrap();
    shell.pid("waiting");
    stop(shell, original, "whole");
    shell.stop();
    assert_fails(shell, "homing restore --stdin whole", 0, "--stdin is ignored");
}

fn an_event_has_the_warning_of_a_restore(shell: &Shell<'_>) {
    let id = shell.submit("--cpus 0 -- idle job 1");
    let pid = shell.pid("job");
    suspend_and_kill(User::Worker, shell, &id);
    take_pid(shell, pid);
    shell.run(&format!("homing resume {id}"));
    wait_until(shell.lab, "the event", || shell.run("homing events").contains("but it has a PID namespace"));
    shell.stop();
    assert_eq!(shell.wait(&id), 0);
}

fn a_signal_ends_a_partial_write(shell: &Shell<'_>) {
    let script = "import os, signal\nsignal.signal(signal.SIGUSR1, lambda *_: None)\n\
        signal.siginterrupt(signal.SIGUSR1, False)\nprint(os.getpid(), file=open('writer.pid', 'w'))\n\
        print(os.write(os.pipe()[1], bytes(1 << 22)))";
    shell.write("writer.py", script);
    let wait_until_blocked = || {
        let pid = shell.pid("writer");
        wait_until(shell.lab, "the write", || {
            ["pipe_write", "poll"].iter().any(|place| proc_file(shell.lab, pid, "wchan").contains(place))
        });
        pid
    };
    let interrupt = |running: RunningProgram| {
        shell.run(&format!("kill -USR1 {}", wait_until_blocked()));
        succeeded(&running.finish(wait_timeout()).unwrap())
    };
    let native = interrupt(shell.start("python3 writer.py"));
    shell.run("rm writer.pid");
    let original = shell.start("python3 writer.py </dev/null");
    wait_until_blocked();
    stop(shell, original, "saved");
    assert_eq!(interrupt(wait_until_restored(shell, shell.start("homing restore saved"))), native);

    // A guest ends the call of a process with threads too.
    let thread = "import threading\nthreading.Thread(target=threading.Event().wait, daemon=True).start()";
    shell.write("writer.py", &format!("{thread}\n{script}"));
    shell.run("rm writer.pid");
    let away = shell.start("homing run -- python3 writer.py");
    let pid = wait_until_blocked();
    shell.migrate(pid, "n2");
    shell.run(&format!("kill -USR1 {pid}"));
    assert_eq!(succeeded(&away.finish(wait_timeout()).unwrap()), native);
}

fn a_listing_continues_in_a_recreated_directory(shell: &Shell<'_>) {
    shell.run("sh -ec 'mkdir /tmp/listed; cd /tmp/listed; seq 3000 | xargs touch'");
    let script = "opendir D, '/tmp/listed'; @names = map scalar readdir(D), 1..1500; system 'idle lister 1'; \
        print join ' ', sort @names, readdir D";
    shell.write("lister", script);
    let native = shell.finish(shell.start("perl lister"));
    shell.run("rm stop lister.pid");
    let original = shell.start("perl lister </dev/null");
    shell.pid("lister");
    stop(shell, original, "saved");
    shell.run("rm -r /tmp/listed");
    shell.stop();
    let restored = attempt(shell, "homing restore saved");
    let errors = String::from_utf8_lossy(&restored.stderr);
    let is_refused = restored.code == 125 && errors.contains("/tmp/listed");
    assert!(is_refused || restored.code == 0 && restored.text() == native, "{}: {errors}", restored.code);
}

/// Each task needs the cores of both nodes.
fn a_wide_job_that_cannot_migrate_continues(shell: &Shell<'_>) {
    let id = shell.submit("--cpus 2 --array 1-2 -- sh -c 'exec mapped $HOMING_TASK'");
    wait_until(shell.lab, "the note that it cannot migrate", || {
        note(shell.lab, &id).contains("cannot leave")
    });
    shell.run(&format!("homing suspend {id}"));
    shell.stop();
    shell.run(&format!("homing resume {id}"));
    assert_eq!(shell.wait(&id), 0);
}
