//! Estimates how much faster a run or a job was than it would have been at its home alone.

use serde::{Deserialize, Serialize};

/// Home's observations of a run. The gain is derived later, because guests can report CPU time after the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GainBasis {
    /// Home's CPUs, in thousandths.
    pub home_millicores: u32,
    /// The CPU time that home would have needed for the work at guests, as a percentage of the time used there.
    pub away_work_percent: u32,
    /// The time that home alone would have needed beyond that for the CPU work, because the run left CPUs idle.
    pub slack_ms: u64,
    /// The time that the run has lost by waiting for forwarded calls.
    pub call_wait_ms: u64,
    /// The obstacle that has limited the run for the longest time.
    pub obstacle: Option<RunObstacle>,
    /// The coverage of the run's processes, if any was away with recovery on.
    #[serde(default, with = "transport::wire::added", skip_serializing_if = "crate::format::is_default")]
    pub coverage: Option<RunCoverage>,
}

/// How well recovery has protected a run against the loss of a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunCoverage {
    /// The share of their time away in which its processes were covered.
    pub covered_percent: u32,
    /// The most work that the loss of a guest would have repeated at any time.
    pub point_age_max_ms: u64,
    /// Number of recoveries.
    pub recoveries: u32,
}

/// A reason why a run has not used more of the cluster. It contains nothing private.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunObstacle {
    /// The run had too few busy processes for the free cores.
    FewProcesses,
    /// The work was done by the threads of one process.
    Threads,
    /// The processes ended before a migration could pay.
    ShortProcesses,
    /// The processes were still loading their libraries.
    Loading,
    /// The processes made too many system calls or remote accesses.
    Calls,
    /// The processes could only migrate together.
    SharedMemory,
    /// The processes had a writable shared mapping of a file.
    SharedFile,
    /// The processes could not migrate for another reason.
    CannotMigrate,
    /// The processes were pinned.
    Pinned,
    /// No other node was open to the run and had a free core.
    NoFreeNode,
    /// Load balancing was off at home.
    BalancingOff,
    /// The balancer kept busy processes at home for none of these reasons.
    NoGainExpected,
}

impl GainBasis {
    /// Returns the estimated time at home alone, as a percentage of the elapsed time.
    #[must_use]
    pub fn gain_percent(&self, elapsed_ms: u64, home_cpu_ms: u64, away_cpu_ms: u64) -> u32 {
        if away_cpu_ms == 0 || elapsed_ms == 0 {
            return 100;
        }
        let work_ms =
            u128::from(home_cpu_ms) + u128::from(away_cpu_ms) * u128::from(self.away_work_percent) / 100;
        let alone_ms = work_ms * 1000 / u128::from(self.home_millicores.max(1)) + u128::from(self.slack_ms);
        // The slack of the last seconds is unknown.
        let alone_ms = alone_ms.max(elapsed_ms.saturating_sub(self.call_wait_ms).into());
        u32::try_from(alone_ms * 100 / u128::from(elapsed_ms)).unwrap_or(u32::MAX)
    }
}

impl RunObstacle {
    /// Returns the obstacle as a sentence for the user.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::FewProcesses => "it had too few busy processes for the free cores",
            Self::Threads => "it computed in the threads of one process, which stay on one node",
            Self::ShortProcesses => "the processes that stayed at home were too short to migrate",
            Self::Loading => "its processes spent much of the time loading libraries, which they do at home",
            Self::Calls => "its processes made many system calls, which are slower away from home",
            Self::SharedMemory => "its processes shared writable memory, which kept them together",
            Self::SharedFile => "its processes mapped a file for writing, which kept them at home",
            Self::CannotMigrate => "its processes could not migrate",
            Self::Pinned => "its processes were pinned",
            Self::NoFreeNode => "no other node had a free core for it",
            Self::BalancingOff => "load balancing is off at its home",
            Self::NoGainExpected => "the balancer expected no gain from migrating more of its processes",
        }
    }

    /// Returns what the user can do about the obstacle.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::FewProcesses => {
                "start as many workers as `homing nproc` prints, as `--cores all` does; otherwise split long tasks and \
                 shorten the serial parts"
            }
            Self::Threads => "use worker processes instead of threads",
            Self::ShortProcesses => "give each process more work, for example several files at once",
            Self::Loading => "give each worker more work, or load the libraries before forking the workers",
            Self::Calls => "use longer tasks, and read and write in larger blocks",
            Self::SharedMemory => "let the workers return their results instead of writing to shared memory",
            Self::SharedFile => {
                "for Open MPI, use `homing run --cores all`; otherwise map the file read-only"
            }
            Self::CannotMigrate | Self::NoGainExpected => {
                "ask `homing why PID` about a busy process while it runs"
            }
            Self::Pinned => "release them with `homing unpin PID`",
            Self::NoFreeNode => "check `homing nodes`, or wait for free cores with `homing submit`",
            Self::BalancingOff => "ask root to start the agent without --no-balance",
        }
    }
}
