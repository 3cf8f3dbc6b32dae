use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use super::*;

#[test]
fn oom_kills_are_parsed_for_cgroup_v1_and_v2() {
    assert_eq!(parse_oom_kills("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"), Some(3));
    assert_eq!(parse_oom_kills("low 0\nhigh 0\nmax 12\noom 1\noom_kill 1\noom_group_kill 0\n"), Some(1));
    assert_eq!(parse_oom_kills(""), None);
}

#[test]
fn cpu_shares_match_the_kernel_nice_weights() {
    // The kernel's `sched_prio_to_weight` has 1024, 820, 335, 110 and 15.
    assert_eq!([0, 1, 5, 10, 19].map(cpu_shares), [1024, 819, 336, 110, 15]);
}

#[test]
fn the_memory_left_is_the_limit_less_the_usage() {
    let group = tempfile::tempdir().unwrap();
    fs::write(group.path().join("memory.current"), "300\n").unwrap();
    for (limit, left) in [("max\n", None), ("1000\n", Some(700)), ("200\n", Some(0))] {
        fs::write(group.path().join("memory.max"), limit).unwrap();
        assert_eq!(memory_left_in(group.path()), left, "{limit}");
    }
}

/// A thread of this process plays the role of a family's first process.
#[test]
#[ignore = "needs root and the memory controller"]
fn a_family_over_its_memory_limit_is_killed_and_counted() {
    let node = NodeId([std::process::id().to_le_bytes()[0]; 32]);
    let groups = FamilyCgroups::for_family(node, MEMORY_BYTES, 19);
    let dirs: Vec<PathBuf> =
        groups.hierarchies.iter().map(|hierarchy| hierarchy.parent.join(&groups.name)).collect();
    let cgroup_exit = groups.enter();
    assert!(dirs.iter().all(|dir| dir.exists()), "{dirs:?}");
    let weights = [("cpu.shares", "15\n"), ("cpu.weight.nice", "19\n")];
    let has = |(file, expected): (&str, &str)| {
        dirs.iter().any(|dir| fs::read_to_string(dir.join(file)).is_ok_and(|text| text == expected))
    };
    assert!(weights.into_iter().any(has), "{dirs:?}");
    for (throttled, expected) in [(true, ["5000 100000\n", "5000\n"]), (false, ["max 100000\n", "-1\n"])] {
        let body = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
        throttle_cpu([body].into_iter(), throttled).unwrap();
        assert!(["cpu.max", "cpu.cfs_quota_us"].into_iter().zip(expected).any(has), "{dirs:?}");
    }
    assert_eq!(groups.oom_kills(), 0);
    let status =
        Command::new("dd").args(["if=/dev/zero", "of=/dev/null", "bs=1G", "count=1"]).status().unwrap();
    assert_eq!(status.signal(), Some(9), "{status}");
    assert_eq!(groups.oom_kills(), 1);
    remove_stale_cgroups();
    assert!(dirs.iter().all(|dir| dir.exists()), "a cgroup that still contains a process was removed");
    cgroup_exit.leave();
    assert!(dirs.iter().all(|dir| !dir.exists()), "{dirs:?}");
}

const MEMORY_BYTES: u64 = 256 << 20;
