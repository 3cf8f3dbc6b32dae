//! The properties that home needs to execute a forwarded system call. They are the table columns between `=>` and the
//! arguments.

use super::table::row;
use crate::abi::low_u32;
use crate::vocabulary::Arg;

/// The properties of one forwarded system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallProperties {
    /// Resources that the call can affect, for confinement.
    pub scope: Scope,
    /// Whether the call can block.
    pub blocking: Blocking,
    /// Whether the call is safe to repeat.
    pub repeatability: Repeatability,
    /// How the call is split if its data does not fit in the thread's argument buffer at home.
    pub chunking: IoChunking,
}

/// The resources outside the program that a call can affect. It determines whether a confined program may make the
/// call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The call affects only the program's own state and its open descriptors.
    OwnState,
    /// The call reaches the peer of an open socket, or any address if this argument supplies one, either directly or in
    /// message headers.
    SocketPeer(usize),
    /// The call creates a socket, which can reach anything. It is denied with `EACCES`, which programs handle as "no
    /// network access".
    Network,
    /// The call sends a signal to the process or thread whose ID is in this argument.
    Signal(usize),
    /// The call affects the process whose PID is in this argument; 0 means the program itself.
    Process(usize),
    /// What the call affects depends on its command argument, as for `ioctl`, `fcntl` and `prctl`; the table of that
    /// call's commands has a row for each.
    PerCommand,
    /// What the call affects is given by the socket option's row in the option table.
    PerOption,
    /// The call reads the metadata of the file at its path.
    Inspect(LastSymlink),
    /// The call opens the file at its path.
    File(OpenFlags),
    /// The call creates, modifies or removes the file at its path.
    Change(LastSymlink),
    /// The call renames its first path to its second path.
    Rename,
    /// The call can affect anything that the user has access to.
    ///
    /// Calls that create links belong here, because a link could mislead the user's other programs.
    Anything,
}

/// How a symbolic link in the last path component is treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastSymlink {
    /// The link is followed.
    Follow,
    /// The call operates on the link itself.
    NoFollow,
    /// The link is followed unless this argument contains `AT_SYMLINK_NOFOLLOW`.
    ByFlag(usize),
}

/// Where a call that opens a file gets its open flags from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenFlags {
    /// The `O_*` flags are in this argument.
    InArg(usize),
    /// The flags of creat(2): create or truncate, for writing.
    Creat,
}

/// Whether a call can block and, if so, what happens when a signal handler interrupts it (signal(7)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocking {
    /// The call never blocks.
    Never,
    /// The call fails with `EINTR`, regardless of `SA_RESTART`.
    Fails(PtraceStopEffect),
    /// The call is restarted if the handler was installed with `SA_RESTART`.
    Restarts(PtraceStopEffect),
    /// Like `Restarts`, but the call never blocks on a regular file.
    UnlessRegularFile(PtraceStopEffect),
}

impl Blocking {
    /// Returns what happens to the blocked call when its thread is stopped and resumed, or `None` if the call never
    /// blocks.
    #[must_use]
    pub const fn stop_effect(self) -> Option<PtraceStopEffect> {
        match self {
            Blocking::Never => None,
            Blocking::Fails(stop) | Blocking::Restarts(stop) | Blocking::UnlessRegularFile(stop) => {
                Some(stop)
            }
        }
    }
}

/// The behaviour of a blocked call when its thread is stopped and resumed without a signal being delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PtraceStopEffect {
    /// The kernel restarts the call transparently.
    Resumes,
    /// The call may fail with `EINTR` without having had any effect. This applies to `epoll_wait` and to the calls that
    /// signal(7) lists, most of them only on sockets with a timeout.
    Eintr,
    /// Like `Eintr`, but the call may also return a partial result, such as a short write to a full pipe.
    Partial,
    /// The behavior has not been tested, so the call is stopped only when necessary.
    Untested,
}

/// Whether a program that was lost and is restarted from an earlier image may repeat the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeatability {
    /// The call only reads state or waits, and has no side effects.
    Repeatable,
    /// The call may change or consume state outside the program's memory. Use this value when in doubt.
    Once,
}

/// How a call with too much data is split into several smaller calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoChunking {
    /// The call cannot be split, and fails if it is too large.
    Whole,
    /// The call is split into smaller ones like `read`.
    Reads,
    /// The call is split into smaller ones like `pread`, with the file offset in this argument.
    ReadsAt(usize),
    /// The call is split into smaller ones like `write`.
    Writes,
    /// The call is split into smaller ones like `pwrite`, with the file offset in this argument.
    WritesAt(usize),
    /// The call is split into smaller ones like `sendto`: only on stream sockets.
    Sends,
    /// The call is split into smaller ones like `recvfrom`: only with `MSG_WAITALL`.
    Receives,
}

