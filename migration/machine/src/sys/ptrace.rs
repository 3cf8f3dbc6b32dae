//! ptrace(2) on one task. Every call must come from the thread that seized the task.

use std::mem;

use serde::{Deserialize, Serialize};

use super::signal::{self, bit};
use super::{Errno, check};
use crate::pid::LocalPid;

/// The general-purpose registers as `PTRACE_GETREGS` returns them (`struct user_regs_struct`). Also sent over the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[repr(C)]
#[allow(missing_docs)]
pub struct Registers {
    pub r15: u64,
    pub r14: u64,
    pub r13: u64,
    pub r12: u64,
    pub rbp: u64,
    pub rbx: u64,
    pub r11: u64,
    pub r10: u64,
    pub r9: u64,
    pub r8: u64,
    pub rax: u64,
    pub rcx: u64,
    pub rdx: u64,
    pub rsi: u64,
    pub rdi: u64,
    /// The number of the system call that the task is in, or -1, in which case the kernel restarts nothing.
    pub orig_rax: u64,
    pub rip: u64,
    pub cs: u64,
    pub eflags: u64,
    pub rsp: u64,
    pub ss: u64,
    pub fs_base: u64,
    pub gs_base: u64,
    pub ds: u64,
    pub es: u64,
    pub fs: u64,
    pub gs: u64,
}

impl Registers {
    /// Returns the arguments of the system call that the task is in.
    #[must_use]
    pub fn arguments(&self) -> [u64; 6] {
        [self.rdi, self.rsi, self.rdx, self.r10, self.r8, self.r9]
    }

    /// Returns these registers with different system call arguments.
    #[must_use]
    pub fn with_arguments(self, [rdi, rsi, rdx, r10, r8, r9]: [u64; 6]) -> Registers {
        Registers { rdi, rsi, rdx, r10, r8, r9, ..self }
    }
}

/// `orig_rax` of a task that is in no system call.
pub const NO_CALL: u64 = u64::MAX;

/// ERESTARTSYS in `rax` of a stopped task: the call is restarted unless a handler without SA_RESTART ran. This and the
/// next three codes are from the kernel's `include/linux/errno.h`.
pub const ERESTARTSYS: i64 = -512;

/// ERESTARTNOINTR: the call is always restarted.
pub const ERESTARTNOINTR: i64 = -513;

/// ERESTARTNOHAND: the call is restarted unless a handler ran.
pub const ERESTARTNOHAND: i64 = -514;

/// ERESTART_RESTARTBLOCK: the call is continued by restart_syscall(2), using the task's restart block.
pub const RESTART_BLOCK: i64 = -516;

/// A raw 128-byte `siginfo_t`. It is passed on unchanged, and only its first few fields are interpreted.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug)]
#[debug("SigInfo {{ signo: {}, code: {} }}", self.signo(), self.code())]
pub struct SigInfo(pub [u8; 128]);

impl SigInfo {
    /// Parses the wire form. Returns `None` unless it has the right length and a valid signal number.
    #[must_use]
    pub fn from_bytes(raw: &[u8]) -> Option<SigInfo> {
        raw.try_into().ok().map(SigInfo).filter(|info| signal::is_valid(info.signo()))
    }

    /// Returns the signal number.
    #[must_use]
    pub fn signo(&self) -> i32 {
        self.i32_at(0)
    }

    /// Returns `si_code`, which is positive if the kernel sent the signal for a fault, timer or child.
    #[must_use]
    pub fn code(&self) -> i32 {
        self.i32_at(8)
    }

    /// Returns whether the signal was sent to the whole process, judging by its code. The kernel delivers
    /// thread-directed signals first.
    #[must_use]
    pub fn is_for_process(&self) -> bool {
        self.code() != libc::SI_TKILL
    }

    /// Returns whether a faulting instruction raised the signal, so that re-executing it raises the signal again.
    #[must_use]
    pub fn is_fault(&self) -> bool {
        self.code() > 0 && bit(self.signo()) & FAULT_SIGNALS != 0
    }

