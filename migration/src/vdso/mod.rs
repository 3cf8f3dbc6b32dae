//! Keeps threads from being migrated while they execute vDSO code.
//!
//! The vDSO reads clocks from a page whose position depends on the environment. In a time namespace, where bodies run,
//! the usual page holds the namespace's offsets and the time is one page further. A thread that locates the page inside
//! a time namespace and resumes outside one reads an unmapped page and dies of SIGBUS. A thread that reads the time on
//! one node and adds the offset on another sees the clock jump by the difference between the two machines. A body's
//! thread is therefore single-stepped until it has left the vDSO, which takes less than a microsecond of its CPU time.
//!
//! The opposite direction, into a time namespace, is safe except in `time`: the kernel marks the
//! namespace's page as being updated, so the vDSO retries. A signal frame that points into the vDSO cannot be stepped
//! out of, so it is prevented only in bodies. At home, a thread is resumed and stopped again until it is outside the
//! vDSO. It is not single-stepped there, because the trap flag outlives the tracer: if the warden were killed after a
//! step, the program would die of SIGTRAP.
//!
//! On a node with a different kernel, the program's vDSO forwards to that node's, see `bridge`. Neither that code nor
//! the result of a system call made in it is meaningful on the next node, so a body always leaves both vDSOs before it
//! migrates.

mod bridge;
mod data;
mod image;
mod place;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::Registers;

use crate::process::call_site::SYSCALL_OPCODE;
use crate::process::memory::read_words;
use crate::travel::image::SpecialVma;
use crate::travel::pages::PAGE_BYTES;
use bridge::PatchedVdso;

pub use data::VvarField;
pub use image::Image;
pub use place::place_for_good;
pub(crate) use place::place_kernel_mappings;

/// The locations of vDSO code in a process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vdso {
    /// The address range at which the program expects the vDSO.
    program_range: Range<u64>,
    /// The address range of this kernel's vDSO, if it differs from home's.
    local_vdso_range: Option<Range<u64>>,
    /// The address in home's patched vDSO to which the functions of this kernel's vDSO return.
    trampoline_return: Option<u64>,
    /// Home's original bytes of each patched function entry point, by address.
    unpatched_entry_code: Vec<(u64, Vec<u8>)>,
    /// The `[vvar]` fields that home's code reads, by address.
    vvar_fields: Vec<(u64, VvarField)>,
}

