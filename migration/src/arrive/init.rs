//! The family's init: PID 1 of its namespace, which kills every process there when the guest warden exits.
//!
//! It holds duplicates of every seccomp listener and userfaultfd of the family. The kernel closes a dying warden's
//! descriptors before it kills the tracees, so without the duplicates a body could briefly see ENOSYS or a page of
//! zeros.
//!
//! ```text
//!  user namespace of the node │ user namespace of the family
//!   warden ──▶ spawner ───────┼──▶ empty process ──▶ (userfaultfd) ──▶ confined ──▶ body
//!      └──────────────────────┼──▶ init
//! ```
//! Two helper processes are needed, because only the node's root user can create a userfaultfd that also handles
//! kernel-mode faults. A spawner therefore starts stub processes in the node's user namespace, and they leave it in
//! [`crate::arrive::stub`] before they contain anything of the program.

mod setup;
mod status;

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::namespaces::{self, NamespaceError};
use machine::sys::{Errno, fds, signal, spawn};
use machine::time_namespace::ClockOffsets;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::arrive::cgroups::FamilyCgroups;
use crate::arrive::sharing::SharedMemory;

/// An error from starting a family's init.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// A setup step failed in this process.
    #[error("{what}")]
    SetupStep {
        /// Description of the step.
        what: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// A namespace operation, a mount or a fork failed.
    #[error(transparent)]
    Namespaces(#[from] NamespaceError),
    /// The error text or exit status of a helper process.
    #[error("{0}")]
    Helper(String),
}

/// Returns a function that converts the error of the setup step `what` into an [`InitError`].
fn setup_error<E: Into<io::Error>>(what: &'static str) -> impl FnOnce(E) -> InitError {
    move |error| InitError::SetupStep { what, source: error.into() }
}

/// The guest warden's handle to a family's init (PID 1) and to its spawner, the helper that starts stub processes.
#[derive(Debug)]
pub struct FamilyInitProcess {
    spawner_pid: LocalPid,
    stub_spawner_socket: OwnedFd,
    init_socket: OwnedFd,
    uid: u32,
    /// The signals that the spawner ignores, and therefore every new stub process.
    ignored_signals: u64,
    shared: SharedMemory,
}

impl FamilyInitProcess {
    /// Creates the family's namespaces (user, pid, time, net, mount, ipc, uts, cgroup) with an empty root, and starts
    /// their init. The family gets a user ID that neither this node nor any other running family uses. All its
    /// processes run in the given cgroups, which are removed with the family, and may share up to `shared_bytes_max`
    /// bytes of memory.
    ///
    /// The caller must still be single-threaded. Its own namespaces do not change.
    ///
    /// # Errors
    /// Fails if a namespace or a process cannot be created.
    pub fn start(
        offsets: ClockOffsets,
        groups: &FamilyCgroups,
        shared_bytes_max: u64,
    ) -> Result<FamilyInitProcess, InitError> {
        let map = std::fs::read_to_string("/proc/self/uid_map");
        let shared = SharedMemory::with_limit(shared_bytes_max)
            .map_err(setup_error("creating the family's shared memory"))?;
        let user = choose_family_uid(&map.map_err(setup_error("reading /proc/self/uid_map"))?);
        let ((spawner, spawner_end), (init, init_end)) = (setup::socket_pair()?, setup::socket_pair()?);
        let spawner_pid = namespaces::fork_child(|| {
            let cgroup_exit = groups.enter();
            let setup_result = setup::set_up_family(
                offsets,
                (user, groups.nice()),
                (spawner_end.as_fd(), init_end.as_fd()),
                &shared,
                cgroup_exit.descriptors(),
            );
            let status = status::report_result(spawner_end.as_fd(), setup_result);
            cgroup_exit.leave();
            status
        })?;
        drop((spawner_end, init_end));
        status::wait_for_success(spawner.as_fd(), spawner_pid, "creating the family's namespaces")?;
        let signals =
            procfs::signals(spawner_pid).map_err(setup_error("reading the helper's signal actions"))?;
        Ok(FamilyInitProcess {
            spawner_pid,
            stub_spawner_socket: spawner,
            init_socket: init,
            uid: user,
            ignored_signals: signals.ignored,
            shared,
        })
    }

    /// Starts a stub process with the given PID and returns its pidfd. The stub still has all privileges of the caller.
    ///
    /// # Errors
    /// The kernel's error: EEXIST while the PID is in use, EPIPE if the init has exited.
    pub fn spawn_stub(&self, pid: HomePid) -> Result<OwnedFd, Errno> {
        fds::send(self.stub_spawner_socket.as_fd(), &pid.get().to_le_bytes(), None)?;
        let mut reply = [0; 4];
        match fds::receive(self.stub_spawner_socket.as_fd(), &mut reply)? {
            (4, Some(pidfd)) => Ok(pidfd),
            (4, None) => Err(Errno(i32::from_le_bytes(reply))),
            _ => Err(Errno(libc::EPIPE)),
        }
    }

    /// Passes duplicates of a body's userfaultfd and seccomp listener to the init, which holds them open as long as any
    /// process has that seccomp filter.
    ///
    /// # Errors
    /// Fails if a descriptor cannot be sent.
    pub fn hold_fds_open(&self, uffd: BorrowedFd<'_>, listener: BorrowedFd<'_>) -> Result<(), Errno> {
        fds::send(self.init_socket.as_fd(), &[HOLD_UFFD_COMMAND], Some(uffd))?;
        fds::send(self.init_socket.as_fd(), &[HOLD_LISTENER_COMMAND], Some(listener))
    }

    /// Returns the set of signals that have the default action in a new stub process.
    pub(crate) fn default_signals(&self) -> u64 {
        !self.ignored_signals
    }

    /// Returns the PID of the spawner, which is the caller's child and runs in the family's cgroups.
    #[must_use]
    pub fn spawner_pid(&self) -> LocalPid {
        self.spawner_pid
    }

    /// Returns the family's shared memory.
    #[must_use]
    pub fn shared(&self) -> &SharedMemory {
        &self.shared
    }

    /// Returns the user ID, which is also the group ID, of the family's processes.
    #[must_use]
    pub fn uid(&self) -> u32 {
        self.uid
    }
}

/// Chooses a user ID for the family alone, given the text of `uid_map`: above the IDs that machines give to people and
/// services, or near the end of a container's ID range.
fn choose_family_uid(map: &str) -> u32 {
    let last = map.lines().filter_map(|line| {
        let mut numbers = line.split_whitespace().filter_map(|word| word.parse::<u64>().ok());
        let (first, _, count) = (numbers.next()?, numbers.next()?, numbers.next()?);
        Some((first, first + count))
    });
    let warden_pid = u64::from(std::process::id());
    let user = match last.max_by_key(|(_, end)| *end) {
        Some((first, end)) if end < first.max(LOCAL_UIDS_END) + PID_MAX_LIMIT => {
            end.saturating_sub(1 + warden_pid % CONTAINER_FAMILY_UIDS).max(first + 1)
        }
        Some((first, end)) => FAMILY_UID_BASE.clamp(first, end - PID_MAX_LIMIT) + warden_pid,
        None => FAMILY_UID_BASE + warden_pid,
    };
    u32::try_from(user).unwrap_or(u32::MAX - 1)
}

/// Main loop of the init process. Its exit status is ignored.
fn run_init(socket: BorrowedFd<'_>) -> i32 {
    if spawn::close_fds_except(&[socket.as_raw_fd()]).is_err() {
        return 1;
    }
    let (mut held_fds, mut uffd) = (Vec::new(), None);
    let mut command = [0; 1];
    loop {
        match fds::receive(socket, &mut command) {
            Ok((1, Some(fd))) if command == [HOLD_UFFD_COMMAND] => uffd = Some(fd),
            Ok((1, Some(listener))) => {
                close_unused(&mut held_fds);
                held_fds.push((listener, uffd.take()));
            }
            Err(Errno(libc::EINTR)) => {}
            _ => break,
        }
    }
    signal::kill_pid_namespace();
    0
}

/// Closes the seccomp listeners whose filter no process has any more, each with its userfaultfd. Every `execve` adds a
/// pair, so the init would otherwise run out of descriptors.
fn close_unused(held_fds: &mut Vec<(OwnedFd, Option<OwnedFd>)>) {
    let mut polled: Vec<_> =
        held_fds.iter().map(|(listener, _)| PollFd::new(listener, PollFlags::empty())).collect();
    if poll(&mut polled, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).is_err() {
        return;
    }
    let in_use: Vec<bool> = polled.into_iter().map(|fd| !fd.revents().contains(PollFlags::HUP)).collect();
    let mut in_use = in_use.into_iter();
    held_fds.retain(|_| in_use.next().unwrap_or(true));
}

/// Main loop of the spawner, which starts the family's stub processes as its children. Their exit statuses are ignored.
fn run_stub_spawner(socket: BorrowedFd<'_>, stub: BorrowedFd<'_>) {
    let mut pid = [0; 4];
    loop {
        match fds::receive(socket, &mut pid) {
            Ok((4, _)) => {
                let sent = match spawn::stub_with_pid(stub, HomePid::new(u32::from_le_bytes(pid))) {
                    Ok(pidfd) => fds::send(socket, &[0; 4], Some(pidfd.as_fd())),
                    Err(errno) => fds::send(socket, &errno.0.to_le_bytes(), None),
                };
                if sent.is_err() {
                    return;
                }
            }
            Err(Errno(libc::EINTR)) => {}
            _ => return,
        }
    }
}

/// First user ID for families. It lies above SSSD's mapped IDs (up to 2,000,200,000), subordinate IDs and systemd's
/// container ranges, and all family IDs stay below systemd's foreign range and 2^31.
pub const FAMILY_UID_BASE: u64 = 0x7800_0000;
/// Distributions give local accounts IDs below this value.
const LOCAL_UIDS_END: u64 = 1 << 20;
/// The kernel's own limit (`PID_MAX_LIMIT`).
const PID_MAX_LIMIT: u64 = 1 << 22;
/// Number of IDs at the end of a container's small UID range from which the UIDs of families are chosen.
const CONTAINER_FAMILY_UIDS: u64 = 4096;
const HOLD_UFFD_COMMAND: u8 = 1;
const HOLD_LISTENER_COMMAND: u8 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_descriptors_that_report_a_hangup_are_closed() {
        let pipe = || io::pipe().expect("cannot create a pipe");
        let ((unused, _), (used, _writer)) = (pipe(), pipe());
        let kept = used.as_raw_fd();
        let mut held_fds = vec![(unused.into(), None), (used.into(), None)];
        close_unused(&mut held_fds);
        assert_eq!(held_fds.iter().map(|(fd, _)| fd.as_raw_fd()).collect::<Vec<_>>(), [kept]);
    }

    #[test]
    fn a_family_has_a_user_of_its_own() {
        let warden_pid = std::process::id();
        assert_eq!(choose_family_uid("         0          0 4294967295\n"), 2_013_265_920 + warden_pid);
        assert_eq!(choose_family_uid("0 1000000 1000000000\n"), 1_000_000_000 - (1 << 22) + warden_pid);
        let small = choose_family_uid("0 100000 65536\n");
        assert!((61_000..65_536).contains(&small), "{small}");
        assert_eq!(choose_family_uid("0 1000 1\n"), 1);
    }
}
