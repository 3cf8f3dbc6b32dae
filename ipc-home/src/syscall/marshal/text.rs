//! Marshals string arguments.

use machine::remote_addr::RemoteAddr;

use super::SLOT_BYTES;
use super::gather::{Gather, GatherError};
use super::layout::SlotPosition;
use super::memory::{Memory, read_bytes, read_pointer, read_string};
use super::request::{FIXUPS_MAX, PointerSite};

impl<M: Memory> Gather<'_, M> {
    /// Gathers a string of at most `PATH_MAX` bytes.
    pub(super) fn string(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let text = match read_string(self.memory, addr, PATH_BYTES)? {
            Some(text) => text,
            // Forward an overlong string anyway: the kernel decides whether it is too long and which error comes first.
            None => read_bytes(self.memory, addr, PATH_BYTES)?,
        };
        self.put_string(i, text)
    }

    /// Gathers a string of which the kernel reads at most `len` bytes.
    pub(super) fn truncated_string(
        &mut self,
        i: usize,
        addr: RemoteAddr,
        len: usize,
    ) -> Result<(), GatherError> {
        let text = match read_string(self.memory, addr, len)? {
            Some(text) => text,
            None => read_bytes(self.memory, addr, len)?,
        };
        self.put_string(i, text)
    }

    /// Gathers a null-terminated array of strings.
    pub(super) fn strings(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let mut strings = Vec::new();
        let mut bytes = 0;
        loop {
            let pointer = read_pointer(self.memory, addr.wrapping_add(8 * strings.len() as u64))?;
            if pointer.is_null() {
                break;
            }
            let mut text = read_string(self.memory, pointer, STRING_BYTES)?.ok_or(GatherError::TooLarge)?;
            text.push(0);
            bytes += text.len();
            strings.push(text);
            if bytes > SLOT_BYTES as usize || strings.len() > FIXUPS_MAX / 2 - 8 {
                return Err(GatherError::TooLarge);
            }
        }
        let array = self.layout.put(&vec![0; 8 * (strings.len() + 1)])?;
        for (cell, text) in (array..).step_by(8).zip(&strings) {
            let offset = self.layout.put(text)?;
            self.layout.point(PointerSite::Cell(cell), SlotPosition::Image(offset));
        }
        self.point(i, SlotPosition::Image(array));
        Ok(())
    }

    fn put_string(&mut self, i: usize, mut text: Vec<u8>) -> Result<(), GatherError> {
        text.push(0);
        self.put(i, &text)?;
        Ok(())
    }
}

/// Maximum size of a path including its NUL (the kernel's `PATH_MAX`).
const PATH_BYTES: usize = 4096;

/// Maximum size of one `argv` or `envp` string (the kernel's `MAX_ARG_STRLEN`).
const STRING_BYTES: usize = 128 * 1024;
