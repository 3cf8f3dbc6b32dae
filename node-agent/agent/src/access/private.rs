//! Text that only its owner and root may read: arguments, file names, and reasons that contain them.

use cluster::queue::Job;
use machine::accounts::known_user_name;
use machine::procfs::Process;
use transport::NodeId;
use transport::text::Text;

use super::Caller;
use super::permissions::Action;

/// The user to whom a process or job belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    /// The user with this ID on this node.
    Local(u32),
    /// A user of another node, whose ID may belong to someone else here.
    Foreign(u32),
}

impl Owner {
    pub(crate) fn of_process(process: &Process) -> Owner {
        Owner::Local(if process.uids.contains(&0) { 0 } else { process.uids[0] })
    }

    /// Returns the owner of a job, as seen from node `me`.
    pub(crate) fn of_job(job: &Job, me: NodeId) -> Owner {
        let uid = job.owner.uid;
        // A user ID that has no name here belongs to no other user, but one whose lookup has failed may.
        // If the job is stored without a name, only its origin knows whose it is.
        let is_submitter = |local: String| job.owner.name == Some(Text::from(local));
        let is_same = || known_user_name(uid).is_ok_and(|local| local.is_none_or(is_submitter));
        if job.origin == me || uid == 0 || is_same() { Owner::Local(uid) } else { Owner::Foreign(uid) }
    }

    /// Returns whether the caller is this user or root.
    pub(crate) fn trusts(self, caller: Caller) -> bool {
        match self {
            Owner::Local(uid) => caller.is_allowed(Action::ReadCommandLine, uid),
            Owner::Foreign(uid) => caller.uid == 0 && caller.is_allowed(Action::ReadCommandLine, uid),
        }
    }
}

/// A value that cannot be printed or sent until it has been revealed to a caller.
#[derive(Clone, derive_more::Debug)]
#[debug("Private({owner:?})")]
pub(crate) struct Private<T> {
    owner: Owner,
    value: T,
}

impl<T> Private<T> {
    pub(crate) fn new(owner: Owner, value: T) -> Private<T> {
        Private { owner, value }
    }

    /// Returns the value if the caller is its owner or root.
    pub(crate) fn reveal(&self, caller: Caller) -> Option<&T> {
        self.owner.trusts(caller).then_some(&self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_and_root_can_reveal_a_value() {
        let (here, there) = (None, Some(NodeId([1; 32])));
        for (owner, uid, via, is_revealed) in [
            (Owner::Local(1501), 1501, here, true),
            (Owner::Local(1501), 1502, here, false),
            (Owner::Local(1501), 0, there, true),
            (Owner::Local(0), 0, there, false),
            (Owner::Foreign(1501), 1501, here, false),
            (Owner::Foreign(1501), 0, here, true),
        ] {
            let private = Private::new(owner, "secret");
            assert_eq!(
                private.reveal(Caller { uid, pid: None, via }).is_some(),
                is_revealed,
                "{owner:?}, {uid}"
            );
            assert!(!format!("{private:?}").contains("secret"));
        }
    }
}
