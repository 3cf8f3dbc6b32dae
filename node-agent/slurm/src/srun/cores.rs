//! Lets the steps of a job wait for each other's cores.
//!
//! Each core is a byte of a file that the steps lock. The file is `clear_refs` of the job's script in `/proc`, which only
//! the owner can open, and which ends with the job. It is never written.

use std::fs::File;
use std::thread::sleep;
use std::time::Duration;

use jobs::slurm::TASK_PID_VARIABLE;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};

use super::{number, variable};
use crate::print_message;

/// Waits until `count` of the job's `total` cores are free. They are held until the returned file is closed.
pub(super) fn wait_for(count: u32, total: u32) -> Option<File> {
    let path = format!("/proc/{}/clear_refs", number::<u32>(TASK_PID_VARIABLE)?);
    let file = File::options().write(true).open(path).ok()?;
    // Only one step collects cores at a time, or two could each wait with a part of theirs.
    fcntl(&file, FcntlArg::F_OFD_SETLKW(&byte_lock(total, libc::F_WRLCK))).ok()?;
    let (mut missing, mut others, mut pause) = (count, (0..total).collect::<Vec<_>>(), POLL_INTERVAL_MIN);
    loop {
        others.retain(|core| {
            let is_busy = |error| [Errno::EAGAIN, Errno::EACCES].contains(&error);
            let is_taken = missing > 0
                && !fcntl(&file, FcntlArg::F_OFD_SETLK(&byte_lock(*core, libc::F_WRLCK))).is_err_and(is_busy);
            missing -= u32::from(is_taken);
            !is_taken
        });
        if missing == 0 {
            return fcntl(&file, FcntlArg::F_OFD_SETLK(&byte_lock(total, libc::F_UNLCK))).ok().map(|_| file);
        }
        if pause == POLL_INTERVAL_MAX / 2 {
            let job = variable("SLURM_JOB_ID");
            print_message(
                "srun",
                &format!("Job {job} step creation temporarily disabled, retrying (Requested nodes are busy)"),
            );
        }
        sleep(pause);
        pause = POLL_INTERVAL_MAX.min(pause * 2);
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the constants are below 4")]
fn byte_lock(offset: u32, kind: i32) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: offset.into(),
        l_len: 1,
        l_pid: 0,
    }
}

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(4);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(128);
