//! Terminates a family whose body has been lost, and reports the loss.

use ipc_home::deputy::Deputy;
use machine::config::{KNOWN_LOST_FILE, LOST_FILE};
use machine::exit::JOB_LOST_STATUS;
use machine::losses;
use machine::procfs;
use transport::KeyHash;
use transport::endpoint::Closed;

use super::events::Event;
use super::{HomeWarden, guests::Guest};
use crate::common::write_atomically;

impl HomeWarden {
    /// Handles an agent's report that a guest warden was killed, in the same way as the end of its control stream.
    pub(super) fn on_guest_killed(&mut self, key: KeyHash) {
        if let Some(number) = self.guests.with_key(key) {
            self.guests.reported_dead = number;
            // Sending cannot fail, because this warden owns the receiver.
            let _ = self.events.send(Event::Control(number, None));
        }
    }

    /// Handles the restart of a node, which has killed all guest wardens on it.
    pub(super) fn on_node_restarted(&mut self, node: &str) {
        for guest in self.guests.iter().filter(|guest| guest.node == node) {
            // Sending cannot fail, because this warden owns the receiver.
            let _ = self.events.send(Event::Control(guest.number, None));
        }
    }

    /// Makes every process of the family exit with the `JOB_LOST_STATUS` status, and returns the reason.
    pub(super) async fn terminate_family(&mut self) -> String {
        let reason = self.loss_reason();
        self.record_loss(&reason);
        let Some(deputy) = &mut self.deputy else { return reason };
        deputy.exit_all(JOB_LOST_STATUS);
        let deadline = tokio::time::Instant::now() + EXIT_TIMEOUT;
        // Wait for them, because they would be killed instead if the warden exited first.
        let all_exited =
            |home: &mut HomeWarden| home.deputy.as_ref().is_none_or(Deputy::is_empty).then_some(());
        match self.run_until_deadline(deadline, all_exited).await {
            Ok(Some(())) => reason,
            _ => format!("{reason}; some processes did not exit in time"),
        }
    }

    /// Writes the reason to disk, for the process that waits for the program and for the agent, which may only start
    /// later.
    fn record_loss(&self, reason: &str) {
        // Without deputies, it was the program at home that exited, so there is no loss to report.
        if self.deputy.is_none() {
            return;
        }
        let is_known = self.current_guest().is_some_and(|guest| guest.number == self.guests.reported_dead);
        let kind = if is_known { KNOWN_LOST_FILE } else { LOST_FILE };
        let text = format!("{reason}; the process has ended with status {JOB_LOST_STATUS}");
        self.write_report(kind, &text);
        let Some(wardens) = self.settings.control.parent() else { return };
        let lost: Vec<_> = self
            .deputy
            .iter()
            .flat_map(Deputy::pids)
            .filter_map(procfs::process)
            .filter(|process| !process.zombie)
            .collect();
        // Processes that share memory can belong to several jobs.
        for process in lost.iter().filter(|process| lost.iter().all(|other| other.pid != process.parent)) {
            losses::report(wardens, process, &format!("{text} (process {})", process.pid));
        }
    }

    /// Records that the guest's OOM killer has killed a process of the family. Its deputy dies from the same signal.
    pub(super) fn on_out_of_memory(&self, number: u64) {
        if let Some(Guest { node, .. }) = self.current_guest().filter(|guest| guest.number == number) {
            let text = format!(
                "out of memory on {node}, whose kernel has killed one of the program's processes (signal 9)"
            );
            self.write_report(LOST_FILE, &text);
        }
    }

    pub(super) fn write_report(&self, kind: &str, text: &str) {
        let notice_path = self.settings.control.with_extension(kind);
        if let Err(error) = write_atomically(&notice_path, text) {
            tracing::warn!(path = %notice_path.display(), %error, "cannot write the report on why this family was terminated");
        }
    }

    fn loss_reason(&self) -> String {
        let calls = self.deputy.as_ref().map_or(0, Deputy::calls);
        let current_guest = self.current_guest();
        let why = match current_guest {
            Some(Guest { number, node, connection, .. })
                if *number == self.guests.timed_out
                    || connection.close_reason() == Some(Closed::TimedOut) =>
            {
                let lease = self.lease().as_secs();
                format!(
                    "no sign of life from {node} for {lease} s, so its lease has expired and the process \
                 is killed there"
                )
            }
            _ => "the guest warden has exited, which killed the migrated process".to_owned(),
        };
        match current_guest {
            Some(Guest { node, .. }) => format!(
                "lost with {node} after {} calls forwarded to the home node: {why}",
                with_separators(calls)
            ),
            None => why,
        }
    }
}

/// Formats a number with thousands separators, such as 381,204.
fn with_separators(number: u64) -> String {
    let digits = number.to_string();
    let head_len = digits.len() % 3;
    let (head, rest) = digits.split_at(head_len);
    let groups = (0..rest.len()).step_by(3).map(|at| &rest[at..at + 3]);
    let groups: Vec<&str> = (head_len > 0).then_some(head).into_iter().chain(groups).collect();
    groups.join(",")
}

/// How long to wait for the deputies to exit.
const EXIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::with_separators;

    #[test]
    fn digits_are_grouped_in_threes() {
        for (number, text) in [(0, "0"), (12, "12"), (999, "999"), (1000, "1,000"), (381_204, "381,204")] {
            assert_eq!(with_separators(number), text);
        }
        assert_eq!(with_separators(u64::MAX), "18,446,744,073,709,551,615");
    }
}
