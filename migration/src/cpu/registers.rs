//! Converts a thread's XSAVE area from the format of one CPU to that of another.
//!
//! An area is what `ptrace` returns, in the CPU's standard format. All CPUs use the same layout up to AVX, but AMD and
//! Intel place later components at different offsets. An area does not record the offsets, so its format is inferred
//! from its length and its enabled components.

use std::ops::Range;

use thiserror::Error;

use crate::numbers::read_u64;

/// Error for a thread that uses registers which the target CPU lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("it is currently using {0}, which the target CPU does not have")]
pub struct UnsupportedRegisters(&'static str);

/// An XSAVE state component, identified by its bit in XCR0.
struct XsaveComponent {
    bit: u64,
    name: &'static str,
    bytes: usize,
    /// Offset of the component on Intel CPUs and on AMD CPUs.
    intel_amd_offsets: [usize; 2],
}

/// The optional components that can follow the x87 and SSE state.
const XSAVE_COMPONENTS: [XsaveComponent; 8] = [
    XsaveComponent { bit: AVX, name: "AVX registers", bytes: 256, intel_amd_offsets: [576, 576] },
    XsaveComponent { bit: 1 << 5, name: AVX_512_NAME, bytes: 64, intel_amd_offsets: [1088, 832] },
    XsaveComponent { bit: 1 << 6, name: AVX_512_NAME, bytes: 512, intel_amd_offsets: [1152, 896] },
    XsaveComponent { bit: 1 << 7, name: AVX_512_NAME, bytes: 1024, intel_amd_offsets: [1664, 1408] },
    XsaveComponent { bit: PKRU, name: "memory protection keys", bytes: 8, intel_amd_offsets: [2688, 2432] },
    XsaveComponent { bit: 1 << 17, name: AMX_NAME, bytes: 64, intel_amd_offsets: [2752, NO_OFFSET] },
    XsaveComponent { bit: 1 << 18, name: AMX_NAME, bytes: 8192, intel_amd_offsets: [2816, NO_OFFSET] },
    XsaveComponent { bit: APX, name: "APX registers", bytes: 128, intel_amd_offsets: [960, NO_OFFSET] },
];

/// Converts an XSAVE area from another CPU to this CPU's format. `local_area` is any area of this CPU, and supplies the
/// components that only this CPU has.
///
/// # Errors
/// Fails if the area uses registers that this CPU lacks.
pub(crate) fn convert_xsave_area(area: &[u8], local_area: &[u8]) -> Result<Vec<u8>, UnsupportedRegisters> {
    let (source, target) = (XsaveArea::parse(area), XsaveArea::parse(local_area));
    if (area.len(), source.enabled_mask) == (local_area.len(), target.enabled_mask) {
        return Ok(area.to_vec());
    }
    if source.unknown_components() != 0 {
        return Err(UnsupportedRegisters("registers of an unknown type"));
    }
    let mut converted = local_area.to_vec();
    for (to, from) in converted.iter_mut().zip(&area[..area.len().min(XCR0_OFFSET)]) {
        *to = *from;
    }
    let mut in_use = source.xstate_bv & SSE | target.xstate_bv & !SSE;
    for component in &XSAVE_COMPONENTS {
        match (source.content(component), target.range_of(component)) {
            // The source CPU has no protection keys, so keep the default value of a new program.
            (None, Some(_)) if component.bit == PKRU && source.enabled_mask & PKRU == 0 => {}
            (None, _) => in_use &= !component.bit,
            (Some(content), Some(range)) => {
                converted[range].copy_from_slice(content);
                in_use |= component.bit;
            }
            (Some(keys), None) if component.bit == PKRU && keys.starts_with(&INITIAL_PKRU) => {}
            (Some(_), None) => return Err(UnsupportedRegisters(component.name)),
        }
    }
    set_component_masks(&mut converted, target.enabled_mask, in_use);
    Ok(converted)
}

/// Returns the state components that differ from their initial state. The header alone is not enough, because CPUs may
/// mark unchanged components as in use.
pub(super) fn components_in_use(area: &[u8]) -> u64 {
    let area = XsaveArea::parse(area);
    let changed = XSAVE_COMPONENTS.iter().filter(|component| area.content(component).is_some());
    changed.fold(area.xstate_bv & SSE | area.unknown_components(), |all, component| all | component.bit)
}

/// Returns the state components that were enabled on the machine that produced the area.
pub(super) fn enabled_components(area: &[u8]) -> u64 {
    XsaveArea::parse(area).enabled_mask
}

/// Formats the names of the state components that are set in an XCR0 mask.
#[must_use]
pub fn xfeature_names(bits: u64) -> String {
    let present = XSAVE_COMPONENTS.iter().filter(|component| bits & component.bit != 0);
    let mut names: Vec<_> = present.map(|component| component.name).collect();
    names.dedup();
    names.join(", ")
}

/// Builds an XSAVE area from the FXSAVE registers of a CPU without XSAVE, which form the first part of an area.
#[must_use]
pub(crate) fn xsave_from_fxsave(mut registers: Vec<u8>) -> Vec<u8> {
    registers.truncate(XCR0_OFFSET);
    registers.resize(SSE_XSAVE_BYTES, 0);
    set_component_masks(&mut registers, SSE, SSE);
    registers
}

/// Creates a zeroed XSAVE area with the given size and component masks.
pub(super) fn new_xsave_area(bytes: usize, enabled: u64, in_use: u64) -> Vec<u8> {
    let mut area = vec![0; bytes.max(SSE_XSAVE_BYTES)];
    set_component_masks(&mut area, enabled, in_use);
    area
}

/// Stores the masks of enabled and in-use components in an XSAVE area.
pub(super) fn set_component_masks(area: &mut [u8], enabled: u64, in_use: u64) {
    for (offset, bits) in [(XCR0_OFFSET, enabled), (XSTATE_BV_OFFSET, in_use)] {
        area[offset..offset + 8].copy_from_slice(&bits.to_le_bytes());
    }
}

/// An XSAVE area with its parsed header.
struct XsaveArea<'a> {
    bytes: &'a [u8],
    /// Components that the CPU has and the kernel has enabled (XCR0).
    enabled_mask: u64,
    /// Components that the thread may have changed (XSTATE_BV).
    xstate_bv: u64,
    /// Which vendor's offsets in [`XSAVE_COMPONENTS`] apply (0 for Intel, 1 for AMD): those whose last component ends where
    /// the XSAVE area ends.
    cpu_vendor_index: Option<usize>,
}