impl Vdso {
    /// Locates the vDSO of a running process from its auxiliary vector, which is much faster than reading its mappings.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn read(pid: LocalPid) -> io::Result<Vdso> {
        procfs::auxv_entry(pid, libc::AT_SYSINFO_EHDR).map(Vdso::from_address)
    }

    /// Locates the vDSO among the special mappings of a process that uses this machine's kernel.
    #[must_use]
    pub fn from_mappings(special: &[SpecialVma]) -> Vdso {
        Vdso::from_address(special.iter().find(|vma| vma.name == NAME).map_or(0, |vma| vma.start))
    }

    /// Describes a body whose home runs a different kernel. The program expects home's vDSO at `start` and its data at
    /// `data`. `own` is the range of this kernel's vDSO, or empty if it has none.
    fn patched((start, data): (u64, u64), home: &Image, bridge: PatchedVdso, own: Range<u64>) -> Vdso {
        let at = |offset: usize| start + offset as u64;
        let original_entries =
            bridge.entries.into_iter().map(|offset| (at(offset.start), home.bytes()[offset].to_vec()));
        let fields =
            home.vvar_fields().iter().filter_map(|field| Some((data + field.checked_offset()?, *field)));
        Vdso {
            program_range: start..at(home.bytes().len()),
            local_vdso_range: Some(own),
            trampoline_return: bridge.return_offset.map(at),
            unpatched_entry_code: original_entries.collect(),
            vvar_fields: fields.collect(),
        }
    }

    fn from_address(start: u64) -> Vdso {
        let code = Image::local().bytes();
        let zeros = code.iter().rev().take_while(|byte| **byte == 0).count();
        let length = if start == 0 { 0 } else { code.len() - zeros };
        Vdso { program_range: start..start + length as u64, ..Vdso::default() }
    }

    /// Returns the address of a `syscall` instruction in the vDSO.
    #[must_use]
    pub fn syscall_address(&self) -> Option<u64> {
        let at =
            Image::local().bytes().windows(SYSCALL_OPCODE.len()).position(|bytes| bytes == SYSCALL_OPCODE)?;
        (!self.program_range.is_empty()).then_some(self.program_range.start + at as u64)
    }

    /// Returns whether an address lies in the vDSO that the program knows.
    #[must_use]
    pub fn contains(&self, address: u64) -> bool {
        self.program_range.contains(&address)
    }

    /// Returns whether a thread with these registers is executing vDSO code. If the vDSO is not patched, a thread in a
    /// system call does not count, because it only returns the call's result.
    #[must_use]
    pub fn contains_thread(&self, registers: &Registers) -> bool {
        let rip = registers.rip;
        if let Some(own) = &self.local_vdso_range {
            return self.program_range.contains(&rip) || own.contains(&rip);
        }
        let in_call = registers.orig_rax.cast_signed() >= 0;
        if in_call || !self.program_range.contains(&rip) {
            return false;
        }
        let at = usize::try_from(rip - self.program_range.start).unwrap_or(0);
        !Image::local().bytes()[at..].starts_with(&SYSCALL_OPCODE)
    }

    /// Returns the address at which a thread with these registers will leave this kernel's vDSO, if that is certain.
    #[must_use]
    pub fn return_address(&self, registers: &Registers) -> Option<u64> {
        let is_in_target = self.local_vdso_range.as_ref().is_some_and(|own| own.contains(&registers.rip));
        self.trampoline_return.filter(|_| is_in_target)
    }

    /// Returns the address at which a thread will leave an unpatched vDSO, from the frame pointers that the kernel
    /// compiles it with. The thread must be in a loop, because a function has no frame at its start and its end.
    #[must_use]
    pub fn caller_address(&self, registers: &Registers, memory: &File) -> Option<u64> {
        let (mut frame, mut below) = (registers.rbp, registers.rsp);
        while frame >= below && frame - registers.rsp < FRAMES_BYTES_MAX && self.is_unpatched() {
            let [outer_frame, address] = read_words(memory, frame).ok()?;
            if !self.program_range.contains(&address) {
                // Programs call the vDSO through a register. Anything else is not its frame.
                let mut call = [0; 2];
                memory.read_exact_at(&mut call, address.checked_sub(2)?).ok()?;
                return matches!(call, [0xff, 0xd0..=0xd7]).then_some(address);
            }
            (frame, below) = (outer_frame, frame + 1);
        }
        None
    }

    /// Returns whether a thread at home is in the vDSO's `time`, which could return 0 if it continued in a body.
    #[must_use]
    pub fn is_thread_in_time(&self, registers: &Registers) -> bool {
        let offset = usize::try_from(registers.rip.wrapping_sub(self.program_range.start));
        offset.is_ok_and(|offset| {
            Image::local().functions().get("time").is_some_and(|code| code.contains(&offset))
        })
    }

    /// Restores home's original code in each function whose patched entry contains an interrupted thread, so that the
    /// thread can resume there.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub(crate) fn unpatch_interrupted_functions(&self, memory: &File, interrupted: &[u64]) -> io::Result<()> {
        for (start, content) in &self.unpatched_entry_code {
            let inside = start + 1..start + content.len() as u64;
            if interrupted.iter().any(|rip| inside.contains(rip)) {
                memory.write_all_at(content, *start)?;
            }
        }
        Ok(())
    }

    /// Returns the `[vvar]` fields that need valid values because a thread was interrupted in home's vDSO code.
    pub(crate) fn vvar_fields_for(&self, interrupted: &[u64]) -> &[(u64, VvarField)] {
        let is_read =
            self.local_vdso_range.is_some() && interrupted.iter().any(|rip| self.program_range.contains(rip));
        if is_read { &self.vvar_fields } else { &[] }
    }

    /// Returns whether the process uses this kernel's vDSO directly and not through a patched copy of home's. Only then
    /// may a thread that fails to leave the vDSO be migrated anyway.
    #[must_use]
    pub fn is_unpatched(&self) -> bool {
        self.local_vdso_range.is_none()
    }
}

