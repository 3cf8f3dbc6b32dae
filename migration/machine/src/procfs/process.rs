//! A snapshot of a process, and the lists of processes, threads and children.

use std::fmt::Display;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::stat::{
    CSTIME_FIELD, CUTIME_FIELD, NUM_THREADS_FIELD, PGRP_FIELD, PPID_FIELD, START_TIME_FIELD, STIME_FIELD,
    UTIME_FIELD, is_kernel_thread, is_zombie,
};
use super::{parse_stat_field, parse_status, read_text, stat, status_bytes};
use crate::pid::KernelPid;

/// A snapshot of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// PID in the caller's PID namespace.
    pub pid: u32,
    /// PID of the parent process.
    pub parent: u32,
    /// Process group ID.
    pub pgid: u32,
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
    pub thread_count: u32,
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

    /// Returns whether any thread of the process runs. A process whose first thread has exited looks like a zombie.
    #[must_use]
    pub fn has_live_thread(&self) -> bool {
        !self.zombie || self.thread_count > 1
    }

    /// Returns the resident memory that is not a file's page cache, in bytes.
    #[must_use]
    pub fn non_file_bytes(&self) -> u64 {
        self.anon_bytes + self.shmem_bytes
    }

    /// Describes the privileges that the process has beyond its user's, if any: those of uid 0, or those granted by its
    /// executable.
    #[must_use]
    pub fn extra_privileges(&self) -> Option<&'static str> {
        let all_equal = |ids: [u32; 3]| ids == [ids[0]; 3];
        match self {
            _ if self.uids.contains(&0) => Some("it runs as uid 0"),
            _ if !all_equal(self.uids) => Some("it runs with the privileges of another user"),
            _ if !all_equal(self.gids) => Some("it runs with the privileges of another group"),
            _ if self.has_capabilities => Some("it has capabilities"),
            _ => None,
        }
    }

    /// Returns whether the kernel lets the process's user read its memory. It does not after a change of IDs, for an
    /// unreadable executable, or at the process's own request; it then gives the files in `/proc/PID` to root.
    #[must_use]
    pub fn is_dumpable(&self) -> bool {
        fs::metadata(format!("/proc/{}/status", self.pid)).map_or(true, |file| file.uid() == self.uids[1])
    }

    /// Describes a process that may have kept secrets and descriptors from a privileged past, like sshd's session process
    /// or ssh-agent. One that its user has started may hide itself without being privileged.
    #[must_use]
    pub fn hidden_privileges(&self, is_started_by_user: impl FnOnce() -> bool) -> Option<&'static str> {
        let is_hidden = !self.is_dumpable() && (!is_started_by_user() || self.was_started_privileged());
        is_hidden.then_some("the kernel hides its memory and descriptors from its user")
    }

    /// Returns whether the process got privileges from its executable, even if it has dropped them since.
    fn was_started_privileged(&self) -> bool {
        auxv_entry(self.pid, libc::AT_SECURE).is_ok_and(|is_secure| is_secure != 0)
    }
}

/// Reads a snapshot of a process from `/proc`. Returns `None` if there is no process with this PID.
#[must_use]
pub fn process(pid: impl KernelPid) -> Option<Process> {
    process_from_stat(pid, &stat(pid)?)
}

/// Reads a snapshot of a process from `/proc`, given the text of its `/proc/PID/stat`.
#[must_use]
pub fn process_from_stat(pid: impl KernelPid, stat: &str) -> Option<Process> {
    let status = read_text(format!("/proc/{pid}/status")).ok()?;
    parse_process(pid.local().get(), stat, &status)
}

