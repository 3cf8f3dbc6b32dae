//! What `/proc` tells about processes and about this machine.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime};

use migration::cpu::CpuNeeds;
use migration::procfs;
use migration::sys::clock;
use rustix::time::{ClockId, clock_gettime};

mod accounts;
mod memory;

pub use accounts::{groups_here, groups_of, home_directory, is_in_group, user_id, user_name, user_names};
pub use memory::Memory;

/// A process at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// In this pid namespace.
    pub pid: u32,
    /// The process that started it, or that has taken it over.
    pub parent: u32,
    /// Its process group.
    pub group: u32,
    /// `/proc/PID/comm`.
    pub comm: String,
    /// Real, effective and saved user.
    pub uids: [u32; 3],
    /// Real, effective and saved group.
    pub gids: [u32; 3],
    /// Whether it may have any capability.
    pub capable: bool,
    /// Processor time used so far, in clock ticks.
    pub cpu_ticks: u64,
    /// CPU time of the children that it has waited for, in clock ticks.
    pub children_cpu_ticks: u64,
    /// Threads.
    pub threads: u32,
    /// Start time in clock ticks since boot.
    pub start_ticks: u64,
    /// Resident memory in bytes.
    pub rss_bytes: u64,
    /// The part of the resident memory that is anonymous, in bytes.
    pub anon_bytes: u64,
    /// The part of the resident memory that is shared memory, in bytes.
    pub shmem_bytes: u64,
    /// The process that traces it; 0 if none does.
    pub tracer: u32,
    /// True between its death and its parent's `wait`.
    pub zombie: bool,
    /// It has no memory and never moves: a kernel thread, or a process in its exit.
    pub kernel: bool,
}

impl Process {
    /// True if all its user ids are `uid`: only then has that user a right over it.
    #[must_use]
    pub fn belongs_to(&self, uid: u32) -> bool {
        self.uids == [uid; 3]
    }

    /// Returns the resident memory that is not a file's page cache, in bytes.
    #[must_use]
    pub fn own_bytes(&self) -> u64 {
        self.anon_bytes + self.shmem_bytes
    }

    /// Which rights it has that its user does not have, if any: those of uid 0, or of the file that it was started from.
    #[must_use]
    pub fn privilege(&self) -> Option<&'static str> {
        let is_one = |ids: [u32; 3]| ids == [ids[0]; 3];
        match self {
            _ if self.uids.contains(&0) => Some("it runs as uid 0"),
            _ if !is_one(self.uids) => Some("it runs with the rights of another user"),
            _ if !is_one(self.gids) => Some("it runs with the rights of another group"),
            _ if self.capable => Some("it has capabilities"),
            _ => None,
        }
    }
}

/// Reads a process; `None` if there is none of this pid.
#[must_use]
pub fn process(pid: u32) -> Option<Process> {
    process_of(pid, &stat(pid)?)
}

/// The process whose line of [`stat`] this is.
#[must_use]
pub fn process_of(pid: u32, stat: &str) -> Option<Process> {
    let status = procfs::text(format!("/proc/{pid}/status")).ok()?;
    parse(pid, stat, &status)
}

/// Returns whether a process is gone, a zombie, or so far into its exit that it has no memory any more.
#[must_use]
pub fn has_ended(pid: u32) -> bool {
    const PF_KTHREAD: u64 = 0x0020_0000;
    const FLAGS_FIELD: usize = 9;
    let is_kernel_thread = || procfs::stat_field(pid, FLAGS_FIELD).is_ok_and(|flags| flags & PF_KTHREAD != 0);
    process(pid).is_none_or(|process| process.zombie || process.kernel && !is_kernel_thread())
}

/// `/proc/PID/stat`. As long as it says the same, the process has had less than one clock tick of a processor.
#[must_use]
pub fn stat(pid: u32) -> Option<String> {
    short(&format!("/proc/{pid}/stat"))
}

/// A file of the kernel that one read gives whole; a third of what it costs to read to its end.
#[must_use]
pub fn short(path: &str) -> Option<String> {
    let mut buffer = [0; SHORT_BYTES_MAX];
    let length = File::open(path).ok()?.read(&mut buffer).ok()?;
    Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// All processes of this pid namespace.
#[must_use]
pub fn processes() -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| process(entry.file_name().to_str()?.parse().ok()?)).collect()
}

/// A process's command line with blanks between its arguments, or its short name if it has none.
#[must_use]
pub fn command_line(process: &Process) -> String {
    let bytes = fs::read(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
    let shown = &bytes[..bytes.len().min(COMMAND_BYTES_MAX)];
    let line = String::from_utf8_lossy(shown).replace('\0', " ");
    if line.trim().is_empty() { process.comm.clone() } else { line.trim_end().to_owned() }
}

/// Which network namespace a process is in, as the kernel numbers them; 0 means this agent's own process.
///
/// # Errors
/// When the process is gone or its namespace may not be seen.
pub fn network_namespace(pid: u32) -> io::Result<u64> {
    let path = if pid == 0 { "/proc/self/ns/net".into() } else { format!("/proc/{pid}/ns/net") };
    Ok(fs::metadata(path)?.ino())
}

/// True as long as this very process lives. Cheaper than [`process`], which tells more.
#[must_use]
pub fn lives(pid: u32, start_ticks: u64) -> bool {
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

/// How long ago a process started, by its start time in clock ticks since boot.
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

/// What this thread has used so far: how busy others keep the machine does not matter.
#[must_use]
pub fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// A number that only processes of this machine and this boot share.
#[must_use]
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Memory that programs could still get without swapping, in bytes.
#[must_use]
pub fn memory_free_bytes() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    field(&text, "MemAvailable:").map_or(0, |kib| kib.saturating_mul(1024))
}

/// Memory of this machine, in bytes.
#[must_use]
pub fn memory_bytes() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    field(&text, "MemTotal:").map_or(0, |kib| kib.saturating_mul(1024))
}

/// What this machine's processor offers to programs.
#[must_use]
pub fn cpu() -> CpuNeeds {
    CpuNeeds::of_this_machine()
}

pub(crate) fn parse(pid: u32, stat: &str, status: &str) -> Option<Process> {
    // The name is in parentheses and may hold any character, parentheses and line ends too.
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
        capable: line("CapPrm:").is_none_or(|set| set.trim().bytes().any(|digit| digit != b'0')),
        cpu_ticks: number(11)?.saturating_add(number(12)?),
        children_cpu_ticks: number(13)?.saturating_add(number(14)?),
        threads: u32::try_from(number(17)?).ok()?,
        start_ticks: number(19)?,
        rss_bytes: field(status, "VmRSS:").map_or(0, |kib| kib.saturating_mul(1024)),
        anon_bytes: field(status, "RssAnon:").map_or(0, |kib| kib.saturating_mul(1024)),
        shmem_bytes: field(status, "RssShmem:").map_or(0, |kib| kib.saturating_mul(1024)),
        tracer: field(status, "TracerPid:").and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0),
        zombie: state == "Z" || state == "X",
        kernel: !status.contains("\nVmSize:") && state != "Z" && state != "X",
    })
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Clock ticks per second in every `/proc` file, fixed for x86_64.
pub const TICKS_PER_S: u64 = 100;

/// More than any line of numbers has.
const SHORT_BYTES_MAX: usize = 2048;

/// Bytes of a command line that are shown.
const COMMAND_BYTES_MAX: usize = 4096;

/// Now, in milliseconds since 1970-01-01 UTC.
#[must_use]
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// An amount of memory for people to read.
#[must_use]
pub fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

#[cfg(test)]
mod tests;