    /// Returns the faulting address (`si_addr`).
    #[must_use]
    pub fn fault_address(&self) -> u64 {
        self.0[16..24].first_chunk().map_or(0, |word| u64::from_ne_bytes(*word))
    }

    /// Returns whether this is the trap after a single step or from [`set_breakpoint`]. If a step completes a system
    /// call such as `rt_sigreturn`, the kernel uses the breakpoint code. A program's own `int3` has none of these
    /// codes.
    #[must_use]
    pub fn is_step_trap(&self) -> bool {
        let step_codes = [libc::TRAP_TRACE, libc::TRAP_BRKPT, libc::TRAP_HWBKPT];
        self.signo() == libc::SIGTRAP && step_codes.contains(&self.code())
    }

    /// Returns the sender's PID, for signals that have one; 0 if the sender is not visible in the receiver's PID
    /// namespace.
    #[must_use]
    pub fn sender_pid(&self) -> i32 {
        self.i32_at(16)
    }

    /// Returns the payload of a queued signal (`si_value` as an integer, at offset 24 on x86_64).
    #[must_use]
    pub fn si_value(&self) -> i32 {
        self.i32_at(24)
    }

    fn i32_at(&self, at: usize) -> i32 {
        i32::from_ne_bytes([self.0[at], self.0[at + 1], self.0[at + 2], self.0[at + 3]])
    }
}

/// The area that a thread has registered with rseq(2). The layout is that of the start of the kernel's
/// `struct ptrace_rseq_configuration`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[repr(C)]
pub struct RseqArea {
    /// Address of `struct rseq`; 0 when none is registered.
    pub pointer: u64,
    /// The registered size of the structure.
    pub size: u32,
    /// The abort signature.
    pub signature: u32,
}

/// The way in which a stopped task is resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum ResumeMode {
    /// Run until the next event.
    Cont = libc::PTRACE_CONT,
    /// Run until the next system call entry or exit.
    Syscall = libc::PTRACE_SYSCALL,
    /// Execute one instruction.
    Step = libc::PTRACE_SINGLESTEP,
    /// Stay in the group-stop, but report SIGCONT (`PTRACE_LISTEN`).
    Listen = libc::PTRACE_LISTEN,
}

/// The ptrace options of every tracee of homing: stops for new tasks, exec and seccomp, and `PTRACE_O_TRACESYSGOOD`.
pub const BASE_PTRACE_OPTIONS: u64 = (libc::PTRACE_O_TRACESYSGOOD
    | libc::PTRACE_O_TRACECLONE
    | libc::PTRACE_O_TRACEFORK
    | libc::PTRACE_O_TRACEVFORK
    | libc::PTRACE_O_TRACEEXEC
    | libc::PTRACE_O_TRACESECCOMP) as u64;

/// The ptrace option that kills the task when its tracer dies. It must not be set on the process at the source of a
/// migration before that migration commits.
pub const EXIT_KILL: u64 = libc::PTRACE_O_EXITKILL as u64;

/// Option that suspends the task's seccomp filters, for injected calls. It needs CAP_SYS_ADMIN and a tracer that has no
/// filter itself (ptrace(2), PTRACE_O_SUSPEND_SECCOMP).
pub const SUSPEND_SECCOMP: u64 = 1 << 21;

const NT_PRSTATUS: u64 = 1;
const NT_PRFPREG: u64 = 2;
const NT_X86_XSTATE: u64 = 0x202;

fn ptrace(op: u32, tid: LocalPid, addr: u64, data: u64) -> Result<u64, Errno> {
    // SAFETY: each caller passes an `addr`/`data` that is either a plain number for this request or the address of
    // a live local of the size that the request reads or writes.
    check(unsafe { libc::ptrace(op, tid.raw(), addr, data) })
}

/// Attaches without stopping the task. Fails with EPERM when the task is already traced.
///
/// # Errors
/// The errno of ptrace(2).
pub fn seize(tid: LocalPid, options: u64) -> Result<(), Errno> {
    ptrace(libc::PTRACE_SEIZE, tid, 0, options).map(drop)
}

