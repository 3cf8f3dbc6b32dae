//! Decides what a family may do while it is away: confinement denies calls, and load balancing brings it home for some.
//!
//! A family always migrates as a whole, so workers separate by way of home: a new program stays there, and a pool of
//! forked workers is created there, where its pages are shared instead of copied.

use std::ops::Range;

use machine::pid::LocalPid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use migration::leave::cpu_number;
use migration::process::reserved_region::{ReservedRegion, SLOT_BYTES};
use migration::travel::pages::PAGE;

use super::calls::work::{MAP_ANONYMOUS, MAP_SHARED, MMAP_NR};
use crate::confinement::{Confinement, ConfinementPolicy};
use crate::syscall::marshal::{RelocatedCall, Request};

/// The restrictions on the calls of one family.
#[derive(Debug)]
pub struct Policy {
    reserved_region: ReservedRegion,
    confinement: Option<Confinement>,
    /// Whether load balancing places the family.
    pub(super) is_balanced: bool,
    /// Whether a fork that starts a pool of worker processes brings the family home first.
    pub(super) recalls_on_worker_fork: bool,
}

impl Policy {
    pub(super) fn new(reserved_region: ReservedRegion) -> Policy {
        Policy { reserved_region, confinement: None, is_balanced: false, recalls_on_worker_fork: false }
    }

    /// Confines the family from now on, for as long as it is away.
    pub fn confine(&mut self, policy: ConfinementPolicy) {
        self.confinement = Some(Confinement::new(policy));
    }

    /// Returns whether the family is confined.
    #[must_use]
    pub fn is_confined(&self) -> bool {
        self.confinement.is_some()
    }

    /// Returns the number of calls that confinement has denied, for each system call name.
    pub fn denied_calls(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.confinement.iter().flat_map(Confinement::denied_calls)
    }

    /// Checks a call against the confinement policy before it is executed. Its buffers are at address `buffer`.
    pub(super) fn authorize(
        &mut self,
        pid: LocalPid,
        buffer: RemoteAddr,
        nr: u32,
        placed: &mut RelocatedCall,
        is_family: impl Fn(LocalPid) -> bool,
    ) -> Result<(), i32> {
        let Some(confinement) = &mut self.confinement else { return Ok(()) };
        // A buffer at an address of the guest's choice (an anchor) would let the guest overwrite the deputy's memory.
        // It is also useless, because a confined family never comes home.
        placed.restart_buffer = None;
        confinement.authorize((pid, buffer..buffer + SLOT_BYTES), nr, placed, is_family)
    }

    /// Returns whether this `mmap` is allowed. A confined family must not map over the reserved region with homing's
    /// code and buffers.
    pub(super) fn authorize_mmap(&mut self, [addr, length, _, flags, ..]: &[u64; 6]) -> bool {
        let Some(confinement) = &mut self.confinement else { return true };
        let end = addr.checked_add(*length).and_then(|end| end.checked_next_multiple_of(PAGE));
        let is_outside_reserved = end.is_some_and(|end| !self.reserved_region.overlaps(*addr..end));
        // The only anonymous memory that a deputy maps is the counterpart of the family's shared memory.
        let is_file_or_shared = flags & (MAP_ANONYMOUS | MAP_SHARED) != MAP_ANONYMOUS;
        let is_allowed =
            is_outside_reserved && is_file_or_shared && flags & (MAP_FIXED | MAP_GROWSDOWN) == MAP_FIXED;
        if !is_allowed {
            confinement.count_denied(MMAP_NR);
        }
        is_allowed
    }

    /// Returns whether a body may access this range of its deputy, provided that it is home-shared.
    pub(super) fn allows_remote_access(&self, range: &Range<u64>) -> bool {
        !self.is_confined() && !self.reserved_region.overlaps(range.clone())
    }

    /// Returns whether a call sets the CPU affinity of a balanced program that [relies on it](cpu_number).
    pub(super) fn needs_real_affinity(&self, pid: LocalPid, request: &Request) -> bool {
        self.is_balanced
            && i64::from(request.nr) == libc::SYS_sched_setaffinity
            && cpu_number::is_read_by(pid)
    }

