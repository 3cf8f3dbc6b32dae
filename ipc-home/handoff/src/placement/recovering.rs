//! Returns a lost family to its home. No call is executed from the loss on, so the family cannot have another effect
//! while the driver checks and restores its recovery point.

use super::{Event, HomeAction, Placement, Reason, State};

impl Placement {
    pub(super) fn on_event_after_loss(&mut self, event: Event) -> Vec<HomeAction> {
        match (event, self.state) {
            (Event::MigrationRequested(_), _) => vec![HomeAction::NotMigrated(Reason::AlreadyLost)],
            (Event::PointRestored, State::Lost) => {
                let epoch = self.issued_epoch_max.next();
                self.state = State::Recovering(epoch);
                vec![HomeAction::RecordEpoch(epoch)]
            }
            (Event::EpochRecorded, State::Recovering(epoch)) => {
                *self = Placement::at_home(epoch);
                vec![HomeAction::Recovered]
            }
            (Event::EpochNotRecorded, State::Recovering(_)) => self.mark_lost(Reason::EpochNotRecorded),
            _ => Vec::new(),
        }
    }
}
