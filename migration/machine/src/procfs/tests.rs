use std::time::Duration;

use super::*;
use crate::accounts::user_name;

#[test]
fn a_hostile_name_does_not_shift_the_fields() {
    let stat = "7 (a) R 9 (\n) S 1 7 7 0 -1 0 1 2 3 4 50 60 0 0 20 0 3 0 12345 1000 10 0";
    let status = "Name:\tx\nUid:\t1000\t1001\t1002\t1000\nGid:\t7\t8\t7\t7\nVmSize:\t9 kB\nVmRSS:\t 12 kB\n";
    let process = parse_process(7, stat, status).unwrap();
    assert_eq!(process.comm, "a) R 9 (\n");
    assert_eq!((process.cpu_ticks, process.thread_count, process.start_ticks), (110, 3, 12345));
    assert_eq!(process.parent, 1);
    assert_eq!((process.rss_bytes, process.uids), (12 * 1024, [1000, 1001, 1002]));
    assert!(!process.belongs_to(1000) && !process.zombie && !process.has_no_memory);
    assert_eq!(process.extra_privileges(), Some("it runs with the privileges of another user"));
    assert_eq!(parse_process(7, "7 (a", status), None);
}

#[test]
fn a_process_with_a_non_utf8_name_is_read() {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join(OsStr::from_bytes(b"\xff sleeps"));
    fs::copy("/bin/sleep", &program).unwrap();
    let mut child = std::process::Command::new(&program).arg("60").spawn().unwrap();
    let mut found = process(child.id());
    // `spawn` returns once the child has its own address space, which is before its name is set.
    while found.as_ref().is_some_and(|found| !found.comm.ends_with("sleeps")) {
        std::thread::yield_now();
        found = process(child.id());
    }
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(found.unwrap().comm, "\u{fffd} sleeps");
}

#[test]
fn the_own_process_is_found_and_an_invalid_pid_is_not() {
    let own = process(std::process::id()).unwrap();
    assert!(own.rss_bytes > 0 && own.thread_count > 0 && !own.has_no_memory);
    assert!(command_line(&own).contains("machine"));
    assert!(processes().iter().any(|process| process.pid == own.pid));
    assert_eq!(network_namespace(own.pid).unwrap(), network_namespace(0).unwrap());
    assert_eq!(process(u32::MAX), None);
    let own = process(std::process::id()).unwrap();
    assert!(is_alive(own.pid, own.start_ticks));
    assert!(!is_alive(own.pid, own.start_ticks + 1) && !is_alive(u32::MAX, own.start_ticks));
    assert!(process_age(own.start_ticks).unwrap() < Duration::from_secs(3600));
    assert_eq!(process_age(u64::MAX / 20), None);
}

#[test]
fn machine_information_is_read() {
    assert!(available_memory_bytes().unwrap() > 0 && !boot_id().is_empty());
    assert_eq!(user_name(0), "root");
    assert_eq!(user_name(3_999_999_999), "3999999999");
}

#[test]
fn a_name_need_not_be_utf_8() {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    let dir = tempfile::tempdir().expect("cannot create a temporary directory");
    let program = dir.path().join(OsStr::from_bytes(b"\xff) S \xfe"));
    fs::copy("/bin/sleep", &program).expect("cannot copy the program");
    let mut child = std::process::Command::new(&program).arg("60").spawn().expect("cannot start the child");
    let pid = child.id();
    // `spawn` returns as soon as the child has its own address space, before its name is set and its file is
    // mapped.
    while maps(pid).is_ok_and(|maps| !maps.iter().any(|map| map.name.ends_with('\u{fffd}'))) {
        std::thread::yield_now();
    }
    let results =
        (command(pid), stat_field(pid, 22), state_letter(&pid.to_string()), maps(pid), maps_with_flags(pid));
    child.kill().expect("cannot kill the child");
    child.wait().expect("cannot reap the child");
    assert_eq!(results.0.expect("cannot read the command name"), "\u{fffd}) S \u{fffd}");
    assert!(results.1.expect("cannot read the start time") > 0);
    assert!(results.2.is_ok());
    assert!(
        results
            .3
            .expect("cannot read the mappings")
            .iter()
            .any(|map| map.name.ends_with("/\u{fffd}) S \u{fffd}"))
    );
    assert!(!results.4.expect("cannot read the VmFlags").is_empty());
}

#[test]
fn this_process_reads_itself() {
    let pid = std::process::id();
    assert!(maps(pid).expect("cannot read /proc/self/maps").iter().any(|map| map.name == "[stack]"));
    assert!(
        maps_with_flags(pid)
            .expect("cannot read /proc/self/smaps")
            .iter()
            .any(|(_, flags)| flags.contains(&"gd".to_owned()))
    );
    assert!(threads(pid).expect("cannot list this process's threads").contains(&pid));
    assert!(stat_field(pid, 22).expect("cannot read this process's start time") > 0);
}

#[test]
fn files_around_the_size_of_the_first_read_are_read_completely() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for length in [0, FIRST_READ_BYTES, FIRST_READ_BYTES + 1, 5 * FIRST_READ_BYTES] {
        fs::write(file.path(), vec![7; length]).unwrap();
        assert_eq!(read_bytes(file.path()).unwrap(), vec![7; length]);
    }
}
