//! Named fail points in the simulated wardens and agents. Each triggers rarely, and only in runs whose seed enables it.
//! The tests require every fail point to be triggered at least once.

use migration::travel::handoff::Ask;

use super::random::Random;

/// A place at which a failure can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// The epoch record cannot be written.
    RecordFails,
    /// Writing the epoch record takes longer than any timeout.
    RecordIsSlow,
    /// A driver fails to execute a request.
    HandsFail,
    /// A driver takes longer than any timeout.
    HandsAreSlow,
    /// A process image is corrupted in transit.
    ImageIsDamaged,
    /// A system call blocks for a long time at home.
    CallBlocks,
    /// The target's agent refuses the family.
    PlaceIsRefused,
    /// An agent dies after spawning a guest warden.
    AgentDiesAfterPlace,
    /// An agent dies after sending the migration request to the home warden.
    AgentDiesAfterMove,
    /// The parent process that supervises a job's program is killed.
    ParentDies,
    /// The home warden dies before requesting this step.
    HomeDiesBefore(Deed),
    /// The home warden dies after requesting this step.
    HomeDiesAfter(Deed),
    /// A guest warden dies before executing this step. `Discard` is not covered, since it ends the warden anyway.
    GuestDiesBefore(Deed),
    /// A guest warden dies after executing this step.
    GuestDiesAfter(Deed),
}

/// The kind of a handoff request, without its epoch or digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deed {
    /// Prepare the target.
    Prepare,
    /// Pre-copy the memory.
    Copy,
    /// Stop the threads.
    Stop,
    /// Send the remaining state.
    Take,
    /// Restore the body from the image.
    Accept,
    /// Start the body on the target.
    Start,
    /// Resume the body on the source.
    GoOn,
    /// Discard the body.
    Discard,
}

impl Deed {
    pub(super) fn of(ask: Ask) -> Deed {
        match ask {
            Ask::Prepare(_) => Deed::Prepare,
            Ask::Copy(_) => Deed::Copy,
            Ask::Stop(_) => Deed::Stop,
            Ask::Take(_) => Deed::Take,
            Ask::Accept(..) => Deed::Accept,
            Ask::Start(_) => Deed::Start,
            Ask::GoOn { .. } => Deed::GoOn,
            Ask::Discard(_) => Deed::Discard,
        }
    }
}

impl Point {
    /// Number of distinct fail points.
    pub const COUNT: usize = 10 + 2 * 8 + 2 * 7;

    fn number(self) -> usize {
        match self {
            Point::RecordFails => 0,
            Point::RecordIsSlow => 1,
            Point::HandsFail => 2,
            Point::HandsAreSlow => 3,
            Point::ImageIsDamaged => 4,
            Point::CallBlocks => 5,
            Point::PlaceIsRefused => 6,
            Point::AgentDiesAfterPlace => 7,
            Point::AgentDiesAfterMove => 8,
            Point::ParentDies => 9,
            Point::HomeDiesBefore(deed) => 10 + deed as usize,
            Point::HomeDiesAfter(deed) => 18 + deed as usize,
            Point::GuestDiesBefore(deed) => 26 + deed as usize,
            Point::GuestDiesAfter(deed) => 33 + deed as usize,
        }
    }
}

/// The probability and trigger count of each fail point in a run.
#[derive(Clone, Debug)]
pub(super) struct Points {
    /// Probability of triggering, in thousandths; 0 for most fail points of a seed.
    chances: [u64; Point::COUNT],
    pub(super) hits: [u64; Point::COUNT],
}

impl Points {
    /// Enables a random quarter of the fail points for half of the seeds, and none for the other half.
    pub(super) fn new(random: &mut Random) -> Points {
        let mut chances = [0; Point::COUNT];
        if random.in_thousand(500) {
            chances.fill_with(|| if random.in_thousand(250) { random.within(10, 250) } else { 0 });
        }
        Points { chances, hits: [0; Point::COUNT] }
    }

    pub(super) fn close(&mut self) {
        self.chances = [0; Point::COUNT];
    }

    pub(super) fn hit(&mut self, point: Point, random: &mut Random) -> bool {
        let number = point.number();
        let is_hit = self.chances[number] > 0 && random.in_thousand(self.chances[number]);
        self.hits[number] += u64::from(is_hit);
        is_hit
    }
}
