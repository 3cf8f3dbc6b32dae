//! Finds which processes on this machine hold which pipes and sockets, to decide whether an end can be offloaded.

use std::collections::{BTreeMap, HashSet};
use std::os::fd::OwnedFd;

use ipc_home::channels::partner::is_relay;
use ipc_home::channels::protocol::{EndConfig, EpollWatch, ProcessFd};
use machine::procfs;
use machine::sockets::{self, FdTarget};
use machine::sys::{kcmp, pidfd};
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::process::{Resource, getrlimit};

use super::kinds;

/// The result of one scan of all descriptors in `/proc`.
#[derive(Debug, Default)]
pub(in crate::home) struct DescriptorScan {
    holders: BTreeMap<FdTarget, Vec<ProcessFd>>,
    epolls: Vec<ProcessFd>,
    /// Whether any socket has passed descriptors queued. They cannot be identified, so any object may have another
    /// holder.
    has_fds_in_flight: bool,
}

/// An end of a pipe or socket that can be offloaded to a direct channel: only one family holds it, and only one family
/// (possibly the same) holds the other end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OffloadCandidate {
    pub(super) this_end: FdTarget,
    pub(super) config: EndConfig,
    pub(super) other_end: FdTarget,
    pub(super) opposite_holders: Vec<ProcessFd>,
    /// PID of the other end's home warden, or of the relay if it holds that end.
    pub(super) partner_pid: u32,
}

impl OffloadCandidate {
    /// Returns the family's descriptors for this end of the pipe or socket.
    pub(super) fn holders(&self) -> impl Iterator<Item = &ProcessFd> {
        self.config.holders.iter().map(|(holder, _)| holder)
    }
}

impl DescriptorScan {
    pub(super) fn read_proc() -> DescriptorScan {
        let mut scan = DescriptorScan::default();
        for descriptor in all_descriptors(|_| true) {
            if let Some(open) = fd_target(descriptor) {
                scan.has_fds_in_flight |= matches!(open, FdTarget::Socket(_)) && has_queued_fds(descriptor);
                match open {
                    FdTarget::Epoll => scan.epolls.push(descriptor),
                    _ => scan.holders.entry(open).or_default().push(descriptor),
                }
            }
        }
        scan
    }

    /// Returns the descriptors that refer to a pipe end or socket, except those of the channel's two wardens.
    pub(super) fn holders(&self, open: FdTarget, partner: Option<u32>) -> Vec<ProcessFd> {
        let partner = partner.filter(|partner| !is_relay(*partner));
        let all = self.holders.get(&open).into_iter().flatten().copied();
        all.filter(|holder| holder.pid != std::process::id() && Some(holder.pid) != partner).collect()
    }

    /// Returns a descriptor for either end of a pipe or socket that a process running at home holds.
    pub(super) fn holder_at_home(&self, descriptor: ProcessFd) -> Option<(ProcessFd, FdTarget)> {
        let open = fd_target(descriptor)?;
        [open, opposite_end(descriptor, open)?].into_iter().find_map(|open| {
            let mut holders = self.holders(open, None).into_iter();
            Some((holders.find(|holder| warden_or_relay_of(holder.pid).is_none())?, open))
        })
    }

    /// Returns the end of a pipe or socket that a deputy's descriptor refers to, with its epoll watches, if it can be
    /// offloaded.
    pub(super) fn find_candidate(
        &self,
        descriptor: ProcessFd,
        partner: Option<u32>,
    ) -> Option<(OffloadCandidate, Vec<EpollWatch>)> {
        let target = fd_target(descriptor).filter(|_| !self.has_fds_in_flight)?;
        let opposite = opposite_end(descriptor, target)?;
        let (own, opposite_holders) = (self.holders(target, partner), self.holders(opposite, partner));
        let partner_pid = common_warden_or_relay(&opposite_holders)
            .filter(|pid| partner.is_none_or(|partner| partner == *pid))?;
        common_warden_or_relay(&own).filter(|own| *own == std::process::id())?;
        let (file, other) = (duplicate_fd(descriptor)?, duplicate_fd(opposite_holders[0])?);
        let (inbound, outbound) = kinds::capacities(target, &file, &other)?;
        let holders =
            own.iter().map(|holder| Some((*holder, is_blocking(*holder, target)?))).collect::<Option<_>>()?;
        let (epolls, watches) = self.epoll_watches(&own, target)?;
        let config = EndConfig { holders, epolls, inbound, outbound, peer_addr: kinds::peer_address(&file) };
        let candidate =
            OffloadCandidate { this_end: target, config, other_end: opposite, opposite_holders, partner_pid };
        Some((candidate, watches))
    }

    /// Returns the epoll instances that a guest can emulate and their watches on this end, or `None` if a watch cannot
    /// be emulated.
    fn epoll_watches(
        &self,
        holders: &[ProcessFd],
        open: FdTarget,
    ) -> Option<(Vec<ProcessFd>, Vec<EpollWatch>)> {
        let instances =
            self.epolls.iter().filter(|epoll| holders.iter().any(|holder| holder.pid == epoll.pid));
        let instances: Vec<_> =
            instances.map(|epoll| Some((*epoll, read_epoll_entries(*epoll)?))).collect::<Option<_>>()?;
        let (mut plain, mut watches) = (Vec::new(), Vec::new());
        for (epoll, entries) in &instances {
            let is_same = |other: &ProcessFd| {
                other != epoll && kcmp::may_be_same_file((epoll.pid, epoll.fd), (other.pid, other.fd))
            };
            let is_nested = instances.iter().any(|(outer, entries)| {
                outer.pid == epoll.pid && entries.iter().any(|entry| entry.fd == epoll.fd)
            });
            let is_plain = !is_nested && !self.epolls.iter().any(is_same);
            plain.extend(is_plain.then_some(*epoll));
            let on_this_inode = entries.iter().filter(|entry| Some(entry.inode) == open.inode());
            for EpollEntry { fd, events, data, .. } in on_this_inode {
                let watched = ProcessFd { pid: epoll.pid, fd: *fd };
                // Both ends of a pipe have the same inode.
                if holders.contains(&watched) || fd_target(watched)?.inode() != open.inode() {
                    let events =
                        u16::try_from(*events).ok().filter(|_| is_plain && holders.contains(&watched))?;
                    watches.push(EpollWatch { epoll: *epoll, fd: *fd, events, data: *data });
                }
            }
        }
        (plain.len() <= DESCRIPTORS_PER_END_MAX).then_some((plain, watches))
    }
}

