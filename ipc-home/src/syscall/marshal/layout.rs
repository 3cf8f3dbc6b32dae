//! Lays out a slot while a call is gathered.

use super::SLOT_BYTES;
use super::gather::{GatherError, Plan};
use super::request::{Anchor, Fixup, Output, OutputCondition, OutputLength, PointerSite, Request};
use super::scatter::{Scatter, Sink};
use super::split::Split;
use super::vector::Segment;

/// A position in the slot. Outputs follow the image, whose length is not known until gathering ends.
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

#[derive(Debug, Default)]
pub(super) struct Layout {
    image: Vec<u8>,
    output_bytes: u32,
    fixups: Vec<(PointerSite, SlotPosition)>,
    outputs: Vec<(SlotPosition, Output)>,
    anchor: Option<(SlotPosition, Anchor)>,
    sinks: Vec<Sink>,
    /// The errno to report in place of `EFAULT`, if an argument had to be omitted.
    fault_errno: Option<i32>,
}

/// A snapshot of a layout's progress, for rolling back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    image: usize,
    output_bytes: u32,
    fixups: usize,
    outputs: usize,
    anchor: Option<(SlotPosition, Anchor)>,
}

impl Layout {
    pub(super) fn mark(&self) -> Mark {
        Mark {
            image: self.image.len(),
            output_bytes: self.output_bytes,
            fixups: self.fixups.len(),
            outputs: self.outputs.len(),
            anchor: self.anchor,
        }
    }

    pub(super) fn roll_back(&mut self, mark: Mark) {
        self.image.truncate(mark.image);
        self.output_bytes = mark.output_bytes;
        self.fixups.truncate(mark.fixups);
        self.outputs.truncate(mark.outputs);
        self.sinks.truncate(mark.outputs);
        self.anchor = mark.anchor;
    }

    /// Sets the errno that the program gets if home's kernel faults on an omitted argument.
    pub(super) fn set_fault_errno(&mut self, errno: i32) {
        self.fault_errno = self.fault_errno.or((errno != libc::EFAULT).then_some(errno));
    }

    /// Appends input bytes and returns their offset.
    pub(super) fn put(&mut self, bytes: &[u8]) -> Result<u32, GatherError> {
        self.check_space(bytes.len())?;
        let offset = to_u32(self.image.len())?;
        self.image.extend_from_slice(bytes);
        self.image.resize(self.image.len().next_multiple_of(ALIGN as usize), 0);
        Ok(offset)
    }

    /// Overwrites bytes that were appended earlier.
    pub(super) fn patch(&mut self, offset: u32, bytes: &[u8]) {
        let start = offset as usize;
        self.image[start..start + bytes.len()].copy_from_slice(bytes);
    }

    /// Reserves output space that only the kernel writes.
    pub(super) fn reserve(&mut self, len: u32) -> Result<SlotPosition, GatherError> {
        self.check_space(len as usize)?;
        let position = SlotPosition::AfterImage(self.output_bytes);
        self.output_bytes += len.next_multiple_of(ALIGN);
        Ok(position)
    }

    /// Adds a fixup that points `place` to a position in the slot.
    pub(super) fn point(&mut self, place: PointerSite, position: SlotPosition) {
        self.fixups.push((place, position));
    }

    /// Declares an output that is copied from `position` to the segments `to`, up to their total length.
    pub(super) fn output(
        &mut self,
        position: SlotPosition,
        to: Vec<Segment>,
        filled: OutputLength,
        when: OutputCondition,
    ) -> &mut Sink {
        let capacity = to.iter().map(|segment| segment.len).sum::<u64>();
        let capacity =
            u32::try_from(capacity).expect("an output fits in a slot, so its length fits in 32 bits");
        self.outputs.push((position, Output { offset: 0, capacity, filled, when }));
        self.sinks.push(Sink::new(to, when));
        self.sinks.last_mut().expect("a sink was just pushed")
    }

    /// Makes a part of the slot also appear at the program's own address.
    pub(super) fn anchor(&mut self, position: SlotPosition, anchor: Anchor) {
        self.anchor = Some((position, anchor));
    }

    pub(super) fn finish(self, nr: u32, args: [u64; 6], split: Option<Split>) -> Result<Plan, GatherError> {
        let outputs_start = self.first_output()?;
        let resolve = |position| match position {
            SlotPosition::Image(offset) => offset,
            SlotPosition::AfterImage(offset) => outputs_start + offset,
        };
        let fixups =
            self.fixups.iter().map(|&(place, position)| Fixup { place, target: resolve(position) }).collect();
        let outputs = self
            .outputs
            .iter()
            .map(|&(position, output)| Output { offset: resolve(position), ..output })
            .collect();
        let slot_bytes = outputs_start + self.output_bytes;
        let anchor = self.anchor.map(|(position, anchor)| Anchor { offset: resolve(position), ..anchor });
        let request = Request { nr, args, fixups, slot_bytes, outputs, anchor };
        Ok(Plan {
            request,
            image: self.image,
            scatter: Scatter::new(self.sinks, self.fault_errno),
            split,
            inexact: None,
        })
    }

    /// Returns the offset of the first output. It gets the same page offset as the program's buffer, because `O_DIRECT`
    /// reads depend on the alignment.
    fn first_output(&self) -> Result<u32, GatherError> {
        let image = to_u32(self.image.len())?;
        let program_addr = match (self.outputs.first(), self.sinks.first().and_then(Sink::start)) {
            (Some((SlotPosition::AfterImage(0), output)), Some(program_addr))
                if output.capacity >= SECTOR =>
            {
                program_addr
            }
            _ => return Ok(image),
        };
        let skew = u32::try_from(program_addr.offset_in(SECTOR.into())).unwrap_or(0);
        let aligned = image.next_multiple_of(SECTOR) + skew;
        let fits = aligned + self.output_bytes <= SLOT_BYTES;
        Ok(if fits { aligned } else { image })
    }

    fn check_space(&self, len: usize) -> Result<(), GatherError> {
        let used = self.image.len() + self.output_bytes as usize;
        let rounded = len.checked_next_multiple_of(ALIGN as usize).ok_or(GatherError::TooLarge)?;
        let fits = used.checked_add(rounded).is_some_and(|total| total <= SLOT_BYTES as usize);
        if fits { Ok(()) } else { Err(GatherError::TooLarge) }
    }
}

fn to_u32(len: usize) -> Result<u32, GatherError> {
    u32::try_from(len).map_err(|_| GatherError::TooLarge)
}

/// The strictest buffer alignment that any disk requires.
const SECTOR: u32 = 4096;

/// Alignment of every input and output, as the kernel's structures require.
const ALIGN: u32 = 8;
