//! State that a restore could not give a program again, and that its own `/proc` files do not show.

use cluster_tests::lab::{Lab, RunningProgram, User};

use super::commands::{restore, stop, take_pid, wait_until_restored};
use super::{assert_fails, assert_fails_as, assert_unsaved_and_resume, run_as, suspend_and_kill};
use crate::workers::observe::wait_timeout;
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn landlock() {
    let lab = cluster(1, NO_BALANCING);
    let shell = with_script(&lab, "landlock");
    let id = shell.submit("-- python3 hidden_state.py job landlock");
    shell.pid("job");
    assert_unsaved_and_resume(&shell, &id, "Landlock");
    let restricted =
        [(User::Worker, "landlock-in-thread"), (User::Root, "landlock")].map(|(user, action)| {
            let running = start(&shell, user, action, action);
            assert_fails_as(
                user,
                &shell,
                &format!("homing checkpoint --stop {} saved", running.pid()),
                6,
                "Landlock",
            );
            running
        });
    stop(&shell, start(&shell, User::Worker, "plain", "no-new-privs"), "saved");
    shell.finish(restore(&shell, "saved"));
    for running in restricted {
        shell.finish(running);
    }
    assert_eq!(shell.wait(&id), 0);
    roots_landlock_in_a_pid_namespace(&with_script(&lab, "namespace"));
}

/// Root needs no `no_new_privs` to restrict itself.
fn roots_landlock_in_a_pid_namespace(shell: &Shell<'_>) {
    let original = start(shell, User::Root, "free", "landlock-later");
    let pid = original.pid();
    run_as(User::Root, shell, &format!("homing checkpoint --stop {pid} saved"));
    original.finish(wait_timeout()).unwrap();
    take_pid(shell, pid);
    let restored = wait_until_restored(shell, shell.start_as(User::Root, "homing restore --stdin saved"));
    assert!(restored.stderr_so_far().contains("PID namespace of its own"));
    let line = format!("homing checkpoint {} again", restored.pid());
    run_as(User::Root, shell, &line);
    shell.write("restrict", "");
    shell.pid("restricted");
    assert_fails_as(User::Root, shell, &line, 6, "Landlock");
    shell.finish(restored);
}

pub(super) fn shared() {
    let lab = cluster(1, NO_BALANCING);
    named_memory(&with_script(&lab, "memory"));
    read_only_semaphore(&with_script(&lab, "sealed"));
    semaphores(&with_script(&lab, "semaphores"));
    a_removed_object_needs_consent(&Shell::new(&lab, "removed"));
    semaphores_of_another_user(&with_script(&lab, "foreign"));
}

fn a_removed_object_needs_consent(shell: &Shell<'_>) {
    let kinds = [
        ("sem", "-s", "semop $id = semget(0, 1, 0600), pack q(s3), 0, 1, 0"),
        ("msg", "-q", "msgsnd $id = msgget(0, 0600), pack(q(l! a), 1, 1), 0"),
    ];
    for (name, flag, create) in kinds {
        let script = format!("{create} or die; system qq(echo $id >id); exec qw(idle {name} 1)");
        shell.write("script", &script);
        let running = shell.start("perl script </dev/null");
        shell.pid(name);
        stop(shell, running, name);
        shell.run(&format!("ipcrm {flag} {}", shell.read("id").trim()));
        assert_fails(
            shell,
            &format!("homing restore {name}"),
            125,
            &format!("sysvipc/{name} (it lacks a System V"),
        );
    }
    shell.stop();
    shell.run("homing restore --ignore-missing msg");
}

fn named_memory(shell: &Shell<'_>) {
    shell.run("sh -ec 'umask 022; truncate -s 4096 /dev/shm/shared'");
    let id = shell.submit("-- python3 hidden_state.py job write");
    shell.pid("job");
    let partner = start(shell, User::Worker, "partner", "write");
    assert_unsaved_and_resume(shell, &id, "shares /dev/shm/shared with process");
    shell.run(&format!("kill {}", partner.pid()));

    // Another user cannot prevent a suspension by reading, but cannot be saved while the job writes.
    let reader = start(shell, User::Colleague, "reader", "read");
    let line = format!("homing checkpoint --stop {} saved", reader.pid());
    assert_fails_as(User::Colleague, shell, &line, 6, "shares /dev/shm/shared with process");
    suspend_and_kill(User::Worker, shell, &id);
    shell.finish(reader);
    shell.run(&format!("homing resume {id}"));
    assert_eq!(shell.wait(&id), 0);
}

