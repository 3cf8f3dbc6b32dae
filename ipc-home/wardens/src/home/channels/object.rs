//! The kernel's pipe or socket pair while one of its ends is offloaded. The warden keeps both ends open, so that no
//! reader sees end of file before the last bytes are restored, even if a program is killed.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use ipc_home::channels::protocol::{ChannelId, EpollWatch, ProcessFd};
use ipc_home::channels::queue::Capacity;
use machine::procfs;
use machine::sockets::FdTarget;
use machine::sys::epoll::edit_entry_for_fd_number;
use machine::sys::pidfd;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::fs::{Mode, OFlags};
use rustix::io::ioctl_fionread;

use super::kinds;
use super::outsiders::OutsideWriterWait;
use super::scan::{OffloadCandidate, duplicate_fd, fd_target, has_queued_fds};

#[derive(Debug)]
pub(super) struct HeldPipeOrSocket {
    pub(super) candidate: OffloadCandidate,
    read_fd: OwnedFd,
    write_fd: OwnedFd,
    /// Pidfds of the processes that hold either end of the pipe or socket pair, by PID.
    pidfds: BTreeMap<u32, OwnedFd>,
    /// An epoll instance that becomes readable when a process that holds either end exits or a third process writes
    /// to the pipe or socket.
    _fallback_trigger: OwnedFd,
}

impl HeldPipeOrSocket {
    /// Opens both ends of the pipe or socket pair. Until the result is dropped, `fallback_epoll` reports `channel` when
    /// that must fall back.
    pub(super) fn open_both_ends(
        candidate: &OffloadCandidate,
        channel: ChannelId,
        fallback_epoll: &OwnedFd,
    ) -> Option<HeldPipeOrSocket> {
        let own = candidate.config.holders.first()?.0;
        let (mut read_fd, mut write_fd) =
            (duplicate_fd(own)?, duplicate_fd(*candidate.opposite_holders.first()?)?);
        // Verify both descriptors: root is about to write to them, and the programs may have replaced them.
        let targets = [&read_fd, &write_fd].map(|file| fd_target(descriptor_in_warden(file)));
        if targets != [Some(candidate.this_end), Some(candidate.other_end)] {
            return None;
        }
        if let FdTarget::Pipe(..) = candidate.this_end {
            // Reopen the pipe, so that the flags of the programs' own descriptors stay unchanged.
            let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let path = procfs::fd_path(&read_fd);
            read_fd = rustix::fs::open(path, flags, Mode::empty()).ok()?;
            write_fd = read_fd.try_clone().ok()?;
        }
        let pids = candidate.holders().chain(&candidate.opposite_holders).map(|holder| holder.pid);
        let pidfds: BTreeMap<_, _> =
            pids.map(|pid| Some((pid, pidfd::open(pid).ok()?))).collect::<Option<_>>()?;
        let trigger = epoll::create(epoll::CreateFlags::CLOEXEC).ok()?;
        let is_read = candidate.config.inbound != Capacity::None;
        for cause in pidfds.values().chain(is_read.then_some(&read_fd)) {
            epoll::add(&trigger, cause, EventData::new_u64(0), EventFlags::IN).ok()?;
        }
        let once = EventFlags::IN | EventFlags::ONESHOT;
        epoll::add(fallback_epoll, &trigger, EventData::new_u64(channel), once).ok()?;
        let fits = !is_read || ioctl_fionread(&read_fd).ok()? <= candidate.config.inbound.bytes_max() as u64;
        let candidate = candidate.clone();
        fits.then_some(HeldPipeOrSocket { candidate, read_fd, write_fd, pidfds, _fallback_trigger: trigger })
    }

    /// Removes the programs' epoll `watches` on the pipe or socket, and takes its unread bytes. Returns `None`, leaving
    /// everything unchanged, if that fails.
    pub(super) fn drain(&self, watches: &[EpollWatch]) -> Option<Vec<u8>> {
        let removed = watches.iter().take_while(|watch| self.update_epoll_watch(watch, None).is_ok()).count();
        if removed < watches.len() {
            self.restore_watches(&watches[..removed])
                .unwrap_or_else(|error| tracing::error!(%error, "cannot restore a program's epoll entry"));
            return None;
        }
        Some(kinds::drain_unread(&self.read_fd, self.candidate.config.inbound))
    }

