//! Replays the decisions that agents have made for the workloads of the benchmark.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use farm::replay::{Decision, parse};
use policy::balance::Tunables;

/// Returns each decision with the name of its workload. Every workload must have a recording.
fn decisions() -> Vec<(String, Decision)> {
    let farm = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut all = Vec::new();
    for entry in fs::read_dir(farm.join("../workloads/programs")).expect("the workloads must exist").flatten()
    {
        let Some(name) =
            entry.file_name().to_str().and_then(|name| Some(name.strip_suffix(".sh")?.to_owned()))
        else {
            continue;
        };
        let text = fs::read_to_string(farm.join(format!("recordings/{name}.jsonl"))).unwrap_or_default();
        let decisions = parse(&text).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(!decisions.is_empty(), "run `cluster-tests/workloads/run --record {name}`");
        all.extend(decisions.into_iter().map(|decision| (name.clone(), decision)));
    }
    all
}

fn changes(decisions: &[(String, Decision)], tunables: Tunables) -> Vec<String> {
    let describe = |(name, decision): &(String, Decision)| {
        let (Decision { pid, verdict, target, .. }, new) = (decision, decision.change_with(tunables)?);
        Some(format!("{name}: process {pid} had {:?}, and now has {new:?}", (verdict, target)))
    };
    decisions.iter().filter_map(describe).collect()
}

#[test]
fn the_policy_decides_as_recorded() {
    let decisions = decisions();
    let changes = changes(&decisions, Tunables::default());
    assert!(changes.is_empty(), "if this is intended, record these workloads again: {changes:#?}");
    let verdicts: BTreeSet<&str> = decisions.iter().map(|(_, decision)| decision.verdict.as_str()).collect();
    for expected in ["leave", "leave_young", "coordinator", "loading", "too_short", "too_wide", "no_gain"] {
        assert!(verdicts.contains(expected), "no recording has `{expected}`: {verdicts:?}");
    }
}

#[test]
fn a_replay_notices_a_changed_threshold() {
    let (decisions, today) = (decisions(), Tunables::default());
    for changed in [
        Tunables { benefit_min_s: 2.0 * today.benefit_min_s, ..today },
        Tunables { cpu_used_min_s: 2.0 * today.cpu_used_min_s, ..today },
        Tunables { min_stay: 2 * today.min_stay, ..today },
        Tunables { remote_cost_ratio_max: today.remote_cost_ratio_max / 2.0, ..today },
    ] {
        assert!(!changes(&decisions, changed).is_empty(), "{changed:#?}");
    }
}
