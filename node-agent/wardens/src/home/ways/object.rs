//! The kernel's pipe or connection while an end of it is lent. The warden has both ends open, so that nobody sees an end of file
//! before the last bytes are back, also if a program is killed.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use ipc_home::ways::protocol::{Descriptor, Watch, WayId};
use ipc_home::ways::queue::Capacity;
use machine::sockets::Open;
use migration::sys::epoll::control_as;
use migration::sys::pidfd;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::fs::{Mode, OFlags};
use rustix::io::ioctl_fionread;

use super::kinds;
use super::survey::{Found, Survey, fetch, has_rights, open_as};

#[derive(Debug)]
pub(super) struct Object {
    found: Found,
    reads: OwnedFd,
    writes: OwnedFd,
    /// Of the holders of both ends.
    processes: BTreeMap<u32, OwnedFd>,
    /// Readable when one of them has ended, or an outsider has written.
    _alarm: OwnedFd,
}

impl Object {
    /// Takes hold of it, with its alarm among `alarms` until it is dropped.
    pub(super) fn seize(found: &Found, way: WayId, alarms: &OwnedFd) -> Option<Object> {
        let own = found.end.holders.first()?.0;
        let (mut reads, mut writes) = (fetch(own)?, fetch(*found.others.first()?)?);
        // Root is about to write there, and the programs may have put anything under these numbers.
        if [&reads, &writes].map(|file| open_as(ours(file))) != [Some(found.open), Some(found.opposite)] {
            return None;
        }
        if let Open::Pipe(..) = found.open {
            // The flags of the programs' descriptors are theirs.
            let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
            reads = rustix::fs::open(format!("/proc/self/fd/{}", reads.as_raw_fd()), flags, Mode::empty())
                .ok()?;
            writes = reads.try_clone().ok()?;
        }
        let pids =
            found.end.holders.iter().map(|(holder, _)| holder).chain(&found.others).map(|holder| holder.pid);
        let processes: BTreeMap<_, _> =
            pids.map(|pid| Some((pid, pidfd::open(pid).ok()?))).collect::<Option<_>>()?;
        let (alarm, is_read) =
            (epoll::create(epoll::CreateFlags::CLOEXEC).ok()?, found.end.inbound != Capacity::None);
        for cause in processes.values().chain(is_read.then_some(&reads)) {
            epoll::add(&alarm, cause, EventData::new_u64(0), EventFlags::IN).ok()?;
        }
        epoll::add(alarms, &alarm, EventData::new_u64(way), EventFlags::IN | EventFlags::ONESHOT).ok()?;
        let fits = !is_read || ioctl_fionread(&reads).ok()? <= found.end.inbound.bytes_max() as u64;
        fits.then(|| Object { found: found.clone(), reads, writes, processes, _alarm: alarm })
    }

    /// Removes these watches and takes the unread bytes out; `None`, with all as before, if that cannot be done.
    pub(super) fn drain(&self, watches: &[Watch]) -> Option<Vec<u8>> {
        let removed = watches.iter().take_while(|watch| self.control(watch, None).is_ok()).count();
        if removed < watches.len() {
            self.watch(&watches[..removed])
                .unwrap_or_else(|error| tracing::error!(%error, "a watch is lost"));
            return None;
        }
        Some(kinds::drain(&self.reads, self.found.end.inbound))
    }

    /// Gives both back.
    ///
    /// # Errors
    /// The kernel's; the holders must not go on then.
    pub(super) fn pour(&self, mut bytes: Vec<u8>, watches: &[Watch]) -> io::Result<()> {
        let capacity = self.found.end.inbound;
        if !bytes.is_empty() && self.has_had_a_visitor() {
            bytes.extend(kinds::drain(&self.reads, capacity));
        }
        kinds::pour(&self.writes, capacity, &bytes)?;
        self.watch(watches)
    }

    /// Whether somebody has written by `/proc/PID/fd` and is gone again, so that his bytes can be put behind the way's.
    fn has_had_a_visitor(&self) -> bool {
        self.has_foreign_bytes() && self.outsiders().is_empty()
    }

    /// Whether the object holds bytes that could be taken out. It was drained, so they are an outsider's.
    pub(super) fn has_foreign_bytes(&self) -> bool {
        ioctl_fionread(&self.reads).is_ok_and(|bytes| bytes > 0) && !has_rights(ours(&self.reads))
    }

    /// The descriptors of the other end that were not there when it was lent. Walks through `/proc`.
    pub(super) fn outsiders(&self) -> Vec<Descriptor> {
        let Found { opposite, warden, others, .. } = &self.found;
        let mut holders = Survey::take().holders(*opposite, Some(*warden));
        holders.retain(|holder| !others.contains(holder));
        holders
    }

    fn watch(&self, watches: &[Watch]) -> io::Result<()> {
        let end = &self.found.end;
        let is_lent = |Watch { epoll, fd, .. }: &&Watch| {
            end.epolls.contains(epoll)
                && end.holders.iter().any(|(holder, _)| *holder == Descriptor { fd: *fd, ..*epoll })
        };
        watches
            .iter()
            .filter(is_lent)
            .try_for_each(|watch| self.control(watch, Some((watch.events.into(), watch.data))))
    }

    fn control(&self, watch: &Watch, entry: Option<(u32, u64)>) -> io::Result<()> {
        let process = self.processes.get(&watch.epoll.pid).ok_or(io::ErrorKind::NotFound)?.as_fd();
        match pidfd::get_fd(process, watch.epoll.fd)
            .and_then(|epoll| Ok((epoll, pidfd::get_fd(process, watch.fd)?)))
        {
            Ok((epoll, file)) => Ok(control_as(epoll.as_fd(), file.as_fd(), watch.fd, entry)?),
            // It has been killed.
            Err(errno) if matches!(errno.0, libc::ESRCH | libc::EBADF) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Ends those who would miss bytes.
    pub(super) fn kill_holders(&self) {
        for process in self.found.end.holders.iter().filter_map(|(holder, _)| self.processes.get(&holder.pid))
        {
            // Or it is gone already.
            let _ = pidfd::send_signal(process.as_fd(), libc::SIGKILL);
        }
    }
}

fn ours(file: &OwnedFd) -> Descriptor {
    Descriptor { pid: std::process::id(), fd: file.as_raw_fd() }
}
