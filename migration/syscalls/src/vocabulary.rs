//! The types used in the system call table: where a call runs, and what its arguments point to.

use super::at_home::{CallProperties, Scope};
use super::descriptors::DescriptorUse;
use super::state::State;
use super::timeouts::RestartBlock;

/// Where a system call runs while the program is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Runs natively on the guest. The seccomp filter allows it, so there is no overhead.
    Local,
    /// Runs in the shadow thread at home. Input buffers are copied there and output buffers are copied back.
    Home,
    /// The system call needs a dedicated handler on the guest.
    Special(Special),
    /// Must be made by the program itself at home: the family migrates home and the call is restarted there. A program
    /// that is not allowed to come home gets this (positive) errno, and the refusal is counted.
    ComesHome(i32),
    /// Always fails with this (positive) errno, as on a kernel that lacks the call (obsolete calls) or has run out of
    /// the resource. The latter is used for protection keys: programs work without them, and Node.js requests one at
    /// every start.
    Refuse(i32),
}

/// The dedicated handlers for system calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Special {
    /// Anonymous memory is mapped locally, and file pages come from home. The seccomp filter decides by the flags.
    Mmap,
    /// `munmap`: runs on the guest. The deputy also unmaps the files in the range.
    Munmap,
    /// `mremap`: runs on the guest, but the warden must learn the new address of the pages.
    Mremap,
    /// Creates a thread or process both on the guest and at home (`clone`, `clone3`, `fork`, `vfork`).
    Clone(CloneFlags),
    /// Replaces the program; executed in the deputy (`execve`, `execveat`).
    Exec,
    /// Terminates one thread both on the guest and at home.
    Exit,
    /// Terminates the process both on the guest and at home.
    ExitGroup,
    /// Runs on the guest and is mirrored to the deputy, because home's kernel must know which signals have a handler.
    SigAction,
    /// `rt_sigprocmask`: runs on the guest and is repeated in the shadow thread, so that home's kernel picks the right
    /// thread for a signal.
    SigMask,
    /// `rt_sigreturn`: runs on the guest. The signal mask that it restores is also set in the shadow thread.
    SigReturn,
    /// Waits for a signal with a mask in force; the waiting happens at home (`rt_sigsuspend`, `pause`).
    SigSuspend,
    /// `prctl`: runs locally, at home or on both, or is refused, depending on the option.
    Prctl,
    /// `ioctl`: runs at home, as described by its command table.
    Ioctl,
    /// `fcntl`: runs at home, as described by its command table.
    Fcntl,
    /// `semctl`: runs at home, as described by its command table.
    Semctl,
    /// `msgctl`: runs at home, as described by its command table.
    Msgctl,
    /// A relative sleep runs at home, where its restart block survives a migration. An absolute sleep is local.
    Sleep,
    /// `getrusage`: the program's own usage comes from the guest, where it runs; its children's from home, where they
    /// are reaped.
    Rusage,
    /// `clock_gettime`: runs on the guest. For CPU-time clocks the warden adds the time used on other nodes.
    Clock,
    /// `process_vm_readv` and `process_vm_writev`: run on the guest if both processes belong to the family.
    ProcessVm,
    /// The `mlock` calls: run on the guest, unless its limit on locked memory is lower than home's.
    MemLock,
    /// `mbind`: runs on the guest if it specifies no NUMA node, because NUMA node numbers refer to home.
    MemPolicy,
    /// `arch_prctl`: the options whose state migrates run on the guest. Shadow stack requests fail as on a kernel without
    /// that feature, and all other options bring the program home.
    ArchPrctl,
    /// A call that changes a thread setting which both kernels need. It runs on the guest and at home, and home's
    /// result is returned.
    OnGuestAndHome,
}

/// Where a call that creates a thread or process gets its `CLONE_*` flags from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloneFlags {
    /// The call always uses these flags.
    Fixed(i32),
    /// The flags are in the first argument, together with the child's exit signal.
    InFirstArg,
    /// The flags are the first field of the `struct clone_args` that the first argument points to.
    InCloneArgs,
}

