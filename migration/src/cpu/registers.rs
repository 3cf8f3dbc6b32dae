//! Converts a thread's XSAVE area from the format of one CPU to that of another.
//!
//! An area is what `ptrace` returns, in the CPU's standard format. All CPUs use the same layout up to AVX, but AMD and
//! Intel place later components at different offsets. An area does not record the offsets, so its format is inferred
//! from its length and its enabled components.

use std::ops::Range;

use thiserror::Error;

/// Error for a thread that uses registers which the target CPU lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("it is currently using {0}, which the target CPU does not have")]
pub struct Unfit(&'static str);

/// An XSAVE state component, identified by its bit in XCR0.
struct Component {
    bit: u64,
    name: &'static str,
    bytes: usize,
    /// Offset of the component on Intel CPUs and on AMD CPUs.
    at: [usize; 2],
}

/// The optional components that can follow the x87 and SSE state.
const COMPONENTS: [Component; 8] = [
    Component { bit: AVX, name: "AVX registers", bytes: 256, at: [576, 576] },
    Component { bit: 1 << 5, name: AVX_512_NAME, bytes: 64, at: [1088, 832] },
    Component { bit: 1 << 6, name: AVX_512_NAME, bytes: 512, at: [1152, 896] },
    Component { bit: 1 << 7, name: AVX_512_NAME, bytes: 1024, at: [1664, 1408] },
    Component { bit: KEYS, name: "memory protection keys", bytes: 8, at: [2688, 2432] },
    Component { bit: 1 << 17, name: AMX_NAME, bytes: 64, at: [2752, NOWHERE] },
    Component { bit: 1 << 18, name: AMX_NAME, bytes: 8192, at: [2816, NOWHERE] },
    Component { bit: APX, name: "APX registers", bytes: 128, at: [960, NOWHERE] },
];

/// Converts an XSAVE area from another CPU to this CPU's format. `local_area` is any area of this CPU, and supplies the
/// components that only this CPU has.
///
/// # Errors
/// Fails if the area uses registers that this CPU lacks.
pub(crate) fn fitted(area: &[u8], own: &[u8]) -> Result<Vec<u8>, Unfit> {
    let (theirs, ours) = (Area::of(area), Area::of(own));
    if (area.len(), theirs.enabled) == (own.len(), ours.enabled) {
        return Ok(area.to_vec());
    }
    if theirs.strange() != 0 {
        return Err(Unfit("registers of an unknown type"));
    }
    let mut fitted = own.to_vec();
    for (to, from) in fitted.iter_mut().zip(&area[..area.len().min(ENABLED_AT)]) {
        *to = *from;
    }
    let mut in_use = theirs.in_use & SSE | ours.in_use & !SSE;
    for component in &COMPONENTS {
        match (theirs.content(component), ours.place(component)) {
            // The source CPU has no protection keys, so keep the default value of a new program.
            (None, Some(_)) if component.bit == KEYS && theirs.enabled & KEYS == 0 => {}
            (None, _) => in_use &= !component.bit,
            (Some(content), Some(place)) => {
                fitted[place].copy_from_slice(content);
                in_use |= component.bit;
            }
            (Some(keys), None) if component.bit == KEYS && keys.starts_with(&KEYS_AT_FIRST) => {}
            (Some(_), None) => return Err(Unfit(component.name)),
        }
    }
    tell(&mut fitted, ours.enabled, in_use);
    Ok(fitted)
}

/// Returns the state components that differ from their initial state. The header alone is not enough, because CPUs may
/// mark unchanged components as in use.
pub(super) fn in_use(area: &[u8]) -> u64 {
    let area = Area::of(area);
    let changed = COMPONENTS.iter().filter(|component| area.content(component).is_some());
    changed.fold(area.in_use & SSE | area.strange(), |all, component| all | component.bit)
}

/// Returns the state components that were enabled on the machine that produced the area.
pub(super) fn enabled(area: &[u8]) -> u64 {
    Area::of(area).enabled
}

/// Returns the names of the state components in an XCR0 mask.
pub(super) fn names(bits: u64) -> Vec<&'static str> {
    let there = COMPONENTS.iter().filter(|component| bits & component.bit != 0);
    let mut names: Vec<_> = there.map(|component| component.name).collect();
    names.dedup();
    names
}

/// Builds an XSAVE area from the FXSAVE registers of a CPU without XSAVE, which form the first part of an area.
#[must_use]
pub(crate) fn without_xsave(mut registers: Vec<u8>) -> Vec<u8> {
    registers.truncate(ENABLED_AT);
    registers.resize(SSE_BYTES, 0);
    tell(&mut registers, SSE, SSE);
    registers
}

