//! Balancing decisions with the source's and the target's figures, as shown by `homing why` and `homing events`.

use serde::{Deserialize, Serialize};

use super::load::{NodeLoad, NodeNumber};
use super::payback::MIGRATION_FIXED_COST_S;

/// Reason for migrating a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Cause {
    /// The process gains more than the migration costs.
    Benefit,
    /// The node is running out of memory.
    Memory,
    /// The node's owner is using the machine.
    Owner,
    /// The node is being drained.
    Drain,
    /// The process is recalled home, at a user's request or because the guest failed.
    Recall,
    /// The process has just started on an overloaded home node.
    Start,
}

impl Cause {
    /// Returns whether the migration is optional load balancing, as opposed to an eviction or a recall.
    #[must_use]
    pub fn is_load_balancing(self) -> bool {
        matches!(self, Cause::Benefit | Cause::Memory | Cause::Start)
    }
}

/// Estimated benefit and cost of a migration, in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Estimate {
    /// CPU-seconds that the process is still expected to need.
    pub remaining_s: f64,
    /// Time that the remaining work would take on the current node.
    pub here_s: f64,
    /// Time that the remaining work would take on the target.
    pub there_s: f64,
    /// Time gained by the other processes on the source, minus the time lost by those on the target.
    pub others_s: f64,
    /// Penalty for taking the target node's last free cores, in seconds, which is subtracted from the migration's
    /// benefit.
    pub price_s: f64,
    /// Time for which the process is frozen.
    pub freeze_s: f64,
    /// Duration of the memory transfer.
    pub transfer_s: f64,
    /// Net seconds that the migration saves, after subtracting `price_s` and `freeze_s`.
    pub benefit_s: f64,
    /// Cost of the migration.
    pub cost_s: f64,
    /// Value that `benefit_s` must exceed for the migration to happen.
    pub threshold_s: f64,
}

impl Estimate {
    /// Returns whether the benefit exceeds the threshold.
    #[must_use]
    pub fn is_worthwhile(&self) -> bool {
        self.benefit_s > self.threshold_s
    }

    /// Returns the benefit per second of cost, by which candidate migrations are ranked. The cost has a lower bound, so that
    /// tiny ones do not dominate the ratio.
    pub(super) fn benefit_per_cost(&self) -> f64 {
        self.benefit_s / self.cost_s.max(MIGRATION_FIXED_COST_S)
    }
}

/// The reason and the figures behind the decision to migrate a process.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MigrationDecision {
    /// Reason why a migration was considered.
    pub cause: Cause,
    /// Load of the node on which the process runs.
    pub source: NodeLoad,
    /// Load that the target itself reported.
    pub target: NodeLoad,
    /// The migration's benefit and cost, as estimated by the source node.
    pub source_estimate: Estimate,
    /// The migration's benefit and cost, as estimated by the target node.
    pub target_estimate: Estimate,
}

impl MigrationDecision {
    /// Returns the cause in a few words, then `; ` and the figures of both nodes. `name` maps a node number to its name.
    #[must_use]
    pub fn describe(&self, name: impl Fn(NodeNumber) -> String) -> String {
        let target = &self.target;
        let (source_name, target_name) = (name(self.source.node), name(target.node));
        let numbers = match self.cause {
            Cause::Memory => {
                let [source, target] = [&self.source, target].map(|side| 100.0 * side.memory_used_fraction());
                format!("memory {source:.0} % full at {source_name}, {target:.0} % with it at {target_name}")
            }
            cause => {
                let without = if cause == Cause::Start { " without it" } else { "" };
                let (source, target) = (format_cpu_load(&self.source), format_cpu_load(target));
                format!(
                    "load {source} cores at {source_name}{without}, {target} cores with it at {target_name}"
                )
            }
        };
        let gain = match self.cause {
            Cause::Benefit => {
                let Estimate { benefit_s, threshold_s, .. } = self.source_estimate;
                let target_benefit_s = self.target_estimate.benefit_s;
                format!(
                    "; saves {benefit_s:.1} s as estimated by {source_name}, {target_benefit_s:.1} s as estimated by \
                     {target_name}, threshold {threshold_s:.1} s"
                )
            }
            Cause::Start => {
                let Estimate { here_s, there_s, .. } = self.target_estimate;
                format!(
                    "; each CPU-second costs it and other processes {here_s:.1} s here, {there_s:.1} s there"
                )
            }
            Cause::Memory | Cause::Owner | Cause::Drain | Cause::Recall => String::new(),
        };
        format!("{}; {numbers}{gain}", self.cause_in_words(&source_name))
    }

    fn cause_in_words(&self, source: &str) -> String {
        match self.cause {
            Cause::Benefit if self.source.demand() > self.source.cores() => format!("{source} is overloaded"),
            Cause::Benefit => "it runs faster there".to_owned(),
            Cause::Start => format!("{source} is busy"),
            Cause::Memory => format!("{source} is low on memory"),
            Cause::Owner => format!("the owner is using {source}"),
            Cause::Drain => format!("{source} is being drained"),
            Cause::Recall => "its home has recalled it".to_owned(),
        }
    }
}

/// Formats demand and core count, for example `3.0 on 2`.
fn format_cpu_load(load: &NodeLoad) -> String {
    // Show decimals only if the core count is fractional.
    format!("{:.1} on {}", load.demand(), (load.cores() * 100.0).round() / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_precedes_the_figures_of_both_nodes() {
        let node = |number| NodeLoad::new(NodeNumber(number), 2.0, 1.0, 1000.0).unwrap();
        let load = |number, demand| node(number).with_load(demand, 100.0).unwrap();
        let estimate = |benefit_s| Estimate { benefit_s, threshold_s: 0.56, ..Estimate::default() };
        let decision = MigrationDecision {
            cause: Cause::Benefit,
            source: load(1, 6.0),
            target: load(2, 1.5),
            source_estimate: estimate(35.12),
            target_estimate: estimate(34.0),
        };
        let name = |number: NodeNumber| format!("n{}", number.0);
        assert_eq!(
            decision.describe(name),
            "n1 is overloaded; load 6.0 on 2 cores at n1, 1.5 on 2 cores with it at n2; saves 35.1 s as estimated by \
             n1, 34.0 s as estimated by n2, threshold 0.6 s"
        );
        let memory = MigrationDecision { cause: Cause::Memory, ..decision };
        assert_eq!(memory.describe(name), "n1 is low on memory; memory 10 % full at n1, 10 % with it at n2");
    }
}
