//! Turns inotify(7) events and changes of the mount table into changes of the promised subjects.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Weak};

use machine::pid::{HomePid, LocalPid};
use machine::sys::{lease, stat};
use machine::user_files::Credentials;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::CWD;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;

use super::inspect::State;
use crate::protocol::{DirectoryId, Name};

/// An inotify watch descriptor. All paths of an inode share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct WatchId(i32);

/// A promise that depends on a watched inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Directory(DirectoryId),
    /// The attributes of this file.
    File(DirectoryId, Name),
    Snapshot(HomePid, i32),
}

/// The changes that a watch must notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interest {
    Entries,
    /// This is requested separately, because it also causes an event for each read and write of a file in the directory.
    DirectoryAttributes,
    /// An `open` counts as a change, because the file may then be written through a mapping, which causes no event. A held
    /// file has a [`Probe`] instead. A read counts unless the file's times are known to be the same afterwards, because
    /// setting only the access time causes the same event.
    File,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Everything,
    Attributes,
    /// This entry of a directory has changed, and with it the directory's attributes.
    Entry(Name),
}

/// The number of changes of an inode so far. A promise is made only if they are the same before and after the look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ChangeCounts {
    entries: u64,
    all: u64,
}

impl ChangeCounts {
    pub(super) fn of(self, interest: Interest) -> u64 {
        if interest == Interest::Entries { self.entries } else { self.all }
    }
}

#[derive(Debug)]
pub(super) struct Watches {
    inotify: OwnedFd,
    mount_table: File,
    watches: HashMap<WatchId, Watch>,
    /// Total number of subjects. Those below a withdrawn directory stay until their watch is removed.
    subject_count: usize,
    /// The held files that were used since they were last probed.
    used: HashSet<WatchId>,
}

#[derive(Debug)]
struct Watch {
    is_directory: bool,
    subjects: Vec<Subject>,
    counts: ChangeCounts,
    probe: Option<Probe>,
    /// The state of a regular file when its watch began, which precedes every promise about it.
    first_state: Option<State>,
}

impl Watch {
    /// Returns whether a regular file is known to have its first state. Only a held file or a snapshot leads to it.
    fn has_first_state(&self) -> bool {
        let held = self.probe.iter().filter_map(|probe| State::of(probe.file.upgrade()?, ""));
        let opened = self.subjects.iter().filter_map(|subject| match subject {
            Subject::Snapshot(pid, fd) => {
                State::of(CWD, &format!("/proc/{}/fd/{fd}", pid.to_local_at_home()))
            }
            _ => None,
        });
        held.chain(opened).any(|state| self.first_state.as_ref() == Some(&state))
    }
}

/// Tells whether another process's use of a held file was harmless. An `open` of a regular file is if it left no writer,
/// and an access to a directory is if it left the access time alone.
#[derive(Debug)]
struct Probe {
    file: Weak<File>,
    /// The promised `struct stat` of a directory.
    directory_stat: Option<Vec<u8>>,
}

impl Probe {
    fn handles(&self, event: ReadFlags) -> bool {
        event
            == if self.directory_stat.is_some() {
                ReadFlags::ACCESS | ReadFlags::ISDIR
            } else {
                ReadFlags::OPEN
            }
    }

    fn is_harmless(&self) -> bool {
        self.file.upgrade().is_some_and(|file| match &self.directory_stat {
            Some(promised) => stat::fstat_bytes(file.as_fd()).is_ok_and(|stat| stat[..] == promised[..]),
            None => lease::is_known_unwritten(file.as_fd()),
        })
    }
}

impl Watches {
    /// Creates an inotify instance for this user, and starts to watch the mounts of one of their threads.
    pub(super) fn open(tid: LocalPid, uid: u32) -> io::Result<Watches> {
        let inotify = open_inotify(uid)?;
        let mount_table = File::open(format!("/proc/{tid}/mountinfo"))?;
        Ok(Watches { inotify, mount_table, watches: HashMap::new(), subject_count: 0, used: HashSet::new() })
    }

