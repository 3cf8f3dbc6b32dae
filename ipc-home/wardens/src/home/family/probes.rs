//! Probes process state that `/proc` does not show but that must be known before a migration starts.
//!
//! A probe stops the process for about a millisecond, so it is only made when needed.

use machine::pid::LocalPid;
use machine::procfs;
use machine::reason::{Reason, ReasonCode};
use machine::sys::ptrace;
use migration::leave::capture::CaptureError;
use migration::leave::timers;

use super::Family;
use super::freezing::thaw;
use crate::control::KernelRequirements;

impl Family {
    /// Returns why the family cannot leave home, if one of its processes runs a CPU-time interval timer.
    pub(super) fn cpu_timer_obstacle(&self) -> Option<Reason> {
        if self.deputy.is_some() {
            return None;
        }
        let has_timer = |pid: &LocalPid| timers::may_use_cpu_timer(*pid) && self.runs_cpu_timer(*pid);
        let pid = self.pids().into_iter().find(has_timer)?;
        Some(self.context.name_process_in_obstacle(
            pid,
            ReasonCode::ProcessState.because(CaptureError::CpuTimerRunning.to_string()),
        ))
    }

    /// Returns whether a process runs a CPU-time interval timer. If the probe fails, the migration reports the reason
    /// later.
    fn runs_cpu_timer(&self, pid: LocalPid) -> bool {
        let Ok((mut frozen, area)) = self.freeze_process(pid, None) else { return false };
        let runs = timers::has_running_timer(&mut frozen, &area, &self.waiter);
        // The process may have exited.
        let _ = area.erase();
        thaw(frozen);
        runs.unwrap_or(false)
    }

    /// Returns what the family requires of a guest's kernel.
    pub(in crate::home) fn kernel_requirements(&self, with_rseq: bool) -> KernelRequirements {
        let pids = self.pids();
        let ids = pids.iter().flat_map(|pid| procfs::threads(*pid).unwrap_or_default());
        let rseq_bytes = match self.deputy {
            Some(_) => self.rseq_bytes,
            None if with_rseq => self.probe_rseq_bytes(self.context.pid).unwrap_or(0),
            None => 0,
        };
        KernelRequirements { highest_id: ids.max().unwrap_or(self.context.pid).get(), rseq_bytes }
    }

    fn probe_rseq_bytes(&self, pid: LocalPid) -> Option<u32> {
        let (frozen, _) = self.freeze_process(pid, None).ok()?;
        let areas = frozen.threads.iter().filter_map(|thread| ptrace::rseq_area(thread.task.tid()).ok());
        let bytes = areas.map(|area| area.size).max();
        thaw(frozen);
        bytes
    }
}
