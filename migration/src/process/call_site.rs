//! The code sites at which injected system calls execute inside a traced process.
//!
//! Until the migration commits, the thread must be able to recover by itself: if the warden is killed, the kernel lets
//! the thread continue from wherever it is. The `syscall` instruction is therefore followed by recovery code that
//! restores the signal mask and all registers and jumps back into the program. This code is written into the unused end
//! of a page of program text, the only executable memory available before the first call is injected. After the commit
//! the process at home is a deputy, which cannot run by itself anyway, so a single `int3` is enough.

mod in_use;

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use machine::sys::pagemap;
use machine::sys::ptrace::{NO_CALL, RESTART_WITHOUT_HANDLER, Registers};
use syscalls::at_home::may_fail_with_eintr_on_stop;
use syscalls::timeouts::RESTART_SYSCALL_NR;

use crate::leave::freeze::FrozenProcess;
use crate::travel::pages::{PAGE, PAGE_BYTES};
use crate::vdso;

/// The address of a `syscall` instruction for injected calls, and how control returns to the tracer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallSite {
    /// A `syscall` at this address; the tracer stops the thread at syscall exit. Used for the recovery area, and for
    /// program text that must not be changed.
    Stepped(u64),
    /// `syscall; int3` at this address.
    Trap(u64),
}

/// Machine code for `syscall; int3`, the content of a [`CallSite::Trap`].
pub const TRAP_CODE: [u8; 3] = [0x0f, 0x05, 0xcc];

/// Offset of `rip` from the start of the trap code after a call has finished.
pub const TRAP_BYTES: u64 = TRAP_CODE.len() as u64;

/// The area of a process that holds the `syscall` instruction and the recovery code.
///
/// Writing the area turns its page into a private copy, which remains until a migration discards it, because restoring
/// the file's own page would need code in another page. An area left by an earlier migration attempt, even one whose
/// warden was killed, is therefore reused, unless a thread may still be executing it.
#[derive(Debug)]
pub struct RecoveryArea {
    memory: File,
    addr: u64,
    /// Pages of earlier recovery areas.
    earlier_areas: Vec<u64>,
}

impl RecoveryArea {
    /// Finds space for the area: the end of a text page after the last instruction, where the file has zeros. A page
    /// already copied by an earlier migration is preferred. The vDSO is the last resort, since a static program may
    /// have no other such page.
    ///
    /// # Errors
    /// `NotFound` if no mapping has such a page; otherwise the error from reading the process.
    pub fn find(pid: LocalPid) -> io::Result<RecoveryArea> {
        RecoveryArea::find_among(pid, Ok)
    }

    /// Like [`RecoveryArea::find`], but skips areas that a thread of the frozen process may still need.
    ///
    /// # Errors
    /// `NotFound` if no mapping has such a page; otherwise the error from reading the process.
    pub fn find_unused(frozen: &FrozenProcess) -> io::Result<RecoveryArea> {
        let memory = File::open(format!("/proc/{}/mem", frozen.pid))?;
        let maps = procfs::maps(frozen.pid)?;
        RecoveryArea::find_among(frozen.pid, |armed| in_use::unused_areas(armed, frozen, &memory, &maps))
    }

