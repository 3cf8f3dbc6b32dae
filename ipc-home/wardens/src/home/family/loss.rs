//! Records why a family must end, and reports its loss.

use std::time::Duration;

use ipc_home::deputy::Deputy;
use machine::config::{LOSS_REPORTED_EXTENSION, LOST_EXTENSION};
use machine::exit::JOB_LOST_STATUS;
use machine::losses::{self, SentReports};
use machine::pid::LocalPid;
use machine::procfs::{self, Process};
use machine::sys::Errno;
use transport::text::Text;

use super::Family;
use super::last_exit::LastExit;
use crate::home::{Guests, HandoffState, MoveError, MoveResult};
use crate::sharer_loss::{
    SharingGroup, describe_exit, describe_fail_fast, terminate_sharers, terminate_sharers_blocking,
};

/// How a family's body was lost.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LossCause {
    #[error(
        "lost with {node} after {} forwarded to the home node: no sign of life from {node} for {} s, so its \
         lease of {} s has expired and the process is killed there",
        describe_calls(*.calls),
        .silence.as_secs(),
        .lease.as_secs()
    )]
    LeaseExpired { node: String, calls: u64, silence: Duration, lease: Duration },
    #[error("lost with {node} after {} forwarded to the home node: {GUEST_EXITED_MESSAGE}", describe_calls(*.calls))]
    GuestExited { node: String, calls: u64 },
    #[error("lost with {node}: that machine has sent signal {signal} to the migrated process")]
    GuestSignal { node: String, signal: i32 },
    #[error("lost with {node}: out of memory on {node}, whose kernel has killed the migrated process")]
    GuestOutOfMemory { node: String },
    #[error("lost with {node}: it got SIGINT while {node} had been silent for {} s", .silence.as_secs())]
    Interrupted { node: String, silence: Duration },
    #[error("{cause}; not recovered: {reason}")]
    NotRecovered { cause: Box<LossCause>, reason: String },
    #[error("lost at its exit: {0}")]
    SharedMemoryNotCopied(String),
    #[error("lost: another process has truncated its shared memory while the content was at a guest")]
    SharedMemoryTruncated,
    #[error(
        "lost: a file that it has mapped was opened for writing, and a confined program cannot come home"
    )]
    MappedFileWritten,
    #[error(
        "lost: a file that it has mapped was opened for writing, and it cannot come home, because a child has been \
         between vfork and exec for about two minutes"
    )]
    HoldDeadlocked,
    #[error(
        "lost: its signals arrive faster than a round trip to its home, so it makes no progress, and a confined program \
         cannot come home; use a slower timer, or pin it"
    )]
    Starved,
    #[error(
        "lost: a file that it has mapped was opened for writing, and a child may have learnt of that between vfork and \
         exec, where it cannot come home"
    )]
    VforkChildOutdated,
    #[error(
        "lost: it has used all descriptors up to its hard limit, and a confined program needs one for each path of a \
         call; raise `ulimit -Hn`"
    )]
    OutOfDescriptors,
    #[error("{GUEST_EXITED_MESSAGE}")]
    GuestDismissed,
    #[error("{0}")]
    SharerLost(Text),
}

impl LossCause {
    /// Adds why the family has not been recovered, unless the user has interrupted the wait for its guest.
    pub(crate) fn with_recovery_failure(self, failure: Option<String>) -> LossCause {
        match failure.filter(|_| !matches!(self, LossCause::Interrupted { .. })) {
            Some(reason) => LossCause::NotRecovered { cause: Box::new(self), reason },
            None => self,
        }
    }

    /// Describes what has happened to a process of the family, to follow its PID and name.
    fn describe_outcome(&self) -> String {
        match self {
            LossCause::SharerLost(reason) => describe_exit(reason),
            LossCause::Interrupted { .. } => format!("{self}; the process has ended"),
            _ => format!("{self}; the process has ended with status {JOB_LOST_STATUS}"),
        }
    }
}

const GUEST_EXITED_MESSAGE: &str = "the guest warden has exited, which killed the migrated process";

