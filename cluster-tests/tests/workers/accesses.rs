//! Tests of a process that touches its shared memory after it has migrated alone. `programs/accesses.c` has the cases.

use cluster_tests::lab::Lab;
use cluster_tests::programs::WorkerProgram;
use cluster_tests::support::{
    WAIT_TIMEOUT, home_return_reasons, migrate_alone, repetitions, restart_agents, try_to_migrate_alone,
};

use crate::workers::observe::{guest_of, report, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};
use crate::workers::{Test, programs};

pub(crate) const TESTS: [Test; 5] = [
    ("a_failed_migration_aborts_a_restartable_sequence", a_failed_migration_aborts_a_restartable_sequence),
    ("a_stream_of_accesses_holds_up_no_migration", a_stream_of_accesses_holds_up_no_migration),
    ("accesses_to_shared_memory_are_executed_at_home", accesses_are_executed_at_home),
    ("other_uses_of_shared_memory_bring_the_process_home", other_uses_bring_the_process_home),
    ("a_use_of_shared_memory_that_cannot_come_home_raises_sigbus", a_use_that_cannot_come_home_raises_sigbus),
];

fn accesses_are_executed_at_home() {
    let lab = start_cluster();
    for case in ["instructions", "threads_and_signals", "mappings"] {
        let shell = Shell::new(&lab, case);
        assert_eq!(run_away(&shell, case, Some("n2")), shell.run(&format!("accesses {case}")));
    }
    assert_eq!(home_return_reasons(&lab), [""; 0]);
}

/// The guest behaves like Linux 6.1, where another thread of the warden reads the page faults.
fn a_stream_of_accesses_holds_up_no_migration() {
    let lab = start_cluster();
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "kernel:old")]);
    run_away(&Shell::new(&lab, "signals"), "threads_and_signals", Some("n2"));

    let shell = Shell::new(&lab, "stream");
    let run = shell.start("accesses stream");
    let child = shell.pid("child");
    shell.write("go", "");
    let migrate = |to| try_to_migrate_alone(&lab, child, to);
    let rounds = (0..repetitions(4, 100)).try_for_each(|round| {
        migrate("n2")?;
        if round % 2 == 1 {
            shell.run(&format!("sh -c 'kill -STOP {child}'"));
        }
        migrate("home")?;
        shell.run(&format!("sh -c 'kill -CONT {child}'"));
        Ok::<(), String>(())
    });
    if let Err(error) = rounds {
        // If the child has died, its parent prints the status.
        shell.stop();
        let ended = run.finish(WAIT_TIMEOUT).map(|ended| (ended.text(), String::from_utf8(ended.stderr)));
        panic!("{error}\nthe program: {ended:?}\n{}", report(&lab));
    }
    shell.finish(run);
    shell.wait_for_empty_guests();
}

fn a_failed_migration_aborts_a_restartable_sequence() {
    let lab = start_cluster();
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "guest.accept:kill")]);
    let shell = Shell::new(&lab, "sequences");
    let run = shell.start("accesses sequences");
    let child = shell.pid("child");
    shell.write("go", "");
    for _ in 0..3 {
        assert!(try_to_migrate_alone(&lab, child, "n2").is_err());
    }
    assert!(shell.finish(run).starts_with("status 0,"));
}

fn other_uses_bring_the_process_home() {
    let lab = start_cluster();
    for (index, (case, reason)) in REASONS.into_iter().enumerate() {
        let shell = Shell::new(&lab, case);
        assert_eq!(run_away(&shell, case, None), shell.run(&format!("accesses {case}")));
        wait_until(&lab, "the reason for the return", || home_return_reasons(&lab).len() > index);
        let reasons = home_return_reasons(&lab);
        assert!(reasons.len() == index + 1 && reasons[index].contains(reason), "{reasons:?}");
    }
}

fn a_use_that_cannot_come_home_raises_sigbus() {
    let lab = start_cluster();
    for (case, first_line) in [("vfork", "135 4"), ("signal_frame", "135")] {
        // The agent may remove the log of a warden that has exited.
        let count = || lab.node(2).logs().matches("ending a process with SIGBUS").count();
        lab.node(2).run(&["sh", "-c", "rm -f /run/homing/wardens/guest-*.log"]).unwrap();
        let output = run_away_and(&Shell::new(&lab, case), case, Some("n2"), || assert_eq!(count(), 1));
        assert_eq!(output.lines().next(), Some(first_line));
    }
}

fn start_cluster() -> Lab {
    let lab = cluster(2, NO_BALANCING);
    programs::install_compiled(lab.node(1), WorkerProgram::Accesses);
    lab
}

/// Starts a case at `n2`, checks that it ends at `guest` or else at home, and returns its output.
fn run_away(shell: &Shell<'_>, case: &str, guest: Option<&str>) -> String {
    run_away_and(shell, case, guest, || ())
}

fn run_away_and(shell: &Shell<'_>, case: &str, guest: Option<&str>, before_exit: impl FnOnce()) -> String {
    let (lab, mut run) = (shell.lab, shell.start(&format!("accesses {case}")));
    let child = shell.pid("child");
    migrate_alone(lab, child, "n2");
    shell.write("go", "");
    wait_until(lab, "the case to end", || !shell.read("done.pid").is_empty() || run.has_exited().unwrap());
    assert!(!run.has_exited().unwrap(), "{}\n{}", run.stderr_so_far(), report(lab));
    wait_until(lab, "the process to be listed at its node", || guest_of(lab, child).as_deref() == guest);
    before_exit();
    let output = shell.finish(run);
    shell.wait_for_empty_guests();
    output
}

/// The cases that come home, each with a part of its reason. The C library chooses the instructions of `memcpy`.
const REASONS: [(&str, &str); 9] = [
    ("rep_movsb", "`rep movsb` on shared memory"),
    ("memcpy", "shared memory"),
    ("read", "read on shared memory"),
    ("large_write", "write on shared memory"),
    ("execve", "execve on shared memory"),
    ("mremap", "mremap on shared memory"),
    ("process_vm", "process_vm_writev"),
    ("alignment_check", "alignment checks"),
    ("rseq", "in a restartable sequence"),
];