/// Creates a zeroed area with the given size and component masks.
pub(super) fn area(bytes: usize, enabled: u64, in_use: u64) -> Vec<u8> {
    let mut area = vec![0; bytes.max(SSE_BYTES)];
    tell(&mut area, enabled, in_use);
    area
}

/// Stores the masks of enabled and in-use components in an area.
pub(super) fn tell(area: &mut [u8], enabled: u64, in_use: u64) {
    for (at, bits) in [(ENABLED_AT, enabled), (IN_USE_AT, in_use)] {
        area[at..at + 8].copy_from_slice(&bits.to_le_bytes());
    }
}

/// An XSAVE area with its parsed header.
struct Area<'a> {
    bytes: &'a [u8],
    /// Components that the CPU has and the kernel has enabled (XCR0).
    enabled: u64,
    /// Components that the thread may have changed (XSTATE_BV).
    in_use: u64,
    /// The offset column of [`COMPONENTS`] that applies: the one whose last component ends where the area ends.
    column: Option<usize>,
}

impl Area<'_> {
    fn of(bytes: &[u8]) -> Area<'_> {
        let word = |at: usize| {
            bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |word| u64::from_le_bytes(*word))
        };
        let (enabled, in_use) = (word(ENABLED_AT), word(IN_USE_AT));
        let there = || COMPONENTS.iter().filter(|component| enabled & component.bit != 0);
        let end = |column: usize| there().map(|component| component.at[column] + component.bytes).max();
        let column = (0..2).find(|column| end(*column).unwrap_or(SSE_BYTES) == bytes.len());
        Area { bytes, enabled, in_use, column }
    }

    /// Returns the byte range of a component, if it is enabled and its offset is known.
    fn place(&self, component: &Component) -> Option<Range<usize>> {
        if self.enabled & component.bit == 0 {
            return None;
        }
        let start = match self.column {
            Some(column) => component.at[column],
            // Two components can be found even in an unknown format: AVX is always at the same offset, and the
            // protection keys are last unless a newer component is enabled.
            None if component.bit == AVX => component.at[0],
            None if component.bit == KEYS && self.enabled < KEYS << 1 => {
                self.bytes.len().checked_sub(component.bytes)?
            }
            None => return None,
        };
        let place = start..start + component.bytes;
        (place.end <= self.bytes.len()).then_some(place)
    }

    /// Returns the bytes of a component, or `None` if it is in its initial state of all zeros.
    fn content(&self, component: &Component) -> Option<&[u8]> {
        let content = &self.bytes[self.place(component).filter(|_| self.in_use & component.bit != 0)?];
        content.iter().any(|byte| *byte != 0).then_some(content)
    }

    /// Returns the in-use components that are unknown or cannot be located.
    fn strange(&self) -> u64 {
        let found = COMPONENTS.iter().filter(|component| self.place(component).is_some());
        self.in_use & !found.fold(SSE, |all, component| all | component.bit)
    }
}

// Bits of XCR0, as `cpuid` and the kernel number them.
/// The components that every x86-64 CPU has: x87 and SSE.
pub(super) const SSE: u64 = 0b11;
pub(super) const AVX: u64 = 1 << 2;
pub(super) const AVX_512: u64 = 0b111 << 5;
pub(super) const KEYS: u64 = 1 << 9;
pub(super) const MATRICES: u64 = 0b11 << 17;
pub(super) const APX: u64 = 1 << 19;

/// All components that Linux enables for user programs.
pub(super) const ALL: u64 = SSE | AVX | AVX_512 | KEYS | MATRICES | APX;

/// Size of an area that contains only [`SSE`].
const SSE_BYTES: usize = 576;

const AVX_512_NAME: &str = "AVX-512 registers";
const AMX_NAME: &str = "AMX registers";

/// Placeholder offset, beyond any area, for a component that AMD CPUs do not have.
const NOWHERE: usize = 1 << 20;

/// Initial value of the PKRU register, which allows only protection key 0 (the kernel's `init_pkru`).
const KEYS_AT_FIRST: [u8; 4] = 0x5555_5554_u32.to_le_bytes();

/// Offset at which the kernel stores the mask of enabled components in an area.
const ENABLED_AT: usize = 464;

