//! Closes descriptors that a user controls without making the caller wait.
//!
//! The last close of a file runs in the thread that causes it, and the file's owner can choose how long it takes: by
//! `SO_LINGER`, or as the server of a FUSE file system. That also holds for a Unix socket, since such files can be
//! queued in it. So these descriptors are closed on other threads. The kernel ignores `SO_LINGER` in a thread that
//! exits, so the last reference is given to one that does, and lingering sockets do not pile up threads.
//!
//! A close that is [charged](UntrustedFd::charge_to_user) to a user waits for no close of another user. A process that
//! receives descriptors bounds the threads by [receiving no more](close_backlog_since) from a user who blocks too many.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::net::sockopt::socket_type;

use super::{Errno, check, pidfd};

/// A descriptor whose close(2) a user can make block. Dropping it therefore closes it on a background thread.
#[derive(Debug)]
pub struct UntrustedFd {
    /// The wrapped descriptor. It is `None` only during `into_inner` and `drop`.
    descriptor: Option<OwnedFd>,
    closes_synchronously: bool,
    charged_uid: Option<u32>,
}

impl UntrustedFd {
    /// Wraps a descriptor that a user has sent, or a socket to which a user can send descriptors.
    #[must_use]
    pub fn new(descriptor: OwnedFd) -> UntrustedFd {
        UntrustedFd { descriptor: Some(descriptor), closes_synchronously: false, charged_uid: None }
    }

    /// Wraps a descriptor whose close cannot block, for code that handles both kinds. It is closed synchronously.
    #[must_use]
    pub fn trusted(descriptor: OwnedFd) -> UntrustedFd {
        UntrustedFd { descriptor: Some(descriptor), closes_synchronously: true, charged_uid: None }
    }

    /// Attributes the descriptor to the user who can make its close block, so that it delays no close of another user.
    #[must_use]
    pub fn charge_to_user(mut self, uid: u32) -> UntrustedFd {
        self.charged_uid = Some(uid);
        self
    }

    /// Returns the descriptor. The caller becomes responsible for closing it.
    #[must_use]
    pub fn into_inner(mut self) -> OwnedFd {
        self.descriptor.take().unwrap_or_else(|| unreachable!("the descriptor is taken only once"))
    }
}

impl Deref for UntrustedFd {
    type Target = OwnedFd;

    fn deref(&self) -> &OwnedFd {
        self.descriptor
            .as_ref()
            .unwrap_or_else(|| unreachable!("the descriptor is taken only when the wrapper is consumed"))
    }
}

impl AsFd for UntrustedFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        OwnedFd::as_fd(self)
    }
}

impl AsRawFd for UntrustedFd {
    fn as_raw_fd(&self) -> RawFd {
        OwnedFd::as_raw_fd(self)
    }
}

impl Drop for UntrustedFd {
    fn drop(&mut self) {
        match self.descriptor.take().filter(|_| !self.closes_synchronously) {
            Some(socket) if socket_type(&socket).is_ok() => close_socket(socket, self.charged_uid),
            Some(file) => close_file(file, self.charged_uid),
            None => {}
        }
    }
}

/// Returns since when [`BACKLOG_THREADS_MIN`] or more closes of a user's files have been under way, if they are now.
#[must_use]
pub fn close_backlog_since(uid: u32) -> Option<Instant> {
    close_queues().get(&Some(uid))?.backlog_since
}

/// Returns whether any user has [`BACKLOG_THREADS_MIN`] or more files whose close has not finished.
#[must_use]
pub fn has_close_backlog() -> bool {
    close_queues().values().any(|closes| closes.backlog_since.is_some())
}

/// The files of one user that are being closed.
#[derive(Default)]
struct CloseQueue {
    fds_to_close: Vec<OwnedFd>,
    closer_threads: usize,
    backlog_since: Option<Instant>,
}

impl CloseQueue {
    fn set_closer_threads(&mut self, threads: usize) {
        self.closer_threads = threads;
        let since = self.backlog_since;
        self.backlog_since = (threads >= BACKLOG_THREADS_MIN).then(|| since.unwrap_or_else(Instant::now));
    }
}

fn close_queues() -> MutexGuard<'static, BTreeMap<Option<u32>, CloseQueue>> {
    static CLOSE_QUEUES: Mutex<BTreeMap<Option<u32>, CloseQueue>> = Mutex::new(BTreeMap::new());
    CLOSE_QUEUES.lock()
}

