//! What belongs to a process beside its image. An image cannot grow, since earlier versions could not read it: this travels
//! before it, as named facts, between wardens that know of supplements.

use std::ops::{Add, Range};

use serde::{Deserialize, Serialize};
use transport::Facts;

use crate::process::limits::Limits;
use crate::travel::image::{FamilyImage, Hints, Layout, ProcessImage};

/// Of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Supplement {
    /// The processor time that it has used.
    pub account: Account,
    /// Those on its memory. Home alone tells them.
    pub limits: Option<Limits>,
    /// The kernel lets it use the tile registers of AMX, which a process has to ask for (arch_prctl(2)).
    pub may_use_tiles: bool,
    /// Its shared mappings that are not writable. Only home sends them.
    pub read_only: Vec<Range<u64>>,
}

/// Processor time that the kernel of the next node knows nothing of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// Until the process left home.
    pub at_home: Spent,
    /// At guests since then.
    pub away: Spent,
    /// At guests, by the children that it has waited for.
    pub children: Spent,
    /// Anywhere, by thread id.
    pub threads: Vec<(u32, Spent)>,
    /// Travels as a fact of its own.
    #[serde(skip)]
    pub peaks: Peaks,
}

/// The largest resident set sizes in KiB, as in `ru_maxrss`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peaks {
    /// The peak of the process at former nodes.
    pub own: u64,
    /// The peak of the children that it has waited for at guests.
    pub children: u64,
}

/// Processor time in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spent {
    /// In the program's own code.
    pub user: u64,
    /// In the kernel.
    pub system: u64,
}

impl Spent {
    /// From the two times at the start of a `struct rusage`.
    #[must_use]
    pub fn from_usage(raw: &[u8; 32]) -> Spent {
        let word = |at: usize| u64::from_le_bytes(raw.as_chunks().0[at]);
        let micros = |at| word(at).saturating_mul(MICROS).saturating_add(word(at + 1));
        Spent { user: micros(0), system: micros(2) }
    }

    /// As those two times.
    #[must_use]
    pub fn to_usage(self) -> Vec<u8> {
        let Spent { user, system } = self;
        [user / MICROS, user % MICROS, system / MICROS, system % MICROS].map(u64::to_le_bytes).concat()
    }
}

/// Peers and programs may tell any number.
impl Add for Spent {
    type Output = Spent;

    fn add(self, other: Spent) -> Spent {
        Spent { user: self.user.saturating_add(other.user), system: self.system.saturating_add(other.system) }
    }
}

impl FamilyImage {
    /// Those of all processes, in their order.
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

    /// Takes in what was told before the image; a process does without what is missing.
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

/// The mappings that have hints, by their index.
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

/// In a second.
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
