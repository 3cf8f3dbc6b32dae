//! Detects programs that have more privileges than their user. Root on the guest node could abuse those privileges at
//! home.

use std::fs;
use std::os::unix::fs::MetadataExt;

use machine::proc::{self, Process};

/// Describes the privileges that `process` has beyond those of `user`, for whom it is being migrated, if there are any.
pub(super) fn beyond(user: Option<u32>, process: &Process) -> Option<&'static str> {
    let is_anothers = user.is_some_and(|user| !process.belongs_to(user));
    process.privilege().or(is_anothers.then_some("it runs with the privileges of another user"))
}

/// Returns whether the user may read the memory of a running process, which may just have executed another program.
pub(super) fn may_see(user: u32, pid: u32) -> bool {
    // The kernel makes root the owner of a privileged program's /proc files. Checking that is ten times faster than
    // reading the credentials.
    let owner = fs::metadata(format!("/proc/{pid}/status")).map(|status| status.uid());
    owner.is_ok_and(|owner| owner == user)
        // Root also owns the files of a non-dumpable process, so fall back to the credentials.
        || proc::process(pid).is_some_and(|process| beyond(Some(user), &process).is_none())
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn whoever_has_become_another_user_has_more_rights() {
        let own = proc::process(std::process::id()).unwrap();
        let of = |uids| Process { uids, gids: [1000; 3], capable: false, ..own.clone() };
        assert_eq!(beyond(Some(1000), &of([1000; 3])), None);
        assert_eq!(beyond(None, &of([1000; 3])), None);
        for uids in [[1001; 3], [1000, 1001, 1001], [1000, 0, 0], [0; 3]] {
            assert!(beyond(Some(1000), &of(uids)).is_some(), "{uids:?}");
        }
    }

    #[test]
    fn a_user_sees_the_memory_of_his_own_programs() {
        let mut sleeper = Command::new("sleep").arg("60").uid(USER).gid(USER).spawn().unwrap();
        let seen = (may_see(USER, sleeper.id()), may_see(USER + 1, sleeper.id()));
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        assert_eq!(seen, (true, false));
        assert!(!may_see(USER, std::process::id()) && !may_see(USER, u32::MAX));
    }

    const USER: u32 = 64_123;
}
