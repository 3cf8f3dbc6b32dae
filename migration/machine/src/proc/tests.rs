use super::*;

#[test]
fn a_hostile_name_does_not_shift_the_fields() {
    let stat = "7 (a) R 9 (\n) S 1 7 7 0 -1 0 1 2 3 4 50 60 0 0 20 0 3 0 12345 1000 10 0";
    let status = "Name:\tx\nUid:\t1000\t1001\t1002\t1000\nGid:\t7\t8\t7\t7\nVmSize:\t9 kB\nVmRSS:\t 12 kB\n";
    let process = parse(7, stat, status).unwrap();
    assert_eq!(process.comm, "a) R 9 (\n");
    assert_eq!((process.cpu_ticks, process.threads, process.start_ticks), (110, 3, 12345));
    assert_eq!(process.parent, 1);
    assert_eq!((process.rss_bytes, process.uids), (12 * 1024, [1000, 1001, 1002]));
    assert!(!process.belongs_to(1000) && !process.zombie && !process.has_no_memory);
    assert_eq!(process.privilege(), Some("it runs with the privileges of another user"));
    assert_eq!(parse(7, "7 (a", status), None);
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
    assert!(own.rss_bytes > 0 && own.threads > 0 && !own.has_no_memory);
    assert!(command_line(&own).contains("machine"));
    assert!(processes().iter().any(|process| process.pid == own.pid));
    assert_eq!(network_namespace(own.pid).unwrap(), network_namespace(0).unwrap());
    assert_eq!(process(u32::MAX), None);
    let own = process(std::process::id()).unwrap();
    assert!(is_alive(own.pid, own.start_ticks));
    assert!(!is_alive(own.pid, own.start_ticks + 1) && !is_alive(u32::MAX, own.start_ticks));
    assert!(age(own.start_ticks).unwrap() < Duration::from_secs(3600));
    assert_eq!(age(u64::MAX / 20), None);
}

#[test]
fn machine_information_is_read() {
    assert!(memory_free_bytes() > 0 && !boot_id().is_empty());
    assert_eq!(user_name(0), "root");
    assert_eq!(user_name(3_999_999_999), "3999999999");
}
