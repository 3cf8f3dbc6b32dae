//! The additional filter of a process with home-shared mappings. It traces the calls that the first filter allows and
//! that may reach those mappings. A call that only comes close is traced too; the warden has the exact ranges.
//!
//! It cannot notify instead, because only the filter that has the listener can.

use std::ops::Range;

use syscalls::abi::low_u32;

use super::bpf::{
    Instruction, JUMP_PAST_SEARCH, load, patch_exit_jumps, return_value, skip_if_below, skip_if_equal,
    skip_unless_below, skip_unless_equal,
};
use super::read_only::trace_if_near;
use super::{SECCOMP_NR_OFFSET, SECCOMP_RET_ALLOW, SECCOMP_RET_TRACE, arg_low_half_offset};
use crate::syscall::local_memory::{PointerArgs, SMALL_OBJECT_BYTES, pointer_args};
use crate::syscall::table::NR_END;

/// Builds the filter for these home-shared ranges, which are sorted and do not overlap.
#[must_use]
pub fn home_shared_filter(ranges: &[Range<u64>]) -> Vec<Instruction> {
    let ranges = join_closest(ranges);
    let mut code = vec![load(SECCOMP_NR_OFFSET)];
    for (pointers, numbers) in calls_by_pointer_args() {
        // Each number skips the later ones and the jump past the rule.
        let tests = (1..=u8::MAX).zip(numbers).map(|(count, nr)| skip_if_equal(nr, count));
        let mut rule: Vec<_> = tests.collect();
        rule.reverse();
        rule.push(JUMP_PAST_SEARCH);
        match pointers {
            PointerArgs::AddressAndLength => rule.extend(trace_if_near(&ranges, TRACE)),
            PointerArgs::SmallObjects(args) => {
                rule.extend(args.iter().flat_map(|arg| trace_if_inside(*arg, &ranges)));
            }
            PointerArgs::Unknown => rule.push(TRACE),
        }
        rule.push(ALLOW);
        code.extend(patch_exit_jumps(rule));
    }
    code.push(ALLOW);
    code
}

/// Groups the numbers of the calls that need the same rule.
fn calls_by_pointer_args() -> Vec<(PointerArgs, Vec<u32>)> {
    let mut groups: Vec<(PointerArgs, Vec<u32>)> = Vec::new();
    for (nr, pointers) in (0..NR_END).filter_map(|nr| Some((nr, pointer_args(nr)?))) {
        match groups.iter_mut().find(|(known, _)| *known == pointers) {
            Some((_, numbers)) => numbers.push(nr),
            None => groups.push((pointers, vec![nr])),
        }
    }
    groups
}

/// Returns code that traces the call if a small object at argument `arg` overlaps a range, and otherwise continues. It
/// compares whole addresses, so that futexes on the neighbouring pages keep their speed.
fn trace_if_inside(arg: usize, ranges: &[Range<u64>]) -> Vec<Instruction> {
    let rule = |range: &Range<u64>| {
        let first = range.start.saturating_sub(SMALL_OBJECT_BYTES - 1);
        [if_arg_below(arg, first, JUMP_PAST_SEARCH), if_arg_below(arg, range.end, TRACE)].concat()
    };
    patch_exit_jumps(ranges.iter().flat_map(rule).collect())
}

/// Returns code that executes `action` if argument `arg` is below `bound`.
fn if_arg_below(arg: usize, bound: u64, action: Instruction) -> [Instruction; 6] {
    let (high, low) = (low_u32(bound >> 32), low_u32(bound));
    [
        load(arg_low_half_offset(arg) + 4),
        skip_if_below(high, 3),
        skip_unless_equal(high, 3),
        load(arg_low_half_offset(arg)),
        skip_unless_below(low, 1),
        action,
    ]
}

/// Returns at most [`FILTERED_RANGES_MAX`] ranges that cover the given ones and leave out the largest gaps.
fn join_closest(ranges: &[Range<u64>]) -> Vec<Range<u64>> {
    let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else { return Vec::new() };
    let mut gaps: Vec<_> = ranges.windows(2).map(|pair| pair[0].end..pair[1].start).collect();
    gaps.sort_by_key(|gap| std::cmp::Reverse(gap.end - gap.start));
    gaps.truncate(FILTERED_RANGES_MAX - 1);
    gaps.sort_by_key(|gap| gap.start);
    let starts = [first.start].into_iter().chain(gaps.iter().map(|gap| gap.end));
    let ends = gaps.iter().map(|gap| gap.start).chain([last.end]);
    starts.zip(ends).map(|(start, end)| start..end).collect()
}

/// Maximum number of ranges in one filter. Each takes 77 of the 4096 instructions that a filter may have.
const FILTERED_RANGES_MAX: usize = 32;

const ALLOW: Instruction = return_value(SECCOMP_RET_ALLOW);
const TRACE: Instruction = return_value(SECCOMP_RET_TRACE);
