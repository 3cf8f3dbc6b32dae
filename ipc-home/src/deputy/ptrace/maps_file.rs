//! Gives a program the merged list of its mappings when it opens its own `/proc` maps file; see [`crate::proc_files`].

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::{pidfd, procvm};
use migration::process::remote::Injector;
use migration::process::tracee::{Stopped, TraceError};
use rustix::fs::fcntl_get_seals;

use super::ShadowState;
use crate::deputy::descriptors::descriptor_path;
use crate::deputy::state::Thread;
use crate::deputy::{Deputy, TraceResult};
use crate::proc_files::{self, mappings};

impl Deputy {
    /// Post-processes a completed call. If it opened the `/proc` maps file for which the guest sent the body's
    /// mappings, the descriptor is replaced by a memfd with the merged list. The program can then read it in any
    /// chunks, even after migrating.
    pub(super) fn substitute_maps_file(
        &self,
        thread: &mut Thread,
        task: Stopped,
        nr: u32,
        result: i64,
    ) -> TraceResult<Stopped> {
        let body_mappings = thread.body_maps_text.take().filter(|_| proc_files::is_open_call(nr));
        let (Some((pid, guest_list)), Ok(fd)) = (body_mappings, u64::try_from(result)) else {
            return Ok(task);
        };
        let Some(text) = self.merged_maps_text(thread.pid, fd, pid, &guest_list) else { return Ok(task) };
        let name = self.tracer.reserved_region.scratch_address();
        procvm::write(task.tid(), RemoteAddr::new(name), format!("{MAPS_MEMFD_PREFIX}{pid}\0").as_bytes())
            .map_err(|_| TraceError::Died(task.tid()))?;
        let mut remote = self.tracer.syscall_injector(task)?;
        // If no descriptor is available, the program sees the deputy's mappings.
        if let Ok(copy) = remote.call(libc::SYS_memfd_create, [name, libc::MFD_CLOEXEC.into(), 0, 0, 0, 0])? {
            if write_to_memfd(thread.pid, copy, &text).is_some() {
                replace_descriptor(&mut remote, fd, copy)?;
            }
            let _ = remote.call(libc::SYS_close, [copy, 0, 0, 0, 0, 0])?;
        }
        remote.restore()
    }

    /// Serves `PROCMAP_QUERY`, which needs the program's own address space, by bringing the family home. A descriptor
    /// that [`Deputy::substitute_maps_file`] has replaced is switched back to the kernel's file, at the same position.
    pub(in crate::deputy) fn serve_procmap_query(
        &mut self,
        thread: &mut Thread,
        seq: u64,
        fd: u64,
    ) -> TraceResult {
        let (tid, fd) = (thread.shadow.tid, fd & u64::from(u32::MAX));
        if !self.can_come_home(thread.pid) {
            thread.calls.reply_error(&mut self.effects, seq, libc::ENOTTY);
            return Ok(());
        }
        if let Some(pid) = descriptor_path(thread.pid, fd).as_deref().and_then(pid_of_maps_memfd) {
            let path = self.tracer.reserved_region.scratch_address();
            procvm::write(tid, RemoteAddr::new(path), format!("/proc/{pid}/maps\0").as_bytes())
                .map_err(|_| TraceError::Died(tid))?;
            let mut remote = self.tracer.syscall_injector(thread.shadow.take_parked()?)?;
            let flags = (libc::O_RDONLY | libc::O_CLOEXEC | libc::O_NONBLOCK) as u64;
            if let Ok(original) = remote.call(libc::SYS_open, [path, flags, 0, 0, 0, 0])? {
                let position =
                    remote.call(libc::SYS_lseek, [fd, 0, libc::SEEK_CUR as u64, 0, 0, 0])?.unwrap_or(0);
                let _ = remote.call(libc::SYS_lseek, [original, position, libc::SEEK_SET as u64, 0, 0, 0])?;
                replace_descriptor(&mut remote, fd, original)?;
                let _ = remote.call(libc::SYS_close, [original, 0, 0, 0, 0, 0])?;
            }
            thread.shadow.state = ShadowState::Parked(remote.restore()?);
        }
        thread.calls.reply_come_home(&mut self.effects, seq);
        Ok(())
    }

    fn merged_maps_text(
        &self,
        reader: LocalPid,
        fd: u64,
        pid: LocalPid,
        guest_list: &[u8],
    ) -> Option<String> {
        let path = descriptor_path(reader, fd)?;
        let (file_pid, name) = proc_files::parse_path(&path, reader.to_home_pid_at_home())?;
        let is_family_file = file_pid.to_local_at_home() == pid && self.processes.contains_key(&pid);
        if !is_family_file || !mappings::MAPS_FILE_NAMES.contains(&name) || self.is_confined() {
            return None;
        }
        let deputy_list = procfs::read_text(format!("/proc/{pid}/{name}")).ok()?;
        Some(mappings::merge_maps(&String::from_utf8_lossy(guest_list), &deputy_list))
    }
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
    let process = pidfd::open(pid).ok()?;
    let file = File::from(pidfd::get_fd(process.as_fd(), i32::try_from(fd).ok()?).ok()?);
    // Only memfds and other tmpfs files support seals.
    fcntl_get_seals(&file).ok()?;
    file.write_all_at(text.as_bytes(), 0).ok()
}

/// Name prefix of a memfd that holds a list of mappings. The PID follows it.
const MAPS_MEMFD_PREFIX: &str = "maps-of-";
