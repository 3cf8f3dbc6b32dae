//! Finds out whether a descriptor is the only one for its open file description, so that a guest may keep its offset.

use std::fs;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use ipc_home::channels::protocol::ProcessFd;
use machine::procfs;
use machine::sockets::FdTarget;
use machine::sys::kcmp;

use crate::home::channels::has_queued_fds;

/// Searches all processes of the machine. That blocks the warden, so it takes only a small part of its time.
#[derive(Debug, Default)]
pub(in crate::home) struct HolderSearch {
    paused_until: Option<Instant>,
}

impl HolderSearch {
    /// Returns true only if the search has run to its end, and found neither another holder nor descriptors in flight.
    pub(super) fn is_sole_holder(&mut self, descriptor: ProcessFd) -> bool {
        let started = Instant::now();
        if self.paused_until.is_some_and(|end| started < end) {
            return false;
        }
        let is_sole = all_descriptors()
            .all(|other| started.elapsed() < SEARCH_TIME_MAX && !may_share(descriptor, other));
        let time = started.elapsed();
        self.paused_until = Some(
            Instant::now() + if time < SEARCH_TIME_MAX { time * PAUSE_FACTOR } else { PAUSE_AFTER_TIMEOUT },
        );
        is_sole
    }
}

/// Returns whether a descriptor has a lock or file lease. Probing it for writers would release the lease.
pub(super) fn has_lock(ProcessFd { pid, fd }: ProcessFd) -> bool {
    procfs::FdInfo::read(pid, fd).map_or(true, |info| info.value("lock").is_some())
}

/// Returns the descriptors of all processes except wardens. This one holds a duplicate, and others may hold
/// thousands of files.
fn all_descriptors() -> impl Iterator<Item = ProcessFd> {
    let descriptors = |pid: u32| numbers(format!("/proc/{pid}/fd")).map(move |fd| ProcessFd { pid, fd });
    let own = std::process::id();
    let (own_program, own_subcommand) = (program_of(own), procfs::first_argument(own));
    let is_warden =
        move |pid| program_of(pid) == own_program && procfs::first_argument(pid) == own_subcommand;
    let pids = procfs::pids().into_iter().flatten().filter(move |pid| *pid != own && !is_warden(*pid));
    // A leader that has exited shows none of its threads' descriptors.
    let holder = move |pid| {
        descriptors(pid)
            .next()
            .map(|_| pid)
            .or_else(|| numbers(format!("/proc/{pid}/task")).find(|tid| *tid != pid))
    };
    pids.filter_map(holder).flat_map(descriptors)
}

fn program_of(pid: u32) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/exe")).ok()
}

/// Returns the names in a directory that are numbers.
fn numbers<T: FromStr>(directory: String) -> impl Iterator<Item = T> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// A process that the warden may not inspect, such as an `init` with more capabilities, is taken to share nothing.
fn may_share(descriptor: ProcessFd, other: ProcessFd) -> bool {
    let link = PathBuf::from(format!("/proc/{}/fd/{}", other.pid, other.fd));
    other != descriptor
        && kcmp::may_be_same_file((descriptor.pid, descriptor.fd), (other.pid, other.fd))
        && fs::read_link(&link).is_ok()
        || matches!(FdTarget::from_proc_link(&link), Some(FdTarget::Socket(_))) && has_queued_fds(other)
}

const SEARCH_TIME_MAX: Duration = Duration::from_millis(100);

/// Length of the pause after a search, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_AFTER_TIMEOUT: Duration = Duration::from_secs(60);
