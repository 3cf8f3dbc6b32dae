//! Checks the balancing policy and gossip against their goals on simulated nodes. The runs are shorter than those of
//! the `farm` command in the default tier.

use farm::{Options, Policy, Scenario, Summary, gossip, run};
use test_tier::{is_endurance, is_full};

#[path = "farm/recorded_counters.rs"]
mod recorded_counters;
#[path = "farm/recorded_decisions.rs"]
mod recorded_decisions;

/// Returns the reference workload of 256 nodes, cut to its first `short_s` seconds unless this is a full run.
fn reference(short_s: f64) -> Scenario {
    let full_scenario = Scenario::reference(256, 0.7, 1);
    Scenario { window_s: if is_full() { full_scenario.window_s } else { short_s }, ..full_scenario }
}

/// Simulates `scenario` under each policy, with three seeds with `--endurance` and one otherwise.
fn compare(policies: &[Policy], scenario: Scenario) -> Vec<Summary> {
    let seeds = if is_endurance() { 1..4 } else { 1..2 };
    let scenarios = seeds.map(|seed| Scenario { seed, ..scenario }).collect();
    let summaries = run(&Options { scenarios, policies: policies.to_vec(), threads: 2 });
    for summary in &summaries {
        let Summary { policy, mean_slowdown, mean_long, p99_long, migrations_per_job, .. } = summary;
        println!(
            "{policy}: mean {mean_slowdown:.3}, long {mean_long:.3}, p99 {p99_long:.2}, moves {migrations_per_job:.3}, \
             overcommit {:.4}, makespan {:.2}",
            summary.overcommit,
            summary.makespan_ratio.unwrap_or_default()
        );
    }
    summaries
}

#[test]
fn the_policy_meets_its_goals_on_256_nodes() {
    let policies =
        [Policy::Ideal, Policy::Homing, Policy::HomingProfile, Policy::StretchPlacement, Policy::EPvm];
    let all = compare(&policies, reference(250.0));
    let [ideal, homing, profile, placement, e_pvm] = &all[..] else {
        panic!("expected one summary per policy")
    };
    let ratio = |summary: &Summary, other: &Summary| summary.mean_slowdown / other.mean_slowdown;
    // Sanity check: the simulator does not make the baseline policies look worse than they should.
    if is_full() {
        assert!((1.15..=1.27).contains(&ideal.mean_slowdown));
        assert!((1.64..=1.82).contains(&placement.mean_slowdown));
        assert!((1.84..=2.03).contains(&e_pvm.mean_slowdown));
    }
    assert!(ratio(homing, ideal) <= SLOWDOWN_VS_IDEAL_MAX, "{}", ratio(homing, ideal));
    assert!(ratio(profile, ideal) <= PROFILED_SLOWDOWN_VS_IDEAL_MAX, "{}", ratio(profile, ideal));
    assert!(ratio(homing, placement) <= SLOWDOWN_VS_PLACEMENT_MAX, "{}", ratio(homing, placement));
    assert!(homing.p99_long <= 0.6 * placement.p99_long);
    assert!(ratio(homing, e_pvm) <= SLOWDOWN_VS_OPPORTUNITY_COST_MAX, "{}", ratio(homing, e_pvm));
    assert!(homing.migrations_per_job <= 0.25);
    for summary in [homing, profile] {
        assert_eq!(
            (summary.returns, summary.hasty),
            (0, 0),
            "{} moved jobs back or moved them again too soon",
            summary.policy
        );
    }
    assert!(homing.overcommit <= OVERCOMMIT_MAX, "{}", homing.overcommit);
}

#[test]
fn independent_jobs_run_as_fast_as_on_one_large_machine() {
    let all = compare(&[Policy::Ideal, Policy::Homing], Scenario { ties: false, ..reference(250.0) });
    let [ideal, homing] = &all[..] else { panic!("expected one summary per policy") };
    let (mean, long) = (homing.mean_slowdown / ideal.mean_slowdown, homing.mean_long / ideal.mean_long);
    assert!(
        mean <= INDEPENDENT_SLOWDOWN_MAX && long <= INDEPENDENT_LONG_SLOWDOWN_MAX,
        "slowdown relative to the ideal: {mean} for all jobs, {long} for long jobs"
    );
}

#[test]
fn a_burst_at_one_node_spreads_out() {
    let all = compare(&[Policy::Homing], Scenario::burst(256, 1));
    let ratio = all[0].makespan_ratio.unwrap();
    assert!(ratio <= BURST_MAKESPAN_MAX, "{ratio}");
}

#[test]
fn stale_gossip_barely_affects_slowdown() {
    let mean = |gossip_s| {
        let all = compare(&[Policy::Homing], Scenario { gossip_s, ..reference(100.0) });
        all[0].mean_slowdown
    };
    let (fresh, stale) = (mean(1.0), mean(8.0));
    assert!(
        stale <= STALE_GOSSIP_SLOWDOWN_MAX * fresh,
        "mean slowdown is {stale} with stale gossip and {fresh} with fresh gossip"
    );
}

#[test]
fn the_same_seed_gives_the_same_outcome() {
    let mean = || {
        let scenarios = vec![Scenario { window_s: 20.0, ..Scenario::reference(16, 0.7, 9) }];
        run(&Options { scenarios, policies: vec![Policy::Homing, Policy::EMosix], threads: 1 })
            .iter()
            .map(|summary| (summary.mean_slowdown.to_bits(), summary.migrations_per_job.to_bits()))
            .collect::<Vec<_>>()
    };
    assert_eq!(mean(), mean());
}

#[test]
fn gossip_is_as_fresh_among_many_nodes_as_among_few() {
    let nodes: &[usize] = if is_full() { &[256, 4096, 65_536] } else { &[256, 4096] };
    let mut sent = Vec::new();
    for nodes in nodes {
        let ages = gossip::measure(*nodes, 15, 0.05, 1);
        println!("{nodes} nodes: {ages:?}");
        assert!(ages.mean <= 1.3, "{nodes}: {ages:?}");
        sent.push(ages.bytes_sent);
    }
    assert!(sent.iter().all(|bytes| (bytes / sent[0] - 1.0).abs() < 0.03), "{sent:?}");
}

/// Maximum mean slowdown relative to the ideal policy.
const SLOWDOWN_VS_IDEAL_MAX: f64 = 1.20;

/// Maximum mean slowdown relative to the ideal policy when job profiles are used.
const PROFILED_SLOWDOWN_VS_IDEAL_MAX: f64 = 1.10;

/// Maximum mean slowdown relative to homing's initial placement without migration.
const SLOWDOWN_VS_PLACEMENT_MAX: f64 = 0.85;

/// Maximum mean slowdown relative to placement by opportunity cost.
const SLOWDOWN_VS_OPPORTUNITY_COST_MAX: f64 = 0.75;

/// Maximum mean slowdown, relative to the ideal policy, of jobs that neither call home nor communicate.
const INDEPENDENT_SLOWDOWN_MAX: f64 = 1.00;

/// The same limit for independent jobs of 10 s or more.
const INDEPENDENT_LONG_SLOWDOWN_MAX: f64 = 1.04;

/// Maximum fraction of node time during which memory is overcommitted.
const OVERCOMMIT_MAX: f64 = 0.005;

/// Maximum mean slowdown with gossip every 8 s, relative to gossip every second.
const STALE_GOSSIP_SLOWDOWN_MAX: f64 = 1.03;

/// Maximum makespan of a burst of jobs, relative to the lower bound for any schedule.
const BURST_MAKESPAN_MAX: f64 = 1.25;