    pub(super) fn is_full(&self) -> bool {
        self.watches.len().max(self.subject_count) >= WATCHES_MAX
    }

    /// Watches an inode, which the calling thread must be allowed to read.
    pub(super) fn add(&mut self, file: BorrowedFd<'_>, interest: Interest) -> Result<WatchId, Errno> {
        let own_changes = WatchFlags::ATTRIB | WatchFlags::DELETE_SELF | WatchFlags::MOVE_SELF;
        let uses = WatchFlags::MODIFY | WatchFlags::ACCESS;
        let events = match interest {
            Interest::Entries => WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE,
            Interest::DirectoryAttributes => uses,
            Interest::File => uses | WatchFlags::OPEN | WatchFlags::CLOSE_WRITE,
        };
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let id =
            WatchId(inotify::add_watch(&self.inotify, path, own_changes | events | WatchFlags::MASK_ADD)?);
        let is_directory = interest != Interest::File;
        self.watches.entry(id).or_insert_with(|| Watch {
            is_directory,
            subjects: Vec::new(),
            counts: ChangeCounts::default(),
            probe: None,
            first_state: if is_directory { None } else { State::of(file, "") },
        });
        Ok(id)
    }

    /// Adds a [`Probe`] for a file that is about to be held.
    pub(super) fn add_probe(&mut self, id: WatchId, file: &Arc<File>, directory_stat: Option<Vec<u8>>) {
        let probe = Probe { file: Arc::downgrade(file), directory_stat };
        self.watches.entry(id).and_modify(|watch| watch.probe = Some(probe));
    }

    pub(super) fn needs_probe(&self) -> bool {
        !self.used.is_empty()
    }

    /// Probes the held files that were used. A writer that has gone by now has caused an event, so the events must be read
    /// again afterwards.
    pub(super) fn probe(&mut self) -> Vec<(Subject, Change)> {
        let mut changes = Vec::new();
        for id in std::mem::take(&mut self.used) {
            if let Some(watch) = self.watches.get(&id)
                && !watch.probe.as_ref().is_some_and(Probe::is_harmless)
            {
                self.record(
                    id,
                    if watch.is_directory { Change::Attributes } else { Change::Everything },
                    &mut changes,
                );
            }
        }
        changes
    }

