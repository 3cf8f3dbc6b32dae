//! The fault schedule of a run, generated up front from its seed. Each kind of fault occurs in only some of the seeds.

use super::context::Time;
use super::random::Random;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// A user requests migrating this family to this node.
    MoveRequest {
        family: usize,
        to: usize,
    },
    Kill {
        family: usize,
    },
    AgentDies(usize),
    AgentRestarts(usize),
    HomeWardenDies {
        family: usize,
    },
    /// All guest wardens on a node die.
    GuestWardensDie(usize),
    NodeDies(usize),
    NodeRestarts(usize),
    Cut {
        from: usize,
        to: usize,
        is_cut: bool,
    },
    /// A user submits a job.
    Submit,
    /// A user cancels a job.
    Cancel,
    /// All faults are healed, and no new ones occur.
    Heal,
    /// Every family is migrated one last time.
    FinalMove,
    /// All programs are asked to exit.
    StopPrograms,
    /// The run ends; in liveness mode everything must have finished.
    FinalCheck,
}

/// The numbers of nodes and families in a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    pub(super) nodes: usize,
    pub(super) families: usize,
}

/// Generates the external events of a run, with their times.
pub(super) fn generate_faults(random: &mut Random, size: Size, checks_liveness: bool) -> Vec<(Time, Fault)> {
    let mut faults = Vec::new();
    let pick = |random: &mut Random, count: usize| usize::try_from(random.below(count as u64)).unwrap_or(0);
    let random_time = |random: &mut Random| random.in_range(SECOND, FAULT_WINDOW_END);
    for _ in 0..random.in_range(3, 9) {
        let (family, to) = (pick(random, size.families), pick(random, size.nodes));
        let time = random_time(random);
        faults.push((time, Fault::MoveRequest { family, to }));
        if random.with_permille(200) {
            // A second, competing request at nearly the same time.
            let to = pick(random, size.nodes);
            faults.push((time + random.below(SECOND / 2), Fault::MoveRequest { family, to }));
        }
    }
    let fault_count = |random: &mut Random, permille: u64, max: u64| {
        if random.with_permille(permille) { random.in_range(1, max + 1) } else { 0 }
    };
    for _ in 0..fault_count(random, 100, 1) {
        faults.push((random_time(random), Fault::Kill { family: pick(random, size.families) }));
    }
    for _ in 0..fault_count(random, 400, 3) {
        let (node, time) = (pick(random, size.nodes), random_time(random));
        faults.push((time, Fault::AgentDies(node)));
        faults.push((time + random.in_range(SECOND / 10, 5 * SECOND), Fault::AgentRestarts(node)));
    }
    for _ in 0..fault_count(random, 150, 1) {
        faults.push((random_time(random), Fault::HomeWardenDies { family: pick(random, size.families) }));
    }
    for _ in 0..fault_count(random, 150, 1) {
        faults.push((random_time(random), Fault::GuestWardensDie(pick(random, size.nodes))));
    }
    for _ in 0..fault_count(random, 100, 1) {
        let (node, time) = (pick(random, size.nodes), random_time(random));
        faults.push((time, Fault::NodeDies(node)));
        faults.push((time + random.in_range(SECOND, 10 * SECOND), Fault::NodeRestarts(node)));
    }
    for _ in 0..fault_count(random, 400, 4) {
        let (from, to, time) = (pick(random, size.nodes), pick(random, size.nodes), random_time(random));
        let end = time + random.in_range(SECOND / 5, 12 * SECOND);
        let both = random.with_permille(500);
        for (from, to) in [(from, to), (to, from)].into_iter().take(1 + usize::from(both)) {
            faults.push((time, Fault::Cut { from, to, is_cut: true }));
            faults.push((end, Fault::Cut { from, to, is_cut: false }));
        }
    }
    if checks_liveness {
        faults.extend([
            (HEAL_TIME, Fault::Heal),
            (HEAL_TIME + SETTLE_TIME + FINAL_MOVE_TIME, Fault::StopPrograms),
            (HEAL_TIME + SETTLE_TIME + FINAL_MOVE_TIME + SETTLE_TIME, Fault::FinalCheck),
        ]);
        // A migration could unstick a stuck family and so hide a bug, so only half of the runs make a final one.
        if random.with_permille(500) {
            faults.push((HEAL_TIME + SETTLE_TIME, Fault::FinalMove));
        }
    } else {
        faults.push((HEAL_TIME, Fault::FinalCheck));
    }
    faults
}

/// Generates the users' job submissions and cancellations, with their times.
pub(super) fn generate_job_events(random: &mut Random) -> Vec<(Time, Fault)> {
    let random_time = |random: &mut Random| random.in_range(SECOND, 20 * SECOND);
    let mut events: Vec<_> =
        (0..random.in_range(1, 4)).map(|_| (random_time(random), Fault::Submit)).collect();
    if random.with_permille(300) {
        events.push((random_time(random), Fault::Cancel));
    }
    events
}

const SECOND: Time = 1_000_000;

/// Migration requests and faults start before this time.
pub(super) const FAULT_WINDOW_END: Time = 25 * SECOND;

/// Time at which all faults are healed in a liveness run.
const HEAL_TIME: Time = 30 * SECOND;

/// Time for operations in progress to settle: longer than the deadlines of all steps of a migration plus two leases.
const SETTLE_TIME: Time = 35 * SECOND;

/// Time allowed for a migration without faults.
const FINAL_MOVE_TIME: Time = 6 * SECOND;
