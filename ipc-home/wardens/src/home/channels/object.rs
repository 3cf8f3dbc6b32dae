//! The kernel's pipe or socket pair while one of its ends is offloaded. The warden keeps both ends open, so that no
//! reader sees end of file before the last bytes are restored, even if a program is killed.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use ipc_home::channels::protocol::{ChannelId, Descriptor, Watch};
use ipc_home::channels::queue::Capacity;
use machine::sockets::FdTarget;
use machine::sys::epoll::control_as;
use machine::sys::pidfd;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::fs::{Mode, OFlags};
use rustix::io::ioctl_fionread;

use super::kinds;
use super::outsiders::Outsiders;
use super::survey::{OffloadCandidate, duplicate, has_queued_fds, identify};

#[derive(Debug)]
pub(super) struct KernelObject {
    pub(super) candidate: OffloadCandidate,
    reads: OwnedFd,
    writes: OwnedFd,
    /// Pidfds of the processes that hold either end.
    processes: BTreeMap<u32, OwnedFd>,
    /// An epoll instance that becomes readable when one of those processes exits or an outsider writes to the object.
    _alarm: OwnedFd,
}

impl KernelObject {
    /// Opens both ends of the object, and registers its alarm with `alarms` until it is dropped.
    pub(super) fn acquire(
        candidate: &OffloadCandidate,
        channel: ChannelId,
        alarms: &OwnedFd,
    ) -> Option<KernelObject> {
        let own = candidate.end.holders.first()?.0;
        let (mut reads, mut writes) = (duplicate(own)?, duplicate(*candidate.others.first()?)?);
        // Verify both descriptors: root is about to write to them, and the programs may have replaced them.
        let targets = [&reads, &writes].map(|file| identify(own_descriptor(file)));
        if targets != [Some(candidate.open), Some(candidate.opposite)] {
            return None;
        }
        if let FdTarget::Pipe(..) = candidate.open {
            // Reopen the pipe, so that the flags of the programs' own descriptors stay unchanged.
            let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
            reads = rustix::fs::open(format!("/proc/self/fd/{}", reads.as_raw_fd()), flags, Mode::empty())
                .ok()?;
            writes = reads.try_clone().ok()?;
        }
        let pids = candidate.holders().chain(&candidate.others).map(|holder| holder.pid);
        let processes: BTreeMap<_, _> =
            pids.map(|pid| Some((pid, pidfd::open(pid).ok()?))).collect::<Option<_>>()?;
        let alarm = epoll::create(epoll::CreateFlags::CLOEXEC).ok()?;
        let is_read = candidate.end.inbound != Capacity::None;
        for cause in processes.values().chain(is_read.then_some(&reads)) {
            epoll::add(&alarm, cause, EventData::new_u64(0), EventFlags::IN).ok()?;
        }
        epoll::add(alarms, &alarm, EventData::new_u64(channel), EventFlags::IN | EventFlags::ONESHOT).ok()?;
        let fits = !is_read || ioctl_fionread(&reads).ok()? <= candidate.end.inbound.bytes_max() as u64;
        fits.then(|| KernelObject { candidate: candidate.clone(), reads, writes, processes, _alarm: alarm })
    }

    /// Removes these epoll watches and drains the unread bytes. Returns `None`, leaving everything unchanged, if that
    /// fails.
    pub(super) fn drain(&self, watches: &[Watch]) -> Option<Vec<u8>> {
        let removed = watches.iter().take_while(|watch| self.control(watch, None).is_ok()).count();
        if removed < watches.len() {
            self.restore_watches(&watches[..removed])
                .unwrap_or_else(|error| tracing::error!(%error, "cannot restore an epoll registration"));
            return None;
        }
        Some(kinds::drain(&self.reads, self.candidate.end.inbound))
    }

    /// Restores the unread bytes, ahead of those of outsiders that have closed the object, and the epoll watches.
    ///
    /// # Errors
    /// Returns the kernel's error. The processes that hold the end must not continue in that case.
    pub(super) fn restore(
        &self,
        mut bytes: Vec<u8>,
        watches: &[Watch],
        outsiders: Outsiders,
    ) -> io::Result<()> {
        let capacity = self.candidate.end.inbound;
        if outsiders == Outsiders::Closed && self.has_foreign_bytes() {
            bytes.extend(kinds::drain(&self.reads, capacity));
        }
        kinds::restore(&self.writes, capacity, &bytes)?;
        self.restore_watches(watches)
    }

    /// Returns whether the object holds readable bytes. It was drained, so a third process must have written them.
    pub(super) fn has_foreign_bytes(&self) -> bool {
        ioctl_fionread(&self.reads).is_ok_and(|bytes| bytes > 0)
            && !has_queued_fds(own_descriptor(&self.reads))
    }

    fn restore_watches(&self, watches: &[Watch]) -> io::Result<()> {
        for watch in watches {
            let watched = Descriptor { fd: watch.fd, ..watch.epoll };
            let is_held = self.candidate.holders().any(|holder| *holder == watched);
            if is_held && self.candidate.end.epolls.contains(&watch.epoll) {
                self.control(watch, Some((watch.events.into(), watch.data)))?;
            }
        }
        Ok(())
    }

    /// Adds a watch to a program's epoll instance with these events and data, or removes it if `entry` is `None`.
    fn control(&self, watch: &Watch, entry: Option<(u32, u64)>) -> io::Result<()> {
        let process = self.processes.get(&watch.epoll.pid).ok_or(io::ErrorKind::NotFound)?.as_fd();
        let epoll = pidfd::get_fd(process, watch.epoll.fd);
        match epoll.and_then(|epoll| Ok((epoll, pidfd::get_fd(process, watch.fd)?))) {
            Ok((epoll, file)) => Ok(control_as(epoll.as_fd(), file.as_fd(), watch.fd, entry)?),
            // The process has been killed.
            Err(errno) if matches!(errno.0, libc::ESRCH | libc::EBADF) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Kills the processes that hold this end, because they would miss data.
    pub(super) fn kill_holders(&self) {
        for process in self.candidate.holders().filter_map(|holder| self.processes.get(&holder.pid)) {
            // The process may have exited already.
            let _ = pidfd::send_signal(process.as_fd(), libc::SIGKILL);
        }
    }
}

fn own_descriptor(file: &OwnedFd) -> Descriptor {
    Descriptor { pid: std::process::id(), fd: file.as_raw_fd() }
}
