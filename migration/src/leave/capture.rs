//! Captures all state of a frozen process except its memory pages.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use machine::pid::{HomePid, LocalPid};
use machine::procfs::{self, StoppedProcess};
use machine::sys::ptrace::{self, Registers, RseqArea, SigInfo, SignalQueue};
use machine::sys::signal::in_set;

use crate::cpu::tiles;
use crate::leave::freeze::{FrozenProcess, FrozenThread};
use crate::leave::home_settings::{HomeSetting, Probe};
use crate::leave::timers;
use crate::leave::waits::make_restart_portable;
use crate::process::call_mask::keep_blocked_signals_out;
use crate::process::call_site::RecoveryArea;
use crate::process::memory::{open_memory, read_words};
use crate::process::remote::Injector;
use crate::process::scratch;
use crate::process::tracee::{Stopped, TraceError, Waiter};
use crate::travel::image::{
    Backing, Layout, MmFields, NO_ALTERNATE_STACK, ProcessImage, SignalAction, ThreadImage, Vma,
};
use crate::travel::protection_keys::MappingKeys;
use crate::travel::usage::CpuUsage;

/// An error from capturing a process.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// Reading a file under `/proc` failed.
    #[error("reading /proc/{0}")]
    ReadProcfs(LocalPid, #[source] io::Error),
    /// Reading registers or signals, or an injected call, failed.
    #[error("capturing the registers and signals of a thread")]
    Ptrace(#[from] TraceError),
    /// The process has a CPU-time interval timer, which only home could keep accurate.
    #[error("it has a timer that counts its CPU time (setitimer)")]
    CpuTimerRunning,
    /// Home's kernel would refuse to map this memory again when the process returns.
    #[error("it has memory that is both writable and executable, and has since forbidden that (PR_SET_MDWE)")]
    WritableCodeWithMdwe,
    /// The process has a setting that a body would lack.
    #[error(transparent)]
    HomeSetting(#[from] HomeSetting),
    /// More signals are pending than an image can hold.
    #[error("it has more than {PENDING_SIGNALS_MAX} pending signals; try again when it has handled them")]
    TooManySignals,
    /// A thread may have an rseq area, to which the kernel would keep writing after the memory has left.
    #[error("the kernel lacks PTRACE_GET_RSEQ_CONFIGURATION (Linux 5.13)")]
    RseqUnknown,
}

/// How system calls are injected into the process that is captured.
#[derive(Clone, Copy, Debug)]
pub enum InjectionMethod<'a> {
    /// Calls are injected through code that restores the thread if the warden dies during one. Used for a program at
    /// home before its migration, which must keep running in that case.
    Recoverable(&'a RecoveryArea),
    /// Calls are injected through the `syscall; int3` code in the reserved region. Used for a body.
    SyscallThenTrap {
        /// Address of the `syscall; int3` code in the body.
        code: u64,
        /// Address of the page that holds the arguments and results of injected calls.
        scratch: u64,
        /// The home TID of each of the body's threads.
        home_tids: &'a HashMap<LocalPid, HomePid>,
    },
}

impl InjectionMethod<'_> {
    /// Returns the ID under which a thread or process appears in the image.
    fn home_pid(self, local: LocalPid) -> Result<HomePid, TraceError> {
        match self {
            InjectionMethod::Recoverable(_) => Ok(local.to_home_pid_at_home()),
            InjectionMethod::SyscallThenTrap { home_tids, .. } => {
                home_tids.get(&local).copied().ok_or(TraceError::Died(local))
            }
        }
    }
}

/// Captures the image of a frozen process. Its threads stay frozen and unchanged.
///
/// # Errors
/// Fails if the process dies, has state that cannot migrate, or `/proc` has unexpected content.
pub fn capture(
    frozen: &mut FrozenProcess,
    layout: Layout,
    injection: InjectionMethod<'_>,
    waiter: &Waiter,
) -> Result<ProcessImage, CaptureError> {
    let (mut image, setting) = capture_with_obstacle(frozen, layout, injection, false, waiter)?;
    image.mapping_keys = MappingKeys::take_from(&mut image.layout);
    setting.map_or(Ok(image), |setting| Err(setting.into()))
}

/// Like [`capture`], for a checkpoint. The protection keys stay in the layout, and a setting that no checkpoint can
/// hold is returned.
///
/// # Errors
/// As for that function.
pub fn capture_for_checkpoint(
    frozen: &mut FrozenProcess,
    layout: Layout,
    area: &RecoveryArea,
    waiter: &Waiter,
) -> Result<(ProcessImage, Option<HomeSetting>), CaptureError> {
    let (image, setting) =
        capture_with_obstacle(frozen, layout, InjectionMethod::Recoverable(area), true, waiter)?;
    Ok((ProcessImage { mapping_keys: MappingKeys::omitted(), ..image }, setting))
}

fn capture_with_obstacle(
    frozen: &mut FrozenProcess,
    layout: Layout,
    injection: InjectionMethod<'_>,
    is_for_checkpoint: bool,
    waiter: &Waiter,
) -> Result<(ProcessImage, Option<HomeSetting>), CaptureError> {
    let pid = frozen.pid;
    let proc = |error| CaptureError::ReadProcfs(pid, error);
    let memory = open_memory(pid).map_err(proc)?;
    let signals = procfs::signals(pid).map_err(proc)?;
    let mut image = ProcessImage {
        pid: injection.home_pid(pid)?,
        command: procfs::command(pid).map_err(proc)?,
        layout,
        mm_fields: read_mm_fields(pid, &procfs::stat_numbers(pid).map_err(proc)?).map_err(proc)?,
        ..ProcessImage::default()
    };
    let mut reader = StateReader { pid, cpu_timer_on: false, scratch: 0, memory: &memory, image: &mut image };
    let at_home = matches!(injection, InjectionMethod::Recoverable(_));
    // At home, pending signals stay queued for the threads that become the deputy. A body's are read first, so that all
    // threads are still in `frozen` if there are too many.
    let mut pending = Vec::new();
    if !at_home {
        reader.image.pending_signals = read_pending_signals(pid, SignalQueue::Process)?;
        for thread in &frozen.threads {
            pending.push(read_pending_signals(thread.task.tid(), SignalQueue::Thread)?);
        }
    }
    let threads = std::mem::take(&mut frozen.threads);
    let (last, mut setting) = (threads.len().saturating_sub(1), None);
    for (index, FrozenThread { task, signal }) in threads.into_iter().enumerate() {
        let mut captured = capture_thread(&task, injection.home_pid(task.tid())?, signal.as_ref(), &memory)?;
        captured.pending_signals.extend(pending.get_mut(index).map(std::mem::take).unwrap_or_default());
        let blocked_calls = at_home.then_some(&frozen.blocked_calls);
        captured.remaining_timeout =
            make_restart_portable(&mut captured.registers, task.tid(), blocked_calls);
        if at_home {
            captured.registers = keep_blocked_signals_out(&task, captured.registers, signal.as_ref())?;
        }
        captured.deadline = frozen.blocked_calls.deadline(task.tid());
        let mut remote = match injection {
            InjectionMethod::Recoverable(area) => Injector::with_recovery(waiter, task, area)?,
            InjectionMethod::SyscallThenTrap { code, scratch, .. } => {
                reader.scratch = scratch;
                Injector::without_seccomp(waiter, task, (&memory, code))?
            }
        };
        if index == 0 {
            reader.read_process_state(&mut remote, signals.caught | signals.ignored)?;
            let cpu_time = reader.read_cpu_time(&mut remote, libc::RUSAGE_SELF)?;
            let account = &mut reader.image.resource_usage;
            *(if at_home { &mut account.cpu_at_home } else { &mut account.away }) = cpu_time;
            account.peaks.own = procfs::peak_rss_kib(pid);
        }
        reader.read_thread_state(&mut remote, &mut captured)?;
        let cpu_time = reader.read_cpu_time(&mut remote, libc::RUSAGE_THREAD)?;
        reader.image.resource_usage.threads.push((captured.tid, cpu_time));
        let probe = Probe { memory: &memory, scratch: reader.scratch, is_for_checkpoint };
        if at_home && index == 0 {
            setting = probe.of_process(&mut remote, &reader.image.layout)?;
        }
        if at_home && setting.is_none() {
            setting = probe.of_thread(&mut remote, pid)?;
        }
        if index == last && at_home {
            scratch::unmap(&mut remote, reader.scratch)?;
        }
        frozen.threads.push(FrozenThread { task: remote.restore()?, signal });
        reader.image.threads.push(captured);
    }
    if reader.cpu_timer_on {
        return Err(CaptureError::CpuTimerRunning);
    }
    let mut code = image.layout.vmas.iter().filter(|vma| vma.is_executable() && !vma.is_file_backed());
    if at_home && image.mdwe_flags != 0 && code.any(|vma| vma.is_writable()) {
        return Err(CaptureError::WritableCodeWithMdwe);
    }
    for (index, thread) in frozen.threads.iter().enumerate() {
        // A signal without a handler is left to home's kernel, which applies it to the deputy. It does not travel with
        // the image.
        if at_home && thread.signal.is_some_and(|info| !image.has_handler(info.signo())) {
            image.threads[index].pending_signals.clear();
        }
    }
    Ok((image, setting))
}

/// Captures a deputy that has called `execve` and has at most [loaded its libraries](super::loading) since. No call is
/// injected, because `execve` resets everything that only the process itself could query, except CPU-time interval
/// timers and [home settings](super::home_settings), which a deputy never has. Pending signals stay queued at home. The image has no resource usage, because the
/// guest continues the account of the previous program.
///
/// # Errors
/// Fails if the process dies or `/proc` has unexpected content.
pub fn capture_new_program(
    frozen: &FrozenProcess,
    state: &StoppedProcess,
    layout: Layout,
) -> Result<ProcessImage, CaptureError> {
    let pid = frozen.pid;
    let proc = |error| CaptureError::ReadProcfs(pid, error);
    let task = &frozen.threads.first().ok_or(TraceError::Died(pid))?.task;
    let thread = ThreadImage {
        tid: pid.to_home_pid_at_home(),
        registers: task.registers()?,
        xstate: task.xstate()?,
        signal_mask: task.signal_mask()?,
        alternate_stack: NO_ALTERNATE_STACK,
        ..ThreadImage::default()
    };
    let ignored = state.signals.ignored;
    let ignore = SignalAction { handler: libc::SIG_IGN as u64, ..SignalAction::default() };
    let mm_fields = read_mm_fields(pid, &state.stat_numbers).map_err(proc)?;
    // Older dynamic linkers allocate from the heap. The C library reads the break again, so it may be rounded up.
    let is_heap =
        |vma: &&Vma| vma.backing == Backing::Anonymous && (vma.start..vma.end).contains(&mm_fields.start_brk);
    let brk = layout.vmas.iter().find(is_heap).map_or(mm_fields.start_brk, |heap| heap.end);
    Ok(ProcessImage {
        pid: thread.tid,
        command: state.process.comm.trim_end().to_owned(),
        layout,
        mm_fields: MmFields { brk, ..mm_fields },
        actions: (1..=64).filter(|signal| in_set(ignored, *signal)).map(|signal| (signal, ignore)).collect(),
        threads: vec![thread],
        ..ProcessImage::default()
    })
}

/// Reads the state that only the process itself can query, using injected calls.
struct StateReader<'a> {
    pid: LocalPid,
    /// Whether a CPU-time interval timer is running.
    cpu_timer_on: bool,
    scratch: u64,
    memory: &'a File,
    image: &'a mut ProcessImage,
}

