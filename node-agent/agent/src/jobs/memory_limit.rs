//! Enforces `--mem-limit`: the home adds up a task's memory on all nodes, and kills the task when two consecutive
//! measurements exceed the limit.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use cluster::State as ClusterState;
use cluster::queue::{AttemptEnd, TaskId};
use jobs::record::{StartedProcess, TaskRecord};
use jobs::tree;
use machine::mark::RunMark;
use machine::procfs::{Process, ProcessMemory};

use super::Jobs;
use super::usage::AwayUsage;
use crate::programs::ProcessRegistry;
use crate::programs::background::BackgroundMeasurement;

/// State for enforcing `--mem-limit`: the running memory measurement of each user, and the attempts whose last
/// measurement exceeded their limit.
#[derive(Debug, Default)]
pub(super) struct MemoryEnforcer {
    measurements_by_uid: HashMap<u32, BackgroundMeasurement<(MemoryLimitedAttempt, u64)>>,
    runs_over_limit: HashSet<RunMark>,
}

/// A running attempt with a memory limit.
#[derive(Clone, Debug)]
struct MemoryLimitedAttempt {
    task: TaskId,
    attempt: u32,
    started: StartedProcess,
    limit_bytes: u64,
}

impl Jobs {
    /// Kills the tasks that have exceeded their memory limit twice in a row, and starts new measurements. Returns the
    /// PID and an event log message for each task that it kills.
    pub(super) fn enforce_memory_limits(
        &mut self,
        programs: &ProcessRegistry,
        state: &ClusterState,
    ) -> Vec<(u32, String)> {
        let mut running: HashMap<u32, Vec<MemoryLimitedAttempt>> = HashMap::new();
        for (task, local_task) in &self.local_tasks {
            let Some(job) = state.queue.job(task.job) else { continue };
            if let Some(limit_bytes) = job.spec.memory_limit_bytes()
                && let Some(started) = &local_task.program
                && let Some(attempt) =
                    programs.attempt_of(started.pid).filter(|attempt| attempt.task == *task)
            {
                let (attempt, started) = (attempt.number, started.clone());
                let limited = MemoryLimitedAttempt { task: *task, attempt, started, limit_bytes };
                running.entry(job.owner.uid).or_default().push(limited);
            }
        }
        let MemoryEnforcer { measurements_by_uid: by_user, runs_over_limit } = &mut self.memory_enforcer;
        let marks: HashSet<RunMark> =
            running.values().flatten().map(|limited| limited.started.run_mark()).collect();
        runs_over_limit.retain(|mark| marks.contains(mark));
        let mut killed = Vec::new();
        for (limited, used_bytes) in by_user.values_mut().flat_map(BackgroundMeasurement::take_results) {
            let mark = limited.started.run_mark();
            if used_bytes <= limited.limit_bytes || !marks.contains(&mark) {
                runs_over_limit.remove(&mark);
            } else if !runs_over_limit.insert(mark) {
                let end = AttemptEnd::out_of_memory(used_bytes, limited.limit_bytes);
                let label = state.queue.job(limited.task.job).map(|job| job.task_label(limited.task.index));
                killed.push((limited.started.pid, format!("job {}: {end}", label.unwrap_or_default())));
                let record = TaskRecord::for_attempt(&self.records_dir, limited.task, limited.attempt);
                tokio::spawn(kill_over_limit(record, limited.started, end));
            }
        }
        by_user
            .retain(|uid, background| running.contains_key(uid) || !background.may_start(CPU_BUDGET_DIVISOR));
        for (uid, tasks) in running {
            let background = by_user.entry(uid).or_default();
            if background.may_start(CPU_BUDGET_DIVISOR) {
                let away = |mark| self.usage.away_by_run.get(&mark).cloned().unwrap_or_default();
                let batch = tasks.into_iter().map(|limited| (away(limited.started.run_mark()), limited));
                background.start(batch.collect(), measure_attempt_memory);
            }
        }
        killed
    }
}

/// Measures the memory that an attempt's processes use on all nodes. Returns the attempt and the total in bytes.
fn measure_attempt_memory((away, limited): (AwayUsage, MemoryLimitedAttempt)) -> (MemoryLimitedAttempt, u64) {
    // Walk the process tree instead of using the managed processes, which a task could escape with `run --alone`.
    let mut at_home = tree::task_processes(&limited.started, Instant::now());
    at_home.retain(|process| !away.pids.contains(&process.pid));
    // Try resident sizes first: they are cheap to read and an upper bound.
    let resident_bytes = at_home.iter().map(Process::non_file_bytes).sum();
    let mut total_bytes = away.total_bytes_with_home(resident_bytes);
    if total_bytes > limited.limit_bytes {
        let measured = at_home.iter().filter_map(|process| ProcessMemory::measure(process.pid));
        total_bytes = away.total_bytes_with_home(measured.map(|memory| memory.proportional_bytes).sum());
    }
    (limited, total_bytes)
}

async fn kill_over_limit(record: TaskRecord, started: StartedProcess, end: AttemptEnd) {
    let written = tokio::task::spawn_blocking(move || record.request_stop_with_result(&end)).await;
    if let Ok(Err(error)) = written {
        tracing::warn!(%error, "cannot record that process {} is being killed for exceeding its memory limit", started.pid);
    }
    tree::kill_after(&started, Duration::ZERO).await;
}

/// Limits the memory measurements of one user's tasks to 1/N of a core's time.
const CPU_BUDGET_DIVISOR: u32 = 10;
