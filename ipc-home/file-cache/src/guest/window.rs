//! The part of an open file's content that the guest holds. It moves ahead of sequential reads.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::protocol::CHUNK_BYTES;

#[derive(Clone, Debug)]
pub(super) struct Window {
    file_size: u64,
    /// The part of the file that `chunks` hold.
    held: Range<u64>,
    chunks: VecDeque<Bytes>,
    /// The end of the chunks that are held or requested.
    requested_end: u64,
    /// The part of the file that the latest sequential reads have covered.
    run: Range<u64>,
    reads_in_run: u32,
    /// The offset before which nothing is requested, because home lacked a chunk.
    paused_until: u64,
}

impl Window {
    pub(super) fn new(file_size: u64, first_bytes: Vec<u8>) -> Window {
        let end = first_bytes.len() as u64;
        Window {
            file_size,
            held: 0..end,
            chunks: [first_bytes.into()].into(),
            requested_end: end,
            run: 0..0,
            reads_in_run: 0,
            paused_until: 0,
        }
    }

    /// Returns the number of bytes that are held or requested.
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.requested_end - self.held.start
    }

    /// Returns a part of the file, if all of it is held.
    pub(super) fn get(&self, range: Range<u64>) -> Option<Bytes> {
        if range.is_empty() {
            return Some(Bytes::new());
        }
        let mut skipped = usize::try_from(range.start.checked_sub(self.held.start)?).ok()?;
        let length = usize::try_from(range.end - range.start).ok().filter(|_| range.end <= self.held.end)?;
        let mut bytes = Vec::new();
        for chunk in &self.chunks {
            if bytes.is_empty() && skipped + length <= chunk.len() {
                return Some(chunk.slice(skipped..skipped + length));
            }
            let rest = chunk.get(skipped..).unwrap_or_default();
            bytes.extend_from_slice(&rest[..rest.len().min(length - bytes.len())]);
            skipped = skipped.saturating_sub(chunk.len());
        }
        Some(bytes.into())
    }

    /// Records a read of the program, and drops what a sequential reader has passed.
    pub(super) fn on_read(&mut self, read: Range<u64>) {
        // A larger read is never held as a whole.
        let is_large = read.end - read.start > READ_BYTES_MAX;
        // A shell reads a block for each line, and then seeks back to the end of that line.
        let continues = (self.run.start.max(self.run.end.saturating_sub(OVERLAP_BYTES_MAX))..=self.run.end)
            .contains(&read.start);
        (self.run, self.reads_in_run) = match () {
            () if is_large => (read.end..read.end, 0),
            () if continues => (self.run.start..read.end, self.reads_in_run.saturating_add(1)),
            () => (read.clone(), 1),
        };
        if !self.is_sequential() || self.held == (0..self.file_size) {
            return;
        }
        if !(self.held.start..=self.requested_end).contains(&read.end) {
            self.chunks.clear();
            let start = read.start / CHUNK_ALIGNMENT * CHUNK_ALIGNMENT;
            (self.held, self.requested_end) = (start..start, start);
        }
        while let Some(passed) =
            self.chunks.pop_front_if(|chunk| self.held.start + chunk.len() as u64 <= read.start)
        {
            self.held.start += passed.len() as u64;
        }
    }

    fn is_sequential(&self) -> bool {
        self.run.end - self.run.start >= RUN_BYTES_MIN || self.reads_in_run >= RUN_READS_MIN
    }

    /// Returns the offset of a chunk that should be requested now. The distance grows with the length of the run.
    pub(super) fn wanted_chunk(&self) -> Option<u64> {
        let distance = (2 * (self.run.end - self.run.start)).min(DISTANCE_BYTES_MAX);
        let is_wanted = self.requested_end < (self.run.end + distance).min(self.file_size);
        (is_wanted && self.is_sequential() && self.run.end >= self.paused_until).then_some(self.requested_end)
    }

    /// Records that the chunk from [`Window::wanted_chunk`] was requested.
    pub(super) fn on_requested(&mut self) {
        self.requested_end = self.chunk_end(self.requested_end);
    }

    /// Returns the length of the chunk at this offset, if all earlier ones have arrived.
    pub(super) fn next_chunk_bytes(&self, offset: u64) -> Option<u64> {
        (offset == self.held.end).then(|| self.chunk_end(offset) - offset)
    }

    /// Adds a chunk from home, which is empty if home does not have it in its page cache.
    pub(super) fn add(&mut self, offset: u64, chunk: Vec<u8>) {
        let end = self.chunk_end(offset);
        if offset != self.held.end || end > self.requested_end {
            return;
        }
        if chunk.len() as u64 == end - offset {
            self.held.end = end;
            self.chunks.push_back(chunk.into());
        } else {
            (self.requested_end, self.paused_until) = (offset, offset + PAUSE_BYTES);
        }
    }

    fn chunk_end(&self, offset: u64) -> u64 {
        offset.saturating_add(CHUNK_BYTES).min(self.file_size).max(offset)
    }
}

