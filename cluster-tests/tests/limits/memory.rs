//! Programs with unusual memory layouts or clocks.

use cluster_tests::lab::{Ground, Lab, resume, usage};
use cluster_tests::support::{PATIENCE, cluster, restart, try_to_migrate, wait_for};

use crate::subject::{Subject, suspended_warden};

/// With an unlimited stack, the kernel maps memory far below the usual addresses. That memory must still be pre-copied
/// home while the program runs.
pub(crate) fn unlimited_stack(ground: Ground) {
    let lab = Lab::new(ground, 2).unwrap();
    lab.start_distrustful(&[("HOMING_FAIL", "home.to stop:stop 2")]).unwrap();
    let mut subject = Subject::start_after(&lab, "ulimit -s unlimited", "heap 16");
    subject.go(&lab, "n2");
    let resident_mib = || usage(subject.running.outer_pid()).unwrap().resident_kib >> 10;
    wait_for("the deputy to release its memory", || resident_mib() < 2);
    let order = lab.node(1).start_homing(&["move", &subject.pid().to_string(), "home"]).unwrap();
    let warden = suspended_warden(lab.node(1));
    assert!(resident_mib() >= 16, "only {} MiB arrived before the freeze", resident_mib());
    resume(warden);
    assert_eq!(order.finish(PATIENCE).unwrap().code, 0);
    assert_eq!(subject.ask("check"), "ok");
}

/// A stack is sent while the program is frozen. Here that takes longer than the timeout for a silent guest, and home
/// cannot see the transfer.
pub(crate) fn slow_network(ground: Ground) {
    let lab = cluster(ground, 3);
    let mut subject = Subject::start(&lab, "stack 7");
    subject.go(&lab, "n2");
    let shaper = [
        "tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "4mbit", "burst", "64k", "latency",
        "50ms",
    ];
    lab.node(2).run(&shaper).unwrap();
    subject.go(&lab, "n3");
}

/// The program touches 400 KiB of a 200 MiB mapping for which the kernel may use huge pages.
pub(crate) fn sparse(ground: Ground) {
    let lab = cluster(ground, 3);
    let mut subject = Subject::start(&lab, "sparse 200");
    for to in ["n2", "n3", "home"] {
        subject.go(&lab, to);
        let resident_mib: u32 = subject.ask("resident").parse().unwrap();
        // khugepaged may have collapsed a few blocks, as it would without a move.
        assert!(resident_mib < 100, "{resident_mib} MiB resident at {to}");
    }
}

pub(crate) fn clock(ground: Ground) {
    let lab = Lab::new(ground, 2).unwrap();
    lab.start_distrustful(&[("HOMING_FAIL", "clocks:ahead 3")]).unwrap();
    let mut subject = Subject::start(&lab, "clock 0");
    ["n2", "home"].into_iter().for_each(|to| subject.go(&lab, to));
}

/// The move fails in its last step before the commit. Home's clock is behind for longer than the lab waits for a command.
pub(crate) fn clock_and_failed_moves(ground: Ground) {
    let lab = Lab::new(ground, 3).unwrap();
    lab.start_distrustful(&[("HOMING_FAIL", "clocks:ahead 110")]).unwrap();
    restart(&lab, 3..=3, &[], &[("HOMING_FAIL", "guest.accept:kill")]);
    let mut subject = Subject::start(&lab, "clock 0");
    subject.go(&lab, "n2");
    assert!(try_to_migrate(&lab, subject.pid(), "n3").is_err());
    assert_eq!(subject.ask("check"), "ok");
    assert!(!lab.node(1).logs().contains("waiting for home's clocks"));
}
