//! Named instants of a move at which a warden can be made to die, or to stand still, and damage to what it sends, so that
//! tests meet the narrow windows and the rare accidents too.
//!
//! `HOMING_FAIL=guest.accept:kill` in the environment of an agent has its guest wardens die by SIGKILL when they are
//! told to complete a body; with `:stop` in place of `:kill` they stop there, once, until they are sent SIGCONT, and with
//! `:stop 2` when it is the second time. The instants are `guest.STEP` before a step that home has asked for, `home.STEP`
//! after a word of a guest was heard, both with the names of [`handoff`](super::handoff); `home.to STEP` before home asks
//! a seat for a step of [`migration::travel::handoff::Ask`]; `home.recorded` and `home.committed` when an epoch may be used, and
//! when it counts. `HOMING_FAIL=pages:damage 50` flips a bit in every fiftieth batch of pages that its wardens send.
//! `HOMING_FAIL=kernel:old` has them do without what kernels track by themselves since Linux 6.7.
//! `HOMING_FAIL=clocks:ahead 3` has home report its clocks three seconds ahead, as if it were suspended for so long afterwards.
//! Without the variable nothing happens.

use std::env;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use migration::sys::kernel;
use rustix::process::{Signal, getpid, kill_process};

use crate::clocks::Clocks;

/// Takes in what the environment asks for.
///
/// # Errors
/// When it asks for what cannot be had: a test would pass without having tested.
pub(super) fn arm() -> Result<(), String> {
    if let Ok(text) = env::var(VARIABLE) {
        let fault = parse(&text);
        let fault = fault.ok_or_else(|| {
            format!("{VARIABLE}={text} is not `SIDE.STEP:kill [N]`, `SIDE.STEP:stop [N]`, `pages:damage N`, `clocks:ahead N` or `kernel:old`")
        })?;
        if fault == Fault::OldKernel {
            kernel::play_old();
        }
        FAULT.get_or_init(|| fault);
    }
    Ok(())
}

/// Dies or stands still if this is the instant.
pub(super) fn pass(side: &str, step: &str) {
    if let Some(Fault::Signal { instant, time, signal }) = FAULT.get()
        && instant.split_once('.') == Some((side, step))
        && PASSES.fetch_add(1, Ordering::Relaxed) + 1 == *time
    {
        // It cannot fail for oneself.
        let _ = kill_process(getpid(), *signal);
    }
}

/// Flips a bit of a batch of pages, if it is one of those that are to be damaged.
pub(super) fn damage(batch: &mut [u8]) {
    if let Some(Fault::Damage(every)) = FAULT.get() {
        let number = BATCHES.fetch_add(1, Ordering::Relaxed) + 1;
        let at = number.wrapping_mul(SPREAD) % batch.len().max(1);
        if let Some(byte) = batch.get_mut(at).filter(|_| number.is_multiple_of(*every)) {
            *byte ^= 1 << (number % 8);
        }
    }
}

/// Returns the clocks that home reports to a guest.
pub(super) fn skew(clocks: Clocks) -> Clocks {
    let Some(Fault::ClocksAhead(seconds)) = FAULT.get() else { return clocks };
    Clocks { monotonic_ns: clocks.monotonic_ns + i64::from(*seconds) * 1_000_000_000, ..clocks }
}

/// What goes wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Fault {
    /// The warden gets this signal.
    Signal {
        /// The side and the step, as `HOMING_FAIL` names them.
        instant: String,
        /// The occurrence that counts, from 1.
        time: usize,
        signal: Signal,
    },
    /// Every batch of pages of which the number is a multiple of this.
    Damage(usize),
    /// Home reports a monotonic clock that is ahead by so many seconds.
    ClocksAhead(u16),
    /// As if the kernel were an older one.
    OldKernel,
}

fn parse(text: &str) -> Option<Fault> {
    if let Some(every) = text.strip_prefix("pages:damage ") {
        return every.parse().ok().filter(|every| *every > 0).map(Fault::Damage);
    }
    if let Some(seconds) = text.strip_prefix("clocks:ahead ") {
        return seconds.parse().ok().map(Fault::ClocksAhead);
    }
    if text == "kernel:old" {
        return Some(Fault::OldKernel);
    }
    let (instant, fault) = text.split_once(':')?;
    let (name, time) = fault.split_once(' ').unwrap_or((fault, "1"));
    let signal = match name {
        "kill" => Signal::KILL,
        "stop" => Signal::STOP,
        _ => return None,
    };
    let time = time.parse().ok().filter(|time| *time > 0)?;
    let (side, step) = instant.split_once('.')?;
    let is_instant = ["home", "guest"].contains(&side) && !step.is_empty();
    let step = FORMER_NAMES.iter().find(|(former, _)| *former == step).map_or(step, |(_, name)| *name);
    is_instant.then(|| Fault::Signal { instant: format!("{side}.{step}"), time, signal })
}

/// Of steps, in the first release.
const FORMER_NAMES: [(&str, &str); 8] = [
    ("context", "accept"),
    ("freeze", "stop"),
    ("send rest", "take"),
    ("thaw", "go on"),
    ("ready", "accepted"),
    ("running", "runs"),
    ("still", "stopped"),
    ("captured", "taken"),
];

/// What [`arm`] has taken in.
static FAULT: OnceLock<Fault> = OnceLock::new();

/// How often the instant has come.
static PASSES: AtomicUsize = AtomicUsize::new(0);

/// Batches sent so far, while some are to be damaged.
static BATCHES: AtomicUsize = AtomicUsize::new(0);

/// A prime, so that the flipped bit is always elsewhere.
const SPREAD: usize = 7919;

const VARIABLE: &str = "HOMING_FAIL";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_can_be_had_can_be_asked_for() {
        let at = |instant: &str, time, signal| Fault::Signal { instant: instant.to_owned(), time, signal };
        assert_eq!(parse("home.accepted:kill"), Some(at("home.accepted", 1, Signal::KILL)));
        assert_eq!(parse("guest.send rest:kill"), Some(at("guest.take", 1, Signal::KILL)));
        assert_eq!(parse("home.to copy:stop 2"), Some(at("home.to copy", 2, Signal::STOP)));
        assert_eq!(parse("pages:damage 50"), Some(Fault::Damage(50)));
        assert_eq!(parse("kernel:old"), Some(Fault::OldKernel));
        let bad = [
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
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
