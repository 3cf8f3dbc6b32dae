//! Decides whether a process will run long enough to repay the CPU time that its migration costs its home.
//!
//! The CPU of an overloaded home is the bottleneck of a build or a script: home captures and sends the memory, and then
//! executes every forwarded call. Migrating a short process can therefore cost home more than finishing it there.

use serde::{Deserialize, Serialize};

use super::tunables::Tunables;

/// Resource usage of a process at home that might migrate, including the processes that share its memory.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CandidateUsage {
    /// CPU-seconds used so far.
    pub cpu_used_s: f64,
    /// CPU-seconds demanded so far, whether the process ran or waited for a core.
    pub cpu_demanded_s: f64,
    /// Resident memory, in MiB.
    pub mem_mib: f64,
    /// Calls that would be forwarded, per CPU-second.
    pub calls_per_cpu_s: f64,
    /// The writes among them. They count twice, because the file cache answers many of the other calls without home.
    pub writes_per_cpu_s: f64,
}

/// System calls per CPU-second.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CallRates {
    /// Calls that would be forwarded home.
    pub calls_per_cpu_s: f64,
    /// The write calls among them.
    pub writes_per_cpu_s: f64,
}

/// Returns the age of a process that has done `work_s` CPU-seconds of work. On an overloaded node processes accumulate
/// little CPU time, and one that has been runnable for long is unlikely to exit soon either.
#[must_use]
pub fn age_s(work_s: f64, cpu_demanded_s: f64, tunables: &Tunables) -> f64 {
    work_s.max((cpu_demanded_s / RUNNABLE_TO_CPU_TIME_RATIO).min(tunables.cpu_used_min_s))
}

/// Returns whether the candidate's predicted remaining CPU time is several times the CPU time that its migration would
/// cost home.
///
/// `earlier_s` holds the CPU-seconds of earlier runs of the same program, and is empty if too few are known.
#[must_use]
pub fn repays_migration_cost(candidate: &CandidateUsage, earlier_s: &[f64], tunables: &Tunables) -> bool {
    let remaining_s = predict_remaining_cpu_s(candidate, earlier_s);
    // Each guest keeps the libraries of a program that runs repeatedly, so all its runs share the cost of sending them.
    let cpu_s_per_mib =
        if earlier_s.is_empty() { LIBRARY_SEND_CPU_S_PER_MIB } else { KNOWN_PROGRAM_CPU_S_PER_MIB };
    let migration_s = migration_cpu_s(candidate.mem_mib, cpu_s_per_mib, tunables);
    let calls_s =
        FORWARDED_CALL_CPU_S * (candidate.calls_per_cpu_s + candidate.writes_per_cpu_s) * remaining_s;
    remaining_s >= WORK_TO_COST_RATIO_MIN * (migration_s + calls_s)
}

/// Returns whether a family at a guest has done so much work that another migration wastes little, even if it ends at once. The
/// guest knows no earlier runs, and gets idle neighbours just when the equal tasks of a farm are about to end.
pub(super) fn has_earned_another_migration(age_s: f64, mem_mib: f64, tunables: &Tunables) -> bool {
    age_s >= WORK_PER_FURTHER_MIGRATION_MIN * first_migration_cpu_s(mem_mib, tunables)
}

/// Returns the CPU-seconds of a migration to a guest that lacks the program's libraries.
pub(super) fn first_migration_cpu_s(mem_mib: f64, tunables: &Tunables) -> f64 {
    migration_cpu_s(mem_mib, LIBRARY_SEND_CPU_S_PER_MIB, tunables)
}

fn migration_cpu_s(mem_mib: f64, library_cpu_s_per_mib: f64, tunables: &Tunables) -> f64 {
    MIGRATION_FIXED_COST_S
        + library_cpu_s_per_mib * mem_mib.min(ASSUMED_LIBRARY_MIB)
        + (mem_mib - ASSUMED_LIBRARY_MIB).max(0.0) / tunables.bandwidth_mib_s
}

fn predict_remaining_cpu_s(candidate: &CandidateUsage, earlier_s: &[f64]) -> f64 {
    let CandidateUsage { cpu_used_s: age_s, cpu_demanded_s: demanded_s, .. } = *candidate;
    let mut longer: Vec<f64> = earlier_s.iter().copied().filter(|run_s| *run_s > age_s).collect();
    longer.sort_by(f64::total_cmp);
    match longer.get(longer.len() / 2) {
        Some(median_s) => median_s - age_s,
        // Run lengths are sampled, so each run was a little longer than recorded.
        None if earlier_s.iter().any(|run_s| 2.0 * run_s > age_s) => age_s,
        // On an overloaded node processes accumulate little CPU time, so part of their waiting counts as age.
        None => age_s.max(demanded_s / RUNNABLE_TO_CPU_TIME_RATIO),
    }
}

