//! Copies a program's output from its pipe into the record.
//!
//! Any process that has the pipe can keep it locked in `splice`, and `read` and `close` then wait without a limit. So
//! they run on a separate thread, and the parent's own remains free to enforce the time limit. A stream without output
//! needs no thread.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use machine::procfs;
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::output::OutputWriter;

/// The state of the copying of an attempt's streams.
#[derive(Debug)]
pub(super) struct CopyProgress {
    dropped_bytes: AtomicU64,
    /// The number of streams from which bytes have been read, and not stored yet.
    busy_count: AtomicU32,
}

impl CopyProgress {
    pub(super) fn new(dropped_bytes: u64) -> Arc<CopyProgress> {
        Arc::new(CopyProgress { dropped_bytes: dropped_bytes.into(), busy_count: 0.into() })
    }

    /// Returns the number of bytes that could not be stored.
    pub(super) fn dropped_bytes(&self) -> u64 {
        self.dropped_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether all that has been written to the pipes is stored.
    pub(super) fn is_stored(&self, pipes: &[OwnedFd]) -> bool {
        !pipes.iter().any(|pipe| events(pipe, Some(&Timespec::default())).contains(PollFlags::IN))
            && self.busy_count.load(Ordering::SeqCst) == 0
    }

    pub(super) async fn wait_until_stored(&self, pipes: &[OwnedFd]) {
        while !self.is_stored(pipes) {
            sleep(STORED_POLL_INTERVAL).await;
        }
    }
}

/// Stores one stream of the program until its end, and returns its length.
pub(super) async fn copy_output(
    pipe: AsyncFd<OwnedFd>,
    writer: OutputWriter,
    progress: Arc<CopyProgress>,
) -> usize {
    let mut copier = Copier { writer, progress, buffer: Vec::new(), total: 0 };
    while let Ok(mut ready) = pipe.readable().await {
        let events = events(pipe.get_ref(), Some(&Timespec::default()));
        if events.contains(PollFlags::IN) {
            match CopyThread::spawn() {
                Ok(thread) => return thread.copy(pipe.into_inner(), copier).await,
                // At the limit on processes, a risk to the time limit is better than a program that cannot write.
                Err(_) => drop(copier.copy_once(pipe.get_ref())),
            }
        } else if events.is_empty() {
            ready.clear_ready();
        } else {
            // An empty pipe without writers cannot stay locked.
            break;
        }
    }
    copier.total
}

/// Polls a pipe, which does not take its lock.
fn events(pipe: &OwnedFd, timeout: Option<&Timespec>) -> PollFlags {
    let mut polled = [PollFd::new(pipe, PollFlags::IN)];
    while poll(&mut polled, timeout) == Err(Errno::INTR) {}
    polled[0].revents()
}

struct Copier {
    writer: OutputWriter,
    progress: Arc<CopyProgress>,
    buffer: Vec<u8>,
    total: usize,
}

impl Copier {
    /// Waits for output and stores it. Returns false at the end of the stream.
    fn copy_once(&mut self, pipe: &OwnedFd) -> bool {
        events(pipe, None);
        self.progress.busy_count.fetch_add(1, Ordering::SeqCst);
        let has_more = self.read_and_store(pipe);
        self.progress.busy_count.fetch_sub(1, Ordering::SeqCst);
        has_more
    }

    fn read_and_store(&mut self, pipe: &OwnedFd) -> bool {
        self.buffer.clear();
        self.buffer.reserve(BUFFER_BYTES);
        match rustix::io::read(pipe, spare_capacity(&mut self.buffer)) {
            Ok(length @ 1..) => {
                self.progress.dropped_bytes.fetch_add(self.writer.write(&self.buffer), Ordering::Relaxed);
                self.total += length;
                true
            }
            other => other == Err(Errno::INTR),
        }
    }
}

/// A thread that waits for a pipe to copy.
struct CopyThread {
    work: mpsc::Sender<(OwnedFd, Copier)>,
    /// The length of the stream, and the thread's ID.
    result: oneshot::Receiver<(usize, u32)>,
}

impl CopyThread {
    fn spawn() -> io::Result<CopyThread> {
        let ((work, received), (done, result)) = (mpsc::channel::<(OwnedFd, Copier)>(), oneshot::channel());
        thread::Builder::new().spawn(move || {
            let Ok((pipe, mut copier)) = received.recv() else { return };
            while copier.copy_once(&pipe) {}
            let total = copier.total;
            drop((pipe, copier));
            let _ = done.send((total, rustix::thread::gettid().as_raw_pid().cast_unsigned()));
        })?;
        Ok(CopyThread { work, result })
    }

    /// Returns the length of the stream once the thread is gone, because a parent with threads cannot be reused.
    async fn copy(self, pipe: OwnedFd, copier: Copier) -> usize {
        // The thread does not exit before it has received this.
        let _ = self.work.send((pipe, copier));
        let Ok((total, tid)) = self.result.await else { return usize::MAX };
        while procfs::has_thread("self", tid) {
            thread::yield_now();
        }
        total
    }
}

const STORED_POLL_INTERVAL: Duration = Duration::from_millis(1);

const BUFFER_BYTES: usize = 64 << 10;