/// Returns the content of the vDSO's last page in a process that homing has not modified.
///
/// # Errors
/// Fails if this process cannot read its own vDSO.
pub(crate) fn last_page() -> io::Result<&'static [u8]> {
    let code = Image::local().bytes();
    let start = code.len().checked_sub(PAGE_BYTES);
    start.map(|start| &code[start..]).ok_or_else(|| io::Error::other("cannot read this kernel's vDSO"))
}

/// The most stack that the vDSO's functions use together.
const FRAMES_BYTES_MAX: u64 = 1024;

/// Name of the mapping in `/proc/PID/maps`.
pub(crate) const NAME: &str = "[vdso]";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use machine::sys::ptrace::NO_CALL;

    #[test]
    fn a_thread_in_a_system_call_does_not_count_as_inside() {
        let own = Vdso::read(LocalPid::own()).unwrap();
        let start = own.program_range.start;
        let call = own.syscall_address().unwrap() - start;
        let is_inside =
            |rip, orig_rax| own.contains_thread(&Registers { rip, orig_rax, ..Registers::default() });
        assert!(is_inside(start, NO_CALL));
        assert!(is_inside(own.program_range.end - 1, NO_CALL));
        assert!(
            own.program_range.end - start < Image::local().bytes().len() as u64,
            "the vDSO should have padding after its code"
        );
        assert!(!is_inside(start - 1, NO_CALL));
        assert!(!is_inside(own.program_range.end, NO_CALL));
        assert!(!is_inside(start + call, NO_CALL));
        assert!(!is_inside(start + call + 2, 228));
    }

    #[test]
    fn auxv_and_mappings_give_the_same_address() {
        let pid = std::process::id();
        let map = procfs::maps(pid).unwrap().into_iter().find(|map| map.name == NAME).unwrap();
        let special = [SpecialVma { name: map.name, start: map.start, end: map.end }];
        assert_eq!(Vdso::from_mappings(&special), Vdso::read(LocalPid::new(pid)).unwrap());
        assert_eq!(Vdso::from_mappings(&special).program_range.start, map.start);
        assert!(
            !Vdso::from_mappings(&[])
                .contains_thread(&Registers { orig_rax: NO_CALL, ..Registers::default() })
        );
    }

    #[test]
    fn a_thread_in_a_bridge_counts_as_inside_even_in_a_system_call() {
        let home = Image::local();
        let end = 0x50_0000 + home.bytes().len() as u64;
        let bridge = PatchedVdso::new(home, home, 0x90_0000);
        let bridged = Vdso::patched((0x50_0000, 0), home, bridge, 0x90_0000..0x90_2000);
        let at = |rip, orig_rax| Registers { rip, orig_rax, ..Registers::default() };
        for (registers, is_inside, has_return_address) in [
            (at(0x50_0000, NO_CALL), true, false),
            (at(end - 1, 228), true, false),
            (at(0x90_0000, 228), true, true),
            (at(end, NO_CALL), false, false),
            (at(0x90_2000, 228), false, false),
        ] {
            assert_eq!(bridged.contains_thread(&registers), is_inside, "{registers:?}");
            assert_eq!(bridged.return_address(&registers).is_some(), has_return_address, "{registers:?}");
        }
    }

    #[test]
    fn an_interrupted_entry_point_gets_its_original_code_back() {
        let home = Image::local();
        let bridge = PatchedVdso::new(home, home, 0x90_0000);
        let memory = tempfile::tempfile().unwrap();
        memory.write_all_at(&bridge.code, 0x1000).unwrap();
        let bridged = Vdso::patched((0x1000, 0), home, bridge, 0x90_0000..0x90_2000);
        let functions = home.functions();
        let [clock, time] = ["clock_gettime", "time"].map(|name| functions[name].clone());
        let has_original_entry = |range: Range<usize>| {
            let mut found = vec![0; 15];
            memory.read_exact_at(&mut found, 0x1000 + range.start as u64).unwrap();
            found == home.bytes()[range.start..range.start + 15]
        };
        // A thread at the very first instruction can use the patched code.
        bridged
            .unpatch_interrupted_functions(
                &memory,
                &[0x1000 + clock.start as u64, 0x1000 + time.start as u64 + 3],
            )
            .unwrap();
        assert!(!has_original_entry(clock) && has_original_entry(time));
    }
}
