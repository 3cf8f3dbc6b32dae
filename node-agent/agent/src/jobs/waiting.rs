//! Explains whom or what a job waits for.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use cluster::queue::{CapKind, Job, Queue, UserLoad};
use jobs::capacity::{self, NodeCapacity, WaitReason};
use jobs::schedule::{Delay, Snapshot};
use machine::accounts::user_name;
use machine::units::format_mib;
use transport::NodeId;

/// The outcome of a scheduling pass, as needed for the notes of `homing jobs`.
pub(super) struct WaitingNotes {
    delays: BTreeMap<u64, Delay>,
    /// For each job with a task that is about to start, the home of that task.
    homes: BTreeMap<u64, NodeId>,
    /// The job for which tasks are being suspended.
    preempting: Option<u64>,
    /// The number and owner of the first job that waits for capacity.
    first: Option<(u64, u32)>,
    /// The load of each user, with the user who has the most cores first.
    loads: Vec<(u32, UserLoad)>,
    nodes: Vec<NodeCapacity>,
    me: NodeId,
    /// The notes so far, by job. All waiting tasks of an array have the same one.
    notes: RefCell<BTreeMap<u64, String>>,
}

impl WaitingNotes {
    pub(super) fn new(snapshot: &Snapshot<'_>) -> WaitingNotes {
        let (plan, nodes) = (snapshot.plan(usize::MAX), snapshot.capacities());
        let blocked = plan.delays.iter().filter(|(_, delay)| *delay == Delay::NoCapacity);
        let mut blocked = blocked.filter_map(|(id, _)| snapshot.queue.job(*id));
        let first = blocked.find(|job| capacity::waits_for_cores(&job.spec, &nodes));
        let mut loads: Vec<(u32, UserLoad)> = snapshot.loads().into_iter().collect();
        loads.sort_by_key(|(_, load)| Reverse(load.cpus));
        WaitingNotes {
            delays: plan.delays.iter().copied().collect(),
            homes: plan.starts.iter().map(|start| (start.task.job, start.home)).collect(),
            preempting: plan.preemptions.first().map(|(_, job)| *job),
            first: first.map(|job| (job.id, job.owner.uid)),
            loads,
            nodes,
            me: snapshot.me,
            notes: RefCell::default(),
        }
    }

    /// Returns the note for a job that is allowed to start a task.
    pub(super) fn note(&self, queue: &Queue, job: &Job) -> String {
        self.notes.borrow_mut().entry(job.id).or_insert_with(|| self.explain(queue, job)).clone()
    }

    fn explain(&self, queue: &Queue, job: &Job) -> String {
        let suspended_at =
            job.suspended_tasks().next().map(|(_, it)| capacity::SuspendedAt::of(&job.spec, it));
        match (self.delays.get(&job.id), capacity::find_task_place(queue, job, suspended_at, &self.nodes)) {
            _ if self.preempting == Some(job.id) => "preemptible tasks are being suspended for it".into(),
            (Some(Delay::YieldsTo(first)), _) => format!("job {first} has a higher priority"),
            (Some(Delay::Cap(kind, cap)), _) => {
                format!("it would exceed its user's cap of {}", describe_cap(*kind, *cap))
            }
            (Some(Delay::ReservedFor(first)), _) => {
                let what = if job.spec.cpus == 0 || job.spec.needs_devices() { "resources" } else { "cores" };
                format!("the next free {what} are reserved for job {first}")
            }
            (Some(Delay::CorelessBehind(first)), _) => {
                format!("its user runs enough tasks with --cpus 0 while job {first} waits for cores")
            }
            (Some(Delay::LastPlaces), _) => {
                "its home is near its limit of tasks, and its user runs enough with --cpus 0".into()
            }
            (Some(Delay::NoCapacity), Err(reason)) => format!("{reason}{}", self.competitors(job, &reason)),
            (Some(Delay::NoCapacity), Ok(_)) if !self.homes.contains_key(&job.id) => {
                "other jobs start first".into()
            }
            _ => {
                let home = self.homes.get(&job.id).filter(|home| **home != self.me);
                match self.nodes.iter().find(|node| Some(&node.id) == home) {
                    Some(node) => format!("about to start on {}", node.name),
                    None => "about to start".into(),
                }
            }
        }
    }

    /// Names the users who hold the most of what a job waits for, unless its owner holds it all, and another user's job that
    /// is ahead of it.
    fn competitors(&self, job: &Job, reason: &WaitReason) -> String {
        let kind = match reason {
            WaitReason::TooFewFreeCores { .. } | WaitReason::TooFewCoresOnOneNode { .. } => CapKind::Cpus,
            WaitReason::HomeLacksDevices { .. } | WaitReason::NoNodeWithDevices(_) => CapKind::Gpus,
            _ => return String::new(),
        };
        let holders = self.loads.iter().filter(|(_, load)| load.amount(kind) > 0);
        let is_shared = holders.clone().any(|(uid, _)| *uid != job.owner.uid);
        let holders = holders.filter(|_| is_shared).take(USERS_PER_NOTE_MAX).map(|(uid, load)| {
            format!("; {} has {}", user_name(*uid), describe_cap(kind, load.amount(kind)))
        });
        let first = self.first.filter(|(_, uid)| kind == CapKind::Cpus && *uid != job.owner.uid);
        holders.chain(first.map(|(id, uid)| format!("; job {id} of {} is next", user_name(uid)))).collect()
    }
}

/// Formats an amount of what a cap limits.
pub(super) fn describe_cap(kind: CapKind, amount: u64) -> String {
    let plural = if amount == 1 { "" } else { "s" };
    match kind {
        CapKind::Cpus => format!("{amount} core{plural}"),
        CapKind::Gpus => format!("{amount} GPU{plural}"),
        CapKind::Memory => format!("{} of memory", format_mib(amount)),
    }
}

/// Maximum number of users that a note names as holders of a resource.
const USERS_PER_NOTE_MAX: usize = 2;
