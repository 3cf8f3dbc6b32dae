//! Evicts the processes on this node to nodes with spare capacity, or to their homes if there is none.
//!
//! A drain evicts guest processes and this node's own unpinned programs. When the owner reclaims the machine, guest
//! processes get almost no CPU time until they have left. A shutdown evicts only guest processes.

use cluster::membership::node_number;
use machine::procfs;
use migration::arrive::cgroups;
use policy::balance::evict::{Evictee, Eviction};
use policy::balance::targets::eviction_targets;
use policy::balance::{Cause, NodeNumber};
use policy::gossip::LoadEntry;
use protocol::balance::{FamilyUsage, RebalanceRequest};
use protocol::control::ToWarden;
use rustix::process::{Pid, getpriority_process, setpriority_process};

use crate::balance::Action;
use crate::balance::survey::Survey;
use crate::programs::families::Families;
use crate::programs::warden_events::notify_wardens;

/// Empties this node while it is closed.
#[derive(Debug, Default)]
pub(crate) struct Evictor {
    eviction: Option<(Cause, Eviction)>,
    /// Whether guest processes get almost no CPU time; `None` until this agent has first set their priority.
    are_guests_throttled: Option<bool>,
    /// Whether the event log already says that the current eviction has left this node without guest processes.
    has_logged_end: bool,
}

impl Evictor {
    pub(crate) fn is_active(&self) -> bool {
        self.eviction.is_some()
    }

    /// Returns the migrations to request now, and adds the entries for the event log to `actions`.
    pub(crate) fn step(&mut self, survey: &Survey<'_>, actions: &mut Vec<Action>) -> Vec<RebalanceRequest> {
        let (Survey { context, state, .. }, mut requests) = (*survey, Vec::new());
        let Some(load) = state.measured_load(context) else { return requests };
        let (name, is_shutting_down) = (&context.me.name, state.gate.is_shutting_down());
        let has_guests = context.programs.families.hosted().next().is_some();
        let cause = match load.admission {
            admission if admission.owner_active && !is_shutting_down => Some(Cause::Owner),
            admission => admission.draining.then_some(Cause::Drain),
        };
        // Throttle on every pass, because a body may have arrived while the node was closing. Once all have left, lift
        // the throttle so that exiting bodies free their memory quickly.
        let throttle = cause == Some(Cause::Owner) && has_guests;
        // A newly started agent does not know whether its predecessor left the throttle on.
        if self.are_guests_throttled.replace(throttle) != Some(false) || throttle {
            set_guests_throttled(&context.programs.families, throttle);
        }
        self.eviction.take_if(|(former, _)| Some(*former) != cause);
        let Some(cause) = cause else { return requests };
        let (_, eviction) = self.eviction.get_or_insert_with(|| {
            self.has_logged_end = false;
            actions
                .push(Action::LogEvent(format!("{name} is being emptied: its processes are migrating away")));
            (cause, Eviction::new(load.node))
        });
        let (usages, nodes, tunables) =
            (state.usages(context), state.cluster.all(context.now), &state.tunables);
        let usage_of = |id| usages.iter().find(|usage| unique_family_id(usage) == id);
        for id in eviction.migrating_ids().to_vec() {
            match usage_of(id) {
                None => eviction.record_departure(id),
                Some(usage) if state.departures.contains(&usage.process) => {}
                Some(_) => eviction.record_failure(id),
            }
        }
        // Reclaiming or shutting down the machine does not evict this node's own programs.
        let is_guest = |usage: &FamilyUsage| usage.process.home != context.me.id;
        let leaving =
            usages.iter().filter(|usage| cause == Cause::Drain && !is_shutting_down || is_guest(usage));
        let leaving = leaving.filter(|usage| survey.may_evict(&usage.process, cause)).map(|usage| Evictee {
            id: unique_family_id(usage),
            demand: usage.demand,
            mem_mib: usage.mem_mib,
            affinity: usage.affinity(),
        });
        let leaving: Vec<_> = leaving.collect();
        // Local processes that cannot leave are retried indefinitely, so the end is logged only once.
        let is_done = !has_guests && leaving.is_empty() && eviction.migrating_ids().is_empty();
        if is_done && !std::mem::replace(&mut self.has_logged_end, true) {
            actions.push(Action::LogEvent(format!("{name} no longer hosts any guest processes")));
        }
        for (number, to) in eviction.start_migrations(&leaving, &nodes, state.cluster.distance(), tunables) {
            let Some(usage) = usage_of(number).cloned() else { continue };
            if is_guest(&usage) {
                let sockets = context.programs.supervisor.family_warden_sockets(usage.process);
                notify_wardens(sockets, &ToWarden::MustLeave);
            }
            // Home replaces the targets that the family cannot use.
            let targets = eviction_targets(nodes.iter(), Some(to), tunables.target_queries_max);
            let (source, benefit_min_s) = (LoadEntry::from_load(&load), tunables.benefit_min_s);
            requests.push(RebalanceRequest { usage, cause, source, benefit_min_s, targets });
        }
        requests
    }
}

/// Gives all guest processes almost no CPU time, or restores their normal share.
fn set_guests_throttled(families: &Families, throttle: bool) {
    let guests = || families.hosted().flat_map(|family| &family.status.processes);
    let bodies = || guests().map(|body| body.local_pid);
    if let Err(error) = cgroups::throttle_cpu(bodies(), throttle) {
        tracing::warn!(%error, "cannot change the CPU weight of guest processes; they may get more CPU time than intended");
    }
    // Also set nice values, which are the only means where no cgroup can be created.
    let (former, priority) =
        if throttle { (None, THROTTLED_NICE) } else { (Some(THROTTLED_NICE), DEFAULT_NICE) };
    for thread in bodies().flat_map(|body| procfs::threads(body).unwrap_or_default()) {
        let thread = i32::try_from(thread).ok().and_then(Pid::from_raw);
        if former.is_none() || getpriority_process(thread).ok() == former {
            // The thread may have just exited.
            let _ = thread.map(|thread| setpriority_process(Some(thread), priority));
        }
    }
}

/// Returns a cluster-wide unique ID for a family.
fn unique_family_id(usage: &FamilyUsage) -> u64 {
    let NodeNumber(home) = node_number(usage.process.home);
    u64::from(home) << 32 | u64::from(usage.process.pid)
}

/// Nice value of guest processes while the machine's owner is using it, which gives them about 1/70 of a normal CPU
/// share. No guest process has this value otherwise.
const THROTTLED_NICE: i32 = 19;

const DEFAULT_NICE: i32 = 0;