/// CPU-seconds that home spends on executing one forwarded call.
pub const FORWARDED_CALL_CPU_S: f64 = 50e-6;

/// Seconds that a process must be runnable, running or waiting for a core, to be credited with one CPU-second of use
/// when its remaining lifetime is estimated.
const RUNNABLE_TO_CPU_TIME_RATIO: f64 = 4.0;

/// CPU-seconds that any migration costs home.
pub(super) const MIGRATION_FIXED_COST_S: f64 = 0.02;

/// CPU-seconds that home spends to send one MiB of a process's libraries, whose size is [`ASSUMED_LIBRARY_MIB`].
const LIBRARY_SEND_CPU_S_PER_MIB: f64 = 0.005;

/// The same for a program whose libraries are in the guest's page store. It is the cost of the private pages among them.
const KNOWN_PROGRAM_CPU_S_PER_MIB: f64 = 0.001;

/// Amount of a process's memory, in MiB, that is assumed to be scattered pages of programs and libraries, which are
/// slow to send.
const ASSUMED_LIBRARY_MIB: f64 = 32.0;

/// Minimum ratio of the remaining work to the cost of a migration, or of the first adoptions.
pub(super) const WORK_TO_COST_RATIO_MIN: f64 = 3.0;

/// Minimum ratio of the work so far to the cost of a migration from a guest.
const WORK_PER_FURTHER_MIGRATION_MIN: f64 = 20.0;

#[cfg(test)]
mod tests {
    use super::*;

    const COMPILER: CandidateUsage = CandidateUsage {
        cpu_used_s: 0.05,
        cpu_demanded_s: 1.0,
        mem_mib: 30.0,
        calls_per_cpu_s: 500.0,
        writes_per_cpu_s: 0.0,
    };

    fn migrates(candidate: CandidateUsage, earlier_s: &[f64]) -> bool {
        repays_migration_cost(&candidate, earlier_s, &Tunables::default())
    }

    #[test]
    fn earlier_runs_decide_for_a_young_process() {
        assert!(migrates(COMPILER, &[5.0, 6.0, 4.0]));
        assert!(migrates(COMPILER, &[0.3, 0.1, 0.4]));
        assert!(!migrates(COMPILER, &[0.15, 0.1, 0.3]));
        assert!(
            !migrates(CandidateUsage { cpu_demanded_s: 60.0, ..COMPILER }, &[0.04, 0.03, 0.04]),
            "time spent waiting must not outweigh short earlier runs"
        );
        assert!(
            !migrates(CandidateUsage { cpu_used_s: 4.9, ..COMPILER }, &[5.0, 4.8, 4.9]),
            "a process that is about to exit must stay"
        );
    }

    #[test]
    fn a_process_that_outlives_the_short_runs_is_one_of_the_long_ones() {
        let mixed = [0.1, 0.2, 0.1, 0.2, 6.0];
        assert!(!migrates(COMPILER, &mixed));
        assert!(migrates(CandidateUsage { cpu_used_s: 0.25, ..COMPILER }, &mixed));
        assert!(migrates(CandidateUsage { cpu_used_s: 2.0, ..COMPILER }, &mixed[..4]));
    }

    #[test]
    fn unknown_process_migrates_sooner_if_it_is_small() {
        assert!(migrates(CandidateUsage { mem_mib: 4.0, ..COMPILER }, &[]));
        assert!(!migrates(COMPILER, &[]));
        assert!(migrates(CandidateUsage { cpu_demanded_s: 4.0, ..COMPILER }, &[]));
    }

    #[test]
    fn a_process_whose_calls_would_keep_home_busy_stays() {
        assert!(!migrates(CandidateUsage { cpu_used_s: 100.0, calls_per_cpu_s: 10_000.0, ..COMPILER }, &[]));
        let reader = CandidateUsage { cpu_used_s: 100.0, calls_per_cpu_s: 4000.0, ..COMPILER };
        assert!(migrates(reader, &[]));
        assert!(!migrates(CandidateUsage { writes_per_cpu_s: 4000.0, ..reader }, &[]));
    }
}