/// Changes the options of a stopped task.
///
/// # Errors
/// The errno of ptrace(2).
pub fn set_options(tid: LocalPid, options: u64) -> Result<(), Errno> {
    ptrace(libc::PTRACE_SETOPTIONS, tid, 0, options).map(drop)
}

/// Asks a running task to stop; the stop is reported by wait.
///
/// # Errors
/// The errno of ptrace(2).
pub fn interrupt(tid: LocalPid) -> Result<(), Errno> {
    ptrace(libc::PTRACE_INTERRUPT, tid, 0, 0).map(drop)
}

/// Resumes a stopped task, delivering `signal` (0 for none).
///
/// # Errors
/// The errno of ptrace(2).
pub fn resume(tid: LocalPid, how: ResumeMode, signal: i32) -> Result<(), Errno> {
    ptrace(how as u32, tid, 0, u64::from(signal.unsigned_abs())).map(drop)
}

/// Sets a hardware breakpoint in a stopped task, or clears it with `None`. Other tasks are not affected.
///
/// # Errors
/// The errno of ptrace(2), also if the CPU has no hardware breakpoints.
pub fn set_breakpoint(tid: LocalPid, address: Option<u64>) -> Result<(), Errno> {
    let registers = mem::offset_of!(libc::user, u_debugreg) as u64;
    let register = |number: u64| registers + 8 * number;
    if let Some(address) = address {
        ptrace(libc::PTRACE_POKEUSER, tid, register(0), address)?;
    }
    // Bit 0 of DR7 enables breakpoint 0 for this task, triggered on execution.
    ptrace(libc::PTRACE_POKEUSER, tid, register(7), address.is_some().into()).map(drop)
}

/// Detaches from a stopped task, delivering `signal` (0 for none).
///
/// # Errors
/// The errno of ptrace(2).
pub fn detach(tid: LocalPid, signal: i32) -> Result<(), Errno> {
    ptrace(libc::PTRACE_DETACH, tid, 0, u64::from(signal.unsigned_abs())).map(drop)
}

/// Returns the message of the last ptrace event: a new task's ID, an exit status, or the seccomp filter's data.
///
/// # Errors
/// The errno of ptrace(2).
pub fn event_message(tid: LocalPid) -> Result<u64, Errno> {
    let mut message = 0u64;
    ptrace(libc::PTRACE_GETEVENTMSG, tid, 0, (&raw mut message) as u64)?;
    Ok(message)
}

/// Reads the general-purpose registers of a stopped task.
///
/// # Errors
/// The errno of ptrace(2).
pub fn registers(tid: LocalPid) -> Result<Registers, Errno> {
    let mut regs = Registers::default();
    let mut iov = libc::iovec { iov_base: (&raw mut regs).cast(), iov_len: mem::size_of::<Registers>() };
    ptrace(libc::PTRACE_GETREGSET, tid, NT_PRSTATUS, (&raw mut iov) as u64)?;
    Ok(regs)
}

/// Writes the general-purpose registers, including the fs and gs base.
///
/// # Errors
/// The errno of ptrace(2).
pub fn set_registers(tid: LocalPid, regs: &Registers) -> Result<(), Errno> {
    let mut copy = *regs;
    let mut iov = libc::iovec { iov_base: (&raw mut copy).cast(), iov_len: mem::size_of::<Registers>() };
    ptrace(libc::PTRACE_SETREGSET, tid, NT_PRSTATUS, (&raw mut iov) as u64).map(drop)
}

/// Reads the whole XSAVE area: x87, SSE, AVX, AVX-512, PKRU.
///
/// # Errors
/// The errno of ptrace(2); ENODEV if this CPU has no XSAVE.
pub fn xstate(tid: LocalPid) -> Result<Vec<u8>, Errno> {
    register_set(tid, NT_X86_XSTATE, XSTATE_BYTES_MAX)
}

/// Writes the XSAVE area. Fails with EFAULT if it is shorter than this CPU's, and with EINVAL if it has a component
/// that this CPU lacks.
///
/// # Errors
/// The errno of ptrace(2); ENODEV if this CPU has no XSAVE.
pub fn set_xstate(tid: LocalPid, area: &[u8]) -> Result<(), Errno> {
    set_register_set(tid, NT_X86_XSTATE, area)
}