/// The reasons to end a family although its guest works.
#[derive(Default)]
pub(in crate::home) struct Loss {
    /// Why the family must exit, if it shares memory with another that was lost.
    lost_sharer: Option<Text>,
    /// Why home has given up the family.
    given_up_for: Option<LossCause>,
}

impl Loss {
    pub(crate) fn has_lost_sharer(&self) -> bool {
        self.lost_sharer.is_some()
    }

    /// Forgets why an earlier stay was given up.
    pub(crate) fn on_departure(&mut self) {
        self.given_up_for = None;
    }

    /// Gives up a family that can neither continue at its guest nor come home.
    pub(crate) fn give_up(&mut self, cause: LossCause, guests: &Guests) {
        self.given_up_for.get_or_insert(cause);
        guests.declare_all_gone();
    }

    /// Gives up the family because it shares memory with a lost one. A migration in progress is rolled back or fails; if
    /// that leaves the family at home, the sender terminates it there. Returns whether the deputies are held instead,
    /// because the family `is_given_up` already.
    pub(crate) fn on_sharer_lost(
        &mut self,
        reason: Text,
        is_given_up: bool,
        family: &mut Family,
        guests: &Guests,
    ) -> bool {
        self.lost_sharer = Some(reason);
        if let Some(deputy) = family.deputy.as_mut().filter(|_| is_given_up) {
            // A thread that fails to stop is killed when the warden exits.
            let _ = deputy.recall();
            return true;
        }
        guests.declare_all_gone();
        false
    }

    /// Ends a process whose guest has completed a call that then failed here, and reports that like a loss.
    pub(crate) fn on_late_failure(
        &mut self,
        (pid, call, errno): (LocalPid, &str, Errno),
        is_given_up: bool,
        family: &mut Family,
        guests: &Guests,
    ) {
        let text = format!(
            "its {call} failed after the call had returned: {}; the process has ended with status \
             {JOB_LOST_STATUS}",
            std::io::Error::from_raw_os_error(errno.0)
        );
        tracing::warn!(%pid, "{text}");
        let process = procfs::process(pid);
        family.context.write_loss_of(process.as_slice(), &text);
        if let Some(process) = process {
            print_outcome(std::slice::from_ref(&process), &text, family);
            losses::report_to_ancestors(
                family.context.wardens_dir(),
                &process,
                &format!("{text} (process {pid})"),
            )
            .wait_until_signalled();
        }
        if self.lost_sharer.is_none()
            && let Some(group) = family.current_sharers().filter(SharingGroup::fails_fast)
        {
            if let Err(error) = terminate_sharers_blocking(family.context.wardens_dir(), group, &text) {
                tracing::warn!(%error, "cannot terminate the run of process {pid}");
            }
            self.on_sharer_lost(describe_fail_fast(pid, &text).into(), is_given_up, family, guests);
        }
        if let Some(deputy) = &mut family.deputy {
            deputy.exit_after_late_failure(pid, JOB_LOST_STATUS);
        }
    }

    /// Returns why the family is lost, unless its guest is the cause.
    pub(crate) fn take_cause(&mut self, family: &Family, last_exit: &LastExit) -> Option<LossCause> {
        if let Some(reason) = &self.lost_sharer {
            return Some(LossCause::SharerLost(reason.clone()));
        }
        if family.deputy.as_ref().is_some_and(Deputy::has_truncated_memory) {
            return Some(LossCause::SharedMemoryTruncated);
        }
        self.given_up_for
            .take()
            .or_else(|| Some(LossCause::SharedMemoryNotCopied(last_exit.failure()?.to_owned())))
    }

    /// Terminates the processes that share memory with the family, unless the sender of
    /// [`SharerLost`](crate::control::ToWarden::SharerLost) has done so. Only the warden that terminates the others prints
    /// the loss, so that a pool gets one line. The caller holds the user's loss lock.
    pub(crate) async fn terminate_sharers(
        &self,
        group: SharingGroup,
        cause: &LossCause,
        family: &mut Family,
    ) {
        if self.lost_sharer.is_none() {
            let is_printed = self.print(cause, family);
            // The event loop must not run meanwhile, because it would collect the wait statuses of the sharers.
            terminate_sharers(family.context.wardens_dir(), group, &cause.to_string(), is_printed).await;
        }
        family.record_sharers(&[]);
    }

