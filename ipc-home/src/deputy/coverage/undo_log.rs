//! Records what a family has done to files since its recovery point: the offsets and new descriptors that home can take
//! back, and the appends that a [replay](super::replay) must repeat.
//!
//! The log follows the results of the family's own calls. If a file differs from what that predicts, another process has
//! used it too, and nothing is undone. A file that the family has only written then becomes a [stream](super::streams).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use machine::pid::LocalPid;
use rustix::time::{ClockId, clock_gettime};

use super::streams::{StreamKind, Streams};

/// A time on the clock that stamps files: seconds since the Unix epoch, and nanoseconds.
pub(super) type FileTime = (i64, i64);

/// A descriptor of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Descriptor {
    pub(super) pid: LocalPid,
    pub(super) fd: i32,
}

/// A regular file or directory whose reads consume nothing, as seen through one descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileState {
    pub(super) is_directory: bool,
    pub(super) offset: u64,
    pub(super) size: u64,
    pub(super) modified_at: FileTime,
    pub(super) changed_at: FileTime,
    /// The mode, owner, group and number of links.
    pub(super) attributes: [u32; 4],
    /// Whether the descriptor has `O_APPEND`.
    pub(super) always_appends: bool,
    /// Whether a replay can stand in for writes through this descriptor.
    pub(super) is_replayable: bool,
}

/// The log's view of the kernel.
pub trait Files {
    /// Returns `None` for any other kind of file, and for a descriptor that is not open.
    fn inspect(&mut self, descriptor: Descriptor) -> Option<FileState>;
    /// Returns `None` unless a replay can skip the writes to this descriptor.
    fn stream_kind(&mut self, descriptor: Descriptor) -> Option<StreamKind>;
    /// Returns whether two descriptors share their offset.
    fn is_same(&mut self, one: Descriptor, other: Descriptor) -> bool;
    /// Returns whether a thread uses the descriptors of its process.
    fn shares_table(&mut self, pid: LocalPid, tid: LocalPid) -> bool;
    fn may_have_posix_lock(&mut self, pid: LocalPid) -> bool;
    /// Returns a time that is not later than the stamp of any future change to a local file.
    fn now(&mut self) -> FileTime;
    fn mount_table(&mut self, pid: LocalPid) -> Option<Vec<u8>>;
}

/// The moment when a family's first append began. Any later change may be another process's reaction to it.
#[derive(Clone, Debug)]
pub(super) struct FirstAppend {
    at: FileTime,
    /// The time of the boot, which changes only when the clock is set.
    booted_at: SystemTime,
    pub(super) mount_table: Vec<u8>,
}

impl FirstAppend {
    /// Returns the earliest time that a later change can have got, even if the clock has been set back.
    pub(super) fn earliest_stamp(&self) -> FileTime {
        let step = self.booted_at.duration_since(boot_time()).unwrap_or_default();
        // The two clocks are not read at the same instant.
        if step < CLOCK_STEP_MIN { self.at } else { (self.at.0 - step.as_secs().cast_signed() - 1, 0) }
    }
}

fn boot_time() -> SystemTime {
    let uptime = || Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
    // A reading comes out too late if the thread is preempted in the middle.
    [(); 3]
        .map(|()| (uptime(), SystemTime::now()))
        .map(|(uptime, now)| now - uptime)
        .into_iter()
        .min()
        .unwrap_or(UNIX_EPOCH)
}

const CLOCK_STEP_MIN: Duration = Duration::from_millis(1);

/// The changes to files since a point.
#[derive(Debug, Default)]
pub(super) struct UndoLog {
    /// The point's open file descriptions that the family has used.
    pub(super) descriptions: Vec<Description>,
    /// Their indices by descriptor.
    indices: BTreeMap<Descriptor, usize>,
    /// The descriptors that the family has opened, even if it has closed them again. None was open at the point, because
    /// closing such a one is an effect.
    pub(super) opened: BTreeSet<Descriptor>,
    /// The processes that are known to have no POSIX lock. Taking one is an effect.
    unlocked: BTreeSet<LocalPid>,
    pub(super) streams: Streams,
    pub(super) first_append: Option<FirstAppend>,
    /// Whether the deputies' file mappings may differ from the point's.
    pub(super) has_remapped: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Description {
    pub(super) descriptor: Descriptor,
    /// Its state before the family's first use.
    pub(super) before: FileState,
    /// The offset at which the family has left it.
    pub(super) offset: u64,
    /// The size to which the family has appended, if it has.
    pub(super) appended_size: Option<u64>,
    /// Whether the family has set the offset.
    is_sought: bool,
    /// Whether its writes are in a stream instead. Its offset then stays where it is.
    is_stream: bool,
}

impl UndoLog {
    /// Returns the index of a descriptor of the point, or `None` if its use cannot be undone.
    pub(super) fn find(&mut self, descriptor: Descriptor, files: &mut impl Files) -> Option<usize> {
        if let Some(index) = self.indices.get(&descriptor) {
            return Some(*index);
        }
        let before = files.inspect(descriptor).filter(|_| self.indices.len() < DESCRIPTORS_MAX)?;
        let known = self.descriptions.iter().position(|known| files.is_same(known.descriptor, descriptor));
        let index = known.unwrap_or_else(|| {
            self.descriptions.push(Description {
                descriptor,
                before,
                offset: before.offset,
                appended_size: None,
                is_sought: false,
                is_stream: false,
            });
            self.descriptions.len() - 1
        });
        self.indices.insert(descriptor, index);
        Some(index)
    }

