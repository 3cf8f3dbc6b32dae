//! Enforces `--mem-limit`: the home adds up a task's memory on all nodes, and kills the task when two consecutive
//! measurements exceed the limit.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use cluster::State as ClusterState;
use cluster::queue::AttemptEnd;
use jobs::record::{StartedProcess, TaskRecord};
use jobs::{reconcile, tree};
use machine::mark::RunMark;
use machine::procfs::{self, Process, ProcessMemory};
use migration::arrive::cgroups::ChargedMemory;

use super::Jobs;
use super::usage::AwayUsage;
use crate::programs::ProcessRegistry;
use crate::programs::background::BackgroundMeasurement;

/// State for enforcing `--mem-limit`: the running memory measurement of each user, and the attempts whose last
/// measurement exceeded their limit.
#[derive(Debug, Default)]
pub(super) struct MemoryEnforcer {
    measurements_by_uid: HashMap<u32, BackgroundMeasurement<Option<Measurement>>>,
    runs_over_limit: HashSet<RunMark>,
}

/// An attempt with a memory limit that still has processes.
#[derive(Clone, Debug)]
struct MemoryLimitedAttempt {
    mark: RunMark,
    label: String,
    record: TaskRecord,
    limit_bytes: u64,
}

#[derive(Debug)]
struct Measurement {
    limited: MemoryLimitedAttempt,
    started: StartedProcess,
    used_bytes: u64,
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
        // A run lasts as long as any process of its attempt, so the limit also applies to those that outlive the program.
        for (mark, run) in programs.runs.iter() {
            if let Some(attempt) = &run.attempt
                && let Some(job) = state.queue.job(attempt.task.job)
                && let Some(limit_bytes) = state.queue.memory_limit_bytes(job)
            {
                let record = TaskRecord::for_attempt(&self.records_dir, attempt.task, attempt.number);
                let limited =
                    MemoryLimitedAttempt { mark, label: attempt.label.clone(), record, limit_bytes };
                running.entry(job.owner.uid).or_default().push(limited);
            }
        }
        let MemoryEnforcer { measurements_by_uid: by_user, runs_over_limit } = &mut self.memory_enforcer;
        let marks: HashSet<RunMark> = running.values().flatten().map(|limited| limited.mark).collect();
        runs_over_limit.retain(|mark| marks.contains(mark));
        let mut killed = Vec::new();
        let measurements = by_user.values_mut().flat_map(BackgroundMeasurement::take_results);
        for Measurement { limited, started, used_bytes } in measurements.flatten() {
            let mark = limited.mark;
            if used_bytes <= limited.limit_bytes || !marks.contains(&mark) {
                runs_over_limit.remove(&mark);
            } else if !runs_over_limit.insert(mark) {
                let end = AttemptEnd::out_of_memory(used_bytes, limited.limit_bytes);
                killed.push((started.pid, format!("job {}: {end}", limited.label)));
                tokio::spawn(kill_with_result(limited.record, started, end));
            }
        }
        by_user
            .retain(|uid, background| running.contains_key(uid) || !background.may_start(CPU_BUDGET_DIVISOR));
        for (uid, tasks) in running {
            let background = by_user.entry(uid).or_default();
            if background.may_start(CPU_BUDGET_DIVISOR) {
                let away = |mark| self.usage.away_by_run.get(&mark).cloned().unwrap_or_default();
                let batch = tasks.into_iter().map(|limited| (away(limited.mark), limited));
                background.start(batch.collect(), measure_attempt_memory);
            }
        }
        killed
    }
}

/// Measures the memory that an attempt's processes use on all nodes.
fn measure_attempt_memory((away, limited): (AwayUsage, MemoryLimitedAttempt)) -> Option<Measurement> {
    let started =
        limited.record.read_started_process().ok()?.filter(|started| started.run_mark() == limited.mark)?;
    // The cgroup is read first: a deputy that is coming home only grows afterwards.
    let charged = started.cgroup.as_deref().and_then(ChargedMemory::read);
    // Walk the process tree instead of using the managed processes, which a task could escape with `run --alone`.
    let processes = tree::task_processes(&started, Instant::now());
    if processes.is_empty() {
        return None;
    }
    let (deputies, at_home): (Vec<_>, Vec<_>) =
        processes.iter().partition(|process| away.pids.contains(&process.pid));
    let charged_bytes =
        charged.map_or(0, |charged| charged.total_bytes.saturating_sub(bytes_at_guests(&deputies, charged)));
    // The cgroup lacks what others have allocated, such as shared memory that a warden has brought home, so the mapped
    // pages count too. Resident sizes are cheap to read and an upper bound, if the first thread is there to show them.
    let mut mapped_bytes = at_home.iter().map(|process| process.non_file_bytes()).sum();
    if away.total_bytes_with_home(mapped_bytes) > limited.limit_bytes
        || at_home.iter().any(|process| process.zombie)
    {
        let measured = at_home.iter().filter_map(|process| ProcessMemory::measure(process.pid));
        mapped_bytes = measured.map(|memory| memory.proportional_bytes).sum();
    }
    let used_bytes = away.total_bytes_with_home(mapped_bytes.max(charged_bytes));
    Some(Measurement { limited, started, used_bytes })
}

/// Returns how much of the memory that is charged at home may be a stale copy of what guests report.
fn bytes_at_guests(deputies: &[&Process], charged: ChargedMemory) -> u64 {
    let mappings = deputies.iter().flat_map(|deputy| procfs::maps(deputy.pid).unwrap_or_default());
    let shared_bytes: u64 = mappings.filter(|map| map.shared).map(|map| map.end - map.start).sum();
    deputies.iter().map(|deputy| deputy.anon_bytes).sum::<u64>() + shared_bytes.min(charged.shared_bytes)
}

/// Kills the processes of an attempt, which then has the result `end`.
pub(super) async fn kill_with_result(record: TaskRecord, started: StartedProcess, end: AttemptEnd) {
    let program = started.clone();
    let announce = move || {
        if let Err(error) = record.request_stop_with_result(&end) {
            tracing::warn!(%error, "cannot record why process {} is being killed", program.pid);
            reconcile::announce_stop(&record, &program);
        }
    };
    // The processes must end even if that thread has panicked.
    let _ = tokio::task::spawn_blocking(announce).await;
    tree::kill_after(&started, Duration::ZERO).await;
}

/// Limits the memory measurements of one user's tasks to 1/N of a core's time.
const CPU_BUDGET_DIVISOR: u32 = 10;
