//! Confinement: restricts which system calls a migrated program may execute at home.
//!
//! Root on a guest can make a body's deputy execute any call, with all privileges of its user at home. A profile
//! narrows that: home checks each call before executing it, using copies of the arguments that no other process can
//! change (see [`BoundsCheckedCall`]), and denies anything beyond the profile. A program that is running at home is not
//! restricted.
//!
//! Memory that returns from a guest may have been tampered with, and would run unrestricted at home. A confined family
//! therefore never comes home. It cannot exec either, because new programs start at home.

mod paths;
pub(crate) mod pinning;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

pub use ipc_messages::confinement::Profile;
use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use syscalls::abi::{low_i32, low_u32};

use self::paths::Ending;
use crate::syscall::at_home::{LastSymlink, OpenFlags, Scope};
use crate::syscall::commands::{self, sockopt};
use crate::syscall::marshal::{BoundsCheckedCall, RelocatedCall};
use crate::syscall::table::row;
use crate::syscall::vocabulary::{Arg, SyscallSpec};

/// The confinement settings of one program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfinementPolicy {
    /// The confinement profile.
    pub profile: Profile,
    /// The directory in which the program was started.
    pub start_dir: PathBuf,
}

impl fmt::Display for ConfinementPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.profile {
            Profile::Compute => write!(f, "compute: the descriptors it has open"),
            Profile::Files => {
                write!(f, "files: the descriptors it has open, and files below {}", self.start_dir.display())
            }
        }
    }
}

impl ConfinementPolicy {
    /// Returns the reasons why this policy cannot be enforced for a process that is running at home.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn obstacles(&self, pid: LocalPid) -> io::Result<Vec<String>> {
        let mut blockers = paths::proc_mem_obstacles(pid)?;
        if self.profile == Profile::Files && !paths::has_same_root(pid)? {
            let reason =
                "it is confined to files, but its root directory or mount namespace differs from the agent's";
            blockers.push(format!("{reason}; start it with --confine compute"));
        }
        Ok(blockers)
    }
}

/// The policy of a confined family that is away, with counts of its denied calls.
#[derive(Debug)]
pub struct Confinement {
    policy: ConfinementPolicy,
    denied_counts: BTreeMap<&'static str, u64>,
}

impl Confinement {
    /// Creates a confinement with no denied calls yet.
    #[must_use]
    pub fn new(policy: ConfinementPolicy) -> Confinement {
        Confinement { policy, denied_counts: BTreeMap::new() }
    }

    /// Returns the number of denied calls for each system call name.
    pub fn denied_calls(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.denied_counts.iter().map(|(name, count)| (*name, *count))
    }

    /// Checks a call before process `pid` executes it, and replaces its paths with their resolved forms. `is_family`
    /// returns whether a PID or TID belongs to the program's family.
    ///
    /// # Errors
    /// Returns the (positive) errno with which the call must fail.
    pub fn authorize(
        &mut self,
        (pid, slot): (LocalPid, std::ops::Range<RemoteAddr>),
        nr: u32,
        placed: &mut RelocatedCall,
        is_family: impl Fn(LocalPid) -> bool,
    ) -> Result<(), i32> {
        let mut call = BoundsCheckedCall::check(nr, placed, slot).ok_or(libc::EFAULT)?;
        let verdict =
            row(nr).map_or(Err(libc::EPERM), |row| self.policy.check_call(pid, row, &mut call, is_family));
        if let Err(libc::EPERM | libc::EACCES) = verdict {
            self.count_denied(nr);
        }
        verdict
    }

    /// Counts a denied call.
    pub fn count_denied(&mut self, nr: u32) {
        *self.denied_counts.entry(crate::syscall::name(nr)).or_default() += 1;
    }
}

