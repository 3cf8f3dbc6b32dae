//! The guest's record of the content of one process's file mappings.
//!
//! Home describes each new mapping in its reply to `mmap`. Those of a new program are described with its image, and
//! those that came with a migration all at once, on request. That description uses another stream and may be older than
//! a reply to `mmap`, so it only fills gaps. The knowledge is valid only within the process's `file_ranges`.

use std::ops::Range;

use rangemap::RangeMap;

use crate::store::{ContentKey, MappedContent};

/// The keys and file offsets of a process's mappings.
#[derive(Clone, Debug, Default)]
pub(crate) struct MappedContents {
    /// The key, and the file offset minus the address (wrapping). `None` marks ranges that are always fetched.
    ranges: RangeMap<u64, Option<(ContentKey, u64)>>,
    description: Description,
}

/// Progress of the request to describe all mappings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Description {
    #[default]
    Missing,
    /// The number of the request distinguishes its reply from one for an earlier program with the same PID.
    Requested(u64),
    Received,
}

impl MappedContents {
    /// Returns the knowledge about a program that has not started, from home's description of all its mappings.
    pub(crate) fn of_new_program(contents: &[MappedContent]) -> MappedContents {
        let mut known = MappedContents { ranges: RangeMap::new(), description: Description::Received };
        for content in contents.iter().filter(|content| content.is_valid()) {
            known.insert(content.range.clone(), content);
        }
        known
    }

    /// Returns the content of the range around an address.
    pub(crate) fn at(&self, addr: u64) -> Option<MappedContent> {
        let (range, content) = self.ranges.get_key_value(&addr)?;
        let (key, displacement) = (*content)?;
        Some(MappedContent { range: range.clone(), key, offset: range.start.wrapping_add(displacement) })
    }

    /// Records that `range` holds a new mapping, of which home has described `content`.
    pub(crate) fn replace(&mut self, range: &Range<u64>, content: Option<&MappedContent>) {
        if range.is_empty() {
            return;
        }
        self.ranges.insert(range.clone(), None);
        if let Some(content) = content.filter(|content| content.is_valid()) {
            self.insert(content.range.start.max(range.start)..content.range.end.min(range.end), content);
        }
    }

    /// Forgets a range that is no longer a file mapping.
    pub(crate) fn remove(&mut self, range: &Range<u64>) {
        if !range.is_empty() {
            self.ranges.remove(range.clone());
        }
    }

    /// Returns whether home should be asked for a description because of a fault at `addr`. If so, the request must be
    /// sent with this number.
    pub(crate) fn start_description(&mut self, addr: u64, number: u64) -> bool {
        let is_needed = self.description == Description::Missing && !self.ranges.contains_key(&addr);
        if is_needed {
            self.description = Description::Requested(number);
        }
        is_needed
    }

    /// Applies home's reply to the request with this number. With `None`, a later fault repeats the request.
    pub(crate) fn finish_description(&mut self, number: u64, contents: Option<&[MappedContent]>) {
        if self.description != Description::Requested(number) {
            return;
        }
        self.description = if contents.is_some() { Description::Received } else { Description::Missing };
        for content in contents.into_iter().flatten().filter(|content| content.is_valid()) {
            let gaps: Vec<_> = self.ranges.gaps(&content.range).collect();
            gaps.into_iter().for_each(|gap| self.insert(gap, content));
        }
    }

    /// Returns the knowledge that a child inherits.
    pub(crate) fn for_child(&self) -> MappedContents {
        let is_received = self.description == Description::Received;
        let description = if is_received { Description::Received } else { Description::Missing };
        MappedContents { ranges: self.ranges.clone(), description }
    }

    fn insert(&mut self, range: Range<u64>, content: &MappedContent) {
        if !range.is_empty() {
            self.ranges.insert(range, Some((content.key, content.offset.wrapping_sub(content.range.start))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::FileVersion;

    fn content(range: Range<u64>, inode: u64, offset: u64) -> MappedContent {
        let version = FileVersion { boot: 1, device: 2, inode, born_ns: 3, changed_ns: 4, bytes: 1 << 20 };
        MappedContent { range, key: ContentKey { version, is_public: false, is_mapped_data: false }, offset }
    }

    #[test]
    fn a_late_description_does_not_override_newer_mappings() {
        let mut contents = MappedContents::default();
        assert!(contents.start_description(0x1000, 1) && !contents.start_description(0x1000, 2));
        contents.replace(&(0x2000..0x3000), None);
        contents.replace(&(0x3000..0x4000), Some(&content(0x3000..0x8000, 2, 0)));
        contents.finish_description(1, Some(&[content(0x1000..0x6000, 1, 0)]));
        assert_eq!(contents.at(0x1000), Some(content(0x1000..0x2000, 1, 0)));
        assert_eq!(contents.at(0x2000), None);
        assert_eq!(contents.at(0x3000), Some(content(0x3000..0x4000, 2, 0)));
        contents.remove(&(0x4000..0x5000));
        assert_eq!(contents.at(0x4000), None);
        assert_eq!(contents.for_child().at(0x5000), Some(content(0x5000..0x6000, 1, 0x4000)));
    }

    #[test]
    fn a_new_program_needs_no_request() {
        let valid = content(0x1000..0x3000, 1, 0x1000);
        let mut contents = MappedContents::of_new_program(&[valid.clone(), content(0x3000..0x4000, 2, 1)]);
        assert_eq!((contents.at(0x2000), contents.at(0x3000)), (Some(valid), None));
        assert!(!contents.start_description(0x3000, 1));
    }

    #[test]
    fn the_description_of_an_earlier_program_is_ignored() {
        let mut contents = MappedContents::default();
        assert!(contents.start_description(0x1000, 2));
        contents.finish_description(1, Some(&[content(0x1000..0x2000, 1, 0)]));
        assert_eq!(contents.at(0x1000), None);
        assert!(contents.for_child().start_description(0x1000, 3));
    }
}
