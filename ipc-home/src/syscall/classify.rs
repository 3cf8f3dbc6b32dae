//! Decides how a system call is handled, based on its number and arguments.

use syscalls::abi::ARCH_GET_CPUID;

use super::futex::{FutexOperation, TIMESPEC_BYTES};
use super::table::row;
use super::vocabulary::{Arg, Len, Route, Special};
use super::{commands, home_only};

/// Returns where a system call runs, given these arguments.
///
/// `ioctl`, `fcntl`, `prctl`, `semctl` and `msgctl` resolve to the class of their command. `Sleep` and `Rusage` resolve
/// to `Home` or `Local`. Numbers that are not in the table are refused with `ENOSYS`.
///
/// Other special classes are returned unchanged, because they need their own handler.
#[must_use]
pub fn classify(nr: u32, args: &[u64; 6]) -> Route {
    let Some(row) = row(nr) else { return Route::Refuse(libc::ENOSYS) };
    if let Some(commands) = commands::command_table_of(row) {
        return commands.route_and_operand(args).0;
    }
    if let Some(errno) = home_only::errno_if_home_only(nr, args) {
        return Route::ComesHome(errno);
    }
    let trap = || filter_rule(row.runs_at).evaluate(args);
    match row.runs_at {
        Route::Special(Special::Sleep | Special::Rusage) if trap() == SeccompAction::Notify => Route::Home,
        Route::Special(Special::Sleep | Special::Rusage) => Route::Local,
        Route::Special(Special::Clock) if trap() == SeccompAction::Allow => Route::Local,
        Route::Special(Special::MemPolicy) if is_local_numa_policy(args) => Route::Local,
        Route::Special(Special::MemPolicy) => Route::ComesHome(libc::ENOSYS),
        Route::Special(Special::ArchPrctl) if trap() == SeccompAction::Allow => Route::Local,
        Route::Special(Special::ArchPrctl) => route_of_arch_option(args[0] & u64::from(u32::MAX)),
        class => class,
    }
}

/// Returns where an option of `arch_prctl` runs that the seccomp filter does not allow.
fn route_of_arch_option(option: u64) -> Route {
    match option {
        ARCH_GET_CPUID | ARCH_GET_XCOMP_SUPP..=ARCH_REQ_XCOMP_PERM | ARCH_CET_STATUS => Route::Local,
        // A thread with a shadow stack could never leave its guest. Coming home instead would recall every program that
        // starts away, where glibc asks for one by default; after this error it runs without.
        _ if option & !0xff == ARCH_SHSTK_BASE => Route::Refuse(libc::EINVAL),
        _ => Route::ComesHome(libc::EINVAL),
    }
}

/// Returns whether an `mbind` requests only the default or local NUMA node and moves no pages. Such a call means the
/// same on every machine.
fn is_local_numa_policy(&[_, _, mode, nodes, _, flags]: &[u64; 6]) -> bool {
    let int = |arg: u64| i32::try_from(arg & u64::from(u32::MAX));
    matches!(int(mode), Ok(libc::MPOL_DEFAULT | libc::MPOL_PREFERRED | libc::MPOL_LOCAL))
        && nodes == 0
        && int(flags) == Ok(0)
}

/// Returns whether the seccomp filter lets this call run without involving the warden.
#[must_use]
pub fn is_allowed_by_seccomp(nr: u32, args: &[u64; 6]) -> bool {
    row(nr).is_some_and(|row| filter_rule(row.runs_at).evaluate(args) == SeccompAction::Allow)
}

/// Returns the argument kinds of a system call from the system call table. For a call such as `ioctl`, the kind of the
/// operand depends on the command in `args`.
///
/// Returns `None` if the number is not in the table.
#[must_use]
pub fn argument_kinds(nr: u32, args: &[u64; 6]) -> Option<[Arg; 6]> {
    let row = row(nr)?;
    let mut out = [Arg::Val; 6];
    out[..row.args.len()].copy_from_slice(row.args);
    if let Some(commands) = commands::command_table_of(row) {
        out[commands.command_arg_index + 1] = commands.route_and_operand(args).1;
    }
    if let Some(timeout_arg) = FutexOperation::decode(nr, args).and_then(|operation| operation.timeout_arg) {
        out[timeout_arg] = Arg::In(Len::Bytes(TIMESPEC_BYTES));
    }
    Some(out)
}

/// The action that the seccomp filter takes for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeccompAction {
    /// Lets the call run at the guest.
    Allow,
    /// Passes the call to the guest warden's seccomp listener.
    Notify,
    /// Stops the thread for its tracer.
    Trace,
}