impl ConfinementPolicy {
    /// Checks a call against the profile. Returns the errno with which a denied call fails.
    fn check_call(
        &self,
        pid: LocalPid,
        row: &SyscallSpec,
        call: &mut BoundsCheckedCall<'_>,
        is_family: impl Fn(LocalPid) -> bool,
    ) -> Result<(), i32> {
        let (args, reach) = (*call.args(), row.home_properties.ok_or(libc::EPERM)?.scope);
        let number = |i: usize| low_u32(args[i]);
        // A negative ID means a process group or all processes.
        let is_own =
            |i: usize| i32::try_from(number(i)).is_ok_and(|id| id > 0) && is_family(LocalPid::new(number(i)));
        let allows_paths = self.profile == Profile::Files;
        let is_allowed = match reach {
            Scope::OwnState => true,
            Scope::SocketPeer(i) => !call.has_dest_address(row, i),
            Scope::Signal(i) => is_own(i),
            Scope::Process(i) => number(i) == 0 || is_own(i),
            Scope::PerCommand => commands::command_table_of(row)
                .is_some_and(|commands| commands.scope(&args) == Scope::OwnState),
            Scope::PerOption => sockopt::scope(&args) == Scope::OwnState,
            Scope::Network | Scope::Anything => false,
            Scope::Inspect(_) if path_args(row).all(|i| call.string_arg(i) == Some(b"")) => true,
            Scope::Inspect(_) | Scope::File(_) | Scope::Change(_) | Scope::Rename if !allows_paths => false,
            Scope::Inspect(_) if !STAT_CALLS.contains(&row.nr.into()) => {
                return self.resolve_paths(pid, (row, reach), call, PathAccess::Read);
            }
            Scope::Inspect(_) => return self.resolve_paths(pid, (row, reach), call, PathAccess::Inspect),
            Scope::Change(_) | Scope::File(OpenFlags::Creat) => {
                return self.resolve_paths(pid, (row, reach), call, PathAccess::Write);
            }
            Scope::Rename => return self.resolve_paths(pid, (row, reach), call, PathAccess::Rename),
            Scope::File(OpenFlags::InArg(i)) => {
                let writes =
                    number(i) & (libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC).unsigned_abs() != 0;
                let purpose = if writes { PathAccess::Write } else { PathAccess::Read };
                return self.resolve_paths(pid, (row, reach), call, purpose);
            }
        };
        match is_allowed {
            true => Ok(()),
            false if path_args(row).next().is_some() || reach == Scope::Network => Err(libc::EACCES),
            false => Err(libc::EPERM),
        }
    }

    /// Resolves and checks the paths of a call, and rewrites them to the resolved paths, which [`pinning`] then enforces.
    fn resolve_paths(
        &self,
        pid: LocalPid,
        (row, scope): (&SyscallSpec, Scope),
        call: &mut BoundsCheckedCall<'_>,
        purpose: PathAccess,
    ) -> Result<(), i32> {
        for i in path_args(row) {
            let text = call.string_arg(i).ok_or(libc::EFAULT)?;
            if text.is_empty() {
                continue;
            }
            let dirfd = i.checked_sub(1).filter(|before| row.args[*before] == Arg::Fd);
            let dirfd = dirfd.map_or(libc::AT_FDCWD, |before| low_i32(call.args()[before]));
            let (absolute, ending) = (paths::absolute_path(pid, dirfd, text)?, Ending::of(text));
            if self.returns_from_outside(pid, &absolute) {
                return Err(libc::EACCES);
            }
            let follows = follows_last_link(scope, call.args(), ending);
            let resolved = paths::resolve_as_process(pid, &absolute, follows).map_err(|errno| {
                // Report the real errno only for permitted paths, so as not to reveal which files exist elsewhere.
                let is_permitted =
                    paths::has_no_parent_components(&absolute) && self.permits_path(&absolute, purpose);
                if is_permitted { errno } else { libc::EACCES }
            });
            let paths::ResolvedPath { path: resolved, is_rename_allowed: can_be_renamed } = resolved?;
            // Any other link may resolve to one of this warden's own descriptors, which are mostly `/dev/null`.
            let is_trusted_path = resolved == absolute || absolute.starts_with(format!("/proc/{pid}"));
            let is_link_to_device = !is_trusted_path && is_harmless_device(&resolved);
            let is_unsafe_rename = purpose == PathAccess::Rename && !can_be_renamed;
            if is_link_to_device || is_unsafe_rename || !self.permits_path(&resolved, purpose) {
                return Err(libc::EACCES);
            }
            if !call.set_string_arg(i, &[resolved.as_os_str().as_encoded_bytes(), ending.as_bytes()].concat())
            {
                return Err(libc::ENAMETOOLONG);
            }
        }
        Ok(())
    }

