//! Access checks: which user may do what with which process.

use std::io;
use std::path::Path;

use jobs::program::gate::GATE_SUBCOMMAND;
use machine::accounts::{is_in_group, load_user, user_name};
use machine::exit::{ExitCode, Failure};
use machine::procfs::{self, Process};
use machine::reason::ReasonCode;
use transport::NodeId;

use permissions::{Action, CallerRole, HOMING_GROUP};

pub(crate) mod permissions;
pub(crate) mod private;

/// Credentials of the client on the local socket, as reported by the kernel, or those that another node has forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    /// Effective user ID.
    pub(crate) uid: u32,
    /// PID in the agent's PID namespace; `None` if the client is not visible there.
    pub(crate) pid: Option<u32>,
    /// The node that has forwarded the request; `None` for a local client.
    pub(crate) via: Option<NodeId>,
}

impl Caller {
    /// Root on this node, who can also read the agent's own log.
    pub(crate) const ROOT: Caller = Caller { uid: 0, pid: None, via: None };

    /// Returns whether the caller may perform `action` on something that belongs to user `owner`.
    #[must_use]
    pub(crate) fn is_allowed(&self, action: Action, owner: u32) -> bool {
        // Another node can claim any user ID, so what belongs to root is out of its reach.
        if self.via.is_some() && owner == 0 {
            return action.is_allowed(CallerRole::PeerNode);
        }
        // A group lookup is too slow for every row of a listing, so do it only if it affects the result.
        let group_matters =
            action.is_allowed(CallerRole::HomingGroupMember) != action.is_allowed(CallerRole::UnrelatedUser);
        action.is_allowed(CallerRole::for_user(self.uid, owner, || {
            group_matters && is_in_group(self.uid, HOMING_GROUP)
        }))
    }

    /// Returns whether the caller may migrate processes of user `uid`.
    #[must_use]
    pub(crate) fn may_migrate(&self, uid: u32) -> bool {
        self.is_allowed(Action::Migrate, uid)
    }

    /// Returns the user with whose permissions the caller signals a job of `owner`. Root of another node gets the
    /// owner's, because the job may contain processes of root.
    #[must_use]
    pub(crate) fn signalling_uid(&self, owner: u32) -> u32 {
        if self.via.is_some() && self.uid == 0 { owner } else { self.uid }
    }

    /// Fails unless the caller is root, as required for managing tokens and members. `summary` is the first line of the
    /// error.
    ///
    /// # Errors
    /// `NotAllowed` if the caller is not root.
    pub(crate) fn require_root(&self, summary: &str) -> Result<(), Failure> {
        if self.is_allowed(Action::Administer, 0) {
            return Ok(());
        }
        let reason = format!("only root may do this, and you are uid {}", self.uid);
        Err(Failure::new(ExitCode::NotAllowed, summary, reason).with_advice("use sudo"))
    }
}

/// Looks up what the event loop needs to know about a caller, since it cannot wait for the name service. Root needs no
/// lookup, and so is not delayed while that service hangs.
pub(crate) async fn load_caller(uid: u32) {
    if uid != 0 {
        load_user(uid, HOMING_GROUP).await;
    }
}

/// Finds a process of this node that the caller may migrate.
///
/// `name_of_node` returns the name of the node on this machine that has a given network namespace, if known.
///
/// # Errors
/// `NotFound` if the process does not exist or belongs to another node, `NotAllowed` if it belongs to another user,
/// `Refused` if it is a kernel thread.
pub(crate) fn find_process(
    pid: u32,
    caller: Caller,
    node: &str,
    name_of_node: impl FnOnce(u64) -> Option<String>,
) -> Result<Process, Failure> {
    let summary = || format!("cannot use process {pid} at {node}");
    let missing = || {
        Failure::new(ExitCode::NotFound, summary(), format!("{node} has no process {pid}"))
            .with_advice("list the processes: homing ps --all")
    };
    let process = procfs::process(pid).filter(|process| !process.zombie).ok_or_else(missing)?;
    if process.has_no_memory && procfs::has_exited(pid) {
        return Err(missing());
    }
    if process.has_no_memory {
        let reason = format!("{} is a kernel thread", process.comm);
        return Err(Failure::new(ExitCode::Refused, summary(), reason));
    }
    if caller.via.is_some() && process.uids.contains(&0) {
        return Err(home_only_failure(pid, node, "a process of root"));
    }
    if !process.uids.iter().all(|&owner| caller.may_migrate(owner)) {
        let reason = format!("it belongs to {}", user_name(process.uids[0]));
        return Err(Failure::new(ExitCode::NotAllowed, summary(), reason)
            .with_advice("ask the process's user, root, or a member of the group `homing`"));
    }
    let namespace = match procfs::network_namespace(pid) {
        Ok(namespace) => namespace,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing()),
        Err(error) => return Err(Failure::new(ExitCode::Failed, summary(), error)),
    };
    let own =
        procfs::network_namespace(0).map_err(|error| Failure::new(ExitCode::Failed, summary(), error))?;
    if namespace == own {
        return Ok(process);
    }
    let (reason, hint) = match name_of_node(namespace) {
        Some(other) => (
            format!("it belongs to {other}, in whose network namespace it runs"),
            format!("ask the agent of {other}, with --socket or HOMING_SOCKET"),
        ),
        None => (
            "the process runs in another network namespace, perhaps in a container".into(),
            "start an agent in that namespace".into(),
        ),
    };
    Err(Failure::new(ExitCode::NotFound, summary(), reason).with_advice(hint))
}

