//! Freezes and resumes single processes at home.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use machine::pid::LocalPid;
use migration::back::timeouts::{self, TimedCall};
use migration::leave::freeze::FrozenProcess;
use migration::leave::{home_settings, obstacles, write_tracking};
use migration::process::call_site::RecoveryArea;
use migration::travel::precopy::ROUND_BYTES_MIN;
use migration::travel::uffd_events::UffdEvents;

use super::Family;
use super::footprint::Footprint;
use crate::home::error::MoveError;

impl Family {
    /// Freezes a process at home, and finds space for injected code unless `area` is given.
    pub(in crate::home) fn freeze_process(
        &self,
        pid: LocalPid,
        area: Option<RecoveryArea>,
    ) -> Result<(FrozenProcess, RecoveryArea), MoveError> {
        if let Some(reason) = obstacles::find_before_freeze(pid) {
            return Err(MoveError::Obstacle(reason));
        }
        let mut frozen = FrozenProcess::new(pid, &self.waiter)?;
        let area = self.check_frozen_can_leave(&frozen).and_then(|()| {
            home_settings::check_no_dispatch(&mut frozen, &self.waiter)?;
            Ok(area.map_or_else(|| RecoveryArea::find_unused(&frozen), Ok)?)
        });
        match area {
            Ok(area) => Ok((frozen, area)),
            Err(reason) => {
                thaw(frozen);
                Err(reason)
            }
        }
    }

    /// Starts tracking a process's writes, if it has enough memory to justify stopping it for a millisecond.
    pub(in crate::home) fn track_writes(
        &self,
        pid: LocalPid,
    ) -> Result<Option<(Option<UffdEvents>, RecoveryArea)>, MoveError> {
        if Footprint::read(pid)?.private_bytes < WRITE_TRACKING_BYTES_MIN {
            return Ok(None);
        }
        let (mut frozen, area) = self.freeze_process(pid, None)?;
        let tracker = write_tracking::start_write_tracking(&mut frozen, &area, &self.waiter);
        // Some kernels let only the tracer write to program text.
        let erased = area.erase();
        thaw(frozen);
        erased?;
        Ok(Some((tracker?, area)))
    }
}

/// Resumes a program at home. Its waiting calls keep their deadlines.
pub(in crate::home) fn thaw(frozen: FrozenProcess) {
    spawn_deadline_helper(&frozen.thaw_with_deadlines());
}

/// Starts the helper process that ends these blocked calls at their deadlines. It may outlive the warden.
pub(super) fn spawn_deadline_helper(waits: &[TimedCall]) {
    if waits.is_empty() {
        return;
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg0("homing").arg(timeouts::END_WAITS_SUBCOMMAND).args(waits.iter().map(TimedCall::to_string));
    if let Err(error) = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        tracing::warn!(%error, "cannot start the timeout helper; blocked system calls restart with their full timeout");
    }
}

/// Minimum private memory for which a process's writes are tracked for pre-copy. Below it, sending all memory while the
/// process is frozen is faster.
const WRITE_TRACKING_BYTES_MIN: u64 = 4 * ROUND_BYTES_MIN;