/// The type of a system call argument.
///
/// Null pointers are always forwarded as null, and home's kernel decides whether that means "absent" or `EFAULT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arg {
    /// A number, or a pointer that the kernel only compares.
    Val,
    /// A file descriptor in the deputy's table at home.
    Fd,
    /// A NUL-terminated path. One longer than `PATH_MAX` fails with `ENAMETOOLONG`.
    Path,
    /// A NUL-terminated string other than a path. One longer than `PATH_MAX` fails with `EINVAL`.
    Text,
    /// A string that is truncated to this many bytes, as by `PR_SET_NAME`.
    TruncatedText(u32),
    /// A null-terminated array of pointers to strings (`argv`, `envp`).
    Strings,
    /// Bytes that the kernel reads.
    In(Len),
    /// A buffer that the kernel fills on success, either completely or up to the length in the result or a length
    /// argument.
    Out(Len),
    /// A buffer that the kernel reads and may modify. Also used for outputs that the kernel may write only in part.
    InOut(Len),
    /// A buffer that the kernel reads and may modify, even if the call fails.
    InOutEvenOnError(Len),
    /// An iovec array that the kernel reads from. The given argument holds the number of entries.
    IovIn(usize),
    /// An iovec array that the kernel writes to. The given argument holds the number of entries.
    IovOut(usize),
    /// A `struct msghdr` to send.
    MsgIn,
    /// A `struct msghdr` to receive into.
    MsgOut,
    /// An array of `struct mmsghdr` to send. The given argument holds the number of entries.
    MsgsIn(usize),
    /// An array of `struct mmsghdr` to receive into. The given argument holds the number of entries.
    MsgsOut(usize),
    /// A 16-byte timeout from which the kernel subtracts the time waited, even if the call is interrupted. The kernel
    /// ignores a fault when writing it back.
    Timeout,
    /// The 16 bytes that receive the time left when a sleep was interrupted.
    TimeLeft,
    /// A timeout in milliseconds, as an `int`. A negative value means no timeout.
    TimeoutMs,
    /// The signal mask that applies for the duration of the call.
    SignalMask,
    /// The sixth argument of `pselect6`: a pointer to (pointer to a signal set, its size).
    SigsetPair,
    /// A `struct ifconf`, which points to the array that receives the addresses of the network interfaces.
    Ifconf,
    /// A `struct ifreq` that points to an ethtool request.
    Ethtool,
    /// An argument whose type depends on the command in another argument, as for `ioctl`: see the tables in `commands`.
    ByCommand,
}

/// How the length of a buffer is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Len {
    /// A fixed number of bytes.
    Bytes(u32),
    /// The argument with this index is the buffer's length, as a `size_t`. For an output, the call returns the number
    /// of bytes written.
    Arg(usize),
    /// The argument with this index is an `int` count of items of the given size in bytes. For an output, the call
    /// returns the number of items written.
    Items(usize, u32),
    /// The argument with this index is the buffer's length, as an `int`, but the kernel may read only a prefix.
    AtMostArg(usize),
    /// The argument with this index is the `unsigned int` size in bytes of a CPU set, which covers at most 8192 CPUs.
    CpuSet(usize),
    /// The argument with this index is an `int` that counts bits, stored in 8-byte words (`fd_set`).
    FdSetBits(usize),
    /// The argument with this index points to a `u32` that holds the buffer size before the call and the length of the
    /// value after it.
    PointedToBy(usize),
    /// A `struct msgbuf`: a `long` followed by as many bytes as the argument with this index says. The call's result
    /// does not count the `long`.
    MsgBuf(usize),
    /// A `struct file_handle`: an 8-byte header followed by the number of bytes in its first `u32`.
    FileHandle,
    /// A `struct sched_attr`, whose first `u32` is its size.
    SchedAttr,
    /// A mount ID: 4 bytes, or 8 if the argument with this index contains `AT_HANDLE_MNT_ID_UNIQUE`.
    MountId(usize),
    /// `BytesUnlessArgIs(n, i, value)`: `n` bytes, none if argument `i` is `value` (`epoll_ctl` ignores the event of a
    /// deletion).
    BytesUnlessArgIs(u32, usize, u32),
}

/// A row of the system call table: one call's number, name, place of execution and argument types.
#[derive(Debug, PartialEq, Eq)]
pub struct SyscallSpec {
    /// The x86_64 system call number.
    pub nr: u32,
    /// The kernel's name of the system call, without the `sys_` prefix.
    pub name: &'static str,
    /// Where the call runs.
    pub runs_at: Route,
    /// How the shadow thread executes the call at home; `None` if the call is never forwarded.
    pub home_properties: Option<CallProperties>,
    /// The argument types, in order; empty if the call is not forwarded.
    pub args: &'static [Arg],
    /// The call's effect on descriptors.
    pub descriptors: DescriptorUse,
    /// How to identify the call's restart block, if the kernel keeps one for the remaining timeout.
    pub restart_block: Option<RestartBlock>,
    /// The kinds of process state that the call sets. For a multiplexed call, those of the commands that have no row.
    pub sets: &'static [State],
}

/// One command of a multiplexed system call such as `ioctl`.
#[derive(Debug, PartialEq, Eq)]
pub struct Command {
    /// The command's number.
    pub code: u32,
    /// Name of the command in the kernel headers.
    pub name: &'static str,
    /// Where the command runs.
    pub runs_at: Route,
    /// Resources that the command can affect at home; `None` if it is never forwarded.
    pub scope: Option<Scope>,
    /// Type of the argument that follows the command number.
    pub operand: Arg,
    /// The kinds of process state that the command sets.
    pub sets: &'static [State],
}

/// Maximum number of system call arguments on x86_64.
pub const ARG_COUNT: usize = 6;