    /// Returns whether a path leaves a directory outside the profile with `..`, which would reveal that it exists.
    fn returns_from_outside(&self, pid: LocalPid, path: &Path) -> bool {
        let mut left = path.ancestors().filter(|part| part.ends_with("..")).filter_map(Path::parent);
        left.any(|directory| {
            paths::resolve_as_process(pid, directory, true)
                .is_ok_and(|resolved| !self.permits_path(&resolved.path, PathAccess::Inspect))
        })
    }

    fn permits_path(&self, resolved: &Path, purpose: PathAccess) -> bool {
        resolved.starts_with(&self.start_dir)
            || is_harmless_device(resolved)
            // realpath(3) and SQLite inspect each directory above a file.
            || purpose == PathAccess::Inspect && self.start_dir.starts_with(resolved)
            || matches!(purpose, PathAccess::Inspect | PathAccess::Read)
                && READABLE_SYSTEM_PATHS.iter().any(|directory| resolved.starts_with(directory))
    }
}

/// The kind of access that a call needs to a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathAccess {
    Inspect,
    Read,
    Write,
    Rename,
}

fn is_harmless_device(path: &Path) -> bool {
    HARMLESS_DEVICES.iter().any(|device| path == Path::new(device))
}

fn path_args(row: &SyscallSpec) -> impl Iterator<Item = usize> {
    row.args.iter().enumerate().filter(|(_, arg)| **arg == Arg::Path).map(|(i, _)| i)
}

/// Returns whether a call follows a link in the last name of a path.
fn follows_last_link(scope: Scope, args: &[u64; 6], ending: Ending) -> bool {
    let has = |i: usize, flags: i32| low_u32(args[i]) & flags.unsigned_abs() == flags.unsigned_abs();
    match scope {
        _ if ending == Ending::Dot => true,
        Scope::Inspect(_) | Scope::File(_) if ending == Ending::Slash => true,
        Scope::Inspect(last) | Scope::Change(last) => match last {
            LastSymlink::Follow => true,
            LastSymlink::NoFollow => false,
            LastSymlink::ByFlag(i) => !has(i, libc::AT_SYMLINK_NOFOLLOW),
        },
        Scope::File(OpenFlags::InArg(i)) => {
            !has(i, libc::O_NOFOLLOW) && !has(i, libc::O_CREAT | libc::O_EXCL)
        }
        Scope::File(OpenFlags::Creat) => true,
        _ => false,
    }
}

/// The calls that are also permitted on the directories above the start directory.
const STAT_CALLS: [i64; 9] = {
    use libc::*;
    [
        SYS_stat,
        SYS_lstat,
        SYS_newfstatat,
        SYS_statx,
        SYS_access,
        SYS_faccessat,
        SYS_faccessat2,
        SYS_readlink,
        SYS_readlinkat,
    ]
};

/// Harmless devices that the `files` profile always permits.
const HARMLESS_DEVICES: [&str; 5] = ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom"];

/// Paths that the `files` profile permits for reading: programs, libraries, configuration and machine information.
const READABLE_SYSTEM_PATHS: [&str; 15] = [
    "/usr",
    "/etc",
    "/opt",
    "/bin",
    "/sbin",
    "/lib",
    "/lib32",
    "/lib64",
    "/proc/cpuinfo",
    "/proc/meminfo",
    "/proc/stat",
    "/proc/loadavg",
    "/proc/version",
    "/proc/filesystems",
    "/sys/devices/system",
];

#[cfg(test)]
mod tests;
