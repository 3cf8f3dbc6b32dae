//! Lays out a slot while a call is gathered.

use machine::remote_addr::RemoteAddr;

use super::SLOT_BYTES;
use super::gather::GatherError;
use super::request::{Anchor, Fixup, Output, OutputCondition, OutputLength, PointerSite, Request};
use super::scatter::{Destination, Scatter};
use super::vector::{self, Segment};

/// A position in a system call's argument buffer. Outputs follow the inputs, whose length is not known until all
/// arguments are marshalled.
#[derive(Clone, Copy, Debug)]
pub(super) enum SlotPosition {
    Image(u32),
    AfterImage(u32),
}

impl SlotPosition {
    /// Returns the position `bytes` further on.
    pub(super) fn advanced_by(self, bytes: u32) -> SlotPosition {
        match self {
            SlotPosition::Image(offset) => SlotPosition::Image(offset + bytes),
            SlotPosition::AfterImage(offset) => SlotPosition::AfterImage(offset + bytes),
        }
    }
}

/// The inputs, outputs and pointers of a system call's argument buffer, collected argument by argument.
#[derive(Debug, Default)]
pub(super) struct Layout {
    image: Vec<u8>,
    output_bytes: u32,
    fixups: Vec<(PointerSite, SlotPosition)>,
    outputs: Vec<(SlotPosition, Output)>,
    /// The part of the argument buffer that must be copied to its original address in the program, for restarts of the
    /// call.
    pub(super) anchor: Option<(SlotPosition, Anchor)>,
    destinations: Vec<Destination>,
    /// The errno to report in place of `EFAULT`, if an argument could not be marshalled and was replaced by an invalid
    /// address.
    fault_errno: Option<i32>,
}

/// The sizes of a [`Layout`] at one moment, for undoing an argument that could not be marshalled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Checkpoint {
    image: usize,
    output_bytes: u32,
    fixups: usize,
    outputs: usize,
    anchor: Option<(SlotPosition, Anchor)>,
}

