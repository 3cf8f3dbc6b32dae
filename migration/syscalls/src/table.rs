//! The system call table, with one row for every x86_64 system call.
//!
//! The seccomp filter, the marshalling, execution at home, the names in the dashboard and the coverage table are all
//! derived from it. A row that is missing, duplicated or out of order, or that refers to a nonexistent argument, causes
//! a compile error with a specific message.

use super::at_home::{CallProperties, PtraceStopEffect, Scope};
use super::vocabulary::{ARG_COUNT, Arg, Len, Route, Special, SyscallSpec};

mod from_0;
mod from_100;
mod from_200;
mod from_300;

/// System call numbers from this one up are not in the table. A newer libc gets `ENOSYS` for them and falls back.
pub const NR_END: u32 = 470;

/// The half-open range of numbers that the kernel leaves unassigned on x86_64.
pub const UNASSIGNED_NRS: (u32, u32) = (337, 424);

/// Returns the row of system call `nr`, or `None` if the number is in the gap or past the end of the table.
#[must_use]
pub const fn row(nr: u32) -> Option<&'static SyscallSpec> {
    if nr < NR_END { ROWS_BY_NUMBER[nr as usize] } else { None }
}

/// Returns all rows, sorted by number.
pub fn calls() -> impl Iterator<Item = &'static SyscallSpec> {
    ROWS_BY_NUMBER.iter().copied().flatten()
}

/// Defines rows of the system call table as `number name class => reach, blocking, repeat, split rule, [arguments],
/// resumes block, fds use, sets [kinds];`. The four columns after `=>` are the fields of [`CallProperties`]. Calls that
/// are not forwarded omit the part after `=>`, and calls without a restart block omit `resumes`. Without `fds`, a call can
/// affect any descriptor. `sets` names the kinds of [state](crate::state) that the call creates or changes.
macro_rules! rows {
    ($(
        $nr:literal $name:ident
        $class:expr $(=> $reach:expr, $wait:expr, $repeat:expr, $pieces:expr, [$($home_arg:expr),*])?
        $(, [$($arg:expr),*])? $(, resumes $block:expr)? $(, fds $fds:ident)?, sets [$($state:ident),*];
    )*) => {
        pub(super) const ROWS: &[$crate::vocabulary::SyscallSpec] = {
            #[allow(unused_imports, reason = "not every part of the table uses every variant")]
            use $crate::{
                at_home::{Blocking::*, CallProperties, LastSymlink::*, OpenFlags::*},
                at_home::{Scope::*, Repeatability::*, IoChunking::*, PtraceStopEffect::*},
                timeouts::RestartBlock::{self, *},
                vocabulary::{Arg::*, Route::*, CloneFlags::*, Len::*, Special::*},
            };
            #[allow(unused_imports, reason = "not every part of the table uses every constant")]
            use libc::{CLONE_VFORK, CLONE_VM, ENOSPC, ENOSYS, EPERM};
            &[$($crate::vocabulary::SyscallSpec {
                nr: $nr,
                name: stringify!($name),
                runs_at: $class,
                home_properties: {
                    let columns: &[CallProperties] =
                        &[$(CallProperties { scope: $reach, blocking: $wait, repeatability: $repeat, chunking: $pieces })?];
                    columns.first().copied()
                },
                args: &[$($($home_arg,)*)? $($($arg,)*)?],
                descriptors: {
                    use $crate::descriptors::DescriptorUse;
                    [$(DescriptorUse::$fds,)? DescriptorUse::Any][0]
                },
                restart_block: {
                    let block: &[RestartBlock] = &[$($block)?];
                    block.first().copied()
                },
                sets: &[$($crate::state::State::$state),*],
            }),*]
        };
    };
}
use rows;

