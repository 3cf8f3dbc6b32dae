//! Injects system calls into one thread of a traced process, and restores the thread afterwards.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::sys::Errno;
use machine::sys::ptrace::{
    BASE_PTRACE_OPTIONS, EXIT_KILL, NO_CALL, Registers, ResumeMode, SUSPEND_SECCOMP, SyscallEntry,
};
use machine::sys::signal::{self, bit};
use machine::sys::wait::Event;

use crate::process::call_site::{
    InjectionSite, RecoveryArea, SYSCALL_INT3_BYTES, SYSCALL_INT3_CODE, SYSCALL_OPCODE,
    restart_spurious_eintr,
};
use crate::process::tracee::{Running, Stopped, TraceError, Waiter};

/// A stopped thread into which system calls can be injected.
///
/// All signals are blocked and stay queued in the meantime, except SIGSTOP, which cannot be blocked, and SIGTRAP, which
/// ends a call. Those two are resent when the thread is released; otherwise a process that waits for the stop would
/// hang. Only non-blocking calls may be injected, because the tracing thread waits for them. Drop this without
/// [`Injector::restore`] only if the thread will never run its own code again.
#[derive(Debug)]
pub struct Injector<'w> {
    waiter: &'w Waiter,
    task: Option<Stopped>,
    call_site: InjectionSite,
    /// Address of the recovery code that restores the thread if the tracer dies, if there is any.
    restore_code_at: Option<u64>,
    filter: FilterState,
    registers: Registers,
    saved_signal_mask: u64,
    /// Signals that were intercepted during injection and must be resent; bit n-1 stands for signal n.
    deferred_signals: u64,
}

/// Whether the thread's seccomp filter is suspended until the thread is released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FilterState {
    Unchanged,
    /// The program has had no way to influence which code the thread executes.
    Suspended,
    /// The thread stops before every system call, and is killed unless that is the injected one.
    SuspendedAndChecked,
}

impl<'w> Injector<'w> {
    /// Prepares to inject system calls into a thread of a process that must keep running if the tracer dies.
    ///
    /// # Errors
    /// Fails if the thread dies.
    pub fn with_recovery(waiter: &'w Waiter, task: Stopped, area: &RecoveryArea) -> Result<Self, TraceError> {
        Injector::take_over(waiter, task, area.call_site(), Some(area))
    }

    /// Prepares to inject system calls through the `syscall; int3` code at `syscall_at`, into a thread of a process
    /// that dies with its tracer: a deputy or a body. The seccomp filter of a body stays in force, and the thread is
    /// killed if the filter stops it for any call but the injected one.
    ///
    /// # Errors
    /// Fails if the thread dies.
    pub fn with_trap_code(waiter: &'w Waiter, task: Stopped, syscall_at: u64) -> Result<Self, TraceError> {
        Injector::take_over(waiter, task, InjectionSite::SyscallThenTrap(syscall_at), None)
    }

