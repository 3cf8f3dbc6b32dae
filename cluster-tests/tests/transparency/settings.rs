//! Cases that need a special node configuration.

use std::io::Write;

use cluster_tests::lab::{Lab, Program, User, homing, is_suspended, resume, suspend};
use cluster_tests::support::{
    WAIT_TIMEOUT, home_return_reasons, migrate, restart_agents, try_to_migrate, wait_for,
};

use super::cases::ExpectedOutcome;
use super::{PROGRAM, compare_with_native, lab, program, run_case, run_case_with};

pub(crate) fn a_mapped_file_that_root_cannot_read_keeps_a_program_home() {
    let lab = lab();
    let server =
        lab.node(1).exec(&Program::new(PROGRAM).args(&["serve_private_file"]).user(User::Root)).unwrap();
    server.wait_for_output(WAIT_TIMEOUT, |output| output == b"mounted\n").unwrap();
    let reason = "a mapped file that root may not read";
    compare_with_native(&lab, "private_file_mapped_at_home", ExpectedOutcome::Refused(reason));
    compare_with_native(&lab, "private_file_mapped_away", ExpectedOutcome::ComesHome(reason));
}

pub(crate) fn a_file_on_a_noexec_mount_stays_unexecutable() {
    for case in ["noexec_file_mapped_at_home", "noexec_file_mapped_away"] {
        let lab = lab();
        lab.node(1)
            .run(&["mount", "--mkdir", "-t", "tmpfs", "-o", "noexec", "tmpfs", "/tmp/noexec"])
            .unwrap();
        compare_with_native(&lab, case, ExpectedOutcome::ComesHome("mprotect of a file on a noexec mount"));
    }
}

/// The file system emulates NFS with `root_squash`.
pub(crate) fn a_mapped_file_migrates_despite_root_squash() {
    let lab = lab();
    let server = lab
        .node(1)
        .exec(&Program::new(PROGRAM).args(&["serve_with_squashed_root"]).user(User::Root))
        .unwrap();
    server.wait_for_output(WAIT_TIMEOUT, |output| output == b"mounted\n").unwrap();
    compare_with_native(&lab, "private_file_that_is_read_everywhere", ExpectedOutcome::Moves);
}

/// While the program is away, both nscd cache headers make the C library use the daemon's socket, and `mmap` fails with
/// `ENODEV`.
pub(crate) fn nscd_caches_are_not_mapped_while_away() {
    let lab = lab();
    let daemon =
        lab.node(1).exec(&Program::new(PROGRAM).args(&["serve_name_caches"]).user(User::Root)).unwrap();
    daemon.wait_for_output(WAIT_TIMEOUT, |output| output == b"serving\n").unwrap();
    let away = "station\nstatus 2, collecting 1, running 0, errno 19\n";
    let expected = format!("{away}{away}station\nstatus 1, collecting 0, running 1, errno 0");
    assert_eq!(run_case(&lab, "look_into_name_caches", |pid, to| migrate(&lab, pid, to)), (0, expected));
}

/// Lazy binding would otherwise overwrite the stack of a program that started on a CPU with fewer registers.
pub(crate) fn the_linker_save_area_fits_any_cpu_after_each_move() {
    let lab = lab();
    let expected = ["station\nfits any CPU: 1"; 3].join("\n");
    assert_eq!(run_case(&lab, "linker_save_area", |pid, to| migrate(&lab, pid, to)), (0, expected));
}

pub(crate) fn a_mapped_file_too_large_for_the_guest_brings_a_program_home() {
    let lab = lab();
    restart_agents(&lab, 2..=2, &["--guest-memory", "16M"], &[]);
    compare_with_native(&lab, "scan_of_a_large_file", ExpectedOutcome::Moves);
    let reason = "mapped files that its guest has no memory for";
    compare_with_native(&lab, "scan_of_a_large_file_with_little_room", ExpectedOutcome::ComesHome(reason));
}