pub(crate) fn parse_process(pid: u32, stat: &str, status: &str) -> Option<Process> {
    let ticks = |field| parse_stat_field::<u64>(stat, field);
    let bytes = |key| status_bytes(status, key).unwrap_or(0);
    let ids = |key| {
        let mut ids = parse_status(status, key)?.split_whitespace().map_while(|id| id.parse().ok());
        Some([ids.next()?, ids.next()?, ids.next()?])
    };
    let zombie = is_zombie(stat);
    Some(Process {
        pid,
        parent: parse_stat_field(stat, PPID_FIELD)?,
        pgid: parse_stat_field(stat, PGRP_FIELD)?,
        comm: stat.get(stat.find('(')? + 1..stat.rfind(')')?)?.to_owned(),
        uids: ids("Uid")?,
        gids: ids("Gid")?,
        has_capabilities: parse_status(status, "CapPrm")
            .is_none_or(|set| set.bytes().any(|digit| digit != b'0')),
        cpu_ticks: ticks(UTIME_FIELD)?.saturating_add(ticks(STIME_FIELD)?),
        children_cpu_ticks: ticks(CUTIME_FIELD)?.saturating_add(ticks(CSTIME_FIELD)?),
        thread_count: parse_stat_field(stat, NUM_THREADS_FIELD)?,
        start_ticks: ticks(START_TIME_FIELD)?,
        rss_bytes: bytes("VmRSS"),
        anon_bytes: bytes("RssAnon"),
        shmem_bytes: bytes("RssShmem"),
        tracer: parse_status(status, "TracerPid").and_then(|pid| pid.parse().ok()).unwrap_or(0),
        zombie,
        has_no_memory: !status.contains("\nVmSize:") && !zombie,
    })
}

/// Returns whether a process is gone, a zombie, or so far into its exit that it has no memory any more.
#[must_use]
pub fn has_exited(pid: impl KernelPid) -> bool {
    process(pid).is_none_or(|process| process.zombie || process.has_no_memory && !is_kernel_thread(pid))
}

/// Iterates over the PIDs in this PID namespace.
///
/// # Errors
/// Fails if `/proc` cannot be opened.
pub fn pids() -> io::Result<impl Iterator<Item = u32>> {
    Ok(pids_with_inodes()?.map(|(pid, _)| pid))
}

/// Like [`pids`], with the inode of each `/proc/PID`.
///
/// # Errors
/// Fails if `/proc` cannot be opened.
pub fn pids_with_inodes() -> io::Result<impl Iterator<Item = (u32, u64)>> {
    let entries = fs::read_dir("/proc")?.flatten();
    Ok(entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.ino()))))
}

/// Returns all processes in this PID namespace.
#[must_use]
pub fn processes() -> Vec<Process> {
    pids().into_iter().flatten().filter_map(process).collect()
}

/// Returns the thread IDs of a process in ascending order. The leader's ID is the PID.
///
/// # Errors
/// Fails if the process has exited.
pub fn threads<P: KernelPid>(pid: P) -> io::Result<Vec<P>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/task"))? {
        found.extend(entry?.file_name().to_str().and_then(|name| name.parse::<P>().ok()));
    }
    found.sort_unstable();
    Ok(found)
}

/// Returns whether `tid` is a thread of `process`, which is a PID or `self`.
#[must_use]
pub fn has_thread(process: impl Display, tid: impl KernelPid) -> bool {
    fs::metadata(format!("/proc/{process}/task/{tid}")).is_ok()
}

/// Returns a thread's nanoseconds on a CPU, its nanoseconds in a run queue, and its number of time slices. `task` is
/// `TID` or `PID/task/TID`.
#[must_use]
pub fn schedstat(task: impl Display) -> Option<[u64; 3]> {
    let text = super::read_small_file(&format!("/proc/{task}/schedstat"))?;
    let mut numbers = text.split_whitespace().map_while(|number| number.parse().ok());
    Some([numbers.next()?, numbers.next()?, numbers.next()?])
}

/// Returns the tasks that the kernel has started, which only the initial PID namespace shows.
#[must_use]
pub fn kernel_threads() -> Vec<u32> {
    const KTHREADD: u32 = 2;
    if is_kernel_thread(KTHREADD) { children(KTHREADD) } else { Vec::new() }
}

