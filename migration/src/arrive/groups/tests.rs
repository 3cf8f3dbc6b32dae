use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use super::*;

#[test]
fn kills_are_counted_as_either_version_tells_them() {
    assert_eq!(count("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"), Some(3));
    assert_eq!(count("low 0\nhigh 0\nmax 12\noom 1\noom_kill 1\noom_group_kill 0\n"), Some(1));
    assert_eq!(count(""), None);
}

#[test]
fn a_group_weighs_as_much_as_a_process_as_nice_as_it() {
    // The kernel's `sched_prio_to_weight` has 1024, 820, 335, 110 and 15.
    assert_eq!([0, 1, 5, 10, 19].map(shares), [1024, 819, 336, 110, 15]);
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
fn a_family_that_takes_too_much_is_killed_and_counted() {
    if !controllers().contains(&"memory") {
        return eprintln!("skipped: cannot create a memory cgroup on this machine");
    }
    let node = NodeId([std::process::id().to_le_bytes()[0]; 32]);
    let groups = Groups::of_family(node, MEMORY_BYTES, 19);
    let dirs: Vec<PathBuf> =
        groups.hierarchies.iter().map(|hierarchy| hierarchy.roof.join(&groups.name)).collect();
    let way_out = groups.enter();
    assert!(dirs.iter().all(|dir| dir.exists()), "{dirs:?}");
    let weights = [("cpu.shares", "15\n"), ("cpu.weight.nice", "19\n")];
    let has = |(file, told): (&str, &str)| {
        dirs.iter().any(|dir| fs::read_to_string(dir.join(file)).is_ok_and(|text| text == told))
    };
    assert!(weights.into_iter().any(has), "{dirs:?}");
    for (yields, told) in [(true, ["5000 100000\n", "5000\n"]), (false, ["max 100000\n", "-1\n"])] {
        let body = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
        yield_processors([body].into_iter(), yields).unwrap();
        assert!(["cpu.max", "cpu.cfs_quota_us"].into_iter().zip(told).any(has), "{dirs:?}");
    }
    assert_eq!(groups.memory_kills(), 0);
    let ended =
        Command::new("dd").args(["if=/dev/zero", "of=/dev/null", "bs=1G", "count=1"]).status().unwrap();
    assert_eq!(ended.signal(), Some(9), "{ended}");
    assert_eq!(groups.memory_kills(), 1);
    sweep();
    assert!(dirs.iter().all(|dir| dir.exists()), "a cgroup that still contains a process was removed");
    way_out.leave();
    assert!(dirs.iter().all(|dir| !dir.exists()), "{dirs:?}");
}

const MEMORY_BYTES: u64 = 256 << 20;
