//! Evicts the processes on this node to nodes with spare capacity, or to their homes if there is none.
//!
//! A drain evicts guest processes and this node's own unpinned programs. When the owner reclaims the machine, guest
//! processes get almost no CPU time until they have left.

use cluster::membership::node_number;
use migration::arrive::groups;
use migration::procfs;
use policy::balance::decision::Estimate;
use policy::balance::evict::{self, Eviction, Leaving};
use policy::balance::{Cause, NodeLoad, NodeNumber};
use policy::gossip::LoadEntry;
use rustix::process::{Pid, getpriority_process, setpriority_process};

use super::talk::{Facts, Wish};
use super::{Balancer, Context};
use crate::agent::programs::families::Families;

impl Balancer {
    /// Migrates processes away, a few at a time, while this node is draining or reclaimed by its owner.
    pub(super) fn empty(&mut self, context: &Context<'_>) {
        let now = context.now;
        let has_guests = context.programs.families.guests().next().is_some();
        self.entrance.look(now, has_guests, |pid| context.programs.care.get(pid).is_some());
        let Some(here) = self.load(context) else { return };
        let cause = match here.doors {
            doors if doors.owner_active => Some(Cause::Owner),
            doors if doors.draining => Some(Cause::Drain),
            _ => None,
        };
        let former = self.eviction.take();
        // Throttle on every pass, because a body may have arrived while the node was closing. Once all have left, lift
        // the throttle so that exiting bodies free their memory quickly.
        let yields = cause == Some(Cause::Owner) && has_guests;
        // A newly started agent does not know whether its predecessor left the throttle on.
        if yields || self.guests_yield != Some(false) {
            yield_processors(&context.programs.families, yields);
            self.guests_yield = Some(yields);
        }
        let Some(cause) = cause else { return };
        let former = former.filter(|(of, _)| *of == cause);
        let mut eviction = former.map(|(_, eviction)| eviction).unwrap_or_else(|| {
            self.told_empty = false;
            self.note_emptying(context, "is being emptied: its processes are migrating away");
            Eviction::new(here.node, cause)
        });
        let (facts, distance, tunables) = (self.facts(), self.distances(context), self.tunables);
        for number in eviction.on_their_way().to_vec() {
            match facts.iter().find(|facts| number_of(facts) == number) {
                None => eviction.step(evict::Event::Gone(number), &distance, &tunables),
                Some(facts) if self.leaving.contains_key(&facts.process) => continue,
                Some(_) => eviction.step(evict::Event::Failed(number), &distance, &tunables),
            };
        }
        // Reclaiming the machine does not evict this node's own programs.
        let must_leave = |facts: &&Facts| cause == Cause::Drain || facts.process.home != context.me.id;
        let may_leave = |facts: &&Facts| self.may_wish(context, &facts.process, cause);
        let leaving = facts.iter().filter(must_leave).filter(may_leave).map(|facts| Leaving {
            number: number_of(facts),
            demand: facts.demand,
            mem_mib: facts.mem_mib,
            ties: facts.ties(),
        });
        let told = self.gossip.table().freshest(now, usize::MAX);
        let nodes: Vec<NodeLoad> = told.iter().filter_map(|entry| entry.load().ok()).collect();
        let tick = evict::Event::Tick { here: &leaving.collect::<Vec<_>>(), nodes: &nodes };
        for action in eviction.step(tick, &distance, &tunables) {
            match action {
                evict::Action::Move { number, to } => {
                    let facts = facts.iter().find(|facts| number_of(facts) == number).cloned();
                    let Some(facts) = facts else { continue };
                    // For its own processes this node knows the allowed targets; for a guest process, its home filters
                    // them.
                    let is_own = facts.process.home == context.me.id;
                    let may_be_at =
                        |node: &&NodeLoad| !is_own || context.may_be_at(&facts.process, node.node);
                    let targets = targets(nodes.iter().filter(may_be_at), to, tunables.tries);
                    let (here, benefit_min_s) = (LoadEntry::of(&here), tunables.benefit_min_s);
                    self.send_wish(context, Wish { facts, cause, here, benefit_min_s, targets });
                }
                // The eviction does not see guest processes that have just arrived or are backing off.
                evict::Action::Empty if has_guests => {}
                // Report only once: local processes that cannot leave are retried indefinitely.
                evict::Action::Empty if std::mem::replace(&mut self.told_empty, true) => {}
                evict::Action::Empty => self.note_emptying(context, "no longer hosts any guest processes"),
                // All guest processes already have the lowest priority, and freezing them would break their
                // connections.
                evict::Action::Throttle | evict::Action::Freeze(_) => {}
            }
        }
        self.eviction = Some((cause, eviction));
    }

    fn note_emptying(&mut self, context: &Context<'_>, what: &str) {
        self.note(None, format!("{} {what}", context.me.name));
    }
}

/// Gives all guest processes almost no CPU time, or restores their normal share.
fn yield_processors(families: &Families, yields: bool) {
    let bodies = || {
        let guests = families.guests().flat_map(|family| &family.status.processes);
        guests.map(|body| body.local_pid)
    };
    if let Err(error) = groups::yield_processors(bodies(), yields) {
        tracing::warn!(%error, "cannot change the CPU weight of guest processes; they may get more CPU time than intended");
    }
    // Also set nice values, which are the only means where no cgroup can be created.
    let (former, priority) =
        if yields { (None, PRIORITY_LEAST) } else { (Some(PRIORITY_LEAST), PRIORITY_USUAL) };
    for thread in bodies().flat_map(|body| procfs::threads(body).unwrap_or_default()) {
        let thread = i32::try_from(thread).ok().and_then(Pid::from_raw);
        if former.is_none() || getpriority_process(thread).ok() == former {
            // The thread may have just exited.
            let _ = thread.map(|thread| setpriority_process(Some(thread), priority));
        }
    }
}

/// Returns the nodes to ask: `first`, followed by all other open nodes in case the process may not run on `first`.
fn targets<'a>(
    nodes: impl Iterator<Item = &'a NodeLoad>,
    first: NodeNumber,
    count: usize,
) -> Vec<(LoadEntry, Estimate)> {
    let mut order: Vec<&NodeLoad> = nodes.filter(|node| node.node == first || node.doors.open()).collect();
    order.sort_by(|a, b| (a.node != first).cmp(&(b.node != first)).then(a.stretch().total_cmp(&b.stretch())));
    order.into_iter().take(count).map(|node| (LoadEntry::of(node), Estimate::default())).collect()
}

/// Returns a cluster-wide unique ID for a family.
fn number_of(facts: &Facts) -> u64 {
    let NodeNumber(home) = node_number(facts.process.home);
    u64::from(home) << 32 | u64::from(facts.process.pid)
}

/// Nice value of throttled threads, which get about 1/70 of a normal share. No guest process has this value otherwise.
const PRIORITY_LEAST: i32 = 19;

const PRIORITY_USUAL: i32 = 0;
