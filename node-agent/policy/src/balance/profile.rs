//! Program profiles: predicts the resource usage of a program's next run from its earlier runs.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::fair_share::key_to_evict;

/// Resource usage of one finished run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// CPU-seconds that the run used, scaled to a CPU of speed 1.
    pub cpu_s: f64,
    /// System calls that were or would have been forwarded home, per CPU-second.
    pub calls_per_cpu_s: f64,
    /// Peak memory, in MiB.
    pub mem_mib: f64,
}

/// Predicted resource usage of the next run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PredictedUsage {
    /// Median rate of forwarded calls in recent runs, per CPU-second.
    pub calls_per_cpu_s: f64,
    /// 75th percentile of the peak memory in recent runs, in MiB.
    pub mem_mib: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Profile {
    runs: u64,
    /// Unused, but releases up to 0.3.0 cannot load a profile without it.
    lifetimes: Vec<u32>,
    recent: Vec<Run>,
    /// Value of `Profiles::clock` at the last run, for evicting the least recently run program.
    used: u64,
}

/// Profiles of the programs run on this home, keyed by program and user. Serialized as part of the agent's state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Profiles {
    programs: HashMap<String, Profile>,
    /// Number of runs recorded so far, which serves as a logical clock.
    clock: u64,
}

impl Profiles {
    /// Records a finished run of the program `key`. A run with invalid figures is ignored.
    pub fn record_run(&mut self, key: &str, run: Run) {
        let figures = [run.cpu_s, run.calls_per_cpu_s, run.mem_mib];
        if key.len() > KEY_BYTES_MAX || figures.iter().any(|figure| !figure.is_finite() || *figure < 0.0) {
            return;
        }
        self.clock += 1;
        if self.programs.len() >= PROGRAMS_MAX && !self.programs.contains_key(key) {
            self.make_room();
        }
        let profile = self.programs.entry(key.to_owned()).or_default();
        profile.used = self.clock;
        profile.runs += 1;
        if profile.recent.len() == PROFILE_RUNS_MAX {
            profile.recent.remove(0);
        }
        profile.recent.push(run);
    }

    /// Predicts the next run of a program. Returns `None` until enough runs are known.
    #[must_use]
    pub fn predict(&self, key: &str) -> Option<PredictedUsage> {
        let profile = self.usable_profile(key)?;
        // A short run shows only the program's startup, not its steady state.
        let runs = || profile.recent.iter().filter(|run| run.cpu_s >= TYPICAL_RUN_MIN_CPU_S);
        let mut calls: Vec<f64> = runs().map(|run| run.calls_per_cpu_s).collect();
        let mut memory: Vec<f64> = runs().map(|run| run.mem_mib).collect();
        calls.sort_by(f64::total_cmp);
        memory.sort_by(f64::total_cmp);
        let calls_per_cpu_s = *calls.get(calls.len() / 2)?;
        Some(PredictedUsage { calls_per_cpu_s, mem_mib: *memory.get(memory.len() * 3 / 4)? })
    }

    /// Returns the CPU-seconds of this program's recent runs, or nothing until enough of them are known.
    #[must_use]
    pub fn recent_cpu_s(&self, key: &str) -> Vec<f64> {
        self.usable_profile(key).iter().flat_map(|profile| &profile.recent).map(|run| run.cpu_s).collect()
    }

    /// Releases up to 0.2.0 have saved one profile for all users, which serves a user until their own is usable.
    fn usable_profile(&self, key: &str) -> Option<&Profile> {
        let usable = |key| self.programs.get(key).filter(|profile| profile.runs >= PREDICTION_RUNS_MIN);
        usable(key).or_else(|| usable(key.split_once(USER_SEPARATOR)?.0))
    }

    fn make_room(&mut self) {
        let entries = self
            .programs
            .iter()
            .map(|(key, profile)| (key, key.split_once(USER_SEPARATOR).map(|(_, user)| user), profile.used));
        if let Some(key) = key_to_evict(entries).cloned() {
            self.programs.remove(&key);
        }
    }
}

