//! Writes a line to an open file of a user's program, from a child process with that user's IDs.
//!
//! The program's own open file description is used, so that its next write does not overwrite the line. Its flags must
//! not change, and a file server ignores `O_NONBLOCK` anyway. So the write can block, and only a process can be killed.

use std::io::IsTerminal;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::thread;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use rustix::io::retry_on_intr;
use rustix::process::{Resource, WaitId, WaitIdOptions, setsid, waitid};

use super::{Errno, check, confine, pidfd, spawn};
use crate::user_files::Credentials;

/// A line, and the conditions under which it is written.
#[derive(Clone, Copy, Debug)]
pub struct UserWrite<'a> {
    /// The text, without a line ending and shorter than `PIPE_BUF`.
    pub line: &'a str,
    /// The IDs of the writer.
    pub user: &'a Credentials,
    /// The writer's `RLIMIT_FSIZE`.
    pub file_bytes_max: Option<u64>,
    /// Whether regular files, pipes and sockets are left alone. Devices other than terminals always are.
    pub is_for_terminal_only: bool,
}

impl UserWrite<'_> {
    /// Writes the line if the file has room, and returns whether it did. No other thread may reap arbitrary children.
    ///
    /// # Errors
    /// The errno of starting the child or of waiting for it; ETIMEDOUT if the write has blocked.
    pub fn write_to(&self, file: BorrowedFd<'_>) -> Result<bool, Errno> {
        // The program may have left a terminal in raw mode.
        let (plain, for_terminal) = (format!("{}\n", self.line), format!("{}\r\n", self.line));
        // SAFETY: the child makes only system calls. It takes no lock, allocates nothing and never returns.
        let child = unsafe { libc::fork() };
        if check(child)? == 0 {
            let is_written = self.write_in_child(file, &plain, &for_terminal) == Ok(true);
            // SAFETY: no memory is passed.
            unsafe { libc::_exit(i32::from(!is_written)) }
        }
        let child = pidfd::open(child.cast_unsigned())?;
        let has_exited = is_ready(child.as_fd(), PollFlags::IN, WRITE_TIMEOUT_S) == Ok(true);
        if !has_exited {
            pidfd::send_signal(child.as_fd(), libc::SIGKILL)?;
        }
        let reap = move || retry_on_intr(|| waitid(WaitId::PidFd(child.as_fd()), WaitIdOptions::EXITED));
        if !has_exited {
            // A FUSE server can delay even the exit of a killed process.
            thread::Builder::new().spawn(move || reap().is_ok())?;
            return Err(Errno(libc::ETIMEDOUT));
        }
        Ok(reap()?.is_some_and(|status| status.exit_status() == Some(0)))
    }

    fn write_in_child(&self, file: BorrowedFd<'_>, plain: &str, for_terminal: &str) -> Result<bool, Errno> {
        let number = file.as_raw_fd().unsigned_abs();
        number.checked_sub(1).map_or(Ok(()), |below| spawn::close_range(0, below))?;
        spawn::close_range(number + 1, u32::MAX)?;
        // Without a controlling terminal, no write raises SIGTTOU.
        setsid()?;
        self.file_bytes_max.map_or(Ok(()), |bytes| confine::set_soft_limit((Resource::Fsize, bytes)))?;
        confine::set_limit((Resource::Core, 0))?;
        let Credentials { uid, gid, groups } = self.user;
        // SAFETY: the kernel reads as many IDs as the vector has. The C library's wrappers would take a lock.
        check(unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) })?;
        // SAFETY: no memory is passed.
        check(unsafe { libc::syscall(libc::SYS_setresgid, *gid, *gid, *gid) })?;
        // SAFETY: no memory is passed. The saved ID stays root's, so the user cannot read this copy of root's memory.
        check(unsafe { libc::syscall(libc::SYS_setresuid, *uid, *uid, u32::MAX) })?;
        confine::set_not_dumpable()?;
        let text = match FileType::from_raw_mode(fstat(file)?.st_mode) {
            FileType::CharacterDevice if file.is_terminal() => for_terminal,
            FileType::RegularFile | FileType::Fifo | FileType::Socket if !self.is_for_terminal_only => plain,
            _ => return Ok(false),
        };
        // A terminal also has no room while another process writes to it.
        Ok(is_ready(file, PollFlags::OUT, ROOM_TIMEOUT_S)? && rustix::io::write(file, text.as_bytes())? > 0)
    }
}

fn is_ready(fd: BorrowedFd<'_>, event: PollFlags, timeout_s: i64) -> Result<bool, Errno> {
    let mut polled = [PollFd::new(&fd, event)];
    retry_on_intr(|| poll(&mut polled, Some(&Timespec { tv_sec: timeout_s, tv_nsec: 0 })))?;
    Ok(polled[0].revents().contains(event))
}

/// How long the writer waits for room.
const ROOM_TIMEOUT_S: i64 = 1;

/// Time after which the writer is killed.
const WRITE_TIMEOUT_S: i64 = 3;
