//! Debian's Linux 6.12: `/proc/PID/mem` restricted to tracers, huge pages `always`, and one `pid_max` for all namespaces.

use cluster_tests::lab::{Backend, Lab, LabNode};

use crate::limits::subject::{LimitsProgram, assert_refused};

/// Boots two machines with Debian's kernel, to test it as both home and guest.
pub(crate) fn debians_kernel_works_as_home_and_guest(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    let shell = |node: &LabNode, script: &str| node.run(&["sh", "-c", script]).unwrap().text();
    let (home, guest) = (lab.node(1), lab.node(2));
    for node in [home, guest] {
        let line =
            shell(node, "echo always >/sys/kernel/mm/transparent_hugepage/enabled && cat /proc/cmdline");
        assert!(line.contains("proc_mem.force_override=ptrace"), "{line}");
    }
    shell(guest, "echo 32768 >/proc/sys/kernel/pid_max");
    lab.start_cluster().unwrap();

    // The larger process has its dirty pages tracked while it is sent.
    for arguments in ["protected 1", "protected 5", "sparse 200"] {
        let mut subject = LimitsProgram::start(&lab, arguments);
        for to in ["n2", "home"] {
            subject.migrate_and_check(&lab, to);
            let resident_mib: u32 = subject.send_command("resident").parse().unwrap();
            assert!(resident_mib < 100, "{arguments}: {resident_mib} MiB at {to}");
        }
    }

    shell(home, "echo 4194304 >/proc/sys/kernel/pid_max; echo 100000 >/proc/sys/kernel/ns_last_pid");
    let mut subject = LimitsProgram::start(&lab, "heap 1");
    assert_refused(&lab, subject.pid(), "pid_max is 32768");
    shell(guest, "echo 4194304 >/proc/sys/kernel/pid_max");
    subject.migrate_and_check(&lab, "n2");
}
