//! The plain data of bodies: where each thread stands, what each process has.

use std::cell::OnceCell;
use std::fs::File;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use migration::arrive::sharing::SharedMemory;
use migration::process::foothold::Foothold;
use migration::process::tracee::{Running, Stopped};
use migration::sys::ptrace::{RESTART_ALWAYS, Registers};
use migration::travel::image::{Rest, SignalAction, SpecialVma};
use migration::travel::layout::Side;
use migration::travel::reports::Reports;
use migration::travel::supplement::Account;
use migration::travel::tracking::SharedWritten;
use migration::vdso::Vdso;

use super::answers::is_restart;
use super::direct::Progress;
use super::fetches::Fetches;
use super::read_only::ReadOnly;
use super::stepping::Stepping;
use crate::protocol::FileClass;
use crate::syscall::marshal::{Scatter, Split};

/// A process of the family, as the guest keeps it.
#[derive(Debug)]
pub struct BodyProcess {
    /// Its pid as the warden sees it.
    pub outer: u32,
    /// Names it without the risk of reuse.
    pub pidfd: Rc<OwnedFd>,
    /// `/proc/OUTER/mem`.
    pub memory: Rc<File>,
    /// `/proc/OUTER/maps`, once it was needed.
    pub(super) maps: OnceCell<Option<File>>,
    /// `/proc/OUTER/pagemap`, opened on first use.
    pub(super) pagemap: OnceCell<Option<File>>,
    /// What the kernel says of its memory.
    pub reports: Arc<Reports>,
    /// Where its threads must not be stopped.
    pub vdso: Vdso,
    /// The kernel's mappings at home.
    pub special: Vec<SpecialVma>,
    /// What it can share with others of its family.
    pub shared: SharedMemory,
    /// Where its calls are read and answered.
    pub listener: Rc<OwnedFd>,
    /// Ranges whose missing pages home has. Some may be out of date: after `mremap` over them, or if home does not unmap.
    pub from_home: Vec<Range<u64>>,
    /// Ranges of memory that others may share; some may be unmapped by now.
    pub sharing: Vec<Range<u64>>,
    /// File mappings that must not become writable.
    pub(super) read_only: ReadOnly,
    /// Its action for SIGTRAP, if it ignores the signal.
    pub(super) ignored_trap: Option<SignalAction>,
    /// Its memory is that of the process which made it.
    pub borrows_memory: bool,
    /// The processor time that this kernel does not count for it. That of each thread is with the thread.
    pub(super) account: Account,
    /// What looks at its pages must remember of home's mappings.
    pub written: SharedWritten,
    /// Pages that home was asked for.
    pub(super) fetches: Fetches,
    /// The child's descriptor, between a fork's two reports.
    pub(super) forked_uffd: Option<OwnedFd>,
    /// Its end is expected, so home is not told of it.
    pub(super) ending: bool,
}

impl BodyProcess {
    /// What the kernel is asked about its mappings with.
    pub(super) fn maps(&self) -> Option<&File> {
        self.maps.get_or_init(|| File::open(format!("/proc/{}/maps", self.outer)).ok()).as_ref()
    }

    /// Returns the file that shows guard pages, or `None` if the kernel does not report them.
    pub(super) fn pagemap(&self) -> Option<&File> {
        let open = || File::open(format!("/proc/{}/pagemap", self.outer)).ok();
        self.pagemap.get_or_init(|| (migration::sys::pagemap::guard() != 0).then(open).flatten()).as_ref()
    }

    /// How its mappings are read.
    #[must_use]
    pub fn side(&self, foothold: Foothold) -> Side {
        Side::Guest { own: foothold.range(), special: self.special.clone(), shared: self.shared.clone() }
    }
}

/// Where a body thread stands.
#[derive(Debug)]
pub(super) enum Standing {
    /// In its own code or in a local call.
    Running(Running),
    /// In a call that home executes.
    Waiting(Running, Waiting),
    /// Stopped by the filter; home was asked.
    Trapped(Stopped, Trapped),
    /// Taking addresses for a file mapping, or replacing one, up to the exit of its call.
    Mapping(Running, [u64; 6]),
    /// In a `getrusage` of its own, up to the exit of that call.
    Counting(Running),
    /// Entering a signal handler whose frame must get this mask.
    Entering(Running, u64),
    /// On its way out of the vdso.
    Stepping(Running, Box<Stepping>),
    /// New: its first stop is still to come.
    Arriving(Running),
    /// Frozen, or not started yet.
    Still(Stopped),
    /// Gone, or about to be: its end will be reported.
    Lost,
}