/// Reads the x87 and SSE registers in FXSAVE format, which is the first part of an XSAVE area.
///
/// # Errors
/// The errno of ptrace(2).
pub fn fxstate(tid: LocalPid) -> Result<Vec<u8>, Errno> {
    register_set(tid, NT_PRFPREG, FXSTATE_BYTES)
}

/// Writes the x87 and SSE registers from the start of an FXSAVE or XSAVE area.
///
/// # Errors
/// The errno of ptrace(2).
pub fn set_fxstate(tid: LocalPid, area: &[u8]) -> Result<(), Errno> {
    set_register_set(tid, NT_PRFPREG, area.get(..FXSTATE_BYTES).ok_or(Errno(libc::EINVAL))?)
}

fn register_set(tid: LocalPid, which: u64, bytes_max: usize) -> Result<Vec<u8>, Errno> {
    let mut area = vec![0u8; bytes_max];
    let mut iov = libc::iovec { iov_base: area.as_mut_ptr().cast(), iov_len: area.len() };
    ptrace(libc::PTRACE_GETREGSET, tid, which, (&raw mut iov) as u64)?;
    area.truncate(iov.iov_len);
    Ok(area)
}

fn set_register_set(tid: LocalPid, which: u64, area: &[u8]) -> Result<(), Errno> {
    let mut iov = libc::iovec { iov_base: area.as_ptr().cast_mut().cast(), iov_len: area.len() };
    ptrace(libc::PTRACE_SETREGSET, tid, which, (&raw mut iov) as u64).map(drop)
}

/// Reads the signal mask of a stopped task, with bit n-1 for signal n.
///
/// # Errors
/// The errno of ptrace(2).
pub fn signal_mask(tid: LocalPid) -> Result<u64, Errno> {
    let mut mask = 0u64;
    ptrace(libc::PTRACE_GETSIGMASK, tid, 8, (&raw mut mask) as u64)?;
    Ok(mask)
}

/// Sets the signal mask of a stopped task.
///
/// # Errors
/// The errno of ptrace(2).
pub fn set_signal_mask(tid: LocalPid, mask: u64) -> Result<(), Errno> {
    ptrace(libc::PTRACE_SETSIGMASK, tid, 8, (&raw const mask) as u64).map(drop)
}

/// Reads the `siginfo` of the signal whose delivery stopped the task. Fails with EINVAL in a group-stop.
///
/// # Errors
/// The errno of ptrace(2).
pub fn signal_info(tid: LocalPid) -> Result<SigInfo, Errno> {
    let mut info = SigInfo([0; 128]);
    ptrace(libc::PTRACE_GETSIGINFO, tid, 0, (&raw mut info.0) as u64)?;
    Ok(info)
}

/// Replaces the `siginfo` of the signal being delivered. This is the only way to give a signal a kernel `si_code`.
///
/// # Errors
/// The errno of ptrace(2).
pub fn set_signal_info(tid: LocalPid, info: &SigInfo) -> Result<(), Errno> {
    ptrace(libc::PTRACE_SETSIGINFO, tid, 0, (&raw const info.0) as u64).map(drop)
}

/// One of the two queues of pending signals that a thread receives from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalQueue {
    /// Signals sent to this thread.
    Thread,
    /// Signals sent to the whole process.
    Process,
}

/// Returns up to `count_max` pending signals, oldest first, without dequeueing them. The time is quadratic in their
/// number.
///
/// # Errors
/// The errno of ptrace(2).
pub fn pending_signals(tid: LocalPid, queue: SignalQueue, count_max: usize) -> Result<Vec<SigInfo>, Errno> {
    let flags = u32::from(queue == SignalQueue::Process);
    let mut found = Vec::new();
    while found.len() < count_max {
        let args = libc::ptrace_peeksiginfo_args { off: found.len() as u64, flags, nr: 1 };
        let mut info = SigInfo([0; 128]);
        let got = ptrace(libc::PTRACE_PEEKSIGINFO, tid, (&raw const args) as u64, (&raw mut info.0) as u64)?;
        if got == 0 {
            break;
        }
        found.push(info);
    }
    Ok(found)
}