/// Offset of the mask of components that are not in their initial state (XSTATE_BV).
const IN_USE_AT: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    fn with(mut area: Vec<u8>, at: usize, value: &[u8]) -> Vec<u8> {
        area[at..at + value.len()].copy_from_slice(value);
        area
    }

    fn used(area: &[u8]) -> u64 {
        Area::of(area).in_use
    }

    const INTEL: (usize, u64) = (2696, 0x2e7);
    const AMD: (usize, u64) = (2440, 0x2e7);
    const AMD_WITHOUT_AVX_512: (usize, u64) = (2440, 0x207);
    const HASWELL: (usize, u64) = (832, 7);
    const OLD: (usize, u64) = (576, 3);
    const ALL_FORMATS: [(usize, u64); 5] = [INTEL, AMD, AMD_WITHOUT_AVX_512, HASWELL, OLD];

    /// Creates the area of a new thread on a CPU with the given format.
    fn fresh((bytes, enabled): (usize, u64)) -> Vec<u8> {
        let fresh = area(bytes, enabled, enabled & KEYS);
        if enabled & KEYS == 0 { fresh } else { with(fresh, bytes - 8, &KEYS_AT_FIRST) }
    }

    #[test]
    fn what_every_processor_has_fits_every_other() {
        for from in ALL_FORMATS {
            // The SSE registers hold data; the AVX registers were used but are zero again.
            let sent = with(fresh(from), 160, b"sixteen bytes...");
            let in_use = (from.1 & (KEYS | AVX)) | 2;
            let sent = with(sent, IN_USE_AT, &in_use.to_le_bytes());
            for to in ALL_FORMATS {
                let own = fresh(to);
                let fitted = fitted(&sent, &own).unwrap();
                assert_eq!((fitted.len(), Area::of(&fitted).enabled), to);
                assert_eq!((&fitted[160..176], used(&fitted) & SSE), (&b"sixteen bytes..."[..], 2));
                assert_eq!(used(&fitted) & !to.1, 0, "{from:?} -> {to:?}");
                if to.1 & KEYS != 0 {
                    assert_eq!((used(&fitted) & KEYS, &fitted[to.0 - 8..]), (KEYS, &own[to.0 - 8..]));
                }
            }
        }
    }

    #[test]
    fn registers_go_to_where_the_other_processor_has_them() {
        let sent = with(area(INTEL.0, INTEL.1, 0x2e7), 576, b"avx");
        let sent = with(with(with(sent, 1088, b"masks"), 1152, b"upper"), 1664, b"more");
        let sent = with(sent, 2688, b"keys");
        let there = fitted(&sent, &fresh(AMD)).unwrap();
        assert_eq!(
            (&there[576..579], &there[832..837], &there[896..901]),
            (&b"avx"[..], &b"masks"[..], &b"upper"[..])
        );
        assert_eq!(
            (&there[1408..1412], &there[2432..2436], used(&there)),
            (&b"more"[..], &b"keys"[..], 0x2e7)
        );
        assert_eq!(fitted(&there, &fresh(INTEL)).unwrap(), sent);
    }

    #[test]
    fn registers_without_a_place_are_refused() {
        let refused = |sent: &[u8], to| fitted(sent, &fresh(to)).unwrap_err().to_string();
        let large = with(area(INTEL.0, INTEL.1, 0x40), 1152, b"upper");
        assert!(refused(&large, AMD_WITHOUT_AVX_512).contains("AVX-512"), "{}", refused(&large, HASWELL));
        let avx = with(area(HASWELL.0, HASWELL.1, 4), 700, b"avx");
        assert!(refused(&avx, OLD).contains("AVX registers"));
        let keys = with(area(AMD.0, AMD.1, KEYS), 2432, b"keys");
        assert!(refused(&keys, HASWELL).contains("keys"));
        // A future component that is unknown today, and an invalid area.
        for strange in [area(INTEL.0 + 64, INTEL.1 | 1 << 20, 1 << 20), area(832, 0, 4)] {
            assert!(refused(&strange, HASWELL).contains("unknown type"));
        }
    }

    #[test]
    fn a_format_that_nobody_knows_has_avx_and_keys_at_least() {
        let sent = with(with(area(840, 0x207, 0x204), 576, b"avx"), 832, &KEYS_AT_FIRST);
        let fitted = fitted(&sent, &fresh(INTEL)).unwrap();
        assert_eq!((&fitted[576..579], &fitted[2688..2692]), (&b"avx"[..], &KEYS_AT_FIRST[..]));
    }

    #[test]
    fn an_old_processor_has_the_first_part_of_an_area() {
        let registers = with(vec![0; 512], 160, b"sse");
        let area = without_xsave(registers);
        assert_eq!((area.len(), used(&area), Area::of(&area).enabled), (576, SSE, SSE));
        assert_eq!(&fitted(&area, &fresh(INTEL)).unwrap()[160..163], b"sse");
    }
}
