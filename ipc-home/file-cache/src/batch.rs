//! The writes and seeks that the guest has completed ahead of home, as they travel there.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Bytes that the guest has accepted for a descriptor with a grant, which are sent along.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteBatch {
    /// The number by which home confirms the batch.
    pub number: u64,
    /// The descriptor to write to.
    pub fd: i32,
    /// Each new file offset, with the number of the batch's bytes that precede it.
    pub(crate) seeks: Vec<(usize, u64)>,
}

/// A call that home makes for a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchStep {
    /// Sets the file offset.
    Seek(u64),
    /// Writes this part of the batch's bytes, which is not empty.
    Write(Range<usize>),
}

impl WriteBatch {
    /// Returns the calls for a batch of this many bytes, or `None` if it is malformed. A batch without calls asks for a grant.
    #[must_use]
    pub fn steps(&self, bytes: usize) -> Option<Vec<BatchStep>> {
        (bytes <= BATCH_BYTES_MAX && self.seeks.len() <= BATCH_SEEKS_MAX).then_some(())?;
        let (mut steps, mut start) = (Vec::new(), 0);
        let seeks = self.seeks.iter().map(|&(end, offset)| (end, Some(BatchStep::Seek(offset))));
        for (end, seek) in seeks.chain([(bytes, None)]) {
            (start <= end).then_some(())?;
            steps.extend((start < end).then_some(BatchStep::Write(start..end)).into_iter().chain(seek));
            start = end;
        }
        Some(steps)
    }
}

/// Limits of one batch.
pub(crate) const BATCH_BYTES_MAX: usize = 256 << 10;
pub(crate) const BATCH_SEEKS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::BatchStep::{Seek, Write};
    use super::*;

    fn steps(seeks: &[(usize, u64)], bytes: usize) -> Option<Vec<BatchStep>> {
        WriteBatch { number: 1, fd: 3, seeks: seeks.to_vec() }.steps(bytes)
    }

    #[test]
    fn seeks_divide_the_bytes() {
        assert_eq!(steps(&[], 0), Some(Vec::new()));
        assert_eq!(
            steps(&[(0, 7), (2, 9), (5, 1)], 5),
            Some(vec![Seek(7), Write(0..2), Seek(9), Write(2..5), Seek(1)])
        );
    }

    #[test]
    fn a_malformed_batch_has_no_steps() {
        assert_eq!([steps(&[(2, 0), (1, 0)], 5), steps(&[(6, 0)], 5)], [None, None]);
        assert_eq!([steps(&[], BATCH_BYTES_MAX + 1), steps(&[(0, 0); BATCH_SEEKS_MAX + 1], 0)], [None, None]);
    }
}
