//! Takes over one process of the skeleton, and turns it into a saved one.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use machine::pid::{HomePid, LocalPid};
use machine::sys::ptrace::{BASE_PTRACE_OPTIONS, EXIT_KILL};
use machine::sys::signal::bit;
use machine::sys::{confine, ptrace};
use migration::arrive::body::{finish_thread_restore, local_tids};
use migration::arrive::mappings::install_guard_pages;
use migration::arrive::restorer::ProcessRestorer;
use migration::arrive::stub::{BuildError, wait_for_interrupt_stop};
use migration::back::return_home::unmap_reserved_region;
use migration::cpu::linker;
use migration::leave::freeze::rest_of_sleep;
use migration::process::memory::{open_memory, read_words};
use migration::process::remote::Injector;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{Running, Stopped, TraceError, Waiter};
use migration::travel::image::ProcessImage;
use migration::travel::image::{RemainingTimeout, ThreadImage};
use rustix::process::{Resource, Rlimit};

use super::tuning::{Tuner, with_group_of};
use super::{RestoreError, settings, when_traceable};
use crate::description::RunningProcess;
use crate::link::Link;

/// A process of the skeleton, all of whose threads are stopped.
#[derive(Debug)]
pub(super) struct EmptyProcess<'a> {
    pub(super) pid: LocalPid,
    pub(super) leader: ProcessRestorer<'a>,
    /// The other threads, by the ID that they see.
    threads: HashMap<HomePid, Stopped>,
    /// The socket on which the process receives descriptors: this end, and the number of its end.
    socket: (&'a Link, u64),
    waiter: &'a Waiter,
}

impl<'a> EmptyProcess<'a> {
    pub(super) fn seize(
        pid: LocalPid,
        region: ReservedRegion,
        sender: &'a Link,
        waiter: &'a Waiter,
    ) -> Result<Self, RestoreError> {
        let stop = |tid| -> Result<Stopped, RestoreError> {
            let task = when_traceable(|| Running::seize(tid, BASE_PTRACE_OPTIONS | EXIT_KILL))?;
            task.interrupt()?;
            Ok(wait_for_interrupt_stop(waiter, task)?.task)
        };
        let (task, mut threads) = (stop(pid)?, HashMap::new());
        for (inner, tid) in local_tids(pid)?.into_iter().filter(|(_, tid)| *tid != pid) {
            threads.insert(inner, stop(tid)?);
        }
        // The saved limits apply once the process is complete.
        for resource in [Resource::Nofile, Resource::As, Resource::Data, Resource::Sigpending] {
            confine::set_limit_within_hard(Some(pid), resource, Rlimit { current: None, maximum: None })
                .map_err(io::Error::from)?;
        }
        let leader = take_over(task, region, waiter)?;
        Ok(EmptyProcess { pid, leader, threads, socket: (sender, 0), waiter })
    }

    pub(super) fn memory(&self) -> io::Result<File> {
        self.leader.memory.try_clone()
    }

    /// Makes the process a zombie with this wait status.
    pub(super) fn exit_with(mut self, status: i32) -> Result<(), RestoreError> {
        let remote = &mut self.leader.remote;
        remote.call_checked("disabling core dumps", libc::SYS_prctl, [libc::PR_SET_DUMPABLE as u64, 0])?;
        let ended = if libc::WIFSIGNALED(status) {
            let (task, signal) = (self.leader.remote.into_thread()?, libc::WTERMSIG(status));
            task.set_signal_mask(!bit(signal.clamp(1, 64)))?;
            // The thread is stopped for the trap of the last call, whose signal this replaces.
            self.waiter.wait_for_stop(task.resume(ptrace::ResumeMode::Cont, signal)?).map(drop)
        } else {
            remote.call(libc::SYS_exit_group, [libc::WEXITSTATUS(status).unsigned_abs().into()]).map(drop)
        };
        match ended {
            Err(TraceError::Died(_)) => Ok(()),
            Err(error) => Err(error.into()),
            Ok(()) => Err(io::Error::other("a process that had exited does not exit again").into()),
        }
    }

    /// Passes a descriptor to the process, and returns its number there.
    pub(super) fn receive(&mut self, fd: impl AsFd) -> Result<u64, RestoreError> {
        let (at, (sender, socket)) = (self.leader.reserved_region.scratch_address(), self.socket);
        sender.send_fd(fd)?;
        // A `struct msghdr` without data, followed by its control buffer.
        self.leader.write_scratch_words(&[0, 0, 0, 0, at + MSGHDR_BYTES, CONTROL_BYTES, 0, 0, 0, 0])?;
        let args = [socket, at, libc::MSG_DONTWAIT as u64];
        self.leader.remote.call_checked("receiving a descriptor", libc::SYS_recvmsg, args)?;
        match read_words::<3>(&self.leader.memory, at + MSGHDR_BYTES)? {
            [0, ..] => Err(io::Error::from_raw_os_error(libc::EMFILE).into()),
            [_, _, number] => Ok(number & u64::from(u32::MAX)),
        }
    }

