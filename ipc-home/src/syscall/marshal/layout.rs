//! Lays out a slot while a call is gathered.

use super::SLOT_BYTES;
use super::gather::{GatherError, Plan};
use super::request::{Anchor, Filled, Fixup, Output, Place, Request, When};
use super::scatter::{Scatter, Sink};
use super::split::Split;
use super::vector::Segment;

/// A position in the slot. Outputs follow the image, whose length is not known until gathering ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum Spot {
    Image(u32),
    Behind(u32),
}

impl Spot {
    /// Returns the position `bytes` further on.
    pub(super) fn behind(self, bytes: u32) -> Spot {
        match self {
            Spot::Image(offset) => Spot::Image(offset + bytes),
            Spot::Behind(offset) => Spot::Behind(offset + bytes),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Layout {
    image: Vec<u8>,
    behind_bytes: u32,
    fixups: Vec<(Place, Spot)>,
    outputs: Vec<(Spot, Output)>,
    anchor: Option<(Spot, Anchor)>,
    sinks: Vec<Sink>,
    /// The errno to report in place of `EFAULT`, if an argument had to be omitted.
    fault: Option<i32>,
}

/// A snapshot of a layout's progress, for rolling back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    image: usize,
    behind_bytes: u32,
    fixups: usize,
    outputs: usize,
    anchor: Option<(Spot, Anchor)>,
}

impl Layout {
    pub(super) fn mark(&self) -> Mark {
        Mark {
            image: self.image.len(),
            behind_bytes: self.behind_bytes,
            fixups: self.fixups.len(),
            outputs: self.outputs.len(),
            anchor: self.anchor,
        }
    }

    pub(super) fn go_back(&mut self, mark: Mark) {
        self.image.truncate(mark.image);
        self.behind_bytes = mark.behind_bytes;
        self.fixups.truncate(mark.fixups);
        self.outputs.truncate(mark.outputs);
        self.sinks.truncate(mark.outputs);
        self.anchor = mark.anchor;
    }

    /// Sets the errno that the program gets if home's kernel faults on an omitted argument.
    pub(super) fn spoil(&mut self, errno: i32) {
        self.fault = self.fault.or((errno != libc::EFAULT).then_some(errno));
    }

    /// Appends input bytes and returns their offset.
    pub(super) fn put(&mut self, bytes: &[u8]) -> Result<u32, GatherError> {
        self.claim(bytes.len())?;
        let offset = narrow(self.image.len())?;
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
    pub(super) fn reserve(&mut self, len: u32) -> Result<Spot, GatherError> {
        self.claim(len as usize)?;
        let spot = Spot::Behind(self.behind_bytes);
        self.behind_bytes += len.next_multiple_of(ALIGN);
        Ok(spot)
    }

    /// Adds a fixup that points `place` to a position in the slot.
    pub(super) fn point(&mut self, place: Place, spot: Spot) {
        self.fixups.push((place, spot));
    }

    /// Declares an output that is copied from `position` to the segments `to`, up to their total length.
    pub(super) fn output(&mut self, spot: Spot, to: Vec<Segment>, filled: Filled, when: When) -> &mut Sink {
        let capacity = to.iter().map(|segment| segment.len).sum::<u64>();
        let capacity = u32::try_from(capacity).expect("an output fits in a slot, so its length fits in 32 bits");
        self.outputs.push((spot, Output { offset: 0, capacity, filled, when }));
        self.sinks.push(Sink::new(to, when));
        self.sinks.last_mut().expect("a sink was just pushed")
    }

    /// Makes a part of the slot also appear at the program's own address.
    pub(super) fn anchor(&mut self, spot: Spot, anchor: Anchor) {
        self.anchor = Some((spot, anchor));
    }

    pub(super) fn finish(self, nr: u32, args: [u64; 6], split: Option<Split>) -> Result<Plan, GatherError> {
        let behind = self.first_output()?;
        let resolve = |spot| match spot {
            Spot::Image(offset) => offset,
            Spot::Behind(offset) => behind + offset,
        };
        let fixups =
            self.fixups.iter().map(|&(place, spot)| Fixup { place, target: resolve(spot) }).collect();
        let outputs =
            self.outputs.iter().map(|&(spot, output)| Output { offset: resolve(spot), ..output }).collect();
        let slot_bytes = behind + self.behind_bytes;
        let anchor = self.anchor.map(|(spot, anchor)| Anchor { offset: resolve(spot), ..anchor });
        let request = Request { nr, args, fixups, slot_bytes, outputs, anchor };
        Ok(Plan {
            request,
            image: self.image,
            scatter: Scatter::new(self.sinks, self.fault),
            split,
            inexact: None,
        })
    }

    /// Returns the offset of the first output. It gets the same page offset as the program's buffer, because `O_DIRECT`
    /// reads depend on the alignment.
    fn first_output(&self) -> Result<u32, GatherError> {
        let image = narrow(self.image.len())?;
        let own = match (self.outputs.first(), self.sinks.first().and_then(Sink::start)) {
            (Some((Spot::Behind(0), output)), Some(own)) if output.capacity >= SECTOR => own,
            _ => return Ok(image),
        };
        let skew = u32::try_from(own % u64::from(SECTOR)).unwrap_or(0);
        let aligned = image.next_multiple_of(SECTOR) + skew;
        let fits = aligned + self.behind_bytes <= SLOT_BYTES;
        Ok(if fits { aligned } else { image })
    }

    fn claim(&self, len: usize) -> Result<(), GatherError> {
        let used = self.image.len() + self.behind_bytes as usize;
        let rounded = len.checked_next_multiple_of(ALIGN as usize).ok_or(GatherError::TooLarge)?;
        let fits = used.checked_add(rounded).is_some_and(|total| total <= SLOT_BYTES as usize);
        if fits { Ok(()) } else { Err(GatherError::TooLarge) }
    }
}

fn narrow(len: usize) -> Result<u32, GatherError> {
    u32::try_from(len).map_err(|_| GatherError::TooLarge)
}

/// The strictest buffer alignment that any disk requires.
const SECTOR: u32 = 4096;

/// Alignment of every input and output, as the kernel's structures require.
const ALIGN: u32 = 8;
