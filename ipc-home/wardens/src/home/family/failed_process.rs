//! Treats a process as lost if the last step of its migration fails at home, when it is too late to roll back.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use machine::pid::LocalPid;
use machine::sys::{pidfd, signal};
use machine::{losses, procfs};
use migration::arrive::stub::BuildError;
use migration::process::tracee::{TraceError, kill_tracee};

use super::Family;
use crate::describe;
use crate::home::error::MoveError;
use crate::home::status::describe_exit;
use crate::sharer_loss::{SharingGroup, describe_fail_fast, terminate_sharers_blocking};

/// A process that cannot continue, and is still stopped or already dying.
pub(super) struct FailedProcess {
    pub(super) pid: LocalPid,
    /// The pidfd of the process.
    pub(super) handle: Option<OwnedFd>,
    /// The processes that must end with it, and why.
    pub(super) loss: Option<(SharingGroup, String)>,
}

impl Family {
    /// Kills processes whose bodies already run at a guest, but that could not be turned into deputies. Returns why
    /// the rest of the family must end too, if its run fails fast.
    pub(in crate::home) fn kill_failed_deputies(
        &self,
        pids: &[LocalPid],
        error: &MoveError,
    ) -> Option<String> {
        let has_died = matches!(error, MoveError::BuildBody(BuildError::Ptrace(TraceError::Died(_))));
        let is_killed = |pid: LocalPid| {
            procfs::signals(pid).is_ok_and(|sets| signal::in_set(sets.pending(), libc::SIGKILL))
                || describe_exit(pid).is_some()
        };
        let mut all_lost =
            pids.iter().copied().filter(|pid| !(has_died && pids.len() == 1 || is_killed(*pid)));
        let lost = all_lost.next();
        // Processes that share memory can belong to several jobs.
        for process in all_lost.filter_map(procfs::process) {
            let reason = describe_failed_step(DEPUTY_STEP, &describe(error));
            let reason = format!("{reason} (process {})", process.pid);
            losses::report_to_ancestors(self.context.wardens_dir(), &process, &reason).wait_until_signalled();
        }
        let failed = lost.map(|pid| {
            let loss = self.report_failure(pid, DEPUTY_STEP, &describe(error));
            FailedProcess { pid, handle: None, loss }
        });
        pids.iter().copied().filter(|pid| Some(*pid) != lost).for_each(kill_tracee);
        let failed = failed?;
        let failing_fast = failed.loss.as_ref().filter(|(group, _)| group.fails_fast());
        let reason = failing_fast.map(|(_, reason)| describe_fail_fast(failed.pid, reason));
        failed.terminate(self.context.wardens_dir());
        reason
    }

    /// Reports the loss of a process that is about to be killed. Returns the others that must end, and why.
    pub(super) fn report_failure(
        &self,
        pid: LocalPid,
        step: &str,
        error: &str,
    ) -> Option<(SharingGroup, String)> {
        let lost = [procfs::process(pid)?];
        let reason = describe_failed_step(step, error);
        let with_pid = format!("{reason} (process {pid})");
        self.context.write_loss_of(&lost[..1], &with_pid);
        let reports = losses::report_to_ancestors(self.context.wardens_dir(), &lost[0], &with_pid);
        let runs = self.runs_of(&lost);
        runs.print_loss(&lost, &format!("{pid} {}: {reason}", lost[0].comm));
        reports.wait_until_signalled();
        let group = SharingGroup::of_family(runs, &lost, &[pid], self.context.settings.allow_root)?;
        group.may_have_members().then_some((group, reason))
    }
}

impl FailedProcess {
    /// Terminates the sharers and then the process.
    pub(super) fn terminate(self, wardens: &Path) {
        if let Some((group, reason)) = self.loss
            && let Err(error) = terminate_sharers_blocking(wardens, group, &reason)
        {
            tracing::warn!(%error, "cannot terminate the sharers of a lost process");
        }
        match self.handle {
            // The process may have exited already.
            Some(handle) => _ = pidfd::send_signal(handle.as_fd(), libc::SIGKILL),
            None => kill_tracee(self.pid),
        }
    }
}

fn describe_failed_step(step: &str, error: &str) -> String {
    format!("killed, because it could not {step}: {error}")
}

const DEPUTY_STEP: &str = "be turned into a deputy";
