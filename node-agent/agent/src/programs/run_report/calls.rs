//! Sums the forwarded calls of a run's families, from samples of their counts.

use std::collections::BTreeMap;

use protocol::api::runs::ForwardedCalls;
use transport::ProcessId;

/// The latest counts of the families that are away, by their first process and the PID of their home warden.
pub(super) type CallsByFamily = BTreeMap<(ProcessId, u32), ForwardedCalls>;

#[derive(Clone, Debug, Default)]
pub(super) struct CallMeter {
    away: CallsByFamily,
    /// The last samples of the families that have ended or come home.
    earlier: ForwardedCalls,
}

impl CallMeter {
    pub(super) fn add_sample(&mut self, away: CallsByFamily) {
        let last = std::mem::replace(&mut self.away, away);
        let ended = last.iter().filter(|(family, _)| !self.away.contains_key(family));
        ended.for_each(|(_, calls)| self.earlier.add(calls));
    }

    pub(super) fn finish(mut self) -> ForwardedCalls {
        self.add_sample(CallsByFamily::new());
        self.earlier
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_family_counts_once_with_its_last_sample() {
        let process = ProcessId { home: transport::NodeId([1; 32]), pid: 7, start_ticks: 0 };
        let family = |warden, name: &str, count| {
            ((process, warden), ForwardedCalls::new(count + 10, &[(name.to_owned(), count)]))
        };
        let mut meter = CallMeter::default();
        meter.add_sample([family(1, "write", 10)].into());
        meter.add_sample([family(1, "write", 100), family(2, "read", 5)].into());
        meter.add_sample([family(2, "read", 20), family(3, "write", 50)].into());
        assert_eq!(meter.finish().line().unwrap(), "forwarded calls: 200, of which 75 % write, 10 % read");
    }
}