impl StateReader<'_> {
    /// Reads the process-wide state, including the actions of the signals in the set `signals`.
    fn read_process_state(&mut self, remote: &mut Injector<'_>, signals: u64) -> Result<(), CaptureError> {
        if self.scratch == 0 {
            self.scratch = scratch::map(remote, self.memory)?;
        }
        self.cpu_timer_on = timers::is_any_timer_running(remote, self.memory, self.scratch)?;
        if let Some(args) = tiles::amx_permission_args(self.scratch) {
            remote.call_checked("reading the permitted XSAVE components", libc::SYS_arch_prctl, args)?;
            self.image.may_use_amx = tiles::includes_amx(u64::from_le_bytes(self.read_scratch()?));
        }
        self.image.mm_fields.brk = remote.call_checked("reading the program break", libc::SYS_brk, [0; 6])?;
        // The call fails before Linux 6.3, which has no such flags.
        let mdwe_flags = remote.call(libc::SYS_prctl, [libc::PR_GET_MDWE as u64, 0, 0, 0, 0])?;
        self.image.mdwe_flags = mdwe_flags.map_or(0, |flags| u8::try_from(flags).unwrap_or(0));
        // Before Linux 6.3 the registrations cannot be read. Assume all of them, which is harmless.
        self.image.membarrier_registrations = remote
            .call(libc::SYS_membarrier, [MEMBARRIER_GET_REGISTRATIONS, 0, 0])?
            .map_or(u32::MAX, |bits| u32::try_from(bits).unwrap_or(0));
        for signal in (1..=SIGNAL_COUNT).filter(|signal| signals & 1 << (signal - 1) != 0) {
            let args = [signal, 0, self.scratch, 8];
            remote.call_checked("reading a signal action", libc::SYS_rt_sigaction, args)?;
            let number = i32::try_from(signal).unwrap_or(0);
            self.image.actions.push((number, SignalAction::from_bytes(&self.read_scratch()?)));
        }
        Ok(())
    }

    fn read_thread_state(
        &self,
        remote: &mut Injector<'_>,
        captured: &mut ThreadImage,
    ) -> Result<(), CaptureError> {
        let args = [libc::PR_GET_TID_ADDRESS as u64, self.scratch];
        remote.call_checked("reading the clear_child_tid address", libc::SYS_prctl, args)?;
        captured.clear_child_tid = u64::from_le_bytes(self.read_scratch()?);
        let args = [0, self.scratch];
        remote.call_checked("reading the alternate signal stack", libc::SYS_sigaltstack, args)?;
        let [pointer, flags, size] = read_words(self.memory, self.scratch)
            .map_err(|error| CaptureError::ReadProcfs(self.pid, error))?;
        // SS_ONSTACK (1) only reports which stack the thread is on; it is not part of the setting.
        captured.alternate_stack = (pointer, (flags & !1 & 0xffff_ffff) as i32, size);
        Ok(())
    }

    fn read_cpu_time(&self, remote: &mut Injector<'_>, who: i32) -> Result<CpuUsage, CaptureError> {
        let args = [who.unsigned_abs().into(), self.scratch];
        remote.call_checked("reading the CPU time", libc::SYS_getrusage, args)?;
        Ok(CpuUsage::from_rusage(&self.read_scratch()?))
    }

    fn read_scratch<const N: usize>(&self) -> Result<[u8; N], CaptureError> {
        let mut bytes = [0; N];
        let read = self.memory.read_exact_at(&mut bytes, self.scratch);
        read.map(|()| bytes).map_err(|error| CaptureError::ReadProcfs(self.pid, error))
    }
}

