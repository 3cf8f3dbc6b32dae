//! Evicts the guest processes and suspends the tasks before the agent exits, when the whole machine is shutting down.
//!
//! The state is only in memory, so the node accepts guest processes again after the boot.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use protocol::view::EventLevel;

use crate::jobs::{Jobs, ShutdownWork};
use crate::log::EventLog;
use crate::node::service;
use crate::programs::ProcessRegistry;

/// The agent's wait for its guest families to leave, and for its tasks to be saved or to end.
#[derive(Debug)]
pub(crate) struct Evacuation {
    deadline: Deadline,
    /// When a guest family has last left or migrated.
    guests_moved_at: Instant,
    families: usize,
    is_done_with_guests: bool,
    is_done_with_tasks: bool,
    /// The tasks as their records were last read, and when that was.
    tasks: Option<(ShutdownWork, Instant)>,
    /// The thread that updates the temporary files of suspended tasks, once no task is left that could change them.
    update: Option<JoinHandle<()>>,
}

/// The end of a shutdown, which progress moves.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    started_at: Instant,
    progress_at: Instant,
    timeout_max: Duration,
}

impl Deadline {
    fn at(self) -> Instant {
        (self.started_at + TIMEOUT_MIN)
            .max(self.progress_at + STALL_TIMEOUT)
            .min(self.started_at + self.timeout_max)
    }

    fn time_left(self) -> Duration {
        self.at().saturating_duration_since(Instant::now())
    }

    fn on_progress(&mut self, now: Instant) {
        let earlier = self.at();
        // This limits the notifications of the service manager to one a second.
        if now >= self.progress_at + Duration::from_secs(1) {
            self.progress_at = now;
        }
        if self.at() > earlier
            && let Err(error) = service::extend_timeout(self.at().saturating_duration_since(now) + EXIT_TIME)
        {
            tracing::warn!(%error, "cannot ask the service manager for more time");
        }
    }
}

impl Evacuation {
    /// Records how many families are still here and whether any is migrating, and returns whether to give up on them.
    fn has_timed_out(&mut self, now: Instant, families: usize, is_migrating: bool) -> bool {
        if families < std::mem::replace(&mut self.families, families) || is_migrating {
            self.guests_moved_at = now;
            self.deadline.on_progress(now);
        }
        now >= (self.guests_moved_at + GUESTS_STALL_TIMEOUT).min(self.deadline.at())
    }

    pub(crate) fn start(timeout_max: Duration) -> Evacuation {
        let now = Instant::now();
        Evacuation {
            deadline: Deadline { started_at: now, progress_at: now, timeout_max },
            guests_moved_at: now,
            families: 0,
            is_done_with_guests: false,
            is_done_with_tasks: false,
            tasks: None,
            update: None,
        }
    }

    /// Returns whether the agent should exit, because all is done or the time is over.
    pub(crate) fn has_ended(
        &mut self,
        programs: &ProcessRegistry,
        jobs: &mut Jobs,
        log: &mut EventLog,
    ) -> bool {
        self.is_done_with_guests = self.is_done_with_guests || self.have_guests_left(programs, log);
        self.is_done_with_tasks = self.is_done_with_tasks || self.are_tasks_gone(programs, jobs, log);
        if self.update.is_none() && (self.is_done_with_tasks || self.deadline.time_left() <= UPDATE_TIME) {
            self.update = Some(jobs.update_temporary_files());
        }
        let is_done = self.is_done_with_guests && self.is_done_with_tasks;
        let Some(update) = self.update.as_ref().filter(|_| is_done) else { return false };
        let is_late = !update.is_finished() && self.deadline.time_left().is_zero();
        let text = "no time is left to save the temporary files of all suspended tasks again";
        log.record_notices(is_late.then(|| (EventLevel::Warning, text.to_owned())));
        is_late || update.is_finished()
    }

    fn are_tasks_gone(&mut self, programs: &ProcessRegistry, jobs: &mut Jobs, log: &mut EventLog) -> bool {
        if self.tasks.is_some_and(|(_, at)| at.elapsed() < RECORD_POLL_INTERVAL) {
            return false;
        }
        let (work, now) = (jobs.continue_shutdown(), Instant::now());
        let has_changed = self.tasks.replace((work, now)).is_none_or(|(earlier, _)| earlier != work);
        let is_coming_home = || programs.families.away_or_moving().any(|family| family.status.moving);
        if has_changed || work.saving > 0 && is_coming_home() {
            self.deadline.on_progress(now);
        }
        if work.saving + work.ending == 0 {
            // Without a quorum, the ends are reported after the boot.
            return work.unreported == 0 || self.deadline.progress_at.elapsed() > REPORT_TIMEOUT;
        }
        let has_timed_out = self.deadline.time_left().is_zero();
        if has_timed_out && work.saving > 0 {
            log.record_notices([(
                EventLevel::Warning,
                format!("{} tasks could not be suspended in time", work.saving),
            )]);
        }
        has_timed_out
    }

    fn have_guests_left(&mut self, programs: &ProcessRegistry, log: &mut EventLog) -> bool {
        // The sockets include those of wardens that have not reported their status yet.
        let sockets = programs.supervisor.sockets();
        let names = sockets.iter().filter_map(|socket| socket.file_name()?.to_str());
        let families = names.filter(|name| name.starts_with("guest-")).count();
        if families == 0 {
            return true;
        }
        let is_migrating = programs.families.hosted().any(|family| family.status.moving);
        let has_timed_out = self.has_timed_out(Instant::now(), families, is_migrating);
        if has_timed_out {
            let name = &programs.supervisor.node_name;
            let text = format!(
                "{name} shuts down although {families} of its guest families could not leave in time"
            );
            log.record_notices([(EventLevel::Warning, text)]);
        }
        has_timed_out
    }
}

/// How long a shutdown waits for guest families while none is migrating.
const GUESTS_STALL_TIMEOUT: Duration = Duration::from_secs(8);

/// The time that is kept for the updates. A user who stalls their task must not use up the time of all.
const UPDATE_TIME: Duration = Duration::from_secs(15);

const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time that a shutdown may take without any progress. It is below `TimeoutStopSec=` of `homing.service`.
const TIMEOUT_MIN: Duration = Duration::from_secs(80);

/// How long it waits after the last progress. Syncing a disk shows none.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time from the deadline to the agent's exit.
const EXIT_TIME: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_moves_the_deadline_up_to_the_setting() {
        let (started_at, seconds) = (Instant::now(), Duration::from_secs);
        let mut deadline = Deadline { started_at, progress_at: started_at, timeout_max: seconds(200) };
        let ends = [0, 10, 70, 120, 170].map(|second| {
            deadline.on_progress(started_at + seconds(second));
            (deadline.at() - started_at).as_secs()
        });
        assert_eq!(ends, [80, 80, 130, 180, 200]);
    }
}