    /// Returns whether the family must come home before this process calls `clone` with these flags.
    pub(super) fn must_fork_at_home(
        &self,
        pid: LocalPid,
        flags: u64,
        is_vforked: impl Fn(&LocalPid) -> bool,
    ) -> bool {
        let workers = || {
            let children = procfs::children(pid).into_iter().filter(|child| !is_vforked(child));
            children.filter(|child| procfs::is_forked_without_exec(*child)).take(FORKED_WORKERS_MAX).count()
        };
        self.recalls_on_worker_fork
            && !self.is_confined()
            && !is_vforked(&pid)
            && starts_worker_pool(flags, workers)
    }
}

/// The properties of a process right after `exec` that decide whether it stays at home.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProcessAfterExec {
    pub(super) is_confined: bool,
    /// The family has another live process.
    pub(super) has_other_processes: bool,
    /// The process has inherited a descriptor of shared memory whose content is on the guest.
    pub(super) has_shared_memory_open: bool,
}

impl ProcessAfterExec {
    pub(super) fn stays_at_home(self) -> bool {
        self.has_other_processes && !self.is_confined && !self.has_shared_memory_open
    }
}

/// Returns whether a `clone` would give its caller more than [`FORKED_WORKERS_MAX`] workers: living children that have
/// not called `exec`. `workers` returns the current count.
fn starts_worker_pool(flags: u64, workers: impl FnOnce() -> usize) -> bool {
    // A thread is no child, a child of `vfork` is about to exec, and `CLONE_PARENT` makes a sibling.
    let non_worker_flags = libc::CLONE_THREAD | libc::CLONE_VFORK | libc::CLONE_PARENT;
    flags & u64::from(non_worker_flags.unsigned_abs()) == 0 && workers() >= FORKED_WORKERS_MAX
}

/// Number of living children that have not called `exec` at which a process's next fork brings the family home. Two
/// allow for a pipeline or a helper process.
const FORKED_WORKERS_MAX: usize = 2;

const MAP_FIXED: u64 = libc::MAP_FIXED as u64;
const MAP_GROWSDOWN: u64 = libc::MAP_GROWSDOWN as u64;

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_new_program_stays_at_home_unless_it_is_alone_or_tied_to_its_family() {
        let exec =
            ProcessAfterExec { is_confined: false, has_other_processes: true, has_shared_memory_open: false };
        assert!(exec.stays_at_home());
        assert!(!ProcessAfterExec { has_other_processes: false, ..exec }.stays_at_home());
        assert!(!ProcessAfterExec { is_confined: true, ..exec }.stays_at_home());
        assert!(!ProcessAfterExec { has_shared_memory_open: true, ..exec }.stays_at_home());
    }

    #[test]
    fn the_third_fork_starts_a_pool() {
        let fork = u64::from((libc::CLONE_CHILD_SETTID | libc::CLONE_CHILD_CLEARTID).unsigned_abs());
        assert_eq!(
            [0, 1, 2, 3].map(|workers| starts_worker_pool(fork, || workers)),
            [false, false, true, true]
        );
        for flags in
            [libc::CLONE_VM | libc::CLONE_THREAD, libc::CLONE_VM | libc::CLONE_VFORK, libc::CLONE_PARENT]
        {
            assert!(!starts_worker_pool(flags.unsigned_abs().into(), || 2), "{flags:#x}");
        }
    }

    #[test]
    #[ignore = "needs python3"]
    fn zombies_and_children_that_have_called_exec_are_not_workers() {
        let script = "import os, subprocess, sys
os.fork() or sys.exit(len(os.read(0, 1)))
os.waitid(os.P_PID, os.fork() or os._exit(0), os.WEXITED | os.WNOWAIT)
cat = subprocess.Popen('cat', stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
cat.stdin.write(b'x'); cat.stdout.read(1)
print(flush=True); os.read(0, 1)
cat.communicate(); os.wait(); os.wait()";
        let mut python = Command::new("python3");
        let mut parent =
            python.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(parent.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        let children = procfs::children(parent.id()).into_iter();
        let workers: Vec<bool> = children.map(procfs::is_forked_without_exec).collect();
        drop(parent.stdin.take());
        assert!(parent.wait().unwrap().success());
        assert_eq!(workers, [true, false, false]);
    }
}
