//! Finds programs that would get a wrong result from a guest's CPU numbers.
//!
//! The kernel writes the number of the current CPU into a program's memory, so homing can neither translate it nor see
//! it being read. A program that keeps data for each CPU then indexes past its array on a larger machine. One that has
//! bound each thread to its own CPU needs no locks for that data, but a guest does not apply its affinity.
//!
//! Only the executable is inspected. Many general-purpose libraries import `sched_getcpu` for optional features, so
//! counting them would keep most numerical programs off the largest nodes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs;
use machine::user_files::Credentials;
use memchr::memmem;
use rustix::thread::sched_getaffinity;

use crate::numbers::read_u64;
use crate::pinned::PinnedFile;

/// Returns one more than the highest number of this machine's online CPUs, or 0 if sysfs does not list them.
#[must_use]
pub fn cpu_number_limit() -> u32 {
    parse_cpu_number_limit(&procfs::read_text("/sys/devices/system/cpu/online").unwrap_or_default())
}

fn parse_cpu_number_limit(list: &str) -> u32 {
    let highest = list.trim().rsplit([',', '-']).next().and_then(|number| number.parse::<u32>().ok());
    highest.map_or(0, |number| number.saturating_add(1))
}

/// Returns why load balancing must not send a process away, if it depends on the number of its CPU.
/// `is_guest_larger` says whether the guest has CPU numbers that home lacks.
#[must_use]
pub fn obstacle(pid: LocalPid, is_guest_larger: bool) -> Option<String> {
    let cause = if is_guest_larger {
        "the target has more CPUs than home"
    } else if has_bound_thread(pid) {
        "it has bound a thread to one CPU"
    } else {
        return None;
    };
    is_read_by(pid).then(|| {
        format!(
            "the program uses its CPU's number (sched_getcpu), and {cause}; `homing move` can still move it"
        )
    })
}

fn has_bound_thread(pid: LocalPid) -> bool {
    let is_bound =
        |tid: LocalPid| sched_getaffinity(Some(tid.to_rustix())).is_ok_and(|cpus| cpus.count() == 1);
    procfs::threads(pid).unwrap_or_default().into_iter().any(is_bound) && cpu_number_limit() > 1
}

/// Returns whether the executable of a process can read the number of its CPU. One that nobody may read is assumed to.
#[must_use]
pub fn is_read_by(pid: LocalPid) -> bool {
    match open_executable(pid) {
        Ok(file) => names_cpu_number(&file),
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

fn open_executable(pid: LocalPid) -> io::Result<File> {
    let file = PinnedFile::from_proc_link(&format!("/proc/{pid}/exe"))?;
    // NFS with root squashing and FUSE deny root what they allow the user.
    file.open_nonblocking().or_else(|_| Credentials::of_process(pid)?.run_as(|| file.open_nonblocking()))
}

fn names_cpu_number(file: &File) -> bool {
    let mut tables = string_tables(file).unwrap_or_default().into_iter().take(STRING_TABLES_MAX);
    tables.any(|(offset, bytes)| {
        read_bounded(file, offset, bytes)
            .is_some_and(|table| NAMES.iter().any(|name| memmem::find(&table, name).is_some()))
    })
}

/// Returns the offsets and sizes of the tables that hold the names of an ELF file's symbols and sections.
fn string_tables(file: &File) -> Option<Vec<(u64, u64)>> {
    let header = read_bounded(file, 0, ELF_HEADER_BYTES)?;
    let count = u16::from_le_bytes(*header.get(E_SHNUM..)?.first_chunk()?);
    let bytes = u64::from(count) * SECTION_HEADER_BYTES as u64;
    let sections = read_bounded(file, read_u64(&header, E_SHOFF)?, bytes)?;
    let tables = sections
        .chunks_exact(SECTION_HEADER_BYTES)
        .filter(|section| section[SH_TYPE..].starts_with(&SHT_STRTAB.to_le_bytes()));
    tables.map(|section| read_u64(section, SH_OFFSET).zip(read_u64(section, SH_SIZE))).collect()
}

fn read_bounded(file: &File, offset: u64, bytes: u64) -> Option<Vec<u8>> {
    let mut content = vec![0; usize::try_from(bytes.min(READ_BYTES_MAX)).ok()?];
    file.read_exact_at(&mut content, offset).ok().map(|()| content)
}

/// The C library's two functions, and the section of a program's own restartable sequences, as in TCMalloc. A linker
/// stores a name only once if it is the end of another.
const NAMES: [&[u8]; 3] = [b"sched_getcpu\0", b"\0getcpu\0", b"__rseq_cs\0"];

/// An executable has at most `.dynstr`, `.strtab` and `.shstrtab`.
const STRING_TABLES_MAX: usize = 3;

/// The most that is read of one table, whose size the user controls.
const READ_BYTES_MAX: u64 = 8 << 20;

// Sizes and offsets in `Elf64_Ehdr` and `Elf64_Shdr`, see elf(5).
const ELF_HEADER_BYTES: u64 = 64;
const E_SHOFF: usize = 0x28;
const E_SHNUM: usize = 0x3c;
const SECTION_HEADER_BYTES: usize = 64;
const SH_TYPE: usize = 4;
const SH_OFFSET: usize = 0x18;
const SH_SIZE: usize = 0x20;
const SHT_STRTAB: u32 = 3;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use std::fs;
    use std::process::Command;

    use super::*;

    #[test]
    fn the_limit_follows_the_highest_cpu() {
        assert_eq!(
            ["0\n", "0-7\n", "0-3,64-67\n", "0,2\n", ""].map(parse_cpu_number_limit),
            [1, 8, 68, 3, 0]
        );
    }

    #[test]
    fn only_executables_that_can_read_the_number_are_found() {
        let directory = tempfile::tempdir().unwrap();
        let executable = directory.path().join("a.out");
        let is_found = |flag: &str, body: &str| {
            let source = format!("#include <sched.h>\n#include <stdio.h>\nint main(void) {{ {body}; }}");
            fs::write(directory.path().join("main.c"), source).unwrap();
            let mut compiler = Command::new("cc");
            compiler.args(["-D_GNU_SOURCE", flag, "main.c"]).current_dir(&directory);
            assert!(compiler.status().unwrap().success());
            names_cpu_number(&File::open(&executable).unwrap())
        };
        for flag in ["-s", "-static"] {
            assert!(!is_found(flag, r#"puts("sched_getcpu")"#), "{flag}");
            assert!(is_found(flag, "return sched_getcpu()"), "{flag}");
        }
        assert!(is_found("-s", "return getcpu(0, 0)"));
        assert!(is_found("-s", r#"asm(".pushsection __rseq_cs, \"aw\"; .quad 0; .popsection")"#));

        let file = File::options().read(true).write(true).open(&executable).unwrap();
        file.write_all_at(&u64::MAX.to_le_bytes(), E_SHOFF as u64).unwrap();
        assert!(!names_cpu_number(&file));
    }
}
