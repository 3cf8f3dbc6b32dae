//! The scheduling policies that the simulator compares.

use std::time::Duration;

use policy::balance::Tunables;

/// A policy that decides where jobs run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Policy {
    /// The unreachable ideal: one shared machine with all CPUs, where migration is free.
    Ideal,
    /// This project's policy.
    Homing,
    /// This project's policy with profiles from earlier runs of each program.
    HomingProfile,
    /// Every job runs where it was submitted.
    HomeOnly,
    /// Every job runs on a random node.
    Random,
    /// Every job runs on the least loaded node that its home knows.
    LeastLoaded,
    /// Like `LeastLoaded`, but the target may refuse the job.
    LeastLoadedHandshake,
    /// This project's initial placement, without migration.
    StretchPlacement,
    /// Every job runs on the less loaded of two random nodes, which are queried directly.
    PowerOfTwo,
    /// Placement by opportunity cost: E-PVM (Amir et al., 2000).
    EPvm,
    /// Placement and migration by opportunity cost: Enhanced MOSIX (Amir et al., 2000).
    EMosix,
    /// Least-loaded placement and migration by process age (Harchol-Balter and Downey, 1996).
    HarcholBalter,
}

impl Policy {
    /// All policies, in the order in which reports list them.
    pub const ALL: [Policy; 12] = [
        Policy::Ideal,
        Policy::Homing,
        Policy::HomingProfile,
        Policy::HomeOnly,
        Policy::Random,
        Policy::LeastLoaded,
        Policy::LeastLoadedHandshake,
        Policy::StretchPlacement,
        Policy::PowerOfTwo,
        Policy::EPvm,
        Policy::EMosix,
        Policy::HarcholBalter,
    ];

    /// Returns the policy's name on the command line and in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Policy::Ideal => "ideal",
            Policy::Homing => "homing",
            Policy::HomingProfile => "homing-profile",
            Policy::HomeOnly => "home-only",
            Policy::Random => "random",
            Policy::LeastLoaded => "least-loaded",
            Policy::LeastLoadedHandshake => "least-loaded-handshake",
            Policy::StretchPlacement => "stretch-placement",
            Policy::PowerOfTwo => "power-of-two",
            Policy::EPvm => "e-pvm",
            Policy::EMosix => "e-mosix",
            Policy::HarcholBalter => "harchol-balter",
        }
    }

    /// Looks up a policy by name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Policy> {
        Policy::ALL.into_iter().find(|policy| policy.name() == name)
    }

    /// Returns whether the policy uses gossiped load information.
    #[must_use]
    pub fn uses_gossip(self) -> bool {
        !matches!(self, Policy::Ideal | Policy::HomeOnly | Policy::Random | Policy::PowerOfTwo)
    }

    /// Returns whether the policy migrates running jobs.
    #[must_use]
    pub fn migrates(self) -> bool {
        matches!(self, Policy::Homing | Policy::HomingProfile | Policy::EMosix | Policy::HarcholBalter)
    }

    /// Returns the policy's tuning parameters. Policies that migrate by load alone use their authors' longer check
    /// interval and residency time, which suit them better than this project's defaults.
    #[must_use]
    pub fn tunables(self) -> Tunables {
        let defaults = Tunables::default();
        match self {
            Policy::EMosix | Policy::HarcholBalter => Tunables {
                balance_interval: Duration::from_secs(1),
                min_stay: Duration::from_secs(10),
                ..defaults
            },
            _ => defaults,
        }
    }
}
