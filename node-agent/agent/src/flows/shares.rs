//! Divides a limit among users, so that one user's many entries do not hide another's.

use std::collections::{BTreeMap, HashMap};

use protocol::view::Process;

/// The number of entries that each user may still add to a list.
#[derive(Debug)]
pub(super) struct Shares<User>(BTreeMap<User, usize>);

impl<User: Ord> Shares<User> {
    /// Divides `limit` equally, and gives what one user does not need to the others. A user's demands are summed.
    pub(super) fn new(demands: impl IntoIterator<Item = (User, usize)>, mut limit: usize) -> Shares<User> {
        let mut sums: BTreeMap<User, usize> = BTreeMap::new();
        for (user, demand) in demands {
            *sums.entry(user).or_default() += demand;
        }
        let mut smallest_first: Vec<&mut usize> = sums.values_mut().collect();
        smallest_first.sort();
        let users = smallest_first.len();
        for (served, share) in smallest_first.into_iter().enumerate() {
            *share = (*share).min(limit / (users - served));
            limit -= *share;
        }
        Shares(sums)
    }

    /// Takes up to `wanted` entries from a user's share, and returns their number.
    pub(super) fn take(&mut self, user: &User, wanted: usize) -> usize {
        let Some(left) = self.0.get_mut(user) else { return 0 };
        let granted = wanted.min(*left);
        *left -= granted;
        granted
    }
}

/// The user of each process in the nodes' status reports, by home and PID.
#[derive(Debug, Default)]
pub(super) struct Owners(HashMap<String, HashMap<u32, String>>);

impl Owners {
    /// Records the users of one home's processes.
    pub(super) fn add_home(&mut self, home: &str, processes: &[Process]) {
        let users = processes.iter().map(|process| (process.pid, process.user.clone()));
        self.0.insert(home.to_owned(), users.collect());
    }

    /// Returns the user of a process, or `None` if its home has not reported it.
    pub(super) fn user_of(&self, home: &str, pid: u32) -> Option<&str> {
        self.0.get(home)?.get(&pid).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_demand_is_met_and_large_ones_split_the_rest() {
        let mut shares = Shares::new([("ana", 900), ("bob", 10), ("cem", 30), ("cem", 30)], 100);
        assert_eq!(
            ["ana", "bob", "cem", "ana", "dan"].map(|user| shares.take(&user, 999)),
            [45, 10, 45, 0, 0]
        );
    }
}