    /// Like [`UndoLog::find`], before a call that would hide another process's change of the offset.
    pub(super) fn find_unmoved(&mut self, descriptor: Descriptor, files: &mut impl Files) -> Option<usize> {
        let index = self.find(descriptor, files)?;
        let description = &mut self.descriptions[index];
        description.is_sought = true;
        (!description.is_stream && description.is_as_left(files)).then_some(index)
    }

    /// Returns the indices of the description that a write extends and of its stream, unless a replay could not repeat it.
    pub(super) fn find_output(
        &mut self,
        descriptor: Descriptor,
        files: &mut impl Files,
    ) -> Option<(Option<usize>, Option<usize>)> {
        let (stream, mut file) = (self.streams.find(descriptor, files), None);
        if !stream.is_some_and(|stream| self.streams.is_pipe(stream)) {
            let index = self.find(descriptor, files)?;
            let Description { before, offset, appended_size, is_stream, .. } = &mut self.descriptions[index];
            let size = appended_size.unwrap_or(before.size);
            if !*is_stream && before.is_replayable && (before.always_appends || *offset == size) {
                (*appended_size, file) = (Some(size), Some(index));
            } else {
                self.turn_into_stream(index, files).then_some(())?;
            }
        }
        if file.is_none() {
            self.streams.rely_on(stream?).then_some(())?;
        }
        if self.first_append.is_none() {
            let mount_table = files.mount_table(descriptor.pid)?;
            self.first_append = Some(FirstAppend { at: files.now(), booted_at: boot_time(), mount_table });
        }
        Some((file, stream))
    }

    /// Returns whether a recovery can still handle the description with this index.
    pub(super) fn check_description(&mut self, index: usize, files: &mut impl Files) -> bool {
        let description = self.descriptions[index];
        description.is_stream || description.is_as_left(files) || self.turn_into_stream(index, files)
    }

    fn turn_into_stream(&mut self, index: usize, files: &mut impl Files) -> bool {
        let description = &mut self.descriptions[index];
        description.is_stream |= !description.is_sought
            && self
                .streams
                .find(description.descriptor, files)
                .is_some_and(|stream| self.streams.rely_on(stream));
        description.is_stream
    }

    /// Records a new descriptor, and returns whether closing it would have no effect of its own.
    pub(super) fn add_opened(&mut self, descriptor: Descriptor, files: &mut impl Files) -> bool {
        // Closing any descriptor of a file releases the process's locks on it.
        if !self.unlocked.contains(&descriptor.pid) && files.may_have_posix_lock(descriptor.pid) {
            return false;
        }
        self.unlocked.insert(descriptor.pid);
        self.opened.insert(descriptor);
        self.opened.len() <= OPENED_MAX
    }

    /// Iterates over the descriptors whose offset a recovery changes.
    pub(super) fn moved_descriptors(&self) -> impl Iterator<Item = Descriptor> {
        let moved = self.indices.iter().filter(|(_, index)| self.descriptions[**index].has_moved());
        moved.map(|(descriptor, _)| *descriptor)
    }

    pub(super) fn has_appends(&self) -> bool {
        self.descriptions.iter().any(|description| description.grown_size().is_some())
            || self.streams.has_needed_bytes()
    }
}

impl Description {
    /// Returns the file's size if the family has added to it.
    pub(super) fn grown_size(&self) -> Option<u64> {
        self.appended_size.filter(|size| !self.is_stream && *size != self.before.size)
    }

    /// Returns the offset that a recovery sets. An output stays at its end, where other writers expect it.
    pub(super) fn recovered_offset(&self) -> u64 {
        self.grown_size().unwrap_or(self.before.offset)
    }

    pub(super) fn has_moved(&self) -> bool {
        !self.is_stream && self.offset != self.recovered_offset()
    }

    pub(super) fn on_appended(&mut self, bytes: u64) {
        if let Some(size) = self.appended_size.as_mut().filter(|_| bytes > 0) {
            *size += bytes;
            self.offset = *size;
        }
    }

    /// Returns whether the file is as the family has left it.
    fn is_as_left(&self, files: &mut impl Files) -> bool {
        files.inspect(self.descriptor).is_some_and(|now| {
            now.offset == self.offset && self.appended_size.is_none_or(|size| size == now.size)
        })
    }
}

/// Maximum number of the point's descriptors that a covered family can use. They are all checked repeatedly.
const DESCRIPTORS_MAX: usize = 64;

/// Maximum number of different descriptors that a covered family can open.
const OPENED_MAX: usize = 1024;
