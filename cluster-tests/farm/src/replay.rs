//! Repeats the decisions that real agents have recorded, with today's rules.
//!
//! `cluster-tests/workloads/run --record` makes the recordings. A replay shows which decisions a change to the rules
//! affects, but not what would have followed from them.

use policy::balance::facts::{AwayFamily, Facts, Resident, Restraint, Surroundings, YoungProcess};
use policy::balance::{Cause, NodeNumber, Tunables, decide};
use serde::Deserialize;

/// One line of a recording.
#[derive(Debug, Deserialize)]
pub struct Decision {
    /// The PID of the process at its home.
    pub pid: u32,
    /// The code of the agent's verdict.
    pub verdict: String,
    /// The node that the agent preferred.
    pub target: Option<NodeNumber>,
    facts: OwnedFacts,
    restraints: Vec<Restraint>,
    bandwidth_mib_s: f64,
    base_freeze_s: f64,
}

#[derive(Debug, Deserialize)]
enum OwnedFacts {
    Here(Resident, Surroundings),
    Away(AwayFamily, Surroundings),
    Young(YoungProcess),
    Requested { cause: Cause, is_away: bool },
}

/// Parses a recording.
///
/// # Errors
/// Fails if a line is malformed, or lacks a fact that has no default.
pub fn parse(recording: &str) -> serde_json::Result<Vec<Decision>> {
    recording.lines().map(serde_json::from_str).collect()
}

impl Decision {
    /// Decides again with these tunables, and returns the new verdict's code and target if they differ from the recorded
    /// ones.
    #[must_use]
    pub fn change_with(&self, tunables: Tunables) -> Option<(&'static str, Option<NodeNumber>)> {
        let facts = match &self.facts {
            OwnedFacts::Here(resident, node) => Facts::Here(resident, node),
            OwnedFacts::Away(family, home) => Facts::Away(family, home),
            OwnedFacts::Young(process) => Facts::Young(process),
            &OwnedFacts::Requested { cause, is_away } => Facts::Requested { cause, is_away },
        };
        let Decision { bandwidth_mib_s, base_freeze_s, .. } = *self;
        let verdict =
            decide(facts, &self.restraints, &Tunables { bandwidth_mib_s, base_freeze_s, ..tunables });
        Some((verdict.code(), verdict.target())).filter(|new| *new != (self.verdict.as_str(), self.target))
    }
}