/// Closes a file on its own thread, because any close may block, not only the last. Beyond [`CLOSER_THREADS_MAX`], or
/// if no thread can be started, the file waits for the next free thread of its user.
fn close_file(file: OwnedFd, user: Option<u32>) {
    let next = move || {
        let mut all = close_queues();
        let own = all.get_mut(&user)?;
        let file = own.fds_to_close.pop();
        own.set_closer_threads(own.closer_threads - usize::from(file.is_none()));
        if own.closer_threads == 0 {
            all.remove(&user);
        }
        file
    };
    let mut all = close_queues();
    let own = all.entry(user).or_default();
    own.fds_to_close.push(file);
    if own.closer_threads < CLOSER_THREADS_MAX
        && spawn_closer_thread(move || std::iter::from_fn(next).for_each(drop)).is_ok()
    {
        own.set_closer_threads(own.closer_threads + 1);
    }
}

/// Queues a socket for closing. Each user's sockets are closed in batches, so that the threads keep up with any rate of
/// connections.
fn close_socket(socket: OwnedFd, user: Option<u32>) {
    static SOCKETS_TO_CLOSE: Mutex<BTreeMap<Option<u32>, Vec<OwnedFd>>> = Mutex::new(BTreeMap::new());
    let pending = || SOCKETS_TO_CLOSE.lock();
    let take = move || pending().remove(&user).unwrap_or_default();
    let is_first = {
        let mut pending = pending();
        let batch = pending.entry(user).or_default();
        batch.push(socket);
        batch.len() == 1
    };
    if is_first && spawn_closer_thread(move || close_via_thread_exit(take())).is_err() {
        drop(take());
    }
}

/// Closes the sockets while another thread holds copies of them, and then lets that thread exit.
fn close_via_thread_exit(sockets: Vec<OwnedFd>) {
    let numbers: Vec<RawFd> = sockets.iter().map(AsRawFd::as_raw_fd).collect();
    let ((copying, copied), (closing, closed)) = (mpsc::channel::<()>(), mpsc::channel::<()>());
    // If any of this fails, the sockets are closed by this thread, which may then linger.
    let _ = spawn_closer_thread(move || {
        let _ = hold_fds_until_thread_exit(&numbers);
        drop(copying);
        let _ = closed.recv();
    });
    let _ = copied.recv_timeout(CLOSER_FD_COPY_TIMEOUT);
    drop(sockets);
    drop(closing);
}

/// Gives the calling thread a descriptor table of its own, with copies of these descriptors and no others.
fn hold_fds_until_thread_exit(numbers: &[RawFd]) -> Result<(), Errno> {
    // SAFETY: no memory is passed. The table of the other threads is unchanged; this thread owns none of its
    // descriptors and uses none until it exits.
    check(unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_UNSHARE) })?;
    let process = pidfd::open(std::process::id())?;
    numbers.iter().try_for_each(|number| {
        let _closed_at_exit = pidfd::get_fd(process.as_fd(), *number)?.into_raw_fd();
        Ok(())
    })
}

fn spawn_closer_thread(work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    thread::Builder::new().name("close".into()).stack_size(CLOSER_STACK_BYTES).spawn(work).map(drop)
}

/// Timeout for a helper thread to get its own copies of the sockets that are being closed. Unsharing its descriptor
/// table closes copies of other descriptors, which may block.
const CLOSER_FD_COPY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of threads that close one user's files in the background. The threads belong to root, so the rlimits
/// of the user who blocks them do not apply.
const CLOSER_THREADS_MAX: usize = 1024;

/// The number of threads closing one user's files at which no more descriptors are received from that user. It is far
/// enough below the thread limit for a few more messages of 253 descriptors.
pub const BACKLOG_THREADS_MIN: usize = 256;

const CLOSER_STACK_BYTES: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::sys::fds;

    /// Returns a Unix socket whose queue holds the last reference to a lingering TCP socket, its peer, and the listener
    /// that keeps the TCP socket lingering.
    fn with_lingering_socket() -> (OwnedFd, UnixStream, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut lingering = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        lingering.set_nonblocking(true).unwrap();
        while lingering.write(&[0; 1 << 16]).is_ok() {}
        rustix::net::sockopt::set_socket_linger(&lingering, Some(Duration::from_secs(3600))).unwrap();
        let (local, peer) = UnixStream::pair().unwrap();
        fds::send(peer.as_fd(), b"x", Some(lingering.as_fd())).unwrap();
        peer.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        (local.into(), peer, listener)
    }

    #[test]
    fn a_socket_that_lingers_blocks_no_thread() {
        let (local, mut peer, _listener) = with_lingering_socket();
        let (done, is_done) = mpsc::channel();
        thread::spawn(move || {
            close_via_thread_exit(vec![local]);
            done.send(()).unwrap();
        });
        is_done.recv_timeout(TEST_TIMEOUT).unwrap();
        assert_eq!(peer.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    }

    #[test]
    fn sockets_and_files_are_closed() {
        let (reader, writer) = std::io::pipe().unwrap();
        let (local, peer) = UnixStream::pair().unwrap();
        drop([writer.into(), local.into()].map(UntrustedFd::new));
        assert_eq!(reader.chain(peer).read(&mut [0]).unwrap(), 0);
    }

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);
}