    /// Gives the process's end of the socket another number.
    pub(super) fn move_socket(&mut self, number: u32) -> Result<(), RestoreError> {
        if u64::from(number) != self.socket.1 {
            self.leader.remote.call_checked(
                "moving a socket",
                libc::SYS_dup2,
                [self.socket.1, number.into()],
            )?;
            self.close_socket()?;
            self.socket.1 = number.into();
        }
        Ok(())
    }

    pub(super) fn close_socket(&mut self) -> Result<(), RestoreError> {
        self.leader.remote.call_checked("closing a socket", libc::SYS_close, [self.socket.1])?;
        Ok(())
    }

    /// Restores all but memory and descriptors. `vdso` is the address of this kernel's vDSO. Returns the threads.
    pub(super) fn finish(
        self,
        saved: &RunningProcess,
        has_parent: bool,
        vdso: u64,
        tuner: &mut Tuner,
    ) -> Result<Vec<Stopped>, RestoreError> {
        let EmptyProcess { pid, mut leader, mut threads, waiter, .. } = self;
        let (image, region) = (&with_vdso_address(&saved.image, vdso), leader.reserved_region);
        install_guard_pages(&mut leader.remote, &image.layout)?;
        // This CPU may have more registers than the one on which the program started.
        linker::enlarge_xsave_area(pid)?;
        // This also discards the SIGCHLD of the zombies that were just created.
        leader.write_scratch_words(&[0; 4])?;
        let args = [libc::SIGCHLD as u64, region.scratch_address(), 0, 8];
        leader.remote.call_checked("resetting SIGCHLD", libc::SYS_rt_sigaction, args)?;
        leader.restore_process(image, None, 0)?;
        settings::restore_process(&mut leader, &saved.settings, has_parent)?;
        tuner.tune_process((pid, &mut leader), &saved.settings.tuning)?;
        let (mut leader, mut restored) = (Some(leader), Vec::new());
        for (thread, own) in image.threads.iter().zip(&saved.settings.threads) {
            let mut restorer = match leader.take() {
                Some(leader) => leader,
                None => take_over(
                    threads.remove(&thread.tid).ok_or(BuildError::MissingThread(thread.tid))?,
                    region,
                    waiter,
                )?,
            };
            settings::restore_thread(&mut restorer, own, saved.settings.personality)?;
            tuner.tune_thread(&mut restorer, (&saved.settings.tuning, &own.tuning), has_parent)?;
            restorer.restore_thread(image.pid, thread)?;
            let thread = continue_sleep(&mut restorer, thread)?;
            restored.push(finish_thread_restore(restorer, &thread)?.0);
        }
        let leader = unmap_reserved_region(image, restored.remove(0), region, waiter)?;
        restored.insert(0, leader);
        with_group_of(pid, || settings::restore_limits(pid, &saved.settings))?;
        for (task, own) in restored.iter().zip(&saved.settings.threads) {
            tuner.schedule(task.tid(), &own.tuning)?;
        }
        Ok(restored)
    }
}

/// Lets a thread sleep only for the rest of its time, if the kernel has written that to the program's memory.
fn continue_sleep(
    restorer: &mut ProcessRestorer<'_>,
    thread: &ThreadImage,
) -> Result<ThreadImage, RestoreError> {
    let (mut thread, nr) = (thread.clone(), thread.registers.orig_rax);
    if thread.remaining_timeout == RemainingTimeout::InRestartBlock
        && let Some(args) = rest_of_sleep(nr, thread.registers.arguments())
    {
        thread.registers.rax = restorer.remote.call_interrupted(nr.cast_signed(), args)?.cast_unsigned();
    }
    Ok(thread)
}

fn take_over(
    task: Stopped,
    reserved_region: ReservedRegion,
    waiter: &Waiter,
) -> Result<ProcessRestorer<'_>, RestoreError> {
    let memory = open_memory(task.tid())?;
    let remote = Injector::with_trap_code(waiter, task, reserved_region.code_address())?;
    Ok(ProcessRestorer { remote, memory, reserved_region })
}

/// Returns the image with an auxiliary vector that names this kernel's vDSO, where a migration looks for it.
fn with_vdso_address(image: &ProcessImage, vdso: u64) -> ProcessImage {
    let mut image = image.clone();
    for [key, value] in image.mm_fields.auxv.as_chunks_mut::<8>().0.as_chunks_mut::<2>().0 {
        if u64::from_le_bytes(*key) == libc::AT_SYSINFO_EHDR {
            *value = vdso.to_le_bytes();
        }
    }
    image
}

const MSGHDR_BYTES: u64 = 56;

/// `CMSG_SPACE` for one descriptor.
const CONTROL_BYTES: u64 = 24;
