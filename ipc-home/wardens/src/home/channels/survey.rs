//! Finds which processes on this machine hold which pipes and sockets, to decide whether an end can be offloaded.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};

use ipc_home::channels::partner::{is_relay, tracer};
use ipc_home::channels::protocol::{Descriptor, EndConfig, Watch};
use machine::procfs;
use machine::sockets::{self, FdTarget};
use machine::sys::{kcmp, pidfd};
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::process::{Resource, getrlimit};

use super::kinds;

/// The result of one scan of all descriptors in `/proc`.
#[derive(Debug, Default)]
pub(in crate::home) struct Survey {
    holders: BTreeMap<FdTarget, Vec<Descriptor>>,
    epolls: Vec<Descriptor>,
    /// Whether any socket has passed descriptors queued. They cannot be identified, so any object may have another
    /// holder.
    has_fds_in_flight: bool,
}

/// An end that can be offloaded: only one family holds it, and only one family (possibly the same) holds the other end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OffloadCandidate {
    pub(super) open: FdTarget,
    pub(super) end: EndConfig,
    pub(super) opposite: FdTarget,
    pub(super) others: Vec<Descriptor>,
    /// PID of the other end's home warden, or of the relay if it holds that end.
    pub(super) warden: u32,
}

impl OffloadCandidate {
    /// Returns the family's descriptors for this end.
    pub(super) fn holders(&self) -> impl Iterator<Item = &Descriptor> {
        self.end.holders.iter().map(|(holder, _)| holder)
    }
}

impl Survey {
    pub(super) fn take() -> Survey {
        let mut survey = Survey::default();
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
            for (fd, open) in sockets::fd_targets(pid) {
                let descriptor = Descriptor { pid, fd };
                survey.has_fds_in_flight |= matches!(open, FdTarget::Socket(_)) && has_queued_fds(descriptor);
                match open {
                    FdTarget::Epoll => survey.epolls.push(descriptor),
                    _ => survey.holders.entry(open).or_default().push(descriptor),
                }
            }
        }
        survey
    }

    /// Returns the descriptors that refer to an object, except those of the channel's two wardens.
    pub(super) fn holders(&self, open: FdTarget, partner: Option<u32>) -> Vec<Descriptor> {
        let partner = partner.filter(|partner| !is_relay(*partner));
        let all = self.holders.get(&open).into_iter().flatten().copied();
        all.filter(|holder| holder.pid != std::process::id() && Some(holder.pid) != partner).collect()
    }

    /// Returns a descriptor of either end that is held by a process that is not away.
    pub(super) fn local_holder(&self, descriptor: Descriptor) -> Option<(Descriptor, FdTarget)> {
        let open = identify(descriptor)?;
        [open, opposite(descriptor, open)?].into_iter().find_map(|open| {
            Some((self.holders(open, None).into_iter().find(|holder| manager(holder.pid).is_none())?, open))
        })
    }

    /// Returns the end that a deputy's descriptor refers to, with its epoll watches, if it can be offloaded.
    pub(super) fn examine(
        &self,
        descriptor: Descriptor,
        partner: Option<u32>,
    ) -> Option<(OffloadCandidate, Vec<Watch>)> {
        let open = identify(descriptor).filter(|_| !self.has_fds_in_flight)?;
        let opposite = opposite(descriptor, open)?;
        let (own, others) = (self.holders(open, partner), self.holders(opposite, partner));
        let warden =
            common_manager(&others).filter(|warden| partner.is_none_or(|partner| partner == *warden))?;
        common_manager(&own).filter(|own| *own == std::process::id())?;
        let (file, other) = (duplicate(descriptor)?, duplicate(others[0])?);
        let (inbound, outbound) = kinds::capacities(open, &file, &other)?;
        let holders =
            own.iter().map(|holder| Some((*holder, is_blocking(*holder, open)?))).collect::<Option<_>>()?;
        let (epolls, watches) = self.watchers(&own, open)?;
        let end = EndConfig { holders, epolls, inbound, outbound, sender: kinds::sender(&file) };
        Some((OffloadCandidate { open, end, opposite, others, warden }, watches))
    }

    /// Returns the epoll instances that a guest can emulate and their watches on this end, or `None` if a watch cannot
    /// be emulated.
    fn watchers(&self, holders: &[Descriptor], open: FdTarget) -> Option<(Vec<Descriptor>, Vec<Watch>)> {
        let instances =
            self.epolls.iter().filter(|epoll| holders.iter().any(|holder| holder.pid == epoll.pid));
        let instances: Vec<_> =
            instances.map(|epoll| Some((*epoll, entries(*epoll)?))).collect::<Option<_>>()?;
        let (mut plain, mut watches) = (Vec::new(), Vec::new());
        for (epoll, entries) in &instances {
            let is_same = |other: &Descriptor| {
                other != epoll && kcmp::may_be_same_file((epoll.pid, epoll.fd), (other.pid, other.fd))
            };
            let is_nested = instances.iter().any(|(outer, entries)| {
                outer.pid == epoll.pid && entries.iter().any(|entry| entry.fd == epoll.fd)
            });
            let is_plain = !is_nested && !self.epolls.iter().any(is_same);
            plain.extend(is_plain.then_some(*epoll));
            let on_this_inode = entries.iter().filter(|entry| Some(entry.inode) == open.inode());
            for Entry { fd, events, data, .. } in on_this_inode {
                let watched = Descriptor { pid: epoll.pid, fd: *fd };
                // Both ends of a pipe have the same inode.
                if holders.contains(&watched) || identify(watched)?.inode() != open.inode() {
                    let events =
                        u16::try_from(*events).ok().filter(|_| is_plain && holders.contains(&watched))?;
                    watches.push(Watch { epoll: *epoll, fd: *fd, events, data: *data });
                }
            }
        }
        (plain.len() <= DESCRIPTORS_MAX).then_some((plain, watches))
    }
}

