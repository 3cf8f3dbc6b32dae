use std::collections::BTreeMap;

use super::*;
use crate::vocabulary::Special;

const HEADER: &str = "/usr/include/x86_64-linux-gnu/asm/unistd_64.h";

#[test]
fn numbers_and_names_match_the_kernel_headers() {
    let header = std::fs::read_to_string(HEADER).expect("the C compiler should have the kernel's headers");
    let kernel: BTreeMap<u32, &str> = header
        .lines()
        .filter_map(|line| line.strip_prefix("#define __NR_")?.split_once(' '))
        .map(|(name, nr)| (nr.trim().parse().unwrap(), name))
        .collect();
    assert!(kernel.len() > 300, "{HEADER} lists only {} calls", kernel.len());
    for (&nr, &name) in kernel.range(..NR_END) {
        assert_eq!(row(nr).map(|row| row.name), Some(name), "number {nr}");
    }
    let newest = *kernel.keys().last().unwrap();
    for row in calls().filter(|row| row.nr <= newest && !kernel.contains_key(&row.nr)) {
        assert!(matches!(row.name, "uretprobe" | "uprobe"), "{} is not in {HEADER}", row.name);
    }
}

#[test]
fn every_number_outside_the_gap_has_one_row() {
    for nr in 0..NR_END + 10 {
        let expected = nr < NR_END && !(UNASSIGNED_NRS.0..UNASSIGNED_NRS.1).contains(&nr);
        assert_eq!(row(nr).is_some(), expected, "number {nr}");
    }
    assert_eq!(calls().count(), (NR_END - (UNASSIGNED_NRS.1 - UNASSIGNED_NRS.0)) as usize);
    assert!(calls().all(|listed| row(listed.nr) == Some(listed)));
}

#[test]
fn names_are_unique() {
    let names: std::collections::BTreeSet<_> = calls().map(|row| row.name).collect();
    assert_eq!(names.len(), calls().count());
}

#[test]
fn calls_that_expose_the_guest_node_are_never_local() {
    let locals: Vec<_> = calls().filter(|row| row.runs_at == Route::Local).map(|row| row.name).collect();
    for name in
        ["openat", "socket", "connect", "kill", "mount", "execve", "bpf", "unshare", "read", "uname", "ioctl"]
    {
        assert!(!locals.contains(&name), "{name}");
    }
    assert!(locals.len() <= 45, "{} local calls: {locals:?}", locals.len());
}

#[test]
fn representative_calls_have_the_expected_class() {
    let class = |nr| row(nr).unwrap().runs_at;
    assert_eq!(class(0), Route::Home);
    assert_eq!(class(9), Route::Special(Special::Mmap));
    assert_eq!(class(202), Route::Local);
    assert_eq!(class(101), Route::ComesHome(libc::ENOSYS));
    assert_eq!(class(156), Route::Refuse(libc::ENOSYS));
}
