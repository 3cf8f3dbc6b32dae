//! Process state that is not part of the image. The image format is fixed, because older versions could not decode new
//! fields. This state is sent before the image, as named attributes, between wardens that support supplements.

use std::ops::{Add, Range};

use serde::{Deserialize, Serialize};
use transport::Capabilities;

use crate::process::limits::Limits;
use crate::travel::image::{FamilyImage, Hints, Layout, ProcessImage};

/// The additional state of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Supplement {
    /// CPU time that the process has used.
    pub account: CpuAccount,
    /// Resource limits on the process's memory. Only home sends them.
    pub limits: Option<Limits>,
    /// Whether the process may use the AMX tile registers, a permission that it must request with arch_prctl(2).
    pub may_use_tiles: bool,
    /// The process's shared mappings that are not writable. Only home sends them.
    pub read_only: Vec<Range<u64>>,
}

/// CPU time used on earlier nodes, which the destination's kernel does not know about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuAccount {
    /// CPU time used before the process left home.
    pub at_home: CpuUsage,
    /// CPU time used on guests since the process left home.
    pub away: CpuUsage,
    /// CPU time used on guests by children that the process has waited for.
    pub children: CpuUsage,
    /// CPU time used on all nodes, by thread ID.
    pub threads: Vec<(u32, CpuUsage)>,
    /// Peak memory usage, which is sent as a separate attribute.
    #[serde(skip)]
    pub peaks: PeakRss,
}

/// The largest resident set sizes in KiB, as in `ru_maxrss`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeakRss {
    /// Peak of the process on earlier nodes.
    pub own: u64,
    /// The peak of the children that it has waited for at guests.
    pub children: u64,
}

/// CPU time in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuUsage {
    /// Time in user mode.
    pub user: u64,
    /// Time in kernel mode.
    pub system: u64,
}

impl CpuUsage {
    /// Decodes `ru_utime` and `ru_stime` from the start of a `struct rusage`.
    #[must_use]
    pub fn from_usage(raw: &[u8; 32]) -> CpuUsage {
        let word = |at: usize| u64::from_le_bytes(raw.as_chunks().0[at]);
        let micros = |at| word(at).saturating_mul(MICROS_PER_SECOND).saturating_add(word(at + 1));
        CpuUsage { user: micros(0), system: micros(2) }
    }

    /// Encodes the times as `ru_utime` and `ru_stime`.
    #[must_use]
    pub fn to_usage(self) -> Vec<u8> {
        let CpuUsage { user, system } = self;
        [
            user / MICROS_PER_SECOND,
            user % MICROS_PER_SECOND,
            system / MICROS_PER_SECOND,
            system % MICROS_PER_SECOND,
        ]
        .map(u64::to_le_bytes)
        .concat()
    }
}

/// The addition saturates, because peers and programs can supply arbitrary values.
impl Add for CpuUsage {
    type Output = CpuUsage;

    fn add(self, other: CpuUsage) -> CpuUsage {
        CpuUsage {
            user: self.user.saturating_add(other.user),
            system: self.system.saturating_add(other.system),
        }
    }
}

impl FamilyImage {
    /// Encodes the supplement of each process, in the order of the processes.
    #[must_use]
    pub fn supplements(&self) -> Vec<Capabilities> {
        let encode = |process: &ProcessImage| {
            let Supplement { account, limits, may_use_tiles, read_only } = &process.supplement;
            let attributes =
                Capabilities::default().with(PEAKS, &account.peaks).with(HINTS, &hints(&process.layout));
            let attributes = attributes.with(READ_ONLY, read_only);
            attributes.with(ACCOUNT, account).with(LIMITS, limits).with(TILES, may_use_tiles)
        };
        self.processes.iter().map(encode).collect()
    }

    /// Applies the supplements that were received before the image. Missing attributes get their defaults.
    pub fn apply_supplements(&mut self, received: &[Capabilities]) {
        for (process, attributes) in self.processes.iter_mut().zip(received) {
            process.supplement = Supplement {
                account: attributes.get(ACCOUNT).unwrap_or_default(),
                limits: attributes.get(LIMITS).unwrap_or_default(),
                may_use_tiles: attributes.get(TILES).unwrap_or_default(),
                read_only: attributes.get(READ_ONLY).unwrap_or_default(),
            };
            process.supplement.account.peaks = attributes.get(PEAKS).unwrap_or_default();
            for (index, hints) in attributes.get::<Vec<(u32, Hints)>>(HINTS).unwrap_or_default() {
                if let Some(vma) = process.layout.vmas.get_mut(index as usize) {
                    vma.advice.hints = hints;
                }
            }
        }
    }
}

/// Returns the `madvise` hints of the mappings that have any, with each mapping's index.
fn hints(layout: &Layout) -> Vec<(u32, Hints)> {
    let all = (0..).zip(layout.vmas.iter().map(|vma| vma.advice.hints));
    all.filter(|(_, hints)| *hints != Hints::default()).collect()
}

const ACCOUNT: &str = "account";
const HINTS: &str = "hints";
const PEAKS: &str = "peaks";
const LIMITS: &str = "limits";
const READ_ONLY: &str = "read-only";
const TILES: &str = "tiles";

/// Microseconds per second.
const MICROS_PER_SECOND: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use transport::wire;

    use super::*;

    #[test]
    fn the_supplement_is_sent_separately_from_the_image() {
        let account = CpuAccount { away: CpuUsage { user: 7, system: 3 }, ..CpuAccount::default() };
        let supplement = Supplement {
            account,
            limits: Limits::read(std::process::id()).ok(),
            may_use_tiles: true,
            read_only: vec![0x1000..0x3000, 0x5000..0x6000],
        };
        let sent = FamilyImage { processes: vec![ProcessImage { supplement, ..ProcessImage::default() }] };
        let mut bytes = Vec::new();
        wire::encode(&sent, &mut bytes).unwrap();
        let mut received: FamilyImage = wire::decode(&bytes).unwrap();
        assert_eq!(received.processes, [ProcessImage::default()]);
        received.apply_supplements(&sent.supplements());
        assert_eq!(received, sent);
    }
}
