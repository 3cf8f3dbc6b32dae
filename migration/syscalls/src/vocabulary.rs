//! The words of the table: where a call runs, and what its arguments point to.

use super::at_home::{AtHome, Reach};
use super::rest::Block;

/// Where a call runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Natively at the guest; the filter lets it through and it costs nothing.
    Local,
    /// In the shadow thread at home; buffers are gathered, results scattered.
    Home,
    /// Neither rule fits: a handler of its own decides.
    Special(Special),
    /// Only at home, and only by the program itself: its family comes home, and it makes the call again there. Whoever may
    /// not come gets this (positive) errno, which is counted.
    ComesHome(i32),
    /// Nowhere: this (positive) errno is what a kernel says that has no such call, as today's have none, or that has nothing left
    /// to give. Programs do without protection keys, and every Node asks for one when it starts.
    Refuse(i32),
}

/// The calls that have a handler of their own, by handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Special {
    /// Anonymous memory is local, file pages come from home: decided by the flags, in the filter.
    Mmap,
    /// Runs at the guest; the deputy unmaps the files in the range too.
    Munmap,
    /// Runs at the guest, but the warden must know that pages changed their address.
    Mremap,
    /// Makes a thread or a process on both sides (`clone`, `clone3`, `fork`, `vfork`).
    Clone(CloneFlags),
    /// Replaces the program; executed in the deputy (`execve`, `execveat`).
    Exec,
    /// Ends one thread on both sides.
    Exit,
    /// Ends the process on both sides.
    ExitGroup,
    /// Runs at the guest and is mirrored to the deputy, whose kernel must know default from caught.
    SigAction,
    /// Runs at the guest and is mirrored to the shadow thread, so that home's kernel picks the right thread.
    SigMask,
    /// Runs at the guest. The mask that a handler returns to is mirrored, as if the program had set it.
    SigReturn,
    /// Waits for a signal with a mask in force; the waiting happens at home (`rt_sigsuspend`, `pause`).
    SigSuspend,
    /// By option: local, home, both or refused.
    Prctl,
    /// By command, at home.
    Ioctl,
    /// By command, at home.
    Fcntl,
    /// By command, at home.
    SemControl,
    /// By command, at home.
    MsgControl,
    /// A relative sleep is at home, where its restart block survives a move; an absolute one is local.
    Sleep,
    /// Of the program itself at the guest, where it computes; of its children at home, where they are waited for.
    Usage,
    /// At the guest; to a clock of processor time the warden adds what was spent at other nodes.
    Clock,
    /// Copies between the memories of two processes: at the guest, if both are of the family.
    Exchange,
    /// Keeps memory from being swapped out: at the guest, unless less of it may be locked there than at home.
    Lock,
    /// Sets the NUMA policy of a range: at the guest if it names no node, since node numbers are home's.
    Policy,
    /// At the guest, except that requests about shadow stacks fail as on a kernel without them (`arch_prctl`).
    Arch,
    /// Runs at the guest and at home, home's result counts: a setting of the thread that both kernels need.
    Mirror,
}

/// Where a call that makes a thread or a process has its `CLONE_*` flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloneFlags {
    /// Nowhere: they are always these.
    Fixed(i32),
    /// In its first argument, together with the signal of the child's end.
    Argument,
    /// At the beginning of a `struct clone_args`, to which its first argument points.
    Structure,
}

