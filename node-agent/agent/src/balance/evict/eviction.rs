//! Evicts the processes on this node to nodes with spare capacity, or to their homes if there is none.
//!
//! A drain evicts guest processes and this node's own unpinned programs. When the owner reclaims the machine, guest
//! processes get almost no CPU time until they have left. A shutdown evicts only guest processes.

use std::time::Duration;

use cluster::membership::node_number;
use machine::procfs;
use migration::arrive::cgroups;
use policy::balance::decision::Estimate;
use policy::balance::evict::{self, Evictee, Eviction};
use policy::balance::{Cause, NodeLoad, NodeNumber};
use policy::gossip::LoadEntry;
use protocol::balance::{FamilyUsage, RebalanceRequest};
use protocol::control::ToWarden;
use rustix::process::{Pid, getpriority_process, setpriority_process};

use crate::balance::{Balancer, Context};
use crate::programs::families::Families;
use crate::programs::warden_events::notify_wardens;

impl Balancer {
    /// Migrates processes away, a few at a time, while this node is being drained or its owner has taken the machine
    /// back.
    pub(crate) fn run_eviction(&mut self, context: &Context<'_>) {
        let (now, name) = (context.now, &context.me.name);
        let has_guests = context.programs.families.hosted().next().is_some();
        self.admission_gate.poll_owner(now, has_guests, |pid| context.programs.managed.get(pid).is_some());
        let Some(local_load) = self.measured_load(context) else { return };
        let is_shutting_down = self.admission_gate.is_shutting_down;
        if is_shutting_down {
            self.hurry_eviction(now);
        }
        let cause = match local_load.admission {
            _ if is_shutting_down => Some(Cause::Drain),
            admission if admission.owner_active => Some(Cause::Owner),
            admission if admission.draining => Some(Cause::Drain),
            _ => None,
        };
        let former = self.eviction.take();
        // Throttle on every pass, because a body may have arrived while the node was closing. Once all have left, lift
        // the throttle so that exiting bodies free their memory quickly.
        let throttle = cause == Some(Cause::Owner) && has_guests;
        // A newly started agent does not know whether its predecessor left the throttle on.
        if throttle || self.guests_throttled != Some(false) {
            set_guests_throttled(&context.programs.families, throttle);
            self.guests_throttled = Some(throttle);
        }
        let Some(cause) = cause else { return };
        let former = former.filter(|(previous_cause, _)| *previous_cause == cause);
        let mut eviction = former.map(|(_, eviction)| eviction).unwrap_or_else(|| {
            self.eviction_end_logged = false;
            self.log_event(format!("{name} is being emptied: its processes are migrating away"));
            Eviction::new(local_load.node)
        });
        let (usage, distance, tunables) = (self.family_usages(), self.rtt_estimates.clone(), self.tunables);
        for number in eviction.migrating_ids().to_vec() {
            match usage.iter().find(|usage| unique_family_id(usage) == number) {
                None => eviction.record_departure(number),
                Some(usage) if self.leaving_since.contains_key(&usage.process) => {}
                Some(_) => eviction.record_failure(number),
            }
        }
        // Reclaiming or shutting down the machine does not evict this node's own programs.
        let must_leave = |usage: &&FamilyUsage| {
            cause == Cause::Drain && !is_shutting_down || usage.process.home != context.me.id
        };
        let may_leave = |usage: &&FamilyUsage| self.may_request_migration(context, &usage.process, cause);
        let leaving = usage.iter().filter(must_leave).filter(may_leave).map(|usage| Evictee {
            id: unique_family_id(usage),
            demand: usage.demand,
            mem_mib: usage.mem_mib,
            affinity: usage.affinity(),
        });
        let nodes = self.gossiped_loads(now);
        for action in eviction.start_migrations(&leaving.collect::<Vec<_>>(), &nodes, &distance, &tunables) {
            match action {
                evict::Action::Move { number, to } => {
                    let usage = usage.iter().find(|usage| unique_family_id(usage) == number).cloned();
                    let Some(usage) = usage else { continue };
                    let is_own = usage.process.home == context.me.id;
                    if !is_own {
                        notify_wardens(
                            context.programs.supervisor.family_warden_sockets(usage.process),
                            &ToWarden::MustLeave,
                        );
                    }
                    // For its own processes this node knows the allowed targets; for a guest process, its home filters
                    // them.
                    let allowed =
                        nodes.iter().filter(|node| !is_own || context.may_run_on(&usage.process, node.node));
                    let targets = eviction_targets(allowed, Some(to), tunables.target_queries_max);
                    let (source, benefit_min_s) = (LoadEntry::from_load(&local_load), tunables.benefit_min_s);
                    let request = RebalanceRequest { usage, cause, source, benefit_min_s, targets };
                    self.submit_request(context, request);
                }
                // The eviction does not see guest processes that have just arrived or are backing off.
                evict::Action::ReportNodeEmpty if has_guests => {}
                // Report only once: local processes that cannot leave are retried indefinitely.
                evict::Action::ReportNodeEmpty if std::mem::replace(&mut self.eviction_end_logged, true) => {}
                evict::Action::ReportNodeEmpty => {
                    self.log_event(format!("{name} no longer hosts any guest processes"))
                }
            }
        }
        self.eviction = Some((cause, eviction));
    }

    /// Shortens the delays between requests, because a shutdown waits only a few seconds. A home refuses a repeated
    /// request for a family that is already migrating.
    fn hurry_eviction(&mut self, now: Duration) {
        self.expect_new_workers(now);
        self.leaving_since.retain(|_, since| now < *since + SHUTDOWN_RETRY_INTERVAL);
        for tracked in self.tracked_families.values_mut() {
            tracked.retry_after = tracked.retry_after.min(now + SHUTDOWN_RETRY_INTERVAL);
        }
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

/// Returns up to `count` nodes to ask to take an evicted process: the preferred node `first`, and then, as fallbacks,
/// the nodes that accept guest processes, least loaded first.
pub(crate) fn eviction_targets<'a>(
    nodes: impl Iterator<Item = &'a NodeLoad>,
    first: Option<NodeNumber>,
    count: usize,
) -> Vec<(LoadEntry, Estimate)> {
    let is_first = |node: &NodeLoad| Some(node.node) == first;
    let mut order: Vec<&NodeLoad> = nodes.filter(|node| is_first(node) || node.admission.is_open()).collect();
    order.sort_by(|a, b| is_first(b).cmp(&is_first(a)).then(a.slowdown().total_cmp(&b.slowdown())));
    order.into_iter().take(count).map(|node| (LoadEntry::from_load(node), Estimate::default())).collect()
}

/// Returns a cluster-wide unique ID for a family.
fn unique_family_id(usage: &FamilyUsage) -> u64 {
    let NodeNumber(home) = node_number(usage.process.home);
    u64::from(home) << 32 | u64::from(usage.process.pid)
}

const SHUTDOWN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Nice value of guest processes while the machine's owner is using it, which gives them about 1/70 of a normal CPU
/// share. No guest process has this value otherwise.
const THROTTLED_NICE: i32 = 19;

const DEFAULT_NICE: i32 = 0;