static ROWS_BY_NUMBER: [Option<&'static SyscallSpec>; NR_END as usize] =
    index_rows(&[from_0::ROWS, from_100::ROWS, from_200::ROWS, from_300::ROWS]);

/// Indexes the rows by system call number, and checks at compile time that they are valid, sorted and complete.
const fn index_rows(parts: &[&'static [SyscallSpec]]) -> [Option<&'static SyscallSpec>; NR_END as usize] {
    let mut index = [None; NR_END as usize];
    let mut next = 0;
    let mut part = 0;
    while part < parts.len() {
        let mut at = 0;
        while at < parts[part].len() {
            let row = &parts[part][at];
            check_row(row);
            assert!(row.nr < NR_END, "a row's number is not below NR_END");
            assert!(row.nr >= next, "rows are not sorted by number, or a number is repeated or in NR_GAP");
            assert!(row.nr == next, "a system call number outside NR_GAP has no row");
            index[row.nr as usize] = Some(row);
            next = if row.nr + 1 == UNASSIGNED_NRS.0 { UNASSIGNED_NRS.1 } else { row.nr + 1 };
            at += 1;
        }
        part += 1;
    }
    assert!(next == NR_END, "the last system call numbers below NR_END have no rows");
    index
}

const fn check_row(row: &SyscallSpec) {
    assert!(row.args.len() <= ARG_COUNT, "a row has more than six arguments");
    assert!(
        can_be_forwarded(row.runs_at) == row.home_properties.is_some(),
        "a system call's row must have `CallProperties` columns if and only if the call can be forwarded"
    );
    if !matches!(row.runs_at, Route::Home | Route::Special(_)) {
        assert!(row.args.is_empty(), "a call that is never forwarded must not list arguments");
    }
    if let Route::ComesHome(errno) | Route::Refuse(errno) = row.runs_at {
        assert!(errno > 0, "an errno in the table must be positive");
    }
    if let Some(CallProperties { scope: Scope::SocketPeer(i), .. }) = row.home_properties {
        assert!(i < row.args.len(), "`Peer` refers to an argument that the call does not have");
    }
    let mut at = 0;
    while at < row.args.len() {
        match row.args[at] {
            Arg::In(len) | Arg::Out(len) | Arg::InOut(len) | Arg::InOutEvenOnError(len) => {
                check_length(row, len)
            }
            Arg::IovIn(count) | Arg::IovOut(count) | Arg::MsgsIn(count) | Arg::MsgsOut(count) => {
                check_length_arg(row, count);
            }
            Arg::ByCommand => {
                assert!(matches!(row.runs_at, Route::Special(_)), "`ByCommand` needs a `Special` call")
            }
            Arg::TimeLeft | Arg::TimeoutMs => assert!(
                resumes_after_stop(row) == row.restart_block.is_some(),
                "a call with a timeout must have a restart block if and only if it resumes after a stop"
            ),
            _ => {}
        }
        at += 1;
    }
}

const fn resumes_after_stop(row: &SyscallSpec) -> bool {
    match row.home_properties {
        Some(call) => matches!(call.blocking.stop_effect(), Some(PtraceStopEffect::Resumes)),
        None => false,
    }
}

/// Returns whether a call of this class may be sent home and executed there unchanged.
///
/// Other special classes reach the deputy only through their handlers.
#[must_use]
pub const fn is_forwardable(class: Route) -> bool {
    use Special::{Exec, Exit, ExitGroup, OnGuestAndHome, SigSuspend};
    matches!(class, Route::Home | Route::Special(Exec | Exit | ExitGroup | SigSuspend | OnGuestAndHome))
}

/// Returns whether a call or command of this class can be forwarded to the deputy, at least with some arguments.
pub(super) const fn can_be_forwarded(class: Route) -> bool {
    use Special::{Fcntl, Ioctl, Msgctl, Prctl, Rusage, Semctl, Sleep};
    is_forwardable(class)
        || matches!(class, Route::Special(Prctl | Ioctl | Fcntl | Semctl | Msgctl | Sleep | Rusage))
}

const fn check_length(row: &SyscallSpec, len: Len) {
    match len {
        Len::Bytes(_) | Len::FileHandle | Len::SchedAttr => {}
        Len::Arg(i)
        | Len::Items(i, _)
        | Len::AtMostArg(i)
        | Len::CpuSet(i)
        | Len::FdSetBits(i)
        | Len::MsgBuf(i)
        | Len::MountId(i)
        | Len::BytesUnlessArgIs(_, i, _) => check_length_arg(row, i),
        Len::PointedToBy(i) => {
            assert!(i < row.args.len(), "a buffer length refers to a missing system call argument");
            assert!(
                matches!(row.args[i], Arg::InOut(Len::Bytes(4))),
                "a value-result length must refer to a 4-byte `InOut` argument"
            );
        }
    }
}

const fn check_length_arg(row: &SyscallSpec, i: usize) {
    assert!(i < row.args.len(), "a buffer length refers to a missing system call argument");
    assert!(matches!(row.args[i], Arg::Val), "a buffer length refers to a non-numeric argument");
}

#[cfg(test)]
mod tests;