struct Entry {
    fd: i32,
    events: u64,
    data: u64,
    inode: u64,
}

/// Parses an epoll instance's fdinfo lines, such as `tfd: 5 events: 19 data: 5  pos:0 ino:1c2f sdev:8`.
fn entries(epoll: Descriptor) -> Option<Vec<Entry>> {
    let entry = |line: &str| {
        let value = |key: &str| line.split_once(key)?.1.split_whitespace().next();
        let hex = |key| u64::from_str_radix(value(key)?, 16).ok();
        let fd = value("tfd:")?.parse().ok()?;
        Some(Entry { fd, events: hex("events:")?, data: hex("data:")?, inode: hex("ino:")? })
    };
    read_fdinfo(epoll)?.lines().filter(|line| line.starts_with("tfd:")).map(entry).collect()
}

/// Returns whether a descriptor is blocking. Returns `None` if it has flags that a channel does not support, or a
/// number too high for this process to restore its watches.
fn is_blocking(holder: Descriptor, open: FdTarget) -> Option<bool> {
    let flags = fcntl_getfl(duplicate(holder)?).ok()?;
    let is_both_ends = matches!(open, FdTarget::Pipe(..)) && flags.contains(OFlags::RDWR);
    let is_too_high =
        getrlimit(Resource::Nofile).current.is_some_and(|end| u64::from(holder.fd.unsigned_abs()) >= end);
    let is_unusual =
        is_both_ends || is_too_high || flags.intersects(OFlags::ASYNC | OFlags::DIRECT | OFlags::PATH);
    (!is_unusual).then_some(!flags.contains(OFlags::NONBLOCK))
}

pub(super) fn opposite(descriptor: Descriptor, open: FdTarget) -> Option<FdTarget> {
    match open {
        FdTarget::Pipe(inode, writes) => Some(FdTarget::Pipe(inode, !writes)),
        FdTarget::Socket(_) => Some(FdTarget::Socket(sockets::peer_of(duplicate(descriptor)?)?.inode.into())),
        FdTarget::Epoll => None,
    }
}

fn common_manager(holders: &[Descriptor]) -> Option<u32> {
    let first = manager(holders.first()?.pid).filter(|_| holders.len() <= DESCRIPTORS_MAX)?;
    holders.iter().all(|holder| manager(holder.pid) == Some(first)).then_some(first)
}

/// Returns the process that manages this process's descriptors: its home warden, or the process itself if it is a
/// relay.
fn manager(pid: u32) -> Option<u32> {
    tracer(pid).or_else(|| is_relay(pid).then_some(pid))
}

pub(super) fn identify(Descriptor { pid, fd }: Descriptor) -> Option<FdTarget> {
    FdTarget::from_proc_link(format!("/proc/{pid}/fd/{fd}").as_ref())
}

pub(super) fn duplicate(Descriptor { pid, fd }: Descriptor) -> Option<OwnedFd> {
    pidfd::get_fd(pidfd::open(pid).ok()?.as_fd(), fd).ok()
}

/// Returns whether passed descriptors (SCM_RIGHTS) are queued in this socket.
pub(super) fn has_queued_fds(socket: Descriptor) -> bool {
    read_fdinfo(socket)
        .is_some_and(|info| procfs::parse_status(&info, "scm_fds").is_some_and(|count| count != "0"))
}

fn read_fdinfo(Descriptor { pid, fd }: Descriptor) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")).ok()
}

/// Maximum number of descriptors for one end, and of epoll instances among its holders.
const DESCRIPTORS_MAX: usize = 32;
