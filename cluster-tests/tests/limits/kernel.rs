//! Debian's Linux 6.12: `/proc/PID/mem` restricted to tracers, huge pages `always`, and one `pid_max` for all namespaces.

use cluster_tests::lab::{Ground, Lab, Program, User, homing};
use cluster_tests::support::{PATIENCE, wait_for};

use crate::subject::{Subject, assert_refused};

/// One machine holds both nodes, so that its kernel is home and guest.
pub(crate) fn debian(ground: Ground) {
    let lab = Lab::new(ground, 1).unwrap();
    let node = lab.node(1);
    let shell = |script: &str| node.run(&["sh", "-c", script]).unwrap().text();
    assert!(shell("cat /proc/cmdline").contains("proc_mem.force_override=ptrace"));
    shell("echo always >/sys/kernel/mm/transparent_hugepage/enabled; echo 32768 >/proc/sys/kernel/pid_max");
    let dev = ["-c", "exec \"$0\" dev --nodes 2 --for 20m 2>&1", &homing().unwrap().display().to_string()];
    let dev = node.exec(&Program::new("sh").args(&dev).user(User::Root)).unwrap();
    dev.wait_for_output(3 * PATIENCE, |output| String::from_utf8_lossy(output).contains("ready")).unwrap();

    // The larger one is tracked while it is sent.
    for arguments in ["protected 1", "protected 5", "sparse 200"] {
        let mut subject = Subject::start(&lab, arguments);
        let pid = subject.pid().to_string();
        wait_for("a node that takes it", || {
            node.homing(&["move", "--dry-run", &pid, "n2"]).unwrap().code == 0
        });
        for to in ["n2", "home"] {
            subject.go(&lab, to);
            let resident_mib: u32 = subject.ask("resident").parse().unwrap();
            assert!(resident_mib < 100, "{arguments}: {resident_mib} MiB at {to}");
        }
    }

    shell("echo 4194304 >/proc/sys/kernel/pid_max; echo 100000 >/proc/sys/kernel/ns_last_pid");
    let mut subject = Subject::start(&lab, "heap 1");
    shell("echo 32768 >/proc/sys/kernel/pid_max");
    assert_refused(&lab, subject.pid(), "pid_max is 32768");
    shell("echo 4194304 >/proc/sys/kernel/pid_max");
    subject.go(&lab, "n2");
}
