//! Lets the families that load balancing has migrated adopt the young processes of their runs.
//!
//! ```text
//! each check for migrations ──▶ warm families ──▶ Linger to their wardens, slot requests to their guests
//! watcher thread ──▶ the run's computing processes ──▶ policy ──▶ Adopt to a warden ──▶ the program's record
//! ```
//!
//! Nothing here is saved. A new agent finds the families that still have processes, and the others end by themselves.

mod hosted;
mod member;
mod run;
mod watcher;

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use cluster::membership::node_number;
use machine::mark::RunMark;
use machine::procfs;
use machine::shares::Quotas;
use policy::balance::NodeNumber;
use policy::balance::adoption::{self, Prospect, ShortTask};
use protocol::balance::SlotRequest;
use protocol::control::{AdoptedUsage, FAMILY_SLOTS_MAX, WardenStatus};
use transport::{Epoch, NodeId, ProcessId};

pub(super) use self::hosted::HostedSlots;
use self::run::AdoptingRun;
use super::state::State;
use super::{Action, Context, to_mib};
use crate::event::{Adoption, AdoptionMessage};
use crate::peers::capabilities::CAPABILITY_SLOTS;

/// The runs of this home that have had a family which could adopt.
#[derive(Debug)]
pub(crate) struct Adopter {
    runs: BTreeMap<RunMark, AdoptingRun>,
    watcher_quota: Quotas,
}

impl Default for Adopter {
    fn default() -> Adopter {
        Adopter {
            runs: BTreeMap::new(),
            watcher_quota: Quotas::new(WATCHED_RUNS_MAX, WATCHED_RUNS_PER_USER_MAX),
        }
    }
}

/// An action that the agent performs for one run.
#[derive(Debug)]
pub(crate) enum AdoptionAction {
    /// Set whether a family outlives its processes. If so, [`AdoptionMessage::LingerReplied`] follows.
    Linger { family: ProcessId, lingers: bool },
    /// Ask a guest for slots. [`AdoptionMessage::SlotsGranted`] follows.
    RequestSlots(NodeId, SlotRequest),
    /// Have a process adopted if it may migrate. [`AdoptionMessage::Ended`] follows.
    Adopt(Adoption),
    /// Log how many processes a family has adopted at a guest.
    LogTotal { family: ProcessId, guest: NodeId, uid: u32, count: u32 },
}

impl Adopter {
    pub(super) fn take_actions(&mut self) -> impl Iterator<Item = Action> {
        self.runs
            .iter_mut()
            .flat_map(|(mark, run)| run.take_actions().map(|action| Action::Adoption(*mark, action)))
    }

    /// Opens the families that may adopt now, and closes the others.
    pub(super) fn update(&mut self, context: &Context<'_>, state: &State) {
        let programs = context.programs;
        let mut eligible: BTreeMap<RunMark, BTreeMap<ProcessId, (NodeId, Epoch)>> = BTreeMap::new();
        for status in programs.families.running_away().map(|family| &family.status) {
            if let Some((mark, guest)) = run_and_guest_if_eligible(context, state, status) {
                eligible.entry(mark).or_default().insert(status.process, (guest, status.epoch));
            }
        }
        if !eligible.is_empty() {
            // Only a process at home can start those that a family would adopt.
            let at_home: HashSet<RunMark> =
                programs.pids_at_home().into_iter().filter_map(|pid| programs.run_of(pid)).collect();
            eligible.retain(|mark, _| at_home.contains(mark));
        }
        for (mark, run) in eligible.keys().filter_map(|mark| Some((*mark, programs.runs.get(*mark)?))) {
            self.runs.entry(mark).or_insert_with(|| AdoptingRun::new(run.uid));
        }
        self.runs.retain(|mark, run| {
            run.set_families(context, *mark, eligible.remove(mark).unwrap_or_default(), &self.watcher_quota);
            run.refresh(context, state, *mark);
            programs.runs.get(*mark).is_some() || run.has_actions()
        });
    }

    pub(super) fn on_message(
        &mut self,
        context: &Context<'_>,
        state: &State,
        mark: RunMark,
        message: AdoptionMessage,
    ) {
        self.runs.entry(mark).and_modify(|run| run.on_message(context, state, message));
    }

