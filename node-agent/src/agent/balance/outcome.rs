//! What came of moves, and what is learned of it.

use std::time::Duration;

use cluster::membership::node_number;
use machine::exit::{ExitCode, Failure};
use policy::balance::NodeNumber;
use policy::balance::journey::Journey;
use transport::ProcessId;
use wardens::control::MoveReport;

use super::{Balancer, Context, mib};
use crate::agent::moves::one_line;

impl Balancer {
    /// A process of this node has moved, by load or because a person wanted it.
    pub(in crate::agent) fn has_moved(
        &mut self,
        context: &Context<'_>,
        process: ProcessId,
        from: &str,
        report: &MoveReport,
        by_hand: bool,
    ) {
        let now = context.now;
        self.learn(report);
        self.leaving.remove(&process);
        if report.rounds > 0 {
            self.resident(process).dirty_mib_s = mib(report.dirty_rate);
        }
        if from == context.me.name {
            self.meter.forget(&process);
        }
        if by_hand {
            // Where load has sent it before does not matter any more.
            self.resident(process).journey = Journey::default();
            return;
        }
        // It may have left a node that is no member any more.
        let Ok(from) = context.peers.id_of(from) else { return };
        self.resident(process).journey.moved(node_number(from), now);
        if from == context.me.id {
            self.brake.note(now);
            // Its slot is free, and the next poll may be half a second away.
            self.seek(context);
        }
    }

    /// A process of this node was to move by load, and did not. What can never move is told once and then left alone; if
    /// it is just a target that does not take it, others may.
    pub(in crate::agent) fn has_stayed(
        &mut self,
        process: ProcessId,
        failure: &Failure,
        refused_by: Option<NodeNumber>,
        now: Duration,
    ) {
        let tunables = self.tunables;
        self.stays(process, now);
        let resident = self.resident(process);
        let never = failure.code == ExitCode::Refused || failure.code == ExitCode::NotAllowed;
        if let Some(node) = refused_by {
            resident.journey.refused(node, now);
        } else if never {
            resident.journey.held(now, &tunables);
            resident.quiet_until = now + REFUSED_QUIET;
        } else {
            resident.journey.failed(now, &tunables);
        }
        let is_told = never && std::mem::replace(&mut resident.refused, true);
        // Who has ended needs no explanation.
        if !is_told && failure.code != ExitCode::NotFound {
            let text = format!("{} stays: {}", process.pid, one_line(failure));
            self.note(Some(process.pid), text);
        }
    }

    /// Takes in what a move has really cost.
    fn learn(&mut self, report: &MoveReport) {
        let learned = |old: f64, new: f64| old + LEARNED_PART * (new - old);
        let seconds = |micros: u64| Duration::from_micros(micros).as_secs_f64();
        let freeze_s = seconds(report.pause_us).min(FREEZE_MAX_S);
        self.tunables.freeze_s = learned(self.tunables.freeze_s, freeze_s);
        if report.bytes_sent >= TELLING_BYTES && report.total_us > 0 {
            let throughput_mib_s = mib(report.bytes_sent) / seconds(report.total_us);
            let throughput_mib_s = throughput_mib_s.clamp(THROUGHPUT_MIB_S.0, THROUGHPUT_MIB_S.1);
            self.tunables.bandwidth_mib_s = learned(self.tunables.bandwidth_mib_s, throughput_mib_s);
        }
    }
}

/// Weight of the last move in what the next one is expected to cost.
const LEARNED_PART: f64 = 0.2;

/// A longer freeze was an accident. If it counted in full, no move would seem worth it, and nothing better be learned.
const FREEZE_MAX_S: f64 = 1.0;

/// The slowest and the fastest transfer that is believed: guests tell how much they have sent.
const THROUGHPUT_MIB_S: (f64, f64) = (1.0, 20_000.0);

/// A smaller transfer is over before it is fast.
const TELLING_BYTES: u64 = 64 << 20;

/// Who cannot be moved is not tried again sooner, even if its node is to be emptied.
const REFUSED_QUIET: Duration = Duration::from_secs(30);
