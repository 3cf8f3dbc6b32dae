//! Access to the body's memory for gathering and scattering.

use std::cell::Cell;

use machine::remote_addr::RemoteAddr;

/// The memory of a stopped or waiting body thread.
pub trait Memory {
    /// Fills `buf` with the bytes at `addr`.
    ///
    /// # Errors
    /// [`MemFault`] if any byte cannot be read; `buf` is then unspecified.
    fn read(&self, addr: RemoteAddr, buf: &mut [u8]) -> Result<(), MemFault>;

    /// Writes `data` at `addr`.
    ///
    /// # Errors
    /// [`MemFault`] if any byte cannot be written. Some bytes may have been written already.
    fn write(&self, addr: RemoteAddr, data: &[u8]) -> Result<(), MemFault>;

    /// Returns how many of the `len` bytes at `addr` are writable, up to the first that is not.
    ///
    /// # Errors
    /// [`MemFault`] if a page in the range must be fetched first.
    fn writable_len(&self, addr: RemoteAddr, len: u64) -> Result<u64, MemFault>;

    /// Returns whether the last access failed only because a page must be fetched first.
    fn is_waiting_for_page(&self) -> bool {
        false
    }
}

/// The program passed an inaccessible address, which it sees as `EFAULT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the process has no accessible memory at {addr:?}")]
pub struct MemFault {
    /// Start of the access that failed.
    pub addr: RemoteAddr,
}

/// A wrapper around the body's memory that records whether an access started in readable memory but could not be
/// completed.
pub(super) struct PartialAccessDetector<'m, M> {
    pub(super) memory: &'m M,
    pub(super) had_partial_access: Cell<bool>,
    /// Whether the kernel only writes the current argument. Read-only memory then counts as inaccessible.
    pub(super) is_output_arg: Cell<bool>,
}

impl<M: Memory> PartialAccessDetector<'_, M> {
    fn note_partial_access(&self, addr: RemoteAddr) {
        if self.memory.read(addr, &mut [0]).is_ok() {
            self.had_partial_access.set(true);
        }
    }
}

impl<M: Memory> Memory for PartialAccessDetector<'_, M> {
    fn read(&self, addr: RemoteAddr, buf: &mut [u8]) -> Result<(), MemFault> {
        self.memory.read(addr, buf).inspect_err(|_| self.note_partial_access(addr))
    }

    fn write(&self, addr: RemoteAddr, data: &[u8]) -> Result<(), MemFault> {
        self.memory.write(addr, data)
    }

    fn writable_len(&self, addr: RemoteAddr, len: u64) -> Result<u64, MemFault> {
        let writable = self.memory.writable_len(addr, len)?;
        if writable < len && (writable > 0 || !self.is_output_arg.get()) {
            self.note_partial_access(addr);
        }
        Ok(writable)
    }

    fn is_waiting_for_page(&self) -> bool {
        self.memory.is_waiting_for_page()
    }
}

/// Reads `len` bytes of the body's memory. As in the kernel, an empty read succeeds at any address.
pub(super) fn read_bytes(memory: &impl Memory, addr: RemoteAddr, len: usize) -> Result<Vec<u8>, MemFault> {
    let mut bytes = vec![0; len];
    if len > 0 {
        memory.read(addr, &mut bytes)?;
    }
    Ok(bytes)
}

pub(super) fn read_u32(memory: &impl Memory, addr: RemoteAddr) -> Result<u32, MemFault> {
    let mut bytes = [0; 4];
    memory.read(addr, &mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}

pub(super) fn read_u64(memory: &impl Memory, addr: RemoteAddr) -> Result<u64, MemFault> {
    let mut bytes = [0; 8];
    memory.read(addr, &mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

/// Reads a pointer that the process has stored at `addr`.
pub(super) fn read_pointer(memory: &impl Memory, addr: RemoteAddr) -> Result<RemoteAddr, MemFault> {
    read_u64(memory, addr).map(RemoteAddr::new)
}

/// Reads a string without its NUL. Returns `None` if there is no NUL within `max` bytes.
///
/// A read crosses a page boundary only if the string does, so a string at the end of a mapping can be read in full.
pub(crate) fn read_string(
    memory: &impl Memory,
    addr: RemoteAddr,
    max: usize,
) -> Result<Option<Vec<u8>>, MemFault> {
    let mut text = Vec::new();
    let mut buf = [0; STRING_CHUNK_BYTES];
    while text.len() < max {
        let at = addr.checked_add(text.len() as u64).ok_or(MemFault { addr })?;
        let offset_in_chunk = usize::try_from(at.offset_in(STRING_CHUNK_BYTES as u64))
            .expect("a remainder is smaller than its divisor");
        let chunk = &mut buf[..(STRING_CHUNK_BYTES - offset_in_chunk).min(max - text.len())];
        memory.read(at, chunk)?;
        if let Some(end) = chunk.iter().position(|&byte| byte == 0) {
            text.extend_from_slice(&chunk[..end]);
            return Ok(Some(text));
        }
        text.extend_from_slice(chunk);
    }
    Ok(None)
}

/// Chunk size for reading strings. It must divide the page size.
const STRING_CHUNK_BYTES: usize = 256;