/// Chunks start at a page boundary, so that the guest can keep them in its page store.
const CHUNK_ALIGNMENT: u64 = 4096;

/// The file is read ahead once a run of sequential reads has reached either of these.
const RUN_BYTES_MIN: u64 = 16 << 10;
const RUN_READS_MIN: u32 = 8;

/// Number of bytes that a read may repeat without ending a run.
const OVERLAP_BYTES_MAX: u64 = 8 << 10;

/// Largest read that counts towards a run.
const READ_BYTES_MAX: u64 = 256 << 10;

/// Maximum distance of the read-ahead. The replies to the thread's calls wait behind that many bytes.
pub(super) const DISTANCE_BYTES_MAX: u64 = 1 << 20;

/// The bytes that are read through home after it has lacked a chunk.
const PAUSE_BYTES: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use rand_core::{Rng, SeedableRng};
    use rand_xoshiro::Xoshiro256PlusPlus;

    use super::*;

    fn content(range: Range<u64>) -> Vec<u8> {
        range.map(|offset| (offset % 251).try_into().unwrap()).collect()
    }

    fn take_requests(window: &mut Window) -> Vec<u64> {
        std::iter::from_fn(|| window.wanted_chunk().inspect(|_| window.on_requested())).collect()
    }

    #[test]
    fn a_sequential_reader_rarely_misses() {
        for (size, step, count, misses_max) in
            [(5_000_001, 32 << 10, 32 << 10, 1), (300_000, 4, 4, 3), (300_000, 70, 4096, 7)]
        {
            let (mut window, mut misses) = (Window::new(size, content(0..4096)), 0);
            for start in (0..size).step_by(step) {
                let read = start..(start + count).min(size);
                misses += usize::from(window.get(read.clone()).is_none());
                window.on_read(read);
                for offset in take_requests(&mut window) {
                    window.add(offset, content(offset..(offset + CHUNK_BYTES).min(size)));
                }
            }
            assert!(misses <= misses_max, "{misses} misses in steps of {step}");
        }
    }

    #[test]
    fn scattered_and_large_reads_request_nothing() {
        let mut window = Window::new(1 << 30, Vec::new());
        for read in [0..4096, 8192..12_288, 12_288..1 << 20, 1 << 20..2 << 20] {
            window.on_read(read);
            assert_eq!(window.wanted_chunk(), None);
        }
    }

    #[test]
    fn random_reads_get_the_right_bytes_from_bounded_memory() {
        let (file, mut hits) = (content(0..3_000_000), 0);
        let size = file.len() as u64;
        let part =
            |range: Range<u64>| file[range.start.try_into().unwrap()..range.end.try_into().unwrap()].to_vec();
        for seed in 0..50 {
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut below = |limit: u64| rng.next_u64() % limit;
            let (mut window, mut offset, mut requests) =
                (Window::new(size, part(0..4096)), 0, VecDeque::new());
            for _ in 0..300 {
                offset = match below(30) {
                    0 => below(size),
                    1 => offset - below(offset.min(200_000) + 1),
                    _ => offset,
                };
                let read = offset..(offset + below(60_000)).min(size);
                if let Some(bytes) = window.get(read.clone()) {
                    assert!(bytes == part(read.clone()), "seed {seed}");
                    hits += usize::from(!bytes.is_empty());
                }
                offset = read.end;
                window.on_read(read);
                requests.extend(take_requests(&mut window));
                for start in requests.drain(..requests.len().min(below(4).try_into().unwrap())) {
                    window.add(
                        start,
                        part(start..if below(200) == 0 { start } else { (start + CHUNK_BYTES).min(size) }),
                    );
                }
                assert!(window.reserved_bytes() <= DISTANCE_BYTES_MAX + READ_BYTES_MAX + 2 * CHUNK_BYTES);
            }
        }
        assert!(hits > 1000, "{hits}");
    }
}
