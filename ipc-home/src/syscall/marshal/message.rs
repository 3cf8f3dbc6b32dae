//! Marshals `struct msghdr`, which points to an address, an iovec array and control messages.
//!
//! Descriptors in control messages need no translation, because both sides use home's descriptor numbers.

use machine::remote_addr::RemoteAddr;

use super::PAYLOAD_BYTES;
use super::gather::{Gather, GatherError};
use super::layout::SlotPosition;
use super::memory::{Memory, read_bytes};
use super::padding::RecordKind;
use super::request::{OutputCondition, OutputLength, PointerSite};
use super::unusable::{PayloadAccess, invalid_address};
use super::vector::{self, Segment};

/// Gathers the message of a `sendmsg`.
pub(super) fn send<M: Memory>(
    gather: &mut Gather<'_, M>,
    i: usize,
    addr: RemoteAddr,
) -> Result<(), GatherError> {
    let mut message = Message::read(gather.memory, addr)?;
    if gather.from > 0 {
        // Control messages were sent with the first piece. Repeating them would pass descriptors twice.
        message.control = Segment { addr: RemoteAddr::new(0), len: 0 };
    }
    let window = gather.window(vector::total(&message.payload)).ok_or(GatherError::NotForwarded)?;
    message.payload = vector::slice(&message.payload, window.skip, window.len);
    let header = gather.layout.put(&[0; HEADER_BYTES])?;
    gather.point(i, SlotPosition::Image(header));
    lay_out_send(gather, header, &message)
}

/// Gathers the message of a `recvmsg`.
pub(super) fn receive<M: Memory>(
    gather: &mut Gather<'_, M>,
    i: usize,
    addr: RemoteAddr,
) -> Result<(), GatherError> {
    let message = Message::read(gather.memory, addr)?;
    let waits_for_all = gather.original_args[FLAGS_ARG] & MSG_WAITALL != 0;
    if waits_for_all && vector::total(&message.payload) > u64::from(PAYLOAD_BYTES) {
        return Err(GatherError::NotForwarded);
    }
    let header = gather.layout.put(&[0; HEADER_BYTES])?;
    gather.point(i, SlotPosition::Image(header));
    lay_out_receive(
        gather,
        header,
        addr,
        &message,
        OutputLength::Result { unit: 1, plus: 0 },
        OutputCondition::Success,
    )
}

/// Gathers as many messages of a `sendmmsg` as fit in the slot. This is allowed because the kernel may also send fewer
/// than requested.
pub(super) fn send_many<M: Memory>(
    gather: &mut Gather<'_, M>,
    i: usize,
    addr: RemoteAddr,
    count: usize,
) -> Result<(), GatherError> {
    let messages = read_fitting_messages(gather, addr, count)?;
    if messages.first().is_some_and(|first| vector::total(&first.payload) > u64::from(PAYLOAD_BYTES)) {
        return Err(GatherError::MessageTooLong);
    }
    let array = gather.layout.put(&vec![0; messages.len() * ARRAY_STRIDE as usize])?;
    for ((index, message), header) in (0..).zip(&messages).zip((array..).step_by(ARRAY_STRIDE as usize)) {
        lay_out_send(gather, header, message)?;
        output_length(gather, header, message, OutputCondition::ResultAbove(index));
    }
    gather.args[count] = messages.len() as u64;
    gather.point(i, SlotPosition::Image(array));
    Ok(())
}

/// Gathers as many messages of a `recvmmsg` as fit in the slot. This is allowed because the kernel may also receive
/// fewer than requested.
pub(super) fn receive_many<M: Memory>(
    gather: &mut Gather<'_, M>,
    i: usize,
    addr: RemoteAddr,
    count: usize,
) -> Result<(), GatherError> {
    let messages = read_fitting_messages(gather, addr, count)?;
    let array = gather.layout.put(&vec![0; messages.len() * ARRAY_STRIDE as usize])?;
    for ((index, message), header) in (0..).zip(&messages).zip((array..).step_by(ARRAY_STRIDE as usize)) {
        let (filled, when) =
            (OutputLength::Cell { offset: header + LENGTH_OFFSET }, OutputCondition::ResultAbove(index));
        lay_out_receive(gather, header, message.addr, message, filled, when)?;
        output_length(gather, header, message, when);
    }
    gather.args[count] = messages.len() as u64;
    gather.point(i, SlotPosition::Image(array));
    Ok(())
}