/// What one argument is.
///
/// A null pointer is handed on as null everywhere: home's kernel knows whether it means "absent" or `EFAULT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arg {
    /// A number, or a pointer that the kernel only compares.
    Val,
    /// A file descriptor; the numbers are home's.
    Fd,
    /// A NUL-terminated path; longer than `PATH_MAX` is `ENAMETOOLONG`.
    Path,
    /// A NUL-terminated string that is no path; longer than `PATH_MAX` is `EINVAL`.
    Text,
    /// A string cut after so many bytes, as `PR_SET_NAME` does.
    Cut(u32),
    /// A null-terminated array of pointers to strings (`argv`, `envp`).
    Strings,
    /// Bytes that the kernel reads.
    In(Len),
    /// Bytes that the kernel writes wholly, or as far as the result or a length cell says, on success.
    Out(Len),
    /// Bytes that the kernel reads and may change, also those it may leave partly untouched.
    InOut(Len),
    /// As `InOut`, but the kernel may write also when the call fails.
    Always(Len),
    /// An iovec array that the kernel reads from; the argument named counts its entries.
    IovIn(usize),
    /// An iovec array that the kernel writes to; the argument named counts its entries.
    IovOut(usize),
    /// A `struct msghdr` to send.
    MsgIn,
    /// A `struct msghdr` to receive into.
    MsgOut,
    /// An array of `struct mmsghdr` to send; the argument named counts its entries.
    MsgsIn(usize),
    /// An array of `struct mmsghdr` to receive into; the argument named counts its entries.
    MsgsOut(usize),
    /// A timeout of 16 bytes from which the kernel takes off the time waited, also when interrupted; it ignores a
    /// fault when it writes.
    Timeout,
    /// The 16 bytes that receive the time left when a sleep was interrupted.
    Remaining,
    /// A timeout that is a number: an `int` of milliseconds, negative to wait for ever.
    Millis,
    /// The signal mask that is in force while the call lasts.
    Mask,
    /// The sixth argument of `pselect6`: a pointer to (pointer to a signal set, its size).
    SigsetPair,
    /// A `struct ifconf`, which points to the array that receives the addresses of the network interfaces.
    Interfaces,
    /// A `struct ifreq` that points to an ethtool request.
    Ethtool,
    /// Depends on the command in another argument: see the tables in `commands`.
    ByCommand,
}

/// How long a buffer is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Len {
    /// So many bytes.
    Bytes(u32),
    /// Argument `i` is a `size_t` that counts bytes; an output is filled as far as the result says.
    Arg(usize),
    /// Argument `i` is an `int` that counts items of so many bytes; an output is filled by the result, in items.
    Items(usize, u32),
    /// Argument `i` is an `int` that counts bytes, of which the kernel may need only the first.
    UpTo(usize),
    /// Argument `i` is an `unsigned int` that counts the bytes of a set of processors, of which there are no more than 8192.
    Processors(usize),
    /// Argument `i` is an `int` that counts bits, stored in 8-byte words (`fd_set`).
    Bits(usize),
    /// Argument `i` points to a `u32`: before the call the room, after it the length of the value.
    Deref(usize),
    /// A `long` and as many bytes as argument `i` says (`struct msgbuf`); the result does not count the `long`.
    Mail(usize),
    /// A `struct file_handle`: 8 bytes and as many as its own first `u32` says.
    Handle,
    /// A `struct sched_attr`, whose first `u32` is its size.
    SchedAttr,
    /// The number of a mount: 4 bytes, or 8 if argument `i` has `AT_HANDLE_MNT_ID_UNIQUE`.
    MountId(usize),
    /// `BytesUnless(n, i, value)`: `n` bytes, none if argument `i` is `value` (`epoll_ctl` ignores the event of a
    /// deletion).
    BytesUnless(u32, usize, u32),
}

/// One call: its number, name, class and arguments.
#[derive(Debug, PartialEq, Eq)]
pub struct Row {
    /// The x86_64 system call number.
    pub nr: u32,
    /// The kernel's name, without prefix.
    pub name: &'static str,
    /// Where it runs.
    pub class: Class,
    /// What home must know to execute it; none if it is never forwarded.
    pub at_home: Option<AtHome>,
    /// What it is handed, in order; empty where nothing travels.
    pub args: &'static [Arg],
    /// What the kernel goes on by when it was interrupted, if it keeps the rest of its time.
    pub block: Option<Block>,
}

/// One command of a call that is many calls, such as `ioctl`.
#[derive(Debug, PartialEq, Eq)]
pub struct Command {
    /// The command's number.
    pub code: u32,
    /// The kernel's name.
    pub name: &'static str,
    /// Where it runs.
    pub class: Class,
    /// How far it reaches at home; none if it is never forwarded.
    pub reach: Option<Reach>,
    /// What its operand is.
    pub arg: Arg,
}

/// Arguments of a system call on x86_64.
pub const ARG_COUNT: usize = 6;