    /// Prints the family's own loss for its run, and returns whether it did.
    pub(crate) fn print(&self, cause: &LossCause, family: &Family) -> bool {
        self.lost_sharer.is_none()
            && print_outcome(&family.live_deputies(), &cause.describe_outcome(), family)
    }
}

fn print_outcome(lost: &[Process], outcome: &str, family: &Family) -> bool {
    let Some(Process { pid, comm, .. }) = lost.first() else { return false };
    let others = match tree_roots(lost).count() {
        0 | 1 => String::new(),
        roots => format!(", like {} more of its family", roots - 1),
    };
    family.runs_of(lost).print_loss(lost, &format!("{pid} {comm}: {outcome}{others}"))
}

/// Gives up the family if another process has truncated its shared memory. If `are_deputies_stopped`, none of them can be
/// truncating it.
pub(in crate::home) fn check_for_truncation(
    are_deputies_stopped: bool,
    family: &mut Family,
    guests: &Guests,
    handoff: &HandoffState,
) -> MoveResult {
    let is_truncated = if are_deputies_stopped {
        family.shared_memory().detect_truncation()
    } else {
        family.deputy.as_mut().is_some_and(Deputy::detect_truncation)
    };
    if !is_truncated {
        return Ok(());
    }
    guests.holding_family(handoff).into_iter().for_each(|guest| guests.declare_gone(guest.incarnation));
    Err(MoveError::SharedMemoryTruncated)
}

/// Writes to disk why the family was lost, for the process that waits for the program and for the agent, which may only
/// start later. `is_known` says that the agent has reported the cause itself.
pub(in crate::home) fn record_loss(loss: &LossCause, is_known: bool, family: &Family) {
    // Without deputies, it was the program at home that exited, so there is no loss to report.
    if family.deputy.is_none() && family.replay.is_none() {
        return;
    }
    let context = &family.context;
    let (text, lost) = (loss.describe_outcome(), family.live_deputies());
    if lost.is_empty() || family.traced_pids().contains(&context.pid) {
        context.write_report_file(if is_known { LOSS_REPORTED_EXTENSION } else { LOST_EXTENSION }, &text);
    }
    // Processes that share memory can belong to several jobs.
    let mut reports = Vec::new();
    for process in tree_roots(&lost) {
        if process.pid != context.pid.get() {
            context.write_loss_of(std::slice::from_ref(process), &text);
        }
        let text = match loss {
            LossCause::SharerLost(_) => format!("process {} {text}", process.pid),
            _ => format!("{text} (process {})", process.pid),
        };
        reports.push(losses::report_to_ancestors(context.wardens_dir(), process, &text));
    }
    reports.into_iter().for_each(SentReports::wait_until_signalled);
}

/// Iterates over the processes whose parents are not among them, such as adopted tasks.
fn tree_roots(processes: &[Process]) -> impl Iterator<Item = &Process> {
    processes.iter().filter(|process| processes.iter().all(|other| other.pid != process.parent))
}

fn describe_calls(count: u64) -> String {
    format!("{} call{}", with_thousands_separators(count), if count == 1 { "" } else { "s" })
}

/// Formats a number with thousands separators, such as 381,204.
fn with_thousands_separators(count: u64) -> String {
    let mut text = count.to_string();
    for at in (1..text.len().saturating_sub(2)).rev().step_by(3) {
        text.insert(at, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::with_thousands_separators;

    #[test]
    fn digits_are_grouped_in_threes() {
        for (number, text) in [(0, "0"), (12, "12"), (999, "999"), (1000, "1,000"), (381_204, "381,204")] {
            assert_eq!(with_thousands_separators(number), text);
        }
        assert_eq!(with_thousands_separators(u64::MAX), "18,446,744,073,709,551,615");
    }
}
