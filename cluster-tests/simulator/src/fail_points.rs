//! Named fail points in the simulated wardens and agents. Each triggers rarely, and only in runs whose seed enables it.
//! The tests require every fail point to be triggered at least once.

use handoff::HandoffRequest;

use super::random::Random;

/// A place at which a failure can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailPoint {
    /// The epoch record cannot be written.
    RecordFails,
    /// Writing the epoch record takes longer than any timeout.
    RecordIsSlow,
    /// A driver fails to execute a request.
    DriverFails,
    /// A driver takes longer than any timeout.
    DriverIsSlow,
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
    HomeDiesBefore(HandoffStep),
    /// The home warden dies after requesting this step.
    HomeDiesAfter(HandoffStep),
    /// A guest warden dies before executing this step. `Discard` is not covered, since it ends the warden anyway.
    GuestDiesBefore(HandoffStep),
    /// A guest warden dies after executing this step.
    GuestDiesAfter(HandoffStep),
}

/// The kind of a handoff request, without its epoch or digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoffStep {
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
    Resume,
    /// Discard the body.
    Discard,
}

impl HandoffStep {
    pub(super) fn from_request(request: HandoffRequest) -> HandoffStep {
        match request {
            HandoffRequest::Prepare(_) => HandoffStep::Prepare,
            HandoffRequest::Copy(_) => HandoffStep::Copy,
            HandoffRequest::Stop(_) => HandoffStep::Stop,
            HandoffRequest::Take(_) => HandoffStep::Take,
            HandoffRequest::Accept(..) => HandoffStep::Accept,
            HandoffRequest::Start(_) => HandoffStep::Start,
            HandoffRequest::Resume { .. } => HandoffStep::Resume,
            HandoffRequest::Discard(_) => HandoffStep::Discard,
        }
    }
}

impl FailPoint {
    /// Number of distinct fail points.
    pub const COUNT: usize = 10 + 2 * 8 + 2 * 7;

    fn index(self) -> usize {
        match self {
            FailPoint::RecordFails => 0,
            FailPoint::RecordIsSlow => 1,
            FailPoint::DriverFails => 2,
            FailPoint::DriverIsSlow => 3,
            FailPoint::ImageIsDamaged => 4,
            FailPoint::CallBlocks => 5,
            FailPoint::PlaceIsRefused => 6,
            FailPoint::AgentDiesAfterPlace => 7,
            FailPoint::AgentDiesAfterMove => 8,
            FailPoint::ParentDies => 9,
            FailPoint::HomeDiesBefore(step) => 10 + step as usize,
            FailPoint::HomeDiesAfter(step) => 18 + step as usize,
            FailPoint::GuestDiesBefore(step) => 26 + step as usize,
            FailPoint::GuestDiesAfter(step) => 33 + step as usize,
        }
    }
}

/// The probability and trigger count of each fail point in a run.
#[derive(Clone, Debug)]
pub(super) struct FailPoints {
    /// Probability of triggering, in thousandths; 0 for most fail points of a seed.
    permille: [u64; FailPoint::COUNT],
    pub(super) hits: [u64; FailPoint::COUNT],
}

impl FailPoints {
    /// Enables a random quarter of the fail points for half of the seeds, and none for the other half.
    pub(super) fn new(random: &mut Random) -> FailPoints {
        let mut permille = [0; FailPoint::COUNT];
        if random.with_permille(500) {
            permille.fill_with(|| if random.with_permille(250) { random.in_range(10, 250) } else { 0 });
        }
        FailPoints { permille, hits: [0; FailPoint::COUNT] }
    }

    pub(super) fn disable_all(&mut self) {
        self.permille = [0; FailPoint::COUNT];
    }

    pub(super) fn hit(&mut self, point: FailPoint, random: &mut Random) -> bool {
        let index = point.index();
        let is_hit = self.permille[index] > 0 && random.with_permille(self.permille[index]);
        self.hits[index] += u64::from(is_hit);
        is_hit
    }
}