/// A call under way at home.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) notification: u64,
    pub(super) nr: u32,
    pub(super) args: [u64; 6],
    pub(super) kind: Kind,
    pub(super) began: Instant,
    /// What its descriptor is, once a piece of it has come back.
    pub(super) file: Option<FileClass>,
    /// A move has interrupted it.
    pub(super) is_again: bool,
    /// It was under way at a move, and home has not heard of it since, or was only asked for its end.
    pub(super) is_open: bool,
    /// What was left of its timeout there.
    pub(super) rest: Rest,
    /// Bytes that pieces before the one under way have moved.
    pub(super) moved: u64,
}

/// A call that was interrupted by a move, and what of it is behind.
#[derive(Clone, Copy, Debug)]
pub(super) struct Again {
    pub(super) nr: u32,
    pub(super) args: [u64; 6],
    pub(super) rest: Rest,
    pub(super) moved: u64,
    /// It may have waited: a signal ends it then. One that was only about to be made is made as if for the first time.
    pub(super) is_begun: bool,
    /// Home may have made it, or a part of it, and the registers do not tell.
    pub(super) is_open: bool,
}

impl Again {
    /// From the registers of a thread that will issue its call again; `None` if it will not.
    pub(super) fn of(registers: &Registers, rest: Rest, moved: u64) -> Option<Again> {
        let nr = u32::try_from(registers.orig_rax).ok()?;
        let result = registers.rax.cast_signed();
        let is_begun = result != RESTART_ALWAYS || moved > 0;
        is_restart(result).then(|| Again {
            nr,
            args: registers.arguments(),
            rest,
            moved,
            is_begun,
            is_open: true,
        })
    }
}

/// A call whose thread was frozen: where its outputs go.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) scatter: Scatter,
    pub(super) split: Option<Split>,
}

/// What is done when home has answered.
#[derive(Debug)]
pub(super) enum Kind {
    /// Its pages must be fetched before the arguments can be gathered.
    Gathering(u64),
    /// Outputs are put in place and the result is returned.
    Forwarded { scatter: Scatter, split: Option<Split> },
    /// If home agrees, the guest's kernel does the same.
    Mirrored,
    /// Home was only asked whether signals wait; then the guest's kernel does the call.
    Synced,
    /// It waits for a direct way.
    Direct(Box<Progress>),

    /// None comes: the call is made again at home, once the family is there.
    Homeward,
}

/// What a thread at a filter stop waits for.
#[derive(Debug)]
pub(super) enum Trapped {
    /// Home has mapped the file: with the address here, and whether it was taken here before.
    Map { addr: u64, length: u64, at_exit: bool },
    /// Home has checked the descriptor of an `mmap` that has failed here with this result.
    Unmappable(i64),
    /// Home has unmapped the last of these ranges; the others are still to come.
    Unmap(Vec<Range<u64>>),
    /// Home has made the thread or process, and then its descriptor.
    Birth(Box<Birth>),
    /// Home has ended what was not born here.
    Unborn,
    /// Home has told of all signals that the end of a handler lets in.
    Returning,
    /// Home refuses the new program; if it does not, this body ends.
    Exec,
    /// Pages of an `execve`'s strings are being fetched.
    ExecStrings(u64),
    /// The end of the call that this signal interrupts, which was under way at a move.
    Settling(i32),
    /// Pages that the outputs of that call go to are being fetched.
    Unsettled(i32, u64),
    /// Home's limit on core files, before this fatal signal is delivered.
    Crashing(i32),
    /// The family is to come home. The thread stands before its call.
    Homeward,
}

/// A clone in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Birth {
    pub(super) flags: u64,
    pub(super) stack: u64,
    pub(super) stack_size: u64,
    pub(super) parent_tid: u64,
    pub(super) child_tid: u64,
    pub(super) tls: u64,
    pub(super) registers: Registers,
    /// Where the program wants a descriptor of the child.
    pub(super) pidfd: Option<u64>,
    /// Home's answer; 0 before.
    pub(super) tid: u32,
}
