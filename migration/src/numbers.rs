//! Reads integers from binary structures defined by the kernel, the CPU or the linker.

/// Reads the little-endian `u64` at `offset`, or returns `None` if the slice is too short.
pub(crate) fn read_u64(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}