/// Returns the descriptors of the selected processes of this machine.
pub(in crate::home) fn all_descriptors(is_selected: impl Fn(u32) -> bool) -> impl Iterator<Item = ProcessFd> {
    let kernel_threads: HashSet<u32> = procfs::kernel_threads().into_iter().collect();
    let pids = procfs::pids().into_iter().flatten();
    pids.filter(move |pid| !kernel_threads.contains(pid) && is_selected(*pid)).flat_map(descriptors_of)
}

pub(in crate::home) fn descriptors_of(pid: u32) -> impl Iterator<Item = ProcessFd> {
    let descriptors =
        |pid: u32| procfs::descriptors(pid).map(move |(fd, _)| ProcessFd { pid, fd }).peekable();
    let mut own = descriptors(pid);
    // A leader that has exited shows none of its threads' descriptors.
    if own.peek().is_none()
        && let Some(tid) = procfs::threads(pid).into_iter().flatten().find(|tid| *tid != pid)
    {
        return descriptors(tid);
    }
    own
}

struct EpollEntry {
    fd: i32,
    events: u64,
    data: u64,
    inode: u64,
}

/// Parses an epoll instance's fdinfo lines, such as `tfd: 5 events: 19 data: 5  pos:0 ino:1c2f sdev:8`.
fn read_epoll_entries(epoll: ProcessFd) -> Option<Vec<EpollEntry>> {
    let entry = |line: &str| {
        let value = |key: &str| line.split_once(key)?.1.split_whitespace().next();
        let hex = |key| u64::from_str_radix(value(key)?, 16).ok();
        let fd = value("tfd:")?.parse().ok()?;
        Some(EpollEntry { fd, events: hex("events:")?, data: hex("data:")?, inode: hex("ino:")? })
    };
    procfs::FdInfo::read(epoll.pid, epoll.fd).ok()?.lines("tfd").map(entry).collect()
}

/// Returns whether a descriptor is blocking. Returns `None` if it has flags that a channel does not support, or a
/// number too high for this process to restore its watches.
fn is_blocking(holder: ProcessFd, open: FdTarget) -> Option<bool> {
    let flags = fcntl_getfl(duplicate_fd(holder)?).ok()?;
    let is_both_ends = matches!(open, FdTarget::Pipe(..)) && flags.contains(OFlags::RDWR);
    let is_too_high =
        getrlimit(Resource::Nofile).current.is_some_and(|end| u64::from(holder.fd.unsigned_abs()) >= end);
    let is_unusual =
        is_both_ends || is_too_high || flags.intersects(OFlags::ASYNC | OFlags::DIRECT | OFlags::PATH);
    (!is_unusual).then_some(!flags.contains(OFlags::NONBLOCK))
}

pub(super) fn opposite_end(descriptor: ProcessFd, open: FdTarget) -> Option<FdTarget> {
    match open {
        FdTarget::Pipe(inode, writes) => Some(FdTarget::Pipe(inode, !writes)),
        FdTarget::Socket(_) => {
            Some(FdTarget::Socket(sockets::peer_of(duplicate_fd(descriptor)?)?.inode.into()))
        }
        FdTarget::Epoll => None,
    }
}

fn common_warden_or_relay(holders: &[ProcessFd]) -> Option<u32> {
    let first =
        warden_or_relay_of(holders.first()?.pid).filter(|_| holders.len() <= DESCRIPTORS_PER_END_MAX)?;
    holders.iter().all(|holder| warden_or_relay_of(holder.pid) == Some(first)).then_some(first)
}

/// Returns the process that manages this process's descriptors: its home warden, or the process itself if it is a
/// relay.
fn warden_or_relay_of(pid: u32) -> Option<u32> {
    procfs::tracer(pid).or_else(|| is_relay(pid).then_some(pid))
}

pub(in crate::home) fn fd_target(ProcessFd { pid, fd }: ProcessFd) -> Option<FdTarget> {
    FdTarget::from_proc_link(format!("/proc/{pid}/fd/{fd}").as_ref())
}

pub(super) fn duplicate_fd(ProcessFd { pid, fd }: ProcessFd) -> Option<OwnedFd> {
    pidfd::duplicate_fd(pid, fd).ok()
}

/// Returns whether passed descriptors (SCM_RIGHTS) are queued in this socket.
pub(in crate::home) fn has_queued_fds(socket: ProcessFd) -> bool {
    procfs::FdInfo::read(socket.pid, socket.fd)
        .is_ok_and(|info| info.value("scm_fds").is_some_and(|count| count != "0"))
}

/// Maximum number of descriptors for one end of a pipe or socket, and of epoll instances among its holders.
const DESCRIPTORS_PER_END_MAX: usize = 32;
