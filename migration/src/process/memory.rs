//! Access to the memory of another process through `/proc/PID/mem`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;

/// Opens the memory of a process for reading and writing.
///
/// # Errors
/// Fails if the process has exited or may not be traced.
pub fn open_memory(pid: LocalPid) -> io::Result<File> {
    File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))
}

/// Reads `N` consecutive 64-bit words from the memory of a process.
pub fn read_words<const N: usize>(memory: &File, address: u64) -> io::Result<[u64; N]> {
    let mut bytes = [[0; 8]; N];
    memory.read_exact_at(bytes.as_flattened_mut(), address)?;
    Ok(bytes.map(u64::from_le_bytes))
}

/// Writes consecutive 64-bit words to the memory of a process.
pub fn write_words(memory: &File, address: u64, words: &[u64]) -> io::Result<()> {
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    memory.write_all_at(&bytes, address)
}
