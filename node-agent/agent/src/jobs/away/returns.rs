//! Keeps home's memory for the tasks that return with more than they have reserved.
//!
//! The queue moves only a task's `--mem`, and home's load shows the rest only after the task has arrived. Meanwhile that
//! memory must not be promised to another task.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use transport::ProcessId;

use super::{Context, host_of};

/// For each returning task, its memory beyond its reservation, and until when that is kept.
#[derive(Debug, Default)]
pub(super) struct ReturningExcess(BTreeMap<ProcessId, (u64, Instant)>);

impl ReturningExcess {
    /// Keeps memory for a task whose reservation is about to move home.
    pub(super) fn keep(&mut self, process: ProcessId, bytes: u64) {
        if bytes > 0 {
            self.0.insert(process, (bytes, Instant::now() + START_TIMEOUT));
        }
    }

    pub(super) fn bytes_of(&self, process: &ProcessId) -> u64 {
        self.0.get(process).map_or(0, |(bytes, _)| *bytes)
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.0.values().map(|(bytes, _)| *bytes).fold(0, u64::saturating_add)
    }

    /// Releases the memory of the tasks that have arrived, or whose return has not started in time.
    pub(super) fn expire(&mut self, context: &Context<'_>) {
        let now = Instant::now();
        self.0.retain(|process, (_, until)| {
            let family = context.programs.families.by_first_process(process);
            if family.is_some_and(|family| family.status.moving) {
                *until = now + START_TIMEOUT;
            } else if host_of(context, process).is_none() {
                *until = (now + MEASUREMENT_DELAY).min(*until);
            }
            now < *until
        });
    }
}

/// How long after the proposal, or after a failed attempt, a return must start.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The time until home's load includes a task that has arrived.
const MEASUREMENT_DELAY: Duration = Duration::from_secs(2);
