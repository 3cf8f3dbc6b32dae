//! Creates the epoll instances, timerfds and inotify instances of a tree.

use std::collections::{HashMap, HashSet};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use itertools::Itertools;
use machine::procfs;
use machine::sys::epoll::edit_entry_for_fd_number;
use rustix::event::{Timespec, epoll};
use rustix::fs::inotify;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use super::RestoreError;
use super::files::{Files, file_error};
use super::process::EmptyProcess;
use crate::description::{Description, EpollEntry, Object, Watch};

/// The epoll instances of a tree, by their indices among the open files.
///
/// No call adds an entry that `EPOLLONESHOT` has disabled. Such an entry is made to fire again instead, while its target is
/// new and ready, and before the instance has any other.
#[derive(Debug)]
pub(super) struct EpollInstances {
    instances: HashMap<usize, OwnedFd>,
    /// The instance and the entry, by the index of the target.
    fired: HashMap<usize, Vec<(usize, EpollEntry)>>,
    /// The instances and descriptors of the entries that exist already.
    added: HashSet<(usize, u32)>,
}

impl EpollInstances {
    pub(super) fn create(tree: &Description) -> io::Result<EpollInstances> {
        let mut instances = HashMap::new();
        for (index, open) in tree.open_files.iter().enumerate() {
            if matches!(open.object, Object::Epoll(_)) {
                instances.insert(index, epoll::create(epoll::CreateFlags::CLOEXEC)?);
            }
        }
        // Only format 1 has other targets.
        let fired = tree.fired_epoll_entries().into_iter();
        let fired = fired.filter(|(_, target, _)| tree.open_files[*target].object.can_be_made_ready());
        let fired = fired.map(|(instance, target, entry)| (target, (instance, entry))).into_group_map();
        Ok(EpollInstances { instances, fired, added: HashSet::new() })
    }

    pub(super) fn get(&self, index: usize) -> io::Result<&OwnedFd> {
        self.instances.get(&index).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    pub(super) fn has_fired_for(&self, target: usize) -> bool {
        self.fired.contains_key(&target)
    }

    /// Adds the disabled entries for an open file, which must be readable or writable.
    pub(super) fn add_fired(&mut self, target: usize, file: impl AsFd) -> io::Result<()> {
        for (index, EpollEntry { fd, events, data }) in self.fired.remove(&target).into_iter().flatten() {
            let (instance, events) =
                (self.get(index)?, events | (libc::EPOLLIN | libc::EPOLLOUT).cast_unsigned());
            edit_entry_for_fd_number(instance.as_fd(), file.as_fd(), fd.cast_signed(), Some((events, data)))?;
            let wait = || {
                let mut found = [MaybeUninit::<epoll::Event>::uninit()];
                epoll::wait(instance, &mut found, Some(&FIRING_TIMEOUT)).map(|(fired, _)| fired.len())
            };
            if rustix::io::retry_on_intr(wait)? == 0 {
                return Err(io::Error::other("an entry with EPOLLONESHOT does not fire again"));
            }
            self.added.insert((index, fd));
        }
        Ok(())
    }

    /// Returns the instances and descriptors of the entries that have been added.
    pub(super) fn into_added(self) -> HashSet<(usize, u32)> {
        self.added
    }
}

pub(super) fn add_to_epoll(
    process: &mut EmptyProcess<'_>,
    instance: u32,
    entry: &EpollEntry,
) -> Result<(), RestoreError> {
    let restorer = &mut process.leader;
    restorer.write_scratch(0, &[&entry.events.to_le_bytes()[..], &entry.data.to_le_bytes()].concat())?;
    let args = [
        instance.into(),
        libc::EPOLL_CTL_ADD as u64,
        entry.fd.into(),
        restorer.reserved_region.scratch_address(),
    ];
    restorer.remote.call_checked(
        "watching a descriptor with epoll, which needs a pipe or terminal",
        libc::SYS_epoll_ctl,
        args,
    )?;
    Ok(())
}

/// Returns a timerfd that has expired, so that it is ready until it is [set](set_timer).
pub(super) fn create_timer(clock: i32) -> io::Result<OwnedFd> {
    let clock = match clock {
        libc::CLOCK_REALTIME => TimerfdClockId::Realtime,
        libc::CLOCK_MONOTONIC => TimerfdClockId::Monotonic,
        libc::CLOCK_BOOTTIME => TimerfdClockId::Boottime,
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    let timer = timerfd_create(clock, TimerfdFlags::CLOEXEC)?;
    let soon = Itimerspec { it_interval: Timespec::default(), it_value: Timespec { tv_sec: 0, tv_nsec: 1 } };
    timerfd_settime(&timer, TimerfdTimerFlags::empty(), &soon)?;
    Ok(timer)
}

/// Lets a process set a timerfd, because the expiry is a time of its own time namespace.
pub(super) fn set_timer(
    process: &mut EmptyProcess<'_>,
    fd: u32,
    expiry_ns: u64,
    interval_ns: u64,
) -> Result<(), RestoreError> {
    let leader = &mut process.leader;
    let times = [interval_ns, expiry_ns].map(|ns| [ns / 1_000_000_000, ns % 1_000_000_000]);
    leader.write_scratch_words(times.as_flattened())?;
    let args = [fd.into(), libc::TFD_TIMER_ABSTIME as u64, leader.reserved_region.scratch_address(), 0];
    leader.remote.call_checked("setting a timerfd", libc::SYS_timerfd_settime, args)?;
    Ok(())
}

/// Creates the watches under their old IDs, which the kernel assigns in sequence.
pub(super) fn create_inotify(
    tree: &Description,
    watches: &[Watch],
    files: &Files<'_>,
) -> Result<OwnedFd, RestoreError> {
    let instance = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
    for watch in watches {
        let (file, mask) =
            (files.open(watch.file, libc::O_PATH)?, inotify::WatchFlags::from_bits_retain(watch.mask));
        let add = || -> io::Result<()> {
            loop {
                match inotify::add_watch(&instance, procfs::fd_path(&file), mask)? {
                    id if id < watch.id => inotify::remove_watch(&instance, id)?,
                    id if id == watch.id => return Ok(()),
                    _ => return Err(io::Error::other("this kernel gives the watch another ID")),
                }
            }
        };
        add().map_err(file_error("watch", tree.files[watch.file].path.as_path()))?;
    }
    // Each removal has caused an event. The files are compared once more later, so no change is lost with those.
    let mut events = [0_u8; 4096];
    while rustix::io::read(&instance, &mut events).is_ok() {}
    Ok(instance)
}

const FIRING_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };
