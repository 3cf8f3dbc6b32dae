//! Home's part of [`crate::proc_files`].

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use migration::process::remote::Remote;
use migration::process::tracee::{Stopped, TraceError};
use migration::procfs;
use migration::sys::{pidfd, procvm};
use rustix::fs::fcntl_get_seals;

use super::Deputy;
use super::state::Thread;
use super::work::Call;
use crate::proc_files::counters::Counters;
use crate::proc_files::{self, mappings};
use crate::protocol::FileClass;

impl Deputy {
    /// Whether a call with these outputs has read the counters of a process of the family, and which.
    pub(super) fn counters_read(&self, reader: u32, call: &Call, outputs: &[u8]) -> Option<FileClass> {
        let reads = matches!(call.nr.into(), libc::SYS_read | libc::SYS_pread64);
        let counters = Counters::like(outputs.get(size_of::<u32>()..).filter(|_| reads)?)?;
        let path = path_of(reader, call.first)?;
        let (pid, name) = proc_files::parse(&path, reader)?;
        let is_of_thread = counters == Counters::Stat && path.contains("/task/");
        (name == counters.name() && !is_of_thread && self.processes.contains_key(&pid))
            .then_some(FileClass::Counters(pid, counters))
    }

    /// A call has ended. If it has opened the list of mappings that the guest has sent before it, the descriptor becomes one of a
    /// file in memory with that list: so it can be read in any portions, wherever the program is by then.
    pub(super) fn show_mappings(
        &self,
        thread: &mut Thread,
        task: Stopped,
        nr: u32,
        result: i64,
    ) -> Result<Stopped, TraceError> {
        let (Some((pid, told)), Ok(fd)) =
            (thread.mappings.take().filter(|_| proc_files::opens(nr)), u64::try_from(result))
        else {
            return Ok(task);
        };
        let Some(text) = self.list(thread.pid, fd, (pid, &told)) else { return Ok(task) };
        let name = self.foothold.scratch();
        procvm::write(task.tid(), name, b"maps\0").map_err(|_| TraceError::Died(task.tid()))?;
        let mut remote = Remote::trapping(&self.waiter, task, self.foothold.code())?;
        // Without room for one more descriptor the program sees the list of its deputy.
        if let Ok(copy) = remote.call(libc::SYS_memfd_create, [name, libc::MFD_CLOEXEC.into(), 0, 0, 0, 0])? {
            if fill(thread.pid, copy, &text).is_some() {
                let closes = remote.call(libc::SYS_fcntl, [fd, libc::F_GETFD as u64, 0, 0, 0, 0])? != Ok(0);
                let _ = remote.call(
                    libc::SYS_dup3,
                    [copy, fd, if closes { libc::O_CLOEXEC as u64 } else { 0 }, 0, 0, 0],
                )?;
            }
            let _ = remote.call(libc::SYS_close, [copy, 0, 0, 0, 0, 0])?;
        }
        remote.leave()
    }

    fn list(&self, reader: u32, fd: u64, (pid, told): (u32, &[u8])) -> Option<String> {
        let path = path_of(reader, fd)?;
        let (of, name) = proc_files::parse(&path, reader)?;
        if of != pid
            || !self.processes.contains_key(&pid)
            || !mappings::NAMES.contains(&name)
            || self.is_confined()
        {
            return None;
        }
        let of_deputy = procfs::text(format!("/proc/{pid}/{name}")).ok()?;
        Some(mappings::merged(&String::from_utf8_lossy(told), &of_deputy))
    }
}

/// Writes through the deputy's own descriptor, and so with no more rights than that has, whatever it has become meanwhile.
fn fill(pid: u32, fd: u64, text: &str) -> Option<()> {
    let process = pidfd::open(pid).ok()?;
    let file = File::from(pidfd::get_fd(process.as_fd(), i32::try_from(fd).ok()?).ok()?);
    // Only files in memory have seals.
    fcntl_get_seals(&file).ok()?;
    file.write_all_at(text.as_bytes(), 0).ok()
}

fn path_of(pid: u32, fd: u64) -> Option<String> {
    fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?.into_os_string().into_string().ok()
}
