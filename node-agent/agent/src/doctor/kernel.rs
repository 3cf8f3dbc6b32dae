//! Checks the kernel features that homing needs.

use std::path::Path;

use machine::kernel_version::parse_kernel_version;
use machine::procfs::parse_status;

use super::{Check, read_trimmed};
use crate::mover::limits::NodeLimits;

pub(super) fn checks() -> Vec<Check> {
    let status = read_trimmed("/proc/self/status");
    vec![
        check_kernel_release(&read_trimmed("/proc/sys/kernel/osrelease")),
        check_userfaultfd(&read_trimmed("/proc/sys/vm/unprivileged_userfaultfd")),
        check_seccomp(&read_trimmed("/proc/sys/kernel/seccomp/actions_avail")),
        check_own_seccomp_filter(&status),
        check_namespaces(|name| Path::new("/proc/self/ns").join(name).exists()),
        check_user_namespaces(&read_trimmed("/proc/sys/user/max_user_namespaces")),
        check_capabilities(&status),
        check_ptrace_scope(&read_trimmed("/proc/sys/kernel/yama/ptrace_scope")),
        check_pid_max(NodeLimits::local()),
    ]
}

fn check_kernel_release(release: &str) -> Check {
    let version = parse_kernel_version(release);
    if version >= KERNEL_WITH_WRITE_TRACKING {
        return Check::ok("kernel", release);
    }
    let install = |(major, minor)| format!("install Linux {major}.{minor} or newer");
    if version >= KERNEL_MIN {
        let mut detail =
            format!("{release}: during pre-copy, a program blocks on its first write to each page");
        if NodeLimits::for_kernel(release, "").has_fixed_rseq_size {
            detail += "; programs with a large rseq area (glibc 2.41 on Linux 7.0) cannot migrate here";
        }
        return Check::note("kernel", detail, install(KERNEL_WITH_WRITE_TRACKING));
    }
    let detail = format!("{release}: a signal could make a migrated program's system call execute twice");
    Check::fail("kernel", detail, install(KERNEL_MIN))
}

fn check_userfaultfd(sysctl: &str) -> Check {
    // The value does not matter for root; the file's existence shows that the kernel has the system call.
    if sysctl.is_empty() {
        return Check::fail("userfaultfd", "not in this kernel", "use a kernel with CONFIG_USERFAULTFD");
    }
    Check::ok("userfaultfd", "available")
}

fn check_seccomp(actions: &str) -> Check {
    let is_missing = |wanted: &&str| !actions.split(' ').any(|action| action == *wanted);
    let missing: Vec<&str> = REQUIRED_SECCOMP_ACTIONS.into_iter().filter(is_missing).collect();
    if missing.is_empty() {
        return Check::ok("seccomp", "seccomp user notification and tracing are available");
    }
    let fix = "use a kernel with CONFIG_SECCOMP_FILTER; run a container with seccomp=unconfined";
    Check::fail("seccomp", format!("missing seccomp actions: {}", missing.join(", ")), fix)
}

/// Checks that this process has no seccomp filter. Wardens suspend a body's filter for the calls that they inject,
/// which the kernel does not allow to a tracer that has a filter itself.
fn check_own_seccomp_filter(status: &str) -> Check {
    if parse_status(status, "Seccomp").is_none_or(|mode| mode == "0") {
        return Check::ok("own filter", "none");
    }
    let fix = "run a container with seccomp=unconfined; in a systemd unit, remove SystemCallFilter";
    let detail = "this process is under a seccomp filter, so it cannot restore guest processes";
    Check::fail("own filter", detail, fix)
}

fn check_namespaces(exists: impl Fn(&str) -> bool) -> Check {
    let missing: Vec<&str> = REQUIRED_NAMESPACES.into_iter().filter(|name| !exists(name)).collect();
    if missing.is_empty() {
        return Check::ok("namespaces", REQUIRED_NAMESPACES.join(" "));
    }
    let fix = "use a kernel with CONFIG_NAMESPACES and all namespace types";
    Check::fail("namespaces", format!("missing: {}", missing.join(", ")), fix)
}

fn check_user_namespaces(max: &str) -> Check {
    let fix = "sysctl -w user.max_user_namespaces=15000";
    match max.parse::<u64>() {
        Ok(0) => Check::fail("user namespaces", "disabled, so guest processes cannot be isolated", fix),
        Ok(max) => Check::ok("user namespaces", format!("up to {max}")),
        Err(_) => Check::fail("user namespaces", "not in this kernel", "use a kernel with CONFIG_USER_NS"),
    }
}

