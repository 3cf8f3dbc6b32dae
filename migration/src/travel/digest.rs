//! Memory digests, which prevent a batch of pages that was corrupted in transit from being installed.
//!
//! TLS protects the data between the two sockets. The digests cover the rest of the path: RAM, compression, and the
//! code that splits memory into batches. Only accidental corruption must be detected, so the fast, non-cryptographic
//! XXH3 is enough.

use machine::pid::HomePid;
use serde::Serialize;
use transport::wire::{self, WireError};
use twox_hash::XxHash3_64;

use crate::travel::pages::PageRun;

/// Returns the digest of a batch, covering the PID, the addresses and the content of its pages.
#[must_use]
pub fn batch(pid: HomePid, runs: &[PageRun], data: &[u8]) -> u64 {
    let seed = runs.iter().fold(u64::from(pid.get()), |seed, run| {
        seed.rotate_left(11).wrapping_mul(HASH_MULTIPLIER) ^ run.start ^ u64::from(run.pages)
    });
    XxHash3_64::oneshot_with_seed(seed, data)
}

/// Returns the digest of one page's content, independent of its address. It is never zero.
#[must_use]
pub fn of_page(content: &[u8]) -> u64 {
    XxHash3_64::oneshot(content).max(1)
}

/// Returns the digest of one page of a process, which covers its address too.
#[must_use]
pub fn of_page_at(pid: HomePid, start: u64, content: &[u8]) -> u64 {
    batch(pid, &[PageRun { start, pages: 1 }], content)
}

/// Order-dependent running digest of a transfer. Sender and receiver compute the same value unless something was lost,
/// duplicated or changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer(u64);

impl Transfer {
    /// Adds the digest of a batch of pages.
    pub fn add_batch(&mut self, digest: u64) {
        // Adding the constant makes a digest of zero change the state too.
        self.0 =
            (self.0.rotate_left(11) ^ digest).wrapping_add(HASH_MULTIPLIER).wrapping_mul(HASH_MULTIPLIER);
    }

    /// Adds to the digest a message that updates the mappings of a process, which precedes the pages for those
    /// mappings.
    ///
    /// # Errors
    /// Fails if the mappings cannot be encoded.
    pub fn add_mapping_update<T: Serialize>(&mut self, pid: HomePid, update: &T) -> Result<(), WireError> {
        self.add_batch(hash_encoded(pid.get().into(), update)?);
        Ok(())
    }

    /// Returns the final digest, which also covers `image` (the state other than memory). Equal digests mean equal
    /// programs.
    ///
    /// # Errors
    /// Fails if the image cannot be encoded.
    pub fn finish_with<T: Serialize>(self, image: &T) -> Result<u64, WireError> {
        hash_encoded(self.0, image)
    }
}

fn hash_encoded<T: Serialize>(seed: u64, message: &T) -> Result<u64, WireError> {
    let mut bytes = Vec::new();
    wire::encode_large(message, &mut bytes)?;
    Ok(XxHash3_64::oneshot_with_seed(seed, &bytes))
}

/// Multiplier that spreads the bits of an address (2^64 divided by the golden ratio).
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::travel::pages::PAGE_BYTES;

    #[test]
    fn every_flipped_bit_changes_the_digest() {
        let runs = [PageRun { start: 0x1000, pages: 1 }, PageRun { start: 0x8000, pages: 1 }];
        let mut data: Vec<u8> = (0..=250).cycle().take(2 * PAGE_BYTES).collect();
        let expected = batch(HomePid::new(7), &runs, &data);
        assert_eq!(batch(HomePid::new(7), &runs, &data), expected);
        for bit in 0..data.len() * 8 {
            data[bit / 8] ^= 1 << (bit % 8);
            assert_ne!(
                batch(HomePid::new(7), &runs, &data),
                expected,
                "flipping bit {bit} did not change the digest"
            );
            data[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn missing_extra_or_reordered_batches_change_the_transfer_digest() {
        let sum = |parts: &[u64]| {
            let mut sum = Transfer::default();
            parts.iter().for_each(|part| sum.add_batch(*part));
            sum
        };
        let expected = sum(&[1, 2, 3]);
        assert_eq!(sum(&[1, 2, 3]), expected);
        for other in [&[1, 2][..], &[2, 3], &[1, 3], &[1, 3, 2], &[1, 2, 3, 3], &[0, 1, 2, 3]] {
            assert_ne!(sum(other), expected, "{other:?}");
        }
        assert_eq!(expected.finish_with(&7_u32).unwrap(), expected.finish_with(&7_u32).unwrap());
        assert_ne!(expected.finish_with(&7_u32).unwrap(), expected.finish_with(&8_u32).unwrap());
        assert_ne!(expected.finish_with(&7_u32).unwrap(), sum(&[1, 2]).finish_with(&7_u32).unwrap());
    }

    #[test]
    fn batch_digest_depends_on_pid_and_addresses() {
        let data = vec![0; 2 * PAGE_BYTES];
        let run = |start, pages| PageRun { start, pages };
        let all = [
            batch(HomePid::new(7), &[run(0x1000, 2)], &data),
            batch(HomePid::new(8), &[run(0x1000, 2)], &data),
            batch(HomePid::new(7), &[run(0x2000, 2)], &data),
            batch(HomePid::new(7), &[run(0x1000, 1), run(0x2000, 1)], &data),
            batch(HomePid::new(7), &[run(0x2000, 1), run(0x1000, 1)], &data),
        ];
        for (at, digest) in all.iter().enumerate() {
            assert!(!all[..at].contains(digest), "{at}");
        }
    }
}
