//! The code sites at which injected system calls execute inside a traced process.
//!
//! Until the migration commits, the thread must be able to recover by itself: if the warden is killed, the kernel lets
//! the thread continue from wherever it is. The `syscall` instruction is therefore followed by recovery code that
//! restores the signal mask and all registers and jumps back into the program. This code is written into the unused end
//! of a page of program text, the only executable memory available before the first call is injected. After the commit
//! the process at home is a deputy, which cannot run by itself anyway, so a single `int3` is enough.

mod in_use;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use machine::sys::pagemap;
use machine::sys::ptrace::{ERESTARTNOHAND, NO_CALL, Registers};
use syscalls::at_home::may_fail_with_eintr_on_stop;
use syscalls::timeouts::RESTART_SYSCALL_NR;

use crate::leave::freeze::FrozenProcess;
use crate::process::memory::open_memory;
use crate::travel::pages::{PAGE, PAGE_BYTES, populated_except};
use crate::travel::shared;
use crate::vdso;

/// The address of a `syscall` instruction for injected calls, and how control returns to the tracer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectionSite {
    /// A lone `syscall` instruction at this address; the tracer stops the thread at syscall exit. Used in a
    /// [`RecoveryArea`], and for program text that must not be changed.
    BareSyscall(u64),
    /// `syscall; int3` at this address.
    SyscallThenTrap(u64),
}

/// Machine code for `syscall; int3`, the content of a [`InjectionSite::SyscallThenTrap`].
pub const SYSCALL_INT3_CODE: [u8; 3] = [0x0f, 0x05, 0xcc];

/// Offset of `rip` from the start of the `syscall; int3` code after an injected call has finished.
pub const SYSCALL_INT3_BYTES: u64 = SYSCALL_INT3_CODE.len() as u64;

/// Spare bytes in a process's text that hold a `syscall` instruction for injected calls, followed by the *recovery
/// code*, which restores the thread's registers and signal mask if the tracer dies.
///
/// Writing the area turns its page into a private copy, which remains until a migration discards it, because restoring
/// the file's own page would need code in another page. An area left by an earlier migration attempt, even one whose
/// warden was killed, is therefore reused, unless a thread may still be executing it.
#[derive(Debug)]
pub struct RecoveryArea {
    memory: File,
    start: u64,
    /// Pages into which earlier migration attempts have written recovery code.
    patched_pages: Vec<u64>,
}

impl RecoveryArea {
    /// Finds space for the recovery code in a process: the end of a text page after the last instruction, where the
    /// file has zeros. A page already copied by an earlier migration is preferred. The vDSO is the last resort, since a
    /// static program may have no other such page.
    ///
    /// # Errors
    /// `NotFound` if no mapping has such a page; otherwise the error from reading the process.
    pub fn find(pid: LocalPid) -> io::Result<RecoveryArea> {
        RecoveryArea::find_reusable_or_fresh(pid, |_| true, Ok)
    }

    /// Like [`RecoveryArea::find`], but skips areas that a thread of the frozen process may still need.
    ///
    /// # Errors
    /// `NotFound` if no mapping has such a page; otherwise the error from reading the process.
    pub fn find_unused(frozen: &FrozenProcess) -> io::Result<RecoveryArea> {
        RecoveryArea::find_unused_in(frozen, |_| true)
    }

    /// Like [`RecoveryArea::find_unused`], but only in the files that `dlclose` never unmaps.
    pub(crate) fn find_lasting(frozen: &FrozenProcess) -> io::Result<RecoveryArea> {
        let program = std::fs::read_link(format!("/proc/{}/exe", frozen.pid))?;
        RecoveryArea::find_unused_in(frozen, |map| {
            let file_name = map.name.rsplit('/').next().unwrap_or_default();
            map.name == program.to_string_lossy()
                || ["ld-", "libc-2.", "libc.so", vdso::NAME].iter().any(|start| file_name.starts_with(start))
        })
    }

