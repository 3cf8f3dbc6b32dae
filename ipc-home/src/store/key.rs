//! The names that home gives to the content of mapped files.

use std::ops::Range;

use migration::travel::pages::PAGE;
use serde::{Deserialize, Serialize};

/// The attributes that distinguish one version of a file from all other versions and files at its home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileVersion {
    /// Identifies the boot of home's kernel, since a disk can change while the machine is off. On overlayfs it also
    /// identifies the mount, and for a data file whose ctime is not enough, the period without writers.
    pub boot: u64,
    /// The device number of the file system.
    pub device: u64,
    /// The inode number.
    pub inode: u64,
    /// The birth time in nanoseconds since 1970, or 0 if the file system has none.
    pub born_ns: u64,
    /// The time of the last change (ctime) in nanoseconds since 1970.
    pub changed_ns: u64,
    /// The size in bytes.
    pub bytes: u64,
}

/// Names file content that never changes: once the file is modified, it has another key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentKey {
    /// The version of the file.
    pub version: FileVersion,
    /// Only root can write the file and all users may read it, so they share one copy.
    pub is_public: bool,
    /// The file is mapped data, which can be very large and which many workers may read at the same time.
    pub is_mapped_data: bool,
}

impl ContentKey {
    /// Returns the name of the store's entry for this content.
    pub(super) fn entry_name(&self) -> String {
        let FileVersion { boot, device, inode, born_ns, changed_ns, bytes } = self.version;
        format!("{boot:x}-{device:x}-{inode:x}-{born_ns:x}-{changed_ns:x}-{bytes:x}")
    }
}

/// Home's statement that a range of addresses maps part of a file with this key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappedContent {
    /// The mapped addresses.
    pub range: Range<u64>,
    /// The content of the file.
    pub key: ContentKey,
    /// Offset of the first page in the file.
    pub offset: u64,
}

impl MappedContent {
    /// Returns whether this describes at least one page, and only whole pages with offsets that do not overflow.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let Range { start, end } = self.range;
        start < end
            && [start, end, self.offset].iter().all(|value| value.is_multiple_of(PAGE))
            && self.offset.checked_add(end - start).is_some()
    }
}

/// The keys in home's reply to a page fetch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FetchedContents {
    /// The ranges of the reply that may be stored. Their files still had these keys after home had read them.
    pub verified: Vec<MappedContent>,
    /// If the guest has asked for it: the number of its request, and all mappings of the process that have a key.
    pub description: Option<(u64, Vec<MappedContent>)>,
}

/// Maximum number of mappings that home describes for one process. The pages of further ones are always fetched.
pub const DESCRIBED_MAPPINGS_MAX: usize = 1024;
