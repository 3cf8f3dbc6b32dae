//! The body's memory, as gathering and scattering see it.

use std::cell::Cell;

/// The memory of a stopped or waiting body thread.
pub trait Memory {
    /// Fills `buf` from `addr` on.
    ///
    /// # Errors
    /// [`Fault`] if any byte cannot be read; `buf` is then unspecified.
    fn read(&self, addr: u64, buf: &mut [u8]) -> Result<(), Fault>;

    /// Writes `data` from `addr` on.
    ///
    /// # Errors
    /// [`Fault`] if any byte cannot be written; a part may have been.
    fn write(&self, addr: u64, data: &[u8]) -> Result<(), Fault>;

    /// How many of `len` bytes from `addr` on the program can write, up to the first that it cannot.
    ///
    /// # Errors
    /// [`Fault`] if one of them has to come first.
    fn room(&self, addr: u64, len: u64) -> Result<u64, Fault>;

    /// Whether a page has to come before the last access that failed can be made.
    fn waits(&self) -> bool {
        false
    }
}

/// The program passed an address that it cannot use; to the program this is `EFAULT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the body has no usable memory at {addr:#x}")]
pub struct Fault {
    /// Start of the access that failed.
    pub addr: u64,
}

/// Memory that notes whether an access began where the program can read, and could not be made to its end.
pub(super) struct Watched<'m, M> {
    memory: &'m M,
    has_met_an_edge: Cell<bool>,
    /// The kernel only writes the current argument, so read-only memory is the same as none.
    pub(super) is_output: Cell<bool>,
}

impl<'m, M: Memory> Watched<'m, M> {
    pub(super) fn new(memory: &'m M) -> Self {
        Watched { memory, has_met_an_edge: Cell::new(false), is_output: Cell::new(false) }
    }

    pub(super) fn has_met_an_edge(&self) -> bool {
        self.has_met_an_edge.get()
    }

    fn fell_short(&self, addr: u64) {
        if self.memory.read(addr, &mut [0]).is_ok() {
            self.has_met_an_edge.set(true);
        }
    }
}

impl<M: Memory> Memory for Watched<'_, M> {
    fn read(&self, addr: u64, buf: &mut [u8]) -> Result<(), Fault> {
        self.memory.read(addr, buf).inspect_err(|_| self.fell_short(addr))
    }

    fn write(&self, addr: u64, data: &[u8]) -> Result<(), Fault> {
        self.memory.write(addr, data)
    }

    fn room(&self, addr: u64, len: u64) -> Result<u64, Fault> {
        let room = self.memory.room(addr, len)?;
        if room < len && (room > 0 || !self.is_output.get()) {
            self.fell_short(addr);
        }
        Ok(room)
    }

    fn waits(&self) -> bool {
        self.memory.waits()
    }
}

pub(super) fn read_bytes(memory: &impl Memory, addr: u64, len: usize) -> Result<Vec<u8>, Fault> {
    let mut bytes = vec![0; len];
    read_into(memory, addr, &mut bytes)?;
    Ok(bytes)
}

/// Fills a buffer; an empty one is full whatever the address, as in the kernel.
pub(super) fn read_into(memory: &impl Memory, addr: u64, buf: &mut [u8]) -> Result<(), Fault> {
    if buf.is_empty() { Ok(()) } else { memory.read(addr, buf) }
}

pub(super) fn read_u32(memory: &impl Memory, addr: u64) -> Result<u32, Fault> {
    let mut bytes = [0; 4];
    memory.read(addr, &mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}

pub(super) fn read_u64(memory: &impl Memory, addr: u64) -> Result<u64, Fault> {
    let mut bytes = [0; 8];
    memory.read(addr, &mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

/// Reads a string, without its NUL; `None` if there is none within `max` bytes.
///
/// No read crosses a page border before the string is known to, so a string at the end of a mapping is read whole.
pub(super) fn read_string(memory: &impl Memory, addr: u64, max: usize) -> Result<Option<Vec<u8>>, Fault> {
    let mut text = Vec::new();
    let mut buf = [0; STRING_CHUNK_BYTES];
    while text.len() < max {
        let at = addr.checked_add(text.len() as u64).ok_or(Fault { addr })?;
        let behind_border =
            usize::try_from(at % STRING_CHUNK_BYTES as u64).expect("a remainder is below the divisor");
        let chunk = &mut buf[..(STRING_CHUNK_BYTES - behind_border).min(max - text.len())];
        memory.read(at, chunk)?;
        if let Some(end) = chunk.iter().position(|&byte| byte == 0) {
            text.extend_from_slice(&chunk[..end]);
            return Ok(Some(text));
        }
        text.extend_from_slice(chunk);
    }
    Ok(None)
}

/// Divides the page size.
const STRING_CHUNK_BYTES: usize = 256;
