//! Detects the writers of polled files on tmpfs, where a write through a mapping need not change the modification time.
//!
//! A writer must open the file. Afterwards it either still has the file, which a probe reveals, or has released it, which
//! inotify reports before the kernel stops counting the writer.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use machine::procfs;
use machine::sys::lease;
use parking_lot::Mutex;
use rustix::fs::inotify::{self, ReadFlags, WatchFlags};

/// The inotify instance of one family.
#[derive(Debug)]
pub(super) struct WriterWatches {
    inotify: OwnedFd,
    /// The events that have been read, by watch.
    events: Mutex<HashMap<i32, ReadFlags>>,
}

/// The watch on one file.
#[derive(Debug)]
pub(super) struct WriterWatch {
    watches: Arc<WriterWatches>,
    id: i32,
    /// Stays open, because opening it for each probe would cause the next.
    file: File,
}

impl WriterWatches {
    pub(super) fn new(user: u32) -> io::Result<Arc<WriterWatches>> {
        Ok(Arc::new(WriterWatches { inotify: file_cache::open_inotify(user)?, events: Mutex::default() }))
    }

    pub(super) fn watch(self: &Arc<Self>, file: File) -> io::Result<WriterWatch> {
        let mut events = self.events.lock();
        let flags = WatchFlags::OPEN | WatchFlags::CLOSE_WRITE;
        let id = inotify::add_watch(&self.inotify, procfs::fd_path(&file), flags)?;
        // A writer may have opened the file just before.
        events.insert(id, ReadFlags::OPEN);
        Ok(WriterWatch { watches: Arc::clone(self), id, file })
    }

    /// Returns whether a watch has had this event since the last such call.
    fn take_event(&self, id: i32, wanted: ReadFlags) -> bool {
        let (mut events, mut buffer) = (self.events.lock(), [MaybeUninit::uninit(); EVENT_BUFFER_BYTES]);
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = reader.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                events.values_mut().for_each(|seen| *seen |= ReadFlags::CLOSE_WRITE);
            } else if let Some(seen) = events.get_mut(&event.wd()) {
                *seen |= event.events();
            }
        }
        events.get_mut(&id).is_some_and(|seen| std::mem::replace(seen, *seen - wanted).contains(wanted))
    }
}

impl WriterWatch {
    /// Returns whether a process has opened the file for writing since the last call. It probes only after an `open`,
    /// because a probe delays others.
    pub(super) fn has_seen_writer(&self) -> bool {
        self.watches.take_event(self.id, ReadFlags::OPEN) && lease::has_writers(self.file.as_fd()) == Ok(true)
            || self.watches.take_event(self.id, ReadFlags::CLOSE_WRITE)
    }

    /// Ends the watch. This cannot wait for the drop, because a new watch on the file would get the same ID until then.
    pub(super) fn remove(&self) {
        self.watches.events.lock().remove(&self.id);
        // This fails only if the kernel has removed the watch already.
        let _ = inotify::remove_watch(&self.watches.inotify, self.id);
    }
}

const EVENT_BUFFER_BYTES: usize = 4096;
