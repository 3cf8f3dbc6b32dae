//! Verifies from outside homing that a family really runs on a guest.

use std::thread;
use std::time::{Duration, Instant};

use super::{LabError, LabNode, Ticks, process, usage};

/// Evidence of a stay on a guest: the deputy neither holds memory nor uses CPU, while the family on the guest computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stay {
    /// Host PID of the body.
    pub body: u32,
    /// Resident memory of the deputy, in KiB.
    pub home_resident_kib: u64,
    /// User time that the family used while the deputy was idle, in clock ticks.
    pub gained_ticks: u64,
    /// User time charged to the deputy in the same interval, in clock ticks; small enough for [`Stay::verify`] to
    /// ignore.
    pub home_gained_ticks: u64,
}

impl Stay {
    /// Verifies that the process with host PID `home` has its body on `guest`.
    ///
    /// # Errors
    /// Returns [`LabError::NotAway`] if `guest` has no body with the same PID, if the deputy holds more than
    /// [`HOME_RESIDENT_KIB_MAX`] for longer than `timeout`, or if within `timeout` there is no interval in which the
    /// deputy is idle and a CPU-bound body computes.
    pub fn verify(home: u32, guest: &LabNode, work: Work, timeout: Duration) -> Result<Stay, LabError> {
        let not_away = |reason: String| LabError::NotAway { reason };
        let inner_pid = process::inner_pid(home);
        let body = guest.bodies()?.into_iter().find(|&body| process::inner_pid(body) == inner_pid);
        let body =
            body.ok_or_else(|| not_away(format!("no body with PID {inner_pid:?} on {}", guest.name())))?;
        let deadline = Instant::now() + timeout;
        let (mut started, mut before) = (Instant::now(), ticks(home, body)?);
        loop {
            let home_resident_kib = usage(home)?.resident_kib;
            // The deputy releases its memory gradually, after the body has started.
            if home_resident_kib > HOME_RESIDENT_KIB_MAX && Instant::now() < deadline {
                thread::sleep(SAMPLE_INTERVAL);
                continue;
            }
            if home_resident_kib > HOME_RESIDENT_KIB_MAX {
                return Err(not_away(format!("process {home} at home still holds {home_resident_kib} KiB")));
            }
            let now = ticks(home, body)?;
            let (home_gained, gained) = (now.0.since(before.0).user, now.1.since(before.1).user);
            let is_home_idle = home_gained <= HOME_TICKS_MAX + gained / FAMILY_TICKS_PER_HOME_TICK;
            if is_home_idle && gained >= work.gain_ticks_min() && started.elapsed() >= OBSERVATION_MIN {
                return Ok(Stay {
                    body,
                    home_resident_kib,
                    gained_ticks: gained,
                    home_gained_ticks: home_gained,
                });
            }
            if Instant::now() > deadline {
                let gains =
                    format!("process {home} at home used {home_gained} ticks and the family {gained}");
                return Err(not_away(format!(
                    "{gains}, in an interval of {:?} (timeout {timeout:?})",
                    started.elapsed()
                )));
            }
            if !is_home_idle && started.elapsed() >= INTERVAL_MAX {
                (started, before) = (Instant::now(), now);
            }
            thread::sleep(SAMPLE_INTERVAL);
        }
    }

    /// Returns the CPU time that the family has used on the guest so far; zero once it has left.
    #[must_use]
    pub fn away_ticks(&self) -> Ticks {
        process::namespace_ticks(self.body)
    }
}

/// Returns the CPU time of the deputy and that of the family on the guest.
fn ticks(home: u32, body: u32) -> Result<(Ticks, Ticks), LabError> {
    Ok((usage(home)?.own, process::namespace_ticks(body)))
}

/// Whether a program mostly computes or mostly waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// The program or a child is CPU-bound, so a stay is verified by the family's CPU time.
    Computes,
    /// The program mostly waits, so a stay is verified only by where its memory is.
    Waits,
}

impl Work {
    fn gain_ticks_min(self) -> u64 {
        match self {
            Work::Computes => 5 * HOME_TICKS_MAX,
            Work::Waits => 0,
        }
    }
}

/// Maximum resident memory of a deputy while its body is away, in KiB.
pub const HOME_RESIDENT_KIB_MAX: u64 = 1024;

/// Ticks of deputy user time that count as none. The kernel charges a whole tick to whichever thread runs when the
/// timer fires, including a shadow thread that is about to make a system call.
const HOME_TICKS_MAX: u64 = 2;

/// The deputy may use one more tick per this many family ticks, because frequent calls and forks make the timer hit
/// shadow threads more often.
const FAMILY_TICKS_PER_HOME_TICK: u64 = 10;

/// Minimum time for which the deputy is observed.
const OBSERVATION_MIN: Duration = Duration::from_millis(50);

/// If the deputy was not idle over an interval of this length, a new interval is started.
const INTERVAL_MAX: Duration = Duration::from_secs(2);

/// A sample scans all of `/proc`, which takes milliseconds of CPU time from the family.
const SAMPLE_INTERVAL: Duration = OBSERVATION_MIN;