    fn find_among(
        pid: LocalPid,
        unused: impl Fn(Vec<RecoveryArea>) -> io::Result<Vec<RecoveryArea>>,
    ) -> io::Result<RecoveryArea> {
        let pages = File::open(format!("/proc/{pid}/pagemap"))?;
        let mut fresh = None;
        let (mut earlier_areas, mut armed) = (Vec::new(), Vec::new());
        for map in procfs::maps(pid)? {
            let executable = map.protection & libc::PROT_EXEC.unsigned_abs() != 0;
            if !executable || map.shared || (map.inode == 0 && map.name != vdso::NAME) {
                continue;
            }
            let memory = OpenOptions::new().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
            let area = RecoveryArea { memory, addr: map.end - AREA_BYTES, earlier_areas: Vec::new() };
            let copied = is_private_copy(&pages, area.page())?;
            match area.state(pid, &map, copied) {
                Ok(AreaState::Erased) => earlier_areas.push(area),
                Ok(AreaState::Armed) => armed.push(area),
                Ok(AreaState::Fresh) if fresh.is_none() => fresh = Some(area),
                // The page holds something else or cannot be read.
                Ok(_) | Err(_) => {}
            }
        }
        earlier_areas.extend(unused(armed)?);
        let pages = earlier_areas.iter().map(RecoveryArea::page).collect();
        let best = earlier_areas.into_iter().next().or(fresh);
        let none = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                "no executable page of the program has 512 unused bytes for homing's recovery code",
            )
        };
        Ok(RecoveryArea { earlier_areas: pages, ..best.ok_or_else(none)? })
    }

    /// Returns the call site in this area.
    #[must_use]
    pub fn call_site(&self) -> CallSite {
        CallSite::Stepped(self.addr)
    }

    /// Returns the address of the page that contains the area. That page need not be migrated.
    #[must_use]
    pub fn page(&self) -> u64 {
        self.addr & !(PAGE - 1)
    }

    /// Returns the pages of this area and of earlier ones. They differ from their files only by homing's code, so they
    /// need not be migrated.
    pub fn pages(&self) -> impl Iterator<Item = u64> {
        let own_page = self.page();
        std::iter::once(own_page)
            .chain(self.earlier_areas.iter().copied().filter(move |page| *page != own_page))
    }

    /// Returns the address of the recovery code. A thread that resumes there continues with the state passed to `arm`.
    #[must_use]
    pub fn recovery_address(&self) -> u64 {
        self.addr + SYSCALL.len() as u64
    }

    /// Writes the recovery code that restores these registers and this signal mask.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn arm(&self, registers: &Registers, mask: u64) -> io::Result<()> {
        self.memory.write_all_at(&recovery_code(&as_resumed(registers), mask), self.addr)
    }

    /// Zeroes the area, which restores the file's content.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn erase(&self) -> io::Result<()> {
        self.memory.write_all_at(&[0; AREA_LENGTH], self.addr)
    }

    fn state(&self, pid: LocalPid, map: &MapLine, copied: bool) -> io::Result<AreaState> {
        let mut in_memory = [0; PAGE_BYTES];
        self.memory.read_exact_at(&mut in_memory, self.page())?;
        let (text, area) = in_memory.split_at(PAGE_BYTES - AREA_LENGTH);
        let zeros = area.iter().all(|byte| *byte == 0);
        if !copied {
            return Ok(if zeros { AreaState::Fresh } else { AreaState::Foreign });
        }
        let mut original = [0; PAGE_BYTES];
        if map.name == vdso::NAME {
            original.copy_from_slice(vdso::last_page()?);
        } else {
            let file = File::open(format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end))?;
            read_until_eof(&file, &mut original, map.offset + (self.page() - map.start))?;
        }
        let (original_text, original_area) = original[..].split_at(PAGE_BYTES - AREA_LENGTH);
        let armed = area.starts_with(&recovery_code(&Registers::default(), 0)[..MASK_OFFSET]);
        Ok(match () {
            () if text != original_text || original_area.iter().any(|byte| *byte != 0) => AreaState::Foreign,
            () if zeros => AreaState::Erased,
            () if armed => AreaState::Armed,
            () => AreaState::Foreign,
        })
    }

    fn code(&self) -> Range<u64> {
        self.addr..self.addr + MASK_OFFSET as u64
    }
}

/// The content of the end of a text page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AreaState {
    /// Zeros, and the page is still the file's own.
    Fresh,
    /// A private copy with the file's content: an earlier area that was erased.
    Erased,
    /// A private copy that differs from the file only by recovery code, left by a warden that was killed.
    Armed,
    /// Any other content, which must not be overwritten.
    Foreign,
}

fn is_private_copy(pagemap: &File, page: u64) -> io::Result<bool> {
    let private = pagemap::Query {
        inverted: pagemap::FILE,
        mask: pagemap::FILE,
        any_of: pagemap::PRESENT | pagemap::SWAPPED,
        ..pagemap::Query::default()
    };
    Ok(!pagemap::scan(pagemap, page, page + PAGE, private)?.is_empty())
}

/// Reads until the buffer is full or the file ends. The rest stays zero, as it would in a mapping.
fn read_until_eof(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < buffer.len() {
        match file.read_at(&mut buffer[done..], offset + done as u64)? {
            0 => return Ok(()),
            count => done += count,
        }
    }
    Ok(())
}

/// Returns the registers that restart an interrupted call from user mode, as the kernel itself would.
fn as_resumed(registers: &Registers) -> Registers {
    let mut resumed = *registers;
    if registers.orig_rax == NO_CALL {
        return resumed;
    }
    let restart_nr = match registers.rax.cast_signed() {
        -514..=-512 => registers.orig_rax,
        -516 => RESTART_SYSCALL_NR,
        INTERRUPTED if may_fail_with_eintr_on_stop(registers.orig_rax) => registers.orig_rax,
        _ => return resumed,
    };
    resumed.rax = restart_nr;
    resumed.rip -= SYSCALL.len() as u64;
    resumed.orig_rax = NO_CALL;
    resumed
}

/// Turns an EINTR that only the ptrace stop caused into a restart. The call still fails with EINTR if a signal handler
/// runs first.
#[must_use]
pub fn restart_spurious_eintr(registers: Registers) -> Registers {
    if registers.rax.cast_signed() == INTERRUPTED && may_fail_with_eintr_on_stop(registers.orig_rax) {
        return Registers { rax: RESTART_WITHOUT_HANDLER.cast_unsigned(), ..registers };
    }
    registers
}

