//! Shows a queue's depth to the relay without a request, which would wake the queue and count as a client.
//!
//! The queue holds an empty memfd whose name has the capacity and whose file offset is the depth. The relay reads both
//! in `/proc`, so it opens no file that a user controls.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::time::{Duration, Instant};

use machine::procfs;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::control::QueueLevel;

/// The queue's side of the gauge.
pub(super) struct DepthGauge {
    file: File,
    shown_depth: u64,
    next_update: Instant,
}

impl DepthGauge {
    pub(super) fn new(capacity: u64) -> io::Result<DepthGauge> {
        let file = memfd_create(format!("{NAME_PREFIX}{capacity}"), MemfdFlags::CLOEXEC)?.into();
        Ok(DepthGauge { file, shown_depth: 0, next_update: Instant::now() })
    }

    /// Shows `depth`, unless the last update is too recent. In that case it returns the time after which to call again.
    pub(super) fn update(&mut self, depth: u64) -> io::Result<Option<Duration>> {
        if depth == self.shown_depth {
            return Ok(None);
        }
        let now = Instant::now();
        if now < self.next_update {
            return Ok(Some(self.next_update - now));
        }
        self.file.seek(SeekFrom::Start(depth))?;
        (self.shown_depth, self.next_update) = (depth, now + UPDATE_INTERVAL_MIN);
        Ok(None)
    }
}

/// Returns the level of the queue that this process serves, or `None` if it is no queue.
pub(crate) fn read_level(pid: u32) -> Option<QueueLevel> {
    procfs::descriptors(pid).take(SEARCHED_FDS_MAX).find_map(|(fd, link)| {
        let target = link.read_link().ok()?;
        let name = target.to_str()?.strip_prefix("/memfd:")?.strip_suffix(" (deleted)")?;
        let capacity: u64 = name.strip_prefix(NAME_PREFIX)?.parse().ok()?;
        let depth = procfs::FdInfo::read(pid, fd).ok()?.offset()?.try_into().ok()?;
        Some(QueueLevel { depth, capacity: u32::try_from(capacity).ok() })
    })
}

/// Start of the memfd's name. Queues outlive upgrades, so it must not change.
const NAME_PREFIX: &str = "homing-queue-depth-of-";

/// Limits the system calls that a busy queue spends on its gauge.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Number of a server's lowest descriptors among which the gauge is searched. A queue opens it before any client.
const SEARCHED_FDS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_depth_is_shown_after_the_update_interval() {
        let level = || read_level(std::process::id()).map(|level| (level.depth, level.capacity));
        assert_eq!(level(), None);
        let mut gauge = DepthGauge::new(8).unwrap();
        assert_eq!((gauge.update(3).unwrap(), level()), (None, Some((3, Some(8)))));
        gauge.next_update += Duration::from_secs(3600);
        assert!(gauge.update(5).unwrap().is_some());
        assert_eq!(level(), Some((3, Some(8))));
        gauge.next_update = Instant::now();
        assert_eq!((gauge.update(5).unwrap(), level()), (None, Some((5, Some(8)))));
        drop(gauge);
        let _unlimited = DepthGauge::new(u64::MAX).unwrap();
        assert_eq!(level(), Some((0, None)));
    }
}
