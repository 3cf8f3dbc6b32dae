//! Decides about the system calls of a replay. It admits only those that have no effect, and whose answer no other process can
//! have changed since the first append. Any other holds its thread.

use std::collections::BTreeSet;
use std::io;

use machine::pid::LocalPid;
use migration::process::deadline::is_interruption;
use syscalls::abi::low_i32;
use syscalls::table::row;
use syscalls::vocabulary::{Arg, Route, Special};

use super::Divergence;
use super::inputs::{Extent, Inputs};
use super::outputs::{Outputs, StatLayout};
use super::reversible::Reversible;
use crate::deputy::coverage::operation::{Operation, has_received_nothing};
use crate::deputy::coverage::undo_log::{Descriptor, FirstAppend, UndoLog};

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
    /// The call has found that its descriptor is no terminal.
    FindsNoTerminal,
    Opens,
    Duplicates,
}

/// The state that the decisions depend on.
#[derive(Debug)]
pub(super) struct Calls {
    pub(super) inputs: Inputs,
    outputs: Outputs,
    /// The descriptors that the replay has opened, and may close.
    pub(super) opened: BTreeSet<Descriptor>,
    /// The further limits of a rehearsal.
    reversible: Option<Reversible>,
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
    pub(super) fn new(
        log: &UndoLog,
        since: FirstAppend,
        reversible: Option<Reversible>,
    ) -> io::Result<Calls> {
        Ok(Calls {
            inputs: Inputs::new(since),
            outputs: Outputs::open(log)?,
            opened: BTreeSet::new(),
            reversible,
        })
    }

    /// Returns the number of bytes that are still to be repeated.
    pub(super) fn remaining_bytes(&self) -> u64 {
        self.outputs.remaining_bytes()
    }

    pub(super) fn on_entry(&mut self, call: &Call) -> Verdict {
        let verdict = self.classify(call);
        let (Verdict::Run(check), Some(reversible)) = (verdict, &self.reversible) else { return verdict };
        let is_unchanged = |fd| self.inputs.has_changed(call.descriptor(fd)) == Some(false);
        // The check after the call comes too late for a pipe that was read, or a device that was opened.
        let is_reversible = match check {
            Check::Reads(fd) => {
                let is_own = self.opened.contains(&Descriptor { pid: call.pid, fd });
                reversible.admits_read(call, is_own) && is_unchanged(fd)
            }
            Check::Opens => !self.has_subject_changed(call, Extent::PathAndFile),
            _ => reversible.admits(call, check),
        };
        if is_reversible { verdict } else { Verdict::Hold(Divergence::Effect(call.name())) }
    }