    /// Returns whether this is a family that is adopting processes, or one of those.
    pub(super) fn has_placed(&self, context: &Context<'_>, process: &ProcessId) -> bool {
        let mark =
            context.programs.away_usage.run_of(process).or_else(|| context.programs.run_of(process.pid));
        mark.and_then(|mark| self.runs.get(&mark)).is_some_and(|run| run.has_placed(process, context.now))
    }

    /// Returns the chance of a process to be adopted at `node`, if it has any.
    pub(super) fn prospect(
        &self,
        context: &Context<'_>,
        state: &State,
        process: &ProcessId,
        node: NodeNumber,
    ) -> Option<Prospect> {
        let mark = context.programs.run_of(process.pid).filter(|mark| job_allows_adoption(context, *mark))?;
        let founders = count_founders_under_way(context, state, mark, process, node).unwrap_or(0);
        Some(Prospect {
            age: procfs::process_age(process.start_ticks)?,
            has_room: self
                .runs
                .get(&mark)
                .is_some_and(|run| run.has_room_for(state, process, node, context.now)),
            coming_slots: founders * usize::from(FAMILY_SLOTS_MAX),
            cores: state.cluster.get(node, context.now).map_or(f64::INFINITY, |load| load.cores()),
        })
    }
}

/// The home warden makes further checks, such as whether a user has moved the family.
pub(super) fn run_and_guest_if_eligible(
    context: &Context<'_>,
    state: &State,
    status: &WardenStatus,
) -> Option<(RunMark, NodeId)> {
    let (programs, first) = (context.programs, &status.process);
    let members = status.processes.iter().filter_map(|member| programs.managed.get(member.pid));
    let ages = members.filter_map(|managed| procfs::process_age(managed.start_ticks));
    if !state.gate.can_rebalance(context.jobs) || !adoption::may_adopt(ages) {
        return None;
    }
    let (mark, guest) = (programs.away_usage.run_of(first)?, context.peers.id_of(&status.at).ok()?);
    let is_eligible = state.cluster.get(node_number(guest), context.now)?.admission.is_open()
        && context.peers.supports(guest, CAPABILITY_SLOTS)
        && programs.may_members_migrate_apart(first)
        && job_allows_adoption(context, mark)
        && !context.is_moving(first);
    is_eligible.then_some((mark, guest))
}

/// Counts the processes of the same program that are migrating to `node`, if their families could adopt this one.
fn count_founders_under_way(
    context: &Context<'_>,
    state: &State,
    mark: RunMark,
    process: &ProcessId,
    node: NodeNumber,
) -> Option<usize> {
    let program =
        state.records.program_key(process).filter(|key| state.records.is_series(context, mark, key))?;
    let read = &context.programs.managed.last_reading(process.pid)?.process;
    let is_adoptable =
        read.thread_count == 1 && read.shmem_bytes == 0 && read.anon_bytes <= PRIVATE_BYTES_MAX;
    let (name, moves) = (context.peers.name_of_number(node), context.moves.progress());
    let founders = state.departures.iter().filter(|other| {
        context.programs.run_of(other.pid) == Some(mark)
            && state.records.program_key(other) == Some(program)
            && (state.departures.asking(node).any(|usage| usage.process == **other)
                || moves.iter().any(|moving| moving.process.pid == other.pid && moving.to == name))
    });
    is_adoptable.then(|| founders.count())
}

/// Returns false for a job that has ended or has a memory limit. A guest reports the memory of a whole family, so that of
/// a process that has exited would count against the limit together with its successor's.
fn job_allows_adoption(context: &Context<'_>, mark: RunMark) -> bool {
    context.programs.runs.attempt(mark).is_none_or(|(_, attempt)| {
        let job = context.cluster_state.queue.job(attempt.task.job);
        !attempt.is_over && job.is_some_and(|job| !job.may_have_memory_limit())
    })
}

pub(super) fn short_task(usage: &AdoptedUsage) -> ShortTask {
    let [cpu_s, home_s] =
        [usage.cpu_us, usage.home_cpu_us].map(|micros| Duration::from_micros(micros).as_secs_f64());
    ShortTask { cpu_s, home_s, calls: f64::from(usage.calls), mem_mib: to_mib(usage.peak_bytes) }
}

/// The limits on the runs that adopt at the same time, each of which takes a thread.
const WATCHED_RUNS_MAX: u64 = 64;
const WATCHED_RUNS_PER_USER_MAX: u64 = 16;

/// The most private memory of a process that is offered. It leaves room for growth within the 16 MiB that a warden sends.
const PRIVATE_BYTES_MAX: u64 = 14 << 20;
