//! Detects the local writers of polled files with inotify.
//!
//! A write through a mapping causes no event, and need not change the modification time. But the writer must open the
//! file. Afterwards it either still has the file, which a probe reveals, or has released it, which inotify reports before the
//! kernel stops counting the writer.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use machine::procfs;
use machine::sys::lease;
use migration::pinned::PinnedFile;
use rustix::fs::inotify::{self, ReadFlags, WatchFlags};

/// An inotify watch descriptor.
pub(super) type WatchId = i32;

/// The inotify instances of one family.
#[derive(Debug)]
pub(super) struct WriterWatches {
    writes: OwnedFd,
    /// Any reader can cause these events, so each watch here reports only one. Otherwise a reader could overflow the queue.
    opens: OwnedFd,
    /// Each watch for writes, with the descriptor for its probes if the file takes leases.
    watches: HashMap<WatchId, Option<Arc<File>>>,
    /// The watch for writes of each watch for opens.
    armed: HashMap<WatchId, WatchId>,
    /// The files that have been opened since their last probe. No others are probed, because a probe delays openers.
    opened: HashSet<WatchId>,
    /// The files that have had a writer.
    written: HashSet<WatchId>,
}

impl WriterWatches {
    pub(super) fn new(user: u32) -> io::Result<WriterWatches> {
        Ok(WriterWatches {
            writes: file_cache::open_inotify(user)?,
            opens: file_cache::open_inotify(user)?,
            watches: HashMap::new(),
            armed: HashMap::new(),
            opened: HashSet::new(),
            written: HashSet::new(),
        })
    }

    /// Watches a file. Without a descriptor to `probe`, a writer that keeps it mapped is missed.
    pub(super) fn add(&mut self, inode: &PinnedFile, probe: Option<Arc<File>>) -> io::Result<WatchId> {
        let flags = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE;
        let id = inotify::add_watch(&self.writes, procfs::fd_path(inode), flags)?;
        self.watches.insert(id, probe);
        // A writer may have opened the file just before.
        self.opened.insert(id);
        Ok(id)
    }

    pub(super) fn remove(&mut self, id: WatchId) {
        self.watches.remove(&id);
        self.written.remove(&id);
        // These fail only if the kernel has removed the watch already.
        let _ = inotify::remove_watch(&self.writes, id);
        for (armed, _) in self.armed.extract_if(|_, file| *file == id) {
            let _ = inotify::remove_watch(&self.opens, armed);
        }
    }

    /// Returns whether any watched file has had a writer up to now.
    pub(super) fn has_seen_writer(&mut self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
        let mut opens = inotify::Reader::new(&self.opens, &mut buffer);
        while let Ok(event) = opens.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                self.opened.extend(self.watches.keys());
            }
            self.opened.extend(self.armed.remove(&event.wd()));
        }
        for id in std::mem::take(&mut self.opened) {
            self.probe(id);
        }
        // A writer that has gone before its probe has caused one of these events.
        let mut writes = inotify::Reader::new(&self.writes, &mut buffer);
        while (self.written.is_empty() || !writes.is_buffer_empty())
            && let Ok(event) = writes.next()
        {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                self.written.extend(self.watches.keys());
            } else if self.watches.contains_key(&event.wd()) {
                self.written.insert(event.wd());
            }
        }
        !self.written.is_empty()
    }

    /// Watches for the file's next `open`, and checks whether it is open for writing now.
    fn probe(&mut self, id: WatchId) {
        let Some(Some(file)) = self.watches.get(&id) else { return };
        match inotify::add_watch(&self.opens, procfs::fd_path(file), WatchFlags::OPEN | WatchFlags::ONESHOT) {
            Ok(armed) => _ = self.armed.insert(armed, id),
            // Without a watch, it is probed each time.
            Err(_) => _ = self.opened.insert(id),
        }
        if lease::has_writers(file.as_fd()) != Ok(false) {
            self.written.insert(id);
        }
    }
}

const EVENT_BUFFER_BYTES: usize = 4096;

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use machine::pid::LocalPid;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn any_number_of_readers_is_no_writer() {
        let paths = [(); 2].map(|()| tempfile::NamedTempFile::new_in("/dev/shm").unwrap().into_temp_path());
        let mut watches = WriterWatches::new(0).unwrap();
        for file in paths.each_ref().map(|path| File::open(path).unwrap()) {
            let inode =
                PinnedFile::from_descriptor(LocalPid::own(), file.as_raw_fd().unsigned_abs().into()).unwrap();
            watches.add(&inode, Some(Arc::new(file))).unwrap();
        }
        assert!(!watches.has_seen_writer());
        let queue = procfs::read_text("/proc/sys/fs/inotify/max_queued_events").unwrap();
        for path in paths.iter().cycle().take(queue.trim().parse::<usize>().unwrap() + 1) {
            File::open(path).unwrap();
        }
        assert!(!watches.has_seen_writer());
        let _writer = File::options().write(true).open(&paths[0]).unwrap();
        assert!(watches.has_seen_writer());
    }
}