    fn classify(&mut self, call: &Call) -> Verdict {
        let effect = Verdict::Hold(Divergence::Effect(call.name()));
        let unknown_age = Verdict::Hold(Divergence::ChangedInput(call.name()));
        let (nr, [fd, command, _, flags, mapped_fd, _]) = (i64::from(call.nr), call.args.map(low_i32));
        let is_own = self.opened.contains(&Descriptor { pid: call.pid, fd });
        let is_fcntl = |commands: &[i32]| nr == libc::SYS_fcntl && commands.contains(&command);
        Verdict::Run(match row(call.nr).map(|row| row.runs_at) {
            None => return effect,
            _ if nr == libc::SYS_restart_syscall => Check::Resumes,
            _ if asks_beyond_the_process(call) => return unknown_age,
            Some(route) if concerns_only_the_process(route) => Check::Nothing,
            Some(Route::Special(Special::Mmap)) if flags & libc::MAP_ANONYMOUS != 0 => Check::Nothing,
            Some(Route::Special(Special::Mmap)) if flags & libc::MAP_SHARED == 0 => Check::Reads(mapped_fd),
            _ if nr == libc::SYS_prlimit64 && call.args[2] == 0 => return unknown_age,
            // The file cache answers these, so home's log may lack them.
            _ if is_own && (nr == libc::SYS_dup || is_fcntl(&[libc::F_DUPFD, libc::F_DUPFD_CLOEXEC])) => {
                Check::Duplicates
            }
            _ if nr == libc::SYS_lseek => match self.outputs.seek(call.descriptor(fd), &call.args) {
                Some(verdict) => return verdict,
                None => Check::Reads(fd),
            },
            _ => match Operation::of_call(call.nr, &call.args) {
                Operation::Query if is_fcntl(&[libc::F_GETFD]) => Check::Nothing,
                // Processes that share a descriptor of the point can change its flags.
                Operation::Query if is_own && is_fcntl(&[libc::F_GETFL]) => Check::Nothing,
                Operation::Query => match check_of_query(nr) {
                    Some(check) => check,
                    None => return unknown_age,
                },
                Operation::Receive => Check::Receives,
                Operation::Read(fd) | Operation::ReadAt(fd) | Operation::List(fd) => Check::Reads(fd),
                Operation::Write(fd) => {
                    let may_add = self.reversible.is_none();
                    return self.outputs.write(call.descriptor(fd), call, may_add).unwrap_or(effect);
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
            Check::FindsNoTerminal => {
                ![libc::ENOTTY, libc::EBADF].iter().any(|errno| result == -i64::from(*errno))
            }
            Check::Opens | Check::Queries if result == -i64::from(libc::EBADF) => false,
            Check::Opens => self.has_subject_changed(call, Extent::PathAndFile),
            Check::Queries => {
                let stat = StatLayout::of_call(call).filter(|_| result == 0);
                let is_output = stat.is_some_and(|stat| self.outputs.rewind_stat(call.tid, stat));
                self.has_subject_changed(call, if is_output { Extent::Path } else { Extent::PathAndFile })
            }
        };
        if has_changed { Err(Divergence::ChangedInput(call.name())) } else { Ok(()) }
    }

    /// Returns whether the file that a call names, by its path or its first descriptor, may have changed.
    fn has_subject_changed(&self, call: &Call, extent: Extent) -> bool {
        let first = call.descriptor(low_i32(call.args[0]));
        match path_argument(call) {
            Some(0) => self.inputs.has_path_changed(call.descriptor(libc::AT_FDCWD), call.args[0], extent),
            Some(index) => self.inputs.has_path_changed(first, call.args[index], extent),
            None => extent == Extent::PathAndFile && self.inputs.has_changed(first) != Some(false),
        }
    }
}

/// Returns how to show that the answer to a query is as old as the first append, if that is possible. Other processes can
/// change even a process's own parent, process group, limits, priority and CPUs, and the name of its directory.
fn check_of_query(nr: i64) -> Option<Check> {
    Some(match nr {
        libc::SYS_stat
        | libc::SYS_lstat
        | libc::SYS_fstat
        | libc::SYS_newfstatat
        | libc::SYS_statx
        | libc::SYS_access
        | libc::SYS_faccessat
        | libc::SYS_faccessat2
        | libc::SYS_readlink
        | libc::SYS_readlinkat
        | libc::SYS_getxattr
        | libc::SYS_lgetxattr
        | libc::SYS_fgetxattr
        | libc::SYS_listxattr
        | libc::SYS_llistxattr
        | libc::SYS_flistxattr => Check::Queries,
        libc::SYS_ioctl => Check::FindsNoTerminal,
        libc::SYS_nanosleep
        | libc::SYS_times
        | libc::SYS_getitimer
        | libc::SYS_timer_gettime
        | libc::SYS_getuid
        | libc::SYS_geteuid
        | libc::SYS_getresuid
        | libc::SYS_getgid
        | libc::SYS_getegid
        | libc::SYS_getresgid
        | libc::SYS_getgroups
        | libc::SYS_sched_get_priority_max
        | libc::SYS_sched_get_priority_min
        | libc::SYS_fadvise64
        | libc::SYS_readahead => Check::Nothing,
        _ => return None,
    })
}

/// Returns whether a call of a kind that [concerns only the process](concerns_only_the_process) names another process, a
/// device or the page cache.
fn asks_beyond_the_process(call: &Call) -> bool {
    let first = low_i32(call.args[0]);
    match i64::from(call.nr) {
        libc::SYS_clock_gettime | libc::SYS_clock_getres | libc::SYS_clock_nanosleep => {
            // A negative ID holds the complement of a PID above three bits, of which one marks a thread of the caller.
            let (pid, is_of_thread) = (!(first >> 3), first & 4 != 0);
            first < 0
                && !is_of_thread
                && (first & 3 == 3 || pid != 0 && pid.cast_unsigned() != call.pid.get())
        }
        libc::SYS_get_robust_list => first != 0,
        libc::SYS_mincore => true,
        _ => false,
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