impl XsaveArea<'_> {
    fn parse(bytes: &[u8]) -> XsaveArea<'_> {
        let word = |offset| read_u64(bytes, offset).unwrap_or(0);
        let (enabled, in_use) = (word(XCR0_OFFSET), word(XSTATE_BV_OFFSET));
        let present = || XSAVE_COMPONENTS.iter().filter(|component| enabled & component.bit != 0);
        let end = |vendor: usize| present().map(|part| part.intel_amd_offsets[vendor] + part.bytes).max();
        let vendor_index = (0..2).find(|vendor| end(*vendor).unwrap_or(SSE_XSAVE_BYTES) == bytes.len());
        XsaveArea { bytes, enabled_mask: enabled, xstate_bv: in_use, cpu_vendor_index: vendor_index }
    }

    /// Returns the byte range of a component, if it is enabled and its offset is known.
    fn range_of(&self, component: &XsaveComponent) -> Option<Range<usize>> {
        if self.enabled_mask & component.bit == 0 {
            return None;
        }
        let start = match self.cpu_vendor_index {
            Some(column) => component.intel_amd_offsets[column],
            // Two components can be found even in an unknown format: AVX is always at the same offset, and the
            // protection keys are last unless a newer component is enabled.
            None if component.bit == AVX => component.intel_amd_offsets[0],
            None if component.bit == PKRU && self.enabled_mask < PKRU << 1 => {
                self.bytes.len().checked_sub(component.bytes)?
            }
            None => return None,
        };
        let range = start..start + component.bytes;
        (range.end <= self.bytes.len()).then_some(range)
    }

    /// Returns the bytes of a component, or `None` if it is in its initial state of all zeros.
    fn content(&self, component: &XsaveComponent) -> Option<&[u8]> {
        let content =
            &self.bytes[self.range_of(component).filter(|_| self.xstate_bv & component.bit != 0)?];
        content.iter().any(|byte| *byte != 0).then_some(content)
    }

    /// Returns the in-use components that are unknown or cannot be located.
    fn unknown_components(&self) -> u64 {
        let found = XSAVE_COMPONENTS.iter().filter(|component| self.range_of(component).is_some());
        self.xstate_bv & !found.fold(SSE, |all, component| all | component.bit)
    }
}

