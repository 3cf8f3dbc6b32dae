//! Numbers the periods in which a file has had no writer, for files whose change time does not tell them apart: those on
//! tmpfs, and those that have just been written.
//!
//! A file's *generation* is the descriptor of a one-shot inotify watch. The kernel removes the watch when a writer
//! releases its last descriptor or mapping, before it stops counting that writer, and the next watch gets a new number. So
//! a file that has no writer and the same generation has the same content. Unlike a lease, a watch delays no process and
//! keeps no deleted file alive.
//!
//! All home wardens of a user share one inotify instance, so that their guests see the same numbers. Each one lists its
//! descriptor as an empty file `UID/PID-START-FD-CREATED`, and the next warden duplicates any of them.

use std::fs::{self, File, TryLockError};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::pidfd;
use machine::user_files::Credentials;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// This descriptor is never closed, so that its listed number cannot come to mean another descriptor.
static INSTANCE: OnceLock<Option<Generations>> = OnceLock::new();

/// Lets this process number the contents of files together with the other wardens in this directory.
pub fn share_file_generations(wardens_dir: &Path) {
    DIRECTORY.get_or_init(|| wardens_dir.join("generations"));
}

/// The inotify instance of one user's wardens.
#[derive(Debug)]
pub(super) struct Generations {
    inotify: OwnedFd,
    /// The time of its creation in nanoseconds since 1970, which also identifies it.
    created_ns: u64,
    /// The file that lists this process's descriptor.
    listing: PathBuf,
}

impl Generations {
    /// Returns this warden's instance. The first call joins that of the user of process `pid`.
    pub(super) fn of_warden(pid: LocalPid) -> Option<&'static Generations> {
        let directory = DIRECTORY.get()?;
        let join = || {
            let joined = procfs::real_uid(pid).and_then(|uid| Generations::join(directory, uid));
            joined.inspect_err(|error| tracing::debug!(%error, "guests will not keep mapped data files")).ok()
        };
        INSTANCE.get_or_init(join).as_ref()
    }

    fn join(directory: &Path, uid: u32) -> io::Result<Generations> {
        let directory = directory.join(uid.to_string());
        fs::create_dir_all(&directory)?;
        let _lock = lock_unless_stuck(&directory)?;
        let mut found = None;
        for listing in fs::read_dir(&directory)?.flatten() {
            match duplicate_listed(&listing.file_name().to_string_lossy()) {
                Some(instance) => found = Some(instance),
                // Its warden has exited. Another one may have removed the file first.
                None => drop(fs::remove_file(listing.path())),
            }
        }
        let (inotify, created_ns) = found.map_or_else(|| create_instance(uid), Ok)?;
        let (pid, fd) = (LocalPid::own(), inotify.as_raw_fd());
        let listing = directory.join(format!("{pid}-{}-{fd}-{created_ns}", procfs::start_ticks(pid)?));
        File::create(&listing)?;
        Ok(Generations { inotify, created_ns, listing })
    }

    /// Returns when the instance was created, which is the same for all wardens that share it.
    pub(super) fn created_at(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_nanos(self.created_ns)
    }

    /// Returns the generation of a file that the caller has just found to have no writer.
    pub(super) fn current(&self, file: &File) -> Option<i32> {
        if self.has_lost_events() {
            // This ends the use of the instance by all wardens.
            let _ = fs::remove_dir_all(self.listing.parent()?);
            return None;
        }
        // Without `MASK_ADD`, the kernel would clear the mask of an existing watch for a moment.
        let flags = WatchFlags::CLOSE_WRITE | WatchFlags::MODIFY | WatchFlags::ONESHOT | WatchFlags::MASK_ADD;
        inotify::add_watch(&self.inotify, procfs::fd_path(file), flags).ok().filter(|_| self.listing.exists())
    }

    /// Empties the queue. If the kernel has had no memory for an event, it has kept the watch and reported an overflow.
    fn has_lost_events(&self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = events.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                return true;
            }
        }
        false
    }
}

/// Keeps wardens that start together from creating an instance each. That would only cost traffic, so a warden that was
/// stopped with the lock is not awaited.
fn lock_unless_stuck(directory: &Path) -> io::Result<File> {
    let (lock, deadline) = (File::open(directory)?, Instant::now() + LOCK_TIMEOUT);
    while matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < deadline {
        thread::sleep(LOCK_RETRY_INTERVAL);
    }
    Ok(lock)
}

/// Returns the instance that a file with this name lists, and the time of its creation.
fn duplicate_listed(name: &str) -> Option<(OwnedFd, u64)> {
    let mut fields = name.split('-');
    let (pid, start_ticks) = (LocalPid::new(fields.next()?.parse().ok()?), fields.next()?.parse().ok()?);
    let (fd, created_ns) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    let warden = pidfd::open(pid).ok().filter(|_| procfs::is_alive(pid, start_ticks))?;
    Some((pidfd::get_fd(warden.as_fd(), fd).ok()?, created_ns))
}

/// The kernel limits watches by the effective ID of the instance's creator. Each user gets a quota that is separate from
/// those of the user's programs, of root and of other users.
fn create_instance(uid: u32) -> io::Result<(OwnedFd, u64)> {
    let owner = QUOTA_UID_BASE | uid & QUOTA_UID_MASK;
    let inotify = Credentials { uid: owner, gid: owner, groups: Vec::new() }
        .run_as(|| Ok(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?))?;
    let now = UNIX_EPOCH.elapsed().map_err(io::Error::other)?;
    Ok((inotify, u64::try_from(now.as_nanos()).map_err(io::Error::other)?))
}

/// The start of a range of user IDs that systemd, the distributions, the file cache and the lease probes leave unused.
const QUOTA_UID_BASE: u32 = 0xf400_0000;
const QUOTA_UID_MASK: u32 = 0x03ff_ffff;

const LOCK_TIMEOUT: Duration = Duration::from_millis(250);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(1);
const EVENT_BUFFER_BYTES: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_users_wardens_share_a_generation_until_a_writer_closes_the_file() {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let of_exited_warden = directory.path().join(format!("7/{}-1-0-1", LocalPid::own()));
        fs::create_dir(directory.path().join("7")).unwrap();
        fs::write(&of_exited_warden, "").unwrap();
        let [first, second, stranger] =
            [7, 7, 8].map(|uid| Generations::join(directory.path(), uid).unwrap());
        assert!(!of_exited_warden.exists());
        assert!(first.created_at() == second.created_at() && first.created_at() != stranger.created_at());

        let path = directory.path().join("data");
        fs::write(&path, "x").unwrap();
        let generation = |warden: &Generations| warden.current(&File::open(&path).unwrap());
        let before = generation(&first).unwrap();
        assert_eq!(generation(&second), Some(before));
        drop(File::options().write(true).open(&path).unwrap());
        let after = generation(&second).unwrap();
        assert!(after != before && generation(&first) == Some(after));

        fs::remove_file(&first.listing).unwrap();
        assert_eq!(generation(&first), None);
    }
}
