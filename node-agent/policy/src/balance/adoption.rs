//! Decides which young processes join a family of their run that is already at a guest, and how many a guest takes.
//!
//! A *slot* is a guest's permission for one such process. Slots that are granted but unused are not counted as load, so
//! that no run can keep a guest from others by asking for them.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::load::NodeLoad;
use super::migration::REMAINING_CPU_S_RANGE;
use super::payback::WORK_TO_COST_RATIO_MIN;
use super::role::COMPUTING_DEMAND_MIN;

/// The measured or predicted usage of one adopted process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ShortTask {
    /// CPU-seconds of the program.
    pub cpu_s: f64,
    /// CPU-seconds of the home warden.
    pub home_s: f64,
    /// Number of forwarded calls.
    pub calls: f64,
    /// Peak memory, in MiB.
    pub mem_mib: f64,
}

/// The measurements of one program during one run.
#[derive(Clone, Debug, Default)]
pub struct ProgramRecord {
    /// Whether processes of the program are known to end soon. Otherwise they may be the workers of a pool.
    pub has_ended: bool,
    /// The PID and the CPU-seconds so far of the last processes that load balancing has migrated.
    migrated: VecDeque<(u32, f64)>,

    recent: VecDeque<ShortTask>,
    refusals_in_a_row: u32,
    pauses: u32,
    paused_until: Duration,
}

impl ProgramRecord {
    /// Predicts the next task if the program is worth adopting. `earlier_s` and `mem_mib` come from its profile.
    #[must_use]
    pub fn predict(&self, earlier_s: &[f64], mem_mib: f64, now: Duration) -> Option<ShortTask> {
        if !self.has_ended || now < self.paused_until {
            return None;
        }
        let assumed = || {
            let migrated_s = self.migrated.iter().map(|(_, cpu_s)| cpu_s.max(REMAINING_CPU_S_RANGE.0));
            let cpu_s = mean(earlier_s.iter().copied()).max(mean(migrated_s));

            let mem_mib = self.recent.iter().map(|task| task.mem_mib).fold(mem_mib, f64::max);
            let task = ShortTask { cpu_s, home_s: ASSUMED_HOME_S, calls: ASSUMED_CALLS, mem_mib };
            (cpu_s >= WORK_TO_COST_RATIO_MIN * task.home_s).then_some(task)
        };
        self.measured().or_else(assumed).filter(|task| task.cpu_s <= SHORT_TASK_CPU_S_MAX)
    }

    /// Records the CPU time so far of a process that has migrated as a family of its own.
    pub fn observe_migrated(&mut self, pid: u32, cpu_s: f64) {
        self.migrated.retain(|(other, _)| *other != pid);
        self.migrated.push_front((pid, cpu_s));
        self.migrated.truncate(RECENT_TASKS_MAX);
    }

    /// Returns whether load balancing has migrated a process of the program.
    #[must_use]
    pub fn has_migrated(&self) -> bool {
        !self.migrated.is_empty()
    }

    /// Records a task that has ended at a guest, and pauses the program if its tasks do not pay or are long.
    pub fn record(&mut self, task: ShortTask, now: Duration) {
        if self.recent.len() == RECENT_TASKS_MAX {
            self.recent.pop_front();
            self.pauses = 0;
        }
        self.recent.push_back(task);
        self.refusals_in_a_row = 0;
        if self.measured().is_some_and(|task| {
            !(WORK_PER_COST_MIN * task.home_s..=SHORT_TASK_CPU_S_MAX).contains(&task.cpu_s)
        }) {
            self.pause(now);
        }
    }

    /// Records a process that could not be adopted. A single one may just have exited.
    pub fn record_refusal(&mut self, now: Duration) {
        self.refusals_in_a_row += 1;
        if self.refusals_in_a_row >= REFUSALS_IN_A_ROW_MAX {
            self.pause(now);
        }
    }

    /// Keeps the program's processes at home for a time that grows with each pause.
    pub fn pause(&mut self, now: Duration) {
        if now >= self.paused_until {
            self.paused_until = now + FIRST_PAUSE * (1 << (2 * self.pauses));
            self.pauses = PAUSE_STEPS_MAX.min(self.pauses + 1);
        }
        self.recent.clear();
    }

    fn measured(&self) -> Option<ShortTask> {
        let all = |figure: fn(&ShortTask) -> f64| self.recent.iter().map(figure);
        // Costs are medians, because the first task at each guest also fills its caches.
        (self.recent.len() >= MEASURED_TASKS_MIN).then(|| ShortTask {
            cpu_s: mean(all(|task| task.cpu_s)),
            home_s: lower_median(all(|task| task.home_s)),
            calls: lower_median(all(|task| task.calls)),
            mem_mib: all(|task| task.mem_mib).fold(0.0, f64::max),
        })
    }
}

