//! Reads `/proc`: processes, their threads and mappings, and the machine's memory.

mod blocked_call;
mod environment;
mod fdinfo;
mod limits;
mod loadavg;
mod maps;
mod memory;
mod mounts;
mod process;
mod signals;
mod stat;
mod status;
mod stopped;
#[cfg(test)]
mod tests;

pub use blocked_call::BlockedCall;
pub use environment::Environment;
pub use fdinfo::{FdInfo, descriptors, fd_path, may_have_posix_lock, try_descriptors};
pub use limits::{RESOURCES, ResourceLimits, resource_limit};
pub use loadavg::LoadAvg;
pub use maps::{
    MapLine, listed_inode, maps, maps_with_flags, may_write_file_via, parse_map_line, protection_key,
};
#[cfg(test)]
pub(crate) use maps::{parse_maps, parse_smaps};
pub use memory::{ProcessMemory, available_memory_bytes, is_memory_short, memory_bytes};
pub use mounts::{MountLine, mount_table};
pub(crate) use process::parse_process;
pub use process::{
    Process, arguments, auxv_entry, children, command, command_line, first_argument, has_exited, has_thread,
    kernel_threads, namespace, network_namespace, pids, pids_with_inodes, process, process_from_stat,
    processes, runs_executable, runs_own_executable, schedstat, threads,
};
pub use signals::{SignalSets, signals};
#[cfg(test)]
pub(crate) use stat::parse_stat;
pub use stat::{
    NUM_THREADS_FIELD, START_TIME_FIELD, TICKS_PER_S, is_alive, is_forked_without_exec, is_runnable,
    now_ticks, parent_and_start, parse_stat_field, process_age, shows_runnable, stack_start, start_ticks,
    start_unix_ms, stat, stat_field, stat_numbers,
};
pub use status::{
    parse_status, peak_rss_kib, real_uid, state_letter, status_bytes, status_value, tracer,
    voluntary_switches,
};
pub use stopped::StoppedProcess;

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

/// Reads a whole kernel file. Such files report a size of zero, so [`fs::read`] would start with many tiny reads.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_bytes(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(FIRST_READ_BYTES);
    // `take` keeps `read_to_end` from querying the file's size and position.
    File::open(path)?.take(u64::MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a file as text, replacing invalid UTF-8, since names chosen by programs may contain any bytes.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let text = String::from_utf8(read_bytes(path)?);
    Ok(text.unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

/// Reads a small kernel file with a single `read`, which costs a third of reading until EOF.
#[must_use]
pub fn read_small_file(path: &str) -> Option<String> {
    let mut buffer = [0; SMALL_FILE_BYTES_MAX];
    let length = File::open(path).ok()?.read(&mut buffer).ok()?;
    Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// Returns the boot ID, which is unique to this machine and this boot.
#[must_use]
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected format of a /proc file")
}

/// Size of the first read of a kernel file. The kernel usually returns at most a page at a time.
const FIRST_READ_BYTES: usize = 4096;

/// Buffer size for small kernel files, larger than any `stat` line.
const SMALL_FILE_BYTES_MAX: usize = 2048;
