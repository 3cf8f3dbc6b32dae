//! Keeps a copy of what a family has written since its recovery point, for a [replay](super::replay) that cannot read it
//! back: from a pipe, a file on a server, or a file that other processes write too.

use bytes::Bytes;

use super::undo_log::{Descriptor, Files};
use crate::deputy::calls::work::Work;
use crate::syscall::marshal::PointerSite;

/// A descriptor that is open only for writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// A pipe or `/dev/null`, with its device and inode. It has no offset, and no attributes that a write changes.
    Pipe(u64, u64),
    File,
}

/// The writes through one open file description of the point.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) descriptor: Descriptor,
    pub(super) kind: StreamKind,
    /// `None` once a part is missing.
    pub(super) bytes: Option<Vec<u8>>,
    /// Whether a replay needs this copy, because no file has the bytes at a known place.
    pub(super) is_needed: bool,
}

/// All streams of a family.
#[derive(Debug, Default)]
pub(super) struct Streams {
    all: Vec<Stream>,
    /// The index of each descriptor that has been written, or `None` if it is no stream.
    indices: Vec<(Descriptor, Option<usize>)>,
    copied_bytes: usize,
}

impl Streams {
    /// Returns the index of a descriptor's stream, which it creates before the first write.
    pub(super) fn find(&mut self, descriptor: Descriptor, files: &mut impl Files) -> Option<usize> {
        if let Some((_, index)) = self.indices.iter().find(|(known, _)| *known == descriptor) {
            return *index;
        }
        if self.indices.len() == DESCRIPTORS_MAX {
            // It could be a duplicate of any of them.
            self.all.iter_mut().filter(|stream| !stream.is_needed).for_each(|stream| stream.bytes = None);
            return None;
        }
        let known = self.all.iter().position(|stream| files.is_same(stream.descriptor, descriptor));
        let index = known.or_else(|| {
            let kind = files.stream_kind(descriptor)?;
            self.all.push(Stream { descriptor, kind, bytes: Some(Vec::new()), is_needed: false });
            Some(self.all.len() - 1)
        });
        self.indices.push((descriptor, index));
        index
    }

    pub(super) fn is_pipe(&self, index: usize) -> bool {
        self.all[index].kind != StreamKind::File
    }

    /// Makes a replay use the copy of a stream. Returns false if that is incomplete.
    pub(super) fn rely_on(&mut self, index: usize) -> bool {
        let stream = &mut self.all[index];
        stream.is_needed |= stream.bytes.is_some();
        stream.bytes.is_some()
    }

    /// Adds the bytes of a write, which may be unknown. Returns false if a replay would need them, and they are not kept.
    pub(super) fn add(&mut self, index: usize, written: Option<&[u8]>) -> bool {
        let stream = &mut self.all[index];
        match (&mut stream.bytes, written.filter(|bytes| self.copied_bytes + bytes.len() <= COPIED_BYTES_MAX))
        {
            (Some(copy), Some(bytes)) => {
                copy.extend_from_slice(bytes);
                self.copied_bytes += bytes.len();
            }
            (copy, _) => *copy = None,
        }
        stream.bytes.is_some() || !stream.is_needed
    }

    /// Iterates over those that a replay must repeat.
    pub(super) fn needed(&self) -> impl Iterator<Item = &Stream> {
        self.all.iter().filter(|stream| stream.is_needed)
    }

    pub(super) fn has_needed_bytes(&self) -> bool {
        self.needed().any(|stream| stream.bytes.as_ref().is_none_or(|bytes| !bytes.is_empty()))
    }
}

/// Returns a buffer that starts with the bytes which a `write`, a `writev` or a batch offers.
pub(super) fn offered_bytes(work: &Work) -> Option<Bytes> {
    let (request, inputs) = match work {
        Work::Write(_, data) => return Some(data.clone()),
        Work::Call { request, inputs, .. } => (request, inputs),
        _ => return None,
    };
    // The buffers of a `writev` follow each other, and only its vectors point to them.
    let is_vectored = i64::from(request.nr) == libc::SYS_writev;
    let pointers = request
        .fixups
        .iter()
        .filter(|fixup| matches!(fixup.place, PointerSite::InputOffset(_)) == is_vectored);
    let start = pointers.map(|fixup| fixup.points_to as usize).min()?;
    (start <= inputs.len()).then(|| inputs.slice(start..))
}

/// More than a program prints between two points, and less than a busy pipe carries in a moment.
const COPIED_BYTES_MAX: usize = 1 << 20;

const DESCRIPTORS_MAX: usize = 64;
