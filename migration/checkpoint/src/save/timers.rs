//! Pauses the timers of a frozen process, so that a suspension does not use up a timeout like that of timeout(1).
//!
//! Periodic timers run on. Setting one would discard its pending signal, and it only signals once more.

use std::fs::File;

use machine::pid::LocalPid;
use migration::process::memory::{read_words, write_words};
use migration::process::remote::Injector;

use super::SaveError;
use super::process::timer_ids;

/// The timers that have been disarmed.
#[derive(Debug)]
pub(super) struct PausedTimers {
    /// Each has the rest of its time, as an `itimerval` or `itimerspec`.
    timers: Vec<(Timer, [u64; 4])>,
    /// The address of the arguments. Its content is put back, because mapping a page could fail.
    at: u64,
}

#[derive(Clone, Copy, Debug)]
enum Timer {
    Alarm,
    Posix(u64),
}

impl PausedTimers {
    /// `at` is the thread's stack pointer. The timers run on if it leads to no memory that the thread can write.
    pub(super) fn pause(
        pid: LocalPid,
        remote: &mut Injector<'_>,
        memory: &File,
        at: u64,
    ) -> Result<PausedTimers, SaveError> {
        let mut timers = Vec::new();
        let Ok(content) = read_words::<ARGUMENT_WORDS>(memory, at) else {
            return Ok(PausedTimers { timers, at });
        };
        for timer in [Timer::Alarm].into_iter().chain(timer_ids(pid)?.into_iter().map(Timer::Posix)) {
            if !matches!(timer.get(remote, memory, at)?, times @ [0, 0, ..] if times != [0; 4]) {
                continue;
            }
            match (timer.set(remote, memory, at, [0; 4])?, timer) {
                ([0, 0, 0, 0], Timer::Alarm) => {}
                // It has expired in between, and since Linux 6.13 setting it has discarded the signal.
                ([0, 0, 0, 0], Timer::Posix(_)) => timers.push((timer, [0, 0, 0, 1])),
                (rest, _) => timers.push((timer, rest)),
            }
        }
        if read_words(memory, at)? != content {
            write_words(memory, at, &content)?;
        }
        Ok(PausedTimers { timers, at })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.timers.is_empty()
    }

    pub(super) fn resume(&self, remote: &mut Injector<'_>, memory: &File) -> Result<(), SaveError> {
        let content = read_words::<ARGUMENT_WORDS>(memory, self.at)?;
        self.timers
            .iter()
            .try_for_each(|(timer, rest)| timer.set(remote, memory, self.at, *rest).map(drop))?;
        Ok(write_words(memory, self.at, &content)?)
    }
}

impl Timer {
    fn get(self, remote: &mut Injector<'_>, memory: &File, at: u64) -> Result<[u64; 4], SaveError> {
        let (nr, id) = match self {
            Timer::Alarm => (libc::SYS_getitimer, ALARM),
            Timer::Posix(id) => (libc::SYS_timer_gettime, id),
        };
        // A timer on the CPU clock of a process that has exited cannot be read, and never expires.
        Ok(if remote.call(nr, [id, at])?.is_ok() { read_words(memory, at)? } else { [0; 4] })
    }

    /// Returns the old times.
    fn set(
        self,
        remote: &mut Injector<'_>,
        memory: &File,
        at: u64,
        times: [u64; 4],
    ) -> Result<[u64; 4], SaveError> {
        let old_at = at + size_of_val(&times) as u64;
        write_words(memory, at, &times)?;
        let (nr, args) = match self {
            Timer::Alarm => (libc::SYS_setitimer, [ALARM, at, old_at, 0]),
            Timer::Posix(id) => (libc::SYS_timer_settime, [id, 0, at, old_at]),
        };
        remote.call_checked("setting a timer", nr, args)?;
        Ok(read_words(memory, old_at)?)
    }
}

/// The new and the old times.
const ARGUMENT_WORDS: usize = 8;

const ALARM: u64 = libc::ITIMER_REAL as u64;
