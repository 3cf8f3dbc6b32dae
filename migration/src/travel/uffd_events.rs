//! Reads userfaultfd events: missing pages, forks and, on older kernels, write faults.
//!
//! If the kernel does not [track writes](kernel::has_async_write_tracking) asynchronously, a program blocks on its
//! first write to each protected page. A dedicated thread resolves these faults, because the warden's other threads
//! also write to the program's memory and would deadlock on their own faults.

use std::collections::VecDeque;
use std::io::{PipeReader, PipeWriter, Write, pipe};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread;

use machine::sys::uffd::{self, Event};
use machine::sys::{Errno, kernel};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::travel::pages::PAGE;

/// The events of one userfaultfd, in order. The memory is unregistered once this value and all duplicates of the
/// descriptor are dropped.
#[derive(Debug)]
pub struct UffdEvents {
    uffd: Arc<OwnedFd>,
    fault_thread: Option<WriteFaultThread>,
}

/// Handle to the thread that resolves write faults and queues all other events. Used only on older kernels.
#[derive(Debug)]
struct WriteFaultThread {
    other_events: Arc<Mutex<VecDeque<Event>>>,
    /// Readable while the queue is not empty.
    wake_fd: PipeReader,
    /// Closing this pipe stops the thread.
    _shutdown: PipeWriter,
}

impl UffdEvents {
    /// Starts reading events from `uffd`.
    ///
    /// # Errors
    /// Fails if a pipe or the thread cannot be created.
    pub fn new(uffd: OwnedFd) -> std::io::Result<UffdEvents> {
        let uffd = Arc::new(uffd);
        let fault_thread =
            if kernel::has_async_write_tracking() { None } else { Some(WriteFaultThread::spawn(&uffd)?) };
        Ok(UffdEvents { uffd, fault_thread })
    }

    /// Returns the userfaultfd.
    #[must_use]
    pub fn uffd(&self) -> BorrowedFd<'_> {
        self.uffd.as_fd()
    }

    /// Returns a descriptor that is readable when [`UffdEvents::next`] has an event.
    #[must_use]
    pub fn poll_fd(&self) -> BorrowedFd<'_> {
        self.fault_thread.as_ref().map_or(self.uffd.as_fd(), |fault_thread| fault_thread.wake_fd.as_fd())
    }

    /// Returns the next event, or `None` if none is pending. Ordering is preserved: if the kernel reported an event
    /// before something else happened, the event is available by the time the caller learns of the latter.
    ///
    /// # Errors
    /// Returns the errno of reading the userfaultfd.
    pub fn next(&self) -> Result<Option<Event>, Errno> {
        let Some(WriteFaultThread { other_events: queue, wake_fd: ready, .. }) = &self.fault_thread else {
            return uffd::next_event(self.uffd.as_fd());
        };
        let mut queue = queue.lock();
        let next = queue.pop_front();
        if next.is_some() {
            // The pipe holds one byte per queued event, so this read does not block.
            let _ = std::io::Read::read(&mut &*ready, &mut [0]);
        }
        Ok(next)
    }
}

impl WriteFaultThread {
    fn spawn(uffd: &Arc<OwnedFd>) -> std::io::Result<WriteFaultThread> {
        let (ready, notify) = pipe()?;
        let (shutdown, shutdown_writer) = pipe()?;
        let queue = Arc::new(Mutex::new(VecDeque::new()));
        let (uffd, thread_queue) = (Arc::clone(uffd), Arc::clone(&queue));
        thread::Builder::new()
            .name("writes".to_owned())
            .spawn(move || handle_events(&uffd, &shutdown, &thread_queue, notify))?;
        Ok(WriteFaultThread { other_events: queue, wake_fd: ready, _shutdown: shutdown_writer })
    }
}

/// Resolves write faults immediately and queues all other events.
fn handle_events(
    uffd: &OwnedFd,
    shutdown: &PipeReader,
    queue: &Mutex<VecDeque<Event>>,
    mut notify: PipeWriter,
) {
    let mut waiting = Vec::new();
    loop {
        let mut polled = [PollFd::new(uffd, PollFlags::IN), PollFd::new(shutdown, PollFlags::IN)];
        // Retry on a timer, because a fork in progress may finish without another event.
        let retry_delay = Timespec { tv_sec: 0, tv_nsec: 1_000_000 };
        let timeout = Some(&retry_delay).filter(|_| !waiting.is_empty());
        let has_failed = poll(&mut polled, timeout).is_err_and(|error| error != rustix::io::Errno::INTR);
        let is_closed = polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP);
        if has_failed || is_closed || !polled[1].revents().is_empty() {
            return;
        }
        let mut queued = queue.lock();
        while let Ok(Some(event)) = uffd::next_event(uffd.as_fd()) {
            match event {
                Event::WriteFault(addr) => waiting.push(addr & !(PAGE - 1)),
                other => {
                    queued.push_back(other);
                    if notify.write_all(&[0]).is_err() {
                        return;
                    }
                }
            }
        }
        drop(queued);
        // Retry on EAGAIN, which means that a fork is in progress. After any other error the page is no longer
        // protected.
        waiting.retain(|page| {
            uffd::write_protect(uffd.as_fd(), *page, PAGE, false).is_err_and(|errno| errno.0 == libc::EAGAIN)
        });
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use machine::sys::pagemap::{self, PAGE_IS_WRITTEN, PRESENT, Query};
    use machine::sys::uffd::{RegisterMode, UffdUse};

    /// Returns the indexes of the pages that were written since they were installed or last protected.
    fn written(pagemap: &File, start: u64, protect: Option<BorrowedFd<'_>>) -> Vec<u64> {
        let query = Query { all_of: PRESENT | PAGE_IS_WRITTEN, write_protect: protect, ..Query::default() };
        let found = pagemap::scan(pagemap, start, start + PAGES * PAGE, query).unwrap();
        found
            .iter()
            .flat_map(|run| (run.start..run.end).step_by(4096).map(|at| (at - start) / PAGE))
            .collect()
    }

    #[test]
    #[ignore = "needs root"]
    fn written_pages_are_dirty_and_installed_pages_are_clean() {
        let memory = uffd::map_unpopulated(usize::try_from(PAGES * PAGE).unwrap());
        let start = memory.as_ptr() as u64;
        let events = UffdEvents::new(uffd::open(libc::O_NONBLOCK).unwrap()).unwrap();
        uffd::enable_features(events.uffd(), UffdUse::ServePages).unwrap();
        uffd::register(events.uffd(), start, PAGES * PAGE, RegisterMode::MissingAndWrites).unwrap();
        for page in 0..PAGES {
            uffd::copy_pages(events.uffd(), start + page * PAGE, &[7; 4096], page != 3).unwrap();
        }
        let pagemap = File::open("/proc/self/pagemap").unwrap();
        assert_eq!(written(&pagemap, start, None), [3]);
        memory[5 * 4096] = 1;
        assert_eq!(written(&pagemap, start, Some(events.uffd())), [3, 5]);
        assert!(written(&pagemap, start, None).is_empty());
        memory[4096] = 1;
        assert_eq!(written(&pagemap, start, None), [1]);
        assert_eq!(memory[6 * 4096], 7);
    }

    const PAGES: u64 = 8;
}
