//! What is kept free in the queue: the last of the room is for those who have little, and the very last for root.
//!
//! This is no part of [`Queue::apply`](super::Queue::apply), in which servers of all versions have to decide alike. A node
//! asks before it proposes.

use super::{BYTES_MAX, JOBS_MAX, Queue, Submission};

/// Room in the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Jobs that are not over.
    pub jobs: usize,
    /// What they take.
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
    /// What it will take; nothing if it is too long to be taken in at all.
    #[must_use]
    pub fn room(&self) -> Room {
        Room { jobs: 1, bytes: self.bytes_needed().map_or(0, |(_, needed)| needed) }
    }
}

impl Queue {
    /// What all users have.
    #[must_use]
    pub fn room_taken(&self) -> Room {
        Room { jobs: self.live.len(), bytes: self.users.values().map(|user| user.live_bytes).sum() }
    }

    /// What one user has.
    #[must_use]
    pub fn room_taken_by(&self, uid: u32) -> Room {
        self.users
            .get(&uid)
            .map_or_else(Room::default, |user| Room { jobs: user.live, bytes: user.live_bytes })
    }
}

/// Whether a user may have so much room himself, when so much is taken in all.
#[must_use]
pub fn leaves_enough(uid: u32, own: Room, all: Room) -> bool {
    let kept = match uid {
        0 => Room::default(),
        _ if own.is_within(LITTLE) => KEPT_FOR_ROOT,
        _ => KEPT,
    };
    (all + kept).is_within(Room { jobs: JOBS_MAX, bytes: BYTES_MAX })
}

/// Who has no more than this has little.
const LITTLE: Room = Room { jobs: 500, bytes: 512 << 10 };

/// A sixth of all, for those who have little.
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