fn check_capabilities(status: &str) -> Check {
    let set = parse_status(status, "CapEff").and_then(|hex| u64::from_str_radix(hex, 16).ok()).unwrap_or(0);
    let missing: Vec<&str> =
        CAPABILITIES.into_iter().filter(|(bit, _)| set & (1 << bit) == 0).map(|(_, name)| name).collect();
    let fix = "run as root; run a container with --cap-add SYS_PTRACE --cap-add SYS_ADMIN --cap-add NET_ADMIN \
     --cap-add SYS_NICE";
    if !missing.is_empty() {
        return Check::fail("capabilities", format!("missing: {}", missing.join(", ")), fix);
    }
    if set & (1 << CAP_SYS_NICE) == 0 {
        let detail = "missing: CAP_SYS_NICE; on a busy node, migrations get no scheduling priority";
        return Check::note("capabilities", detail, fix);
    }
    Check::ok("capabilities", "all required capabilities are present")
}

fn check_ptrace_scope(scope: &str) -> Check {
    let fix = "set kernel.yama.ptrace_scope to 1 in /etc/sysctl.d and reboot";
    let setting = format!("kernel.yama.ptrace_scope is {scope}");
    match scope {
        "" => Check::ok("ptrace", "not restricted"),
        "3" => Check::fail("ptrace", format!("{setting}: ptrace is disabled until the next boot"), fix),
        _ => Check::ok("ptrace", format!("{setting}, which does not restrict root")),
    }
}

fn check_pid_max(limits: NodeLimits) -> Check {
    let Some(max) = limits.pid_max else { return Check::ok("pid_max", "guest processes can have any PID") };
    let detail =
        format!("{max}: a migrated process keeps its PID, so programs with a higher one cannot migrate here");
    Check::note("pid_max", detail, "sysctl -w kernel.pid_max=4194304")
}

/// The first kernel version with `PAGEMAP_SCAN` and `UFFD_FEATURE_WP_ASYNC`.
const KERNEL_WITH_WRITE_TRACKING: (u32, u32) = (6, 7);

/// The oldest supported kernel, which is the first with `/dev/userfaultfd`. `SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV`,
/// which is essential, exists since 5.19.
const KERNEL_MIN: (u32, u32) = (6, 1);

const REQUIRED_SECCOMP_ACTIONS: [&str; 5] = ["user_notif", "trace", "errno", "kill_process", "allow"];

const REQUIRED_NAMESPACES: [&str; 8] = ["pid", "time", "net", "user", "mnt", "ipc", "uts", "cgroup"];

/// Required capabilities, with their numbers from `linux/capability.h`.
const CAPABILITIES: [(u32, &str); 6] = [
    (5, "CAP_KILL"),
    (6, "CAP_SETGID"),
    (7, "CAP_SETUID"),
    (18, "CAP_SYS_CHROOT"),
    (19, "CAP_SYS_PTRACE"),
    (21, "CAP_SYS_ADMIN"),
];

/// Number of `CAP_SYS_NICE`, which lets agents and wardens raise their priority.
const CAP_SYS_NICE: u32 = 23;

#[cfg(test)]
mod tests {
    use super::super::CheckStatus;
    use super::*;

    #[test]
    fn old_kernels_are_slower_or_fail() {
        for (text, state) in [
            ("6.7.0", CheckStatus::Ok),
            ("6.18.44-fc-v669", CheckStatus::Ok),
            ("7.0.0-rc1", CheckStatus::Ok),
            ("6.1.0-18-amd64", CheckStatus::Note),
            ("5.15.0", CheckStatus::Fail),
            ("", CheckStatus::Fail),
        ] {
            assert_eq!(check_kernel_release(text).state, state, "{text}");
        }
    }

    #[test]
    fn each_missing_feature_is_named() {
        assert_eq!(
            check_seccomp("kill_process kill_thread trap errno user_notif trace log allow").state,
            CheckStatus::Ok
        );
        assert!(check_seccomp("kill_process errno trace allow").detail.contains("user_notif"));
        assert!(check_namespaces(|name| name != "time").detail.contains("time"));
        assert!(check_capabilities("CapEff:\t0000000000000000").detail.contains("CAP_SYS_PTRACE"));
        assert_eq!(check_capabilities("CapEff:\t000001ffffffffff").state, CheckStatus::Ok);
        assert_eq!(check_capabilities("CapEff:\t000001ffff7fffff").state, CheckStatus::Note);
        assert_eq!(check_own_seccomp_filter("Seccomp:\t0\nSeccomp_filters:\t0").state, CheckStatus::Ok);
        assert_eq!(check_own_seccomp_filter("Seccomp:\t2\nSeccomp_filters:\t1").state, CheckStatus::Fail);
        assert_eq!(check_ptrace_scope("3").state, CheckStatus::Fail);
        assert_eq!(check_ptrace_scope("1").state, CheckStatus::Ok);
        assert_eq!(check_user_namespaces("0").state, CheckStatus::Fail);
        assert_eq!(check_userfaultfd("").state, CheckStatus::Fail);
        assert_eq!(check_pid_max(NodeLimits::for_kernel("6.12.0", "32768")).state, CheckStatus::Note);
        assert_eq!(check_pid_max(NodeLimits::for_kernel("6.12.0", "4194304")).state, CheckStatus::Ok);
        assert!(
            check_kernel_release("6.1.0").detail.contains("rseq")
                && !check_kernel_release("6.3.0").detail.contains("rseq")
        );
    }
}
