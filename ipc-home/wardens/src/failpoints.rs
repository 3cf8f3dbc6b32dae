//! Fault injection for tests: kills or stops a warden at named points of a migration, or corrupts the pages that it
//! sends, so that tests hit narrow race windows and rare failures.
//!
//! Set `HOMING_FAIL` in an agent's environment to enable one fault. Without the variable nothing happens.
//!
//! - `guest.accept:kill` kills the agent's guest wardens with SIGKILL when they are asked to complete a body. With
//!   `:stop` they stop there once, until SIGCONT; with `:stop 2` they stop the second time.
//! - `pages:damage 50` flips a bit in every fiftieth batch of pages that the wardens send.
//! - `pages:connections 2` has no effect. It is accepted because 0.2.0 does.
//! - `kernel:old` disables the kernel's write tracking, as on kernels before Linux 6.7.
//! - `points:every 50` takes a recovery point 50 ms after each, whatever the family does and the points cost.
//! - `restore:fail` makes the last step of a return home fail, and `deputize:fail` that of a departure.
//! - `clocks:ahead 3` makes home report its clocks three seconds ahead, as if it were suspended for that long
//!   afterwards.
//!
//! The failpoints are:
//!
//! - `guest.STEP`, before a guest performs a step, and `home.STEP`, after home receives a guest's message, with the
//!   message names of [`handoff`](super::messages);
//! - `home.to STEP`, before home sends a [`handoff::HandoffRequest`] to a location, or dismisses a guest (`discard`);
//! - `home.send program`, before home sends a newly executed program to its family's guest;
//! - `home.recorded` and `home.committed`, after an epoch has been recorded and committed.
//!
//! During a recovery point, the sides are named `home-point` and `guest-point`, so that points do not count as migrations.
//! `home.send program` and `home.ask clocks` keep their names, because they are steps of neither.

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{env, fmt, io};

use machine::sys::kernel;
use machine::time_namespace::Clocks;
use rustix::process::{Signal, getpid, kill_process};

use crate::RunError;

/// Enables the fault injection that the `HOMING_FAIL` environment variable specifies, for tests.
///
/// # Errors
/// Fails if the specification is invalid, since a test would otherwise pass without testing anything.
pub(super) fn enable_from_env() -> Result<(), RunError> {
    if let Ok(text) = env::var(FAULT_ENV_VAR) {
        let fault = parse_fault(&text).ok_or(RunError::InvalidFault(text))?;
        if fault == InjectedFault::OldKernel {
            kernel::simulate_old_kernel();
        }
        ENABLED_FAULT.get_or_init(|| fault);
    }
    Ok(())
}

/// Kills or stops this process if this step of a migration or recovery point is the configured failpoint.
pub(super) fn trigger_if_set(side: &str, step: &str) {
    trigger_by_name(format_args!("{side}{}.{step}", if IS_IN_POINT.get() { "-point" } else { "" }));
}

/// Kills or stops this process if `name` is the configured failpoint, whether or not a recovery point is being taken.
pub(super) fn trigger_by_name(name: fmt::Arguments) {
    if let Some(InjectedFault::Signal { failpoint, occurrence, signal }) = ENABLED_FAULT.get()
        && *failpoint == name.to_string()
        && FAILPOINT_HITS.fetch_add(1, Ordering::Relaxed) + 1 == *occurrence
    {
        // Signalling the own process cannot fail.
        let _ = kill_process(getpid(), *signal);
    }
}

/// Records whether the calling thread's next failpoints belong to a recovery point.
pub(super) fn set_in_point(is_in_point: bool) {
    IS_IN_POINT.set(is_in_point);
}

/// Flips one bit in a batch of pages if that batch is due to be corrupted. The batch must not be compressed yet, because
/// a flip in the offset of an LZ4 match often yields the same pages.
pub(super) fn corrupt_batch(batch: &mut [u8]) {
    if let Some(InjectedFault::CorruptEveryNthBatch(every)) = ENABLED_FAULT.get() {
        let number = BATCHES_SENT.fetch_add(1, Ordering::Relaxed) + 1;
        let at = number.wrapping_mul(FLIPPED_BIT_STRIDE) % batch.len().max(1);
        if let Some(byte) = batch.get_mut(at).filter(|_| number.is_multiple_of(*every)) {
            *byte ^= 1 << (number % 8);
        }
    }
}

/// Returns the clocks that home reports to a guest: the real ones, unless the `clocks:ahead` fault is enabled.
pub(super) fn skew_clocks(clocks: Clocks) -> Clocks {
    let Some(InjectedFault::ClocksAhead(seconds)) = ENABLED_FAULT.get() else { return clocks };
    Clocks { monotonic_ns: clocks.monotonic_ns + i64::from(*seconds) * 1_000_000_000, ..clocks }
}

/// Returns the interval of the `points:every` fault, if that is enabled.
pub(super) fn point_interval() -> Option<Duration> {
    let Some(InjectedFault::FrequentPoints(interval)) = ENABLED_FAULT.get() else { return None };
    Some(*interval)
}

/// Fails if the `STEP:fail` fault is enabled.
pub(super) fn check_last_step(step: &str) -> io::Result<()> {
    match ENABLED_FAULT.get() {
        Some(InjectedFault::FailedLastStep(failed)) if failed == step => {
            Err(io::Error::other("injected fault"))
        }
        _ => Ok(()),
    }
}

