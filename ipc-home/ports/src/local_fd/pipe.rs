//! Operations on pipes and FIFOs.
//!
//! Every operation except `poll` takes the pipe's lock, even with `O_NONBLOCK`, and any process that has the pipe can
//! hold that lock indefinitely in a `splice` that waits for a socket. The operations therefore run on
//! [blocking threads](blocking) that are charged to the pipe's user.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::Bytes;
use machine::procfs;
use machine::sys::untrusted::UntrustedFd;
use rustix::buffer::spare_capacity;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::read::READ_CHUNK_BYTES;
use super::{LocalFd, ReadOutcome};
use crate::blocking;

impl LocalFd {
    /// Reads from the pipe; returns `None` if it is empty. If this is cancelled, the next call returns the data.
    pub(super) async fn read_pipe(&self) -> io::Result<Option<ReadOutcome>> {
        let mut pending_read = self.pending_read.lock().await;
        loop {
            let is_new = pending_read.is_none();
            let thread = match &mut *pending_read {
                Some(thread) => thread,
                None => {
                    let read = self.nonblocking_call(OFlags::RDONLY, read_chunk);
                    pending_read.insert(blocking::spawn_for_user(self.uid, read).await)
                }
            };
            let read = thread.await;
            *pending_read = None;
            match read? {
                Ok(bytes) if bytes.is_empty() => return Ok(Some(ReadOutcome::Eof)),
                Ok(bytes) => return Ok(Some(ReadOutcome::Message(bytes, Vec::new()))),
                Err(Errno::AGAIN) if is_new => return Ok(None),
                Err(Errno::AGAIN) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    /// Writes as many of `bytes` as fit into the pipe, and returns their number.
    pub(super) async fn write_pipe(&self, bytes: &[u8]) -> io::Result<Result<usize, Errno>> {
        let bytes = bytes.to_vec();
        let write = self.nonblocking_call(OFlags::WRONLY, move |pipe| rustix::io::write(pipe, &bytes));
        let written = blocking::spawn_for_user(self.uid, write).await.await?;
        // Opening a FIFO that has no reader fails with `ENXIO`.
        Ok(written.map_err(|errno| if errno == Errno::NXIO { Errno::PIPE } else { errno }))
    }

    /// Returns whether all that was written to this pipe has been read.
    pub(crate) async fn is_drained(&self) -> io::Result<bool> {
        let pipe = Arc::clone(self.descriptor.get_ref());
        blocking::run_for_user(self.uid, move || Ok(rustix::io::ioctl_fionread(&pipe)? == 0)).await
    }

    /// Closes this pipe and, unlike dropping it, waits for the close to finish.
    pub(crate) async fn close(self) -> io::Result<()> {
        let (pipe, uid) = (Arc::clone(self.descriptor.get_ref()), self.uid);
        drop(self);
        let close = move || drop(Arc::into_inner(pipe).map(UntrustedFd::into_inner));
        Ok(blocking::spawn_for_user(uid, close).await.await?)
    }

    /// Returns a closure that applies `work` to a descriptor with `O_NONBLOCK`. All copies of a descriptor share that
    /// flag, so a pipe that a program has passed is opened anew.
    fn nonblocking_call<T, W>(&self, access: OFlags, work: W) -> impl FnOnce() -> Result<T, Errno> + use<T, W>
    where
        W: FnOnce(&OwnedFd) -> Result<T, Errno>,
    {
        let (pipe, is_passed) = (Arc::clone(self.descriptor.get_ref()), self.is_passed_fd);
        move || if is_passed { work(&open_pipe(&pipe, access)?) } else { work(&pipe) }
    }
}

/// Opens the pipe or FIFO behind a descriptor again, with `O_NONBLOCK`. This can block on the kernel's mutex of the
/// pipe.
pub(crate) fn open_pipe(file: &OwnedFd, access: OFlags) -> Result<OwnedFd, Errno> {
    rustix::fs::open(procfs::fd_path(file), access | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())
}

fn read_chunk(pipe: &OwnedFd) -> Result<Bytes, Errno> {
    let mut buffer = Vec::with_capacity(READ_CHUNK_BYTES);
    rustix::io::read(pipe, spare_capacity(&mut buffer))?;
    Ok(Bytes::copy_from_slice(&buffer))
}