    fn find_unused_in(
        frozen: &FrozenProcess,
        is_suitable: impl Fn(&MapLine) -> bool,
    ) -> io::Result<RecoveryArea> {
        let memory = File::open(format!("/proc/{}/mem", frozen.pid))?;
        let maps = procfs::maps(frozen.pid)?;
        let unused = |armed| in_use::unused_areas(armed, frozen, &memory, &maps);
        RecoveryArea::find_reusable_or_fresh(frozen.pid, is_suitable, unused)
    }

    fn find_reusable_or_fresh(
        pid: LocalPid,
        is_suitable: impl Fn(&MapLine) -> bool,
        unused: impl Fn(Vec<RecoveryArea>) -> io::Result<Vec<RecoveryArea>>,
    ) -> io::Result<RecoveryArea> {
        let pages = File::open(format!("/proc/{pid}/pagemap"))?;
        let mut fresh = None;
        let (mut earlier_areas, mut armed) = (Vec::new(), Vec::new());
        for map in procfs::maps(pid)?.into_iter().filter(is_suitable) {
            if !map.is_executable() || map.shared || (map.inode == 0 && map.name != vdso::NAME) {
                continue;
            }
            let memory = open_memory(pid)?;
            let area =
                RecoveryArea { memory, start: RecoveryArea::start_in(&map), patched_pages: Vec::new() };
            let copied = is_private_copy(&pages, area.page_address())?;
            match area.classify_content(pid, &map, copied) {
                Ok(PageTailState::Erased) => earlier_areas.push(area),
                Ok(PageTailState::HasRestoreCode) => armed.push(area),
                Ok(PageTailState::Untouched) if fresh.is_none() => fresh = Some(area),
                // The page holds something else or cannot be read.
                Ok(_) | Err(_) => {}
            }
        }
        earlier_areas.extend(unused(armed)?);
        let pages = earlier_areas.iter().map(RecoveryArea::page_address).collect();
        let best = earlier_areas.into_iter().next().or(fresh);
        let reason = "no executable page of the program has 512 unused bytes for homing's recovery code";
        let best = best.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, reason))?;
        Ok(RecoveryArea { patched_pages: pages, ..best })
    }

    /// Returns where the area of a mapping would start.
    pub(crate) fn start_in(map: &MapLine) -> u64 {
        map.end - CODE_AREA_BYTES
    }

    /// Writes other code that stays, and returns its address. The area is not found again.
    pub(crate) fn fill_for_good(self, code: &[u8]) -> io::Result<u64> {
        self.erase()?;
        self.memory.write_all_at(code, self.start).map(|()| self.start)
    }

    /// Returns the `syscall` instruction in this area, at which calls are injected.
    #[must_use]
    pub fn call_site(&self) -> InjectionSite {
        InjectionSite::BareSyscall(self.start)
    }

    /// Returns the address of the page that contains the area. That page need not be migrated.
    #[must_use]
    pub fn page_address(&self) -> u64 {
        self.start & !(PAGE - 1)
    }

    /// Returns the pages of this area and of earlier ones. They differ from their files only by homing's code, so they
    /// need not be migrated.
    pub fn dirtied_pages(&self) -> impl Iterator<Item = u64> {
        let own_page = self.page_address();
        std::iter::once(own_page)
            .chain(self.patched_pages.iter().copied().filter(move |page| *page != own_page))
    }

    /// Returns the address of the code that restores a thread after an injected call. A thread that resumes there
    /// continues with the state passed to [`RecoveryArea::write_restore_code`].
    #[must_use]
    pub fn restore_code_at(&self) -> u64 {
        self.start + SYSCALL_OPCODE.len() as u64
    }

    /// Writes the recovery code that restores these registers and this signal mask.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn write_restore_code(&self, registers: &Registers, mask: u64) -> io::Result<()> {
        self.memory.write_all_at(&thread_restore_code(&registers_for_restart(registers), mask), self.start)
    }

    /// Overwrites the recovery code with zeros, which restores the content of the program's file.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn erase(&self) -> io::Result<()> {
        self.memory.write_all_at(&[0; CODE_AREA_LEN], self.start)
    }

    fn classify_content(&self, pid: LocalPid, map: &MapLine, copied: bool) -> io::Result<PageTailState> {
        let mut in_memory = [0; PAGE_BYTES];
        self.memory.read_exact_at(&mut in_memory, self.page_address())?;
        let (text, area) = in_memory.split_at(PAGE_BYTES - CODE_AREA_LEN);
        let zeros = area.iter().all(|byte| *byte == 0);
        if !copied {
            return Ok(if zeros { PageTailState::Untouched } else { PageTailState::OtherContent });
        }
        let mut original = [0; PAGE_BYTES];
        if map.name == vdso::NAME {
            original.copy_from_slice(vdso::last_page()?);
        } else {
            let file = File::open(format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end))?;
            shared::read(&file, map.offset + (self.page_address() - map.start), &mut original)?;
        }
        let (original_text, original_area) = original[..].split_at(PAGE_BYTES - CODE_AREA_LEN);
        let armed = area.starts_with(&thread_restore_code(&Registers::default(), 0)[..SAVED_SIGMASK_OFFSET]);
        Ok(match () {
            () if text != original_text || original_area.iter().any(|byte| *byte != 0) => {
                PageTailState::OtherContent
            }
            () if zeros => PageTailState::Erased,
            () if armed => PageTailState::HasRestoreCode,
            () => PageTailState::OtherContent,
        })
    }

    fn code_range(&self) -> Range<u64> {
        self.start..self.start + SAVED_SIGMASK_OFFSET as u64
    }
}

