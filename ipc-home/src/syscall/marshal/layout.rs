//! Lays out a slot while a call is gathered.

use machine::remote_addr::RemoteAddr;

use super::SLOT_BYTES;
use super::gather::GatherError;
use super::request::{Fixup, OutputBuf, OutputCondition, OutputLength, PointerSite, Request, RestartBuffer};
use super::scatter::{OutputDestination, OutputDestinations};
use super::vector::{self, Segment};

/// A position in a system call's argument buffer. Outputs follow the inputs, whose length is not known until all
/// arguments are marshalled.
#[derive(Clone, Copy, Debug)]
pub(super) enum SlotPosition {
    Input(u32),
    AfterInput(u32),
}

impl SlotPosition {
    /// Returns the position `bytes` further on.
    pub(super) fn advanced_by(self, bytes: u32) -> SlotPosition {
        match self {
            SlotPosition::Input(offset) => SlotPosition::Input(offset + bytes),
            SlotPosition::AfterInput(offset) => SlotPosition::AfterInput(offset + bytes),
        }
    }
}

/// The inputs, outputs and pointers of a system call's argument buffer, collected argument by argument.
#[derive(Debug, Default)]
pub(super) struct SlotLayout {
    input: Vec<u8>,
    output_bytes: u32,
    fixups: Vec<(PointerSite, SlotPosition)>,
    outputs: Vec<(SlotPosition, OutputBuf)>,
    /// The part of the argument buffer that must be copied to its original address in the program, for restarts of the
    /// call.
    pub(super) restart_buffer: Option<(SlotPosition, RestartBuffer)>,
    destinations: Vec<OutputDestination>,
    /// The errno to report in place of `EFAULT`, if an argument could not be marshalled and was replaced by an invalid
    /// address.
    efault_override: Option<i32>,
}

/// The sizes of a [`SlotLayout`] at one moment, for undoing an argument that could not be marshalled.
#[derive(Clone, Copy, Debug)]
pub(super) struct LayoutCheckpoint {
    input_bytes: usize,
    output_bytes: u32,
    fixup_count: usize,
    output_count: usize,
    restart_buffer: Option<(SlotPosition, RestartBuffer)>,
}

impl SlotLayout {
    pub(super) fn checkpoint(&self) -> LayoutCheckpoint {
        LayoutCheckpoint {
            input_bytes: self.input.len(),
            output_bytes: self.output_bytes,
            fixup_count: self.fixups.len(),
            output_count: self.outputs.len(),
            restart_buffer: self.restart_buffer,
        }
    }

    pub(super) fn roll_back(&mut self, checkpoint: LayoutCheckpoint) {
        self.input.truncate(checkpoint.input_bytes);
        self.output_bytes = checkpoint.output_bytes;
        self.fixups.truncate(checkpoint.fixup_count);
        self.outputs.truncate(checkpoint.output_count);
        self.destinations.truncate(checkpoint.output_count);
        self.restart_buffer = checkpoint.restart_buffer;
    }

    /// Sets the errno that the program gets if home's kernel faults on the invalid address that replaces an argument.
    pub(super) fn override_efault(&mut self, errno: i32) {
        self.efault_override = self.efault_override.or((errno != libc::EFAULT).then_some(errno));
    }

    /// Appends input bytes and returns their offset.
    pub(super) fn append_input(&mut self, bytes: &[u8]) -> Result<u32, GatherError> {
        self.check_space(bytes.len())?;
        let offset = narrow_len(self.input.len())?;
        self.input.extend_from_slice(bytes);
        self.pad_input();
        Ok(offset)
    }

    /// Appends up to `len` input bytes without copying them: `fill` writes them in place and returns their number.
    /// Returns their offset and that number.
    pub(super) fn fill_input(
        &mut self,
        len: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<usize, GatherError>,
    ) -> Result<(u32, usize), GatherError> {
        let start = self.input.len();
        self.input.reserve(len + ARG_ALIGN_BYTES as usize);
        self.input.resize(start + len, 0);
        let filled = fill(&mut self.input[start..]);
        self.input.truncate(start + *filled.as_ref().unwrap_or(&0));
        self.pad_input();
        self.check_space(0).inspect_err(|_| self.input.truncate(start))?;
        Ok((narrow_len(start)?, filled?))
    }

    fn pad_input(&mut self) {
        self.input.resize(self.input.len().next_multiple_of(ARG_ALIGN_BYTES as usize), 0);
    }

    /// Overwrites bytes that were appended earlier.
    pub(super) fn overwrite_input(&mut self, offset: u32, bytes: &[u8]) {
        let start = offset as usize;
        self.input[start..start + bytes.len()].copy_from_slice(bytes);
    }

