//! Finds which processes on this machine hold which pipes and sockets, to decide whether an end can be offloaded.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};

use ipc_home::ways::protocol::{Descriptor, End, Watch};
use ipc_home::ways::talk::{is_relay, tracer};
use machine::sockets::{self, Open};
use migration::procfs;
use migration::sys::{kcmp, pidfd};
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::process::{Resource, getrlimit};

use super::kinds;

/// The result of one scan of all descriptors in `/proc`.
#[derive(Debug, Default)]
pub(in crate::home) struct Survey {
    holders: BTreeMap<Open, Vec<Descriptor>>,
    epolls: Vec<Descriptor>,
    /// Whether any socket has passed descriptors queued. They cannot be identified, so any object may have another
    /// holder.
    has_rights_in_flight: bool,
}

/// An end that can be offloaded: only one family holds it, and only one family (possibly the same) holds the other end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) open: Open,
    pub(super) end: End,
    pub(super) opposite: Open,
    pub(super) others: Vec<Descriptor>,
    /// PID of the other end's home warden, or of the relay if it holds that end.
    pub(super) warden: u32,
}

impl Survey {
    pub(super) fn take() -> Survey {
        let mut survey = Survey::default();
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
            for (fd, open) in sockets::open_in(pid) {
                let descriptor = Descriptor { pid, fd };
                survey.has_rights_in_flight |= matches!(open, Open::Socket(_)) && has_rights(descriptor);
                if open == Open::Epoll {
                    &mut survey.epolls
                } else {
                    survey.holders.entry(open).or_default()
                }
                .push(descriptor);
            }
        }
        survey
    }

    /// Returns the descriptors that refer to an object, except those of the channel's two wardens.
    pub(super) fn holders(&self, open: Open, partner: Option<u32>) -> Vec<Descriptor> {
        let partner = partner.filter(|partner| !is_relay(*partner));
        let all = self.holders.get(&open).into_iter().flatten().copied();
        all.filter(|holder| holder.pid != std::process::id() && Some(holder.pid) != partner).collect()
    }

    /// Returns a descriptor of either end that is held by a process that is not away.
    pub(super) fn stranger(&self, descriptor: Descriptor) -> Option<(Descriptor, Open)> {
        let open = open_as(descriptor)?;
        [open, opposite(descriptor, open)?].into_iter().find_map(|open| {
            Some((self.holders(open, None).into_iter().find(|holder| keeper(holder.pid).is_none())?, open))
        })
    }

    /// Returns the end that a deputy's descriptor refers to, with its epoll watches, if it can be offloaded.
    pub(super) fn examine(
        &self,
        descriptor: Descriptor,
        partner: Option<u32>,
    ) -> Option<(Found, Vec<Watch>)> {
        let open = open_as(descriptor).filter(|_| !self.has_rights_in_flight)?;
        let opposite = opposite(descriptor, open)?;
        let (own, others) = (self.holders(open, partner), self.holders(opposite, partner));
        let warden =
            common_keeper(&others).filter(|warden| partner.is_none_or(|partner| partner == *warden))?;
        common_keeper(&own).filter(|own| *own == std::process::id())?;
        let (file, other) = (fetch(descriptor)?, fetch(others[0])?);
        let (inbound, outbound) = kinds::capacities(open, &file, &other)?;
        let holders =
            own.iter().map(|holder| Some((*holder, blocks(*holder, open)?))).collect::<Option<_>>()?;
        let (epolls, watches) = self.watchers(&own, open)?;
        let end = End { holders, epolls, inbound, outbound, sender: kinds::sender(&file) };
        Some((Found { open, end, opposite, others, warden }, watches))
    }

    /// Returns the epoll instances that a guest can emulate and their watches on this end, or `None` if a watch cannot
    /// be emulated.
    fn watchers(&self, holders: &[Descriptor], open: Open) -> Option<(Vec<Descriptor>, Vec<Watch>)> {
        let theirs = self.epolls.iter().filter(|epoll| holders.iter().any(|holder| holder.pid == epoll.pid));
        let theirs: Vec<_> = theirs.map(|epoll| Some((*epoll, entries(*epoll)?))).collect::<Option<_>>()?;
        let (mut plain, mut watches) = (Vec::new(), Vec::new());
        for (epoll, entries) in &theirs {
            let is_same = |other: &Descriptor| {
                other != epoll && kcmp::may_be_same_file((epoll.pid, epoll.fd), (other.pid, other.fd))
            };
            let is_nested = theirs.iter().any(|(outer, entries)| {
                outer.pid == epoll.pid && entries.iter().any(|entry| entry.fd == epoll.fd)
            });
            let is_plain = !is_nested && !self.epolls.iter().any(is_same);
            plain.extend(is_plain.then_some(*epoll));
            for Entry { fd, events, data, .. } in
                entries.iter().filter(|entry| Some(entry.inode) == open.inode())
            {
                let watched = Descriptor { pid: epoll.pid, fd: *fd };
                // Both ends of a pipe have the same inode.
                if holders.contains(&watched) || open_as(watched)?.inode() != open.inode() {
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
        Some(Entry {
            fd: value("tfd:")?.parse().ok()?,
            events: hex("events:")?,
            data: hex("data:")?,
            inode: hex("ino:")?,
        })
    };
    info(epoll)?.lines().filter(|line| line.starts_with("tfd:")).map(entry).collect()
}

/// Returns whether a descriptor is blocking. Returns `None` if it has flags that a channel does not support, or a
/// number too high for this process to restore its watches.
fn blocks(holder: Descriptor, open: Open) -> Option<bool> {
    let flags = fcntl_getfl(fetch(holder)?).ok()?;
    let is_both_ends = matches!(open, Open::Pipe(..)) && flags.contains(OFlags::RDWR);
    let is_too_high =
        getrlimit(Resource::Nofile).current.is_some_and(|end| u64::from(holder.fd.unsigned_abs()) >= end);
    let is_unusual =
        is_both_ends || is_too_high || flags.intersects(OFlags::ASYNC | OFlags::DIRECT | OFlags::PATH);
    (!is_unusual).then_some(!flags.contains(OFlags::NONBLOCK))
}

pub(super) fn opposite(descriptor: Descriptor, open: Open) -> Option<Open> {
    match open {
        Open::Pipe(inode, writes) => Some(Open::Pipe(inode, !writes)),
        Open::Socket(_) => Some(Open::Socket(sockets::peer_of(fetch(descriptor)?)?.inode.into())),
        Open::Epoll => None,
    }
}

fn common_keeper(holders: &[Descriptor]) -> Option<u32> {
    let first = keeper(holders.first()?.pid).filter(|_| holders.len() <= DESCRIPTORS_MAX)?;
    holders.iter().all(|holder| keeper(holder.pid) == Some(first)).then_some(first)
}

/// Returns the process that manages this process's descriptors: its home warden, or the process itself if it is a
/// relay.
fn keeper(pid: u32) -> Option<u32> {
    tracer(pid).or_else(|| is_relay(pid).then_some(pid))
}

pub(super) fn open_as(Descriptor { pid, fd }: Descriptor) -> Option<Open> {
    Open::at(format!("/proc/{pid}/fd/{fd}").as_ref())
}

pub(super) fn fetch(Descriptor { pid, fd }: Descriptor) -> Option<OwnedFd> {
    pidfd::get_fd(pidfd::open(pid).ok()?.as_fd(), fd).ok()
}

/// Returns whether passed descriptors (SCM_RIGHTS) are queued in this socket.
pub(super) fn has_rights(socket: Descriptor) -> bool {
    info(socket).is_some_and(|info| procfs::parse_status(&info, "scm_fds").is_some_and(|count| count != "0"))
}

fn info(Descriptor { pid, fd }: Descriptor) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")).ok()
}

/// Maximum number of descriptors for one end, and of epoll instances among its holders.
const DESCRIPTORS_MAX: usize = 32;
