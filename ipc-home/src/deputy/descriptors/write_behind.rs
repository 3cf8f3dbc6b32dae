//! Home's part of [write-behind](file_cache::WriteLogs): decides which descriptors get a grant, and confirms batches.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use file_cache::{BATCH_BYTES_MAX, WriteBatch};
use machine::file_system::{Capability, FileSystem};
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::{Errno, stat};
use rustix::fs::{IFlags, OFlags, fcntl_getfl, fstatfs, ioctl_getflags};
use rustix::process::Resource;

use crate::deputy::state::Thread;
use crate::deputy::{Deputy, TraceResult};
use crate::protocol::ToBody;

impl Deputy {
    /// Starts to write a batch in a parked thread. An empty batch only asks for a grant.
    pub(crate) fn start_batch(&mut self, thread: &mut Thread, batch: WriteBatch, data: &[u8]) -> TraceResult {
        // Only a misbehaving guest sends data in these cases.
        if self.is_confined() || data.len() > BATCH_BYTES_MAX {
            self.confirm_batch(thread, batch, false);
        } else if data.is_empty() {
            let file = self.file_for_grant(thread.pid, batch.fd);
            let is_granted = file.is_some_and(|file| is_ordinary(&file, thread.pid, batch.fd))
                && thread.calls.tid == thread.pid
                && self.has_private_descriptors(thread.pid);
            self.confirm_batch(thread, batch, is_granted);
        } else {
            thread.shadow.start_write(batch, data)?;
            self.on_call_started(&mut thread.calls, libc::SYS_write);
        }
        Ok(())
    }

    /// Handles the end of a batch.
    pub(crate) fn finish_batch(&mut self, thread: &mut Thread, batch: WriteBatch, result: Result<(), Errno>) {
        match result {
            Ok(()) => {
                let is_granted = self.file_for_grant(thread.pid, batch.fd).is_some();
                self.confirm_batch(thread, batch, is_granted);
            }
            Err(errno) => self.fail_late(thread, format!("write to descriptor {}", batch.fd), errno),
        }
    }

    fn confirm_batch(&mut self, thread: &Thread, batch: WriteBatch, is_granted: bool) {
        self.notify_body(thread.calls.tid, ToBody::WriteConfirmed { number: batch.number, is_granted });
    }

    /// Returns the file behind a descriptor if writes to it will succeed for the near future. These are the conditions
    /// that others can change, so they are checked after each batch.
    fn file_for_grant(&mut self, pid: LocalPid, fd: i32) -> Option<File> {
        let file = self.processes.get_mut(&pid)?.in_warden.duplicate(pid, fd)?;
        let (flags, system) = (fcntl_getfl(&file).ok()?, fstatfs(&file).ok()?);
        let free_bytes = system.f_bavail.saturating_mul(system.f_bsize.cast_unsigned());
        let is_safe = FileSystem::from_magic(system.f_type).has(Capability::PredictableWrites)
            && system.f_flags.cast_unsigned() & (libc::ST_RDONLY | libc::ST_SYNCHRONOUS) == 0
            && free_bytes >= FREE_BYTES_MIN
            && flags.intersects(OFlags::WRONLY | OFlags::RDWR)
            && !flags.intersects(OFlags::SYNC | OFlags::DSYNC | OFlags::DIRECT)
            && procfs::resource_limit(pid, Resource::Fsize).is_some_and(|limit| limit.current.is_none())
            && !self.mapped_objects.is_mapped_on_guest(pid, fd.cast_unsigned().into(), true);
        is_safe.then_some(file)
    }

    /// Returns whether no task but a process's main thread can replace its descriptors.
    fn has_private_descriptors(&self, pid: LocalPid) -> bool {
        self.threads_of(pid).all(|thread| thread.calls.tid == pid) && !self.shares_descriptors_or_cwd(pid)
    }
}

/// Returns whether a file has none of the rarer properties that make writes fail or wait for the disk.
fn is_ordinary(file: &File, pid: LocalPid, fd: i32) -> bool {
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
