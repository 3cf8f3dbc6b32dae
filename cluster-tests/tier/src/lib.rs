//! The tier of tests that `cluster-tests/run` has requested. For tests only.
//!
//! The default tier tests every behaviour once, `--full` every variant once, and `--endurance` repeats them for hours.

use std::env;

/// Returns whether all variants are tested, as with `--full` and `--endurance`.
#[must_use]
pub fn is_full() -> bool {
    env::var_os("HOMING_FULL").is_some() || is_endurance()
}

/// Returns whether tests have their long forms, as with `--endurance`.
#[must_use]
pub fn is_endurance() -> bool {
    env::var_os("HOMING_ENDURANCE").is_some()
}

/// Returns the value for the requested tier.
pub fn by_tier<T>(default: T, full: T, endurance: T) -> T {
    match (is_full(), is_endurance()) {
        (_, true) => endurance,
        (true, false) => full,
        (false, false) => default,
    }
}

/// Returns how often a test repeats the same thing. Only `--endurance` has the time for `long`.
#[must_use]
pub fn repetitions(short: usize, long: usize) -> usize {
    by_tier(short, short, long)
}
