//! Reads the [status](file_cache::Status) of a stopped process. It never waits for a file server or for another process.

use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use file_cache::{DescriptorKind, DescriptorStatus, Status, StatusRequest};
use machine::pid::LocalPid;
use machine::procfs::{self, RESOURCES, ResourceLimits};
use machine::sys::stat;
use migration::pinned::PinnedFile;
use rustix::fs::makedev;

use super::Deputy;

impl Deputy {
    /// Returns the requested status of a process whose main thread has just completed a call.
    pub fn read_status(&mut self, pid: LocalPid, request: StatusRequest) -> Option<Status> {
        (self.processes.contains_key(&pid) && !self.is_confined()).then_some(())?;
        let wants_grant = matches!(request, StatusRequest::Output(_));
        let described: Vec<_> =
            request.descriptors().filter_map(|fd| self.describe_descriptor(pid, fd, wants_grant)).collect();
        // Without this second look, the offsets and sizes of a file that is being written could contradict each other.
        let is_unchanged = |(file, known): &(PinnedFile, DescriptorStatus)| {
            stat::fstat_bytes(file.as_fd()).is_ok_and(|stat| known.stat == stat)
        };
        let descriptors = described.into_iter().filter(is_unchanged).map(|(_, known)| known).collect();
        let limits = if request == StatusRequest::Limits { read_limits(pid)? } else { Vec::new() };
        // The status could show something that happened after such a signal was sent.
        (!self.has_pending_signal(pid)).then_some(Status { descriptors, limits })
    }

    fn describe_descriptor(
        &mut self,
        pid: LocalPid,
        fd: i32,
        wants_grant: bool,
    ) -> Option<(PinnedFile, DescriptorStatus)> {
        let file = self.processes.get_mut(&pid)?.in_warden.pin_for_stat(pid, fd)?;
        let (stat, metadata) = (stat::fstat_bytes(file.as_fd()).ok()?.to_vec(), file.metadata().ok()?);
        let file_type = metadata.file_type();
        // A driver can take any lock for `fdinfo`. Landlock, which needs this flag, can forbid `ioctl` on a device.
        let is_plain_null = file_type.is_char_device()
            && metadata.rdev() == makedev(1, 3)
            && procfs::status_value(&pid.to_string(), "NoNewPrivs").is_ok_and(|flag| flag == "0");
        (is_plain_null || !file_type.is_char_device() && !file_type.is_block_device()).then_some(())?;
        let info = procfs::read_small_file(&format!("/proc/{pid}/fdinfo/{fd}"))?;
        let offset = procfs::parse_status(&info, "pos")?.parse().ok()?;
        let flags = i32::from_str_radix(procfs::parse_status(&info, "flags")?, 8).ok()?;
        let is_empty = file_type.is_file() && metadata.len() == 0 && offset == 0;
        let kind = if flags & libc::O_PATH != 0 {
            return None;
        } else if wants_grant && is_empty && flags & libc::O_APPEND == 0 && self.may_start_grant(pid, fd) {
            DescriptorKind::Granted
        } else if file_type.is_file() || is_plain_null {
            DescriptorKind::File(offset)
        } else if file_type.is_fifo() {
            DescriptorKind::Pipe
        } else {
            DescriptorKind::Other
        };
        Some((file, DescriptorStatus { fd, flags, stat, kind }))
    }
}

fn read_limits(pid: LocalPid) -> Option<Vec<[u64; 2]>> {
    let limits = ResourceLimits::read(pid).ok()?;
    RESOURCES.iter().map(|(resource, _)| limits.raw(*resource)).collect()
}