/// The rule by which the seccomp filter chooses an action for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterRule {
    /// The seccomp action depends only on the system call's number.
    Always(SeccompAction),
    /// The seccomp action depends on whether the masked low 32 bits of an argument equal a value.
    ByArgBits {
        /// Index of the argument.
        arg: usize,
        /// Mask of the bits to compare.
        mask: u32,
        /// Expected value of the masked bits.
        value: u32,
        /// The seccomp action if the bits match.
        equal: SeccompAction,
        /// The seccomp action if the bits do not match.
        other: SeccompAction,
    },
}

impl FilterRule {
    /// Returns the seccomp action for a call with these arguments.
    #[must_use]
    pub fn evaluate(self, args: &[u64; 6]) -> SeccompAction {
        match self {
            FilterRule::Always(trap) => trap,
            FilterRule::ByArgBits { arg, mask, value, equal, other } => {
                if args[arg] & u64::from(mask) == u64::from(value) { equal } else { other }
            }
        }
    }
}

/// Returns the filter rule for a class of calls.
///
/// Calls that bring the program home also use `Notify`, because the thread has to wait for the migration.
#[must_use]
pub fn filter_rule(class: Route) -> FilterRule {
    use SeccompAction::{Allow, Notify, Trace};
    let special = match class {
        Route::Local => return FilterRule::Always(Allow),
        Route::Home | Route::ComesHome(_) | Route::Refuse(_) => return FilterRule::Always(Notify),
        Route::Special(special) => special,
    };
    match special {
        // Shared memory and huge pages would tie the body to its guest. A fixed address may replace a file.
        Special::Mmap => {
            let mask = MAP_ANONYMOUS | MAP_SHARED | MAP_HUGETLB | MAP_FIXED;
            FilterRule::ByArgBits { arg: 3, mask, value: MAP_ANONYMOUS, equal: Allow, other: Trace }
        }
        Special::Sleep => {
            let (mask, value) = (TIMER_ABSTIME, TIMER_ABSTIME);
            FilterRule::ByArgBits { arg: 1, mask, value, equal: Allow, other: Notify }
        }
        Special::Rusage => {
            FilterRule::ByArgBits { arg: 0, mask: !0, value: RUSAGE_CHILDREN, equal: Notify, other: Trace }
        }
        Special::ArchPrctl => {
            FilterRule::ByArgBits { arg: 0, mask: !7, value: ARCH_SEGMENT_BASE, equal: Allow, other: Notify }
        }
        Special::Munmap => FilterRule::Always(Trace),
        Special::Clock => {
            FilterRule::ByArgBits { arg: 0, mask: CPU_CLOCK_BIT, value: 0, equal: Allow, other: Notify }
        }
        Special::Clone(_) | Special::Exec | Special::Exit | Special::ExitGroup | Special::SigReturn => {
            FilterRule::Always(Trace)
        }
        Special::Mremap
        | Special::ProcessVm
        | Special::MemPolicy
        | Special::MemLock
        | Special::SigAction
        | Special::SigMask
        | Special::SigSuspend
        | Special::Prctl
        | Special::Ioctl
        | Special::Fcntl
        | Special::Semctl
        | Special::Msgctl
        | Special::OnGuestAndHome => FilterRule::Always(Notify),
    }
}

const MAP_SHARED: u32 = 0x1;
const MAP_FIXED: u32 = 0x10;
const MAP_ANONYMOUS: u32 = 0x20;
const MAP_HUGETLB: u32 = 0x4_0000;
const TIMER_ABSTIME: u32 = 1;
/// This bit is set in the ID of every CPU-time clock. Other clocks with this bit are read through the vDSO.
const CPU_CLOCK_BIT: u32 = 2;
/// `ARCH_SHSTK_ENABLE` and the other requests about shadow stacks, without their low byte.
const ARCH_SHSTK_BASE: u64 = 0x5000;
/// The four options that get and set the bases of FS and GS, without their low three bits.
const ARCH_SEGMENT_BASE: u32 = 0x1000;
const ARCH_GET_XCOMP_SUPP: u64 = 0x1021;
const ARCH_REQ_XCOMP_PERM: u64 = 0x1023;
/// glibc 2.28 to 2.38 ask for this at every start, although Linux has never had it.
const ARCH_CET_STATUS: u64 = 0x3001;
/// The `getrusage` target `RUSAGE_CHILDREN` (-1), as the seccomp filter sees it.
const RUSAGE_CHILDREN: u32 = u32::MAX;
