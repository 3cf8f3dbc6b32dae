//! The end of a family whose body is gone.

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
    /// A guest warden was killed, as its agent has seen: the same as the end of its control stream.
    pub(super) fn lose(&mut self, key: KeyHash) {
        if let Some(number) = self.guests.with_key(key) {
            self.guests.told_dead = number;
            // The receiver is this warden.
            let _ = self.events.send(Event::Control(number, None));
        }
    }

    /// A node has restarted: whatever guest wardens were there are gone.
    pub(super) fn lose_node(&mut self, node: &str) {
        for guest in self.guests.iter().filter(|guest| guest.node == node) {
            // The receiver is this warden.
            let _ = self.events.send(Event::Control(guest.number, None));
        }
    }

    /// Lets every process of the family end with the status that says so, and returns the reason.
    pub(super) async fn end_family(&mut self) -> String {
        let reason = self.reason_of_loss();
        self.leave_word(&reason);
        let Some(deputy) = &mut self.deputy else { return reason };
        deputy.end_all(JOB_LOST);
        let deadline = tokio::time::Instant::now() + END_LIMIT;
        // Were the warden to end before them, they would be killed with it.
        let is_over = |home: &mut HomeWarden| home.deputy.as_ref().is_none_or(Deputy::is_empty).then_some(());
        match self.until(deadline, is_over).await {
            Ok(Some(())) => reason,
            _ => format!("{reason}; not every process has ended by itself"),
        }
    }

    /// Leaves the reason for whoever waits for the program, and for an agent that does not know it, maybe only the next one.
    fn leave_word(&self, reason: &str) {
        // Without deputies it was the program at home that has ended.
        if self.deputy.is_none() {
            return;
        }
        let is_known = self.present().is_some_and(|guest| guest.number == self.guests.told_dead);
        let kind = if is_known { KNOWN_LOST_FILE } else { LOST_FILE };
        let text = format!("{reason}; it has ended with status {JOB_LOST}");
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

    /// The guest's kernel has killed a process of the family, which ends here as it has there.
    pub(super) fn out_of_memory(&self, number: u64) {
        if let Some(Guest { node, .. }) = self.present().filter(|guest| guest.number == number) {
            let text = format!("out of memory on {node}, whose kernel has killed a process of it (signal 9)");
            self.leave(LOST_FILE, &text);
        }
    }

    pub(super) fn leave(&self, kind: &str, text: &str) {
        let word = self.settings.control.with_extension(kind);
        if let Err(error) = write_whole(&word, text) {
            tracing::warn!(path = %word.display(), %error, "nobody will be told of the end of this family");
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
                format!("no sign of life from {node} for {lease} s, the time after which the body ends there")
            }
            _ => "the guest warden is gone, and the body with it".to_owned(),
        };
        match present {
            Some(Guest { node, .. }) => format!("lost with {node} after {} calls: {why}", grouped(calls)),
            None => why,
        }
    }
}

/// A number as one reads it: 381,204.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let ahead = digits.len() % 3;
    let (head, rest) = digits.split_at(ahead);
    let groups = (0..rest.len()).step_by(3).map(|at| &rest[at..at + 3]);
    let groups: Vec<&str> = (ahead > 0).then_some(head).into_iter().chain(groups).collect();
    groups.join(",")
}

/// For processes that have nothing left to do.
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
