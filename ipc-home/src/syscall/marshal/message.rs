//! Marshals `struct msghdr`, which points to an address, an iovec array and control messages.
//!
//! Descriptors in control messages need no translation, because both sides use home's descriptor numbers.

use machine::remote_addr::RemoteAddr;
use syscalls::abi::IOVECS_MAX;

use super::PAYLOAD_BYTES;
use super::gather::{ArgGatherer, Deviation, GatherError};
use super::inaccessible::{PayloadAccess, invalid_address};
use super::layout::SlotPosition;
use super::memory::{Memory, read_bytes};
use super::padding::RecordKind;
use super::request::{LENGTH_IS_RESULT, OutputCondition, OutputLength, PointerSite};
use super::split::PiecewiseKind;
use super::vector::{self, Segment};

impl<M: Memory> ArgGatherer<'_, M> {
    /// Marshals the message of a `sendmsg`.
    pub(super) fn gather_sendmsg(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let mut message = Msghdr::read(self.memory, addr)?;
        if self.earlier_piece_bytes > 0 {
            // Control messages were sent with the first piece. Repeating them would pass descriptors twice.
            message.control = Segment { addr: RemoteAddr::new(0), len: 0 };
        }
        let piece =
            self.select_piece_range(vector::total(&message.payload)).ok_or(GatherError::NotForwarded)?;
        message.payload = vector::slice(&message.payload, piece.offset, piece.len);
        let header = self.append_arg(i, &[0; MSGHDR_BYTES])?;
        self.lay_out_send(header, &message)
    }

    /// Marshals the message of a `recvmsg`.
    pub(super) fn gather_recvmsg(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let mut message = Msghdr::read(self.memory, addr)?;
        let total = vector::total(&message.payload);
        if self.original_args[RECVMSG_FLAGS_ARG] & MSG_WAITALL != 0 {
            if message.exceeds_payload_limit() {
                return Err(GatherError::NotForwarded);
            }
            if total > 1 && !message.control.addr.is_null() {
                self.deviation = Some(Deviation::ReceiveAllWithControl);
            }
        }
        if self.earlier_piece_bytes > 0 {
            let rest = self.select_remainder(total, PiecewiseKind::ReceiveAll);
            message.payload = vector::slice(&message.payload, rest.offset, rest.len);
        }
        let header = self.append_arg(i, &[0; MSGHDR_BYTES])?;
        self.lay_out_receive(header, &message, LENGTH_IS_RESULT, OutputCondition::Success)
    }

    /// Marshals as many messages of a `sendmmsg` or `recvmmsg` as fit in the argument buffer. Only a receiver
    /// must expect fewer than it has requested.
    pub(super) fn gather_message_array(
        &mut self,
        i: usize,
        addr: RemoteAddr,
        count: usize,
        sends: bool,
    ) -> Result<(), GatherError> {
        let mut wanted = (self.original_args[count] & u64::from(u32::MAX)).min(IOVECS_MAX);
        if self.earlier_piece_bytes > 0 {
            wanted = self.select_remainder(wanted, PiecewiseKind::Read).len;
        }
        let first = addr.wrapping_add(self.earlier_piece_bytes.wrapping_mul(MMSGHDR_BYTES.into()));
        let (messages, do_all_fit) = self.read_messages_that_fit(first, wanted)?;
        if sends && !do_all_fit {
            self.deviation = Some(Deviation::ArgTooLarge(i));
        }
        if sends && messages.first().is_some_and(Msghdr::exceeds_payload_limit) {
            return Err(GatherError::MessageTooLong);
        }
        let array = self.layout.append_input(&vec![0; messages.len() * MMSGHDR_BYTES as usize])?;
        for (index, message) in (0..).zip(&messages) {
            let (header, when) = (array + index * MMSGHDR_BYTES, OutputCondition::ResultAbove(index));
            let msg_len = header + MSG_LEN_OFFSET;
            if sends {
                self.lay_out_send(header, message)?;
            } else {
                self.lay_out_receive(header, message, OutputLength::LengthField { offset: msg_len }, when)?;
            }
            self.layout.copy_back(msg_len, message.addr.wrapping_add(MSG_LEN_OFFSET.into()), 4, when);
        }
        self.args[count] = messages.len() as u64;
        self.point_arg_at(i, SlotPosition::Input(array));
        Ok(())
    }

    /// Reads as many leading messages of an array as fit in one argument buffer, but at least one. Also returns whether
    /// there was space for all.
    fn read_messages_that_fit(
        &self,
        addr: RemoteAddr,
        wanted: u64,
    ) -> Result<(Vec<Msghdr>, bool), GatherError> {
        let mut messages = Vec::new();
        let mut bytes = 0u64;
        for index in 0..wanted {
            let header = addr.wrapping_add(index * u64::from(MMSGHDR_BYTES));
            let message = match Msghdr::read(self.memory, header) {
                Ok(message) => message,
                // Like the kernel, handle the messages before the bad one. The program retries the rest.
                Err(_) if index > 0 && !self.memory.is_waiting_for_page() => break,
                Err(error) => return Err(error),
            };
            bytes = bytes.saturating_add(message.slot_bytes());
            if index > 0 && bytes > u64::from(PAYLOAD_BYTES) {
                return Ok((messages, false));
            }
            messages.push(message);
        }
        Ok((messages, true))
    }

    /// Appends the buffers of a message to send, and fills in its `struct msghdr` at offset `header`.
    fn lay_out_send(&mut self, header: u32, message: &Msghdr) -> Result<(), GatherError> {
        if message.control.len > CONTROL_BYTES_MAX {
            return Err(GatherError::ControlTooLong);
        }
        for (part, offset) in [(message.name, 0), (message.control, MSG_CONTROL_OFFSET)] {
            if !part.addr.is_null() {
                let (position, usable) = self.append_segments(&[part])?;
                self.set_msghdr_pointer(header + offset, part, (usable == part.len).then_some(position));
            }
        }
        let (payload, usable) = self.append_segments(&message.payload)?;
        self.finish_msghdr(header, message, payload, PayloadAccess::from_segments(&message.payload, usable))
    }

    /// Reserves the buffers of a message to receive, and fills in its `struct msghdr` at offset `header`.
    fn lay_out_receive(
        &mut self,
        header: u32,
        message: &Msghdr,
        filled: OutputLength,
        when: OutputCondition,
    ) -> Result<(), GatherError> {
        let name = (message.name, 0, MSG_NAMELEN_OFFSET);
        let control = Segment { len: message.control.len.min(CONTROL_BYTES_MAX), ..message.control };
        for (part, offset, len_offset) in [name, (control, MSG_CONTROL_OFFSET, MSG_CONTROLLEN_OFFSET)] {
            if part.addr.is_null() {
                continue;
            }
            let mut position = None;
            if part.len == 0 || self.writable_len(&[part])? > 0 {
                let filled = OutputLength::LengthField { offset: header + len_offset };
                let (reserved, destination) = self.layout.reserve_output(vec![part], filled, when)?;
                destination.record_kind = (offset == MSG_CONTROL_OFFSET).then_some(RecordKind::Cmsg);
                position = Some(reserved);
            }
            self.set_msghdr_pointer(header + offset, part, position);
        }
        let segments = vector::slice(&message.payload, 0, PAYLOAD_BYTES.into());
        let part = PayloadAccess::from_segments(&segments, self.writable_len(&segments)?);
        let payload = match part.inaccessible {
            Some(_) => self.reserve_payload(segments, part.accessible_len)?,
            None => self.reserve_receive_buffer(segments, filled, when)?.0,
        };
        // The kernel writes the lengths and the flags back, and leaves the pointers alone.
        for (offset, bytes) in [(MSG_NAMELEN_OFFSET, 4), (MSG_CONTROLLEN_OFFSET, 12)] {
            self.layout.copy_back(header + offset, message.addr.wrapping_add(offset.into()), bytes, when);
        }
        self.finish_msghdr(header, &Msghdr { control, payload: Vec::new(), ..*message }, payload, part)
    }

    /// Points a field of a `struct msghdr` to its buffer, or to an invalid address if the program's buffer is
    /// inaccessible.
    fn set_msghdr_pointer(&mut self, field: u32, part: Segment, position: Option<SlotPosition>) {
        match position {
            Some(position) => self.layout.add_fixup(PointerSite::InputOffset(field), position),
            None => self.layout.overwrite_input(field, &invalid_address(part.addr, part.len).to_le_bytes()),
        }
    }

    /// Sets the iovec array, the lengths and the flags of the `struct msghdr` at offset `header`.
    fn finish_msghdr(
        &mut self,
        header: u32,
        message: &Msghdr,
        payload: SlotPosition,
        part: PayloadAccess,
    ) -> Result<(), GatherError> {
        let (entries, number) = self.append_iovecs(payload, &[part.accessible_len], part)?;
        self.layout.add_fixup(PointerSite::InputOffset(header + MSG_IOV_OFFSET), entries);
        let mut set = |at: u32, value: u64| self.layout.overwrite_input(header + at, &value.to_le_bytes());
        set(MSG_NAMELEN_OFFSET, message.name.len);
        set(MSG_IOVLEN_OFFSET, number);
        set(MSG_CONTROLLEN_OFFSET, message.control.len);
        set(MSG_FLAGS_OFFSET, message.flags.into());
        Ok(())
    }
}

