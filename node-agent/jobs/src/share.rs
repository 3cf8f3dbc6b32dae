//! Accounts for submissions in flight, so that queue capacity stays reserved for users with few jobs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use cluster::queue::{Queue, Room, Submission, leaves_enough};

/// The submissions in flight from this node. Counting them keeps concurrent submissions from exceeding the limits
/// together.
#[derive(Clone, Debug, Default)]
pub struct OnTheirWay(Arc<Mutex<HashMap<u64, (u32, Room)>>>);

/// Queue capacity claimed for one submission, released on drop.
#[derive(Debug)]
pub struct Claim {
    all: OnTheirWay,
    number: u64,
}

impl OnTheirWay {
    /// Claims the capacity that a submission needs. Returns `None` if too little would be left for other users.
    pub fn claim(&self, queue: &Queue, submission: &Submission) -> Option<Claim> {
        let (uid, room) = (submission.owner.uid, submission.room());
        let mut claims = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let sum = |rooms: &mut dyn Iterator<Item = Room>| rooms.fold(room, |sum, room| sum + room);
        let own = sum(&mut claims.values().filter(|(by, _)| *by == uid).map(|(_, room)| *room));
        let all = sum(&mut claims.values().map(|(_, room)| *room));
        if !leaves_enough(uid, queue.room_taken_by(uid) + own, queue.room_taken() + all) {
            return None;
        }
        let number = (0..).find(|number| !claims.contains_key(number))?;
        claims.insert(number, (uid, room));
        Some(Claim { all: self.clone(), number })
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.all.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::queue::{BYTES_MAX, Command, Home, Owner, Refused, Spec};
    use transport::NodeId;

    fn submission(uid: u32, bytes: usize) -> Submission {
        let owner = Owner { uid, gid: uid, groups: vec![] };
        let spec = Spec::new(vec![b"x".repeat(bytes)], b"/".to_vec(), Home::Any);
        Submission { owner, origin: NodeId([1; 32]), spec, at_unix_ms: 1 }
    }

    /// Submits as a user would: first claims capacity at the node, then applies the command to the queue.
    fn submit(queue: &mut Queue, way: &OnTheirWay, submission: Submission) -> Result<(), Option<Refused>> {
        let _claim = way.claim(queue, &submission).ok_or(None)?;
        queue.apply(Command::Submit(Box::new(submission))).map(drop).map_err(Some)
    }

    #[test]
    fn two_users_do_not_close_the_queue_to_others() {
        let (mut queue, way) = (Queue::default(), OnTheirWay::default());
        let long = |uid| submission(uid, 250_000);
        while submit(&mut queue, &way, long(1)).is_ok() {}
        assert!(queue.room_taken().bytes > 31 << 20, "a single user can still use the full per-user limit");
        while submit(&mut queue, &way, long(2)).is_ok() {}
        for uid in 3..10 {
            submit(&mut queue, &way, long(uid)).unwrap();
            submit(&mut queue, &way, submission(uid, 100)).unwrap();
        }
        let refused = (10..100).find_map(|uid| submit(&mut queue, &way, long(uid)).err());
        assert_eq!(refused, Some(None), "the last capacity is reserved for root");
        submit(&mut queue, &way, long(0)).unwrap();
        assert!(queue.room_taken().bytes <= BYTES_MAX);
    }

    #[test]
    fn what_is_on_its_way_counts() {
        let (queue, way) = (Queue::default(), OnTheirWay::default());
        let claims: Vec<Claim> =
            (0..1000).map_while(|_| way.claim(&queue, &submission(1, 250_000))).collect();
        assert!(claims.len() < 1000);
        assert!(way.claim(&queue, &submission(2, 250_000)).is_some());
        drop(claims);
        assert!(way.claim(&queue, &submission(1, 250_000)).is_some());
    }
}
