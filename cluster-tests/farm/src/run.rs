//! Runs several policies on several seeds and summarizes the results.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use serde::Serialize;

use super::outcome::{Outcome, mean, quantile};
use super::policy::Policy;
use super::workload::{Scenario, Workload};
use super::world::simulate;

/// The set of simulations to run.
#[derive(Clone, Debug)]
pub struct Options {
    /// One scenario for each seed.
    pub scenarios: Vec<Scenario>,
    /// The policies to run on each scenario.
    pub policies: Vec<Policy>,
    /// Number of simulations to run in parallel.
    pub threads: usize,
}

/// Results of one policy across all seeds.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// Name of the policy.
    pub policy: &'static str,
    /// Mean slowdown of all jobs: response time divided by the run time alone on the fastest CPU.
    pub mean_slowdown: f64,
    /// 99th percentile of the slowdown of all jobs.
    pub p99: f64,
    /// Mean slowdown of the jobs with at least 10 s of work.
    pub mean_long: f64,
    /// 99th percentile of the slowdown of the jobs with at least 10 s of work.
    pub p99_long: f64,
    /// Completed migrations per job.
    pub migrations_per_job: f64,
    /// Number of migrations back to a previous node within a minute, unless they undo the only migration of that minute.
    pub returns: usize,
    /// Number of migrations before the minimum residency time had passed.
    pub hasty: usize,
    /// Fraction of the total node time during which memory was overcommitted.
    pub overcommit: f64,
    /// Makespan of a burst divided by its lower bound; `None` if no burst was simulated.
    pub makespan_ratio: Option<f64>,
    /// Every slowdown, for plots.
    #[serde(skip)]
    pub slowdowns: Vec<f64>,
}

/// Runs every policy on every scenario. The makespan ratios refer to these scenarios, whether or not they are bursts.
///
/// # Panics
/// Panics if a simulation panics.
#[must_use]
pub fn run(options: &Options) -> Vec<Summary> {
    let workloads: Vec<Workload> = options.scenarios.iter().map(Workload::generate).collect();
    let seeds = workloads.len();
    let next = AtomicUsize::new(0);
    let outcomes: Mutex<Vec<Option<(Outcome, f64)>>> = Mutex::new(vec![None; seeds * options.policies.len()]);
    thread::scope(|scope| {
        for _ in 0..options.threads.max(1) {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let Some(policy) = options.policies.get(number / seeds.max(1)) else { break };
                    let workload = &workloads[number % seeds];
                    let outcome = simulate(&options.scenarios[number % seeds], workload, *policy);
                    let ratio = outcome.makespan_s / workload.makespan_min_s();
                    outcomes.lock().expect("a simulation thread panicked")[number] = Some((outcome, ratio));
                }
            });
        }
    });
    let outcomes = outcomes.into_inner().expect("a simulation thread panicked");
    let outcomes_of =
        |number: usize| outcomes[number * seeds..][..seeds].iter().flatten().collect::<Vec<_>>();
    options
        .policies
        .iter()
        .enumerate()
        .map(|(number, policy)| summary(*policy, &outcomes_of(number)))
        .collect()
}

fn summary(policy: Policy, outcomes: &[&(Outcome, f64)]) -> Summary {
    let slowdowns: Vec<f64> = outcomes.iter().flat_map(|(outcome, _)| outcome.slowdowns.clone()).collect();
    let long: Vec<f64> = outcomes.iter().flat_map(|(outcome, _)| outcome.long_job_slowdowns()).collect();
    let migrations: usize = outcomes.iter().map(|(outcome, _)| outcome.migrations).sum();
    let mean_of = |value: fn(&(Outcome, f64)) -> f64| {
        mean(&outcomes.iter().map(|outcome| value(outcome)).collect::<Vec<_>>())
    };
    #[expect(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]
    let migrations_per_job = migrations as f64 / slowdowns.len().max(1) as f64;
    Summary {
        policy: policy.name(),
        mean_slowdown: mean(&slowdowns),
        p99: quantile(&slowdowns, 0.99),
        mean_long: mean(&long),
        p99_long: quantile(&long, 0.99),
        migrations_per_job,
        returns: outcomes.iter().map(|(outcome, _)| outcome.returns).sum(),
        hasty: outcomes.iter().map(|(outcome, _)| outcome.early_moves).sum(),
        overcommit: mean_of(|(outcome, _)| outcome.overcommit),
        makespan_ratio: Some(mean_of(|(_, ratio)| *ratio)),
        slowdowns,
    }
}
