//! Manages the lifetime of shared memory: the guest frees unreachable objects, and home fetches those that outlive the
//! family.

use std::os::unix::fs::FileExt;

use ipc_home::deputy::Deputy;
use machine::config::LOST_FILE;
use migration::travel::shared;

use super::HomeWarden;
use super::peer::STEP_TIMEOUT;
use crate::common::describe;
use crate::messages::{SharedChunk, ToGuest, ToHome};

impl HomeWarden {
    /// Tells the guest which objects are kept alive only by their mappings. Must not be called while memory is being
    /// sent.
    pub(super) fn sweep_shared(&mut self) {
        let family: Vec<u32> = self.deputy.iter().flat_map(Deputy::pids).collect();
        let unreachable = self.shared().unreachable(&family);
        if let Some(guest) = self.current_guest().filter(|_| !unreachable.is_empty()) {
            // A dismissed guest warden has nothing to free.
            let _ = self.guests.send(guest.number, ToGuest::Release(unreachable));
        }
    }

    /// Fetches the shared memory that outlives a family that has exited at this guest. Processes that open it block
    /// until this is done.
    pub(super) async fn fetch_outliving(&mut self, guest: u64) {
        for (memory, bytes) in self.shared().outliving() {
            if let Err(reason) = self.fetch_shared(guest, memory, bytes).await {
                self.write_report(
                    LOST_FILE,
                    &format!(
                        "some of the data that it wrote to shared memory could not be copied home: {reason}"
                    ),
                );
            }
        }
        // Unblock the processes that are waiting to open it.
        (self.open_watcher, *self.shared()) = Default::default();
    }

    async fn fetch_shared(&mut self, guest: u64, memory: u64, bytes: u64) -> Result<(), String> {
        let Some(file) = self.shared().prepare_restore(memory, false, &[]).map_err(describe)? else {
            return Ok(());
        };
        let match_chunk = |message: &ToHome| match message {
            ToHome::Shared(chunk) => Some(Ok(chunk.clone())),
            _ => None,
        };
        let mut from = 0;
        while from < bytes {
            self.guests.send(guest, ToGuest::ReadShared { memory, from })?;
            let Some(SharedChunk { start, mut content }) =
                self.wait_for_message(guest, STEP_TIMEOUT, match_chunk).await?
            else {
                break;
            };
            let start = if content.is_empty() { bytes } else { start.clamp(from, bytes) };
            content.truncate(usize::try_from(bytes - start).unwrap_or(usize::MAX));
            shared::punch_hole(&file, from..start)
                .and_then(|()| file.write_all_at(&content, start))
                .map_err(describe)?;
            from = start + content.len() as u64;
        }
        Ok(())
    }
}