/// A system call that a task is about to execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyscallEntry {
    /// Whether it is a 64-bit call. The numbers of 32-bit calls have other meanings.
    pub is_x86_64: bool,
    /// The call's number.
    pub nr: u64,
    /// The call's arguments.
    pub args: [u64; 6],
}

/// Returns the call of a task in a syscall-enter-stop, or `None` in any other stop.
///
/// # Errors
/// The errno of ptrace(2).
pub fn syscall_entry(tid: LocalPid) -> Result<Option<SyscallEntry>, Errno> {
    // `struct ptrace_syscall_info`. The kernel writes no more than the size that it is given.
    let mut info = [0u64; 10];
    ptrace(PTRACE_GET_SYSCALL_INFO, tid, size_of_val(&info) as u64, (&raw mut info) as u64)?;
    let [op_and_arch, _rip, _rsp, nr, args @ ..] = info;
    let entry = SyscallEntry { is_x86_64: op_and_arch >> 32 == AUDIT_ARCH_X86_64, nr, args };
    Ok((op_and_arch & 0xff == PTRACE_SYSCALL_INFO_ENTRY).then_some(entry))
}

const PTRACE_GET_SYSCALL_INFO: u32 = 0x420e;
const PTRACE_SYSCALL_INFO_ENTRY: u64 = 1;
const AUDIT_ARCH_X86_64: u64 = 0xc000_003e;

/// Reads the rseq registration of a stopped task.
///
/// # Errors
/// The errno of ptrace(2).
pub fn rseq_area(tid: LocalPid) -> Result<RseqArea, Errno> {
    let mut area = RseqArea::default();
    // The kernel writes no more than the size that it is given.
    ptrace(libc::PTRACE_GET_RSEQ_CONFIGURATION, tid, size_of::<RseqArea>() as u64, (&raw mut area) as u64)?;
    Ok(area)
}

/// Returns whether a stopped task has enabled syscall user dispatch.
///
/// # Errors
/// The errno of ptrace(2); EIO before Linux 6.4.
pub fn has_syscall_dispatch(tid: LocalPid) -> Result<bool, Errno> {
    const PTRACE_GET_SYSCALL_USER_DISPATCH_CONFIG: u32 = 0x4211;
    // A `struct ptrace_sud_config`, which starts with the mode. The kernel checks its size.
    let mut config = [0_u64; 4];
    let (size, address) = (size_of_val(&config) as u64, (&raw mut config) as u64);
    ptrace(PTRACE_GET_SYSCALL_USER_DISPATCH_CONFIG, tid, size, address)?;
    Ok(config[0] != 0)
}

/// Returns whether a stopped task has the bitmap of ioperm(2), which the kernel frees when no port is left in it.
#[must_use]
pub fn has_io_bitmap(tid: LocalPid) -> bool {
    const NT_386_IOPERM: u64 = 0x201;
    register_set(tid, NT_386_IOPERM, size_of::<u64>()).is_ok()
}

/// Returns the head and length of a thread's robust futex list, as passed to `set_robust_list`.
///
/// # Errors
/// The errno of get_robust_list(2).
pub fn robust_list(tid: LocalPid) -> Result<(u64, u64), Errno> {
    let (mut head, mut len) = (0u64, 0u64);
    // SAFETY: the kernel writes one word to each of the two locals.
    check(unsafe { libc::syscall(libc::SYS_get_robust_list, tid.raw(), &raw mut head, &raw mut len) })?;
    Ok((head, len))
}

/// Size of an FXSAVE area.
const FXSTATE_BYTES: usize = 512;

/// Buffer size that exceeds the XSAVE area of any x86_64 CPU (about 11 KiB with AMX).
const XSTATE_BYTES_MAX: usize = 16 * 1024;

/// Signals that faulting instructions raise. If one is blocked when it is raised, the kernel resets the program's
/// handler for it.
pub const FAULT_SIGNALS: u64 =
    bit(libc::SIGSEGV) | bit(libc::SIGBUS) | bit(libc::SIGILL) | bit(libc::SIGFPE) | bit(libc::SIGTRAP);