pub(crate) fn large_file_with_private_pages(env: &[(&str, &str)]) {
    let lab = lab();
    restart_agents(&lab, 2..=2, &["--guest-memory", "16M"], env);
    compare_with_native(&lab, "scan_of_a_large_file_with_private_pages", ExpectedOutcome::Moves);
}

pub(crate) fn large_file_of_a_confined_program() {
    let lab = lab();
    restart_agents(&lab, 2..=2, &["--guest-memory", "16M"], &[]);
    let run = ["run", "--confine", "compute", "--", PROGRAM, "scan_of_a_large_file"];
    let mut running = lab.node(1).exec(&Program::new(homing().unwrap()).args(&run)).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"station\n").unwrap();
    migrate(&lab, running.pid(), "n2");
    writeln!(running.stdin().unwrap()).unwrap();
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!((finished.code, finished.text().as_str()), (0, "station"));
}

/// `vm.memfd_noexec` is set per PID namespace, and so per node. Kernels before 6.3 do not have it.
pub(crate) fn shared_memory_migrates_with_memfd_noexec() {
    let lab = lab();
    for node in lab.nodes() {
        node.run(&["sysctl", "--ignore", "vm.memfd_noexec=1"]).unwrap();
    }
    compare_with_native(&lab, "memory_that_nobody_has_mapped", ExpectedOutcome::Moves);
}

pub(crate) fn a_full_dev_shm_loses_no_data() {
    let lab = lab();
    lab.node(1).run(&["mount", "-t", "tmpfs", "-o", "size=4m,mode=1777", "small", "/dev/shm"]).unwrap();
    compare_with_native(&lab, "space_that_another_file_takes", ExpectedOutcome::Moves);
    compare_with_native(
        &lab,
        "too_much_memory_mapped_at_home",
        ExpectedOutcome::Refused("can be reserved in /dev/shm"),
    );
    compare_with_native(
        &lab,
        "too_much_memory_mapped_away",
        ExpectedOutcome::ComesHome("mmap of a shared writable file"),
    );
}

/// A thread that came home from inside the vDSO would read the clock data of a time namespace that it has left.
pub(crate) fn a_thread_leaves_a_long_loop_in_the_vdso() {
    let lab = lab();
    let (code, output) = run_case(&lab, "long_loop_in_the_vdso", |pid, to| migrate(&lab, pid, to));
    assert_eq!((code, output.as_str()), (0, "station\nsignals_inside = 0"));
}

/// Without `PROCMAP_QUERY` the protection is read from the text of `/proc/PID/maps`.
pub(crate) fn protected_arguments_work_on_an_old_kernel() {
    let lab = lab();
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "kernel:old")]);
    compare_with_native(&lab, "protected_arguments", ExpectedOutcome::Moves);
}

/// The child is still killed by its signal, but writes no core dump.
pub(crate) fn a_crash_terminates_the_program_even_if_it_cannot_come_home() {
    let lab = lab();
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "pages:damage 1")]);
    let (code, output) = run_case(&lab, "core_of_a_fault", |pid, to| migrate(&lab, pid, to));
    assert!(code == 0 && output.contains("status = 11\n"), "{code}: {output}");
}

/// A core dump of the deputy would have none of the program's memory, so the program must come home to dump core.
pub(crate) fn core_before_first_call() {
    let lab = lab();
    let running = lab.node(1).exec(&program("spin_with_core_files")).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| !output.is_empty()).unwrap();
    migrate(&lab, running.pid(), "n2");
    lab.node(1).run(&["kill", "-QUIT", &running.pid().to_string()]).unwrap();
    assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().code, 128 + 3);
    assert_eq!(home_return_reasons(&lab), ["a core dump after signal 3"]);
}

pub(crate) fn tracked_departure() {
    assert_timeouts_hold(&lab(), true);
}

