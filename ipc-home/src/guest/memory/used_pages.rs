//! Learns which parts of a stored file a family uses, and so which to install in its next mapping ahead of any fault.
//!
//! At first these are the *blocks* that faults have installed. A short program uses few, scattered pages of its libraries,
//! though: `/bin/true` executes 20 pages of glibc, and the blocks around them have 320. So once a file with few blocks has
//! been mapped often, some faults install only their own page, and later mappings get just the recorded pages. The records
//! only affect speed.

use std::collections::HashMap;
use std::ops::Range;

use migration::travel::pages::PAGE;
use rangemap::RangeSet;

use crate::store::FileVersion;

/// The pages that one family has used, by file.
#[derive(Debug, Default)]
pub(crate) struct UsedPages {
    files: HashMap<FileVersion, FileUse>,
}

#[derive(Debug)]
struct FileUse {
    /// Offset of the first segment that was mapped. The file counts as mapped again when that segment is.
    first_segment: u64,
    /// The offsets that mappings get ahead.
    offsets: RangeSet<u64>,
    unit: Unit,
}

/// The unit in which faults are recorded.
#[derive(Debug)]
enum Unit {
    Blocks {
        /// How often the file has been mapped again since the record was emptied.
        mappings: u32,
        bytes: u64,
        /// Whether so much of the file is used that single pages are not worth learning.
        is_dense: bool,
    },
    Pages {
        /// How many more faults are recorded before the file is mapped again.
        faults_left: u32,
        count: u32,
    },
}

impl UsedPages {
    /// Records a new mapping of these offsets, and returns those of them that earlier mappings have used.
    pub(crate) fn on_mapping(&mut self, file: FileVersion, mapped: Range<u64>) -> Vec<Range<u64>> {
        let Range { start, end } = mapped;
        if let Some(known) = self.files.get_mut(&file) {
            if known.first_segment == start {
                known.on_mapped_again();
            }
            let used = known.offsets.iter().map(|run| run.start.max(start)..run.end.min(end));
            return join_near_runs(used.filter(|run| !run.is_empty()));
        }
        if self.files.len() >= KNOWN_FILES_MAX {
            self.files.clear();
        }
        let unit = Unit::Blocks { mappings: 0, bytes: 0, is_dense: false };
        self.files.insert(file, FileUse { first_segment: start, offsets: RangeSet::new(), unit });
        Vec::new()
    }

    /// Returns whether a fault on the page at `offset` is recorded. Its neighbours must then stay missing, so that
    /// their use is seen too.
    pub(crate) fn record_fault(&mut self, file: FileVersion, offset: u64) -> bool {
        let Some(known) = self.files.get_mut(&file) else { return false };
        let Unit::Pages { faults_left: faults_left @ 1.., count } = &mut known.unit else { return false };
        // A recorded page is missing only from mappings that are not filled ahead, where single pages gain nothing.
        if known.offsets.contains(&offset) {
            return false;
        }
        if *count == USED_PAGES_MAX {
            known.restart(Unit::Blocks { mappings: 0, bytes: 0, is_dense: true });
            return false;
        }
        (*faults_left, *count) = (*faults_left - 1, *count + 1);
        known.offsets.insert(offset..offset.saturating_add(PAGE));
        true
    }

    /// Records that a fault has installed these offsets.
    pub(crate) fn record_block(&mut self, file: FileVersion, block: Range<u64>) {
        if let Some(FileUse { offsets, unit: Unit::Blocks { bytes, .. }, .. }) = self.files.get_mut(&file)
            && !block.is_empty()
            && *bytes < BLOCK_BYTES_MAX
        {
            *bytes += offsets.gaps(&block).map(|gap| gap.end - gap.start).sum::<u64>();
            offsets.insert(block);
        }
    }
}

impl FileUse {
    fn on_mapped_again(&mut self) {
        match &mut self.unit {
            Unit::Pages { faults_left, .. } => *faults_left = RECORDED_FAULTS_PER_MAPPING,
            Unit::Blocks { mappings, .. } if *mappings < MAPPINGS_PER_RECORD => *mappings += 1,
            Unit::Blocks { bytes: ..=SPARSE_BYTES_MAX, is_dense: false, .. } => {
                self.restart(Unit::Pages { faults_left: RECORDED_FAULTS_PER_MAPPING, count: 0 });
            }
            // The use of a block that is installed ahead cannot be seen, so only a new record drops unused ones.
            Unit::Blocks { .. } => self.restart(Unit::Blocks { mappings: 0, bytes: 0, is_dense: true }),
        }
    }

    fn restart(&mut self, unit: Unit) {
        (self.offsets, self.unit) = (RangeSet::new(), unit);
    }
}

/// Joins sorted runs across gaps of up to [`JOINED_GAP_BYTES_MAX`].
fn join_near_runs(runs: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut joined: Vec<Range<u64>> = Vec::new();
    for run in runs {
        match joined.last_mut() {
            Some(last) if run.start - last.end <= JOINED_GAP_BYTES_MAX => last.end = run.end,
            _ => joined.push(run),
        }
    }
    joined
}

/// Copying this much costs no more than the system calls for another run.
const JOINED_GAP_BYTES_MAX: u64 = 4 * PAGE;