/// Returns the children of all threads of a process, or an empty list if it has exited.
#[must_use]
pub fn children<P: KernelPid>(pid: P) -> Vec<P> {
    let children_of_thread = |tid| read_text(format!("/proc/{pid}/task/{tid}/children")).ok();
    let lists: Vec<String> = threads(pid).into_iter().flatten().filter_map(children_of_thread).collect();
    lists.iter().flat_map(|list| list.split_whitespace()).filter_map(|child| child.parse().ok()).collect()
}

/// Returns the command name from `/proc/PID/comm`.
///
/// # Errors
/// Fails if the process has exited.
pub fn command(pid: impl KernelPid) -> io::Result<String> {
    Ok(read_text(format!("/proc/{pid}/comm"))?.trim_end().to_owned())
}

/// Returns a process's command line with spaces between the arguments, or its command name if that is empty.
#[must_use]
pub fn command_line(process: &Process) -> String {
    let bytes = read_cmdline(process.pid);
    let shown = &bytes[..bytes.len().min(COMMAND_BYTES_MAX)];
    let line = String::from_utf8_lossy(shown).replace('\0', " ");
    if line.trim().is_empty() { process.comm.clone() } else { line.trim_end().to_owned() }
}

/// Returns the argument that follows the program's name, such as the subcommand of a warden.
#[must_use]
pub fn first_argument(pid: u32) -> Option<Vec<u8>> {
    split_arguments(&read_cmdline(pid)).nth(1).map(<[u8]>::to_vec)
}

/// Returns a process's arguments, starting with the program's name. There are none if it has exited, and briefly during
/// an `execve`.
#[must_use]
pub fn arguments(pid: u32) -> Vec<Vec<u8>> {
    split_arguments(&read_cmdline(pid)).map(<[u8]>::to_vec).collect()
}

fn split_arguments(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split_inclusive(|byte| *byte == 0).map(|argument| argument.strip_suffix(&[0]).unwrap_or(argument))
}

/// Returns the value of an `AT_*` entry in a process's auxiliary vector, or 0 if there is none.
///
/// # Errors
/// Fails if the process has exited.
pub fn auxv_entry(pid: impl KernelPid, wanted: u64) -> io::Result<u64> {
    let vector = super::read_bytes(format!("/proc/{pid}/auxv"))?;
    let (entries, _) = vector.as_chunks::<8>().0.as_chunks::<2>();
    let entry = entries.iter().find(|[kind, _]| u64::from_le_bytes(*kind) == wanted);
    Ok(entry.map_or(0, |[_, value]| u64::from_le_bytes(*value)))
}

fn read_cmdline(pid: u32) -> Vec<u8> {
    super::read_bytes(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

/// Returns whether a process runs the same executable file as the caller.
#[must_use]
pub fn runs_own_executable(pid: impl KernelPid) -> bool {
    runs_executable(pid, Path::new("/proc/self/exe"))
}

/// Returns whether a process runs this file. It uses only cached attributes, so it does not wait for a file server.
#[must_use]
pub fn runs_executable(pid: impl KernelPid, file: &Path) -> bool {
    let identity = |path: &Path| {
        let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        Some((found.stx_dev_major, found.stx_dev_minor, found.stx_ino))
    };
    identity(format!("/proc/{pid}/exe").as_ref()).is_some_and(|theirs| Some(theirs) == identity(file))
}

/// Returns the name of a namespace, such as `mnt:[4026531841]`, of `process`, which is a PID or `self`.
#[must_use]
pub fn namespace(process: impl Display, kind: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{process}/ns/{kind}")).ok()
}

/// Returns the inode number of a process's network namespace. PID 0 means the calling process.
///
/// # Errors
/// Fails if the process has exited or its namespace may not be inspected.
pub fn network_namespace(pid: u32) -> io::Result<u64> {
    let path = if pid == 0 { "/proc/self/ns/net".into() } else { format!("/proc/{pid}/ns/net") };
    Ok(fs::metadata(path)?.ino())
}

/// Maximum number of bytes of a command line that are shown.
const COMMAND_BYTES_MAX: usize = 4096;
