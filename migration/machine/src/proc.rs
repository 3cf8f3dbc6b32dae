//! Reads information about processes and this machine from `/proc`.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime};

use rustix::time::{ClockId, clock_gettime};

use crate::procfs;
use crate::sys::clock;

mod accounts;
mod memory;

pub use accounts::{allowed_groups, groups_of, home_directory, is_in_group, user_id, user_name, user_names};
pub use memory::ProcessMemory;

/// A snapshot of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// PID in the caller's PID namespace.
    pub pid: u32,
    /// PID of the parent process.
    pub parent: u32,
    /// Process group ID.
    pub group: u32,
    /// Command name, as in `/proc/PID/comm`.
    pub comm: String,
    /// Real, effective and saved user IDs.
    pub uids: [u32; 3],
    /// Real, effective and saved group IDs.
    pub gids: [u32; 3],
    /// Whether the process may have any permitted capability.
    pub has_capabilities: bool,
    /// CPU time used so far, in clock ticks.
    pub cpu_ticks: u64,
    /// CPU time of the children that the process has waited for, in clock ticks.
    pub children_cpu_ticks: u64,
    /// Number of threads.
    pub threads: u32,
    /// Start time in clock ticks since boot.
    pub start_ticks: u64,
    /// Resident memory in bytes.
    pub rss_bytes: u64,
    /// The part of the resident memory that is anonymous, in bytes.
    pub anon_bytes: u64,
    /// The part of the resident memory that is shared memory, in bytes.
    pub shmem_bytes: u64,
    /// PID of the tracer; 0 if the process is not traced.
    pub tracer: u32,
    /// Whether the process has exited but has not been reaped.
    pub zombie: bool,
    /// Whether the process has no address space and so never migrates: a kernel thread, or an exiting process.
    pub has_no_memory: bool,
}

impl Process {
    /// Returns whether all user IDs of the process are `uid`. Only then may that user control it.
    #[must_use]
    pub fn belongs_to(&self, uid: u32) -> bool {
        self.uids == [uid; 3]
    }

    /// Returns the resident memory that is not a file's page cache, in bytes.
    #[must_use]
    pub fn own_bytes(&self) -> u64 {
        self.anon_bytes + self.shmem_bytes
    }

    /// Describes the privileges that the process has beyond its user's, if any: those of uid 0, or those granted by its
    /// executable.
    #[must_use]
    pub fn privilege(&self) -> Option<&'static str> {
        let all_equal = |ids: [u32; 3]| ids == [ids[0]; 3];
        match self {
            _ if self.uids.contains(&0) => Some("it runs as uid 0"),
            _ if !all_equal(self.uids) => Some("it runs with the privileges of another user"),
            _ if !all_equal(self.gids) => Some("it runs with the privileges of another group"),
            _ if self.has_capabilities => Some("it has capabilities"),
            _ => None,
        }
    }
}

/// Reads a process. Returns `None` if there is no process with this PID.
#[must_use]
pub fn process(pid: u32) -> Option<Process> {
    process_from_stat(pid, &stat(pid)?)
}

/// Reads a process, reusing the line that [`stat`] returned for it.
#[must_use]
pub fn process_from_stat(pid: u32, stat: &str) -> Option<Process> {
    let status = procfs::read_text(format!("/proc/{pid}/status")).ok()?;
    parse(pid, stat, &status)
}

/// Returns whether a process is gone, a zombie, or so far into its exit that it has no memory any more.
#[must_use]
pub fn has_exited(pid: u32) -> bool {
    const PF_KTHREAD: u64 = 0x0020_0000;
    const FLAGS_FIELD: usize = 9;
    let is_kernel_thread = || procfs::stat_field(pid, FLAGS_FIELD).is_ok_and(|flags| flags & PF_KTHREAD != 0);
    process(pid).is_none_or(|process| process.zombie || process.has_no_memory && !is_kernel_thread())
}

/// Reads `/proc/PID/stat`. While it stays unchanged, the process has used less than one clock tick of CPU time.
#[must_use]
pub fn stat(pid: u32) -> Option<String> {
    read_small_file(&format!("/proc/{pid}/stat"))
}

/// Reads a small kernel file with a single `read`, which costs a third of reading until EOF.
#[must_use]
pub fn read_small_file(path: &str) -> Option<String> {
    let mut buffer = [0; SMALL_FILE_BYTES_MAX];
    let length = File::open(path).ok()?.read(&mut buffer).ok()?;
    Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// Returns all processes in this PID namespace.
#[must_use]
pub fn processes() -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| process(entry.file_name().to_str()?.parse().ok()?)).collect()
}

