//! Terminates a family whose body has been lost, and reports the loss.

use std::rc::Rc;
use std::time::Duration;

use ipc_home::deputy::{Deputy, Starvation};
use machine::config::{LOSS_REPORTED_EXTENSION, LOST_EXTENSION};
use machine::exit::JOB_LOST_STATUS;
use machine::losses::{self, SentReports};
use machine::pid::LocalPid;
use machine::procfs::{self, Process};
use machine::sys::Errno;
use transport::endpoint::Closed;
use transport::text::Text;

use crate::control::{FromWarden, RecallCause};
use crate::home::HomeWarden;
use crate::home::error::{HomeError, MoveError};
use crate::messages::GuestKill;
use crate::sharer_loss::{
    LossLock, SharingGroup, describe_exit, describe_fail_fast, terminate_sharers, terminate_sharers_blocking,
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

impl HomeWarden {
    /// Makes every process of the family exit with the `JOB_LOST_STATUS` status, and returns the reason.
    pub(crate) async fn terminate_family(&mut self) -> HomeError {
        let loss = self.diagnose_loss();
        self.record_loss(&loss);
        self.terminate_sharers(&loss).await;
        let Some(deputy) = &mut self.family.deputy else { return HomeError::FamilyLost(loss) };
        // A shell abandons its script only if the command has died of the signal.
        let signal = matches!(loss, LossCause::Interrupted { .. }).then_some(libc::SIGINT);
        deputy.exit_all(JOB_LOST_STATUS, signal);
        let deadline = tokio::time::Instant::now() + DEPUTY_EXIT_TIMEOUT;
        // Wait for them, because they would be killed instead if the warden exited first.
        let all_exited =
            |home: &mut HomeWarden| home.family.deputy.as_ref().is_none_or(Deputy::is_empty).then_some(());
        match self.run_until_deadline(deadline, all_exited).await {
            Some(()) => HomeError::FamilyLost(loss),
            None => HomeError::ExitTimeout(loss),
        }
    }

    /// Terminates the processes that share memory with the family, or waits while the sender of
    /// [`SharerLost`](crate::control::ToWarden::SharerLost) does so. Only the warden that terminates the others prints the
    /// loss, so that a pool gets one line.
    async fn terminate_sharers(&mut self, loss: &LossCause) {
        let Some(group) = self.family.current_sharers() else {
            self.print_loss(loss);
            return;
        };
        let context = Rc::clone(&self.context);
        let _lock = self.run_until(LossLock::wait(context.wardens_dir(), group.uid), |_| None).await;
        if self.lost_sharer.is_none() {
            let is_printed = self.print_loss(loss);
            // The event loop must not run meanwhile, because it would collect the wait statuses of the sharers.
            terminate_sharers(context.wardens_dir(), group, &loss.to_string(), is_printed).await;
        }
        self.family.record_sharers(&[]);
    }

    /// Prints the family's own loss for its run, and returns whether it did.
    fn print_loss(&self, loss: &LossCause) -> bool {
        self.lost_sharer.is_none()
            && self.print_outcome(&self.family.live_deputies(), &loss.describe_outcome())
    }

    fn print_outcome(&self, lost: &[Process], outcome: &str) -> bool {
        let Some(Process { pid, comm, .. }) = lost.first() else { return false };
        let others = match tree_roots(lost).count() {
            0 | 1 => String::new(),
            roots => format!(", like {} more of its family", roots - 1),
        };
        self.family.runs_of(lost).print_loss(lost, &format!("{pid} {comm}: {outcome}{others}"))
    }

    /// Gives up the family because it shares memory with a lost one. A migration in progress is rolled back or fails; if
    /// that leaves the family at home, the sender terminates it there.
    pub(crate) fn on_sharer_lost(&mut self, reason: &Text) -> FromWarden {
        self.lost_sharer = Some(reason.clone());
        let is_given_up = self.handoff_state.placement().is_lost() && self.current_move.is_none();
        if let Some(deputy) = self.family.deputy.as_mut().filter(|_| is_given_up) {
            // A thread that fails to stop is killed when the warden exits.
            let _ = deputy.recall();
            return FromWarden::Held;
        }
        self.guests.declare_all_gone();
        FromWarden::Status(self.status())
    }

    /// Gives up the family if another process has truncated its shared memory. If `are_deputies_stopped`, none of them can
    /// be truncating it.
    pub(in crate::home) fn check_for_truncation(
        &mut self,
        are_deputies_stopped: bool,
    ) -> Result<(), MoveError> {
        let is_truncated = if are_deputies_stopped {
            self.family.shared_memory().detect_truncation()
        } else {
            self.family.deputy.as_mut().is_some_and(Deputy::detect_truncation)
        };
        if !is_truncated {
            return Ok(());
        }
        self.current_incarnation().into_iter().for_each(|guest| self.guests.declare_gone(guest));
        Err(MoveError::SharedMemoryTruncated)
    }

    /// Brings a family home whose signals leave it no time for its calls, or gives it up if that is impossible.
    pub(in crate::home) fn on_starvation(&mut self, starvation: Starvation) {
        if self.family.may_come_home() {
            self.auto_recall
                .request(RecallCause::Need("signals that are faster than a round trip".into()), &self.family);
        } else if starvation == Starvation::Hopeless {
            self.give_up_family(LossCause::Starved);
        }
    }

    /// Gives up a family that can neither continue at its guest nor come home.
    pub(in crate::home) fn give_up_family(&mut self, cause: LossCause) {
        self.family.given_up_for.get_or_insert(cause);
        self.guests.declare_all_gone();
    }

    /// Writes to disk why the family was lost, for the process that waits for the program and for the agent, which may
    /// only start later.
    fn record_loss(&self, loss: &LossCause) {
        // Without deputies, it was the program at home that exited, so there is no loss to report.
        let Some(deputy) = &self.family.deputy else { return };
        let is_known = self.current_incarnation().is_some_and(|id| Some(id) == self.guests.reported_dead);
        let kind = if is_known && self.recovery.failure.is_none() {
            LOSS_REPORTED_EXTENSION
        } else {
            LOST_EXTENSION
        };
        let text = loss.describe_outcome();
        let lost = self.family.live_deputies();
        if lost.is_empty() || deputy.pids().any(|pid| pid == self.context.pid) {
            self.context.write_report_file(kind, &text);
        }
        // Processes that share memory can belong to several jobs.
        let mut reports = Vec::new();
        for process in tree_roots(&lost) {
            if process.pid != self.context.pid.get() {
                self.context.write_loss_of(std::slice::from_ref(process), &text);
            }
            let text = match loss {
                LossCause::SharerLost(_) => format!("process {} {text}", process.pid),
                _ => format!("{text} (process {})", process.pid),
            };
            reports.push(losses::report_to_ancestors(self.context.wardens_dir(), process, &text));
        }
        reports.into_iter().for_each(SentReports::wait_until_signalled);
    }

    /// Ends a process whose guest has completed a call that then failed here, and reports that like a loss.
    pub(crate) fn on_late_failure(&mut self, pid: LocalPid, call: &str, errno: Errno) {
        let text = format!(
            "its {call} failed after the call had returned: {}; the process has ended with status \
             {JOB_LOST_STATUS}",
            std::io::Error::from_raw_os_error(errno.0)
        );
        tracing::warn!(%pid, "{text}");
        let process = procfs::process(pid);
        self.context.write_loss_of(process.as_slice(), &text);
        if let Some(process) = process {
            self.print_outcome(std::slice::from_ref(&process), &text);
            losses::report_to_ancestors(
                self.context.wardens_dir(),
                &process,
                &format!("{text} (process {pid})"),
            )
            .wait_until_signalled();
        }
        if self.lost_sharer.is_none()
            && let Some(group) = self.family.current_sharers().filter(SharingGroup::fails_fast)
        {
            if let Err(error) = terminate_sharers_blocking(self.context.wardens_dir(), group, &text) {
                tracing::warn!(%error, "cannot terminate the run of process {pid}");
            }
            self.on_sharer_lost(&describe_fail_fast(pid, &text).into());
        }
        if let Some(deputy) = &mut self.family.deputy {
            deputy.exit_after_late_failure(pid, JOB_LOST_STATUS);
        }
    }

    fn diagnose_loss(&mut self) -> LossCause {
        if let Some(reason) = &self.lost_sharer {
            return LossCause::SharerLost(reason.clone());
        }
        if self.family.deputy.as_ref().is_some_and(Deputy::has_truncated_memory) {
            return LossCause::SharedMemoryTruncated;
        }
        if let Some(cause) = self.family.given_up_for.take() {
            return cause;
        }
        if let Some(failure) = &self.last_exit.failure {
            return LossCause::SharedMemoryNotCopied(failure.clone());
        }
        let Some(guest) = self.current_guest() else { return LossCause::GuestDismissed };
        let (node, calls) =
            (guest.node.clone(), self.family.deputy.as_ref().map_or(0, |deputy| deputy.counts.executed));
        let cause = if let Some((_, kill)) =
            self.guests.last_killed.filter(|(killed, _)| *killed == guest.incarnation)
        {
            match kill {
                GuestKill::Signal(signal) => LossCause::GuestSignal { node, signal },
                GuestKill::OutOfMemory => LossCause::GuestOutOfMemory { node },
            }
        } else if self.is_wait_interrupted() {
            return LossCause::Interrupted { node, silence: guest.link.time_since_ack() };
        } else if self.guests.last_timed_out == Some(guest.incarnation)
            || guest.connection.close_reason() == Some(Closed::TimedOut)
        {
            let (silence, lease) = (guest.link.time_since_ack(), guest.link.lease);
            LossCause::LeaseExpired { node, calls, silence, lease }
        } else {
            LossCause::GuestExited { node, calls }
        };
        match self.recovery.failure.clone() {
            Some(reason) => LossCause::NotRecovered { cause: Box::new(cause), reason },
            None => cause,
        }
    }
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

/// How long to wait for the deputies to exit.
const DEPUTY_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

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