    /// Counts a change of a watched inode, and adds it to `changes` for each subject.
    fn record(&mut self, id: WatchId, change: Change, changes: &mut Vec<(Subject, Change)>) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        watch.probe = None;
        watch.counts.all += 1;
        watch.counts.entries += u64::from(change != Change::Attributes);
        changes.extend(watch.subjects.iter().map(|subject| (subject.clone(), change.clone())));
        if change == Change::Everything {
            self.remove(id);
        }
    }

    /// Returns the changes that a watch has seen, or `None` if it has been removed.
    pub(super) fn counts(&self, id: WatchId) -> Option<ChangeCounts> {
        self.watches.get(&id).map(|watch| watch.counts)
    }

    pub(super) fn attach(&mut self, id: WatchId, subject: Subject) {
        if let Some(watch) = self.watches.get_mut(&id).filter(|watch| !watch.subjects.contains(&subject)) {
            watch.subjects.push(subject);
            self.subject_count += 1;
        }
    }

    /// Removes a subject from a watch, and the watch if nothing else depends on it.
    pub(super) fn detach(&mut self, id: WatchId, subject: &Subject) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        self.subject_count -= watch.subjects.extract_if(.., |other| other == subject).count();
        if watch.subjects.is_empty() {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: WatchId) {
        self.subject_count -= self.watches.remove(&id).map_or(0, |watch| watch.subjects.len());
        // The kernel has already removed the watch of a deleted file.
        let _ = inotify::remove_watch(&self.inotify, id.0);
    }

    /// Reads all pending events. Returns `None` if anything may have changed.
    pub(super) fn read_changes(&mut self) -> Option<Vec<(Subject, Change)>> {
        let mut polled =
            [PollFd::new(&self.inotify, PollFlags::IN), PollFd::new(&self.mount_table, PollFlags::PRI)];
        poll(&mut polled, Some(&Timespec::default())).ok()?;
        let [has_events, has_mount_change] = polled.map(|fd| !fd.revents().is_empty());
        let (mut changes, mut only_read) = (Vec::new(), HashSet::new());
        for (id, flags, name) in if has_events { self.read_events()? } else { Vec::new() } {
            let Some(watch) = self.watches.get(&id) else { continue };
            let change = match name {
                None if watch.probe.as_ref().is_some_and(|probe| probe.handles(flags)) => {
                    self.used.insert(id);
                    continue;
                }
                None if flags == ReadFlags::ACCESS
                    && (only_read.contains(&id) || watch.has_first_state()) =>
                {
                    only_read.insert(id);
                    continue;
                }
                _ if !watch.is_directory => Change::Everything,
                Some(name) => Change::Entry(name),
                None if flags.intersects(ReadFlags::MODIFY | ReadFlags::ACCESS) => Change::Attributes,
                None => Change::Everything,
            };
            self.record(id, change, &mut changes);
            if changes.len() > EVENTS_PER_READ_MAX {
                return None;
            }
        }
        (!has_mount_change).then_some(changes)
    }

    /// Returns the events about watched inodes and their entries, or `None` if some were lost or they do not end.
    fn read_events(&self) -> Option<Vec<(WatchId, ReadFlags, Option<Name>)>> {
        let entry_changes =
            ReadFlags::CREATE | ReadFlags::DELETE | ReadFlags::MOVED_FROM | ReadFlags::MOVED_TO;
        let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
        let (mut reader, mut events) = (inotify::Reader::new(&self.inotify, &mut buffer), Vec::new());
        for _ in 0..EVENTS_PER_READ_MAX {
            let event = match reader.next() {
                Ok(event) if !event.events().contains(ReadFlags::QUEUE_OVERFLOW) => event,
                Err(Errno::AGAIN) => return Some(events),
                _ => return None,
            };
            if event.file_name().is_none() || event.events().intersects(entry_changes) {
                let name = event.file_name().map(|name| name.to_bytes().to_vec());
                events.push((WatchId(event.wd()), event.events(), name));
            }
        }
        None
    }
}

/// Creates a non-blocking inotify instance for the watches that homing sets on this user's behalf.
///
/// # Errors
/// Fails if the user has too many.
pub fn open_inotify(uid: u32) -> io::Result<OwnedFd> {
    // The kernel limits instances and watches by the creator's effective ID. These IDs give each user a quota that is
    // separate from those of the user's programs, of root and of other users.
    let create = |index: u32| {
        let owner = QUOTA_UID_BASE | index << QUOTA_UID_BITS | uid & ((1 << QUOTA_UID_BITS) - 1);
        Credentials { uid: owner, gid: owner, groups: Vec::new() }
            .run_as(|| Ok(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?))
    };
    (1..QUOTA_UIDS_PER_USER).fold(create(0), |created, index| created.or_else(|_| create(index)))
}

/// A range of user IDs that systemd and the distributions leave unused.
const QUOTA_UID_BASE: u32 = 0xe000_0000;
const QUOTA_UID_BITS: u32 = 26;

/// At the default of 128 instances for each ID, this is enough for all families that a user can have.
const QUOTA_UIDS_PER_USER: u32 = 4;

/// Maximum number of watches, and of subjects, in a session. Each watch pins an inode in the kernel's memory.
const WATCHES_MAX: usize = 16_384;

/// Maximum number of events that are handled before one message.
const EVENTS_PER_READ_MAX: usize = 16_384;

const EVENT_BUFFER_BYTES: usize = 8192;
