//! Checks through `/proc` that a body is isolated from its guest node.

use std::fs;
use std::path::PathBuf;

use machine::pid::LocalPid;
use machine::procfs;

/// Asserts that the process is fully sandboxed, with its own UID and only CAP_CHECKPOINT_RESTORE in its own user
/// namespace.
pub(crate) fn check(outer_pid: LocalPid, user: u32) {
    let task = outer_pid.to_string();
    let status = |key: &str| {
        let value = procfs::status_value(&task, key).unwrap_or_else(|error| panic!("{key}: {error}"));
        value.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let four_times = [user; 4].map(|id| id.to_string()).join(" ");
    for (key, expected) in [
        ("Uid", four_times.as_str()),
        ("Gid", &four_times),
        ("Groups", ""),
        ("CapInh", NO_CAPABILITIES),
        ("CapPrm", CHECKPOINT_RESTORE),
        ("CapEff", CHECKPOINT_RESTORE),
        ("CapBnd", CHECKPOINT_RESTORE),
        ("CapAmb", NO_CAPABILITIES),
        ("NoNewPrivs", "1"),
        ("Seccomp", "2"),
    ] {
        assert_eq!(status(key), expected, "{key}");
    }
    let link = |pid: &str, name: &str| {
        fs::read_link(format!("/proc/{pid}/ns/{name}")).expect("cannot read the namespace link")
    };
    for name in ["user", "pid", "net", "mnt", "ipc", "uts", "cgroup", "time"] {
        assert_ne!(link(&task, name), link("self", name), "{name}");
    }
    let names = |path: &str| {
        let entries =
            fs::read_dir(format!("/proc/{task}/{path}")).expect("cannot list the /proc directory").flatten();
        entries.map(|entry| fs::read_link(entry.path()).unwrap_or_default()).collect::<Vec<_>>()
    };
    // The only descriptors are those of the family's shared memory: one writable, one read-only.
    assert_eq!(names("fd"), ["/memfd:homing-shared (deleted)"; 2].map(PathBuf::from));
    assert_eq!(names("root").len(), 0);
    let mounts = fs::read_to_string(format!("/proc/{task}/mountinfo")).expect("cannot read mountinfo");
    assert_eq!(mounts.lines().count(), 1, "{mounts}");
    assert!(mounts.contains(" ro,nosuid,nodev,noexec"), "{mounts}");
    let limits = fs::read_to_string(format!("/proc/{task}/limits")).expect("cannot read the resource limits");
    for (name, value) in
        [("core file size", 0), ("open files", 16), ("realtime priority", 0), ("file size", 0)]
    {
        let line = limits.lines().find(|line| line.contains(name)).expect(name);
        let soft_and_hard: Vec<_> =
            line.split_whitespace().filter_map(|word| word.parse::<u64>().ok()).collect();
        assert_eq!(soft_and_hard, [value; 2], "{line}");
    }
    let oom = fs::read_to_string(format!("/proc/{task}/oom_score_adj")).expect("cannot read oom_score_adj");
    assert_eq!(oom.trim(), "500");
    let interfaces =
        fs::read_to_string(format!("/proc/{task}/net/dev")).expect("cannot read the network interfaces");
    assert_eq!(interfaces.lines().skip(2).filter(|line| !line.trim().starts_with("lo:")).count(), 0);
}

const NO_CAPABILITIES: &str = "0000000000000000";
const CHECKPOINT_RESTORE: &str = "0000010000000000";
