//! The fault schedule of a run, generated up front from its seed. Each kind of fault occurs in only some of the seeds.

use super::random::Random;
use super::stage::Time;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// A user requests migrating this family to this node.
    Order {
        family: usize,
        to: usize,
    },
    Kill {
        family: usize,
    },
    AgentDies(usize),
    AgentReturns(usize),
    HomeWardenDies {
        family: usize,
    },
    /// All guest wardens on a node die.
    GuestWardensDie(usize),
    NodeDies(usize),
    NodeReturns(usize),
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
    LastOrder,
    /// All programs are told to exit.
    Enough,
    /// The run ends; in liveness mode everything must have finished.
    Census,
}

/// The numbers of nodes and families in a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    pub(super) nodes: usize,
    pub(super) families: usize,
}

/// Generates the external events of a run, with their times.
pub(super) fn draw(random: &mut Random, size: Size, is_live: bool) -> Vec<(Time, Fault)> {
    let mut faults = Vec::new();
    let pick = |random: &mut Random, count: usize| usize::try_from(random.below(count as u64)).unwrap_or(0);
    let moment = |random: &mut Random| random.within(SECOND, TROUBLE);
    for _ in 0..random.within(3, 9) {
        let (family, to) = (pick(random, size.families), pick(random, size.nodes));
        let time = moment(random);
        faults.push((time, Fault::Order { family, to }));
        if random.in_thousand(200) {
            // A second, competing request at nearly the same time.
            let to = pick(random, size.nodes);
            faults.push((time + random.below(SECOND / 2), Fault::Order { family, to }));
        }
    }
    let some = |random: &mut Random, seldom: u64, most: u64| {
        if random.in_thousand(seldom) { random.within(1, most + 1) } else { 0 }
    };
    for _ in 0..some(random, 100, 1) {
        faults.push((moment(random), Fault::Kill { family: pick(random, size.families) }));
    }
    for _ in 0..some(random, 400, 3) {
        let (node, time) = (pick(random, size.nodes), moment(random));
        faults.push((time, Fault::AgentDies(node)));
        faults.push((time + random.within(SECOND / 10, 5 * SECOND), Fault::AgentReturns(node)));
    }
    for _ in 0..some(random, 150, 1) {
        faults.push((moment(random), Fault::HomeWardenDies { family: pick(random, size.families) }));
    }
    for _ in 0..some(random, 150, 1) {
        faults.push((moment(random), Fault::GuestWardensDie(pick(random, size.nodes))));
    }
    for _ in 0..some(random, 100, 1) {
        let (node, time) = (pick(random, size.nodes), moment(random));
        faults.push((time, Fault::NodeDies(node)));
        faults.push((time + random.within(SECOND, 10 * SECOND), Fault::NodeReturns(node)));
    }
    for _ in 0..some(random, 400, 4) {
        let (from, to, time) = (pick(random, size.nodes), pick(random, size.nodes), moment(random));
        let end = time + random.within(SECOND / 5, 12 * SECOND);
        let both = random.in_thousand(500);
        for (from, to) in [(from, to), (to, from)].into_iter().take(1 + usize::from(both)) {
            faults.push((time, Fault::Cut { from, to, is_cut: true }));
            faults.push((end, Fault::Cut { from, to, is_cut: false }));
        }
    }
    if is_live {
        faults.extend([
            (HEALED, Fault::Heal),
            (HEALED + CALM + LAST_MOVE, Fault::Enough),
            (HEALED + CALM + LAST_MOVE + CALM, Fault::Census),
        ]);
        // A migration could unstick a stuck family and so hide a bug, so only half of the runs make a final one.
        if random.in_thousand(500) {
            faults.push((HEALED + CALM, Fault::LastOrder));
        }
    } else {
        faults.push((HEALED, Fault::Census));
    }
    faults
}

/// Generates the users' job submissions and cancellations, with their times.
pub(super) fn jobs(random: &mut Random) -> Vec<(Time, Fault)> {
    let moment = |random: &mut Random| random.within(SECOND, 20 * SECOND);
    let mut wanted: Vec<_> = (0..random.within(1, 4)).map(|_| (moment(random), Fault::Submit)).collect();
    if random.in_thousand(300) {
        wanted.push((moment(random), Fault::Cancel));
    }
    wanted
}

const SECOND: Time = 1_000_000;

/// Migration requests and faults start before this time.
const TROUBLE: Time = 25 * SECOND;

/// Time at which all faults are healed in a liveness run.
const HEALED: Time = 30 * SECOND;

/// Time for operations in progress to settle: longer than the deadlines of all steps of a migration plus two leases.
const CALM: Time = 35 * SECOND;

/// Time allowed for a migration without faults.
const LAST_MOVE: Time = 6 * SECOND;