fn capture_thread(
    task: &Stopped,
    home_tid: HomePid,
    signal: Option<&SigInfo>,
    memory: &File,
) -> Result<ThreadImage, CaptureError> {
    let tid = task.tid();
    let mut registers = task.registers()?;
    let rseq = match ptrace::rseq_area(tid) {
        Err(errno) if !errno.is_task_gone() && machine::sys::kernel::has_rseq() => {
            return Err(CaptureError::RseqUnknown);
        }
        area => area.unwrap_or_default(),
    };
    let interrupted_at = registers.rip;
    abort_rseq_section(&mut registers, rseq, memory);
    if registers.rip != interrupted_at {
        // The thread may resume here, and after an injected call the kernel no longer knows of the sequence.
        task.set_registers(&registers)?;
    }
    let pending = signal.filter(|info| !info.is_fault()).map(|info| info.0.to_vec()).into_iter().collect();
    Ok(ThreadImage {
        tid: home_tid,
        registers,
        xstate: task.xstate()?,
        signal_mask: task.signal_mask()?,
        rseq,
        robust_list: ptrace::robust_list(tid).unwrap_or_default(),
        pending_signals: pending,
        ..ThreadImage::default()
    })
}

/// Aborts an interrupted restartable sequence, as the kernel does on preemption.
pub fn abort_rseq_section(registers: &mut Registers, rseq: RseqArea, memory: &File) {
    if rseq.pointer != 0
        && let Ok([section]) = read_words(memory, rseq.pointer + 8)
        && section != 0
        && let Ok([start, length, abort]) = read_words(memory, section + 8)
        && registers.rip.wrapping_sub(start) < length
    {
        registers.rip = abort;
    }
}

