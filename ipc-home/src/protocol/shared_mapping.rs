//! The description of shared memory in home's reply to `mmap`.

use std::collections::BTreeMap;

use migration::travel::pages::{PAGE, PAGE_BYTES};

/// Describes a mapping that home created, if the family's processes can share its memory. It is sent as the tail of the
/// reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedMapping {
    /// ID of the shared memory object (see [`migration::travel::shared`]).
    pub object_id: u64,
    /// Offset of the mapping within the object.
    pub offset: u64,
    /// Whether the mapping is writable or `mprotect` can make it so.
    pub may_write: bool,
    /// Size of the shared memory object in bytes.
    pub object_bytes: u64,
    /// Pages that were written before the object was shared, keyed by offset.
    pub content: BTreeMap<u64, Vec<u8>>,
}

impl SharedMapping {
    /// Encodes the mapping as a frame tail.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let offset = if self.may_write { self.offset } else { self.offset | OFFSET_READ_ONLY_BIT };
        let mut tail = [self.object_id, offset, self.object_bytes].map(u64::to_le_bytes).concat();
        for (at, page) in &self.content {
            tail.extend(at.to_le_bytes());
            tail.extend(page);
        }
        tail
    }

    /// Decodes a frame tail. Returns `None` if it is malformed.
    #[must_use]
    pub fn decode(tail: &[u8]) -> Option<SharedMapping> {
        let word = |at: usize| Some(u64::from_le_bytes(*tail.get(at..)?.first_chunk()?));
        let (object_id, offset, object_bytes) = (word(0)?, word(8)?, word(16)?);
        let (offset, may_write) = (offset & !OFFSET_READ_ONLY_BIT, offset & OFFSET_READ_ONLY_BIT == 0);
        let pages = tail[24..].chunks(8 + PAGE_BYTES).map(|page| {
            let (at, content) = page.split_first_chunk()?;
            (content.len() == PAGE_BYTES).then(|| (u64::from_le_bytes(*at), content.to_vec()))
        });
        let content: BTreeMap<u64, Vec<u8>> = pages.collect::<Option<_>>()?;
        let is_inside = content.keys().all(|at| at.is_multiple_of(PAGE) && *at < object_bytes);
        is_inside.then_some(SharedMapping { object_id, offset, may_write, object_bytes, content })
    }
}

/// Flag in the encoded offset of a [`SharedMapping`] that may not be written. The bit is free because offsets are
/// multiples of the page size.
const OFFSET_READ_ONLY_BIT: u64 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_mapping_round_trips_and_malformed_input_is_rejected() {
        let mut part = SharedMapping {
            object_id: 7,
            offset: 4096,
            may_write: true,
            object_bytes: 1 << 40,
            content: BTreeMap::new(),
        };
        assert_eq!(SharedMapping::decode(&part.encode()), Some(part.clone()));
        part.may_write = false;
        part.content.insert(8192, vec![3; PAGE_BYTES]);
        assert_eq!(SharedMapping::decode(&part.encode()), Some(part.clone()));
        assert_eq!((SharedMapping::decode(&[]), SharedMapping::decode(&part.encode()[1..])), (None, None));
        part.object_bytes = 8192;
        assert_eq!(
            SharedMapping::decode(&part.encode()),
            None,
            "a page beyond the end of the object must be rejected"
        );
    }
}
