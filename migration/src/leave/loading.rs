//! Lets the dynamic linker of a newly executed program map its libraries at home, before the program is captured.
//!
//! On a guest, each library would cost about ten forwarded calls in a row. The linker runs until it is about to set up
//! thread-local storage. By then it has mapped every library, but has run no code of theirs and has registered nothing
//! with the kernel, so the process can be captured like one that has executed nothing. Relocation is left to the guest.
//!
//! That order is a property of glibc, so only the linker that homing itself uses is run this way.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::LazyLock;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use machine::sys::ptrace::ResumeMode;
use machine::sys::signal::{self, bit};
use machine::sys::wait::Event;
use memchr::memmem;

use crate::cpu::linker;
use crate::process::breakpoints::Breakpoints;
use crate::process::call_site::SYSCALL_OPCODE;
use crate::process::memory::open_memory;
use crate::process::tracee::{Running, Stopped, TraceError};

/// A process whose dynamic linker is running. A breakpoint, `PTRACE_INTERRUPT` or SIGSTOP ends the loading.
#[derive(Debug)]
pub struct LoadingProgram {
    pid: LocalPid,
    linker_code: Range<u64>,
    /// Refers to this address space even if the process executes another program.
    memory: File,
    breakpoints: Breakpoints,
    /// The program's own signal mask.
    signal_mask: u64,
}

/// A process that has stopped while its dynamic linker was running.
#[derive(Debug)]
pub struct LoadedProgram {
    /// Its only thread.
    pub task: Stopped,
    /// Whether [`capture_new_program`](super::capture::capture_new_program) finds all its state. Otherwise it has run
    /// past the breakpoints, and must continue at home.
    pub is_capturable: bool,
    /// The pages that held breakpoints. They look written, but equal their file.
    pub restored_pages: Vec<u64>,
}

impl LoadingProgram {
    /// Resumes a process that is stopped in `execve` and does not ignore SIGTRAP.
    ///
    /// # Errors
    /// Returns the task unchanged if it has another linker or none, or cannot be stopped by a breakpoint.
    pub fn start(task: Stopped) -> Result<LoadingProgram, Stopped> {
        let pid = task.tid();
        let Some(known) = &*OWN_LINKER else { return Err(task) };
        let Some(linker_code) = known.find_code_in(pid) else { return Err(task) };
        let Ok(signal_mask) = task.signal_mask() else { return Err(task) };
        // The kernel would unblock the signal for the breakpoint.
        if signal_mask & bit(libc::SIGTRAP) != 0 {
            return Err(task);
        }
        let Ok(memory) = open_memory(pid) else { return Err(task) };
        let addresses = known.tls_offsets.iter().map(|offset| linker_code.start + offset);
        let Ok(breakpoints) = Breakpoints::insert(&memory, addresses) else { return Err(task) };
        // These fail only if the process was killed, which is reported as an event.
        let _ = task.set_signal_mask(signal_mask | TERMINAL_STOP_SIGNALS);
        let _ = task.resume(ResumeMode::Cont, 0);
        Ok(LoadingProgram { pid, linker_code, memory, breakpoints, signal_mask })
    }

    /// Handles a stop of the process. Returns `None` if the loading goes on.
    ///
    /// # Errors
    /// Fails if the process has died.
    pub fn on_stop(&self, event: Event) -> Result<Option<LoadedProgram>, TraceError> {
        let task = Running::attached(self.pid).stopped();
        match event {
            // It cannot be blocked, so make it pending again, unless SIGCONT has overridden it.
            Event::Signal(libc::SIGSTOP) if task.has_pending_signal(bit(libc::SIGCONT))? => {}
            Event::Signal(libc::SIGSTOP) => _ = signal::tkill(self.pid, libc::SIGSTOP),
            Event::Signal(libc::SIGTRAP) if self.rewind_to_breakpoint(&task)? => {}
            // The program has no handlers yet, so other signals take their effect here.
            Event::Signal(signal) => return task.resume(ResumeMode::Cont, signal).map(|_| None),
            // An interrupt has overtaken the signal of a breakpoint, which would later kill the program.
            Event::Stop(_) if task.has_pending_signal(bit(libc::SIGTRAP))? => {
                return task.resume(ResumeMode::Cont, 0).map(|_| None);
            }
            _ => {}
        }
        // The user can make the linker run any code. An untraced thread could execute a privileged program under this PID,
        // whose memory the warden must not touch. The next ptrace call proves that none has done so yet.
        let is_alone = procfs::status_value(&self.pid.to_string(), "Threads").is_ok_and(|count| count == "1");
        // This fails only if the address space is gone.
        let is_restored = self.breakpoints.remove(&self.memory).is_ok();
        task.set_signal_mask(self.signal_mask)?;
        let registers = task.registers()?;
        let is_capturable = is_alone
            && is_restored
            && matches!(event, Event::Signal(_) | Event::Stop(_))
            && registers.fs_base == 0
            && self.linker_code.contains(&registers.rip)
            && self.enlarge_xsave_area().is_ok();
        Ok(Some(LoadedProgram { task, is_capturable, restored_pages: self.breakpoints.pages() }))
    }

