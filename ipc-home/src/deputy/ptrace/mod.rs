//! Executes calls in shadow threads, which the warden controls with ptrace.
//!
//! A shadow thread runs only homing's code in the reserved region: a `syscall` instruction or the translation of a
//! [remote access](access), followed by `int3`. Without work it is either *parked*, in a ptrace stop from which a call
//! starts at once, or *idle*, asleep in pause(2).
//!
//! ```text
//! Parked ── work ──▶ Calling ── int3 after the call ──▶ Parked
//! Calling ── signal with a handler ──▶ send Signal, then Return ──▶ Parked
//! Parked ── 2 ms without work ──▶ Idle ── work: interrupt and stop ──▶ Parked
//! ```
//! A parked thread receives no signals, because the kernel does not wake a stopped tracee. A thread without work
//! therefore idles with the body's signal mask, where home's kernel delivers signals to it as usual.
//!
//! A thread handles its own [stops], and the deputy [applies](events) what they mean for the rest of the family.
//!
//! Each thread has a *slot*, its part of the reserved region for the buffers of its calls. An [*anchor*](anchor) is a
//! buffer that is placed at the program's own address instead.

mod access;
mod anchor;
mod clones;
mod deadlines;
mod events;
mod exit;
mod freeing;
mod halt;
mod idle;
mod maps_file;
mod pins;
mod recall;
mod robust_list;
mod shadow;
mod signals;
mod slots;
mod stops;
mod transitions;
mod writes;

pub(super) use clones::{CLONE_THREAD, CLONE_VFORK, deputy_clone_flags};
pub use idle::PARKED_TO_IDLE_DELAY;
pub(super) use robust_list::RobustList;
pub(super) use shadow::Shadow;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::rc::Rc;

use machine::pid::LocalPid;
use machine::sys::ptrace::{NO_CALL, Registers, ResumeMode};
use machine::sys::wait::Event;
use migration::leave::unused::DeferredUnmaps;
use migration::process::call_site::SYSCALL_INT3_BYTES;
use migration::process::memory::open_memory;
use migration::process::remote::Injector;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{Running, Stopped, Waiter};

use self::freeing::MemoryFreeProgress;
use self::shadow::ShadowState;
use self::slots::SlotAllocator;
use super::TraceResult;
use super::open_denial::DenialRequests;

/// Makes the traced threads of one family run the code in its reserved region.
#[derive(Clone, Debug)]
pub(crate) struct Tracer {
    pub(super) reserved_region: ReservedRegion,
    pub(super) waiter: Rc<Waiter>,
    pub(super) open_denials: Rc<DenialRequests>,
}

impl Tracer {
    /// Prepares a stopped thread for injected calls, each of which blocks the warden until it returns.
    fn syscall_injector(&self, task: Stopped) -> TraceResult<Injector<'_>> {
        Injector::with_trap_code(&self.waiter, task, self.reserved_region.code_address())
    }

    /// Sets the registers so that the thread executes system call `nr` when it is resumed.
    fn prepare_syscall(&self, task: &Stopped, nr: i64, args: [u64; 6]) -> TraceResult {
        task.set_registers(&self.syscall_registers(&task.registers()?, nr, args))
    }

    /// Returns the registers with which a thread executes system call `nr`. Those that the call does not use are from
    /// `base`.
    fn syscall_registers(&self, base: &Registers, nr: i64, args: [u64; 6]) -> Registers {
        let [rdi, rsi, rdx, r10, r8, r9] = args;
        let (rax, rip) = (nr.cast_unsigned(), self.reserved_region.code_address());
        Registers { rax, rdi, rsi, rdx, r10, r8, r9, rip, orig_rax: NO_CALL, ..*base }
    }

    /// Interrupts a thread and returns the event with which it stopped. If it dies, its exit is reported later. If it
    /// does not stop in time, it keeps running and its stop is handled later as a normal event.
    fn interrupt_and_wait(&self, task: &Running) -> TraceResult<Event> {
        task.interrupt()?;
        let event = self.waiter.wait_event(task)?;
        let stopped = Running::attached(task.tid()).stopped();
        if self.has_sigtrap_pending(&stopped, event) {
            let trap = self.waiter.wait_event(&stopped.resume(ResumeMode::Cont, 0)?)?;
            if event != Event::Stop(libc::SIGTRAP) {
                // The thread has left the group-stop, so make the kernel report it again.
                task.interrupt()?;
            }
            return Ok(trap);
        }
        Ok(event)
    }

    /// Returns whether `PTRACE_INTERRUPT` or job control stopped the thread after the `int3` that follows an injected
    /// call, but before the resulting SIGTRAP was reported. That trap must be consumed before anything else runs in the
    /// thread, or it would be mistaken for the end of the next call.
    fn has_sigtrap_pending(&self, task: &Stopped, event: Event) -> bool {
        matches!(event, Event::Stop(_))
            && task.registers().is_ok_and(|registers| self.is_at_int3_after_call(&registers))
    }

    fn is_at_int3_after_call(&self, registers: &Registers) -> bool {
        registers.rip == self.reserved_region.code_address() + SYSCALL_INT3_BYTES
    }
}

/// The address space of one deputy.
#[derive(Debug)]
pub(crate) struct DeputyMemory {
    /// The deputy's open `/proc/PID/mem`, through which the warden accesses its memory.
    pub(super) proc_mem: File,
    pub(super) slots: SlotAllocator,
    /// Pages that the deputy has mapped for call buffers that must be at the program's own addresses, so that the
    /// kernel can restart the call.
    restart_buffer_pages: BTreeSet<u64>,
    /// The pages at the program's own addresses that are wanted for robust list heads, and whether each may be written.
    list_head_pages: BTreeMap<u64, bool>,
    /// Memory that has migrated with the body and is still to be freed here.
    pub(super) freeing: MemoryFreeProgress,
}

impl DeputyMemory {
    /// Opens the memory of a process that has just become a deputy with this many threads.
    pub(super) fn open(pid: LocalPid, threads: u32, unused: DeferredUnmaps) -> io::Result<DeputyMemory> {
        Ok(DeputyMemory {
            proc_mem: open_memory(pid)?,
            slots: SlotAllocator::with_allocated(threads),
            restart_buffer_pages: BTreeSet::new(),
            list_head_pages: BTreeMap::new(),
            freeing: MemoryFreeProgress::new(unused),
        })
    }

    /// Opens the memory of a forked child. `parent_slot` is the index of the forking thread's call buffer.
    pub(super) fn after_fork(&self, child: LocalPid, parent_slot: u32) -> io::Result<DeputyMemory> {
        // The child did not inherit any of the memory that its parent has yet to free.
        let mut memory = DeputyMemory::open(child, 0, DeferredUnmaps::default())?;
        memory.slots = self.slots.after_fork(parent_slot);
        memory.restart_buffer_pages.clone_from(&self.restart_buffer_pages);
        Ok(memory)
    }
}

/// The return value of a system call that has failed with EINTR.
const EINTR_RESULT: i64 = -(libc::EINTR as i64);
