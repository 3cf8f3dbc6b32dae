//! The rule that traces `mprotect(PROT_WRITE)` near given ranges, and leaves every other `mprotect` to the kernel.
//!
//! Classic BPF computes with 32 bits, so addresses are compared in units of 64 KiB. A call that only comes close to a
//! range is traced too; the warden has the exact ranges.

use std::ops::Range;

use super::bpf::{
    ADD_X, EXIT_TREE, Instruction, OR_X, TO_X, and_mask, load, load_scratch, resolve_exits, return_value,
    shift_left, shift_right, skip_if_below, skip_if_equal, skip_unless_below, skip_unless_equal,
    store_scratch,
};
use super::{OFFSET_NR, SECCOMP_RET_ALLOW, SECCOMP_RET_TRACE, arg_low_half_offset};

/// Builds an additional seccomp filter that traces `mprotect` on these read-only ranges, for a running body whose first
/// filter does not cover them.
#[must_use]
pub fn read_only_filter(ranges: &[Range<u64>]) -> Vec<Instruction> {
    let mut code = vec![load(OFFSET_NR)];
    code.extend(mprotect_rule(ranges));
    code.push(return_value(SECCOMP_RET_ALLOW));
    code
}

/// Builds the BPF code that traces `mprotect(PROT_WRITE)` near `ranges`. It expects the system call number in the
/// accumulator, and leaves it there unless it traces the call.
pub(super) fn mprotect_rule(ranges: &[Range<u64>]) -> Vec<Instruction> {
    if ranges.is_empty() {
        return Vec::new();
    }
    let mut code = vec![skip_if_equal(MPROTECT_NR, 1), EXIT_TREE];
    code.extend([load(arg_low_half_offset(2)), and_mask(PROT_WRITE), skip_unless_equal(0, 1), EXIT_TREE]);
    code.extend(load_arg_in_units(0));
    code.push(store_scratch(FIRST_UNIT_WORD));
    code.extend(load_arg_in_units(1));
    code.extend([TO_X, load_scratch(FIRST_UNIT_WORD), ADD_X, store_scratch(LAST_UNIT_WORD)]);
    let everywhere = 0..u64::MAX;
    let ranges = if ranges.len() > RANGES_MAX { std::slice::from_ref(&everywhere) } else { ranges };
    for Range { start, end } in ranges {
        // Address and length were both rounded down, so the call may reach one unit beyond their sum.
        let (below, above) =
            (address_unit(*start).saturating_sub(1), address_unit(end.saturating_sub(1)) + 1);
        code.extend([load_scratch(FIRST_UNIT_WORD), skip_unless_below(above, 3)]);
        code.extend([load_scratch(LAST_UNIT_WORD), skip_if_below(below, 1), TRACE]);
    }
    let mut code = resolve_exits(code);
    code.push(load(OFFSET_NR));
    code
}

/// Returns BPF code that loads an address or length argument divided by 64 KiB. A value beyond 47 bits does not fit,
/// and is left to the warden.
fn load_arg_in_units(arg: usize) -> [Instruction; 8] {
    [
        load(arg_low_half_offset(arg) + 4),
        skip_if_below(USER_SPACE_UNITS >> (32 - UNIT_BITS), 1),
        TRACE,
        shift_left(32 - UNIT_BITS),
        TO_X,
        load(arg_low_half_offset(arg)),
        shift_right(UNIT_BITS),
        OR_X,
    ]
}

fn address_unit(address: u64) -> u32 {
    u32::try_from(address >> UNIT_BITS).map_or(USER_SPACE_UNITS, |unit| unit.min(USER_SPACE_UNITS))
}

const UNIT_BITS: u32 = 16;
const USER_SPACE_UNITS: u32 = 1 << (47 - UNIT_BITS);

/// Maximum number of read-only ranges in a seccomp filter. With more, every `mprotect(PROT_WRITE)` is traced.
const RANGES_MAX: usize = 256;

/// The BPF scratch words that hold the first and last 64 KiB unit of the call's range.
const FIRST_UNIT_WORD: u32 = 0;
const LAST_UNIT_WORD: u32 = 1;

const MPROTECT_NR: u32 = 10;
const PROT_WRITE: u32 = libc::PROT_WRITE.unsigned_abs();
const TRACE: Instruction = return_value(SECCOMP_RET_TRACE | MPROTECT_NR);