// Bits of XCR0, as `cpuid` and the kernel number them.
/// The components that every x86-64 CPU has: x87 and SSE.
pub(super) const SSE: u64 = 0b11;
pub(super) const AVX: u64 = 1 << 2;
pub(super) const AVX_512: u64 = 0b111 << 5;
pub(super) const PKRU: u64 = 1 << 9;
pub(super) const AMX: u64 = 0b11 << 17;
pub(super) const APX: u64 = 1 << 19;

/// All components that Linux enables for user programs.
pub(super) const USER_COMPONENTS: u64 = SSE | AVX | AVX_512 | PKRU | AMX | APX;

/// Size of an XSAVE area that contains only the x87 and SSE state.
const SSE_XSAVE_BYTES: usize = 576;

const AVX_512_NAME: &str = "AVX-512 registers";
const AMX_NAME: &str = "AMX registers";

/// Placeholder offset, beyond any area, for a component that AMD CPUs do not have.
const NO_OFFSET: usize = 1 << 20;

/// Initial value of the PKRU register, which allows only protection key 0 (the kernel's `init_pkru`).
const INITIAL_PKRU: [u8; 4] = 0x5555_5554_u32.to_le_bytes();

/// Offset at which the kernel stores the mask of enabled components (XCR0) in an XSAVE area.
const XCR0_OFFSET: usize = 464;