/// The guest fails after the freeze.
pub(crate) fn failed_departure() {
    let lab = lab();
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "guest.accept:kill")]);
    assert_timeouts_hold(&lab, false);
}

/// After the return, the kernel's own timeout of a long `poll` is later than its deadline.
pub(crate) fn failed_departure_after_a_return() {
    let lab = lab();
    restart_agents(&lab, 3..=3, &[], &[("HOMING_FAIL", "guest.accept:kill")]);
    assert_on_time(run_case(&lab, "timeouts_through_a_return", |pid, usual_target| match usual_target {
        "n2" => migrate(&lab, pid, "n2"),
        "n3" => migrate(&lab, pid, "home"),
        _ => assert!(try_to_migrate(&lab, pid, "n3").is_err()),
    }));
}

pub(crate) fn moves_after_a_stop() {
    let lab = lab();
    let (code, output) = run_case_with(&lab, "timeouts_after_a_stop", |running, to| {
        // The program's parent is `nsenter`, which stops when its child has stopped, and continues it when it is resumed.
        let parent = machine::procfs::process(running.outer_pid()).unwrap().parent;
        suspend(running.outer_pid());
        wait_for("the program to stop", || is_suspended(parent));
        resume(running.outer_pid());
        resume(parent);
        wait_for("the parent to wait again", || {
            machine::procfs::state_letter(&parent.to_string()).unwrap() == 'S'
        });
        migrate(&lab, running.pid(), to);
    });
    assert!(code == 0 && output.contains("poll 0, semaphore -110, late 0"), "{code}: {output}");
}

/// Requests a migration halfway through ten kinds of waits, and asserts that their timeouts are preserved.
fn assert_timeouts_hold(lab: &Lab, departs: bool) {
    assert_on_time(run_case(lab, "timeouts_of_a_large_program", |pid, to| {
        assert_eq!(try_to_migrate(lab, pid, to).is_ok(), departs);
    }));
}

fn assert_on_time((code, output): (i32, String)) {
    assert_eq!((code, output.matches("early 0, late 0").count()), (0, 10), "{output}");
    assert!(!output.contains("result -4,"), "a call has ended with EINTR: {output}");
}

/// If each failed migration restarted the sleep, it would never finish.
pub(crate) fn a_sleep_is_not_restarted_by_failed_moves_home() {
    let lab = lab();
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "pages:damage 1")]);
    let mut running = lab.node(1).exec(&program("long_sleep")).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| !output.is_empty()).unwrap();
    migrate(&lab, running.pid(), "n2");
    let mut input = running.stdin().unwrap();
    writeln!(input).unwrap();
    let pid = running.pid();
    let move_home = || try_to_migrate(&lab, pid, "home");
    wait_for("a move home to fail", || move_home().is_err_and(|message| message.contains("corrupted")));
    drop(input);
    wait_for("the sleep to finish", || {
        drop(move_home());
        running.has_exited().unwrap()
    });
    assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().code, 0);
}

/// When the migration fails, home has already captured the handler's signal mask for the next guest.
pub(crate) fn signals_are_delivered_after_a_failed_move_between_guests() {
    run_with_failed_hop("handler_that_a_failed_move_meets");
}

/// The pre-copy of the failed migration has registered all anonymous memory with the userfaultfd.
pub(crate) fn anonymous_memory_mapped_over_a_file_stays_zero() {
    run_with_failed_hop("anonymous_memory_over_a_file");
}

/// Runs a case with two pause points, whose second migration fails after its memory was sent.
fn run_with_failed_hop(name: &str) {
    let lab = lab();
    restart_agents(&lab, 3..=3, &[], &[("HOMING_FAIL", "guest.accept:kill")]);
    let (code, output) = run_case(&lab, name, |pid, to| {
        assert_eq!(
            try_to_migrate(&lab, pid, to).is_ok(),
            to == "n2",
            "unexpected result of the move to {to}"
        );
    });
    assert_eq!((code, output.as_str()), (0, "station\nstation"));
}