fn mean(values: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = values.len().max(1) as f64;
    values.sum::<f64>() / count
}

fn lower_median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(0.0)
}

impl ShortTask {
    /// Returns whether a process that has used `cpu_s` is not about to end. One that has outlasted the prediction is not.
    #[must_use]
    pub fn has_enough_left(&self, cpu_s: f64) -> bool {
        (self.cpu_s - cpu_s).abs() >= self.home_s
    }
}

/// The chance of a process at home to be adopted at one guest.
#[derive(Clone, Copy, Debug)]
pub struct Prospect {
    /// The time since the process started.
    pub age: Duration,
    /// Whether a family of its run there could adopt it now.
    pub has_room: bool,
    /// The slots of the families that are on their way there, and could adopt it.
    pub coming_slots: usize,
    /// The cores of the guest.
    pub cores: f64,
}

impl Prospect {
    /// Returns whether the process needs no family of its own. Load balancing would otherwise create more families than a
    /// series of short tasks needs.
    pub(super) fn is_worth_waiting_for(self) -> bool {
        self.age < WAITING_AGE_MAX && (self.has_room || self.coming_slots as f64 >= self.cores)
    }
}

/// Returns whether a family with processes of these ages may adopt. One that runs for long must be able to migrate by its own
/// load.
pub fn may_adopt(mut member_ages: impl Iterator<Item = Duration>) -> bool {
    member_ages.all(|age| age <= MEMBER_AGE_MAX)
}

/// The state of one run at a guest where it has a free slot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct OpenGuest {
    /// The guest's load without the run's slots.
    pub load: NodeLoad,
    /// The number of slots that the run occupies there.
    pub occupied: u32,
    /// The memory that all of them may use, in MiB.
    pub allowance_mib: f64,
    /// The round-trip time to home, in seconds.
    pub rtt_s: f64,
}

/// Returns the index of the guest at which a task would end first, unless it should stay. The load of `home` includes the
/// task, but not the service for the `away` others.
#[must_use]
pub fn choose_guest(task: &ShortTask, home: &NodeLoad, away: u32, guests: &[OpenGuest]) -> Option<usize> {
    let home = &home.plus_load(SERVICE_LOAD_FACTOR * f64::from(away) * task.home_s / task.cpu_s, 0.0);
    // A task is slower at any guest than on a core of its own.
    if home.demand() < home.cores().max(1.0) + COMPUTING_DEMAND_MIN {
        return None;
    }
    let here_s = task.cpu_s * home.slowdown();
    let times = guests.iter().enumerate().filter_map(|(index, guest)| {
        let tasks = f64::from(guest.occupied + 1);
        let load = guest.load.with_speed_if_similar(home).plus_load(tasks, 0.0);
        let there_s = task.cpu_s * load.slowdown() + task.calls * guest.rtt_s;
        (there_s < here_s && tasks * task.mem_mib <= guest.allowance_mib).then_some((index, there_s))
    });
    times.min_by(|one, other| one.1.total_cmp(&other.1)).map(|(index, _)| index)
}

/// Returns how many slots a guest with this load, apart from those slots, grants to one run.
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
pub fn slots_to_grant(load: &NodeLoad) -> u32 {
    let limit = (TASKS_PER_CORE * load.cores().max(1.0)).ceil() + 1.0;
    if load.admission.is_open() { (limit - load.demand()).round() as u32 } else { 0 }
}

/// The age of a process from which its family adopts no others.
const MEMBER_AGE_MAX: Duration = Duration::from_secs(30);

/// The age from which a process that no family has adopted migrates like any other.
const WAITING_AGE_MAX: Duration = Duration::from_secs(10);

/// More tasks than cores keep a guest busy while some wait for home.
const TASKS_PER_CORE: f64 = 1.5;

/// The CPU-seconds and calls that a task is assumed to cost home until some have been measured: those of a C compiler.
const ASSUMED_HOME_S: f64 = 0.03;
const ASSUMED_CALLS: f64 = 40.0;

/// The ratio of a task's CPU time to home's below which adoptions pause.
const WORK_PER_COST_MIN: f64 = 2.0;

/// The mean CPU-seconds of a short task at most. Longer ones repay a family of their own, with which they
/// can migrate and be lost separately.
pub const SHORT_TASK_CPU_S_MAX: f64 = 1.0;

