//! Messages that exceed a frame, such as the image of a family with thousands of threads, or a long list of mappings.
//!
//! Such a message is encoded once and sent as consecutive [`Part`]s.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use transport::wire::{self, LARGE_VALUE_BYTES_MAX, MESSAGE_BYTES_MAX, WireError};

/// A piece of an encoded message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MessagePart {
    #[serde(with = "transport::wire::bytes")]
    pub(super) bytes: Vec<u8>,
    pub(super) is_last: bool,
}

/// Returns the frames that carry a message: the message itself if it is small.
///
/// # Errors
/// If the message is too large.
pub(super) fn split_into_frames<T: Serialize + DeserializeOwned>(
    message: T,
    wrap: impl Fn(MessagePart) -> T,
) -> Result<Vec<T>, WireError> {
    let mut bytes = Vec::new();
    wire::encode_large(&message, &mut bytes)?;
    if bytes.len() <= MESSAGE_PART_BYTES {
        return Ok(vec![message]);
    }
    let count = bytes.len().div_ceil(MESSAGE_PART_BYTES);
    let parts = bytes.chunks(MESSAGE_PART_BYTES).zip(1..);
    Ok(parts
        .map(|(bytes, number)| wrap(MessagePart { bytes: bytes.to_vec(), is_last: number == count }))
        .collect())
}

/// The parts of one message that have been received so far.
#[derive(Debug, Default)]
pub(super) struct Reassembler(Vec<u8>);

impl Reassembler {
    /// Appends a part, and returns the message after its last part. A message that cannot be decoded is dropped, so the
    /// step that waits for it times out.
    pub(super) fn add<T: DeserializeOwned>(&mut self, part: &MessagePart) -> Option<T> {
        // One byte above the limit is enough for the decoder to refuse the message.
        let remaining = LARGE_VALUE_BYTES_MAX + 1 - self.0.len();
        self.0.extend_from_slice(&part.bytes[..part.bytes.len().min(remaining)]);
        let bytes = part.is_last.then(|| std::mem::take(&mut self.0))?;
        let message = wire::decode_large_untrusted(&bytes);
        message.inspect_err(|error| tracing::error!(%error, "cannot decode a multi-part message")).ok()
    }
}

/// Size of one piece of a message that is split over several frames. A piece always fits in a frame, although the
/// decoder counts up to eight bytes against its size limit for each encoded byte.
const MESSAGE_PART_BYTES: usize = MESSAGE_BYTES_MAX / 8;

#[cfg(test)]
mod tests {
    use handoff::StateDigest;
    use migration::travel::image::{FamilyImage, ProcessImage, ThreadImage};
    use transport::Epoch;

    use super::*;
    use crate::messages::ToGuest;

    fn family(threads: usize) -> FamilyImage {
        // The XSAVE area of a CPU with AMX.
        let thread = ThreadImage { xstate: vec![7; 11_008], ..ThreadImage::default() };
        FamilyImage { processes: vec![ProcessImage { threads: vec![thread; threads], ..Default::default() }] }
    }

    fn frames(threads: usize) -> Result<Vec<ToGuest>, WireError> {
        let accept = ToGuest::Accept {
            epoch: Epoch(1),
            digest: StateDigest(2),
            family: family(threads),
            restrictions: Vec::new(),
            transfer: 3,
        };
        split_into_frames(accept, ToGuest::Part)
    }

    #[test]
    fn the_largest_family_is_sent_in_parts_that_fit_a_frame() {
        let mut reassembler = Reassembler::default();
        let received = frames(4096).unwrap().into_iter().filter_map(|frame| {
            wire::check_round_trip(&frame).unwrap();
            let ToGuest::Part(part) = frame else { panic!("expected a Part frame") };
            reassembler.add(&part)
        });
        let received: Vec<ToGuest> = received.collect();
        assert!(matches!(&received[..], [ToGuest::Accept { family: whole, .. }] if *whole == family(4096)));
    }

    #[test]
    fn endless_parts_take_bounded_memory() {
        let mut reassembler = Reassembler::default();
        let part = MessagePart { bytes: vec![0; LARGE_VALUE_BYTES_MAX / 2], is_last: false };
        assert!((0..4).all(|_| reassembler.add::<ToGuest>(&part).is_none()));
        assert_eq!(reassembler.0.len(), LARGE_VALUE_BYTES_MAX + 1);
        assert!(reassembler.add::<ToGuest>(&MessagePart { bytes: Vec::new(), is_last: true }).is_none());
        assert!(reassembler.0.is_empty());
    }
}
