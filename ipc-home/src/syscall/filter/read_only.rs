//! The rules that trace `mprotect(PROT_EXEC)`, and `mprotect(PROT_WRITE)` near given ranges. Every other `mprotect` is left
//! to the kernel.
//!
//! Classic BPF computes with 32 bits, so addresses are compared in units of 64 KiB. A call that only comes close to a
//! range is traced too; the warden has the exact ranges.

use std::ops::Range;

use super::bpf::{
    ADD_X, COPY_A_TO_X, Instruction, JUMP_PAST_SEARCH, OR_X, and_mask, load, load_scratch, patch_exit_jumps,
    return_value, shift_left, shift_right, skip_if_below, skip_if_equal, skip_unless_below,
    skip_unless_equal, store_scratch,
};
use super::{SECCOMP_NR_OFFSET, SECCOMP_RET_ALLOW, SECCOMP_RET_TRACE, arg_low_half_offset};

/// Builds an additional seccomp filter that traces `mprotect` on these read-only ranges, for a running body whose first
/// filter does not cover them.
#[must_use]
pub fn read_only_filter(ranges: &[Range<u64>]) -> Vec<Instruction> {
    let mut code = vec![load(SECCOMP_NR_OFFSET)];
    code.extend(mprotect_rule(ranges));
    code.push(return_value(SECCOMP_RET_ALLOW));
    code
}

/// Builds the BPF code that traces `mprotect(PROT_EXEC)`. It uses the accumulator as [`mprotect_rule`] does.
pub(super) fn exec_rule() -> [Instruction; 6] {
    [
        skip_unless_equal(MPROTECT_NR, 5),
        load(arg_low_half_offset(2)),
        and_mask(libc::PROT_EXEC.unsigned_abs()),
        skip_if_equal(0, 1),
        TRACE_MPROTECT,
        load(SECCOMP_NR_OFFSET),
    ]
}

/// Builds the BPF code that traces `mprotect(PROT_WRITE)` near `ranges`. It expects the system call number in the
/// accumulator, and leaves it there unless it traces the call.
pub(super) fn mprotect_rule(ranges: &[Range<u64>]) -> Vec<Instruction> {
    if ranges.is_empty() {
        return Vec::new();
    }
    let mut code = vec![skip_if_equal(MPROTECT_NR, 1), JUMP_PAST_SEARCH];
    code.extend([load(arg_low_half_offset(2)), and_mask(PROT_WRITE)]);
    code.extend([skip_unless_equal(0, 1), JUMP_PAST_SEARCH]);
    let everywhere = 0..u64::MAX;
    let ranges = if ranges.len() > READ_ONLY_RANGES_MAX { std::slice::from_ref(&everywhere) } else { ranges };
    code.extend(trace_if_near(ranges, TRACE_MPROTECT));
    let mut code = patch_exit_jumps(code);
    code.push(load(SECCOMP_NR_OFFSET));
    code
}

/// Builds the BPF code that executes `trace` if the first two arguments are an address and a length near `ranges`.
pub(super) fn trace_if_near(ranges: &[Range<u64>], trace: Instruction) -> Vec<Instruction> {
    let mut code = load_arg_in_64k_blocks(0, trace).to_vec();
    code.push(store_scratch(FIRST_BLOCK_BPF_WORD));
    code.extend(load_arg_in_64k_blocks(1, trace));
    code.extend([COPY_A_TO_X, load_scratch(FIRST_BLOCK_BPF_WORD), ADD_X, store_scratch(LAST_BLOCK_BPF_WORD)]);
    for Range { start, end } in ranges {
        // Address and length were both rounded down, so the call may reach one unit beyond their sum.
        let below = index_of_64k_block(*start).saturating_sub(1);
        let above = index_of_64k_block(end.saturating_sub(1)) + 1;
        code.extend([load_scratch(FIRST_BLOCK_BPF_WORD), skip_unless_below(above, 3)]);
        code.extend([load_scratch(LAST_BLOCK_BPF_WORD), skip_if_below(below, 1), trace]);
    }
    code
}

/// Returns BPF code that loads an address or length argument divided by 64 KiB. A value beyond 47 bits does not fit,
/// and is left to the warden.
fn load_arg_in_64k_blocks(arg: usize, trace: Instruction) -> [Instruction; 8] {
    [
        load(arg_low_half_offset(arg) + 4),
        skip_if_below(USER_SPACE_BLOCKS >> (32 - BLOCK_64K_SHIFT), 1),
        trace,
        shift_left(32 - BLOCK_64K_SHIFT),
        COPY_A_TO_X,
        load(arg_low_half_offset(arg)),
        shift_right(BLOCK_64K_SHIFT),
        OR_X,
    ]
}

fn index_of_64k_block(address: u64) -> u32 {
    u32::try_from(address >> BLOCK_64K_SHIFT).map_or(USER_SPACE_BLOCKS, |unit| unit.min(USER_SPACE_BLOCKS))
}

const BLOCK_64K_SHIFT: u32 = 16;
const USER_SPACE_BLOCKS: u32 = 1 << (47 - BLOCK_64K_SHIFT);

/// Maximum number of read-only ranges in a seccomp filter. With more, every `mprotect(PROT_WRITE)` is traced.
const READ_ONLY_RANGES_MAX: usize = 256;

/// The BPF scratch words that hold the first and last 64 KiB unit of the call's range.
const FIRST_BLOCK_BPF_WORD: u32 = 0;
const LAST_BLOCK_BPF_WORD: u32 = 1;

const MPROTECT_NR: u32 = 10;
const PROT_WRITE: u32 = libc::PROT_WRITE.unsigned_abs();
const TRACE_MPROTECT: Instruction = return_value(SECCOMP_RET_TRACE | MPROTECT_NR);
