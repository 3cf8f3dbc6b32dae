//! Process state that is not part of the image. The image format is fixed, because older versions could not decode new
//! fields. This state is sent before the image, as named attributes, between wardens that support supplements.

use std::ops::{Add, Range};

use serde::{Deserialize, Serialize};
use transport::Facts;

use crate::process::limits::Limits;
use crate::travel::image::{FamilyImage, Hints, Layout, ProcessImage};

/// The additional state of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Supplement {
    /// CPU time that the process has used.
    pub account: Account,
    /// Resource limits on the process's memory. Only home sends them.
    pub limits: Option<Limits>,
    /// Whether the process may use the AMX tile registers, a permission that it must request with arch_prctl(2).
    pub may_use_tiles: bool,
    /// Its shared mappings that are not writable. Only home sends them.
    pub read_only: Vec<Range<u64>>,
}

/// CPU time used on earlier nodes, which the destination's kernel does not know about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// CPU time used before the process left home.
    pub at_home: Spent,
    /// CPU time used on guests since the process left home.
    pub away: Spent,
    /// CPU time used on guests by children that the process has waited for.
    pub children: Spent,
    /// CPU time used on all nodes, by thread ID.
    pub threads: Vec<(u32, Spent)>,
    /// Peak memory usage, which is sent as a separate attribute.
    #[serde(skip)]
    pub peaks: Peaks,
}

/// The largest resident set sizes in KiB, as in `ru_maxrss`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peaks {
    /// Peak of the process on earlier nodes.
    pub own: u64,
    /// The peak of the children that it has waited for at guests.
    pub children: u64,
}

/// CPU time in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spent {
    /// Time in user mode.
    pub user: u64,
    /// Time in kernel mode.
    pub system: u64,
}

impl Spent {
    /// Decodes `ru_utime` and `ru_stime` from the start of a `struct rusage`.
    #[must_use]
    pub fn from_usage(raw: &[u8; 32]) -> Spent {
        let word = |at: usize| u64::from_le_bytes(raw.as_chunks().0[at]);
        let micros = |at| word(at).saturating_mul(MICROS).saturating_add(word(at + 1));
        Spent { user: micros(0), system: micros(2) }
    }

    /// Encodes the times as `ru_utime` and `ru_stime`.
    #[must_use]
    pub fn to_usage(self) -> Vec<u8> {
        let Spent { user, system } = self;
        [user / MICROS, user % MICROS, system / MICROS, system % MICROS].map(u64::to_le_bytes).concat()
    }
}

/// The addition saturates, because peers and programs can supply arbitrary values.
impl Add for Spent {
    type Output = Spent;

    fn add(self, other: Spent) -> Spent {
        Spent { user: self.user.saturating_add(other.user), system: self.system.saturating_add(other.system) }
    }
}

impl FamilyImage {
    /// Encodes the supplement of each process, in the order of the processes.
    #[must_use]
    pub fn supplements(&self) -> Vec<Facts> {
        let tell = |process: &ProcessImage| {
            let Supplement { account, limits, may_use_tiles, read_only } = &process.supplement;
            let facts = Facts::default().with(PEAKS, &account.peaks).with(HINTS, &hints(&process.layout));
            let facts = facts.with(READ_ONLY, read_only);
            facts.with(ACCOUNT, account).with(LIMITS, limits).with(TILES, may_use_tiles)
        };
        self.processes.iter().map(tell).collect()
    }

    /// Applies the supplements that were received before the image. Missing attributes get their defaults.
    pub fn supplement(&mut self, told: &[Facts]) {
        for (process, facts) in self.processes.iter_mut().zip(told) {
            process.supplement = Supplement {
                account: facts.get(ACCOUNT).unwrap_or_default(),
                limits: facts.get(LIMITS).unwrap_or_default(),
                may_use_tiles: facts.get(TILES).unwrap_or_default(),
                read_only: facts.get(READ_ONLY).unwrap_or_default(),
            };
            process.supplement.account.peaks = facts.get(PEAKS).unwrap_or_default();
            for (index, hints) in facts.get::<Vec<(u32, Hints)>>(HINTS).unwrap_or_default() {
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
const MICROS: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use transport::wire;

    use super::*;

    #[test]
    fn it_travels_beside_the_image_and_not_in_it() {
        let account = Account { away: Spent { user: 7, system: 3 }, ..Account::default() };
        let supplement = Supplement {
            account,
            limits: Limits::of(std::process::id()).ok(),
            may_use_tiles: true,
            read_only: vec![0x1000..0x3000, 0x5000..0x6000],
        };
        let sent = FamilyImage { processes: vec![ProcessImage { supplement, ..ProcessImage::default() }] };
        let mut bytes = Vec::new();
        wire::encode(&sent, &mut bytes).unwrap();
        let mut received: FamilyImage = wire::decode(&bytes).unwrap();
        assert_eq!(received.processes, [ProcessImage::default()]);
        received.supplement(&sent.supplements());
        assert_eq!(received, sent);
    }
}
