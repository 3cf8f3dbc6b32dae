//! Fetches the shared memory that outlives a family that has exited at a guest.

use std::os::unix::fs::FileExt;

use handoff::Incarnation;
use machine::config::LOST_EXTENSION;
use migration::travel::shared;

use super::HomeWarden;
use super::error::MoveError;
use super::replies::STEP_TIMEOUT;
use crate::describe;
use crate::messages::{SharedMemoryChunk, ToGuest, ToHome};

impl HomeWarden {
    /// Fetches the shared memory that outlives a family that has exited at this guest. Processes that open it block
    /// until this is done.
    pub(super) async fn fetch_surviving_shared_memory(&mut self, guest: Incarnation) {
        for (memory, bytes) in self.family.shared_memory().objects_outliving_family() {
            if let Err(error) = self.fetch_object(guest, memory, bytes).await {
                let what = "some data that the program wrote to shared memory could not be copied home";
                self.context.write_report_file(LOST_EXTENSION, &format!("{what}: {}", describe(error)));
            }
        }
        self.family.close_shared_memory();
    }

    async fn fetch_object(&mut self, guest: Incarnation, memory: u64, bytes: u64) -> Result<(), MoveError> {
        let Some((file, _)) = self.family.shared_memory().prepare_restore(memory, false, &[])? else {
            return Ok(());
        };
        let match_chunk = |message: &ToHome| match message {
            ToHome::Shared(chunk) => Some(Ok(chunk.clone())),
            _ => None,
        };
        let mut from = 0;
        while from < bytes {
            self.guests.send(guest, ToGuest::ReadShared { memory, from })?;
            let chunk = self.wait_for_message(guest, STEP_TIMEOUT, match_chunk).await?;
            let Some(SharedMemoryChunk { offset: start, mut content }) = chunk else { break };
            let start = if content.is_empty() { bytes } else { start.clamp(from, bytes) };
            content.truncate(usize::try_from(bytes - start).unwrap_or(usize::MAX));
            shared::punch_hole(&file, from..start).and_then(|()| file.write_all_at(&content, start))?;
            from = start + content.len() as u64;
        }
        Ok(())
    }
}
