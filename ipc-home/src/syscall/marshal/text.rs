//! Marshals string arguments.

use machine::remote_addr::RemoteAddr;

use super::SLOT_BYTES;
use super::gather::{ArgGatherer, GatherError};
use super::layout::SlotPosition;
use super::memory::{Memory, read_bytes, read_pointer, read_string};
use super::request::{FIXUPS_MAX, PointerSite};

impl<M: Memory> ArgGatherer<'_, M> {
    /// Marshals a string of which the kernel reads at most `max_len` bytes.
    pub(super) fn gather_string(
        &mut self,
        i: usize,
        addr: RemoteAddr,
        max_len: usize,
    ) -> Result<(), GatherError> {
        let mut text = match read_string(self.memory, addr, max_len)? {
            Some(text) => text,
            // Forward an overlong string anyway: the kernel decides whether it is too long and which error comes first.
            None => read_bytes(self.memory, addr, max_len)?,
        };
        text.push(0);
        self.append_arg(i, &text).map(drop)
    }

    /// Marshals a null-terminated array of strings.
    pub(super) fn gather_string_array(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let mut strings = Vec::new();
        let mut bytes = 0;
        loop {
            let pointer = read_pointer(self.memory, addr.wrapping_add(8 * strings.len() as u64))?;
            if pointer.is_null() {
                break;
            }
            let mut text =
                read_string(self.memory, pointer, EXEC_ARG_BYTES_MAX)?.ok_or(GatherError::TooLarge)?;
            text.push(0);
            bytes += text.len();
            strings.push(text);
            if bytes > SLOT_BYTES as usize || strings.len() > FIXUPS_MAX / 2 - 8 {
                return Err(GatherError::TooLarge);
            }
        }
        let array = self.layout.append_input(&vec![0; 8 * (strings.len() + 1)])?;
        for (cell, text) in (array..).step_by(8).zip(&strings) {
            let offset = self.layout.append_input(text)?;
            self.layout.add_fixup(PointerSite::InputOffset(cell), SlotPosition::Input(offset));
        }
        self.point_arg_at(i, SlotPosition::Input(array));
        Ok(())
    }
}

/// Maximum size of a path including its NUL (the kernel's `PATH_MAX`).
pub(super) const PATH_BYTES_MAX: usize = 4096;

/// Maximum size of one `argv` or `envp` string (the kernel's `MAX_ARG_STRLEN`).
const EXEC_ARG_BYTES_MAX: usize = 128 * 1024;