/// Generates the position-independent content of the area: `syscall`, the recovery code and its data.
fn recovery_code(registers: &Registers, mask: u64) -> Vec<u8> {
    let r = registers;
    // Pairs of hardware register number and value. rsp is restored separately, last.
    let general: [(u8, u64); 15] = [
        (0, r.rax),
        (1, r.rcx),
        (2, r.rdx),
        (3, r.rbx),
        (5, r.rbp),
        (6, r.rsi),
        (7, r.rdi),
        (8, r.r8),
        (9, r.r9),
        (10, r.r10),
        (11, r.r11),
        (12, r.r12),
        (13, r.r13),
        (14, r.r14),
        (15, r.r15),
    ];
    let mut code = SYSCALL.to_vec();
    code.extend_from_slice(&[0xb8, 14, 0, 0, 0]); // mov eax, rt_sigprocmask
    code.extend_from_slice(&[0xbf, 2, 0, 0, 0]); // mov edi, SIG_SETMASK
    push_rip_relative(&mut code, &[0x48, 0x8d, 0x35], MASK_OFFSET); // lea rsi, [mask]
    code.extend_from_slice(&[0x31, 0xd2]); // xor edx, edx
    code.extend_from_slice(&[0x41, 0xba, 8, 0, 0, 0]); // mov r10d, 8
    code.extend_from_slice(&SYSCALL);
    for (at, (number, _)) in general.iter().enumerate() {
        let prefix = if *number < 8 { 0x48 } else { 0x4c };
        push_rip_relative(&mut code, &[prefix, 0x8b, 0x05 | (number & 7) << 3], GENERAL_OFFSET + at * 8); // mov reg, [value]
    }
    push_rip_relative(&mut code, &[0x48, 0x8d, 0x25], FLAGS_OFFSET); // lea rsp, [flags]
    code.push(0x9d); // popfq
    push_rip_relative(&mut code, &[0x48, 0x8b, 0x25], STACK_OFFSET); // mov rsp, [stack]
    push_rip_relative(&mut code, &[0xff, 0x25], RESUME_OFFSET); // jmp [resume]
    code.resize(MASK_OFFSET, 0);
    for word in [mask, r.eflags, r.rsp, r.rip] {
        code.extend_from_slice(&word.to_le_bytes());
    }
    for (_, word) in general {
        code.extend_from_slice(&word.to_le_bytes());
    }
    code
}

/// Appends an instruction with a rip-relative 32-bit displacement to `target`.
fn push_rip_relative(code: &mut Vec<u8>, opcode: &[u8], target: usize) {
    code.extend_from_slice(opcode);
    let distance = i32::try_from(target).unwrap_or(0) - i32::try_from(code.len() + 4).unwrap_or(0);
    code.extend_from_slice(&distance.to_le_bytes());
}

/// Machine code of the `syscall` instruction.
pub(crate) const SYSCALL: [u8; 2] = [0x0f, 0x05];
const INTERRUPTED: i64 = -(libc::EINTR as i64);
const AREA_BYTES: u64 = AREA_LENGTH as u64;
const AREA_LENGTH: usize = 512;
const MASK_OFFSET: usize = 256;
const FLAGS_OFFSET: usize = MASK_OFFSET + 8;
const STACK_OFFSET: usize = FLAGS_OFFSET + 8;
const RESUME_OFFSET: usize = STACK_OFFSET + 8;
const GENERAL_OFFSET: usize = RESUME_OFFSET + 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_fits_before_its_data() {
        let code = recovery_code(&Registers::default(), 0);
        assert_eq!(code.len(), GENERAL_OFFSET + 15 * 8);
        assert!(code.len() as u64 <= AREA_BYTES);
        assert_eq!(code[MASK_OFFSET - 1], 0, "the code must end before the mask");
    }

    #[test]
    fn an_interrupted_call_is_issued_again() {
        let mut registers = Registers { rip: 0x1002, orig_rax: 0, ..Registers::default() };
        registers.rax = (-512i64).cast_unsigned();
        assert_eq!((as_resumed(&registers).rax, as_resumed(&registers).rip), (0, 0x1000));
        registers.rax = (-516i64).cast_unsigned();
        assert_eq!(as_resumed(&registers).rax, 219);
        registers.rax = 5;
        assert_eq!((as_resumed(&registers).rax, as_resumed(&registers).rip), (5, 0x1002));
        registers.orig_rax = NO_CALL;
        registers.rax = (-512i64).cast_unsigned();
        assert_eq!(as_resumed(&registers).rip, 0x1002);
    }
}
