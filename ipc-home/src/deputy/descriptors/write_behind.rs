//! Home's part of [write-behind](file_cache::WriteLogs): decides which descriptors get a grant, and confirms batches.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use file_cache::WriteBatch;
use machine::file_system::{Capability, FileSystem};
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::stat;
use rustix::fs::{IFlags, OFlags, fcntl_getfl, fstatfs, ioctl_getflags};
use rustix::process::Resource;

use crate::deputy::effects::Effect;
use crate::deputy::memory::MappedObjects;
use crate::deputy::process::Process;
use crate::protocol::ToBody;

/// Returns the reply to a batch.
pub(crate) fn confirmation(tid: LocalPid, batch: WriteBatch, is_granted: bool) -> Effect {
    Effect::message(tid, ToBody::WriteConfirmed { number: batch.number, is_granted })
}

impl Process {
    /// Returns the file behind a descriptor if writes to it will succeed for the near future. These are the conditions
    /// that others can change, so they are checked after each batch.
    pub(crate) fn file_for_grant(&mut self, mapped: &MappedObjects, fd: i32) -> Option<File> {
        let pid = self.pid;
        let file = self.in_warden.duplicate(pid, fd)?;
        let (flags, system) = (fcntl_getfl(&file).ok()?, fstatfs(&file).ok()?);
        let free_bytes = system.f_bavail.saturating_mul(system.f_bsize.cast_unsigned());
        let is_safe = FileSystem::from_magic(system.f_type).has(Capability::PredictableWrites)
            && system.f_flags.cast_unsigned() & (libc::ST_RDONLY | libc::ST_SYNCHRONOUS) == 0
            && free_bytes >= FREE_BYTES_MIN
            && flags.intersects(OFlags::WRONLY | OFlags::RDWR)
            && !flags.intersects(OFlags::SYNC | OFlags::DSYNC | OFlags::DIRECT)
            && procfs::resource_limit(pid, Resource::Fsize).is_some_and(|limit| limit.current.is_none())
            && !mapped.is_mapped_on_guest(pid, fd.cast_unsigned().into(), true);
        is_safe.then_some(file)
    }
}

/// Returns whether a file has none of the rarer properties that make writes fail or wait for the disk.
pub(crate) fn is_ordinary(file: &File, pid: LocalPid, fd: i32) -> bool {
    let offset = procfs::FdInfo::read(pid, fd).ok().and_then(|info| info.offset());
    ioctl_getflags(file).is_ok_and(|flags| !flags.intersects(IFlags::SYNC | IFlags::IMMUTABLE))
        && file.metadata().is_ok_and(|metadata| metadata.size() < FILE_BYTES_MAX)
        && offset.is_some_and(|offset| offset < FILE_BYTES_MAX)
        && !stat::may_have_quotas(file.as_fd())
}

/// Free space below which writes are forwarded, so that the program itself gets ENOSPC.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// Size and offset from which a file gets no grant. It is far below ext4's limits.
const FILE_BYTES_MAX: u64 = 1 << 40;
