//! Gives a program the merged list of its mappings when it opens its own `/proc` maps file; see [`crate::proc_files`].

use std::fs::File;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use machine::pid::LocalPid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::{pidfd, procvm};
use migration::process::remote::Injector;
use migration::process::tracee::{Stopped, TraceError};
use rustix::fs::fcntl_get_seals;

use super::{Shadow, ShadowState, Tracer};
use crate::deputy::TraceResult;
use crate::deputy::descriptors::descriptor_path;
use crate::proc_files::{self, mappings};

impl Tracer {
    /// Post-processes a completed `open`. If it opened the `/proc` maps file for which the guest sent the body's
    /// mappings, the descriptor is replaced by a memfd with the merged list. The program can then read it in any
    /// chunks, even after migrating.
    pub(super) fn substitute_maps_file(
        &self,
        reader: LocalPid,
        task: Stopped,
        body_mappings: Option<(LocalPid, Bytes)>,
        result: i64,
    ) -> TraceResult<Stopped> {
        let (Some((pid, guest_list)), Ok(fd)) = (body_mappings, u64::try_from(result)) else {
            return Ok(task);
        };
        let Some(text) = merged_maps_text(reader, fd, pid, &guest_list) else { return Ok(task) };
        let name = self.reserved_region.scratch_address();
        procvm::write(task.tid(), RemoteAddr::new(name), format!("{MAPS_MEMFD_PREFIX}{pid}\0").as_bytes())
            .map_err(|_| TraceError::Died(task.tid()))?;
        let mut remote = self.syscall_injector(task)?;
        // If no descriptor is available, the program sees the deputy's mappings.
        if let Ok(copy) = remote.call(libc::SYS_memfd_create, [name, libc::MFD_CLOEXEC.into(), 0, 0, 0, 0])? {
            if write_to_memfd(reader, copy, &text).is_some() {
                replace_descriptor(&mut remote, fd, copy)?;
            }
            let _ = remote.call(libc::SYS_close, [copy, 0, 0, 0, 0, 0])?;
        }
        remote.restore()
    }
}

impl Shadow {
    /// Switches a descriptor of a parked thread that [`Tracer::substitute_maps_file`] has replaced back to the kernel's file,
    /// at the same position.
    pub(crate) fn restore_maps_file(&mut self, reader: LocalPid, fd: u64) -> TraceResult {
        let (tid, fd) = (self.tid, fd & u64::from(u32::MAX));
        if let Some(pid) = descriptor_path(reader, fd).as_deref().and_then(pid_of_maps_memfd) {
            let path = self.tracer.reserved_region.scratch_address();
            procvm::write(tid, RemoteAddr::new(path), format!("/proc/{pid}/maps\0").as_bytes())
                .map_err(|_| TraceError::Died(tid))?;
            let task = self.take_parked()?;
            let mut remote = self.tracer.syscall_injector(task)?;
            let flags = (libc::O_RDONLY | libc::O_CLOEXEC | libc::O_NONBLOCK) as u64;
            if let Ok(original) = remote.call(libc::SYS_open, [path, flags, 0, 0, 0, 0])? {
                let position =
                    remote.call(libc::SYS_lseek, [fd, 0, libc::SEEK_CUR as u64, 0, 0, 0])?.unwrap_or(0);
                let _ = remote.call(libc::SYS_lseek, [original, position, libc::SEEK_SET as u64, 0, 0, 0])?;
                replace_descriptor(&mut remote, fd, original)?;
                let _ = remote.call(libc::SYS_close, [original, 0, 0, 0, 0, 0])?;
            }
            self.state = ShadowState::Parked(remote.restore()?);
        }
        Ok(())
    }
}

fn merged_maps_text(reader: LocalPid, fd: u64, pid: LocalPid, guest_list: &[u8]) -> Option<String> {
    let path = descriptor_path(reader, fd)?;
    let (file_pid, name) = proc_files::parse_path(&path, reader.to_home_pid_at_home())?;
    if file_pid.to_local_at_home() != pid || !mappings::MAPS_FILE_NAMES.contains(&name) {
        return None;
    }
    let deputy_list = procfs::read_text(format!("/proc/{pid}/{name}")).ok()?;
    Some(mappings::merge_maps(&String::from_utf8_lossy(guest_list), &deputy_list))
}

/// Makes `fd` a duplicate of `replacement`, and keeps its close-on-exec flag.
fn replace_descriptor(remote: &mut Injector<'_>, fd: u64, replacement: u64) -> TraceResult {
    let is_cloexec = remote.call(libc::SYS_fcntl, [fd, libc::F_GETFD as u64, 0, 0, 0, 0])? != Ok(0);
    let flags = if is_cloexec { libc::O_CLOEXEC as u64 } else { 0 };
    remote.call(libc::SYS_dup3, [replacement, fd, flags, 0, 0, 0]).map(drop)
}

/// Returns the PID whose mappings are in the memfd with this path, if it is such a copy.
fn pid_of_maps_memfd(path: &str) -> Option<LocalPid> {
    path.strip_prefix("/memfd:")?.strip_prefix(MAPS_MEMFD_PREFIX)?.strip_suffix(" (deleted)")?.parse().ok()
}

/// Writes `text` to the deputy's memfd. It uses the deputy's own open file, so the write has no extra privileges even
/// if the descriptor was replaced.
fn write_to_memfd(pid: LocalPid, fd: u64, text: &str) -> Option<()> {
    let file = File::from(pidfd::duplicate_fd(pid, i32::try_from(fd).ok()?).ok()?);
    // Only memfds and other tmpfs files support seals.
    fcntl_get_seals(&file).ok()?;
    file.write_all_at(text.as_bytes(), 0).ok()
}

/// Name prefix of a memfd that holds a list of mappings. The PID follows it.
const MAPS_MEMFD_PREFIX: &str = "maps-of-";
