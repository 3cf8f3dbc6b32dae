//! Determines which recovery areas the threads of a frozen process may still execute.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use machine::procfs::MapLine;
use machine::sys::ptrace::Registers;

use super::{RecoveryArea, SAVED_RIP_OFFSET, SAVED_RSP_OFFSET};
use crate::leave::freeze::FrozenProcess;
use crate::numbers::read_u64;
use crate::process::memory::read_words;

/// A thread's instruction and stack pointers.
#[derive(Clone, Copy, Debug)]
struct ThreadPosition {
    rip: u64,
    rsp: u64,
}

/// Returns the recovery areas whose code no thread of a frozen process may still execute. Areas can form a chain: if
/// two wardens in a row were killed before a thread ran at all, it passes through the second warden's area into the
/// first one's.
pub(super) fn unused_areas(
    armed: Vec<RecoveryArea>,
    frozen: &FrozenProcess,
    memory: &File,
    maps: &[MapLine],
) -> io::Result<Vec<RecoveryArea>> {
    let mut positions = Vec::new();
    for thread in &frozen.threads {
        let Ok(Registers { rip, rsp, .. }) = thread.task.registers() else { return Ok(Vec::new()) };
        positions.push(ThreadPosition { rip, rsp });
    }
    let mut remaining = armed;
    while let Some(position) = positions.pop() {
        let (used, others): (Vec<_>, Vec<_>) =
            remaining.into_iter().partition(|area| area.is_used_at(position, memory, maps));
        for area in used {
            positions.push(area.resume_position()?);
        }
        remaining = others;
    }
    Ok(remaining)
}

impl RecoveryArea {
    /// Returns whether a thread at this position is in the area, or is in a signal handler that will return to it.
    fn is_used_at(&self, position: ThreadPosition, memory: &File, maps: &[MapLine]) -> bool {
        // If the stack cannot be read, assume that the area is in use.
        self.code_range().contains(&position.rip)
            || self.has_signal_frame_into_area(position.rsp, memory, maps).unwrap_or(true)
    }

    /// Returns the position at which the area's recovery code resumes the thread.
    fn resume_position(&self) -> io::Result<ThreadPosition> {
        let [rip] = read_words(&self.memory, self.start + SAVED_RIP_OFFSET as u64)?;
        let [rsp] = read_words(&self.memory, self.start + SAVED_RSP_OFFSET as u64)?;
        Ok(ThreadPosition { rip, rsp })
    }

    /// Searches a thread's stack for a signal frame that returns to the area.
    fn has_signal_frame_into_area(&self, rsp: u64, memory: &File, maps: &[MapLine]) -> io::Result<bool> {
        let Some(stack) = maps.iter().find(|map| (map.start..map.end).contains(&rsp)) else {
            return Ok(false);
        };
        let mut at = rsp & !7;
        let end = stack.end.min(at + STACK_SCAN_BYTES_MAX);
        let mut part = vec![0; STACK_CHUNK_BYTES];
        while at < end {
            let remaining = usize::try_from(end - at).unwrap_or(usize::MAX);
            let length = remaining.min(STACK_CHUNK_BYTES);
            memory.read_exact_at(&mut part[..length], at)?;
            let word = |index: usize| read_u64(&part[..length], index * 8);
            let returns_here = |index: usize| {
                let (rip, segments) = (word(index), word(index + 2));
                rip.is_some_and(|rip| self.code_range().contains(&rip))
                    && segments.is_none_or(|words| words & 0xffff == USER_CODE_SEGMENT)
            };
            if (0..length / 8).any(returns_here) {
                return Ok(true);
            }
            at += length as u64;
        }
        Ok(false)
    }
}

/// Maximum amount of stack to search, which is the usual stack size limit.
const STACK_SCAN_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Amount of stack that is read at a time.
const STACK_CHUNK_BYTES: usize = 64 * 1024;

/// The `cs` value of 64-bit user code. In a signal frame it lies two words after `rip`.
const USER_CODE_SEGMENT: u64 = 0x33;
