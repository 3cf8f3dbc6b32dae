//! Memory that the program cannot use.
//!
//! Only home's kernel knows whether that matters: it may find another error first, never look there, or use what comes
//! before. So it is handed an address that the deputy cannot use either, and the call takes its own course. What the slot
//! is too small for is handed on in the same way, and `EFAULT` then turned into the error that says so.

use super::gather::{Gather, GatherError};
use super::layout::Spot;
use super::memory::{Fault, Memory};
use super::request::{Filled, When};
use super::split;
use super::vector::{self, Segment};
use crate::syscall::at_home::{Pieces, at_home};
use crate::syscall::vocabulary::{Class, Special};

/// What is passed for memory of this length at an address that cannot be used.
///
/// The kernel refuses at once what lies beyond every program's memory, and the rest only when it comes to it.
pub(super) fn unusable(addr: u64, len: u64) -> u64 {
    match addr {
        0 => 0,
        _ if is_beyond(addr, len) => BEYOND,
        _ => HOLE,
    }
}

/// Whether no program can have memory of this length there.
pub(super) fn is_beyond(addr: u64, len: u64) -> bool {
    addr.checked_add(len).is_none_or(|end| end > USER_END)
}

/// Whether an address is one of those; nobody can have memory there.
pub(super) fn is_unusable(addr: u64) -> bool {
    [BEYOND, HOLE].contains(&addr)
}

impl<M: Memory> Gather<'_, M> {
    /// Goes on without argument `i`, which could not be gathered.
    pub(super) fn spoil(&mut self, i: usize, class: Class, error: GatherError) -> Result<(), GatherError> {
        // What a program is started with is not sent back, so there is nobody to turn an error into another one.
        let is_certain = matches!(error, GatherError::Refused(_) | GatherError::NotForwarded);
        if is_certain || self.memory.waits() || class == Class::Special(Special::Exec) {
            return Err(error);
        }
        let addr = self.given[i];
        self.args[i] = unusable(addr, 1);
        if self.memory.read(addr, &mut [0]).is_ok() {
            self.layout.spoil(error.errno());
        }
        Ok(())
    }

    /// Whether a call that moves bytes is refused since not all of them can be the program's.
    pub(super) fn asks_beyond(&self, addr: u64, count: usize) -> bool {
        let asked = self.given[count];
        match at_home(self.nr).map(|call| call.pieces) {
            None | Some(Pieces::Whole) => false,
            // Of these the kernel cuts the length first.
            Some(Pieces::Sends | Pieces::Receives) => is_beyond(addr, asked.min(split::TRANSFER_MAX)),
            Some(_) => is_beyond(addr, asked),
        }
    }

    /// A payload that cannot be used to its end is not cut into pieces: the kernel must see how long it is.
    pub(super) fn in_one_piece(&mut self, part: Part) -> Part {
        let (Some(split), Some(broken)) = (&mut self.split, part.broken) else { return part };
        let rest = split.total - split.from - split.piece;
        split.piece += rest;
        Part { broken: Some(Segment { len: broken.len + rest, ..broken }), ..part }
    }

    /// Room for a payload that the kernel writes. Of one that cannot be used to its end all that can comes back, since a call
    /// that fails there may have written some of it.
    pub(super) fn room_for(&mut self, to: Vec<Segment>, usable: u64) -> Result<Spot, GatherError> {
        if usable == vector::total(&to) {
            let filled = Filled::Result { unit: 1, plus: 0 };
            return Ok(vector::reserve(&mut self.layout, to, filled, When::Success)?.0);
        }
        let to = vector::cut(&to, 0, usable);
        let (spot, readable) = vector::put(&mut self.layout, self.memory, &to)?;
        if let Some(first) = to.first().filter(|_| readable < usable) {
            // Another thread has changed the mapping since it was checked, or the kernel does not report guard pages.
            return Err(Fault { addr: first.addr }.into());
        }
        self.layout.output(spot, to, Filled::Whole, When::Always);
        Ok(spot)
    }

    /// Hands over a payload of which only the beginning can be used. The kernel moves that much, and only with a vector it
    /// can be told of both parts. False for a call that has no such form, or if nothing is missing.
    pub(super) fn takes_part(
        &mut self,
        i: usize,
        count: usize,
        payload: Spot,
        part: Part,
    ) -> Result<bool, GatherError> {
        let is_part = part.usable > 0 && part.broken.is_some();
        let Some(vectored) = vectored(self.nr).filter(|_| is_part) else { return Ok(false) };
        let part = self.in_one_piece(part);
        let (entries, number) = vector::put_entries(&mut self.layout, payload, &[part.usable], part)?;
        self.nr = u32::try_from(vectored).map_err(|_| GatherError::NotForwarded)?;
        self.args[count] = number;
        self.point(i, entries);
        Ok(true)
    }
}

/// How much of a payload can be used, and what comes behind it if that is not all.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) usable: u64,
    pub(super) broken: Option<Segment>,
}

impl Part {
    /// Of these segments the first `usable` bytes.
    pub(super) fn of(segments: &[Segment], usable: u64) -> Part {
        let rest = vector::cut(segments, usable, u64::MAX);
        let broken = rest.first().map(|first| Segment { addr: first.addr, len: vector::total(&rest) });
        Part { usable, broken }
    }
}

/// Fills a buffer as far as the program's memory goes, and says how far.
pub(super) fn read_usable(memory: &impl Memory, addr: u64, buf: &mut [u8]) -> Result<usize, Fault> {
    if buf.is_empty() || memory.read(addr, buf).is_ok() {
        return Ok(buf.len());
    }
    let mut done = 0;
    while done < buf.len() && !memory.waits() {
        let Some(at) = addr.checked_add(done as u64) else { break };
        let in_page = usize::try_from(PAGE - at % PAGE).map_err(|_| Fault { addr })?;
        let end = (done + in_page).min(buf.len());
        if memory.read(at, &mut buf[done..end]).is_err() {
            break;
        }
        done = end;
    }
    if memory.waits() { Err(Fault { addr }) } else { Ok(done) }
}

/// The call that does the same with a vector.
pub(super) fn vectored(nr: u32) -> Option<i64> {
    VECTORED.iter().find(|(plain, _)| i64::from(nr) == *plain).map(|(_, vectored)| *vectored)
}

/// Calls that move bytes of a file, and the same with a vector. The argument behind the position is none on x86_64.
const VECTORED: [(i64, i64); 4] = [
    (libc::SYS_read, libc::SYS_readv),
    (libc::SYS_write, libc::SYS_writev),
    (libc::SYS_pread64, libc::SYS_preadv),
    (libc::SYS_pwrite64, libc::SYS_pwritev),
];

/// The kernel's `TASK_SIZE_MAX`.
const USER_END: u64 = 0x7fff_ffff_f000;
const BEYOND: u64 = 1 << 63;

/// Below `vm.mmap_min_addr`.
const HOLE: u64 = 0x2000;
const PAGE: u64 = 4096;