/// A `struct msghdr` as the program passed it, with the kernel's limits applied.
struct Msghdr {
    /// Address of the header in the program's memory.
    addr: RemoteAddr,
    name: Segment,
    control: Segment,
    payload: Vec<Segment>,
    flags: u32,
}

impl Msghdr {
    fn read(memory: &impl Memory, addr: RemoteAddr) -> Result<Msghdr, GatherError> {
        let bytes = read_bytes(memory, addr, MSGHDR_BYTES)?;
        let word = |at: u32| bytes[at as usize..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
        let pointer = |at| RemoteAddr::new(word(at));
        let half = |at: u32| bytes[at as usize..].first_chunk().map_or(0, |half| u32::from_le_bytes(*half));
        let name_len = u64::from(half(MSG_NAMELEN_OFFSET));
        if name_len > i32::MAX.unsigned_abs().into() {
            return Err(GatherError::BadLength);
        }
        let count = word(MSG_IOVLEN_OFFSET);
        if count > IOVECS_MAX {
            return Err(GatherError::RefusedWithErrno(libc::EMSGSIZE));
        }
        Ok(Msghdr {
            addr,
            name: Segment { addr: pointer(0), len: name_len.min(SOCKADDR_BYTES_MAX) },
            control: Segment { addr: pointer(MSG_CONTROL_OFFSET), len: word(MSG_CONTROLLEN_OFFSET) },
            payload: vector::read(memory, pointer(MSG_IOV_OFFSET), count)?,
            flags: half(MSG_FLAGS_OFFSET),
        })
    }

    fn exceeds_payload_limit(&self) -> bool {
        vector::total(&self.payload) > u64::from(PAYLOAD_BYTES)
    }

    /// Returns the space in the argument buffer that the message needs: payload, control messages and overhead.
    fn slot_bytes(&self) -> u64 {
        vector::total(&self.payload).saturating_add(self.control.len.min(CONTROL_BYTES_MAX) + MSG_EXTRA_BYTES)
    }
}

// Offsets in struct msghdr. struct mmsghdr adds a length field after it.
const MSG_NAMELEN_OFFSET: u32 = 8;
const MSG_IOV_OFFSET: u32 = 16;
const MSG_IOVLEN_OFFSET: u32 = 24;
const MSG_CONTROL_OFFSET: u32 = 32;
const MSG_CONTROLLEN_OFFSET: u32 = 40;
const MSG_FLAGS_OFFSET: u32 = 48;
const MSG_LEN_OFFSET: u32 = 56;
const MSGHDR_BYTES: usize = 56;
const MMSGHDR_BYTES: u32 = 64;

/// Maximum size of an address (the kernel's `struct sockaddr_storage`).
const SOCKADDR_BYTES_MAX: u64 = 128;

/// Maximum size of one message's control data. The kernel's `optmem_max` is usually 20 to 128 KiB.
const CONTROL_BYTES_MAX: u64 = 64 * 1024;

/// Space in the argument buffer that a message needs for its header, iovecs, address and padding.
const MSG_EXTRA_BYTES: u64 = 256;

/// Index of the flags argument of `recvmsg`.
const RECVMSG_FLAGS_ARG: usize = 2;
const MSG_WAITALL: u64 = 0x100;
