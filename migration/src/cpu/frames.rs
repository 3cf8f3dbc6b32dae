//! Converts the signal frames on a thread's stack, which hold the registers of the interrupted code.
//!
//! A frame contains an XSAVE area in the format of the CPU on which the signal was delivered. When the handler returns,
//! a kernel with a smaller area silently restores only the SSE registers, and a kernel with a different layout restores
//! garbage.

use std::fs::File;
use std::io;
use std::iter;
use std::os::unix::fs::FileExt;

use crate::numbers::read_u64;

use super::registers::{self, AVX, SSE, XSTATE_BV_OFFSET, convert_xsave_area};
use crate::travel::pages::PAGE;

/// Converts the signal frames on the stack at `rsp` to this CPU's format. `local_area` is any XSAVE area of this CPU.
///
/// # Errors
/// Fails if the memory cannot be written.
pub(crate) fn convert_signal_frames(memory: &File, mut rsp: u64, local_area: &[u8]) -> io::Result<()> {
    for _ in 0..NESTED_HANDLERS_MAX {
        let Some(frame) = SignalFrame::find(memory, rsp) else { break };
        if let Some(converted) = frame.converted_xsave(local_area) {
            memory.write_all_at(&converted, frame.xsave_address)?;
        }
        // The interrupted code may itself be a handler, possibly on another stack.
        rsp = frame.interrupted_rsp;
    }
    Ok(())
}

/// Returns the addresses at which code interrupted by signals will resume, innermost first.
pub fn resume_addresses(memory: &File, rsp: u64) -> Vec<u64> {
    let next = |frame: &SignalFrame| SignalFrame::find(memory, frame.interrupted_rsp);
    let frames = iter::successors(SignalFrame::find(memory, rsp), next);
    frames.take(NESTED_HANDLERS_MAX).map(|frame| frame.interrupted_rip).collect()
}

/// A signal frame on a stack, with its XSAVE area.
struct SignalFrame {
    xsave_address: u64,
    /// The XSAVE area in the form that `ptrace` returns.
    xsave_area: Vec<u8>,
    interrupted_rsp: u64,
    interrupted_rip: u64,
}

impl SignalFrame {
    /// Finds the first signal frame at or above `rsp`.
    fn find(memory: &File, rsp: u64) -> Option<SignalFrame> {
        let (start, mut stack) = (rsp.next_multiple_of(8), vec![0; STACK_SCAN_BYTES_MAX]);
        let mut read = 0;
        // Read page by page until the stack ends.
        while read < stack.len() {
            let address = start + read as u64;
            let to_page_end =
                usize::try_from(address.next_multiple_of(PAGE).max(address + 8) - address).unwrap_or(0);
            let part = read..stack.len().min(read + to_page_end);
            if memory.read_exact_at(&mut stack[part.clone()], address).is_err() {
                break;
            }
            read = part.end;
        }
        stack.truncate(read);
        let first = usize::try_from(start.next_multiple_of(XSAVE_ALIGNMENT as u64) - start).unwrap_or(0);
        (first..stack.len()).step_by(XSAVE_ALIGNMENT).find_map(|place| {
            let (address, area) = (start + place as u64, parse_xsave_area(&stack[place..])?);
            // The `sigcontext` of the interrupted code lies below the area and points to it.
            let before = (1..=FPSTATE_GAP_WORDS_MAX).filter_map(|words| place.checked_sub(8 * words));
            let pointer = before.into_iter().find(|place| read_u64(&stack, *place) == Some(address))?;
            let interrupted_rsp = read_u64(&stack, pointer.checked_sub(RSP_TO_FPSTATE_BYTES)?)?;
            // `rip` follows `rsp` in the `sigcontext`.
            let interrupted_rip = read_u64(&stack, pointer.checked_sub(RSP_TO_FPSTATE_BYTES)? + 8)?;
            Some(SignalFrame { xsave_address: address, xsave_area: area, interrupted_rsp, interrupted_rip })
        })
    }

    /// Returns the frame's XSAVE area converted for this CPU, or `None` if no suitable format fits in the frame.
    fn converted_xsave(&self, local_area: &[u8]) -> Option<Vec<u8>> {
        // Up to AVX all CPUs use the same layout, and kernels accept areas smaller than their own.
        let common = registers::enabled_components(local_area) & (SSE | AVX);
        let small = registers::new_xsave_area(if common & AVX == 0 { 0 } else { AVX_XSAVE_BYTES }, common, 0);
        let formats = [&small, local_area].into_iter().filter(|format| format.len() <= self.xsave_area.len());
        let mut frame =
            formats.filter_map(|format| convert_xsave_area(&self.xsave_area, format).ok()).next()?;
        let (bytes, enabled) = (u32::try_from(frame.len()).ok()?, registers::enabled_components(&frame));
        let sw_bytes = [join_halves(FP_XSTATE_MAGIC1, bytes + 4), enabled, bytes.into()];
        for (place, word) in (SW_BYTES_OFFSET..).step_by(8).zip(sw_bytes) {
            frame[place..place + 8].copy_from_slice(&word.to_le_bytes());
        }
        frame.extend_from_slice(&FP_XSTATE_MAGIC2.to_le_bytes());
        Some(frame)
    }
}