/// The fault to inject.
#[derive(Clone, Debug, PartialEq, Eq)]
enum InjectedFault {
    /// The warden sends itself a signal at a failpoint.
    Signal {
        /// Where the fault is injected: the warden (home or guest) and the migration step, as named in `HOMING_FAIL`.
        failpoint: String,
        /// The occurrence of the failpoint that triggers the signal, starting at 1.
        occurrence: usize,
        signal: Signal,
    },
    /// Corrupt every Nth batch of pages.
    CorruptEveryNthBatch(usize),
    /// A setting of an earlier release, which has no effect.
    Obsolete,
    /// Home reports a monotonic clock that is ahead by this many seconds.
    ClocksAhead(u16),
    /// Behave as on a kernel older than Linux 6.7.
    OldKernel,
    /// Home takes recovery points at this interval.
    FrequentPoints(Duration),
    /// This last step of a migration fails at home.
    FailedLastStep(String),
}

fn parse_fault(text: &str) -> Option<InjectedFault> {
    if let Some(every) = text.strip_prefix("pages:damage ") {
        return every.parse().ok().filter(|every| *every > 0).map(InjectedFault::CorruptEveryNthBatch);
    }
    if let Some(count) = text.strip_prefix("pages:connections ") {
        return matches!(count.parse(), Ok(0..=4_u8)).then_some(InjectedFault::Obsolete);
    }
    if let Some(ms) = text.strip_prefix("points:every ") {
        return ms.parse().ok().map(Duration::from_millis).map(InjectedFault::FrequentPoints);
    }
    if let Some(seconds) = text.strip_prefix("clocks:ahead ") {
        return seconds.parse().ok().map(InjectedFault::ClocksAhead);
    }
    if let Some(step @ ("restore" | "deputize")) = text.strip_suffix(":fail") {
        return Some(InjectedFault::FailedLastStep(step.to_owned()));
    }
    if text == "kernel:old" {
        return Some(InjectedFault::OldKernel);
    }
    let (failpoint, fault) = text.split_once(':')?;
    let (name, occurrence) = fault.split_once(' ').unwrap_or((fault, "1"));
    let signal = match name {
        "kill" => Signal::KILL,
        "stop" => Signal::STOP,
        _ => return None,
    };
    let occurrence = occurrence.parse().ok().filter(|occurrence| *occurrence > 0)?;
    let (side, step) = failpoint.split_once('.')?;
    let is_failpoint = ["home", "guest"].contains(&side.trim_end_matches("-point")) && !step.is_empty();
    let step = FORMER_STEP_NAMES.iter().find(|(former, _)| *former == step).map_or(step, |(_, name)| *name);
    is_failpoint.then(|| InjectedFault::Signal { failpoint: format!("{side}.{step}"), occurrence, signal })
}

/// Names that earlier releases used for migration steps in `HOMING_FAIL`, mapped to the current names.
const FORMER_STEP_NAMES: [(&str, &str); 13] = [
    ("context", "accept"),
    ("freeze", "stop"),
    ("send rest", "take"),
    ("thaw", "go on"),
    ("ready", "accepted"),
    ("running", "runs"),
    ("still", "stopped"),
    ("captured", "taken"),
    ("end", "kill body"),
    ("here", "pong"),
    ("way", "direct channel"),
    ("wish", "request channel"),
    ("are you there", "ping"),
];

/// The fault that [`enable_from_env`] has enabled.
static ENABLED_FAULT: OnceLock<InjectedFault> = OnceLock::new();

thread_local! {
    static IS_IN_POINT: Cell<bool> = const { Cell::new(false) };
}

/// Number of times that the failpoint has been reached.
static FAILPOINT_HITS: AtomicUsize = AtomicUsize::new(0);

/// Number of page batches sent since fault injection began to corrupt every Nth batch.
static BATCHES_SENT: AtomicUsize = AtomicUsize::new(0);

/// A prime multiplier that varies which bit fault injection flips in a batch of pages.
const FLIPPED_BIT_STRIDE: usize = 7919;

pub(super) const FAULT_ENV_VAR: &str = "HOMING_FAIL";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_fault_specifications_are_accepted() {
        let at = |failpoint: &str, occurrence, signal| InjectedFault::Signal {
            failpoint: failpoint.to_owned(),
            occurrence,
            signal,
        };
        assert_eq!(parse_fault("home.accepted:kill"), Some(at("home.accepted", 1, Signal::KILL)));
        assert_eq!(parse_fault("guest.send rest:kill"), Some(at("guest.take", 1, Signal::KILL)));
        assert_eq!(parse_fault("home.to copy:stop 2"), Some(at("home.to copy", 2, Signal::STOP)));
        assert_eq!(parse_fault("pages:damage 50"), Some(InjectedFault::CorruptEveryNthBatch(50)));
        assert_eq!(parse_fault("kernel:old"), Some(InjectedFault::OldKernel));
        assert_eq!(parse_fault("pages:connections 2"), Some(InjectedFault::Obsolete));
        let bad = [
            "pages:connections 5",
            "",
            "home.accepted",
            "home.accepted:sing",
            "accepted:kill",
            "agent.accepted:kill",
            ":kill",
            "home.:kill",
            "home.accepted:stop 0",
        ];
        for bad in bad.into_iter().chain(["pages:damage", "pages:damage 0", "pages:damage all"]) {
            assert_eq!(parse_fault(bad), None, "{bad}");
        }
    }
}
