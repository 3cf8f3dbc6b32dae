//! Access checks: which user may do what with which process.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use machine::exit::{ExitCode, Failure};
use machine::proc::{self, Process};

use super::rights::{Action, GROUP, Standing};

/// Credentials of the client on the local socket, as reported by the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Caller {
    /// Effective user ID.
    pub(super) uid: u32,
    /// PID in the agent's PID namespace; `None` if the client is not visible there.
    pub(super) pid: Option<u32>,
}

impl Caller {
    /// Returns whether the caller may perform `action` on something that belongs to user `owner`.
    #[must_use]
    pub(super) fn may(&self, action: Action, owner: u32) -> bool {
        // Group lookup reads files, which is too slow for every row of a listing, so do it only if it affects the
        // result.
        let matters = action.is_allowed(Standing::Member) != action.is_allowed(Standing::Other);
        action.is_allowed(Standing::of(self.uid, owner, || matters && proc::is_in_group(self.uid, GROUP)))
    }

    /// Returns whether the caller may migrate processes of user `uid`.
    #[must_use]
    pub(super) fn may_touch(&self, uid: u32) -> bool {
        self.may(Action::Use, uid)
    }

    /// Requires the caller to be root, as for managing tokens and members. `summary` is the first line of the error.
    ///
    /// # Errors
    /// `NotAllowed` if the caller is not root.
    pub(super) fn require_root(&self, what: &str) -> Result<(), Failure> {
        if self.may(Action::Govern, 0) {
            return Ok(());
        }
        let why = format!("only root may do this, and you are uid {}", self.uid);
        Err(Failure::new(ExitCode::NotAllowed, what, why).next("use sudo"))
    }
}

/// Finds a process of this node that the caller may migrate.
///
/// `name_of_node` returns the name of the node on this machine that has a given network namespace, if known.
///
/// # Errors
/// `NotFound` if the process does not exist or belongs to another node, `NotAllowed` if it belongs to another user,
/// `Refused` if it is a kernel thread.
pub(super) fn find(
    pid: u32,
    caller: Caller,
    node: &str,
    name_of_node: impl FnOnce(u64) -> Option<String>,
) -> Result<Process, Failure> {
    let what = || format!("cannot use process {pid} at {node}");
    let missing = || {
        Failure::new(ExitCode::NotFound, what(), format!("{node} has no process {pid}"))
            .next("list the processes: homing ps --all")
    };
    let process = proc::process(pid).filter(|process| !process.zombie).ok_or_else(missing)?;
    if process.kernel && proc::has_ended(pid) {
        return Err(missing());
    }
    if process.kernel {
        return Err(Failure::new(ExitCode::Refused, what(), format!("{} is a kernel thread", process.comm)));
    }
    if !process.uids.iter().all(|&owner| caller.may_touch(owner)) {
        let why = format!("it belongs to {}", proc::user_name(process.uids[0]));
        return Err(Failure::new(ExitCode::NotAllowed, what(), why)
            .next("ask its owner, root, or a member of the group `homing`"));
    }
    let namespace = match proc::network_namespace(pid) {
        Ok(namespace) => namespace,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing()),
        Err(error) => return Err(Failure::new(ExitCode::Failed, what(), error)),
    };
    let own = proc::network_namespace(0).map_err(|error| Failure::new(ExitCode::Failed, what(), error))?;
    if namespace == own {
        return Ok(process);
    }
    let (why, next) = match name_of_node(namespace) {
        Some(other) => (
            format!("it belongs to {other}, in whose network namespace it runs"),
            format!("ask the agent of {other}, with --socket or HOMING_SOCKET"),
        ),
        None => (
            "it runs in another network namespace, perhaps in a container".into(),
            "start an agent in that namespace".into(),
        ),
    };
    Err(Failure::new(ExitCode::NotFound, what(), why).next(next))
}