/// What the end of a text page contains, which decides whether a [`RecoveryArea`] can be placed there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PageTailState {
    /// The end of the page is all zeros, and the page has never been written.
    Untouched,
    /// The page is a private copy with the file's content: homing has written code there and erased it again.
    Erased,
    /// A private copy that differs from the file only by recovery code, left by a warden that was killed.
    HasRestoreCode,
    /// Any other content, which must not be overwritten.
    OtherContent,
}

fn is_private_copy(pagemap: &File, page: u64) -> io::Result<bool> {
    let private = populated_except(pagemap::FILE);
    Ok(!pagemap::scan(pagemap, page, page + PAGE, private)?.is_empty())
}

/// Returns the registers that restart an interrupted call from user mode, as the kernel itself would.
fn registers_for_restart(registers: &Registers) -> Registers {
    let mut resumed = *registers;
    if registers.orig_rax == NO_CALL {
        return resumed;
    }
    let restart_nr = match registers.rax.cast_signed() {
        -514..=-512 => registers.orig_rax,
        -516 => RESTART_SYSCALL_NR,
        EINTR_RESULT if may_fail_with_eintr_on_stop(registers.orig_rax) => registers.orig_rax,
        _ => return resumed,
    };
    resumed.rax = restart_nr;
    resumed.rip -= SYSCALL_OPCODE.len() as u64;
    resumed.orig_rax = NO_CALL;
    resumed
}

/// Turns an EINTR that only the ptrace stop caused into a restart. The call still fails with EINTR if a signal handler
/// runs first.
#[must_use]
pub fn restart_spurious_eintr(registers: Registers) -> Registers {
    if registers.rax.cast_signed() == EINTR_RESULT && may_fail_with_eintr_on_stop(registers.orig_rax) {
        return Registers { rax: ERESTARTNOHAND.cast_unsigned(), ..registers };
    }
    registers
}