/// Parses the XSAVE area at the start of `stack`, if the kernel's two magic numbers enclose one (`struct
/// _fpx_sw_bytes`).
fn parse_xsave_area(stack: &[u8]) -> Option<Vec<u8>> {
    let word = |index: usize| read_u64(stack, SW_BYTES_OFFSET + 8 * index);
    let (first, enabled, bytes) = (word(0)?, word(1)?, word(2)?);
    let bytes = usize::try_from(bytes & u64::from(u32::MAX)).ok()?;
    let mark = stack.get(bytes..)?.first_chunk().map(|mark| u32::from_le_bytes(*mark));
    if first & u64::from(u32::MAX) != u64::from(FP_XSTATE_MAGIC1)
        || mark != Some(FP_XSTATE_MAGIC2)
        || bytes <= XSTATE_BV_OFFSET
    {
        return None;
    }
    let mut area = stack[..bytes].to_vec();
    registers::set_component_masks(&mut area, enabled, read_u64(stack, XSTATE_BV_OFFSET)?);
    Some(area)
}

/// Combines two 32-bit halves into a 64-bit word.
fn join_halves(low: u32, high: u32) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}

/// The kernel's marker in the software-reserved bytes of an XSAVE area in a signal frame.
const FP_XSTATE_MAGIC1: u32 = 0x4650_5853;
/// The kernel's marker that follows an XSAVE area in a signal frame.
const FP_XSTATE_MAGIC2: u32 = 0x4650_5845;
const SW_BYTES_OFFSET: usize = 464;
const AVX_XSAVE_BYTES: usize = 832;

/// Alignment of an XSAVE area.
const XSAVE_ALIGNMENT: usize = 64;

/// Distance between `rsp` and `fpstate` in `struct sigcontext`.
const RSP_TO_FPSTATE_BYTES: usize = 64;

/// Maximum distance in words from a signal frame's `fpstate` pointer to its XSAVE area: the rest of the context,
/// `siginfo` and padding.
const FPSTATE_GAP_WORDS_MAX: usize = 64;

/// Limits of the search for signal frames: how much stack a signal handler may have used, and how deeply signal
/// handlers may be nested.
const STACK_SCAN_BYTES_MAX: usize = 128 << 10;
const NESTED_HANDLERS_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a stack with two nested signal frames, as the kernel writes them.
    fn stack(area: &[u8]) -> (File, [u64; 2]) {
        let (memory, places) = (tempfile::tempfile().unwrap(), [0x2440_u64, 0x6080]);
        memory.set_len(0x9000).unwrap();
        for (at, interrupted_rsp) in places.into_iter().zip([0x5008_u64, 0x8000]) {
            memory.write_all_at(area, at).unwrap();
            let bytes = u32::try_from(area.len()).unwrap();
            let sw_bytes =
                [join_halves(FP_XSTATE_MAGIC1, bytes + 4), registers::enabled_components(area), bytes.into()];
            memory.write_all_at(&sw_bytes.map(u64::to_le_bytes).concat(), at + 464).unwrap();
            memory.write_all_at(&FP_XSTATE_MAGIC2.to_le_bytes(), at + area.len() as u64).unwrap();
            let pointer = at - 0xd8;
            memory.write_all_at(&at.to_le_bytes(), pointer).unwrap();
            memory.write_all_at(&interrupted_rsp.to_le_bytes(), pointer - 64).unwrap();
            memory.write_all_at(&(at + 1).to_le_bytes(), pointer - 56).unwrap();
        }
        (memory, places)
    }

    fn patched(mut area: Vec<u8>, at: usize, value: &[u8]) -> Vec<u8> {
        area[at..at + value.len()].copy_from_slice(value);
        area
    }

    #[test]
    fn interrupted_code_keeps_its_registers_on_every_cpu() {
        let sent = patched(
            patched(registers::new_xsave_area(2696, 0x2e7, 0x206), 576, b"avx"),
            2688,
            &0x5555_5554_u32.to_le_bytes(),
        );
        for local_area in [registers::new_xsave_area(2440, 0x207, 0), registers::new_xsave_area(832, 7, 0)] {
            let (memory, places) = stack(&sent);
            assert_eq!(resume_addresses(&memory, 0x2003), places.map(|at| at + 1));
            convert_signal_frames(&memory, 0x2003, &local_area).unwrap();
            for at in places {
                let mut found = vec![0; 4096];
                memory.read_exact_at(&mut found, at).unwrap();
                let area = parse_xsave_area(&found).unwrap();
                assert_eq!(
                    (area.len(), registers::enabled_components(&area), registers::components_in_use(&area)),
                    (832, 7, 6)
                );
                assert_eq!(&area[576..579], b"avx");
            }
        }
    }

    #[test]
    fn avx512_state_is_relocated_or_left_unchanged() {
        let sent = patched(registers::new_xsave_area(2696, 0x2e7, 0x40), 1152, b"upper");
        for (local_area, bytes, at) in [
            (registers::new_xsave_area(2440, 0x2e7, 0), 2440, 896),
            // This CPU lacks the registers, so the area is left unchanged.
            (registers::new_xsave_area(832, 7, 0), 2696, 1152),
        ] {
            let (memory, [place, _]) = stack(&sent);
            convert_signal_frames(&memory, 0x2440 - 0x200, &local_area).unwrap();
            let mut found = vec![0; 4096];
            memory.read_exact_at(&mut found, place).unwrap();
            let area = parse_xsave_area(&found).unwrap();
            assert_eq!((area.len(), &area[at..at + 5]), (bytes, &b"upper"[..]));
        }
    }
}