    /// Writes the unread bytes back to the pipe or socket, ahead of those from third processes that have closed it or write rarely, and
    /// restores the epoll watches.
    ///
    /// # Errors
    /// Returns the kernel's error. The processes that hold the end must not continue in that case.
    pub(super) fn restore_unread(
        &self,
        mut bytes: Vec<u8>,
        watches: &[EpollWatch],
        outsiders: OutsideWriterWait,
    ) -> io::Result<()> {
        let capacity = self.candidate.config.inbound;
        let may_reorder = match outsiders {
            OutsideWriterWait::WritersClosed => true,
            OutsideWriterWait::StillOpen => ioctl_fionread(&self.read_fd)? < RARE_WRITER_BYTES,
            OutsideWriterWait::Unchecked | OutsideWriterWait::Waiting => false,
        };
        if may_reorder && self.has_outside_writes() {
            bytes.extend(kinds::drain_unread(&self.read_fd, capacity));
        }
        kinds::restore_unread(&self.write_fd, capacity, &bytes)?;
        self.restore_watches(watches)
    }

    /// Returns whether the pipe or socket holds readable bytes. It was emptied when it was offloaded, so a process
    /// outside the direct channel must have written them.
    pub(super) fn has_outside_writes(&self) -> bool {
        ioctl_fionread(&self.read_fd).is_ok_and(|bytes| bytes > 0)
            && !has_queued_fds(descriptor_in_warden(&self.read_fd))
    }

    fn restore_watches(&self, watches: &[EpollWatch]) -> io::Result<()> {
        for watch in watches {
            let watched = ProcessFd { fd: watch.fd, ..watch.epoll };
            let is_held = self.candidate.holders().any(|holder| *holder == watched);
            if is_held && self.candidate.config.epolls.contains(&watch.epoll) {
                self.update_epoll_watch(watch, Some((watch.events.into(), watch.data)))?;
            }
        }
        Ok(())
    }

    /// Adds a watch to a program's epoll instance with these events and data, or removes it if `entry` is `None`.
    fn update_epoll_watch(&self, watch: &EpollWatch, entry: Option<(u32, u64)>) -> io::Result<()> {
        let process = self.pidfds.get(&watch.epoll.pid).ok_or(io::ErrorKind::NotFound)?.as_fd();
        let epoll = pidfd::get_fd(process, watch.epoll.fd);
        match epoll.and_then(|epoll| Ok((epoll, pidfd::get_fd(process, watch.fd)?))) {
            Ok((epoll, file)) => Ok(edit_entry_for_fd_number(epoll.as_fd(), file.as_fd(), watch.fd, entry)?),
            // The process has been killed.
            Err(errno) if matches!(errno.0, libc::ESRCH | libc::EBADF) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Returns the processes that hold this end and still exist.
    pub(super) fn holders(&self) -> Vec<procfs::Process> {
        let with_pidfd = self.candidate.holders().filter_map(|holder| self.pidfds.get_key_value(&holder.pid));
        // The PID of a process that has been reaped may belong to another by now.
        let existing = |(pid, process): (&u32, &OwnedFd)| {
            procfs::process(*pid).filter(|_| pidfd::send_signal(process.as_fd(), 0).is_ok())
        };
        with_pidfd.filter_map(existing).collect()
    }

    /// Kills the processes that hold this end of the pipe or socket, because its unread data could not be written back.
    pub(super) fn kill_holders(&self) {
        for process in self.candidate.holders().filter_map(|holder| self.pidfds.get(&holder.pid)) {
            // The process may have exited already.
            let _ = pidfd::send_signal(process.as_fd(), libc::SIGKILL);
        }
    }
}

fn descriptor_in_warden(file: &OwnedFd) -> ProcessFd {
    ProcessFd { pid: std::process::id(), fd: file.as_raw_fd() }
}

/// A third process that has written less than this during the whole wait for it is not blocked on the pipe, and is unlikely to
/// write just while its bytes are taken out.
const RARE_WRITER_BYTES: u64 = 4096;