    /// Moves a task that has hit a breakpoint back to its instruction. Returns whether it has hit one.
    fn rewind_to_breakpoint(&self, task: &Stopped) -> Result<bool, TraceError> {
        let mut registers = task.registers()?;
        let Some(address) = self.breakpoints.hit_before(registers.rip) else { return Ok(false) };
        // The kernel merges the trap with a SIGTRAP that was sent to the thread, which must still take effect.
        if task.signal_info()?.code() != libc::SI_KERNEL {
            return Ok(false);
        }
        registers.rip = address;
        task.set_registers(&registers).map(|()| true)
    }

    /// The linker has sized the area for home's CPU.
    fn enlarge_xsave_area(&self) -> io::Result<()> {
        let Some(offset) = OWN_LINKER.as_ref().and_then(|known| known.xsave_size_offset) else {
            return Ok(());
        };
        linker::enlarge_xsave_area_at(&self.memory, self.linker_code.start.wrapping_add_signed(offset))
    }
}

/// A dynamic linker, with offsets from the start of its code.
#[derive(Debug)]
struct KnownLinker {
    code: MapLine,
    /// The instructions that precede its calls of `arch_prctl(ARCH_SET_FS)`.
    tls_offsets: Vec<u64>,
    xsave_size_offset: Option<i64>,
}

static OWN_LINKER: LazyLock<Option<KnownLinker>> = LazyLock::new(KnownLinker::of_own_process);

impl KnownLinker {
    fn of_own_process() -> Option<KnownLinker> {
        let pid = LocalPid::own();
        let map =
            procfs::maps(pid).ok()?.into_iter().find(|map| linker::is_linker_code(map) && is_glibc(map))?;
        let code = linker::read_code(&open_memory(pid).ok()?, &map).ok()?;
        let tls_offsets: Vec<u64> = find_set_fs_calls(&code);
        let xsave_size_offset = linker::xsave_size_offset(&code);
        (!tls_offsets.is_empty()).then_some(KnownLinker { code: map, tls_offsets, xsave_size_offset })
    }

    /// Returns the addresses of this linker's code in a process that has just been executed with it as its interpreter.
    fn find_code_in(&self, pid: LocalPid) -> Option<Range<u64>> {
        let is_same =
            |map: &MapLine| map.offset == self.code.offset && map.file_key() == self.code.file_key();
        let map = procfs::maps(pid).ok()?.into_iter().find(is_same)?;
        // When the linker is the program itself, it may move the program break.
        (procfs::auxv_entry(pid, libc::AT_BASE).ok()? != 0).then_some(map.start..map.end)
    }
}

/// Returns the offsets of the instructions that load `ARCH_SET_FS` for a system call.
fn find_set_fs_calls(code: &[u8]) -> Vec<u64> {
    // A breakpoint inside another instruction would change it, so the rest of the call must be near.
    let is_call = |at: &usize| {
        let end = code.len().min(at + CALL_BYTES_MAX);
        memmem::find(&code[at.saturating_sub(CALL_BYTES_MAX)..end], &ARCH_PRCTL_NUMBER).is_some()
            && memmem::find(&code[*at..end], &SYSCALL_OPCODE).is_some()
    };
    memmem::find_iter(code, &SET_FS_ARGUMENT).filter(is_call).map(|at| at as u64).collect()
}

/// musl's linker, `ld-musl-x86_64.so.1`, is also its C library.
fn is_glibc(linker: &MapLine) -> bool {
    !linker.name.contains("musl")
}

/// These stay pending until the program is on its guest. A parent in `vfork` waits for that, and could not continue it.
const TERMINAL_STOP_SIGNALS: u64 = bit(libc::SIGTSTP) | bit(libc::SIGTTIN) | bit(libc::SIGTTOU);

/// `mov $ARCH_SET_FS, %edi`.
const SET_FS_ARGUMENT: [u8; 5] = [0xbf, 0x02, 0x10, 0, 0];
/// `mov $SYS_arch_prctl, %eax`.
const ARCH_PRCTL_NUMBER: [u8; 5] = [0xb8, 0x9e, 0, 0, 0];
/// Greatest distance between the instructions of one call.
const CALL_BYTES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_constant_alone_is_no_call() {
        let code =
            [&SET_FS_ARGUMENT[..], &[0x90; 100], &ARCH_PRCTL_NUMBER, &SET_FS_ARGUMENT, &SYSCALL_OPCODE]
                .concat();
        assert_eq!(find_set_fs_calls(&code), [110]);
    }
}
