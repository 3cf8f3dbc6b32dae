//! Terminates a family whose body has been lost, and reports the loss.

use ipc_home::deputy::Deputy;
use machine::config::{KNOWN_LOST_FILE, LOST_FILE};
use machine::exit::JOB_LOST;
use machine::{losses, proc};
use transport::KeyHash;
use transport::endpoint::Closed;

use super::events::Event;
use super::{HomeWarden, guests::Guest};
use crate::common::write_whole;

impl HomeWarden {
    /// Handles an agent's report that a guest warden was killed, in the same way as the end of its control stream.
    pub(super) fn lose(&mut self, key: KeyHash) {
        if let Some(number) = self.guests.with_key(key) {
            self.guests.told_dead = number;
            // Sending cannot fail, because this warden owns the receiver.
            let _ = self.events.send(Event::Control(number, None));
        }
    }

    /// Handles the restart of a node, which has killed all guest wardens on it.
    pub(super) fn lose_node(&mut self, node: &str) {
        for guest in self.guests.iter().filter(|guest| guest.node == node) {
            // Sending cannot fail, because this warden owns the receiver.
            let _ = self.events.send(Event::Control(guest.number, None));
        }
    }

    /// Makes every process of the family exit with the `JOB_LOST` status, and returns the reason.
    pub(super) async fn end_family(&mut self) -> String {
        let reason = self.reason_of_loss();
        self.leave_word(&reason);
        let Some(deputy) = &mut self.deputy else { return reason };
        deputy.end_all(JOB_LOST);
        let deadline = tokio::time::Instant::now() + END_LIMIT;
        // Wait for them, because they would be killed instead if the warden exited first.
        let is_over = |home: &mut HomeWarden| home.deputy.as_ref().is_none_or(Deputy::is_empty).then_some(());
        match self.until(deadline, is_over).await {
            Ok(Some(())) => reason,
            _ => format!("{reason}; some processes did not exit in time"),
        }
    }

    /// Writes the reason to disk, for the process that waits for the program and for the agent, which may only start
    /// later.
    fn leave_word(&self, reason: &str) {
        // Without deputies, it was the program at home that exited, so there is no loss to report.
        if self.deputy.is_none() {
            return;
        }
        let is_known = self.present().is_some_and(|guest| guest.number == self.guests.told_dead);
        let kind = if is_known { KNOWN_LOST_FILE } else { LOST_FILE };
        let text = format!("{reason}; the process has ended with status {JOB_LOST}");
        self.leave(kind, &text);
        let Some(wardens) = self.settings.control.parent() else { return };
        let lost: Vec<_> = self
            .deputy
            .iter()
            .flat_map(Deputy::pids)
            .filter_map(proc::process)
            .filter(|process| !process.zombie)
            .collect();
        // Processes that share memory can belong to several jobs.
        for process in lost.iter().filter(|process| lost.iter().all(|other| other.pid != process.parent)) {
            losses::report(wardens, process, &format!("{text} (process {})", process.pid));
        }
    }

    /// Records that the guest's OOM killer has killed a process of the family. Its deputy dies from the same signal.
    pub(super) fn out_of_memory(&self, number: u64) {
        if let Some(Guest { node, .. }) = self.present().filter(|guest| guest.number == number) {
            let text = format!("out of memory on {node}, whose kernel has killed one of the program's processes (signal 9)");
            self.leave(LOST_FILE, &text);
        }
    }

    pub(super) fn leave(&self, kind: &str, text: &str) {
        let word = self.settings.control.with_extension(kind);
        if let Err(error) = write_whole(&word, text) {
            tracing::warn!(path = %word.display(), %error, "cannot write the report on why this family was terminated");
        }
    }

    fn reason_of_loss(&self) -> String {
        let calls = self.deputy.as_ref().map_or(0, Deputy::calls);
        let present = self.present();
        let why = match present {
            Some(Guest { number, node, connection, .. })
                if *number == self.guests.given_up || connection.end() == Some(Closed::TimedOut) =>
            {
                let lease = self.lease().as_secs();
                format!("no sign of life from {node} for {lease} s, so its lease has expired and the process \
                 is killed there")
            }
            _ => "the guest warden has exited, which killed the migrated process".to_owned(),
        };
        match present {
            Some(Guest { node, .. }) => format!("lost with {node} after {} calls forwarded to the home node: {why}", grouped(calls)),
            None => why,
        }
    }
}

/// Formats a number with thousands separators, such as 381,204.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let ahead = digits.len() % 3;
    let (head, rest) = digits.split_at(ahead);
    let groups = (0..rest.len()).step_by(3).map(|at| &rest[at..at + 3]);
    let groups: Vec<&str> = (ahead > 0).then_some(head).into_iter().chain(groups).collect();
    groups.join(",")
}

/// How long to wait for the deputies to exit.
const END_LIMIT: std::time::Duration = std::time::Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::grouped;

    #[test]
    fn digits_stand_in_groups_of_three() {
        for (number, text) in [(0, "0"), (12, "12"), (999, "999"), (1000, "1,000"), (381_204, "381,204")] {
            assert_eq!(grouped(number), text);
        }
        assert_eq!(grouped(u64::MAX), "18,446,744,073,709,551,615");
    }
}