/// Generates the position-independent content of the area: `syscall`, the recovery code and its data.
fn thread_restore_code(registers: &Registers, mask: u64) -> Vec<u8> {
    let r = registers;
    // The registers in the order of their hardware numbers, without rsp (number 4), which is restored last.
    let numbers = (0..16u8).filter(|number| *number != 4);
    let low = [r.rax, r.rcx, r.rdx, r.rbx, r.rbp, r.rsi, r.rdi];
    let high = [r.r8, r.r9, r.r10, r.r11, r.r12, r.r13, r.r14, r.r15];
    let mut code = SYSCALL_OPCODE.to_vec();
    code.extend_from_slice(&[0xb8, 14, 0, 0, 0]); // mov eax, rt_sigprocmask
    code.extend_from_slice(&[0xbf, 2, 0, 0, 0]); // mov edi, SIG_SETMASK
    push_rip_relative(&mut code, &[0x48, 0x8d, 0x35], SAVED_SIGMASK_OFFSET); // lea rsi, [mask]
    code.extend_from_slice(&[0x31, 0xd2]); // xor edx, edx
    code.extend_from_slice(&[0x41, 0xba, 8, 0, 0, 0]); // mov r10d, 8
    code.extend_from_slice(&SYSCALL_OPCODE);
    for (at, number) in numbers.enumerate() {
        let prefix = if number < 8 { 0x48 } else { 0x4c };
        let opcode = [prefix, 0x8b, 0x05 | (number & 7) << 3]; // mov reg, [value]
        push_rip_relative(&mut code, &opcode, SAVED_REGISTERS_OFFSET + at * 8);
    }
    push_rip_relative(&mut code, &[0x48, 0x8d, 0x25], SAVED_RFLAGS_OFFSET); // lea rsp, [flags]
    code.push(0x9d); // popfq
    push_rip_relative(&mut code, &[0x48, 0x8b, 0x25], SAVED_RSP_OFFSET); // mov rsp, [stack]
    push_rip_relative(&mut code, &[0xff, 0x25], SAVED_RIP_OFFSET); // jmp [resume]
    code.resize(SAVED_SIGMASK_OFFSET, 0);
    let data = [mask, r.eflags, r.rsp, r.rip].into_iter().chain(low).chain(high);
    code.extend(data.flat_map(u64::to_le_bytes));
    code
}

/// Appends an instruction with a rip-relative 32-bit displacement to `target`.
fn push_rip_relative(code: &mut Vec<u8>, opcode: &[u8], target: usize) {
    code.extend_from_slice(opcode);
    let distance = i32::try_from(target).unwrap_or(0) - i32::try_from(code.len() + 4).unwrap_or(0);
    code.extend_from_slice(&distance.to_le_bytes());
}

/// Machine code of the `syscall` instruction.
pub const SYSCALL_OPCODE: [u8; 2] = [0x0f, 0x05];
const EINTR_RESULT: i64 = -(libc::EINTR as i64);
const CODE_AREA_BYTES: u64 = CODE_AREA_LEN as u64;
const CODE_AREA_LEN: usize = 512;
const SAVED_SIGMASK_OFFSET: usize = 256;
const SAVED_RFLAGS_OFFSET: usize = SAVED_SIGMASK_OFFSET + 8;
const SAVED_RSP_OFFSET: usize = SAVED_RFLAGS_OFFSET + 8;
const SAVED_RIP_OFFSET: usize = SAVED_RSP_OFFSET + 8;
const SAVED_REGISTERS_OFFSET: usize = SAVED_RIP_OFFSET + 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_fits_before_its_data() {
        let code = thread_restore_code(&Registers::default(), 0);
        assert_eq!(code.len(), SAVED_REGISTERS_OFFSET + 15 * 8);
        assert!(code.len() as u64 <= CODE_AREA_BYTES);
        assert_eq!(code[SAVED_SIGMASK_OFFSET - 1], 0, "the code must end before the mask");
    }

    #[test]
    fn an_interrupted_call_is_issued_again() {
        let mut registers = Registers { rip: 0x1002, orig_rax: 0, ..Registers::default() };
        registers.rax = (-512i64).cast_unsigned();
        assert_eq!(
            (registers_for_restart(&registers).rax, registers_for_restart(&registers).rip),
            (0, 0x1000)
        );
        registers.rax = (-516i64).cast_unsigned();
        assert_eq!(registers_for_restart(&registers).rax, 219);
        registers.rax = 5;
        assert_eq!(
            (registers_for_restart(&registers).rax, registers_for_restart(&registers).rip),
            (5, 0x1002)
        );
        registers.orig_rax = NO_CALL;
        registers.rax = (-512i64).cast_unsigned();
        assert_eq!(registers_for_restart(&registers).rip, 0x1002);
    }
}
