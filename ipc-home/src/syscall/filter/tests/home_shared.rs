//! Tests of the filter for home-shared memory.

use super::*;
use crate::syscall::futex::FUTEX_NR;
use crate::syscall::local_memory::{accessed_ranges, pointer_args};

/// The second range crosses a multiple of 4 GiB, where the upper half of an address changes.
const RANGES: [Range<u64>; 2] = [0x1_0000..0x1_1000, 0x7f12_ffff_f000..0x7f13_0000_2000];

fn is_traced(code: &[Instruction], nr: u32, args: [u64; 6]) -> bool {
    match run(code, &call(nr, args)).0 {
        SECCOMP_RET_TRACE => true,
        SECCOMP_RET_ALLOW => false,
        other => panic!("unexpected action {other:#x}"),
    }
}

#[test]
fn no_call_reaches_home_shared_memory_without_a_trap() {
    let (first, second) = (seccomp_filter(), home_shared_filter(&RANGES));
    let touches = |part: &Range<u64>| RANGES.iter().any(|it| part.start < it.end && it.start < part.end);
    let addresses = RANGES.iter().flat_map(|range| [range.start - 15, range.start, range.end - 1]);
    let mut reaching_calls = 0;
    for (address, row) in addresses.flat_map(|address| calls().map(move |row| (address, row))) {
        // The other arguments serve as futex commands, flags and lengths.
        for (arg, other) in (0..6).flat_map(|arg| (0..17).map(move |other| (arg, other))) {
            let mut args = [other; 6];
            args[arg] = address;
            if accessed_ranges(row.nr, &args, |_| Some(address)).iter().any(touches) {
                let is_allowed = run(&first, &call(row.nr, args)).0 == SECCOMP_RET_ALLOW;
                assert!(!is_allowed || is_traced(&second, row.nr, args), "{} with {args:x?}", row.name);
                reaching_calls += 1;
            }
        }
    }
    assert!(reaching_calls > 1000, "only {reaching_calls} calls reached the ranges");
}

#[test]
fn futexes_next_to_home_shared_memory_are_not_traced() {
    let code = home_shared_filter(&RANGES);
    for Range { start, end } in RANGES {
        for address in [start - 16, end, start ^ (1 << 40), u64::MAX] {
            assert!(!is_traced(&code, FUTEX_NR, [address, 0x80, start, address, address, start]));
        }
    }
}

#[test]
fn calls_without_pointers_are_allowed_by_their_number() {
    let code = home_shared_filter(&RANGES);
    for nr in (0..NR_END).filter(|nr| pointer_args(*nr).is_none()) {
        assert_eq!(run(&code, &call(nr, [RANGES[0].start; 6])), (SECCOMP_RET_ALLOW, false), "number {nr}");
    }
}

#[test]
fn any_number_of_home_shared_ranges_fits_in_a_filter() {
    let cluster = |base: u64| (1..5000).map(move |at| base + (at << 16)..base + (at << 16) + 4096);
    let ranges: Vec<_> = cluster(0).chain(cluster(1 << 40)).collect();
    let code = home_shared_filter(&ranges);
    assert!(code.len() < 4000, "{} instructions", code.len());
    assert!(ranges.iter().all(|range| is_traced(&code, FUTEX_NR, [range.end - 4, 0, 0, 0, 0, 0])));
    assert!(!is_traced(&code, FUTEX_NR, [1 << 39, 0, 0, 0, 0, 0]));
}