/// Refuses to migrate agents and wardens, which perform the migrations. `homing testload` is exempt, because it is
/// meant to be migrated.
///
/// # Errors
/// `Refused` if the process runs the `homing` executable.
pub(super) fn check_not_homing(process: &Process, homing: &Path, node: &str) -> Result<(), Failure> {
    let file = |path: &Path| std::fs::metadata(path).map(|seen| (seen.dev(), seen.ino()));
    match (file(Path::new(&format!("/proc/{}/exe", process.pid))), file(homing)) {
        (Ok(theirs), Ok(own)) if theirs == own && process.comm != TESTLOAD => {
            let what = format!("cannot move {} ({}) from {node}", process.pid, process.comm);
            Err(Failure::new(ExitCode::Refused, what, "it is a part of homing itself, which cannot be migrated"))
        }
        _ => Ok(()),
    }
}

/// Command name (`comm`) of a `homing testload` process.
pub(crate) const TESTLOAD: &str = "testload";

/// Refuses to migrate privileged processes. A body's calls run at home with its privileges, so a guest that holds a
/// root process could do anything at home, and a user who is root at the guest could abuse a setuid program.
///
/// # Errors
/// `NotAllowed` if the process runs as root or has more privileges than its user, unless `allow_root` is set.
pub(super) fn check_root(process: &Process, node: &str, allow_root: bool) -> Result<(), Failure> {
    let Some(privilege) = process.privilege().filter(|_| !allow_root) else { return Ok(()) };
    let what = format!("cannot move {} ({}) from {node}", process.pid, process.comm);
    let why = format!("{privilege}, and a node that hosts it could abuse these privileges here");
    let next = "run it as an unprivileged user, or start the agents with --allow-root";
    Err(Failure::new(ExitCode::NotAllowed, what, why).next(next))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: Caller = Caller { uid: 0, pid: None };
    const ANA: Caller = Caller { uid: 64_123, pid: None };

    fn code(result: Result<Process, Failure>) -> ExitCode {
        result.unwrap_err().code
    }

    #[test]
    fn only_its_owner_and_root_find_a_process() {
        let own = std::process::id();
        assert_eq!(find(own, ROOT, "n1", |_| None).unwrap().pid, own);
        assert_eq!(code(find(own, ANA, "n1", |_| None)), ExitCode::NotAllowed);
        assert_eq!(code(find(u32::MAX, ROOT, "n1", |_| None)), ExitCode::NotFound);
    }

    #[test]
    fn a_process_of_another_namespace_belongs_to_another_node() {
        let mut sleeper = match std::process::Command::new("unshare").args(["-n", "sleep", "60"]).spawn() {
            Ok(child) => child,
            Err(error) => panic!("this test needs unshare from util-linux: {error}"),
        };
        let pid = sleeper.id();
        let own = proc::network_namespace(0).unwrap();
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while proc::network_namespace(pid).is_ok_and(|namespace| namespace == own)
            && std::time::Instant::now() < deadline
        {
            std::thread::yield_now();
        }
        let named = find(pid, ROOT, "n1", |_| Some("n2".into()));
        let unnamed = find(pid, ROOT, "n1", |_| None);
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        let named = named.unwrap_err();
        assert_eq!(named.code, ExitCode::NotFound);
        assert!(named.to_string().contains("belongs to n2"), "{named}");
        assert_eq!(code(unnamed), ExitCode::NotFound);
    }

    #[test]
    fn root_moves_only_where_that_is_allowed() {
        let own = proc::process(std::process::id()).unwrap();
        assert_eq!(
            check_not_homing(&own, Path::new("/proc/self/exe"), "n1").unwrap_err().code,
            ExitCode::Refused
        );
        let setuid = Process { uids: [1000, 0, 0], ..own.clone() };
        let plain = Process { uids: [1000; 3], gids: [1000; 3], capable: false, ..own };
        let setgid = Process { gids: [1000, 42, 42], ..plain.clone() };
        let capable = Process { capable: true, ..plain.clone() };
        for privileged in [&setuid, &setgid, &capable] {
            assert_eq!(check_root(privileged, "n1", false).unwrap_err().code, ExitCode::NotAllowed);
        }
        assert!(check_root(&setuid, "n1", true).is_ok());
        assert!(check_root(&plain, "n1", false).is_ok());
    }

    #[test]
    fn tokens_are_roots_business() {
        assert!(ROOT.require_root("cannot create a token").is_ok());
        assert_eq!(ANA.require_root("cannot create a token").unwrap_err().code, ExitCode::NotAllowed);
    }
}