/// The load that serving a task puts on home, as a multiple of its warden's. The agent, the deputy and the task's start add to it.
const SERVICE_LOAD_FACTOR: f64 = 2.0;

const MEASURED_TASKS_MIN: usize = 6;
const RECENT_TASKS_MAX: usize = 16;
const REFUSALS_IN_A_ROW_MAX: u32 = 4;

/// Each further pause is four times as long, for this many steps.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_STEPS_MAX: u32 = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::{AdmissionState, NodeNumber};

    const COMPILE: ShortTask = ShortTask { cpu_s: 0.3, home_s: 0.03, calls: 40.0, mem_mib: 40.0 };

    fn node(cores: f64, demand: f64) -> NodeLoad {
        NodeLoad::new(NodeNumber(1), cores, 1.0, 1000.0).unwrap().plus_load(demand, 0.0)
    }

    fn guest(cores: f64) -> OpenGuest {
        OpenGuest { load: node(cores, 0.0), occupied: 0, allowance_mib: 900.0, rtt_s: 0.0002 }
    }

    /// Returns how many of `tasks` go to each guest.
    fn place<const N: usize>(tasks: u32, cores: f64, mut guests: [OpenGuest; N]) -> [u32; N] {
        for away in 0..tasks {
            let Some(index) = choose_guest(&COMPILE, &node(cores, (tasks - away).into()), away, &guests)
            else {
                break;
            };
            guests[index].occupied += 1;
        }
        guests.map(|guest| guest.occupied)
    }

    #[test]
    fn tasks_spread_evenly_but_never_leave_a_core_of_their_own() {
        assert_eq!(place(8, 1.0, [guest(1.0); 3]), [3, 2, 2]);
        assert_eq!(place(1, 0.4, [guest(8.0)]), [0]);
        assert_eq!(place(5, 4.0, [guest(8.0)]), [1]);
    }

    #[test]
    fn a_busy_distant_or_small_guest_gets_fewer_tasks() {
        let busy = OpenGuest { load: node(1.0, 9.0), ..guest(1.0) };
        let (distant, small) =
            (OpenGuest { rtt_s: 0.1, ..guest(1.0) }, OpenGuest { allowance_mib: 50.0, ..guest(1.0) });
        assert_eq!(place(8, 1.0, [busy, distant, small]), [0, 0, 1]);
        let draining =
            node(4.0, 0.0).with_admission(AdmissionState { draining: true, ..AdmissionState::default() });
        assert_eq!(
            [node(4.0, 0.0), node(4.0, 5.0), node(4.0, 9.0), draining].map(|load| slots_to_grant(&load)),
            [7, 2, 0, 0]
        );
    }

    #[test]
    fn only_a_series_of_tasks_of_medium_length_is_adopted() {
        let adopts = |has_ended, migrated_s: &[f64], earlier_s: &[f64]| {
            let mut record = ProgramRecord { has_ended, ..ProgramRecord::default() };
            migrated_s.iter().for_each(|cpu_s| record.observe_migrated(7, *cpu_s));
            record.predict(earlier_s, 0.0, Duration::ZERO).is_some()
        };
        assert!(adopts(true, &[0.0], &[]) && adopts(true, &[], &[0.3]));
        assert!(!adopts(false, &[0.3], &[0.3]) && !adopts(true, &[], &[]) && !adopts(true, &[], &[0.05]));
        assert!(!adopts(true, &[0.3], &[3.0]) && !adopts(true, &[0.1, 1.5], &[]));
    }

    #[test]
    fn a_program_that_fails_or_does_not_pay_is_tried_ever_more_rarely() {
        let attempts_in_an_hour = |outcome: fn(&mut ProgramRecord, Duration)| {
            let mut record = ProgramRecord { has_ended: true, ..ProgramRecord::default() };
            record.observe_migrated(7, 0.3);
            let seconds = (0..3600).map(Duration::from_secs);
            seconds.filter_map(|now| record.predict(&[], 0.0, now).map(|_| outcome(&mut record, now))).count()
        };
        assert_eq!(attempts_in_an_hour(|record, now| record.record(COMPILE, now)), 3600);
        assert_eq!(
            attempts_in_an_hour(|record, now| record.record(ShortTask { home_s: 0.2, ..COMPILE }, now)),
            66
        );
        assert_eq!(attempts_in_an_hour(ProgramRecord::record_refusal), 14);
        assert_eq!(attempts_in_an_hour(ProgramRecord::pause), 11);
    }
}