/// Separates the program from the user in a key.
pub const USER_SEPARATOR: char = '/';

/// Minimum number of runs before a profile is used.
const PREDICTION_RUNS_MIN: u64 = 3;

/// CPU-seconds that a run must have used for its call rate and memory size to count as typical of its program.
const TYPICAL_RUN_MIN_CPU_S: f64 = 0.5;

/// Number of recent runs kept per program; older runs do not affect the prediction.
const PROFILE_RUNS_MAX: usize = 20;

/// Maximum number of programs in each of a home's tables, for all users together.
pub const PROGRAMS_MAX: usize = 4096;

/// Maximum length of the key that identifies a program's profile, in bytes.
const KEY_BYTES_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    impl Profiles {
        fn runs(&self, key: &str) -> u64 {
            self.programs.get(key).map_or(0, |profile| profile.runs)
        }
    }

    #[test]
    fn users_share_only_the_profile_of_an_earlier_release() {
        let mut profiles = Profiles::default();
        for (key, cpu_s) in [("cc", 0.5), ("cc/1000", 30.0)].repeat(3) {
            profiles.record_run(key, Run { cpu_s, calls_per_cpu_s: 0.0, mem_mib: 1.0 });
        }
        assert_eq!(["cc/1000", "cc/1001"].map(|key| profiles.recent_cpu_s(key)), [[30.0; 3], [0.5; 3]]);
    }

    #[test]
    fn profile_is_used_after_three_runs() {
        let mut profiles = Profiles::default();
        for mem_mib in [100.0, 200.0, 300.0, 400.0] {
            let has_prediction = profiles.predict("cc").is_some();
            assert_eq!(has_prediction, mem_mib > 300.0);
            profiles.record_run("cc", Run { cpu_s: 3.0, calls_per_cpu_s: 10.0 * mem_mib, mem_mib });
        }
        assert_eq!(profiles.predict("cc"), Some(PredictedUsage { calls_per_cpu_s: 3000.0, mem_mib: 400.0 }));
        assert_eq!(profiles.runs("cc"), 4);
        assert_eq!(profiles.recent_cpu_s("cc"), [3.0; 4]);
    }

    #[test]
    fn prediction_follows_recent_runs() {
        let mut profiles = Profiles::default();
        for run in 0..40 {
            let calls_per_cpu_s = if run < 20 { 9000.0 } else { 1.0 };
            profiles.record_run("cc", Run { cpu_s: 1e9, calls_per_cpu_s, mem_mib: 1.0 });
        }
        assert_eq!(profiles.predict("cc").unwrap().calls_per_cpu_s, 1.0);
        profiles.record_run("cc", Run { cpu_s: f64::NAN, calls_per_cpu_s: 1.0, mem_mib: 1.0 });
        assert_eq!(profiles.runs("cc"), 40);
    }

    #[test]
    fn the_store_is_bounded() {
        let mut profiles = Profiles::default();
        profiles.record_run("cc/1000", Run { cpu_s: 1.0, calls_per_cpu_s: 1.0, mem_mib: 1.0 });
        for program in 0..PROGRAMS_MAX + 10 {
            profiles.record_run(&program.to_string(), Run { cpu_s: 1.0, calls_per_cpu_s: 1.0, mem_mib: 1.0 });
        }
        assert_eq!(profiles.programs.len(), PROGRAMS_MAX);
        assert_eq!(profiles.runs("0"), 0);
        assert_eq!(profiles.runs("cc/1000"), 1, "another user's profile must stay");
    }

    #[test]
    fn the_last_twenty_runs_count() {
        let mut profiles = Profiles::default();
        for run in 1..=21 {
            profiles.record_run("cc", Run { cpu_s: f64::from(run), calls_per_cpu_s: 1.0, mem_mib: 1.0 });
        }
        assert_eq!(profiles.recent_cpu_s("cc"), (2..=21).map(f64::from).collect::<Vec<_>>());
    }
}
