//! From a call with its arguments to the one thing to be done about it.

use super::table::row;
use super::vocabulary::{Arg, Class, Special};
use super::{beyond, commands};

/// Where this very call runs.
///
/// Commands are looked up, so `ioctl`, `fcntl`, `prctl`, `semctl` and `msgctl` never come back as themselves, and
/// of `Sleep` and `Usage` only `Home` or `Local` remain. Numbers without a row are refused with `ENOSYS`.
///
/// The other specials need their handler and are handed through.
#[must_use]
pub fn classify(nr: u32, args: &[u64; 6]) -> Class {
    let Some(row) = row(nr) else { return Class::Refuse(libc::ENOSYS) };
    if let Some(commands) = commands::of(row) {
        return commands.look_up(args).0;
    }
    if let Some(errno) = beyond::errno(nr, args) {
        return Class::ComesHome(errno);
    }
    match row.class {
        Class::Special(Special::Sleep | Special::Usage) => where_if(gate(row.class).test(args)),
        Class::Special(Special::Clock) if gate(row.class).test(args) == Trap::Allow => Class::Local,
        Class::Special(Special::Policy) if is_local_policy(args) => Class::Local,
        Class::Special(Special::Policy) => Class::ComesHome(libc::ENOSYS),
        Class::Special(Special::Arch) if gate(row.class).test(args) == Trap::Allow => Class::Local,
        // A thread with a shadow stack could never leave its guest. Coming home instead would recall every program that
        // starts away, where glibc asks for one by default; after this error it runs without.
        Class::Special(Special::Arch) => Class::Refuse(libc::EINVAL),
        class => class,
    }
}

/// Whether a call of this class may be sent to home and run there as it stands.
///
/// The other specials reach the deputy only through their handlers.
#[must_use]
pub fn travels(class: Class) -> bool {
    match class {
        Class::Home => true,
        Class::Local | Class::ComesHome(_) | Class::Refuse(_) => false,
        Class::Special(special) => matches!(
            special,
            Special::Exec | Special::Exit | Special::ExitGroup | Special::SigSuspend | Special::Mirror
        ),
    }
}

/// Whether an `mbind` asks only for the default or the local node, and moves no pages. That means the same on every machine.
fn is_local_policy(&[_, _, mode, nodes, _, flags]: &[u64; 6]) -> bool {
    let int = |arg: u64| i32::try_from(arg & u64::from(u32::MAX));
    matches!(int(mode), Ok(libc::MPOL_DEFAULT | libc::MPOL_PREFERRED | libc::MPOL_LOCAL))
        && nodes == 0
        && int(flags) == Ok(0)
}

/// Whether the filter lets this very call run without the warden.
#[must_use]
pub fn is_unfiltered(nr: u32, args: &[u64; 6]) -> bool {
    row(nr).is_some_and(|row| gate(row.class).test(args) == Trap::Allow)
}

fn where_if(trap: Trap) -> Class {
    if trap == Trap::Notify { Class::Home } else { Class::Local }
}

/// The arguments of this very call: those of its row, the operand of a command filled in.
///
/// None for a number without a row.
#[must_use]
pub fn arguments(nr: u32, args: &[u64; 6]) -> Option<[Arg; 6]> {
    let row = row(nr)?;
    let mut out = [Arg::Val; 6];
    out[..row.args.len()].copy_from_slice(row.args);
    if let Some(commands) = commands::of(row) {
        out[commands.operand] = commands.look_up(args).1;
    }
    Some(out)
}

/// What the filter does with a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trap {
    /// Lets it run.
    Allow,
    /// Hands it to the guest warden's listener.
    Notify,
    /// Stops the thread for its tracer.
    Trace,
}

/// What the filter looks at to choose a trap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    /// The number decides.
    Number(Trap),
    /// Some bits of the low half of an argument decide: they are as given, or not.
    Bits {
        /// Which argument.
        arg: usize,
        /// The bits.
        mask: u32,
        /// What they are compared with.
        value: u32,
        /// If they are equal.
        equal: Trap,
        /// If they are not.
        other: Trap,
    },
}

impl Gate {
    /// The trap for a call with these arguments.
    #[must_use]
    pub fn test(self, args: &[u64; 6]) -> Trap {
        match self {
            Gate::Number(trap) => trap,
            Gate::Bits { arg, mask, value, equal, other } => {
                if args[arg] & u64::from(mask) == u64::from(value) { equal } else { other }
            }
        }
    }
}

/// How the filter treats a class.
///
/// What comes home is notified too: its thread waits for that.
#[must_use]
pub fn gate(class: Class) -> Gate {
    let special = match class {
        Class::Local => return Gate::Number(Trap::Allow),
        Class::Home | Class::ComesHome(_) | Class::Refuse(_) => return Gate::Number(Trap::Notify),
        Class::Special(special) => special,
    };
    match special {
        // Shared memory and huge pages would tie the body to its guest. A fixed address may replace a file.
        Special::Mmap => {
            let mask = MAP_ANONYMOUS | MAP_SHARED | MAP_HUGETLB | MAP_FIXED;
            Gate::Bits { arg: 3, mask, value: MAP_ANONYMOUS, equal: Trap::Allow, other: Trap::Trace }
        }
        Special::Sleep => {
            let (mask, value) = (TIMER_ABSTIME, TIMER_ABSTIME);
            Gate::Bits { arg: 1, mask, value, equal: Trap::Allow, other: Trap::Notify }
        }
        Special::Usage => {
            Gate::Bits { arg: 0, mask: u32::MAX, value: CHILDREN, equal: Trap::Notify, other: Trap::Trace }
        }
        Special::Arch => {
            Gate::Bits { arg: 0, mask: !0xff, value: ARCH_SHSTK, equal: Trap::Notify, other: Trap::Allow }
        }
        Special::Munmap => Gate::Number(Trap::Trace),
        Special::Clock => {
            Gate::Bits { arg: 0, mask: PROCESSOR_CLOCK, value: 0, equal: Trap::Allow, other: Trap::Notify }
        }
        Special::Clone(_) | Special::Exec | Special::Exit | Special::ExitGroup | Special::SigReturn => {
            Gate::Number(Trap::Trace)
        }
        Special::Mremap
        | Special::Exchange
        | Special::Policy
        | Special::Lock
        | Special::SigAction
        | Special::SigMask
        | Special::SigSuspend
        | Special::Prctl
        | Special::Ioctl
        | Special::Fcntl
        | Special::SemControl
        | Special::MsgControl
        | Special::Mirror => Gate::Number(Trap::Notify),
    }
}

const MAP_SHARED: u32 = 0x1;
const MAP_FIXED: u32 = 0x10;
const MAP_ANONYMOUS: u32 = 0x20;
const MAP_HUGETLB: u32 = 0x4_0000;
const TIMER_ABSTIME: u32 = 1;
/// A bit of every clock of processor time. The other clocks that have it are read through the vdso.
const PROCESSOR_CLOCK: u32 = 2;
/// `ARCH_SHSTK_ENABLE` and the other requests about shadow stacks, without their low byte.
const ARCH_SHSTK: u32 = 0x5000;
/// `RUSAGE_CHILDREN`, -1.
const CHILDREN: u32 = u32::MAX;
