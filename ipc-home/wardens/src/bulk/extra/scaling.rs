//! Decides how many extra connections a pre-copy uses, from samples of its throughput and of the idle cores.
//!
//! ```text
//! Growing ── fast link, idle cores, much left to send ──▶ Opening ── Opened ──▶ Trying ── faster ──▶ Growing
//! any phase ── not opened, not faster, busy cores, a small round or a lost connection ──▶ Settled
//! ```
//!
//! Once settled, the number only falls, so it cannot oscillate.

use super::{EXTRA_CONNECTIONS_MAX, IDLE_CORES_MIN};

/// An input to [`Scaling`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// A round of this many bytes begins.
    RoundStarted(u64),
    /// A part of the round has been sent.
    Measured(Sample),
    /// The connection that [`Action::Open`] asked for is ready.
    Opened,
    /// The requested connection could not be opened.
    NotOpened,
    /// A connection in use has failed or stalled.
    Lost,
}

/// Measurements of a part of a round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// Bytes per second before compression.
    pub(super) page_rate: u64,
    /// Bytes per second after compression.
    pub(super) wire_rate: u64,
    pub(super) idle_cores: usize,
    pub(super) round_bytes_left: u64,
}

/// The action of the sender after an event, besides using [`Scaling::in_use`] connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Continue,
    /// Open another connection, and report the outcome.
    Open,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Growing,
    Opening { rate_before: u64 },
    Trying { rate_before: u64 },
    Settled,
}

/// The number of extra connections of one pre-copy.
#[derive(Debug)]
pub(super) struct Scaling {
    /// The number that a test demands, whatever the measurements are.
    forced: Option<usize>,
    phase: Phase,
    in_use: usize,
    /// Whether to ignore the next sample, during which buffers fill and congestion windows grow.
    is_warming_up: bool,
    single_rate: Option<u64>,
    /// Number of consecutive samples without an idle core, or slower than the main connection alone.
    bad_samples: u32,
}

impl Scaling {
    pub(super) fn new(forced: Option<usize>) -> Scaling {
        Scaling {
            forced,
            phase: Phase::Growing,
            in_use: 0,
            is_warming_up: true,
            single_rate: None,
            bad_samples: 0,
        }
    }

    /// Returns how many of the open connections to use, counted from the first.
    pub(super) fn in_use(&self) -> usize {
        self.in_use
    }

    /// Returns the last page rate that was measured without extra connections.
    pub(super) fn single_rate(&self) -> Option<u64> {
        self.single_rate
    }

    pub(super) fn is_opening(&self) -> bool {
        matches!(self.phase, Phase::Opening { .. })
    }

    pub(super) fn is_forced(&self) -> bool {
        self.forced.is_some()
    }

    /// Handles an event and returns the next step.
    pub(super) fn step(&mut self, event: Event) -> Action {
        match (event, self.phase) {
            (Event::Measured(sample), _) => return self.on_sample(sample),
            (Event::RoundStarted(bytes), _) if bytes < ROUND_BYTES_MIN && !self.is_forced() => {
                self.settle_at(0)
            }
            (Event::RoundStarted(_), _) => self.is_warming_up = true,
            (Event::Opened, Phase::Opening { rate_before }) => {
                self.in_use += 1;
                (self.phase, self.is_warming_up) = (Phase::Trying { rate_before }, true);
            }
            (Event::Opened, _) => {}
            (Event::NotOpened, _) => self.settle_at(self.in_use),
            (Event::Lost, _) => self.settle_at(0),
        }
        Action::Continue
    }

    fn on_sample(&mut self, sample: Sample) -> Action {
        let wants_another = match self.forced {
            Some(count) => self.in_use < count,
            None if std::mem::take(&mut self.is_warming_up) => false,
            None => {
                self.judge_connections(sample);
                sample.idle_cores >= IDLE_CORES_MIN
                    && sample.wire_rate >= WIRE_RATE_MIN
                    && sample.round_bytes_left >= BYTES_LEFT_MIN
                    && self.bad_samples == 0
            }
        };
        let may_grow = matches!(self.phase, Phase::Growing | Phase::Trying { .. });
        if wants_another && may_grow && self.in_use < EXTRA_CONNECTIONS_MAX {
            self.phase = Phase::Opening { rate_before: sample.page_rate };
            return Action::Open;
        }
        Action::Continue
    }

    /// Gives up the newest connection if it has not paid, or no longer does.
    fn judge_connections(&mut self, sample: Sample) {
        if self.in_use == 0 {
            self.single_rate = Some(sample.page_rate);
            return;
        }
        let is_bad =
            sample.idle_cores == 0 || self.single_rate.is_some_and(|single| sample.page_rate < single);
        self.bad_samples = if is_bad { self.bad_samples + 1 } else { 0 };
        match self.phase {
            // The outcome of the offer comes first, so that connections keep their indices.
            Phase::Opening { .. } => {}
            Phase::Trying { rate_before } if is_clearly_faster(sample.page_rate, rate_before) => {
                self.phase = Phase::Growing;
            }
            Phase::Trying { .. } => self.settle_at(self.in_use - 1),
            _ if self.bad_samples >= BAD_SAMPLES_MAX => self.settle_at(self.in_use - 1),
            _ => {}
        }
    }

    fn settle_at(&mut self, in_use: usize) {
        (self.phase, self.in_use, self.is_warming_up, self.bad_samples) = (Phase::Settled, in_use, true, 0);
    }
}

fn is_clearly_faster(rate: u64, rate_before: u64) -> bool {
    rate.saturating_mul(100) >= rate_before.saturating_mul(100 + GAIN_PERCENT_MIN)
}

/// Gain in throughput for which a new connection is kept.
const GAIN_PERCENT_MIN: u64 = 10;

