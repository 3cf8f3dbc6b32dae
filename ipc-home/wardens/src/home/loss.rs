//! Terminates a family whose body has been lost, and reports the loss.

use std::time::Duration;

use ipc_home::deputy::Deputy;
use machine::config::{LOSS_REPORTED_EXTENSION, LOST_EXTENSION};
use machine::exit::JOB_LOST_STATUS;
use machine::{losses, procfs};
use transport::endpoint::Closed;

use super::HomeWarden;
use super::error::HomeError;
use super::guests::Guest;

/// How a family's body was lost.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LossCause {
    #[error(
        "lost with {node} after {} calls forwarded to the home node: no sign of life from {node} for {} s, so its \
         lease of {} s has expired and the process is killed there",
        with_thousands_separators(*.calls),
        .silence.as_secs(),
        .lease.as_secs()
    )]
    LeaseExpired { node: String, calls: u64, silence: Duration, lease: Duration },
    #[error("lost with {node} after {} calls forwarded to the home node: {GUEST_EXITED_MESSAGE}", with_thousands_separators(*.calls))]
    GuestExited { node: String, calls: u64 },
    #[error("{GUEST_EXITED_MESSAGE}")]
    GuestDismissed,
}

const GUEST_EXITED_MESSAGE: &str = "the guest warden has exited, which killed the migrated process";

impl HomeWarden {
    /// Makes every process of the family exit with the `JOB_LOST_STATUS` status, and returns the reason.
    pub(super) async fn terminate_family(&mut self) -> HomeError {
        let loss = self.diagnose_loss();
        self.record_loss(&loss);
        let Some(deputy) = &mut self.family.deputy else { return HomeError::FamilyLost(loss) };
        deputy.exit_all(JOB_LOST_STATUS);
        let deadline = tokio::time::Instant::now() + DEPUTY_EXIT_TIMEOUT;
        // Wait for them, because they would be killed instead if the warden exited first.
        let all_exited =
            |home: &mut HomeWarden| home.family.deputy.as_ref().is_none_or(Deputy::is_empty).then_some(());
        match self.run_until_deadline(deadline, all_exited).await {
            Some(()) => HomeError::FamilyLost(loss),
            None => HomeError::ExitTimeout(loss),
        }
    }

    /// Writes to disk why the family was lost, for the process that waits for the program and for the agent, which may
    /// only start later.
    fn record_loss(&self, loss: &LossCause) {
        // Without deputies, it was the program at home that exited, so there is no loss to report.
        let Some(deputy) = &self.family.deputy else { return };
        let is_known = self.current_incarnation().is_some_and(|id| Some(id) == self.guests.reported_dead);
        let kind = if is_known { LOSS_REPORTED_EXTENSION } else { LOST_EXTENSION };
        let text = format!("{loss}; the process has ended with status {JOB_LOST_STATUS}");
        self.context.write_report_file(kind, &text);
        let lost = deputy.pids().filter_map(procfs::process);
        let lost: Vec<_> = lost.filter(|process| !process.zombie).collect();
        // Processes that share memory can belong to several jobs.
        for process in lost.iter().filter(|process| lost.iter().all(|other| other.pid != process.parent)) {
            let text = format!("{text} (process {})", process.pid);
            losses::report_to_ancestors(self.context.wardens_dir(), process, &text);
        }
    }

    /// Records that the guest's OOM killer has killed a process of the family. Its deputy dies from the same signal.
    pub(super) fn report_out_of_memory(&self) {
        if let Some(Guest { node, .. }) = self.current_guest() {
            let text = format!(
                "out of memory on {node}, whose kernel has killed one of the program's processes (signal 9)"
            );
            self.context.write_report_file(LOST_EXTENSION, &text);
        }
    }

    fn diagnose_loss(&self) -> LossCause {
        let Some(guest) = self.current_guest() else { return LossCause::GuestDismissed };
        let (node, calls) =
            (guest.node.clone(), self.family.deputy.as_ref().map_or(0, Deputy::executed_calls));
        if self.guests.last_timed_out == Some(guest.incarnation)
            || guest.connection.close_reason() == Some(Closed::TimedOut)
        {
            let (silence, lease) = (guest.link.time_since_ack(), guest.link.lease);
            LossCause::LeaseExpired { node, calls, silence, lease }
        } else {
            LossCause::GuestExited { node, calls }
        }
    }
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
