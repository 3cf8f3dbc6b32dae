//! Evicts the guest processes and suspends the tasks before the agent exits, when the whole machine is shutting down.
//!
//! The state is only in memory, so the node accepts guest processes again after the boot.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use protocol::view::EventLevel;

use crate::jobs::Jobs;
use crate::log::EventLog;
use crate::programs::ProcessRegistry;

/// The agent's wait for its guest families to leave, and for its tasks to be saved.
#[derive(Debug)]
pub(crate) struct Evacuation {
    started_at: Instant,
    last_progress_at: Instant,
    families: usize,
    is_done_with_guests: bool,
    is_done_with_tasks: bool,
    /// When the records of the tasks were last read, if some were still being saved then.
    suspending_at: Option<Instant>,
    /// The thread that updates the temporary files of suspended tasks, once no task is left that could change them.
    update: Option<JoinHandle<()>>,
}

impl Evacuation {
    /// Records how many families are still here and whether any is migrating, and returns whether to give up on them.
    fn has_timed_out(&mut self, now: Instant, families: usize, is_migrating: bool) -> bool {
        if families < std::mem::replace(&mut self.families, families) || is_migrating {
            self.last_progress_at = now;
        }
        now >= (self.last_progress_at + PROGRESS_TIMEOUT).min(self.started_at + EVACUATION_TIMEOUT)
    }

    pub(crate) fn start() -> Evacuation {
        let now = Instant::now();
        Evacuation {
            started_at: now,
            last_progress_at: now,
            families: 0,
            is_done_with_guests: false,
            is_done_with_tasks: false,
            suspending_at: None,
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
        self.is_done_with_tasks = self.is_done_with_tasks || self.are_tasks_saved(jobs, log);
        if self.update.is_none() && (self.is_done_with_tasks || self.started_at.elapsed() >= UPDATE_DELAY_MAX)
        {
            self.update = Some(jobs.update_temporary_files());
        }
        let is_done = self.is_done_with_guests && self.is_done_with_tasks;
        let Some(update) = self.update.as_ref().filter(|_| is_done) else { return false };
        let is_late = !update.is_finished() && self.started_at.elapsed() >= EVACUATION_TIMEOUT;
        let text = "no time is left to save the temporary files of all suspended tasks again";
        log.record_notices(is_late.then(|| (EventLevel::Warning, text.to_owned())));
        is_late || update.is_finished()
    }

    fn are_tasks_saved(&mut self, jobs: &mut Jobs, log: &mut EventLog) -> bool {
        if self.suspending_at.is_some_and(|at| at.elapsed() < RECORD_POLL_INTERVAL) {
            return false;
        }
        let (count, has_timed_out) =
            (jobs.continue_shutdown(), self.started_at.elapsed() >= EVACUATION_TIMEOUT);
        if count > 0 && has_timed_out {
            log.record_notices([(
                EventLevel::Warning,
                format!("{count} tasks could not be suspended in time"),
            )]);
        }
        self.suspending_at = (count > 0 && !has_timed_out).then(Instant::now);
        self.suspending_at.is_none()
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

/// How long a shutdown waits while no family is migrating.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(8);

/// How long the updates wait for other tasks. A user who stalls one must not use up the time of all.
const UPDATE_DELAY_MAX: Duration = Duration::from_secs(65);

const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Limit for the whole eviction. It is below `TimeoutStopSec=` of `homing.service`.
const EVACUATION_TIMEOUT: Duration = Duration::from_secs(80);