/// Returns the properties of system call `nr`, or `None` if it is never forwarded.
#[must_use]
pub fn call_properties(nr: u32) -> Option<CallProperties> {
    row(nr)?.home_properties
}

/// Returns what happens to system call `nr` when its thread is stopped and resumed while the call is blocked.
#[must_use]
pub fn stop_effect(nr: u32) -> Option<PtraceStopEffect> {
    call_properties(nr)?.blocking.stop_effect()
}

/// Returns whether freezing and thawing a thread can make this call return `EINTR` to the program.
#[must_use]
pub fn may_fail_with_eintr_on_stop(nr: u64) -> bool {
    // The kernel ignores the upper half of the number.
    matches!(stop_effect(low_u32(nr)), Some(PtraceStopEffect::Eintr | PtraceStopEffect::Partial))
}

/// Returns whether a call that home executes has side effects, so that it must not be repeated.
#[must_use]
pub fn has_side_effects(nr: i64) -> bool {
    let is_repeatable =
        |nr| call_properties(nr).is_some_and(|call| call.repeatability == Repeatability::Repeatable);
    !matches!(nr, libc::SYS_restart_syscall | libc::SYS_munmap) && !u32::try_from(nr).is_ok_and(is_repeatable)
}

/// Returns whether a call is one with which a `vfork` child prepares its exec. Any other may show it what others have done.
#[must_use]
pub fn prepares_exec(nr: u32, args: &[u64; 6]) -> bool {
    use libc::*;
    let command = low_u32(args[1]);
    let descriptors = [
        SYS_open,
        SYS_openat,
        SYS_close,
        SYS_close_range,
        SYS_dup,
        SYS_dup2,
        SYS_dup3,
        SYS_write,
        SYS_writev,
    ];
    let ends = [SYS_execve, SYS_execveat, SYS_exit, SYS_exit_group];
    let settings =
        [SYS_chdir, SYS_fchdir, SYS_setsid, SYS_setpgid, SYS_setresuid, SYS_setresgid, SYS_setgroups];
    match i64::from(nr) {
        libc::SYS_fcntl => {
            [F_DUPFD, F_DUPFD_CLOEXEC, F_GETFD, F_SETFD, F_GETFL, F_SETFL].contains(&command.cast_signed())
        }
        libc::SYS_ioctl => [FIOCLEX, FIONCLEX, TIOCSPGRP, TIOCSCTTY].contains(&command.into()),
        nr if [&descriptors[..], &ends, &settings].iter().any(|calls| calls.contains(&nr)) => true,
        // The rest concerns only the process itself, such as its signals and limits.
        _ => row(nr).is_some_and(|row| {
            let is_own = |call: CallProperties| {
                call.blocking == Blocking::Never && matches!(call.scope, Scope::OwnState | Scope::Process(_))
            };
            row.home_properties.is_none_or(is_own) && !row.args.contains(&Arg::Fd)
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_calls_of_posix_spawn_and_its_kin_prepare_an_exec() {
        use libc::*;
        let prepares = |nr: i64, command: i32| {
            prepares_exec(nr.try_into().unwrap(), &[0, command.try_into().unwrap(), 0, 0, 0, 0])
        };
        let on_files =
            [SYS_read, SYS_pread64, SYS_fstat, SYS_lseek, SYS_getdents64, SYS_access, SYS_flock, SYS_ioctl];
        for nr in
            on_files.into_iter().chain([SYS_poll, SYS_wait4, SYS_semop, SYS_msgrcv, SYS_connect, SYS_kill])
        {
            assert!(!prepares(nr, 0), "{nr}");
        }
        let own = [
            SYS_setsid,
            SYS_setpgid,
            SYS_prlimit64,
            SYS_umask,
            SYS_getpid,
            SYS_rt_sigprocmask,
            SYS_rt_sigaction,
        ];
        for nr in own.into_iter().chain([SYS_openat, SYS_dup2, SYS_chdir, SYS_getuid, SYS_execve]) {
            assert!(prepares(nr, 0), "{nr}");
        }
        assert_eq!([F_SETFD, F_SETLKW].map(|command| prepares(SYS_fcntl, command)), [true, false]);
    }

    #[test]
    fn calls_with_side_effects_are_not_repeatable() {
        for nr in [libc::SYS_write, libc::SYS_read, libc::SYS_kill, libc::SYS_openat, i64::MAX] {
            assert!(has_side_effects(nr), "{nr}");
        }
        // The first moves the file position if its offset is -1; the others consume a writeback error.
        for nr in [libc::SYS_preadv2, libc::SYS_syncfs, libc::SYS_sync_file_range] {
            assert!(has_side_effects(nr), "{nr}");
        }
        assert!(!has_side_effects(libc::SYS_getppid));
        assert!(!has_side_effects(libc::SYS_restart_syscall));
    }
}