    /// Reserves output space that only the kernel writes.
    pub(super) fn reserve_space(&mut self, len: u32) -> Result<SlotPosition, GatherError> {
        self.check_space(len as usize)?;
        let position = SlotPosition::AfterInput(self.output_bytes);
        self.output_bytes += len.next_multiple_of(ARG_ALIGN_BYTES);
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
        length: OutputLength,
        when: OutputCondition,
    ) -> &mut OutputDestination {
        let capacity = u32::try_from(vector::total(&to)).expect("an output is smaller than 4 GiB");
        self.outputs.push((position, OutputBuf { offset: 0, capacity, length, sent_when: when }));
        let destination = OutputDestination { segments: to, when, ignores_faults: false, record_kind: None };
        self.destinations.push_mut(destination)
    }

    /// Declares that the `len` input bytes at `offset`, which the kernel may change, are copied back to `addr`.
    pub(super) fn copy_back(
        &mut self,
        offset: u32,
        addr: RemoteAddr,
        len: u64,
        when: OutputCondition,
    ) -> &mut OutputDestination {
        self.add_output(SlotPosition::Input(offset), vec![Segment { addr, len }], OutputLength::Whole, when)
    }

    /// Reserves space for an output that only the kernel writes, and that is copied back to the segments `to`.
    pub(super) fn reserve_output(
        &mut self,
        to: Vec<Segment>,
        length: OutputLength,
        when: OutputCondition,
    ) -> Result<(SlotPosition, &mut OutputDestination), GatherError> {
        let position = self.reserve_space(narrow_len(vector::total(&to))?)?;
        Ok((position, self.add_output(position, to, length, when)))
    }

    /// Resolves all positions to offsets. Returns the request, its input bytes and the destinations of its outputs.
    pub(super) fn into_request(
        self,
        nr: u32,
        args: [u64; 6],
    ) -> Result<(Request, Vec<u8>, OutputDestinations), GatherError> {
        let outputs_start = self.first_output_offset()?;
        let resolve = |position| match position {
            SlotPosition::Input(offset) => offset,
            SlotPosition::AfterInput(offset) => outputs_start + offset,
        };
        let fixups = self.fixups.iter().map(|&(place, at)| Fixup { place, points_to: resolve(at) }).collect();
        let outputs =
            self.outputs.iter().map(|&(at, output)| OutputBuf { offset: resolve(at), ..output }).collect();
        let slot_bytes = outputs_start + self.output_bytes;
        let mirrored_buffer =
            self.restart_buffer.map(|(at, buffer)| RestartBuffer { offset: resolve(at), ..buffer });
        let request = Request { nr, args, fixups, slot_bytes, outputs, restart_buffer: mirrored_buffer };
        let SlotLayout { input, destinations, efault_override: fault_errno, .. } = self;
        Ok((request, input, OutputDestinations { destinations, efault_override: fault_errno }))
    }

    /// Returns the offset of the first output. It gets the same page offset as the program's buffer, because `O_DIRECT`
    /// reads depend on the alignment.
    fn first_output_offset(&self) -> Result<u32, GatherError> {
        let image: u32 = narrow_len(self.input.len())?;
        if let Some((SlotPosition::AfterInput(0), output)) = self.outputs.first()
            && output.capacity >= DIRECT_IO_ALIGN
            && let Some(buffer) =
                self.destinations.first().and_then(|destination| destination.segments.first())
        {
            let skew = u32::try_from(buffer.addr.offset_in(DIRECT_IO_ALIGN.into())).unwrap_or(0);
            let aligned = image.next_multiple_of(DIRECT_IO_ALIGN) + skew;
            return Ok(if aligned + self.output_bytes <= SLOT_BYTES { aligned } else { image });
        }
        Ok(image)
    }

    fn check_space(&self, len: usize) -> Result<(), GatherError> {
        let used = self.input.len() + self.output_bytes as usize;
        let rounded = len.checked_next_multiple_of(ARG_ALIGN_BYTES as usize).ok_or(GatherError::TooLarge)?;
        let fits = used.checked_add(rounded).is_some_and(|total| total <= SLOT_BYTES as usize);
        if fits { Ok(()) } else { Err(GatherError::TooLarge) }
    }
}

/// Converts a length to another integer type. A length that overflows it is too large to forward.
pub(super) fn narrow_len<T>(len: impl TryInto<T>) -> Result<T, GatherError> {
    len.try_into().map_err(|_| GatherError::TooLarge)
}

/// The strictest buffer alignment that any disk requires.
const DIRECT_IO_ALIGN: u32 = 4096;

/// Alignment of every input and output, as the kernel's structures require.
const ARG_ALIGN_BYTES: u32 = 8;
