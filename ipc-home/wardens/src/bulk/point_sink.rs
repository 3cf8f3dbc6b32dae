//! Passes the frames of a later recovery point from its guest to the [store](crate::point_store).

use std::collections::HashSet;

use machine::pid::HomePid;
use migration::travel::pages::PAGE;
use tokio::sync::Mutex;

use super::error::ReceiveError;
use crate::memory::shared_object_index;
use crate::point_store::{PointWriter, SHARED_BYTES_MAX, Update};

/// The receiver of one transfer that becomes a recovery point.
pub(crate) struct PointSink {
    pub(super) transfer: u64,
    /// The family's processes. A guest must not make home keep the layouts of any number of others.
    pids: HashSet<HomePid>,
    writer: Mutex<PointWriter>,
}

impl PointSink {
    pub(crate) fn new(transfer: u64, pids: HashSet<HomePid>, writer: PointWriter) -> PointSink {
        PointSink { transfer, pids, writer: Mutex::new(writer) }
    }

    /// Stores an update. The store reports its own failures to the point's owner.
    pub(super) async fn push(&self, update: Update) -> Result<(), ReceiveError> {
        let is_object = |pid: &HomePid| {
            shared_object_index(*pid).is_some_and(|index| u64::from(index) < SHARED_BYTES_MAX / PAGE)
        };
        let is_valid = match &update {
            Update::Layout(pid, plan) if is_object(pid) => {
                plan.is_frozen && plan.announced_shared_object().is_some()
            }
            Update::Layout(pid, plan) => plan.is_frozen && self.pids.contains(pid),
            Update::Pages(pid, ..) | Update::UnchangedPages(pid, ..) => {
                self.pids.contains(pid) || is_object(pid)
            }
            Update::End => true,
        };
        if !is_valid {
            return Err(ReceiveError::NotPartOfPoint);
        }
        self.writer.lock().await.push(|| update).await;
        Ok(())
    }
}
