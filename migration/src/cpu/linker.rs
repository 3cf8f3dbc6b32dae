//! Enlarges the dynamic linker's register save area, so that it fits CPUs with more registers.
//!
//! When a program first calls a library function, glibc's dynamic linker saves all registers on the stack. It computes
//! the size once, for the CPU on which the program started. A CPU with more registers would overwrite the program's
//! stack. A program can start at a guest too, so the size is checked whenever a process arrives.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use memchr::memmem;

use crate::process::memory::{open_memory, read_words};

/// Makes the dynamic linker of a process at home reserve enough stack to save the registers of any CPU during lazy
/// binding. Does nothing if the program has no such linker or the linker is not initialised yet.
///
/// # Errors
/// Fails if the program's memory cannot be read or written.
pub fn enlarge_xsave_area(pid: LocalPid) -> io::Result<()> {
    let Some(size_address) = xsave_size_address(pid)? else { return Ok(()) };
    enlarge_xsave_area_at(&open_memory(pid)?, size_address)
}

/// Returns the address of the size of the save area, if the program has such a linker. `pid` is a process at home or a
/// deputy: a body has neither the names of its mappings nor all of the linker's code.
///
/// # Errors
/// Fails if the program's memory cannot be read.
pub fn xsave_size_address(pid: LocalPid) -> io::Result<Option<u64>> {
    find_xsave_size_address(&open_memory(pid)?, &procfs::maps(pid)?)
}

/// Like [`enlarge_xsave_area`], for any process's `memory` and the result of [`xsave_size_address`].
///
/// # Errors
/// Fails if the program's memory cannot be read or written.
pub fn enlarge_xsave_area_at(memory: &File, size_address: u64) -> io::Result<()> {
    let size = match read_xsave_size(memory, size_address) {
        // A guest lacks the page only if the linker has not written to it yet.
        Err(error) if error.raw_os_error() == Some(libc::EIO) => return Ok(()),
        size => size?,
    };
    if (1..XSAVE_AREA_BYTES).contains(&size) {
        memory.write_all_at(&XSAVE_AREA_BYTES.to_le_bytes(), size_address)?;
    }
    Ok(())
}

fn read_xsave_size(memory: &File, size_address: u64) -> io::Result<u64> {
    read_words(memory, size_address).map(|[size]| size)
}

/// Finds the address of the dynamic linker's variable that holds the size of its XSAVE area, by decoding the code that
/// reads it.
fn find_xsave_size_address(memory: &File, maps: &[MapLine]) -> io::Result<Option<u64>> {
    for map in maps.iter().filter(|map| is_linker_code(map)) {
        if let Some(offset) = xsave_size_offset(&read_code(memory, map)?) {
            return Ok(map.start.checked_add_signed(offset));
        }
    }
    Ok(None)
}

/// Returns whether a mapping holds the code of a dynamic linker.
pub(crate) fn is_linker_code(map: &MapLine) -> bool {
    map.is_executable()
        && map.name.rsplit('/').next().is_some_and(|name| name.starts_with(LINKER_FILE_PREFIX))
}

/// Reads the code in a mapping of a dynamic linker.
pub(crate) fn read_code(memory: &File, map: &MapLine) -> io::Result<Vec<u8>> {
    let mut code = vec![0; usize::try_from(map.end - map.start).unwrap_or(0).min(CODE_SCAN_BYTES_MAX)];
    memory.read_exact_at(&mut code, map.start)?;
    Ok(code)
}

/// Returns the distance from the start of a dynamic linker's code to the size of its XSAVE area.
pub(crate) fn xsave_size_offset(code: &[u8]) -> Option<i64> {
    let operand_offset = memmem::find(code, &RESOLVER_PROLOGUE)? + RESOLVER_PROLOGUE.len();
    let distance = code.get(operand_offset..)?.first_chunk()?;
    Some(i64::try_from(operand_offset + distance.len()).ok()? + i64::from(i32::from_le_bytes(*distance)))
}

/// The start of the XSAVE variant of `_dl_runtime_resolve`, up to the address: `push %rbx; mov %rsp,%rbx; and
/// $-64,%rsp; sub ADDRESS(%rip),%rsp`.
const RESOLVER_PROLOGUE: [u8; 11] = [0x53, 0x48, 0x89, 0xe3, 0x48, 0x83, 0xe4, 0xc0, 0x48, 0x2b, 0x25];

/// File name prefix of the dynamic linker, as in `ld-linux-x86-64.so.2` or `ld-2.31.so`.
const LINKER_FILE_PREFIX: &str = "ld-";

/// Maximum amount of linker code to search, about ten times its real size.
const CODE_SCAN_BYTES_MAX: usize = 2 << 20;

/// A size for the dynamic linker's register save area that fits any CPU: the linker's own prefix (64), an XSAVE area up
/// to AVX-512 in Intel's layout, which is the longest (2688), and the APX registers (128).
const XSAVE_AREA_BYTES: u64 = 2880;

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn the_linker_save_area_is_enlarged() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // Wait until the child has executed the program and the linker has queried the CPU.
        let size_address = loop {
            let found = procfs::maps(child.id())
                .and_then(|maps| find_xsave_size_address(&memory_of(LocalPid::new(child.id())), &maps));
            match found {
                Ok(Some(size_address))
                    if read_xsave_size(&memory_of(LocalPid::new(child.id())), size_address)
                        .is_ok_and(|size| size > 0) =>
                {
                    break size_address;
                }
                _ => assert_eq!(child.try_wait().unwrap(), None),
            }
        };
        let before = read_xsave_size(&memory_of(LocalPid::new(child.id())), size_address).unwrap();
        assert!((640..XSAVE_AREA_BYTES).contains(&before) && before.is_multiple_of(64), "{before}");
        enlarge_xsave_area(LocalPid::new(child.id())).unwrap();
        assert_eq!(
            read_xsave_size(&memory_of(LocalPid::new(child.id())), size_address).unwrap(),
            XSAVE_AREA_BYTES
        );
        drop(child.stdin.take());
        assert!(child.wait().unwrap().success());
    }

    fn memory_of(pid: LocalPid) -> File {
        File::open(format!("/proc/{pid}/mem")).unwrap()
    }
}
