//! Restores the settings of a process and its threads, with calls that they make themselves.

use std::io;
use std::os::unix::ffi::OsStrExt;

use machine::mark::RunMark;
use machine::pid::LocalPid;
use machine::procfs::RESOURCES;
use machine::sys::confine;
use migration::arrive::restorer::ProcessRestorer;
use migration::process::batch::SyscallBatch;
use migration::process::memory::read_words;
use rustix::process::{Resource, Rlimit};

use super::RestoreError;
use super::files::file_error;
use crate::description::{ProcessSettings, ThreadSettings, Timer};

/// Restores the process-wide settings but the limits. `has_parent` is whether the parent is the same as before.
pub(super) fn restore_process(
    leader: &mut ProcessRestorer<'_>,
    saved: &ProcessSettings,
    has_parent: bool,
) -> Result<(), RestoreError> {
    let at = leader.reserved_region.scratch_address();
    leader.write_scratch(0, &[saved.directory.as_path().as_os_str().as_bytes(), &[0]].concat())?;
    leader
        .remote
        .call(libc::SYS_chdir, [at])?
        .map_err(io::Error::from)
        .map_err(file_error("enter", saved.directory.as_path()))?;
    restore_timers(leader, &saved.timers)?;
    leader.write_scratch_words(&saved.alarm)?;
    let mut batch = SyscallBatch::default();
    batch.push_required("setting the alarm", libc::SYS_setitimer, [libc::ITIMER_REAL as u64, at, 0]);
    batch.push_required("setting the umask", libc::SYS_umask, [saved.umask.into()]);
    let mut set = |option: i32, value: u64| {
        batch.push_required("restoring a setting", libc::SYS_prctl, [option.unsigned_abs().into(), value])
    };
    set(libc::PR_SET_CHILD_SUBREAPER, saved.is_subreaper.into());
    set(libc::PR_SET_THP_DISABLE, saved.disables_huge_pages.into());
    set(libc::PR_SET_PDEATHSIG, if has_parent { saved.parent_death_signal.into() } else { 0 });
    batch.push_optional(libc::SYS_prctl, [libc::PR_SET_PTRACER as u64, 0]);
    Ok(batch.run(&mut leader.remote)?)
}

/// Creates the timers under their old IDs, which the kernel assigns in sequence.
fn restore_timers(leader: &mut ProcessRestorer<'_>, timers: &[Timer]) -> Result<(), RestoreError> {
    let (event_at, mut next) = (leader.reserved_region.scratch_address(), 0);
    let (times_at, id_at) = (event_at + SIGEVENT_BYTES, event_at + SIGEVENT_BYTES + 32);
    for timer in timers {
        let kind = u64::from(timer.signal) | u64::from(timer.notify) << 32;
        let words =
            [&[timer.value, kind, timer.thread.into(), 0, 0, 0, 0, 0][..], &timer.times, &[0]].concat();
        leader.write_scratch_words(&words)?;
        let mut batch = SyscallBatch::default();
        for id in next..=timer.id {
            batch.push_required(
                "creating a timer",
                libc::SYS_timer_create,
                [timer.clock.into(), event_at, id_at],
            );
            if id < timer.id {
                batch.push_required("deleting a timer", libc::SYS_timer_delete, [id.into()]);
            }
        }
        batch.push_required("setting a timer", libc::SYS_timer_settime, [timer.id.into(), 0, times_at, 0]);
        batch.run(&mut leader.remote)?;
        if read_words(&leader.memory, id_at)? != [u64::from(timer.id)] {
            return Err(io::Error::other("this kernel gives a timer another ID").into());
        }
        next = timer.id + 1;
    }
    Ok(())
}

pub(super) fn restore_thread(
    thread: &mut ProcessRestorer<'_>,
    saved: &ThreadSettings,
    personality: u32,
) -> Result<(), RestoreError> {
    let mut batch = SyscallBatch::default();
    thread.write_scratch(0, &[&saved.name[..saved.name.len().min(NAME_BYTES_MAX)], &[0]].concat())?;
    batch.push_required(
        "naming a thread",
        libc::SYS_prctl,
        [libc::PR_SET_NAME as u64, thread.reserved_region.scratch_address()],
    );
    batch.push_required(
        "setting the personality",
        libc::SYS_personality,
        [saved.tuning.personality.unwrap_or(personality).into()],
    );
    // The thread keeps the restorer's nice value if the saved one is a privilege.
    batch.push_optional(
        libc::SYS_setpriority,
        [libc::PRIO_PROCESS.into(), 0, i64::from(saved.nice).cast_unsigned()],
    );
    if saved.no_new_privs {
        batch.push_required("setting no_new_privs", libc::SYS_prctl, [libc::PR_SET_NO_NEW_PRIVS as u64, 1]);
    }
    Ok(batch.run(&mut thread.remote)?)
}

/// Restores the limits as far as the restorer's hard limits allow. The mark of a run is left alone.
pub(super) fn restore_limits(pid: LocalPid, saved: &ProcessSettings) -> io::Result<()> {
    for ((resource, _), &(current, maximum)) in RESOURCES.into_iter().zip(&saved.limits) {
        if resource != Resource::Locks || has_own_lock_limit(saved) {
            confine::set_limit_within_hard(Some(pid), resource, Rlimit { current, maximum })?;
        }
    }
    Ok(())
}

/// Returns whether the process has set `ulimit -x`, which then cannot hold the mark of its run.
pub(super) fn has_own_lock_limit(saved: &ProcessSettings) -> bool {
    RESOURCES.iter().zip(&saved.limits).any(|((resource, _), (soft, _))| {
        *resource == Resource::Locks && soft.is_some_and(|soft| RunMark::from_limit(soft).is_none())
    })
}

const SIGEVENT_BYTES: u64 = 64;
const NAME_BYTES_MAX: usize = 15;
