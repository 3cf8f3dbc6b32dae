//! Checks that executing a call makes the kernel touch no memory outside the calling thread's slot.
//!
//! Normally a guest may pass any pointer, because it can only harm its own program. A confined program has fewer
//! permissions than its user, so this no longer applies: one thread could overwrite a path that was just approved for
//! another thread's call, or homing's own data in the deputy. Every request produced by gathering passes this check.

use std::ffi::CStr;
use std::ops::Range;

use machine::remote_addr::RemoteAddr;
use syscalls::abi::IOVECS_MAX;

use super::home::RelocatedCall;
use super::inaccessible::is_faulting_substitute;
use crate::syscall::classify::argument_kinds;
use crate::syscall::vocabulary::{Arg, Len, SyscallSpec};

/// A call whose pointers have been verified to stay inside its argument buffer.
#[derive(Debug)]
pub struct BoundsCheckedCall<'p> {
    placed: &'p mut RelocatedCall,
    slot: Range<RemoteAddr>,
}

impl<'p> BoundsCheckedCall<'p> {
    /// Checks every pointer of a call. Returns `None` if one points outside the argument buffer.
    #[must_use]
    pub fn check(
        nr: u32,
        placed: &'p mut RelocatedCall,
        slot: Range<RemoteAddr>,
    ) -> Option<BoundsCheckedCall<'p>> {
        let kinds = argument_kinds(nr, &placed.args)?;
        let checked = BoundsCheckedCall { placed, slot };
        let all = kinds.into_iter().enumerate().all(|(i, kind)| checked.is_argument_in_slot(i, kind));
        all.then_some(checked)
    }

    /// Returns the call's arguments.
    #[must_use]
    pub fn args(&self) -> &[u64; 6] {
        &self.placed.args
    }

    /// Returns the string that argument `i` points to, or `None` if the pointer is null or the string is unterminated.
    #[must_use]
    pub fn string_arg(&self, i: usize) -> Option<&[u8]> {
        CStr::from_bytes_until_nul(self.input_at(self.pointer_arg(i))?).ok().map(CStr::to_bytes)
    }

    /// Points argument `i` to a new string. Returns false if the string does not fit in the argument buffer.
    pub fn set_string_arg(&mut self, i: usize, text: &[u8]) -> bool {
        self.append(&[text, b"\0"].concat()).map(|address| self.placed.args[i] = address.get()).is_some()
    }

    /// Adds bytes to the argument buffer, and returns their address if they fit.
    pub fn append(&mut self, bytes: &[u8]) -> Option<RemoteAddr> {
        let start = self.placed.used_bytes();
        if (start + bytes.len()) as u64 > self.slot.end - self.slot.start {
            return None;
        }
        self.placed.input.resize(start, 0);
        self.placed.input.extend_from_slice(bytes);
        Some(self.slot.start + start as u64)
    }

    /// Returns whether a send call specifies a destination address in argument `i`. Without one, it sends to the
    /// socket's peer.
    #[must_use]
    pub fn has_dest_address(&self, row: &SyscallSpec, i: usize) -> bool {
        let args = &self.placed.args;
        let messages = match row.args[i] {
            Arg::MsgIn => 1,
            Arg::MsgsIn(messages) => args[messages] & u64::from(u32::MAX),
            _ => return args[i] != 0,
        };
        (0..messages)
            .any(|index| self.read_u64(self.pointer_arg(i).wrapping_add(index * MMSGHDR_BYTES)) != Some(0))
    }

    fn pointer_arg(&self, i: usize) -> RemoteAddr {
        RemoteAddr::new(self.placed.args[i])
    }

    fn is_argument_in_slot(&self, i: usize, kind: Arg) -> bool {
        let args = &self.placed.args;
        let (addr, count) = (self.pointer_arg(i), |i: usize| args[i] & u64::from(u32::MAX));
        if addr.is_null() || is_faulting_substitute(addr) {
            return true;
        }
        match kind {
            Arg::Val | Arg::Fd | Arg::TimeoutMs | Arg::ByCommand => true,
            // Memory that the kernel only reads is harmless anywhere, as long as no check relies on its content.
            Arg::Path
            | Arg::Text
            | Arg::TruncatedText(_)
            | Arg::Strings
            | Arg::In(_)
            | Arg::IovIn(_)
            | Arg::SignalMask
            | Arg::SigsetPair => self.is_range_in_slot(addr, 0),
            Arg::Out(len) | Arg::InOut(len) | Arg::InOutEvenOnError(len) => {
                self.max_output_len(addr, len).is_some_and(|len| self.is_range_in_slot(addr, len))
            }
            // No confined program may make these calls, so the pointers inside are not followed.
            Arg::Ifconf | Arg::Ethtool => false,
            Arg::Timeout | Arg::TimeLeft => self.is_range_in_slot(addr, TIMESPEC_BYTES),
            Arg::IovOut(entries) => self.are_iovecs_in_slot(addr, args[entries]),
            Arg::MsgIn => self.is_range_in_slot(addr, MSGHDR_BYTES),
            Arg::MsgsIn(messages) => self.is_range_in_slot(addr, count(messages) * MMSGHDR_BYTES),
            Arg::MsgOut => self.is_msghdr_in_slot(addr),
            Arg::MsgsOut(messages) => {
                self.is_range_in_slot(addr, count(messages) * MMSGHDR_BYTES)
                    && (0..count(messages)).all(|index| self.is_msghdr_in_slot(addr + index * MMSGHDR_BYTES))
            }
        }
    }

    /// Returns the maximum number of bytes that the kernel writes to a buffer.
    fn max_output_len(&self, addr: RemoteAddr, len: Len) -> Option<u64> {
        let args = &self.placed.args;
        let low = |i: usize| args[i] & u64::from(u32::MAX);
        Some(match len {
            Len::Bytes(bytes) | Len::BytesUnlessArgIs(bytes, ..) => bytes.into(),
            Len::Arg(i) => args[i],
            Len::Items(i, size) => low(i) * u64::from(size),
            Len::AtMostArg(i) | Len::CpuSet(i) => low(i),
            Len::FdSetBits(i) => low(i).div_ceil(64) * 8,
            Len::PointedToBy(i) => self.read_u32(self.pointer_arg(i))?,
            Len::MsgBuf(i) => args[i].saturating_add(LONG_BYTES),
            Len::SchedAttr => self.read_u32(addr)?,
            Len::MountId(i) => 4 << (args[i] & 1),
            Len::FileHandle => self.read_u32(addr)? + LONG_BYTES,
        })
    }

    /// Returns whether a `struct msghdr` for receiving, with its address, iovecs and control messages, lies inside the
    /// argument buffer.
    fn is_msghdr_in_slot(&self, header: RemoteAddr) -> bool {
        let word = |at| self.read_u64(header.wrapping_add(at));
        let is_contained = |(addr, len)| addr == 0 || self.is_range_in_slot(RemoteAddr::new(addr), len);
        let Some((iovecs, count)) = word(16).zip(word(24)) else { return false };
        self.is_range_in_slot(header, MSGHDR_BYTES)
            && word(0).zip(self.read_u32(header.wrapping_add(8))).is_some_and(is_contained)
            && word(32).zip(word(40)).is_some_and(is_contained)
            && self.are_iovecs_in_slot(RemoteAddr::new(iovecs), count)
    }

    fn are_iovecs_in_slot(&self, addr: RemoteAddr, count: u64) -> bool {
        let entry = |index: u64| {
            let at = addr.wrapping_add(index * IOVEC_BYTES);
            self.read_u64(at)
                .zip(self.read_u64(at.wrapping_add(8)))
                .is_some_and(|(addr, len)| self.is_range_in_slot(RemoteAddr::new(addr), len))
        };
        count <= IOVECS_MAX && (0..count).all(entry)
    }

    fn is_range_in_slot(&self, addr: RemoteAddr, len: u64) -> bool {
        is_faulting_substitute(addr)
            || self.slot.start <= addr && addr.checked_add(len).is_some_and(|end| end <= self.slot.end)
    }

    /// Returns the argument buffer's input bytes starting at `addr`.
    fn input_at(&self, addr: RemoteAddr) -> Option<&[u8]> {
        let offset = usize::try_from(addr.offset_from(self.slot.start)?).ok()?;
        self.placed.input.get(offset..)
    }

    fn read_u64(&self, addr: RemoteAddr) -> Option<u64> {
        self.input_at(addr)?.first_chunk().map(|word| u64::from_le_bytes(*word))
    }

    fn read_u32(&self, addr: RemoteAddr) -> Option<u64> {
        self.input_at(addr)?.first_chunk().map(|bytes| u32::from_le_bytes(*bytes).into())
    }
}

const LONG_BYTES: u64 = 8;
const TIMESPEC_BYTES: u64 = 16;
const IOVEC_BYTES: u64 = 16;
const MSGHDR_BYTES: u64 = 56;
const MMSGHDR_BYTES: u64 = 64;