/// Returns a process's command line with spaces between the arguments, or its command name if that is empty.
#[must_use]
pub fn command_line(process: &Process) -> String {
    let bytes = fs::read(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
    let shown = &bytes[..bytes.len().min(COMMAND_BYTES_MAX)];
    let line = String::from_utf8_lossy(shown).replace('\0', " ");
    if line.trim().is_empty() { process.comm.clone() } else { line.trim_end().to_owned() }
}

/// Returns the inode number of a process's network namespace. PID 0 means the calling process.
///
/// # Errors
/// Fails if the process has exited or its namespace may not be inspected.
pub fn network_namespace(pid: u32) -> io::Result<u64> {
    let path = if pid == 0 { "/proc/self/ns/net".into() } else { format!("/proc/{pid}/ns/net") };
    Ok(fs::metadata(path)?.ino())
}

/// Returns whether the process with this PID and start time is alive. Cheaper than [`process`].
#[must_use]
pub fn is_alive(pid: u32, start_ticks: u64) -> bool {
    let stat = stat(pid).unwrap_or_default();
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let is_dead = fields.next().is_none_or(|state| state == "Z" || state == "X");
    !is_dead && fields.nth(18).and_then(|ticks| ticks.parse().ok()) == Some(start_ticks)
}

/// Returns the parent and the start time of a process. Cheaper than [`process`].
#[must_use]
pub fn parent_and_start(pid: u32) -> Option<(u32, u64)> {
    let stat = stat(pid)?;
    let mut fields = stat.rsplit(')').next()?.split_whitespace();
    Some((fields.nth(1)?.parse().ok()?, fields.nth(17)?.parse().ok()?))
}

/// Returns the age of a process, given its start time in clock ticks since boot.
#[must_use]
pub fn age(start_ticks: u64) -> Option<Duration> {
    let now = Duration::from_nanos(u64::try_from(clock::boottime_ns().ok()?).ok()?);
    now.checked_sub(Duration::from_millis(start_ticks.checked_mul(1000 / TICKS_PER_S)?))
}

/// Returns the current time in the unit of [`Process::start_ticks`].
#[must_use]
pub fn now_ticks() -> u64 {
    clock::boottime_ns().map_or(0, |ns| ns.unsigned_abs() / (1_000_000_000 / TICKS_PER_S))
}

/// Returns the CPU time that this thread has used, which does not depend on the machine's load.
#[must_use]
pub fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Returns the boot ID, which is unique to this machine and this boot.
#[must_use]
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Returns the memory that is available without swapping, in bytes.
#[must_use]
pub fn memory_free_bytes() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    field(&text, "MemAvailable:").map_or(0, |kib| kib.saturating_mul(1024))
}

/// Returns the total memory of this machine, in bytes.
#[must_use]
pub fn memory_bytes() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    field(&text, "MemTotal:").map_or(0, |kib| kib.saturating_mul(1024))
}

pub(crate) fn parse(pid: u32, stat: &str, status: &str) -> Option<Process> {
    // The name is in parentheses and may contain any character, including parentheses and newlines.
    let comm = stat.get(stat.find('(')? + 1..stat.rfind(')')?)?;
    let fields: Vec<&str> = stat.get(stat.rfind(')')? + 1..)?.split_whitespace().collect();
    let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
    let line = |name| status.lines().find_map(|line| line.strip_prefix(name));
    let ids = |name| {
        let mut ids = line(name)?.split_whitespace().map_while(|id| id.parse().ok());
        Some([ids.next()?, ids.next()?, ids.next()?])
    };
    let state = *fields.first()?;
    Some(Process {
        pid,
        parent: u32::try_from(number(1)?).ok()?,
        group: u32::try_from(number(2)?).ok()?,
        comm: comm.to_owned(),
        uids: ids("Uid:")?,
        gids: ids("Gid:")?,
        has_capabilities: line("CapPrm:").is_none_or(|set| set.trim().bytes().any(|digit| digit != b'0')),
        cpu_ticks: number(11)?.saturating_add(number(12)?),
        children_cpu_ticks: number(13)?.saturating_add(number(14)?),
        threads: u32::try_from(number(17)?).ok()?,
        start_ticks: number(19)?,
        rss_bytes: field(status, "VmRSS:").map_or(0, |kib| kib.saturating_mul(1024)),
        anon_bytes: field(status, "RssAnon:").map_or(0, |kib| kib.saturating_mul(1024)),
        shmem_bytes: field(status, "RssShmem:").map_or(0, |kib| kib.saturating_mul(1024)),
        tracer: field(status, "TracerPid:").and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0),
        zombie: state == "Z" || state == "X",
        has_no_memory: !status.contains("\nVmSize:") && state != "Z" && state != "X",
    })
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Clock ticks per second in every `/proc` file, fixed for x86_64.
pub const TICKS_PER_S: u64 = 100;

/// Buffer size for small kernel files, larger than any `stat` line.
const SMALL_FILE_BYTES_MAX: usize = 2048;

/// Maximum number of bytes of a command line that are shown.
const COMMAND_BYTES_MAX: usize = 4096;

/// Returns the current time in milliseconds since the Unix epoch.
#[must_use]
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Formats an amount of memory in MiB for display.
#[must_use]
pub fn format_mib(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

#[cfg(test)]
mod tests;
