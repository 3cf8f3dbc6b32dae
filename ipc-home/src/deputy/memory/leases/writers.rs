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

/// The inotify instance of one family.
#[derive(Debug)]
pub(super) struct WriterWatches {
    inotify: OwnedFd,
    /// Each watch, with the descriptor for its probes if the file takes leases.
    watches: HashMap<WatchId, Option<Arc<File>>>,
    /// The files that have been opened since their last probe. No others are probed, because a probe delays openers.
    opened: HashSet<WatchId>,
    /// The files that have had a writer.
    written: HashSet<WatchId>,
}

impl WriterWatches {
    pub(super) fn new(user: u32) -> io::Result<WriterWatches> {
        let inotify = file_cache::open_inotify(user)?;
        Ok(WriterWatches {
            inotify,
            watches: HashMap::new(),
            opened: HashSet::new(),
            written: HashSet::new(),
        })
    }

    /// Watches a file. Without a descriptor to `probe`, a writer that keeps it mapped is missed.
    pub(super) fn add(&mut self, inode: &PinnedFile, probe: Option<Arc<File>>) -> io::Result<WatchId> {
        let mut flags = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE;
        flags.set(WatchFlags::OPEN, probe.is_some());
        let id = inotify::add_watch(&self.inotify, procfs::fd_path(inode), flags)?;
        self.watches.insert(id, probe);
        // A writer may have opened the file just before.
        self.opened.insert(id);
        Ok(id)
    }

    pub(super) fn remove(&mut self, id: WatchId) {
        self.watches.remove(&id);
        self.written.remove(&id);
        // This fails only if the kernel has removed the watch already.
        let _ = inotify::remove_watch(&self.inotify, id);
    }

    /// Returns whether any watched file has had a writer up to now.
    pub(super) fn has_seen_writer(&mut self) -> bool {
        self.read_events();
        if !self.opened.is_empty() {
            let has_writer = |file: &Arc<File>| lease::has_writers(file.as_fd()) != Ok(false);
            let opened = self.opened.drain();
            self.written
                .extend(opened.filter(|id| self.watches.get(id).into_iter().flatten().any(has_writer)));
            // A writer that has gone before its probe has caused another event.
            self.read_events();
        }
        !self.written.is_empty()
    }

    fn read_events(&mut self) {
        let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = reader.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                self.written.extend(self.watches.keys());
            } else if event.events() == ReadFlags::OPEN {
                self.opened.insert(event.wd());
            } else if self.watches.contains_key(&event.wd()) {
                self.written.insert(event.wd());
            }
        }
    }
}

const EVENT_BUFFER_BYTES: usize = 4096;
