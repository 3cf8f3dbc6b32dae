//! Marshals string arguments.

use std::cell::RefCell;

use machine::remote_addr::RemoteAddr;
use migration::travel::pages::{PAGE, PAGE_BYTES};

use super::SLOT_BYTES;
use super::gather::{ArgGatherer, GatherError};
use super::layout::SlotPosition;
use super::memory::{MemFault, Memory, read_bytes, read_pointer, read_string};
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
        let memory = PageCache { memory: self.memory, pages: RefCell::default() };
        let mut strings = Vec::new();
        let mut bytes = 0;
        loop {
            let pointer = read_pointer(&memory, addr.wrapping_add(8 * strings.len() as u64))?;
            if pointer.is_null() {
                break;
            }
            let mut text = read_string(&memory, pointer, EXEC_ARG_BYTES_MAX)?.ok_or(GatherError::TooLarge)?;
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

/// Serves small reads from copies of whole pages, because each read of a body's memory is a system call. Memory is
/// accessible or missing in whole pages, so the same reads fail as without it.
struct PageCache<'m, M> {
    memory: &'m M,
    /// The content of recently read pages, by start address.
    pages: RefCell<Vec<(RemoteAddr, Vec<u8>)>>,
}

impl<M: Memory> Memory for PageCache<'_, M> {
    fn read(&self, addr: RemoteAddr, buf: &mut [u8]) -> Result<(), MemFault> {
        let start = RemoteAddr::new(addr.get() - addr.offset_in(PAGE));
        let offset = usize::try_from(addr.offset_in(PAGE)).map_err(|_| MemFault { addr })?;
        let wanted = offset..offset + buf.len();
        if wanted.end > PAGE_BYTES {
            return self.memory.read(addr, buf);
        }
        let mut pages = self.pages.borrow_mut();
        if let Some((_, page)) = pages.iter().find(|(cached, _)| *cached == start) {
            buf.copy_from_slice(&page[wanted]);
            return Ok(());
        }
        let Ok(page) = read_bytes(self.memory, start, PAGE_BYTES) else { return self.memory.read(addr, buf) };
        buf.copy_from_slice(&page[wanted]);
        pages.truncate(CACHED_PAGES_MAX - 1);
        pages.insert(0, (start, page));
        Ok(())
    }

    fn write(&self, addr: RemoteAddr, data: &[u8]) -> Result<(), MemFault> {
        self.pages.borrow_mut().clear();
        self.memory.write(addr, data)
    }

    fn writable_len(&self, addr: RemoteAddr, len: u64) -> Result<u64, MemFault> {
        self.memory.writable_len(addr, len)
    }

    fn is_waiting_for_page(&self) -> bool {
        self.memory.is_waiting_for_page()
    }
}

/// Maximum number of pages in a [`PageCache`].
const CACHED_PAGES_MAX: usize = 16;

/// Maximum size of a path including its NUL (the kernel's `PATH_MAX`).
pub(super) const PATH_BYTES_MAX: usize = 4096;

/// Maximum size of one `argv` or `envp` string (the kernel's `MAX_ARG_STRLEN`).
const EXEC_ARG_BYTES_MAX: usize = 128 * 1024;
