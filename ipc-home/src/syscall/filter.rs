//! The seccomp filter of a body, generated from the system call table.
//!
//! ```text
//! architecture? ─other─> kill                  x32 bit? ─set─> kill (number -1: ENOSYS, as in the kernel)
//! mprotect(PROT_EXEC), or mprotect(PROT_WRITE) near a read-only file mapping? ─yes─> trace
//! allowed by its number? ─yes─> allow          depends only on the number, so the kernel caches the result
//! by number: allow, notify or trace; a few calls check an argument as well
//! ```
//! No instruction address is exempt from the filter. When homing injects a call into a body, the tracer suspends the
//! filter for the one stopped thread. The body cannot do that itself.

use std::ops::Range;
use std::sync::LazyLock;

use libc::{
    SECCOMP_RET_ALLOW, SECCOMP_RET_DATA, SECCOMP_RET_ERRNO, SECCOMP_RET_KILL_PROCESS, SECCOMP_RET_TRACE,
};
use machine::sys::seccomp::TSYNC_FLAGS;

use super::classify::{FilterRule, SeccompAction, filter_rule};
use super::table::{NR_END, row};
use super::vocabulary::Route;

mod bpf;
mod home_shared;
mod read_only;

pub use bpf::Instruction;
use bpf::{
    JUMP_PAST_SEARCH, and_mask, load, patch_exit_jumps, range_search, return_value, skip_if_below,
    skip_if_equal, skip_unless_equal,
};
pub use home_shared::home_shared_filter;
pub use read_only::read_only_filter;

/// Builds the seccomp filter for a body.
///
/// A trace action carries the call's number as its data.
#[must_use]
pub fn seccomp_filter() -> Vec<Instruction> {
    filter_guarding_ranges(&[])
}

/// Builds the filter for a body that must not make these ranges writable.
#[must_use]
pub fn filter_guarding_ranges(read_only: &[Range<u64>]) -> Vec<Instruction> {
    static RULES_BY_NUMBER: LazyLock<Vec<Instruction>> = LazyLock::new(compile_table);
    let mut code = arch_check().to_vec();
    code.extend(read_only::exec_rule());
    code.extend(read_only::mprotect_rule(read_only));
    code.extend_from_slice(&RULES_BY_NUMBER);
    code
}

/// Compiles the part of the filter that is the same for every body.
fn compile_table() -> Vec<Instruction> {
    let mut code = Vec::new();
    let first = range_search(&equal_value_runs(allowed_by_number), |allowed| {
        if allowed { vec![return_value(SECCOMP_RET_ALLOW)] } else { vec![JUMP_PAST_SEARCH] }
    });
    code.extend(patch_exit_jumps(first));
    code.extend(range_search(&equal_value_runs(rule_and_traced_nr), |(rule, nr)| compile_rule(rule, nr)));
    code
}

/// Returns the prologue that kills the process on a foreign architecture or an x32 call number. It leaves the call
/// number in the accumulator.
fn arch_check() -> [Instruction; 8] {
    [
        load(SECCOMP_ARCH_OFFSET),
        skip_if_equal(AUDIT_ARCH_X86_64, 1),
        return_value(SECCOMP_RET_KILL_PROCESS),
        load(SECCOMP_NR_OFFSET),
        skip_if_below(X32_BIT, 3),
        skip_unless_equal(u32::MAX, 1),
        return_value(SECCOMP_RET_ERRNO | ENOSYS),
        return_value(SECCOMP_RET_KILL_PROCESS),
    ]
}

fn compile_rule(rule: FilterRule, nr: u32) -> Vec<Instruction> {
    match rule {
        FilterRule::Always(trap) => vec![return_action(trap, nr)],
        FilterRule::ByArgBits { arg, mask, value, equal, other } => {
            let [equal, other] = [equal, other].map(|trap| return_action(trap, nr));
            vec![load(arg_low_half_offset(arg)), and_mask(mask), skip_unless_equal(value, 1), equal, other]
        }
    }
}

fn return_action(trap: SeccompAction, nr: u32) -> Instruction {
    return_value(match trap {
        SeccompAction::Allow => SECCOMP_RET_ALLOW,
        SeccompAction::Notify => SECCOMP_RET_USER_NOTIF,
        SeccompAction::Trace => SECCOMP_RET_TRACE | nr & SECCOMP_RET_DATA,
    })
}

/// Groups consecutive call numbers with the same value into runs. The last run extends to the highest possible number.
fn equal_value_runs<T: PartialEq>(value: impl Fn(u32) -> T) -> Vec<(u32, T)> {
    let mut runs: Vec<(u32, T)> = Vec::new();
    for nr in 0..=NR_END {
        let value = value(nr);
        if runs.last().is_none_or(|(_, last)| *last != value) {
            runs.push((nr, value));
        }
    }
    runs
}

fn rule_for(nr: u32) -> FilterRule {
    if i64::from(nr) == libc::SYS_seccomp {
        // The warden adds filters by injected calls, during which it cannot answer a notification.
        let (equal, other) = (SeccompAction::Trace, SeccompAction::Notify);
        return FilterRule::ByArgBits { arg: 1, mask: u32::MAX, value: TSYNC_FLAGS, equal, other };
    }
    if i64::from(nr) == libc::SYS_madvise {
        // A guard page must not appear while the warden fills its mapping.
        let (equal, other) = (SeccompAction::Trace, SeccompAction::Allow);
        return FilterRule::ByArgBits { arg: 2, mask: u32::MAX, value: MADV_GUARD_INSTALL, equal, other };
    }
    filter_rule(row(nr).map_or(Route::Refuse(libc::ENOSYS), |row| row.runs_at))
}

fn allowed_by_number(nr: u32) -> bool {
    rule_for(nr) == FilterRule::Always(SeccompAction::Allow)
}

/// Returns the seccomp rule for a system call and, if the rule can trace, the call number to pass to the tracer.
///
/// The filter makes two binary searches on the number, and this is a leaf of the second. Numbers that the first search
/// allows never reach it. They are treated as `Notify` here, so that more consecutive numbers share a leaf.
fn rule_and_traced_nr(nr: u32) -> (FilterRule, u32) {
    match rule_for(nr) {
        FilterRule::Always(SeccompAction::Allow | SeccompAction::Notify) => {
            (FilterRule::Always(SeccompAction::Notify), 0)
        }
        rule => (rule, nr),
    }
}

fn arg_low_half_offset(arg: usize) -> u32 {
    SECCOMP_ARGS_OFFSET + 8 * u32::try_from(arg).expect("a system call has at most six arguments")
}

// Offsets in struct seccomp_data.
const SECCOMP_NR_OFFSET: u32 = 0;
const SECCOMP_ARCH_OFFSET: u32 = 4;
const SECCOMP_ARGS_OFFSET: u32 = 16;

const AUDIT_ARCH_X86_64: u32 = 0xc000_003e;
const X32_BIT: u32 = 0x4000_0000;
const ENOSYS: u32 = libc::ENOSYS.unsigned_abs();

const SECCOMP_RET_USER_NOTIF: u32 = 0x7fc0_0000;

/// The only advice of `madvise` that is traced.
pub(crate) const MADV_GUARD_INSTALL: u32 = 102;

#[cfg(test)]
mod tests;