/// Bytes per second below which the link is the bottleneck, not a core. It is more than 1 Gbit/s carries, so on such a
/// link no second connection lengthens the queue in which calls wait.
const WIRE_RATE_MIN: u64 = 150_000_000;

/// Bytes that a round must have left for another connection to be tried and then to pay.
const BYTES_LEFT_MIN: u64 = 128 << 20;

/// A smaller round ends the use of extra connections, because the freeze is near and uses only the main one.
const ROUND_BYTES_MIN: u64 = 64 << 20;

/// Number of consecutive bad samples after which a connection is given up. A single count of idle cores is often too low.
const BAD_SAMPLES_MAX: u32 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    fn sample(rate: u64, idle_cores: usize) -> Sample {
        Sample { page_rate: rate, wire_rate: rate, idle_cores, round_bytes_left: 1 << 30 }
    }

    /// Feeds 30 samples, each measured with the connections then in use. Returns how many connections were opened.
    fn run(scaling: &mut Scaling, measure: impl Fn(usize) -> Sample) -> usize {
        let mut opened = 0;
        for _ in 0..30 {
            if scaling.step(Event::Measured(measure(scaling.in_use()))) == Action::Open {
                scaling.step(Event::Opened);
                opened += 1;
            }
        }
        opened
    }

    /// Models nodes with spare cores, of which each connection takes one and adds 300 MB/s, up to the link's rate.
    fn nodes(link_rate: u64, spare_cores: usize) -> impl Fn(usize) -> Sample {
        move |extra| sample(link_rate.min((400 + 300 * extra as u64) * MB), spare_cores.saturating_sub(extra))
    }

    fn opened_and_kept(measure: impl Fn(usize) -> Sample) -> (usize, usize) {
        let mut scaling = Scaling::new(None);
        (run(&mut scaling, measure), scaling.in_use())
    }

    #[test]
    fn connections_are_added_until_the_link_the_cores_or_the_limit_is_reached() {
        assert_eq!(opened_and_kept(nodes(1000 * MB, 16)), (3, 2));
        assert_eq!(opened_and_kept(nodes(300 * MB, 16)), (1, 0));
        assert_eq!(opened_and_kept(nodes(9000 * MB, 3)), (2, 2));
        assert_eq!(opened_and_kept(nodes(9000 * MB, 16)), (EXTRA_CONNECTIONS_MAX, EXTRA_CONNECTIONS_MAX));
    }

    #[test]
    fn none_is_opened_on_a_slow_link_on_a_busy_node_or_near_the_end_of_a_round() {
        assert_eq!(opened_and_kept(nodes(125 * MB, 16)), (0, 0));
        assert_eq!(opened_and_kept(|_| Sample { wire_rate: 125 * MB, ..sample(500 * MB, 16) }), (0, 0));
        assert_eq!(opened_and_kept(nodes(9000 * MB, 1)), (0, 0));
        let near_end = Sample { round_bytes_left: BYTES_LEFT_MIN - 1, ..sample(400 * MB, 16) };
        assert_eq!(opened_and_kept(|_| near_end), (0, 0));
    }

    #[test]
    fn the_burst_into_a_new_connections_buffers_is_not_a_gain() {
        let mut scaling = Scaling::new(None);
        let measure = |scaling: &mut Scaling, rate: u64| scaling.step(Event::Measured(sample(rate * MB, 16)));
        assert_eq!(
            [measure(&mut scaling, 900), measure(&mut scaling, 400)],
            [Action::Continue, Action::Open]
        );
        assert_eq!(measure(&mut scaling, 400), Action::Continue, "only one offer is open at a time");
        scaling.step(Event::Opened);
        assert_eq!([measure(&mut scaling, 900), measure(&mut scaling, 410)], [Action::Continue; 2]);
        assert_eq!((scaling.in_use(), scaling.single_rate()), (0, Some(400 * MB)));
    }

    #[test]
    fn connections_are_given_up_for_good_when_they_stop_paying() {
        for bad in [sample(1000 * MB, 0), sample(100 * MB, 16)] {
            let mut scaling = Scaling::new(None);
            run(&mut scaling, nodes(1000 * MB, 16));
            for measured in [bad, sample(1000 * MB, 16), bad] {
                scaling.step(Event::Measured(measured));
            }
            assert_eq!(scaling.in_use(), 2, "single bad samples are tolerated");
            run(&mut scaling, |_| bad);
            assert_eq!((run(&mut scaling, nodes(9000 * MB, 16)), scaling.in_use()), (0, 0));
        }
    }

    #[test]
    fn a_loss_or_a_small_round_ends_all_connections_and_a_refusal_only_the_growth() {
        let small_round = Event::RoundStarted(ROUND_BYTES_MIN - 1);
        for (event, kept) in [(Event::Lost, 0), (small_round, 0), (Event::NotOpened, 2)] {
            let mut scaling = Scaling::new(None);
            run(&mut scaling, nodes(9000 * MB, 3));
            assert_eq!(scaling.step(Event::Measured(sample(1000 * MB, 16))), Action::Open);
            scaling.step(event);
            assert_eq!((run(&mut scaling, nodes(9000 * MB, 16)), scaling.in_use()), (0, kept), "{event:?}");
        }
    }

    #[test]
    fn forced_connections_ignore_the_measurements_but_not_a_loss() {
        let mut scaling = Scaling::new(Some(2));
        scaling.step(Event::RoundStarted(1));
        assert_eq!((run(&mut scaling, nodes(MB, 0)), scaling.in_use()), (2, 2));
        scaling.step(Event::Lost);
        assert_eq!((run(&mut scaling, nodes(MB, 0)), scaling.in_use()), (0, 0));
    }
}
