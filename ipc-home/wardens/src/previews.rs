//! The frames of a thread's call stream, which can carry the tail of a message ahead of the message itself.
//!
//! The pieces of a large read or write execute one after another. To keep the link busy meanwhile, the side that has the
//! data sends a *preview*: the tail that it expects its next message to have. When that message is due, the sender
//! compares its real tail with the preview, and omits it only if they are equal. The receiver puts it back. A preview
//! therefore changes nothing but the timing, whether it is right, wrong or never used.
//!
//! Each side keeps at most one preview for a stream, until the next message that has a tail.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use transport::frame::FrameReceiver;

use crate::backlog::{HeldBytes, StreamBacklog};
use crate::streams::{Frame, Outbox, spawn_reader};

/// The header of a frame on a call stream.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum CallFrame<T> {
    /// A message with its own tail.
    Whole(T),
    /// The frame's tail is a preview.
    Preview,
    /// A message whose tail is the last preview.
    Previewed(T),
}

/// The sending half of a call stream.
#[derive(Debug)]
pub(super) struct CallOutbox<T> {
    outbox: Outbox<CallFrame<T>>,
    preview: RefCell<Option<Bytes>>,
}

impl<T: Serialize + 'static> CallOutbox<T> {
    pub(super) fn new(outbox: Outbox<CallFrame<T>>) -> CallOutbox<T> {
        CallOutbox { outbox, preview: RefCell::new(None) }
    }

    /// Sends or queues a message.
    pub(super) fn send(&self, message: T, tail: Bytes) {
        let (header, tail) = pack(&mut self.preview.borrow_mut(), message, tail);
        self.outbox.send(header, tail);
    }

    /// Sends the tail that a later message will probably have.
    pub(super) fn send_preview(&self, tail: Bytes) {
        self.preview.replace(Some(tail.clone()));
        self.outbox.send(CallFrame::Preview, tail);
    }
}

/// Starts a task that passes each message of a call stream to `handle`, with its complete tail.
pub(super) fn spawn_call_reader<T: DeserializeOwned + 'static>(
    receiver: FrameReceiver,
    backlog: Arc<StreamBacklog>,
    mut handle: impl FnMut(Frame<T>) + 'static,
) {
    let mut preview = None;
    spawn_reader::<CallFrame<T>>(receiver, backlog, move |frame| {
        if let Some(frame) = frame.and_then(|frame| unpack(&mut preview, frame)) {
            handle(frame);
        }
    });
}

fn pack<T>(preview: &mut Option<Bytes>, message: T, tail: Bytes) -> (CallFrame<T>, Bytes) {
    if !tail.is_empty() && preview.take().is_some_and(|preview| preview == tail) {
        (CallFrame::Previewed(message), Bytes::new())
    } else {
        (CallFrame::Whole(message), tail)
    }
}

fn unpack<T>(preview: &mut Option<(Bytes, HeldBytes)>, frame: Frame<CallFrame<T>>) -> Option<Frame<T>> {
    let (header, tail, mut charge) = frame;
    match header {
        CallFrame::Whole(message) => {
            if !tail.is_empty() {
                *preview = None;
            }
            Some((message, tail, charge))
        }
        CallFrame::Preview => {
            *preview = Some((tail, charge.into_held()));
            None
        }
        CallFrame::Previewed(message) => {
            let Some((tail, _held)) = preview.take() else {
                tracing::debug!("ignoring a message that refers to a missing preview");
                return None;
            };
            charge.add(tail.len());
            Some((message, tail, charge))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backlog::Backlog;

    const TAILS: [&[u8]; 3] = [b"", b"one", b"two"];

    /// Runs the steps, each a preview or a message with one of [`TAILS`], and checks that every message arrives with
    /// its own tail. Returns the number of bytes in the tails of all frames.
    fn transfer(steps: impl IntoIterator<Item = (bool, usize)>) -> usize {
        let backlog = Backlog::new(None).add_stream();
        let (mut sent, mut received, mut wire_bytes) = (None, None, 0);
        for (number, (is_preview, tail)) in steps.into_iter().enumerate() {
            let tail = Bytes::from_static(TAILS[tail]);
            let (header, on_wire) = if is_preview {
                sent = Some(tail.clone());
                (CallFrame::Preview, tail.clone())
            } else {
                pack(&mut sent, number, tail.clone())
            };
            wire_bytes += on_wire.len();
            let charge = backlog.charge_incoming(on_wire.len()).unwrap();
            let frame = unpack(&mut received, (header, on_wire, charge));
            assert_eq!(
                frame.map(|(number, tail, _)| (number, tail)),
                (!is_preview).then_some((number, tail))
            );
            assert_eq!(sent.is_some(), received.is_some());
        }
        wire_bytes
    }

    #[test]
    fn no_sequence_of_previews_changes_a_message() {
        for sequence in 0..6_usize.pow(5) {
            let digits = (0..5).map(|place| sequence / 6_usize.pow(place) % 6);
            transfer(digits.map(|digit| (digit < 3, digit % 3)));
        }
    }

    #[test]
    fn a_correct_preview_replaces_the_tail_of_one_message() {
        assert_eq!(transfer([(true, 1), (false, 0), (false, 1)]), 3);
        assert_eq!(transfer([(true, 1), (false, 1), (false, 1)]), 6);
        assert_eq!(transfer([(true, 1), (false, 2), (false, 1)]), 9);
    }

    #[test]
    fn a_message_without_its_preview_is_dropped() {
        let charge = Backlog::new(None).add_stream().charge_incoming(0).unwrap();
        assert!(unpack(&mut None, (CallFrame::Previewed(7), Bytes::new(), charge)).is_none());
    }
}
