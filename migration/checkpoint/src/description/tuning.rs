//! The settings that most programs only inherit: scheduling, memory policies, groups, and the options of prctl(2).

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use machine::sys::scheduling::Attributes;
use rustix::thread::CpuSet;
use serde::{Deserialize, Serialize};

use crate::controls::Control;

/// The settings of a process. Format 1 has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProcessTuning {
    pub(crate) groups: Option<Groups>,
    pub(crate) oom_score_adj: Option<i32>,
    pub(crate) coredump_filter: Option<u32>,
    pub(crate) controls: BTreeMap<Control, u64>,
    /// The start, length and policy of each mapping that has one from mbind(2).
    pub(crate) range_policies: Vec<(u64, u64, MemoryPolicy)>,
    /// The sorted starts of the mappings with `MAP_DROPPABLE`, whose content is not saved.
    pub(crate) droppable: Vec<u64>,
    /// The start, length and name of each mapping that has one from `PR_SET_VMA`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) range_names: Vec<(u64, u64, String)>,
    /// The protection keys that the process has allocated.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) protection_keys: BTreeSet<u64>,
    /// The start of each mapping that has one of those keys, and the key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) range_keys: Vec<(u64, u64)>,
    /// Whether it has set `PR_SET_PTRACER_ANY`, as MPI libraries do.
    #[serde(skip_serializing_if = "is_unset")]
    pub(crate) admits_any_tracer: bool,
    /// The PID of the process of the tree that may trace it, together with its descendants.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) named_tracer: Option<u32>,
}

/// The settings in which a thread differs from a new one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ThreadTuning {
    /// Set if it is not that of the first thread.
    pub(crate) personality: Option<u32>,
    pub(crate) scheduling: Option<Attributes>,
    pub(crate) io_priority: Option<u64>,
    /// The CPU affinity, if the thread has been bound.
    pub(crate) cpus: Option<Mask>,
    pub(crate) memory_policy: Option<MemoryPolicy>,
    /// The inheritable and the ambient capabilities, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) passed_capabilities: Option<(u64, u64)>,
    pub(crate) controls: BTreeMap<Control, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Groups {
    pub(crate) gid: u32,
    pub(crate) supplementary: Vec<u32>,
}

impl Groups {
    /// Maximum number of supplementary groups that a restore can set, which fill its scratch page.
    pub(crate) const SETTABLE_MAX: usize = 1024;

    pub(crate) fn own() -> rustix::io::Result<Groups> {
        let supplementary = rustix::process::getgroups()?.into_iter().map(|gid| gid.as_raw()).collect();
        Ok(Groups { gid: rustix::process::getegid().as_raw(), supplementary })
    }

    /// Returns what a process with the groups `other` lacks of these, as the words after "it has".
    pub(crate) fn missing_in(&self, other: &Groups) -> Option<String> {
        if self.gid != other.gid {
            return Some(format!("the primary group {}", self.gid));
        }
        let is_missing = |gid: &&u32| **gid != other.gid && !other.supplementary.contains(gid);
        let missing = self.supplementary.iter().filter(is_missing).join(", ");
        (!missing.is_empty()).then(|| format!("the supplementary group {missing}"))
    }
}

/// A NUMA policy, as get_mempolicy(2) returns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemoryPolicy {
    /// The `MPOL_*` mode with its flags.
    pub(crate) mode: u32,
    pub(crate) nodes: Mask,
}

/// A set of CPUs or NUMA nodes, as the kernel's words without the trailing zeros.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Mask(Vec<u64>);

impl Mask {
    pub(crate) const WORDS: usize = 16;
    pub(crate) const BITS: usize = 64 * Mask::WORDS;

    pub(crate) fn new(words: [u64; Mask::WORDS]) -> Mask {
        Mask(words[..words.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1)].to_vec())
    }

    pub(crate) fn words(&self) -> [u64; Mask::WORDS] {
        std::array::from_fn(|index| self.0.get(index).copied().unwrap_or(0))
    }

    pub(crate) fn includes(&self, other: &Mask) -> bool {
        self.words().into_iter().zip(other.words()).all(|(own, its)| its & !own == 0)
    }

    pub(crate) fn of_cpus(cpus: &CpuSet) -> Mask {
        let word = |index: usize| (0..64).map(|bit| u64::from(cpus.is_set(64 * index + bit)) << bit).sum();
        Mask::new(std::array::from_fn(word))
    }

    pub(crate) fn to_cpus(&self) -> CpuSet {
        let (mut cpus, words) = (CpuSet::new(), self.words());
        (0..Mask::BITS).filter(|cpu| words[cpu / 64] >> (cpu % 64) & 1 != 0).for_each(|cpu| cpus.set(cpu));
        cpus
    }
}

pub(super) fn is_unset<T: Default + PartialEq>(tuning: &T) -> bool {
    *tuning == T::default()
}