    /// Takes over a thread of a body and suspends the seccomp filter for that thread (`PTRACE_O_SUSPEND_SECCOMP`) until
    /// it is released. The filter therefore needs no exempt address that the body could jump to.
    ///
    /// The trap code is rewritten, since the body may have replaced it. The body can still make the thread execute
    /// other code: with an rseq section that covers the trap code, or by mapping the code page and the scratch page to
    /// the same memory. Every system call of the thread is therefore compared with the injected one before it executes.
    ///
    /// # Errors
    /// Fails if the thread dies, the body has unmapped the code page, or the kernel does not let this process suspend
    /// filters.
    pub fn without_seccomp(
        waiter: &'w Waiter,
        task: Stopped,
        (memory, syscall_at): (&File, u64),
    ) -> Result<Injector<'w>, TraceError> {
        let mut remote = Injector::in_new_body(waiter, task, (memory, syscall_at))?;
        remote.check_further_calls();
        Ok(remote)
    }

    /// Like [`Injector::without_seccomp`], for a thread of a body that has not run yet. Its calls are not checked until
    /// [`Injector::check_further_calls`].
    pub(crate) fn in_new_body(
        waiter: &'w Waiter,
        task: Stopped,
        (memory, syscall_at): (&File, u64),
    ) -> Result<Injector<'w>, TraceError> {
        memory.write_all_at(&SYSCALL_INT3_CODE, syscall_at).map_err(|error| TraceError::Kernel {
            what: "writing the code for injected system calls",
            tid: task.tid(),
            errno: error.into(),
        })?;
        task.set_options(BASE_PTRACE_OPTIONS | EXIT_KILL | SUSPEND_SECCOMP)?;
        Ok(Injector { filter: FilterState::Suspended, ..Injector::with_trap_code(waiter, task, syscall_at)? })
    }

    /// Prepares to inject system calls into a thread through a `syscall` instruction in its own program text.
    ///
    /// # Errors
    /// Fails if the thread dies.
    pub fn with_bare_syscall(waiter: &'w Waiter, task: Stopped, syscall_at: u64) -> Result<Self, TraceError> {
        Injector::take_over(waiter, task, InjectionSite::BareSyscall(syscall_at), None)
    }

    fn take_over(
        waiter: &'w Waiter,
        task: Stopped,
        call_site: InjectionSite,
        area: Option<&RecoveryArea>,
    ) -> Result<Injector<'w>, TraceError> {
        let registers = task.registers()?;
        let mask = task.signal_mask()?;
        if let Some(area) = area {
            area.write_restore_code(&registers, mask).map_err(|_| TraceError::Died(task.tid()))?;
            // From here on the thread restores itself if it is resumed, so it is safe to block all signals.
            task.set_registers(&Registers { rip: area.restore_code_at(), orig_rax: NO_CALL, ..registers })?;
        }
        // If SIGTRAP is blocked when a trap occurs, the kernel resets the program's handler for it.
        let blocked = match call_site {
            InjectionSite::SyscallThenTrap(_) => ALL_SIGNALS & !bit(libc::SIGTRAP),
            InjectionSite::BareSyscall(_) => ALL_SIGNALS,
        };
        task.set_signal_mask(blocked)?;
        Ok(Injector {
            waiter,
            task: Some(task),
            call_site,
            restore_code_at: area.map(RecoveryArea::restore_code_at),
            filter: FilterState::Unchanged,
            registers,
            saved_signal_mask: mask,
            deferred_signals: 0,
        })
    }

    /// Clears the stack pointer of a thread that will not run its own code again. The kernel refuses to disable the
    /// alternate signal stack while the pointer is inside it (EPERM, sigaltstack(2)), as it is for a thread stopped in
    /// a handler.
    pub(crate) fn clear_stack_pointer(&mut self) {
        self.registers.rsp = 0;
    }

    /// Returns whether the thread could make any system call: its filter is suspended, and its calls are not checked.
    pub(crate) fn is_unrestricted(&self) -> bool {
        self.filter == FilterState::Suspended
    }

    /// Checks every further system call of the thread, if its filter is suspended.
    pub(crate) fn check_further_calls(&mut self) {
        if self.is_unrestricted() {
            self.filter = FilterState::SuspendedAndChecked;
        }
    }

    /// Returns whether every system call is checked, which rules out [`Injector::run_code`].
    pub(super) fn checks_calls(&self) -> bool {
        self.filter == FilterState::SuspendedAndChecked
    }

    /// Returns the thread ID in the tracer's namespace.
    pub(crate) fn tid(&self) -> LocalPid {
        self.task.as_ref().map_or(UNKNOWN_TID, Stopped::tid)
    }

    /// Injects one system call and returns its result. Argument registers beyond `args` are zero.
    ///
    /// # Errors
    /// [`TraceError`] if the thread did not stop again after the call. The inner error is the call's own errno.
    pub fn call<const N: usize>(
        &mut self,
        nr: i64,
        args: [u64; N],
    ) -> Result<Result<u64, Errno>, TraceError> {
        let (task, calls) = self.prepare_call(nr, pad_args(args))?;
        let task = match self.call_site {
            _ if self.checks_calls() => self.run_only(task, &calls)?,
            InjectionSite::BareSyscall(_) => {
                let task = self.resume_until(task, ResumeMode::Syscall, Event::Syscall, &calls)?;
                self.resume_until(task, ResumeMode::Syscall, Event::Syscall, &calls)?
            }
            InjectionSite::SyscallThenTrap(_) => self.resume_until(task, ResumeMode::Cont, TRAP, &calls)?,
        };
        let result = task.registers()?.rax.cast_signed();
        self.task = Some(task);
        Ok(syscall_result(result))
    }

    /// Returns whether syscall user dispatch intercepts an injected call. Only [`Injector::restore`] may follow.
    pub(crate) fn is_dispatched(&mut self) -> Result<bool, TraceError> {
        // The kernel would reset the handler of a blocked SIGSYS.
        self.task.iter().try_for_each(|task| task.set_signal_mask(ALL_SIGNALS & !bit(libc::SIGSYS)))?;
        match self.call(libc::SYS_getpid, []) {
            Err(TraceError::Dispatched(_)) => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Begins a blocking call and interrupts it at once, so that the thread has its restart block. Returns the raw
    /// result. The thread must have been seized.
    ///
    /// # Errors
    /// [`TraceError`] if the thread did not stop again after the call.
    pub fn call_interrupted(&mut self, nr: i64, args: [u64; 6]) -> Result<i64, TraceError> {
        let (task, calls) = self.prepare_call(nr, args)?;
        let task = self.resume_until(task, ResumeMode::Syscall, Event::Syscall, &calls)?;
        Running::attached(task.tid()).interrupt()?;
        let task = self.resume_until(task, ResumeMode::Syscall, Event::Syscall, &calls)?;
        let result = task.registers()?.rax.cast_signed();
        self.task = Some(task);
        Ok(result)
    }

    fn prepare_call(&mut self, nr: i64, args: [u64; 6]) -> Result<(Stopped, [SyscallEntry; 1]), TraceError> {
        let Some(task) = self.task.take() else { return Err(TraceError::Died(UNKNOWN_TID)) };
        let (rip, rax) = (self.call_site_address(), nr.cast_unsigned());
        let registers = Registers { rax, rip, orig_rax: NO_CALL, ..self.registers };
        task.set_registers(&registers.with_arguments(args))?;
        Ok((task, [SyscallEntry { is_x86_64: true, nr: rax, args }]))
    }

    /// Runs the thread to the end of its next system call. Kills it instead if that is not one of `calls`.
    fn run_only(&mut self, mut task: Stopped, calls: &[SyscallEntry]) -> Result<Stopped, TraceError> {
        let entry = loop {
            task = self.resume_until(task, ResumeMode::Syscall, Event::Syscall, calls)?;
            // A thread that was frozen inside a call reports the end of that call first.
            if let Some(entry) = task.syscall_entry()? {
                break entry;
            }
        };
        if !calls.contains(&entry) {
            return Err(kill_for_tampering(&task));
        }
        self.resume_until(task, ResumeMode::Syscall, Event::Syscall, calls)
    }

    /// Returns the address of the `syscall` instruction used for injected calls.
    pub(crate) fn call_site_address(&self) -> u64 {
        let (InjectionSite::BareSyscall(at) | InjectionSite::SyscallThenTrap(at)) = self.call_site;
        at
    }

    /// Runs injected code at `rip` until it reaches the `int3` that ends injected system calls. The code gets the start
    /// and end of `data` in `rbx` and `rbp`, and makes the system calls in `calls`.
    pub(crate) fn run_code(
        &mut self,
        rip: u64,
        data: Range<u64>,
        calls: &[SyscallEntry],
    ) -> Result<(), TraceError> {
        let task = self.task.take().ok_or(TraceError::Died(UNKNOWN_TID))?;
        let Range { start: rbx, end: rbp } = data;
        task.set_registers(&Registers { rip, rbx, rbp, orig_rax: NO_CALL, ..self.registers })?;
        self.task = Some(self.resume_until(task, ResumeMode::Cont, TRAP, calls)?);
        Ok(())
    }

    /// Injects a system call that must succeed, and returns its result. `what` describes it in the error.
    ///
    /// # Errors
    /// Fails if the thread dies or the call returns an error.
    pub fn call_checked<const N: usize>(
        &mut self,
        what: &'static str,
        nr: i64,
        args: [u64; N],
    ) -> Result<u64, TraceError> {
        let tid = self.tid();
        self.call(nr, args)?.map_err(|errno| TraceError::Kernel { what, tid, errno })
    }

    /// Restores the thread's registers and signal mask and returns it, still stopped.
    ///
    /// # Errors
    /// Fails if the thread has died.
    pub fn restore(mut self) -> Result<Stopped, TraceError> {
        let Some(task) = self.task.take() else { return Err(TraceError::Died(UNKNOWN_TID)) };
        if let Some(rip) = self.restore_code_at {
            task.set_registers(&Registers { rip, orig_rax: NO_CALL, ..self.registers })?;
        }
        let task = self.reenable_seccomp(task)?;
        task.set_signal_mask(self.saved_signal_mask)?;
        task.set_registers(&self.registers)?;
        self.resend_deferred_signals(&task);
        Ok(task)
    }

    /// Ends the injection and returns the thread without restoring its registers and signal mask, for a caller that
    /// sets them itself.
    ///
    /// # Errors
    /// Fails if the thread was lost during an earlier call.
    pub fn into_thread(mut self) -> Result<Stopped, TraceError> {
        let task = self.task.take().ok_or(TraceError::Died(UNKNOWN_TID))?;
        let task = self.reenable_seccomp(task)?;
        self.resend_deferred_signals(&task);
        Ok(task)
    }

    fn reenable_seccomp(&mut self, task: Stopped) -> Result<Stopped, TraceError> {
        if self.filter != FilterState::Unchanged {
            task.set_options(BASE_PTRACE_OPTIONS | EXIT_KILL)?;
        }
        if !self.checks_calls() {
            return Ok(task);
        }
        // Run into the trap, because only from a signal stop does the kernel deliver a signal or restart a call.
        let rip = self.call_site_address() + SYSCALL_OPCODE.len() as u64;
        task.set_registers(&Registers { rip, orig_rax: NO_CALL, ..self.registers })?;
        // An rseq section can divert the thread on its way there, so it must not get past the entry of any call.
        // Otherwise it could remap the reserved region, which threads with unchecked calls rely on.
        self.resume_until(task, ResumeMode::Syscall, TRAP, &[])
    }

    fn resend_deferred_signals(&self, task: &Stopped) {
        for number in [libc::SIGSTOP, libc::SIGTRAP, libc::SIGSYS] {
            if self.deferred_signals & bit(number) != 0 {
                // This fails only if the thread has exited.
                let _ = signal::tkill(task.tid(), number);
            }
        }
    }

    /// Runs the thread until the `wanted` stop. Kills it if it stops earlier for a system call that is not one of
    /// `calls`: a body can divert a thread from the injected code, and that call would escape supervision.
    fn resume_until(
        &mut self,
        task: Stopped,
        how: ResumeMode,
        wanted: Event,
        calls: &[SyscallEntry],
    ) -> Result<Stopped, TraceError> {
        let tid = task.tid();
        let result = self.skip_unrelated_stops(task, how, wanted, calls);
        if self.checks_calls() && matches!(result, Err(TraceError::TimedOut(..) | TraceError::Kernel { .. }))
        {
            // The thread's registers are lost, and its filter may still be suspended. This fails only if it has exited.
            let _ = signal::tkill(tid, libc::SIGKILL);
        }
        result
    }

    fn skip_unrelated_stops(
        &mut self,
        task: Stopped,
        how: ResumeMode,
        wanted: Event,
        calls: &[SyscallEntry],
    ) -> Result<Stopped, TraceError> {
        let mut task = task.resume(how, 0)?;
        for _ in 0..UNRELATED_STOPS_MAX {
            let (stopped, event) = self.waiter.wait_for_stop(task)?;
            // The trap may be left over from an earlier call, if it was still pending when the thread was stopped.
            let is_ours = match self.call_site {
                InjectionSite::SyscallThenTrap(start) if event == wanted && wanted != Event::Syscall => {
                    stopped.registers()?.rip == start + SYSCALL_INT3_BYTES
                }
                _ => true,
            };
            if event == wanted && is_ours {
                return Ok(stopped);
            }
            if event == Event::Exec {
                // Another thread has called execve, and the new program has taken over this thread ID.
                return Err(self.waiter.save_event(stopped.tid(), event));
            }
            if call_at_stop(&stopped, event)?.is_some_and(|call| !calls.contains(&call)) {
                return Err(kill_for_tampering(&stopped));
            }
            match event {
                Event::Signal(libc::SIGSTOP) => self.deferred_signals |= bit(libc::SIGSTOP),
                // A SIGTRAP from the kernel comes from `int3`; one sent by a process is meant for the program.
                Event::Signal(libc::SIGTRAP) if stopped.signal_info()?.code() <= 0 => {
                    self.deferred_signals |= bit(libc::SIGTRAP);
                }
                Event::Signal(libc::SIGSYS) if self.restore_code_at.is_some() => {
                    if stopped.signal_info()?.code() == SYS_USER_DISPATCH {
                        return Err(self.abandon_dispatched(stopped)?);
                    }
                    self.deferred_signals |= bit(libc::SIGSYS);
                }
                _ => {}
            }
            // After any other stop, such as an earlier interrupt or a group-stop, continue the call.
            task = stopped.resume(how, 0)?;
        }
        // The body has made the code page unusable, so every attempt faults.
        Err(TraceError::Kernel { what: "an injected call", tid: task.tid(), errno: Errno(libc::EFAULT) })
    }

    /// Restores a thread that intercepts injected calls, as it would intercept that of the recovery code.
    fn abandon_dispatched(&mut self, task: Stopped) -> Result<TraceError, TraceError> {
        task.set_signal_mask(self.saved_signal_mask)?;
        task.set_registers(&restart_spurious_eintr(self.registers))?;
        Ok(TraceError::Dispatched(self.task.insert(task).tid()))
    }
}

/// Returns the system call that a thread would execute if it were resumed from this stop.
fn call_at_stop(task: &Stopped, event: Event) -> Result<Option<SyscallEntry>, TraceError> {
    match event {
        Event::Syscall => task.syscall_entry(),
        Event::Seccomp => {
            let registers = task.registers()?;
            Ok(Some(SyscallEntry { is_x86_64: true, nr: registers.orig_rax, args: registers.arguments() }))
        }
        _ => Ok(None),
    }
}

/// Kills a thread that is about to make a call that was not injected, and returns the error to report.
fn kill_for_tampering(task: &Stopped) -> TraceError {
    let tid = task.tid();
    // The kernel skips the call of a killed thread. This fails only if the thread has exited.
    let _ = signal::tkill(tid, libc::SIGKILL);
    let what = "an injected call that the program has tampered with";
    TraceError::Kernel { what, tid, errno: Errno(libc::EPERM) }
}

/// Extends the arguments of a system call with zeros to fill all six argument registers.
pub(super) fn pad_args<const N: usize>(args: [u64; N]) -> [u64; 6] {
    const { assert!(N <= 6) };
    std::array::from_fn(|index| args.get(index).copied().unwrap_or(0))
}

/// Converts a raw system call result into a value or an errno.
pub(crate) fn syscall_result(result: i64) -> Result<u64, Errno> {
    match result {
        -4095..=-1 => Err(Errno(i32::try_from(-result).unwrap_or(libc::EIO))),
        value => Ok(value.cast_unsigned()),
    }
}

/// The stop at the `int3` that ends injected code.
const TRAP: Event = Event::Signal(libc::SIGTRAP);

/// The `si_code` of a SIGSYS from syscall user dispatch.
const SYS_USER_DISPATCH: i32 = 2;

/// Maximum number of unrelated stops during one call, such as those for job control and debugger signals.
const UNRELATED_STOPS_MAX: u32 = 10_000;

/// Stands for the TID in errors once the task has been lost.
const UNKNOWN_TID: LocalPid = LocalPid::new(0);

/// A mask that blocks every signal; the kernel ignores it for SIGKILL and SIGSTOP.
const ALL_SIGNALS: u64 = u64::MAX;

/// Returns the `mremap` arguments that move a whole mapping to `to`, replacing whatever is there.
pub(crate) fn mremap_args(from: u64, size: u64, to: u64) -> [u64; 6] {
    let flags = (libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED) as u64;
    [from, size, size, flags, to, 0]
}

/// Returns the `mmap` arguments for private anonymous memory, with further `flags`.
pub(crate) fn mmap_args(address: u64, bytes: u64, protection: u32, flags: i32) -> [u64; 6] {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | flags;
    [address, bytes, protection.into(), flags as u64, u64::MAX, 0]
}

pub(crate) const READ_WRITE: u32 = (libc::PROT_READ | libc::PROT_WRITE).unsigned_abs();
pub(crate) const READ_EXECUTE: u32 = (libc::PROT_READ | libc::PROT_EXEC).unsigned_abs();

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use super::*;
    use crate::arrive::stub::wait_for_interrupt_stop;
    use crate::process::memory::open_memory;

    #[test]
    fn a_checked_thread_is_killed_if_it_makes_another_call() {
        // `inc eax; syscall`
        assert_killed_with_code([0xff, 0xc0, 0x0f, 0x05], |mut remote| {
            remote.call(libc::SYS_getpid, [0]).map(drop)
        });
    }

    #[test]
    fn a_checked_thread_is_killed_if_it_makes_a_call_while_it_is_released() {
        // `syscall; syscall`
        assert_killed_with_code([0x0f, 0x05, 0x0f, 0x05], |remote| remote.restore().map(drop));
    }

    /// Replaces the trap code of a checked thread with `code`, and asserts that `action` then kills the thread.
    fn assert_killed_with_code(code: [u8; 4], action: fn(Injector<'_>) -> Result<(), TraceError>) {
        let waiter = Waiter::new().expect("cannot create the waiter");
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("cat");
        let pid = LocalPid::new(child.id());
        let task = Running::seize(pid, BASE_PTRACE_OPTIONS | EXIT_KILL).expect("cannot attach");
        task.interrupt().expect("cannot interrupt");
        let task = wait_for_interrupt_stop(&waiter, task).expect("the child did not stop").task;
        let site = task.registers().expect("cannot read the registers").rip & !0xfff;
        let memory = open_memory(pid).expect("cannot open the memory");
        memory.write_all_at(&SYSCALL_INT3_CODE, site).expect("cannot write the code");
        let checked = |task| Injector {
            filter: FilterState::SuspendedAndChecked,
            ..Injector::with_trap_code(&waiter, task, site).expect("cannot take over the thread")
        };
        let mut remote = checked(task);
        assert_eq!(remote.call(libc::SYS_getpid, [0]), Ok(Ok(u64::from(child.id()))));
        let remote = checked(remote.restore().expect("cannot restore the thread"));
        memory.write_all_at(&code, site).expect("cannot write the code");
        let result = action(remote);
        assert!(matches!(result, Err(TraceError::Kernel { errno: Errno(libc::EPERM), .. })), "{result:?}");
        assert_eq!(child.wait().expect("cannot reap the child").signal(), Some(libc::SIGKILL));
    }
}
