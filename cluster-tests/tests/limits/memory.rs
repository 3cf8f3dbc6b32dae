//! Programs with unusual memory layouts or clocks.

use cluster_tests::lab::{Backend, Lab, resume, usage};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, restart_agents, try_to_migrate, wait_for};

use crate::limits::subject::{LimitsProgram, suspended_warden};

/// With an unlimited stack, the kernel maps memory far below the usual addresses. That memory must still be pre-copied
/// home while the program runs.
pub(crate) fn a_process_with_an_unlimited_stack_is_precopied_home(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_untrusted_cluster(&[("HOMING_FAIL", "home.to stop:stop 2")]).unwrap();
    let mut subject = LimitsProgram::start_after(&lab, "ulimit -s unlimited", "heap 16");
    subject.migrate_and_check(&lab, "n2");
    let resident_mib = || usage(subject.running.outer_pid()).unwrap().resident_kib >> 10;
    wait_for("the deputy to release its memory", || resident_mib() < 2);
    let move_command = lab.node(1).start_homing(&["move", &subject.pid().to_string(), "home"]).unwrap();
    let warden = suspended_warden(lab.node(1));
    assert!(resident_mib() >= 16, "only {} MiB arrived before the freeze", resident_mib());
    resume(warden);
    assert_eq!(move_command.finish(WAIT_TIMEOUT).unwrap().code, 0);
    assert_eq!(subject.send_command("check"), "ok");
}

/// A stack is sent while the program is frozen. Here that takes longer than the timeout for a silent guest, and home
/// cannot see the transfer.
pub(crate) fn a_migration_step_does_not_time_out_while_memory_is_sent(backend: Backend) {
    let lab = cluster(backend, 3);
    let mut subject = LimitsProgram::start(&lab, "stack 7");
    subject.migrate_and_check(&lab, "n2");
    let shaper = [
        "tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "4mbit", "burst", "64k", "latency",
        "50ms",
    ];
    lab.node(2).run(&shaper).unwrap();
    subject.migrate_and_check(&lab, "n3");
}

/// The program touches 400 KiB of a 200 MiB mapping for which the kernel may use huge pages.
pub(crate) fn sparse_memory_stays_sparse(backend: Backend) {
    let lab = cluster(backend, 3);
    let mut subject = LimitsProgram::start(&lab, "sparse 200");
    for to in ["n2", "n3", "home"] {
        subject.migrate_and_check(&lab, to);
        let resident_mib: u32 = subject.send_command("resident").parse().unwrap();
        // khugepaged may have collapsed a few blocks, as it would without a move.
        assert!(resident_mib < 100, "{resident_mib} MiB resident at {to}");
    }
}

pub(crate) fn the_monotonic_clock_does_not_step_back_after_home_has_slept(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_untrusted_cluster(&[("HOMING_FAIL", "clocks:ahead 3")]).unwrap();
    let mut subject = LimitsProgram::start(&lab, "clock 0");
    ["n2", "home"].into_iter().for_each(|to| subject.migrate_and_check(&lab, to));
}

/// The move fails in its last step before the commit. Home's clock is behind for longer than the lab waits for a command.
pub(crate) fn clock_and_failed_moves(backend: Backend) {
    let lab = Lab::new(backend, 3).unwrap();
    lab.start_untrusted_cluster(&[("HOMING_FAIL", "clocks:ahead 110")]).unwrap();
    restart_agents(&lab, 3..=3, &[], &[("HOMING_FAIL", "guest.accept:kill")]);
    let mut subject = LimitsProgram::start(&lab, "clock 0");
    subject.migrate_and_check(&lab, "n2");
    assert!(try_to_migrate(&lab, subject.pid(), "n3").is_err());
    assert_eq!(subject.send_command("check"), "ok");
    assert!(!lab.node(1).logs().contains("waiting for the home node's clocks"));
}