/// Offset of the mask of components that are not in their initial state (XSTATE_BV).
pub(super) const XSTATE_BV_OFFSET: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    fn patched(mut area: Vec<u8>, at: usize, value: &[u8]) -> Vec<u8> {
        area[at..at + value.len()].copy_from_slice(value);
        area
    }

    fn in_use_mask(area: &[u8]) -> u64 {
        XsaveArea::parse(area).xstate_bv
    }

    const INTEL: (usize, u64) = (2696, 0x2e7);
    const AMD: (usize, u64) = (2440, 0x2e7);
    const AMD_WITHOUT_AVX_512: (usize, u64) = (2440, 0x207);
    const HASWELL: (usize, u64) = (832, 7);
    const OLD: (usize, u64) = (576, 3);
    const ALL_FORMATS: [(usize, u64); 5] = [INTEL, AMD, AMD_WITHOUT_AVX_512, HASWELL, OLD];

    /// Creates the area of a new thread on a CPU with the given format.
    fn fresh((bytes, enabled): (usize, u64)) -> Vec<u8> {
        let fresh = new_xsave_area(bytes, enabled, enabled & PKRU);
        if enabled & PKRU == 0 { fresh } else { patched(fresh, bytes - 8, &INITIAL_PKRU) }
    }

    #[test]
    fn sse_state_converts_between_all_formats() {
        for from in ALL_FORMATS {
            // The SSE registers hold data; the AVX registers were used but are zero again.
            let sent = patched(fresh(from), 160, b"sixteen bytes...");
            let in_use = (from.1 & (PKRU | AVX)) | 2;
            let sent = patched(sent, XSTATE_BV_OFFSET, &in_use.to_le_bytes());
            for to in ALL_FORMATS {
                let local_area = fresh(to);
                let converted = convert_xsave_area(&sent, &local_area).unwrap();
                assert_eq!((converted.len(), XsaveArea::parse(&converted).enabled_mask), to);
                assert_eq!(
                    (&converted[160..176], in_use_mask(&converted) & SSE),
                    (&b"sixteen bytes..."[..], 2)
                );
                assert_eq!(in_use_mask(&converted) & !to.1, 0, "{from:?} -> {to:?}");
                if to.1 & PKRU != 0 {
                    assert_eq!(
                        (in_use_mask(&converted) & PKRU, &converted[to.0 - 8..]),
                        (PKRU, &local_area[to.0 - 8..])
                    );
                }
            }
        }
    }

    #[test]
    fn components_move_to_the_offsets_of_the_target_cpu() {
        let sent = patched(new_xsave_area(INTEL.0, INTEL.1, 0x2e7), 576, b"avx");
        let sent = patched(patched(patched(sent, 1088, b"masks"), 1152, b"upper"), 1664, b"more");
        let sent = patched(sent, 2688, b"keys");
        let on_amd = convert_xsave_area(&sent, &fresh(AMD)).unwrap();
        assert_eq!(
            (&on_amd[576..579], &on_amd[832..837], &on_amd[896..901]),
            (&b"avx"[..], &b"masks"[..], &b"upper"[..])
        );
        assert_eq!(
            (&on_amd[1408..1412], &on_amd[2432..2436], in_use_mask(&on_amd)),
            (&b"more"[..], &b"keys"[..], 0x2e7)
        );
        assert_eq!(convert_xsave_area(&on_amd, &fresh(INTEL)).unwrap(), sent);
    }

    #[test]
    fn registers_that_the_target_lacks_are_refused() {
        let refused = |sent: &[u8], to| convert_xsave_area(sent, &fresh(to)).unwrap_err().to_string();
        let large = patched(new_xsave_area(INTEL.0, INTEL.1, 0x40), 1152, b"upper");
        assert!(refused(&large, AMD_WITHOUT_AVX_512).contains("AVX-512"), "{}", refused(&large, HASWELL));
        let avx = patched(new_xsave_area(HASWELL.0, HASWELL.1, 4), 700, b"avx");
        assert!(refused(&avx, OLD).contains("AVX registers"));
        let keys = patched(new_xsave_area(AMD.0, AMD.1, PKRU), 2432, b"keys");
        assert!(refused(&keys, HASWELL).contains("keys"));
        // A future component that is unknown today, and an invalid area.
        for unknown in [new_xsave_area(INTEL.0 + 64, INTEL.1 | 1 << 20, 1 << 20), new_xsave_area(832, 0, 4)] {
            assert!(refused(&unknown, HASWELL).contains("unknown type"));
        }
    }

    #[test]
    fn avx_and_pkru_are_found_in_an_unknown_format() {
        let sent = patched(patched(new_xsave_area(840, 0x207, 0x204), 576, b"avx"), 832, &INITIAL_PKRU);
        let converted = convert_xsave_area(&sent, &fresh(INTEL)).unwrap();
        assert_eq!((&converted[576..579], &converted[2688..2692]), (&b"avx"[..], &INITIAL_PKRU[..]));
    }

    #[test]
    fn fxsave_registers_convert_to_an_xsave_area() {
        let registers = patched(vec![0; 512], 160, b"sse");
        let area = xsave_from_fxsave(registers);
        assert_eq!((area.len(), in_use_mask(&area), XsaveArea::parse(&area).enabled_mask), (576, SSE, SSE));
        assert_eq!(&convert_xsave_area(&area, &fresh(INTEL)).unwrap()[160..163], b"sse");
    }
}
