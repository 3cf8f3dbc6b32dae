//! The stream that carries memory pages, and the receiver's acknowledgements.

use std::time::Duration;

use bytes::Bytes;
use migration::travel::pages::Run;
use transport::channel::Channel;
use transport::endpoint::Connection;
use transport::frame::{FrameReceiver, FrameSender};

use super::is_batch;
use crate::common::{describe, while_it_moves};
use crate::memory::{Memory, Placed};

/// A stream of page frames, interleaved with marks that the receiver acknowledges.
pub(super) struct Frames {
    connection: Connection,
    sender: FrameSender,
    answers: FrameReceiver,
    /// Whether the program is still running, so that a slow transfer causes no downtime.
    pub(super) has_time: bool,
    marks: u64,
}

impl Frames {
    pub(super) async fn open(connection: &Connection) -> Result<Frames, String> {
        let (sender, answers) = connection.open(Channel::Pages).await.map_err(describe)?;
        Ok(Frames { connection: connection.clone(), sender, answers, has_time: false, marks: 0 })
    }

    /// Sends a mark after everything sent so far.
    pub(super) async fn mark(&mut self, transfer: u64, still: bool) -> Result<(), String> {
        self.marks += 1;
        let number = self.marks;
        let mark = match still {
            true => Memory::Complete { transfer, number },
            false => Memory::Mark { transfer, number },
        };
        self.send(&mark, Bytes::new()).await
    }

    /// Waits for the acknowledgement of the last mark, and returns the batches that arrived corrupted before it.
    pub(super) async fn answer(&mut self) -> Result<Vec<(u32, Vec<Run>)>, String> {
        let gone = || "the memory receiver has disconnected".to_owned();
        loop {
            let (line, answer) = (carried(&self.connection, self.has_time), self.answers.recv::<Placed>());
            let answer = while_it_moves(PLACE_LIMIT, FLOWING_BYTES, line, answer).await;
            let answer =
                answer.ok_or_else(|| format!("the receiver did not acknowledge the memory pages within {PLACE_LIMIT:?}"))?;
            match answer.map_err(|_| gone())?.ok_or_else(gone)?.0 {
                Placed { failure: Some(reason), .. } => return Err(reason.into()),
                Placed { number, damaged, .. } if number == self.marks => {
                    let is_sane = damaged.iter().all(|(_, runs)| is_batch(runs));
                    let nonsense = || "the memory receiver reported an invalid list of corrupted batches".to_owned();
                    return is_sane.then_some(damaged).ok_or_else(nonsense);
                }
                Placed { .. } => {}
            }
        }
    }

    pub(super) async fn send(&mut self, frame: &Memory, tail: Bytes) -> Result<(), String> {
        let (line, taken) = (carried(&self.connection, self.has_time), self.sender.send_bytes(frame, tail));
        let taken = while_it_moves(FRAME_LIMIT, FLOWING_BYTES, line, taken).await;
        let taken = taken.ok_or_else(|| format!("sending memory pages timed out after {FRAME_LIMIT:?}"))?;
        taken.map_err(|error| error.to_string())
    }
}

/// Returns a progress counter of the bytes sent on a connection. It stays at 0 while the program is frozen, so that
/// timeouts are not extended then.
fn carried(line: &Connection, has_time: bool) -> impl Fn() -> u64 {
    move || if has_time { line.bytes_sent() } else { 0 }
}

/// Minimum traffic within one timeout period that counts as progress. It is more than keep-alives alone produce.
const FLOWING_BYTES: u64 = 64 << 10;

/// Timeout for sending one frame.
const FRAME_LIMIT: Duration = Duration::from_secs(10);

/// Timeout for the acknowledgement of pages that are still in flight at the end of a round.
const PLACE_LIMIT: Duration = Duration::from_secs(30);
