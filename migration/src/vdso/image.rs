//! Parses the vDSO, a shared object that the kernel maps into every process. It has no section headers, so its
//! functions are found through the dynamic segment, as the dynamic linker does.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use machine::procfs;
use serde::{Deserialize, Serialize};

use super::NAME;
use super::data::{self, VVAR_FIELDS_MAX, VvarField};
use crate::numbers::read_u64;

/// The bytes of a vDSO (empty if the kernel has none), and the positions of the clock values that it reads in `[vvar]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    code: Vec<u8>,
    vvar_fields: Vec<VvarField>,
}

impl Image {
    /// Returns this machine's vDSO, which is the same in all of its processes.
    #[must_use]
    pub fn local() -> &'static Image {
        static LOCAL_VDSO: LazyLock<Image> = LazyLock::new(|| read_local_vdso().unwrap_or_default());
        &LOCAL_VDSO
    }

    /// Returns whether an image from a peer is neither empty nor too large for a vDSO.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        (1..=VDSO_BYTES_MAX).contains(&self.code.len()) && self.vvar_fields.len() <= VVAR_FIELDS_MAX
    }

    /// Returns the bytes of the vDSO.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.code
    }

    /// Returns the `[vvar]` fields that the vDSO reads with no fallback to the kernel.
    #[must_use]
    pub fn vvar_fields(&self) -> &[VvarField] {
        &self.vvar_fields
    }

    /// Returns whether both images come from the same kernel build. Their bytes may still differ, because a kernel
    /// patches its code for the CPU at boot.
    #[must_use]
    pub fn is_same_build(&self, other: &Image) -> bool {
        match (self.build_id(), other.build_id()) {
            (Some(one), Some(another)) => one == another && self.code.len() == other.code.len(),
            _ => self.code == other.code,
        }
    }

    fn build_id(&self) -> Option<&[u8]> {
        let mut notes = self.code.get(self.elf_segment(PT_NOTE)?)?;
        while notes.len() >= NOTE_HEADER_BYTES {
            let name_end = NOTE_HEADER_BYTES + read_u32(notes, 0)?.next_multiple_of(4);
            let content = notes.get(name_end..name_end.checked_add(read_u32(notes, 4)?)?)?;
            if read_u32(notes, 8)? == NT_GNU_BUILD_ID && notes.get(NOTE_HEADER_BYTES..name_end)? == b"GNU\0" {
                return Some(content);
            }
            notes = notes.get(name_end + content.len().next_multiple_of(4)..)?;
        }
        None
    }

    /// Returns the byte range of each function by name, with any `__vdso_` prefix removed.
    #[must_use]
    pub(super) fn functions(&self) -> BTreeMap<&str, Range<usize>> {
        self.read_functions().unwrap_or_default()
    }

    fn read_functions(&self) -> Option<BTreeMap<&str, Range<usize>>> {
        let table = self.code.get(self.elf_segment(PT_DYNAMIC)?)?;
        let dynamic = |tag: u64| {
            let entry = table.chunks_exact(16).find(|entry| read_u64(entry, 0) == Some(tag))?;
            usize::try_from(read_u64(entry, 8)?).ok()
        };
        let (symbols, names) = (dynamic(DT_SYMTAB)?, dynamic(DT_STRTAB)?);
        let mut functions = BTreeMap::new();
        // The symbol count is not stored, but linkers put the string table directly after the symbol table.
        for symbol in self.code.get(symbols..names)?.chunks_exact(SYMBOL_BYTES) {
            let (start, length) = (usize::try_from(read_u64(symbol, 8)?).ok()?, read_u64(symbol, 16)?);
            let end = start.checked_add(usize::try_from(length).ok()?)?;
            if symbol[4] & 0xf != STT_FUNC || end > self.code.len() || length == 0 {
                continue;
            }
            let name = self.code.get(names.checked_add(read_u32(symbol, 0)?)?..)?;
            let name = name.split(|byte| *byte == 0).next()?;
            let name = std::str::from_utf8(name).ok()?;
            functions.insert(name.strip_prefix("__vdso_").unwrap_or(name), start..end);
        }
        Some(functions)
    }

    fn elf_segment(&self, kind: usize) -> Option<Range<usize>> {
        let first = usize::try_from(read_u64(&self.code, 32)?).ok()?;
        let count = usize::from(u16::from_le_bytes(*self.code.get(56..)?.first_chunk()?));
        let headers = self.code.get(first..)?.chunks_exact(PROGRAM_HEADER_BYTES).take(count);
        let header = headers.into_iter().find(|header| read_u32(header, 0) == Some(kind))?;
        let (start, length) = (usize::try_from(read_u64(header, 8)?).ok()?, read_u64(header, 32)?);
        Some(start..start.checked_add(usize::try_from(length).ok()?)?)
    }
}

fn read_local_vdso() -> io::Result<Image> {
    let pid = std::process::id();
    let Some(map) = procfs::maps(pid)?.into_iter().find(|map| map.name == NAME) else {
        return Ok(Image::default());
    };
    let mut code = vec![0; usize::try_from(map.end - map.start).unwrap_or(0)];
    File::open("/proc/self/mem")?.read_exact_at(&mut code, map.start)?;
    Ok(Image { code, vvar_fields: data::local_vvar_fields() })
}

/// Reads a little-endian 32-bit number at offset `at`.
fn read_u32(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?)).ok()
}

/// Maximum size of a vDSO, about ten times that of real ones.
const VDSO_BYTES_MAX: usize = 64 * 1024;

// Constants from elf(5).
const PROGRAM_HEADER_BYTES: usize = 56;
const SYMBOL_BYTES: usize = 24;
const NOTE_HEADER_BYTES: usize = 12;
const PT_DYNAMIC: usize = 2;
const PT_NOTE: usize = 4;
const DT_STRTAB: u64 = 5;
const DT_SYMTAB: u64 = 6;
const STT_FUNC: u8 = 2;
const NT_GNU_BUILD_ID: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_and_build_id_are_parsed() {
        let own = Image::local();
        let functions = own.functions();
        for name in ["clock_gettime", "gettimeofday", "time", "getcpu"] {
            assert!(functions.contains_key(name), "{name}: {functions:?}");
        }
        assert_eq!(own.build_id().map(<[u8]>::len), Some(20));
        assert!(own.is_same_build(own) && !own.is_same_build(&Image::default()));
    }

    #[test]
    fn malformed_images_from_a_peer_do_not_panic() {
        let own = Image::local().bytes();
        for length in 0..own.len() {
            let part = Image { code: own[..length].to_vec(), vvar_fields: Vec::new() };
            let _ = (part.functions().len(), part.build_id());
        }
        for at in 0..0x800 {
            let mut changed = own.to_vec();
            changed[at] ^= 0xff;
            let changed = Image { code: changed, vvar_fields: Vec::new() };
            let _ = (changed.functions().len(), changed.build_id());
        }
        assert!(!Image { code: vec![0; VDSO_BYTES_MAX + 1], vvar_fields: Vec::new() }.is_usable());
        assert!(!Image::default().is_usable(), "an empty image means a kernel without a vDSO");
    }
}
