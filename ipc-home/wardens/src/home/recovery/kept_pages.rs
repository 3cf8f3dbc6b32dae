//! Keeps the pages of a family's latest point. They outlast its coverage, because the next point inherits most of them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::point_store::{PendingMemory, StoreError, StoredMemory};

/// The pages of the latest point, if there are any.
#[derive(Default)]
pub(super) struct KeptPages {
    memory: Memory,
    /// The transfer under which the guest knows these pages.
    transfer: Option<u64>,
    is_of_departure: bool,
    expires_at: Option<Instant>,
}

#[derive(Default)]
enum Memory {
    #[default]
    None,
    Pending(PendingMemory),
    Written(Arc<StoredMemory>),
}

impl KeptPages {
    pub(super) fn of_departure(transfer: u64, memory: PendingMemory) -> KeptPages {
        let memory = Memory::Pending(memory);
        KeptPages { memory, transfer: Some(transfer), is_of_departure: true, expires_at: None }
    }

    pub(super) fn of_later_point(transfer: u64, memory: StoredMemory) -> KeptPages {
        KeptPages {
            memory: Memory::Written(Arc::new(memory)),
            transfer: Some(transfer),
            ..KeptPages::default()
        }
    }

    /// Collects the outcome of the departure's writer, and frees pages that have expired.
    pub(super) fn poll(&mut self) -> Result<(), StoreError> {
        if self.expires_at.is_some_and(|at| at <= Instant::now()) {
            *self = KeptPages::default();
        }
        if let Memory::Pending(pending) = &mut self.memory
            && let Ok(written) = pending.try_recv()
        {
            self.memory = Memory::None;
            self.memory = Memory::Written(Arc::new(written?));
        }
        Ok(())
    }

    pub(super) fn written(&self) -> Result<&Arc<StoredMemory>, StoreError> {
        match &self.memory {
            Memory::Written(memory) => Ok(memory),
            Memory::None | Memory::Pending(_) => Err(StoreError::Incomplete),
        }
    }

    /// Returns the transfer whose unchanged pages the guest may omit from the next point.
    pub(super) fn inheritable_transfer(&self) -> Option<u64> {
        self.transfer.filter(|_| self.written().is_ok())
    }

    /// Makes the guest send all pages of the next point, because it has omitted some that home lacks.
    pub(super) fn stop_inheriting(&mut self) {
        self.transfer = None;
    }

    /// Starts the expiry of the departure's pages. Many families never get a later point, and must not hold disk space.
    pub(super) fn on_coverage_ended(&mut self) {
        if self.is_of_departure {
            self.expires_at.get_or_insert_with(|| Instant::now() + DEPARTURE_KEEP_TIME);
        }
    }
}

/// How long the pages of a departure wait for a later point. The kernel writes them back after 30 s by default.
const DEPARTURE_KEEP_TIME: Duration = Duration::from_secs(20);
