//! Learns which pages of a stored file a family uses, if it maps that file again and again.
//!
//! A short program uses few, scattered pages of its libraries: `/bin/true` executes 20 pages of glibc, and the blocks
//! that faults install around them have 320. So once a file is mapped repeatedly, some faults install only their own
//! page, and later mappings get the recorded pages before they are used. The records only affect speed.

use std::collections::HashMap;
use std::ops::Range;

use migration::travel::pages::PAGE;
use rangemap::RangeSet;

use crate::store::FileVersion;

/// The pages that one family has used, by file.
#[derive(Debug, Default)]
pub(super) struct UsedPages {
    files: HashMap<FileVersion, FileUse>,
}

#[derive(Debug)]
struct FileUse {
    /// Offset of the first segment that was mapped. The file counts as mapped again when that segment is.
    first_segment: u64,
    /// How many more faults are recorded before the file is mapped again.
    faults_left: u32,
    /// The number of recorded faults. Beyond [`USED_PAGES_MAX`], `offsets` stays empty.
    recorded_faults: u32,
    offsets: RangeSet<u64>,
}

impl UsedPages {
    /// Records a new mapping of these offsets, and returns those of them that earlier mappings have used.
    pub(super) fn on_mapping(&mut self, file: FileVersion, mapped: Range<u64>) -> Vec<Range<u64>> {
        let Range { start, end } = mapped;
        if let Some(known) = self.files.get_mut(&file) {
            if known.first_segment == start {
                known.faults_left = RECORDED_FAULTS_PER_MAPPING;
            }
            let used = known.offsets.iter().map(|run| run.start.max(start)..run.end.min(end));
            return join_near_runs(used.filter(|run| !run.is_empty()));
        }
        if self.files.len() >= KNOWN_FILES_MAX {
            self.files.clear();
        }
        let offsets = RangeSet::new();
        self.files
            .insert(file, FileUse { first_segment: start, faults_left: 0, recorded_faults: 0, offsets });
        Vec::new()
    }

    /// Returns whether a fault on the page at `offset` is recorded. Its neighbours must then stay missing, so that
    /// their use is seen too.
    pub(super) fn record_fault(&mut self, file: FileVersion, offset: u64) -> bool {
        let Some(known) = self.files.get_mut(&file) else { return false };
        // A recorded page is missing only from mappings that are not filled ahead, where single pages gain nothing.
        if known.faults_left == 0 || known.recorded_faults > USED_PAGES_MAX || known.offsets.contains(&offset)
        {
            return false;
        }
        known.faults_left -= 1;
        known.recorded_faults += 1;
        if known.recorded_faults > USED_PAGES_MAX {
            known.offsets = RangeSet::new();
            return false;
        }
        known.offsets.insert(offset..offset.saturating_add(PAGE));
        true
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

    #[test]
    fn pages_are_learned_only_from_a_file_that_is_mapped_again() {
        let mut used = UsedPages::default();
        assert!(!used.record_fault(FILE, 0));
        assert!(used.on_mapping(FILE, pages(0, 100)).is_empty());
        assert!(used.on_mapping(FILE, pages(100, 200)).is_empty());
        assert!(!used.record_fault(FILE, 7 * PAGE), "another segment is no repetition");

        assert!(used.on_mapping(FILE, pages(0, 100)).is_empty());
        assert_eq!(
            [7, 99, 100, 7].map(|page| used.record_fault(FILE, page * PAGE)),
            [true, true, true, false]
        );
        assert_eq!(used.on_mapping(FILE, pages(0, 100)), [pages(7, 8), pages(99, 100)]);
        assert_eq!(used.on_mapping(FILE, pages(100, 200)), [pages(100, 101)]);
        assert!(used.on_mapping(FileVersion { changed_ns: 6, ..FILE }, pages(0, 100)).is_empty());
    }

    #[test]
    fn learning_is_limited_for_each_mapping_and_ends_for_a_densely_used_file() {
        let (mut used, mut recorded) = (UsedPages::default(), 0);
        for round in 0..40 {
            used.on_mapping(FILE, pages(0, 4000));
            let faults = (round * 100..round * 100 + 100).map(|page| used.record_fault(FILE, page * PAGE));
            let in_round: u32 = faults.map(u32::from).sum();
            assert!(in_round <= RECORDED_FAULTS_PER_MAPPING);
            recorded += in_round;
        }
        assert_eq!(recorded, USED_PAGES_MAX);
        assert!(used.on_mapping(FILE, pages(0, 4000)).is_empty());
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