/// Returns the signals in a queue of a stopped thread, each a `siginfo_t`.
///
/// # Errors
/// Fails if the thread has died, or there are too many.
pub fn read_pending_signals(tid: LocalPid, queue: SignalQueue) -> Result<Vec<Vec<u8>>, CaptureError> {
    let signals = ptrace::pending_signals(tid, queue, PENDING_SIGNALS_MAX + 1)
        .map_err(|errno| TraceError::Kernel { what: "reading pending signals", tid, errno })?;
    if signals.len() > PENDING_SIGNALS_MAX {
        return Err(CaptureError::TooManySignals);
    }
    Ok(signals.into_iter().map(|info| info.0.to_vec()).collect())
}

fn read_mm_fields(pid: LocalPid, stat_numbers: &[u64]) -> io::Result<MmFields> {
    let field = |number: usize| stat_numbers.get(number - 4).copied().unwrap_or(0);
    let fields = MmFields {
        start_code: field(26),
        end_code: field(27),
        start_stack: field(28),
        start_data: field(45),
        end_data: field(46),
        start_brk: field(47),
        brk: 0,
        arg_start: field(48),
        arg_end: field(49),
        env_start: field(50),
        env_end: field(51),
        auxv: procfs::read_bytes(format!("/proc/{pid}/auxv"))?,
    };
    Ok(fields.with_visible_arguments())
}

/// Maximum pending signals per queue; they fill half of a message.
pub const PENDING_SIGNALS_MAX: usize = 4096;

const SIGNAL_COUNT: u64 = 64;
const MEMBARRIER_GET_REGISTRATIONS: u64 = 512;

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::process::tracee::Running;
    use machine::sys::signal;

    #[test]
    fn at_most_4096_pending_signals_are_captured() {
        let waiter = Waiter::new().unwrap();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let task = Running::seize(LocalPid::new(child.id()), 0).unwrap();
        task.interrupt().unwrap();
        let _stopped = waiter.wait_for_stop(task).unwrap();
        let queue_more = |count| {
            (0..count).for_each(|_| signal::kill(child.id(), libc::SIGRTMIN()).unwrap());
            read_pending_signals(LocalPid::new(child.id()), SignalQueue::Process).map(|signals| signals.len())
        };
        let (at_the_limit, beyond) = (queue_more(4096), queue_more(1));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(at_the_limit.unwrap(), 4096);
        assert!(matches!(beyond, Err(CaptureError::TooManySignals)), "{beyond:?}");
    }
}
