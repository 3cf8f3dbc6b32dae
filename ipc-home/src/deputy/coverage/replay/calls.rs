//! Decides about the system calls of a replay. It admits those that a covered family can make.

use std::collections::BTreeSet;
use std::io;

use machine::pid::LocalPid;
use migration::process::deadline::is_interruption;
use syscalls::abi::low_i32;
use syscalls::table::row;
use syscalls::vocabulary::{Arg, Route, Special};

use super::Divergence;
use super::inputs::Inputs;
use super::outputs::{Outputs, StatLayout};
use crate::deputy::coverage::operation::{Operation, has_received_nothing};
use crate::deputy::coverage::undo_log::{Descriptor, FileTime, UndoLog};
use crate::syscall::commands::ioctl_name;

/// A system call of a thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) pid: LocalPid,
    pub(super) tid: LocalPid,
    pub(super) nr: u32,
    pub(super) args: [u64; 6],
}

/// The treatment of a call that is about to start.
#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict {
    Run(Check),
    /// The call is skipped, and has this result.
    Return(i64),
    /// The call is a `write` whose first bytes, this many, are the last to be repeated.
    WriteRest(u64),
    /// The call must wait until the family has caught up.
    Hold(Divergence),
    Fail(Divergence),
}

/// The check that must pass before a thread may see the result of its call.
#[derive(Clone, Copy, Debug)]
pub(super) enum Check {
    Nothing,
    /// The call has received no data or event.
    Receives,
    /// The call has continued a sleep or a `poll`, and no descriptor is ready.
    Resumes,
    /// The file of this descriptor is unchanged.
    Reads(i32),
    /// The file that it has asked about is unchanged.
    Queries,
    Opens,
    Duplicates,
}

/// The state that the decisions depend on.
#[derive(Debug)]
pub(super) struct Calls {
    pub(super) inputs: Inputs,
    outputs: Outputs,
    /// The descriptors that the replay has opened, and may close.
    opened: BTreeSet<Descriptor>,
}

impl Call {
    fn name(&self) -> &'static str {
        row(self.nr).map_or("an unknown call", |row| row.name)
    }

    /// Returns a descriptor as the calling thread sees it.
    fn descriptor(&self, fd: i32) -> Descriptor {
        Descriptor { pid: self.tid, fd }
    }
}

impl Calls {
    pub(super) fn new(log: &UndoLog, since: FileTime) -> io::Result<Calls> {
        Ok(Calls { inputs: Inputs { since }, outputs: Outputs::open(log)?, opened: BTreeSet::new() })
    }

    /// Returns the number of bytes that are still to be repeated.
    pub(super) fn remaining_bytes(&self) -> u64 {
        self.outputs.remaining_bytes()
    }

    pub(super) fn on_entry(&mut self, call: &Call) -> Verdict {
        let effect = Verdict::Hold(Divergence::Effect(call.name()));
        let (nr, [fd, command, _, flags, mapped_fd, _]) = (i64::from(call.nr), call.args.map(low_i32));
        let is_own = self.opened.contains(&Descriptor { pid: call.pid, fd });
        let is_fcntl = |commands: &[i32]| nr == libc::SYS_fcntl && commands.contains(&command);
        Verdict::Run(match row(call.nr).map(|row| row.runs_at) {
            None => return effect,
            _ if nr == libc::SYS_restart_syscall => Check::Resumes,
            Some(route) if concerns_only_the_process(route) => Check::Nothing,
            Some(Route::Special(Special::Mmap)) if flags & libc::MAP_ANONYMOUS != 0 => Check::Nothing,
            Some(Route::Special(Special::Mmap)) if flags & libc::MAP_SHARED == 0 => Check::Reads(mapped_fd),
            _ if nr == libc::SYS_prlimit64 && call.args[2] == 0 => Check::Nothing,
            // The file cache answers these, so home's log may lack them.
            _ if is_own && (nr == libc::SYS_dup || is_fcntl(&[libc::F_DUPFD, libc::F_DUPFD_CLOEXEC])) => {
                Check::Duplicates
            }
            // Nothing shows since when their answers hold.
            _ if nr == libc::SYS_rt_sigpending
                || is_fcntl(&[libc::F_GETLK])
                || ioctl_name(call.nr, &call.args) == Some("FIONREAD") =>
            {
                return Verdict::Hold(Divergence::ChangedInput(call.name()));
            }
            _ if nr == libc::SYS_lseek => match self.outputs.seek(call.descriptor(fd), &call.args) {
                Some(verdict) => return verdict,
                None => Check::Reads(fd),
            },
            _ => match Operation::of_call(call.nr, &call.args) {
                Operation::Query => Check::Queries,
                Operation::Receive => Check::Receives,
                Operation::Read(fd) | Operation::ReadAt(fd) | Operation::List(fd) => Check::Reads(fd),
                Operation::Write(fd) => {
                    return self.outputs.write(call.descriptor(fd), call).unwrap_or(effect);
                }
                Operation::Open => Check::Opens,
                Operation::ChangeDescriptor(_) if is_own => Check::Nothing,
                _ => return effect,
            },
        })
    }

    /// Checks that a thread may see the result of its call before the family has caught up. The check follows the call, so
    /// that it misses no change.
    pub(super) fn on_return(&mut self, call: &Call, check: Check, result: i64) -> Result<(), Divergence> {
        if let (Check::Opens | Check::Duplicates, Ok(fd @ 0..)) = (check, i32::try_from(result)) {
            self.opened.insert(Descriptor { pid: call.pid, fd });
        }
        let has_changed = match check {
            _ if is_interruption(result) => false,
            Check::Nothing | Check::Duplicates => false,
            Check::Receives => !has_received_nothing(call.nr, result),
            Check::Resumes => result > 0,
            Check::Reads(fd) => self.inputs.has_changed(call.descriptor(fd)).unwrap_or_else(|| {
                // A seek in a pipe fails, and a descriptor can be closed.
                ![libc::EAGAIN, libc::ESPIPE, libc::EBADF].iter().any(|errno| result == -i64::from(*errno))
            }),
            Check::Opens => self.has_subject_changed(call),
            Check::Queries => {
                let stat = StatLayout::of_call(call).filter(|_| result == 0);
                match stat {
                    Some(stat) if self.outputs.rewind_stat(call.tid, stat) => false,
                    Some(_) => self.has_subject_changed(call),
                    None => path_argument(call).is_some() && self.has_subject_changed(call),
                }
            }
        };
        if has_changed { Err(Divergence::ChangedInput(call.name())) } else { Ok(()) }
    }

    /// Returns whether the file that a call names, by its path or its first descriptor, may have changed.
    fn has_subject_changed(&self, call: &Call) -> bool {
        let first = call.descriptor(low_i32(call.args[0]));
        match path_argument(call) {
            Some(0) => self.inputs.has_path_changed(call.descriptor(libc::AT_FDCWD), call.args[0]),
            Some(index) => self.inputs.has_path_changed(first, call.args[index]),
            None => self.inputs.has_changed(first) == Some(true),
        }
    }
}

fn path_argument(call: &Call) -> Option<usize> {
    row(call.nr)?.args.iter().position(|arg| *arg == Arg::Path)
}

fn concerns_only_the_process(route: Route) -> bool {
    use Special::*;
    matches!(
        route,
        Route::Local
            | Route::Special(
                Munmap
                    | Mremap
                    | MemLock
                    | MemPolicy
                    | SigAction
                    | SigMask
                    | SigReturn
                    | SigSuspend
                    | Sleep
                    | Clock
                    | Rusage
                    | Prctl
                    | ArchPrctl
            )
    )
}