/// A message as the program describes it, with the kernel's limits applied.
struct Message {
    /// Address of the header in the program's memory.
    addr: RemoteAddr,
    name: Segment,
    control: Segment,
    payload: Vec<Segment>,
    flags: u32,
}

impl Message {
    fn read(memory: &impl Memory, addr: RemoteAddr) -> Result<Message, GatherError> {
        let bytes = read_bytes(memory, addr, HEADER_BYTES)?;
        let word = |at: u32| bytes[at as usize..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
        let pointer = |at| RemoteAddr::new(word(at));
        let half = |at: u32| bytes[at as usize..].first_chunk().map_or(0, |half| u32::from_le_bytes(*half));
        let name_len = u64::from(half(NAME_LEN_OFFSET));
        if name_len > i32::MAX.unsigned_abs().into() {
            return Err(GatherError::Invalid);
        }
        let count = word(VECTOR_LEN_OFFSET);
        if count > vector::IOVECS_MAX {
            return Err(GatherError::Refused(libc::EMSGSIZE));
        }
        let payload =
            if count == 0 { Vec::new() } else { vector::read(memory, pointer(VECTOR_OFFSET), count)? };
        Ok(Message {
            addr,
            name: Segment { addr: pointer(0), len: name_len.min(NAME_BYTES) },
            control: Segment { addr: pointer(CONTROL_OFFSET), len: word(CONTROL_LEN_OFFSET) },
            payload,
            flags: half(FLAGS_OFFSET),
        })
    }

    /// Returns the slot space that the message needs: payload, control messages and overhead.
    fn bytes(&self) -> u64 {
        vector::total(&self.payload)
            .saturating_add(self.control.len.min(CONTROL_BYTES))
            .saturating_add(OVERHEAD_BYTES)
    }
}

/// Reads as many leading messages of an array as fit in one slot, but at least one.
fn read_fitting_messages<M: Memory>(
    gather: &Gather<'_, M>,
    addr: RemoteAddr,
    count: usize,
) -> Result<Vec<Message>, GatherError> {
    let mut messages = Vec::new();
    let mut bytes = 0u64;
    let wanted = gather.original_args[count] & u64::from(u32::MAX);
    for index in 0..wanted.min(vector::IOVECS_MAX) {
        let message = match Message::read(gather.memory, addr.wrapping_add(index * u64::from(ARRAY_STRIDE))) {
            Ok(message) => message,
            // Like the kernel, handle the messages before the bad one. The program retries the rest.
            Err(_) if index > 0 && !gather.memory.is_waiting_for_page() => break,
            Err(error) => return Err(error),
        };
        bytes = bytes.saturating_add(message.bytes());
        if index > 0 && bytes > u64::from(PAYLOAD_BYTES) {
            break;
        }
        messages.push(message);
    }
    Ok(messages)
}

fn lay_out_send<M: Memory>(
    gather: &mut Gather<'_, M>,
    header: u32,
    message: &Message,
) -> Result<(), GatherError> {
    if message.control.len > CONTROL_BYTES {
        return Err(GatherError::ControlTooLong);
    }
    for (part, offset) in [(message.name, 0), (message.control, CONTROL_OFFSET)] {
        if !part.addr.is_null() {
            let (position, usable) = vector::put(&mut gather.layout, gather.memory, &[part])?;
            point(gather, header + offset, part, (usable == part.len).then_some(position));
        }
    }
    let (payload, usable) = vector::put(&mut gather.layout, gather.memory, &message.payload)?;
    finish_header(gather, header, message, payload, PayloadAccess::from_segments(&message.payload, usable))
}

fn lay_out_receive<M: Memory>(
    gather: &mut Gather<'_, M>,
    header: u32,
    addr: RemoteAddr,
    message: &Message,
    filled: OutputLength,
    when: OutputCondition,
) -> Result<(), GatherError> {
    let name = (message.name, 0, NAME_LEN_OFFSET);
    let control = Segment { len: message.control.len.min(CONTROL_BYTES), ..message.control };
    for (part, offset, len_offset) in [name, (control, CONTROL_OFFSET, CONTROL_LEN_OFFSET)] {
        if !part.addr.is_null() {
            let filled = OutputLength::Cell { offset: header + len_offset };
            let is_usable = part.len == 0 || vector::writable_len(gather.memory, &[part])? > 0;
            let mut position = None;
            if is_usable {
                let (reserved, sink) = vector::reserve(&mut gather.layout, vec![part], filled, when)?;
                if offset == CONTROL_OFFSET {
                    sink.set_record_kind(RecordKind::Control);
                }
                position = Some(reserved);
            }
            point(gather, header + offset, part, position);
        }
    }
    let len = vector::total(&message.payload).min(u64::from(PAYLOAD_BYTES));
    let segments = vector::slice(&message.payload, 0, len);
    let part = PayloadAccess::from_segments(&segments, vector::writable_len(gather.memory, &segments)?);
    let payload = match part.inaccessible {
        Some(_) => gather.reserve_payload(segments, part.usable)?,
        None => gather.reserve_receive_buffer(segments, filled, when)?.0,
    };
    // The kernel writes the lengths and the flags back, and leaves the pointers alone.
    for (offset, bytes) in [(NAME_LEN_OFFSET, 4), (CONTROL_LEN_OFFSET, 12)] {
        let to = vec![Segment { addr: addr.wrapping_add(offset.into()), len: bytes }];
        gather.layout.output(SlotPosition::Image(header + offset), to, OutputLength::Whole, when);
    }
    let received = Message { control, payload: Vec::new(), ..*message };
    finish_header(gather, header, &received, payload, part)
}

/// Points a header field to its buffer, or to an invalid address if the program's buffer is inaccessible.
fn point<M: Memory>(gather: &mut Gather<'_, M>, cell: u32, part: Segment, position: Option<SlotPosition>) {
    match position {
        Some(position) => gather.layout.point(PointerSite::Cell(cell), position),
        None => gather.layout.patch(cell, &invalid_address(part.addr, part.len).to_le_bytes()),
    }
}

fn finish_header<M: Memory>(
    gather: &mut Gather<'_, M>,
    header: u32,
    message: &Message,
    payload: SlotPosition,
    part: PayloadAccess,
) -> Result<(), GatherError> {
    let (entries, number) = vector::put_iovecs(&mut gather.layout, payload, &[part.usable], part)?;
    gather.layout.point(PointerSite::Cell(header + VECTOR_OFFSET), entries);
    for (offset, value) in [
        (NAME_LEN_OFFSET, message.name.len),
        (VECTOR_LEN_OFFSET, number),
        (CONTROL_LEN_OFFSET, message.control.len),
        (FLAGS_OFFSET, message.flags.into()),
    ] {
        gather.layout.patch(header + offset, &value.to_le_bytes());
    }
    Ok(())
}

fn output_length<M: Memory>(
    gather: &mut Gather<'_, M>,
    header: u32,
    message: &Message,
    when: OutputCondition,
) {
    let to = vec![Segment { addr: message.addr.wrapping_add(LENGTH_OFFSET.into()), len: 4 }];
    gather.layout.output(SlotPosition::Image(header + LENGTH_OFFSET), to, OutputLength::Whole, when);
}

// Offsets in struct msghdr. struct mmsghdr adds a length field after it.
const NAME_LEN_OFFSET: u32 = 8;
const VECTOR_OFFSET: u32 = 16;
const VECTOR_LEN_OFFSET: u32 = 24;
const CONTROL_OFFSET: u32 = 32;
const CONTROL_LEN_OFFSET: u32 = 40;
const FLAGS_OFFSET: u32 = 48;
const LENGTH_OFFSET: u32 = 56;
const HEADER_BYTES: usize = 56;
const ARRAY_STRIDE: u32 = 64;

/// Maximum size of an address (the kernel's `struct sockaddr_storage`).
const NAME_BYTES: u64 = 128;

/// Maximum size of one message's control data. The kernel's `optmem_max` is usually 20 to 128 KiB.
const CONTROL_BYTES: u64 = 64 * 1024;

/// Slot space that a message needs for its header, iovecs, address and padding.
const OVERHEAD_BYTES: u64 = 256;

/// Index of the flags argument of `recvmsg`.
const FLAGS_ARG: usize = 2;
const MSG_WAITALL: u64 = 0x100;
