//! Detects programs that have more privileges than their user. Root on the guest node could abuse those privileges at
//! home.

use std::fs;
use std::os::unix::fs::MetadataExt;

use machine::pid::LocalPid;
use machine::procfs::{self, Process};

/// Describes the privileges that `process` has beyond those of `user`, for whom it is being migrated, if there are any.
pub(super) fn extra_privileges(user: Option<u32>, process: &Process) -> Option<&'static str> {
    let is_other_user = user.is_some_and(|user| !process.belongs_to(user));
    process.extra_privileges().or(is_other_user.then_some("it runs with the privileges of another user"))
}

/// Returns whether the user may read the memory of a running process, which may just have executed another program.
pub(super) fn may_read_memory(user: u32, pid: LocalPid) -> bool {
    // The kernel makes root the owner of a privileged program's /proc files. Checking that is ten times faster than
    // reading the credentials.
    let owner = fs::metadata(format!("/proc/{pid}/status")).map(|status| status.uid());
    owner.is_ok_and(|owner| owner == user)
        // Root also owns the files of a non-dumpable process, so fall back to the credentials.
        || procfs::process(pid).is_some_and(|process| extra_privileges(Some(user), &process).is_none())
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_process_with_another_uid_has_extra_privileges() {
        let own = procfs::process(std::process::id()).unwrap();
        let with_uids = |uids| Process { uids, gids: [1000; 3], has_capabilities: false, ..own.clone() };
        assert_eq!(extra_privileges(Some(1000), &with_uids([1000; 3])), None);
        assert_eq!(extra_privileges(None, &with_uids([1000; 3])), None);
        for uids in [[1001; 3], [1000, 1001, 1001], [1000, 0, 0], [0; 3]] {
            assert!(extra_privileges(Some(1000), &with_uids(uids)).is_some(), "{uids:?}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_user_may_read_only_their_own_programs_memory() {
        let mut sleeper = Command::new("sleep").arg("60").uid(USER).gid(USER).spawn().unwrap();
        let allowed = (
            may_read_memory(USER, LocalPid::new(sleeper.id())),
            may_read_memory(USER + 1, LocalPid::new(sleeper.id())),
        );
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        assert_eq!(allowed, (true, false));
        assert!(!may_read_memory(USER, LocalPid::own()) && !may_read_memory(USER, LocalPid::new(u32::MAX)));
    }

    const USER: u32 = 64_123;
}