fn read_only_semaphore(shell: &Shell<'_>) {
    let holder = start(shell, User::Worker, "holder", "seal");
    assert_fails(shell, &format!("homing checkpoint --stop {} saved", holder.pid()), 6, "the read-only set");
    shell.finish(holder);
}

fn semaphores(shell: &Shell<'_>) {
    let held = [("taken", "1 -1", "0"), ("given", "1 1", "2"), ("high", "32767 -1", "32766")].map(
        |(name, numbers, value)| (start(shell, User::Worker, name, &format!("semaphore {numbers}")), value),
    );
    let refusals = held
        .each_ref()
        .map(|(running, _)| shell.start(&format!("homing checkpoint --stop {} saved", running.pid())));
    for refusal in refusals {
        let refused = refusal.finish(wait_timeout()).unwrap();
        assert!(
            refused.code == 6 && String::from_utf8_lossy(&refused.stderr).contains("SEM_UNDO"),
            "{refused:?}"
        );
    }
    // Another user's sets are no obstacle in themselves.
    create_sets(shell, 3, 32000);
    // The semaphores of others do not count, nor does one that has been released.
    stop(shell, start(shell, User::Worker, "released", "semaphore 32767 -1 1"), "saved");
    assert_eq!(shell.finish(restore(shell, "saved")), "32767");
    for (running, value) in held {
        assert_eq!(shell.finish(running), value);
    }
}

fn semaphores_of_another_user(shell: &Shell<'_>) {
    let last = create_sets(shell, 200, 200);
    let holders =
        ["hold", "hold-in-thread"].map(|name| start(shell, User::Worker, name, &format!("{name} {last}")));
    // These are examined before the one that is held.
    create_sets(shell, 600, 1);
    // A third user's sets take nothing from the colleague's share.
    let create = "semop semget(0, 1, 0666), pack q(s3), 0, 1, 0 or die for 1 .. 4700";
    shell.lab.node(1).run(&["setpriv", "--reuid=1002", "perl", "-e", create]).unwrap();
    let save = |holder: &RunningProgram| format!("homing checkpoint --stop {} saved", holder.pid());
    std::thread::scope(|scope| {
        for line in holders.each_ref().map(save) {
            let reason = format!("semaphore of set {last} with SEM_UNDO");
            scope.spawn(move || assert_fails(shell, &line, 6, &reason));
        }
    });
    // Neither too many sets nor a high value that cannot be read is an obstacle for a process that has an undo list.
    create_sets(shell, 6, 32000);
    run_as(User::Colleague, shell, "perl -e \"semop semget(0, 1, 0622), pack q(s3), 0, 20000, 0 or die\"");
    stop(shell, start(shell, User::Worker, "released", "semaphore 1 -1 1"), "saved");
    for holder in holders {
        shell.finish(holder);
    }
}

/// Lets the colleague create and use semaphore sets that all users may change. Returns the ID of the last.
fn create_sets(shell: &Shell<'_>, count: u32, size: u32) -> String {
    let create = format!("semop \\$id = semget(0, {size}, 0666), pack q(s3), 0, 1, 0 or die");
    run_as(User::Colleague, shell, &format!("perl -e \"{create} for 1 .. {count}; print \\$id\""))
}

fn with_script<'a>(lab: &'a Lab, name: &str) -> Shell<'a> {
    let shell = Shell::new(lab, name);
    shell.write("hidden_state.py", include_str!("../../programs/checkpoints/hidden_state.py"));
    shell
}

fn start(shell: &Shell<'_>, user: User, name: &str, action: &str) -> RunningProgram {
    let running = shell.start_as(user, &format!("python3 hidden_state.py {name} {action}"));
    shell.pid(name);
    running
}
