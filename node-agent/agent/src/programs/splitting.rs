//! Keeps each home warden informed of whether its family may split into processes that migrate separately.

use protocol::control::ToWarden;
use transport::ProcessId;

use super::ProcessRegistry;
use crate::warden_client::{self, WardenError};

impl ProcessRegistry {
    /// Tells the home warden of each family that is away whether its processes may separate and migrate one by one.
    pub(crate) fn send_may_migrate_apart_to_all(&mut self, may_send: bool) {
        let may_split = |first: &ProcessId| may_send && self.may_members_migrate_apart(first);
        let away = self.families.away_or_moving();
        let outdated = away.filter(|family| family.may_separate != Some(may_split(&family.status.process)));
        let families: Vec<ProcessId> = outdated.map(|family| family.status.process).collect();
        families.into_iter().for_each(|first| self.send_may_migrate_apart(first, may_send));
    }

    pub(crate) fn send_may_migrate_apart(&mut self, first: ProcessId, may_send: bool) {
        // Splitting goes through home, so home must be allowed to send the processes out again.
        let may_split = may_send && self.may_members_migrate_apart(&first);
        let socket = self.supervisor.home_socket(first.pid, first.start_ticks);
        if !self.families.set_may_migrate_apart(&socket, may_split) {
            return;
        }
        tokio::spawn(async move {
            for _ in 0..WARDEN_NOTIFY_ATTEMPTS {
                let sent = warden_client::notify(&socket, &ToWarden::Split(may_split)).await;
                // Wardens of earlier releases close the connection, and never split.
                if !matches!(sent, Err(WardenError::Timeout)) {
                    return;
                }
            }
        });
    }
}

/// Maximum number of attempts to send a message to a busy warden. Each waits about a second.
const WARDEN_NOTIFY_ATTEMPTS: u32 = 10;
