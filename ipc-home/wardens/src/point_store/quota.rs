//! Limits the disk space of recovery points. Those of one user take at most as much as they leave free for others.
//!
//! Pages take memory on their way to the disk, so a point also grows only while the node can spare that.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use migration::arrive::cgroups::MemoryPools;
use rustix::fs::{StatVfs, statvfs};

use super::{QUEUED_BYTES_MAX, StoreError};
use crate::size_claim::SizeClaim;

/// The disk space of one recovery point.
pub(crate) struct DiskQuota {
    dir: PathBuf,
    claim: SizeClaim,
    granted_bytes: u64,
    pub(super) spare_memory_bytes: fn() -> u64,
}

impl DiskQuota {
    /// Creates the quota for a user's point in `dir`. The warden's socket and transfer identify the point.
    pub(crate) fn new(dir: &Path, uid: u32, socket: &Path, transfer: u64) -> io::Result<DiskQuota> {
        let claim = SizeClaim::create(socket.with_extension(format!("{transfer}.point-of-{uid}")))?;
        let spare_memory_bytes = || MemoryPools::of_process(std::process::id()).spare_bytes();
        Ok(DiskQuota { dir: dir.to_owned(), claim, granted_bytes: 0, spare_memory_bytes })
    }

    pub(super) fn create_file(&self) -> io::Result<File> {
        tempfile::tempfile_in(&self.dir)
    }

    /// Checks that the file may have this size.
    pub(super) fn allow(&mut self, bytes: u64) -> Result<(), StoreError> {
        if bytes <= self.granted_bytes {
            return Ok(());
        }
        let wanted = bytes + bytes.min(GROWTH_BYTES_MAX);
        if (self.spare_memory_bytes)() < wanted - self.granted_bytes + QUEUED_BYTES_MAX {
            return Err(StoreError::NoMemory);
        }
        let of_user = self.claim.resize(wanted)?;
        let disk = statvfs(&self.dir).map_err(io::Error::from)?;
        if of_user.saturating_add(wanted - self.granted_bytes) > spare_bytes(&disk) {
            return Err(StoreError::NoSpace);
        }
        self.granted_bytes = wanted;
        Ok(())
    }

    /// Gives back all space beyond `bytes`, including any that was refused.
    pub(super) fn shrink(&mut self, bytes: u64) -> io::Result<()> {
        self.granted_bytes = self.granted_bytes.min(bytes);
        self.claim.resize(self.granted_bytes).map(drop)
    }
}

/// Returns the free space of a file system beyond its reserve.
pub(super) fn spare_bytes(disk: &StatVfs) -> u64 {
    let reserve = (disk.f_blocks.saturating_mul(disk.f_frsize) / 10).min(RESERVE_BYTES_MAX);
    disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(reserve)
}

/// The most that a file grows between two checks of the free space.
const GROWTH_BYTES_MAX: u64 = 32 << 20;

/// A tenth of the file system stays free for the node's other state, up to this size.
const RESERVE_BYTES_MAX: u64 = 4 << 30;
