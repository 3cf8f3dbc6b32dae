//! Decides what limits a run at one instant.

use cluster::queue::RunObstacle;
use machine::reason::{Reason, ReasonCode};
use policy::balance::StayReason;

use super::RunConditions;

/// The load of a run and the cores that are open to it.
#[derive(Debug, Default)]
pub(super) struct RunLoad {
    /// The CPU demand at home, in cores.
    pub(super) home_demand: f64,
    /// The process at home with the highest demand.
    pub(super) busiest: Option<BusyProcess>,
    /// The CPU seconds at home of the processes that have ended. Without any, a young process need not be short.
    pub(super) reaped_cpu_s: f64,
    pub(super) has_work_away: bool,
    /// Whether any process is at a guest. Its load shows there before its CPU time is reported.
    pub(super) has_process_away: bool,
    /// The fraction of their time that the busy processes wait for forwarded calls.
    pub(super) call_wait: f64,
    pub(super) has_free_guest_core: bool,
    /// Why a recent migration has failed, after the name of its process.
    pub(super) last_failure: Option<Reason>,
}

/// A process that computes at home.
#[derive(Debug, Default)]
pub(super) struct BusyProcess {
    pub(super) demand: f64,
    pub(super) cpu_s: f64,
    /// Why load balancing keeps it at home, if it does.
    pub(super) stay_reason: Option<StayReason>,
    pub(super) is_pinned: bool,
    pub(super) is_grouped: bool,
    /// Why the process cannot migrate, after its name.
    pub(super) refusal: Option<Reason>,
}

impl RunLoad {
    /// Returns the obstacle with an example, or `None` if the run sleeps or fills the cluster.
    pub(super) fn obstacle(self, conditions: &RunConditions) -> Option<(RunObstacle, Option<String>)> {
        let is_crowded = self.home_demand > conditions.home_cores.max(1.0) + DEMAND_NOISE;
        let obstacle = match self.busiest {
            _ if self.call_wait >= CALL_WAIT_MAX => RunObstacle::Calls,
            None if !self.has_work_away => return None,
            _ if !conditions.is_balancing => RunObstacle::BalancingOff,
            Some(BusyProcess { refusal: Some(refusal), .. }) if is_crowded || !self.has_work_away => {
                return Some(obstacle_of_refusal(refusal));
            }
            _ if !self.has_free_guest_core && (self.has_work_away || self.has_process_away) => return None,
            Some(process) if process.is_pinned => RunObstacle::Pinned,
            _ if let Some(failure) = self.last_failure.clone().filter(|_| is_crowded) => {
                return Some(obstacle_of_refusal(failure));
            }
            Some(process) if process.is_grouped => RunObstacle::SharedMemory,
            Some(process) if process.demand > (1.0 + DEMAND_NOISE).max(self.home_demand * DOMINANT_SHARE) => {
                RunObstacle::Threads
            }
            _ if !self.has_free_guest_core => RunObstacle::NoFreeNode,
            Some(process) if is_crowded && process.cpu_s < SHORT_PROCESS_CPU_S.min(self.reaped_cpu_s) => {
                RunObstacle::ShortProcesses
            }
            busiest if is_crowded => match busiest.and_then(|process| process.stay_reason) {
                Some(StayReason::Loading) => RunObstacle::Loading,
                Some(StayReason::Probation(_) | StayReason::ManyCalls | StayReason::ShortTasks) => {
                    RunObstacle::Calls
                }
                _ => RunObstacle::NoGainExpected,
            },
            _ => RunObstacle::FewProcesses,
        };
        Some((obstacle, None))
    }
}

fn obstacle_of_refusal(refusal: Reason) -> (RunObstacle, Option<String>) {
    let is_file = refusal.code == ReasonCode::SharedFile;
    (if is_file { RunObstacle::SharedFile } else { RunObstacle::CannotMigrate }, Some(refusal.into()))
}

/// The demand that coordinators and sampling errors can add, in cores.
const DEMAND_NOISE: f64 = 0.5;

/// The share of a run's demand at home from which one process does most of the work.
const DOMINANT_SHARE: f64 = 0.75;

const CALL_WAIT_MAX: f64 = 0.3;
const SHORT_PROCESS_CPU_S: f64 = 0.5;

#[cfg(test)]
mod tests {
    use RunObstacle::*;

    use super::*;

    #[test]
    fn each_situation_has_its_obstacle() {
        let obstacle = |change: fn(&mut RunLoad, &mut BusyProcess)| {
            let mut load = RunLoad { home_demand: 8.0, has_free_guest_core: true, ..RunLoad::default() };
            let mut process = BusyProcess { demand: 1.0, cpu_s: 9.0, ..BusyProcess::default() };
            change(&mut load, &mut process);
            load.busiest = Some(process).filter(|_| load.home_demand > 0.0);
            let conditions =
                RunConditions { is_balancing: true, home_cores: 4.0, ..RunConditions::default() };
            load.obstacle(&conditions).map(|(obstacle, _)| obstacle)
        };
        assert_eq!(obstacle(|_, _| {}), Some(NoGainExpected));
        assert_eq!(obstacle(|run, _| run.home_demand = 0.0), None);
        assert_eq!(obstacle(|run, _| (run.has_work_away, run.has_free_guest_core) = (true, false)), None);
        assert_eq!(obstacle(|run, _| (run.has_process_away, run.has_free_guest_core) = (true, false)), None);
        assert_eq!(obstacle(|run, _| run.has_free_guest_core = false), Some(NoFreeNode));
        assert_eq!(obstacle(|run, _| run.home_demand = 4.0), Some(FewProcesses));
        assert_eq!(obstacle(|run, _| run.call_wait = 0.5), Some(Calls));
        assert_eq!(obstacle(|run, one| (run.home_demand, one.demand) = (4.0, 4.0)), Some(Threads));
        assert_eq!(obstacle(|_, one| (one.is_grouped, one.demand) = (true, 8.0)), Some(SharedMemory));
        assert_eq!(obstacle(|run, one| (run.reaped_cpu_s, one.cpu_s) = (2.0, 0.1)), Some(ShortProcesses));
        assert_eq!(obstacle(|_, one| one.stay_reason = Some(StayReason::Loading)), Some(Loading));
        assert_eq!(obstacle(|_, one| one.stay_reason = Some(StayReason::ManyCalls)), Some(Calls));
        assert_eq!(obstacle(|_, one| one.is_pinned = true), Some(Pinned));
        assert_eq!(
            obstacle(|_, one| one.refusal = Some(ReasonCode::Mapping.because("device memory"))),
            Some(CannotMigrate)
        );
        let after_failure = obstacle(|run, _| {
            run.has_free_guest_core = false;
            run.last_failure = Some(ReasonCode::SharedFile.because("sqlite3: any words"));
        });
        assert_eq!(after_failure, Some(SharedFile));
    }
}