/// Returns the failure for a forwarded request about a `kind` of process that only local callers may use.
pub(crate) fn home_only_failure(pid: u32, node: &str, kind: &str) -> Failure {
    let reason = format!("it is {kind}, which cannot be used from another node");
    Failure::new(ExitCode::NotAllowed, format!("cannot use process {pid} at {node}"), reason)
        .with_advice(format!("run the command at {node}"))
}

/// Refuses to migrate agents and wardens, which perform the migrations. `homing testload` is exempt, because it is
/// meant to be migrated.
///
/// # Errors
/// `Refused` if the process runs the `homing` executable.
pub(crate) fn check_not_homing(process: &Process, homing: &Path, node: &str) -> Result<(), Failure> {
    if !procfs::runs_executable(process.pid, homing)
        || [TESTLOAD_COMM, GATE_SUBCOMMAND].contains(&&*process.comm)
    {
        return Ok(());
    }
    let summary = format!("cannot move {} ({}) from {node}", process.pid, process.comm);
    let reason = ReasonCode::PartOfHoming.because("it is a part of homing itself, which cannot be migrated");
    Err(Failure::with_reasons(ExitCode::Refused, summary, [reason])
        .with_advice("find the PID of the program: homing ps"))
}

/// Command name (`comm`) of a `homing testload` process.
pub const TESTLOAD_COMM: &str = "testload";

/// Refuses to migrate privileged processes. A body's calls run at home with its privileges, so a guest that holds a
/// root process could do anything at home, and a user who is root at the guest could abuse a setuid program.
/// `is_users_own` is whether the process's user is known to have started it.
///
/// # Errors
/// `NotAllowed` if the process runs as root or has more privileges than its user, unless `allow_root` is set.
pub(crate) fn check_unprivileged(
    process: &Process,
    is_users_own: bool,
    node: &str,
    allow_root: bool,
) -> Result<(), Failure> {
    let hidden = || process.hidden_privileges(|| is_users_own);
    let Some(privilege) = process.extra_privileges().or_else(hidden).filter(|_| !allow_root) else {
        return Ok(());
    };
    let summary = format!("cannot move {} ({}) from {node}", process.pid, process.comm);
    let reason = format!("{privilege}, and a node that hosts it could abuse these privileges here");
    let hint = "run the program as an unprivileged user, or start the agents with --allow-root";
    Err(Failure::with_reasons(ExitCode::NotAllowed, summary, [ReasonCode::Privileges.because(reason)])
        .with_advice(hint))
}

/// Returns whether a client can be a checkpoint helper. Only such a one has root's real ID, which bounds the number of their requests.
pub(crate) fn may_be_helper(pid: u32) -> bool {
    procfs::real_uid(pid).is_ok_and(|uid| uid == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: Caller = Caller::ROOT;
    const OTHER_USER: Caller = Caller { uid: 64_123, pid: None, via: None };

    fn code(result: Result<Process, Failure>) -> ExitCode {
        result.unwrap_err().code
    }

    #[test]
    fn only_its_owner_and_root_find_a_process() {
        let own = std::process::id();
        assert_eq!(find_process(own, ROOT, "n1", |_| None).unwrap().pid, own);
        assert_eq!(code(find_process(own, OTHER_USER, "n1", |_| None)), ExitCode::NotAllowed);
        assert_eq!(code(find_process(u32::MAX, ROOT, "n1", |_| None)), ExitCode::NotFound);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_process_of_another_namespace_belongs_to_another_node() {
        let mut sleeper = match std::process::Command::new("unshare").args(["-n", "sleep", "60"]).spawn() {
            Ok(child) => child,
            Err(error) => panic!("this test needs unshare from util-linux: {error}"),
        };
        let pid = sleeper.id();
        let own = procfs::network_namespace(0).unwrap();
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while procfs::network_namespace(pid).is_ok_and(|namespace| namespace == own)
            && std::time::Instant::now() < deadline
        {
            std::thread::yield_now();
        }
        let named = find_process(pid, ROOT, "n1", |_| Some("n2".into()));
        let unnamed = find_process(pid, ROOT, "n1", |_| None);
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        let named = named.unwrap_err();
        assert_eq!(named.code, ExitCode::NotFound);
        assert!(named.to_string().contains("belongs to n2"), "{named}");
        assert_eq!(code(unnamed), ExitCode::NotFound);
    }

    #[test]
    fn privileged_processes_need_allow_root() {
        let own = procfs::process(std::process::id()).unwrap();
        assert_eq!(
            check_not_homing(&own, Path::new("/proc/self/exe"), "n1").unwrap_err().code,
            ExitCode::Refused
        );
        let setuid = Process { uids: [1000, 0, 0], ..own.clone() };
        let plain = Process { uids: [1000; 3], gids: [1000; 3], has_capabilities: false, ..own };
        let setgid = Process { gids: [1000, 42, 42], ..plain.clone() };
        let capable = Process { has_capabilities: true, ..plain.clone() };
        for privileged in [&setuid, &setgid, &capable] {
            assert_eq!(
                check_unprivileged(privileged, true, "n1", false).unwrap_err().code,
                ExitCode::NotAllowed
            );
        }
        assert!(check_unprivileged(&setuid, true, "n1", true).is_ok());
        assert!(check_unprivileged(&plain, true, "n1", false).is_ok());
    }

    #[test]
    fn only_root_may_manage_tokens() {
        assert!(ROOT.require_root("cannot create a token").is_ok());
        assert_eq!(OTHER_USER.require_root("cannot create a token").unwrap_err().code, ExitCode::NotAllowed);
    }
}
