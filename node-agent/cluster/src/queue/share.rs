//! Reserved queue capacity: the last part is kept for users with few jobs, and the very last for root.
//!
//! This is not part of [`Queue::apply`](super::Queue::apply), where servers of all versions must decide identically. A
//! node checks it before it proposes a submission.

use super::{BYTES_MAX, JOBS_MAX, Queue, Submission};

/// An amount of queue capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Number of unfinished jobs.
    pub jobs: usize,
    /// Total size of those jobs.
    pub bytes: usize,
}

impl std::ops::Add for Room {
    type Output = Room;

    fn add(self, other: Room) -> Room {
        Room { jobs: self.jobs + other.jobs, bytes: self.bytes + other.bytes }
    }
}

impl Room {
    fn is_within(self, limit: Room) -> bool {
        self.jobs <= limit.jobs && self.bytes <= limit.bytes
    }
}

impl Submission {
    /// Returns the capacity that this submission needs. The size is 0 if it is too long to be accepted at all.
    #[must_use]
    pub fn room(&self) -> Room {
        Room { jobs: 1, bytes: self.bytes_needed().map_or(0, |(_, needed)| needed) }
    }
}

impl Queue {
    /// Returns the capacity used by all users.
    #[must_use]
    pub fn room_taken(&self) -> Room {
        Room { jobs: self.live.len(), bytes: self.users.values().map(|user| user.live_bytes).sum() }
    }

    /// Returns the capacity used by one user.
    #[must_use]
    pub fn room_taken_by(&self, uid: u32) -> Room {
        self.users
            .get(&uid)
            .map_or_else(Room::default, |user| Room { jobs: user.live, bytes: user.live_bytes })
    }
}

/// Returns whether a user may use the capacity `own` when all users together use `all`.
#[must_use]
pub fn leaves_enough(uid: u32, own: Room, all: Room) -> bool {
    let kept = match uid {
        0 => Room::default(),
        _ if own.is_within(LITTLE) => KEPT_FOR_ROOT,
        _ => KEPT,
    };
    (all + kept).is_within(Room { jobs: JOBS_MAX, bytes: BYTES_MAX })
}

/// A user whose usage is at most this may use the reserve for small users.
const LITTLE: Room = Room { jobs: 500, bytes: 512 << 10 };

/// The reserve for small users: a sixth of the total capacity.
const KEPT: Room = Room { jobs: JOBS_MAX / 6, bytes: BYTES_MAX / 6 };

const KEPT_FOR_ROOT: Room = Room { jobs: JOBS_MAX / 48, bytes: BYTES_MAX / 48 };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_sixth_of_48_mib_is_for_users_who_have_little() {
        let room = |bytes| Room { jobs: 1, bytes };
        let (much, little) = (room(1 << 20), room(1 << 10));
        assert!(leaves_enough(1000, much, room(40 << 20)));
        assert!(!leaves_enough(1000, much, room((40 << 20) + 1)));
        assert!(leaves_enough(1000, little, room((40 << 20) + 1)));
        assert!(leaves_enough(0, much, room(48 << 20)));
        assert!(!leaves_enough(0, much, room((48 << 20) + 1)));
    }
}
