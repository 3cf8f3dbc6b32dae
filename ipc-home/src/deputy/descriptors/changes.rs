//! Repeats at home the changes that the guest has made to descriptors.
//!
//! They are all queued for the process's leader, which keeps them in order. Any other thread applies them before it starts a
//! call, since the leader may be blocked or stopped.

use std::os::fd::AsFd;

use file_cache::{DescriptorChange, HeldDescriptor, LocalOpen};
use machine::sys::Errno;
use migration::process::descriptors::{duplicate_descriptor, install_descriptor};

use crate::deputy::TraceResult;
use crate::deputy::process::Process;
use crate::deputy::ptrace::Shadow;

/// A call that the guest has completed, and the error with which it has failed at home.
pub(crate) type LateFailure = (String, Errno);

impl Process {
    /// Makes a parked thread repeat a change that its body has made. No signal can interrupt that.
    pub(crate) fn apply_descriptor_change(
        &mut self,
        shadow: &mut Shadow,
        is_job_stopped: bool,
        change: DescriptorChange,
    ) -> TraceResult<Result<(), LateFailure>> {
        let number = |fd: i32| u64::from(fd.cast_unsigned());
        match change {
            DescriptorChange::Seek(fd, offset) => {
                shadow.mirror_call(is_job_stopped, libc::SYS_lseek, [number(fd), offset]).map(Ok)
            }
            DescriptorChange::Close(fd) => {
                // The last close of a deleted file waits for the disk, possibly longer than an injected call may take.
                let _last_reference = self.in_warden.duplicate(self.pid, fd);
                shadow.mirror_call(is_job_stopped, libc::SYS_close, [number(fd), 0]).map(Ok)
            }
            DescriptorChange::Duplicate { old, new, close_on_exec } => {
                let flags = if close_on_exec { libc::O_CLOEXEC } else { 0 };
                let scratch = (&self.memory.proc_mem, shadow.scratch_address());
                let outcome = shadow.inject_keeping_stop(is_job_stopped, |injector| {
                    duplicate_descriptor(injector, scratch, [old, new, flags].map(number))
                })?;
                Ok(outcome.map_err(|errno| (format!("duplication to descriptor {new}"), errno)))
            }
        }
    }

    /// Gives a parked thread the descriptor that its body has opened.
    pub(crate) fn apply_local_open(
        &mut self,
        shadow: &mut Shadow,
        is_job_stopped: bool,
        open: LocalOpen,
        held: &HeldDescriptor,
    ) -> TraceResult<Result<(), LateFailure>> {
        let (pid, scratch) = (self.pid, (&self.memory.proc_mem, shadow.scratch_address()));
        let outcome = match held.open_again(open) {
            Ok(file) => shadow.inject_keeping_stop(is_job_stopped, |injector| {
                let descriptor = (file.as_fd(), open.flags & libc::O_CLOEXEC != 0);
                install_descriptor(injector, pid, scratch, descriptor, open.fd.cast_unsigned().into())
            })?,
            Err(error) => Err(error.into()),
        };
        Ok(outcome.map_err(|errno| (format!("open of descriptor {}", open.fd), errno)))
    }
}