impl Layout {
    pub(super) fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            image: self.image.len(),
            output_bytes: self.output_bytes,
            fixups: self.fixups.len(),
            outputs: self.outputs.len(),
            anchor: self.anchor,
        }
    }

    pub(super) fn roll_back(&mut self, checkpoint: Checkpoint) {
        self.image.truncate(checkpoint.image);
        self.output_bytes = checkpoint.output_bytes;
        self.fixups.truncate(checkpoint.fixups);
        self.outputs.truncate(checkpoint.outputs);
        self.destinations.truncate(checkpoint.outputs);
        self.anchor = checkpoint.anchor;
    }

    /// Sets the errno that the program gets if home's kernel faults on the invalid address that replaces an argument.
    pub(super) fn set_fault_errno(&mut self, errno: i32) {
        self.fault_errno = self.fault_errno.or((errno != libc::EFAULT).then_some(errno));
    }

    /// Appends input bytes and returns their offset.
    pub(super) fn append_input(&mut self, bytes: &[u8]) -> Result<u32, GatherError> {
        self.check_space(bytes.len())?;
        let offset = narrow_len(self.image.len())?;
        self.image.extend_from_slice(bytes);
        self.image.resize(self.image.len().next_multiple_of(ALIGN_BYTES as usize), 0);
        Ok(offset)
    }

    /// Overwrites bytes that were appended earlier.
    pub(super) fn overwrite_input(&mut self, offset: u32, bytes: &[u8]) {
        let start = offset as usize;
        self.image[start..start + bytes.len()].copy_from_slice(bytes);
    }

    /// Reserves output space that only the kernel writes.
    pub(super) fn reserve_space(&mut self, len: u32) -> Result<SlotPosition, GatherError> {
        self.check_space(len as usize)?;
        let position = SlotPosition::AfterImage(self.output_bytes);
        self.output_bytes += len.next_multiple_of(ALIGN_BYTES);
        Ok(position)
    }

    /// Records that home must set the pointer at `place` to the address of `position` in the argument buffer.
    pub(super) fn add_fixup(&mut self, place: PointerSite, position: SlotPosition) {
        self.fixups.push((place, position));
    }

    /// Declares an output that is copied from `position` to the segments `to`, up to their total length.
    pub(super) fn add_output(
        &mut self,
        position: SlotPosition,
        to: Vec<Segment>,
        filled: OutputLength,
        when: OutputCondition,
    ) -> &mut Destination {
        let capacity = u32::try_from(vector::total(&to)).expect("an output is smaller than 4 GiB");
        self.outputs.push((position, Output { offset: 0, capacity, filled, when }));
        self.destinations.push_mut(Destination { to, when, ignores_faults: false, records: None })
    }

    /// Declares that the `len` input bytes at `offset`, which the kernel may change, are copied back to `addr`.
    pub(super) fn copy_back(
        &mut self,
        offset: u32,
        addr: RemoteAddr,
        len: u64,
        when: OutputCondition,
    ) -> &mut Destination {
        self.add_output(SlotPosition::Image(offset), vec![Segment { addr, len }], OutputLength::Whole, when)
    }

    /// Reserves space for an output that only the kernel writes, and that is copied back to the segments `to`.
    pub(super) fn reserve_output(
        &mut self,
        to: Vec<Segment>,
        filled: OutputLength,
        when: OutputCondition,
    ) -> Result<(SlotPosition, &mut Destination), GatherError> {
        let position = self.reserve_space(narrow_len(vector::total(&to))?)?;
        Ok((position, self.add_output(position, to, filled, when)))
    }

    /// Resolves all positions to offsets. Returns the request, its input bytes and the destinations of its outputs.
    pub(super) fn into_request(
        self,
        nr: u32,
        args: [u64; 6],
    ) -> Result<(Request, Vec<u8>, Scatter), GatherError> {
        let outputs_start = self.first_output_offset()?;
        let resolve = |position| match position {
            SlotPosition::Image(offset) => offset,
            SlotPosition::AfterImage(offset) => outputs_start + offset,
        };
        let fixups = self.fixups.iter().map(|&(place, at)| Fixup { place, target: resolve(at) }).collect();
        let outputs =
            self.outputs.iter().map(|&(at, output)| Output { offset: resolve(at), ..output }).collect();
        let slot_bytes = outputs_start + self.output_bytes;
        let anchor = self.anchor.map(|(at, anchor)| Anchor { offset: resolve(at), ..anchor });
        let request = Request { nr, args, fixups, slot_bytes, outputs, anchor };
        Ok((request, self.image, Scatter { destinations: self.destinations, fault_errno: self.fault_errno }))
    }

    /// Returns the offset of the first output. It gets the same page offset as the program's buffer, because `O_DIRECT`
    /// reads depend on the alignment.
    fn first_output_offset(&self) -> Result<u32, GatherError> {
        let image: u32 = narrow_len(self.image.len())?;
        if let Some((SlotPosition::AfterImage(0), output)) = self.outputs.first()
            && output.capacity >= SECTOR_BYTES
            && let Some(buffer) = self.destinations.first().and_then(|destination| destination.to.first())
        {
            let skew = u32::try_from(buffer.addr.offset_in(SECTOR_BYTES.into())).unwrap_or(0);
            let aligned = image.next_multiple_of(SECTOR_BYTES) + skew;
            return Ok(if aligned + self.output_bytes <= SLOT_BYTES { aligned } else { image });
        }
        Ok(image)
    }

    fn check_space(&self, len: usize) -> Result<(), GatherError> {
        let used = self.image.len() + self.output_bytes as usize;
        let rounded = len.checked_next_multiple_of(ALIGN_BYTES as usize).ok_or(GatherError::TooLarge)?;
        let fits = used.checked_add(rounded).is_some_and(|total| total <= SLOT_BYTES as usize);
        if fits { Ok(()) } else { Err(GatherError::TooLarge) }
    }
}

/// Converts a length to another integer type. A length that overflows it is too large to forward.
pub(super) fn narrow_len<T>(len: impl TryInto<T>) -> Result<T, GatherError> {
    len.try_into().map_err(|_| GatherError::TooLarge)
}

/// The strictest buffer alignment that any disk requires.
const SECTOR_BYTES: u32 = 4096;

/// Alignment of every input and output, as the kernel's structures require.
const ALIGN_BYTES: u32 = 8;