/// Number of mappings that are filled from one record of blocks. Learning single pages repays its faults only over as many.
const MAPPINGS_PER_RECORD: u32 = 16;

/// Size of the blocks of one file up to which its single pages are learned.
const SPARSE_BYTES_MAX: u64 = 2 << 20;

/// Size from which no more blocks of one file are recorded.
const BLOCK_BYTES_MAX: u64 = 32 << 20;

/// Maximum number of faults that are recorded each time a file is mapped again. Together they cost about 1 ms.
const RECORDED_FAULTS_PER_MAPPING: u32 = 16;

/// Maximum number of recorded pages of one file. If more are used, whole blocks are cheaper.
const USED_PAGES_MAX: u32 = 256;

/// Maximum number of files whose use a family remembers.
const KNOWN_FILES_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileVersion =
        FileVersion { boot: 1, device: 2, inode: 3, born_ns: 4, changed_ns: 5, bytes: 1 << 30 };

    fn pages(first: u64, end: u64) -> Range<u64> {
        first * PAGE..end * PAGE
    }

    /// Maps the file until its next mapping starts a new record.
    fn map_often(used: &mut UsedPages) {
        (0..MAPPINGS_PER_RECORD).for_each(|_| _ = used.on_mapping(FILE, pages(0, 4000)));
    }

    #[test]
    fn the_blocks_of_a_large_program_are_installed_ahead_and_relearned() {
        let mut used = UsedPages::default();
        used.record_block(FILE, pages(0, 64));
        assert!(used.on_mapping(FILE, pages(0, 4000)).is_empty());
        used.record_block(FILE, pages(100, 1100));
        assert_eq!(used.on_mapping(FILE, pages(1000, 2000)), [pages(1000, 1100)]);
        for _ in 0..MAPPINGS_PER_RECORD {
            assert_eq!(used.on_mapping(FILE, pages(0, 4000)), [pages(100, 1100)]);
        }
        assert!(used.on_mapping(FILE, pages(0, 4000)).is_empty());
        assert!(!used.record_fault(FILE, 0));
        used.record_block(FILE, pages(0, 64));
        assert_eq!(used.on_mapping(FILE, pages(0, 4000)), [pages(0, 64)]);
    }

    #[test]
    fn the_recorded_blocks_are_limited() {
        let mut used = UsedPages::default();
        used.on_mapping(FILE, pages(0, 1 << 18));
        (0..1000).for_each(|index| used.record_block(FILE, pages(index / 2 * 64, index / 2 * 64 + 64)));
        assert_eq!(used.on_mapping(FILE, pages(0, 1 << 18)), [pages(0, BLOCK_BYTES_MAX / PAGE)]);
    }

    #[test]
    fn pages_are_learned_only_from_a_file_that_is_mapped_often() {
        let mut used = UsedPages::default();
        assert!(!used.record_fault(FILE, 0));
        used.on_mapping(FILE, pages(0, 100));
        used.record_block(FILE, pages(0, 64));
        map_often(&mut used);
        assert!(used.on_mapping(FILE, pages(100, 200)).is_empty());
        assert!(!used.record_fault(FILE, 7 * PAGE), "another segment is no repetition");

        assert!(used.on_mapping(FILE, pages(0, 100)).is_empty());
        assert_eq!(
            [7, 99, 100, 7].map(|page| used.record_fault(FILE, page * PAGE)),
            [true, true, true, false]
        );
        used.record_block(FILE, pages(0, 64));
        assert_eq!(used.on_mapping(FILE, pages(0, 100)), [pages(7, 8), pages(99, 100)]);
        assert_eq!(used.on_mapping(FILE, pages(100, 200)), [pages(100, 101)]);
        assert!(used.on_mapping(FileVersion { changed_ns: 6, ..FILE }, pages(0, 100)).is_empty());
    }

    #[test]
    fn learning_is_limited_for_each_mapping_and_ends_for_a_densely_used_file() {
        let (mut used, mut recorded) = (UsedPages::default(), 0);
        for round in 0..100 {
            used.on_mapping(FILE, pages(0, 10_000));
            let faults = (round * 100..round * 100 + 100).map(|page| used.record_fault(FILE, page * PAGE));
            let in_round: u32 = faults.map(u32::from).sum();
            assert!(in_round <= RECORDED_FAULTS_PER_MAPPING);
            recorded += in_round;
        }
        assert_eq!(recorded, USED_PAGES_MAX);
        assert!(used.on_mapping(FILE, pages(0, 10_000)).is_empty());
    }

    #[test]
    fn only_near_runs_are_joined() {
        let runs = [pages(0, 1), pages(5, 6), pages(7, 8), pages(13, 14)];
        assert_eq!(join_near_runs(runs.into_iter()), [pages(0, 8), pages(13, 14)]);
    }

    #[test]
    fn the_number_of_files_is_limited() {
        let mut used = UsedPages::default();
        for inode in 0..1000 {
            used.on_mapping(FileVersion { inode, ..FILE }, pages(0, 100));
            assert!(used.files.len() <= KNOWN_FILES_MAX);
        }
    }
}
