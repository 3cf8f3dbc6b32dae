//! The cluster-wide settings of the queue, which root changes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{JobSpec, Queue, SubmissionRules};
use crate::StorageFormat;

/// The settings of the queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSettings {
    /// The order in which waiting jobs start. [`Queue::order`] returns the one in force.
    pub order: QueueOrder,
    /// Time after which past usage counts half.
    pub half_life_ms: u64,
    /// How long resources are kept idle for the first job in line while one running task is in its way.
    pub reservation_ms: u64,
    /// Whether the memory that a new job reserves is also its limit.
    pub is_memory_a_limit: bool,
    /// Memory that a new job reserves for each task if it requests none.
    pub default_memory_bytes: u64,
    /// The caps of every user except root, unless the user has their own.
    pub default_caps: BTreeMap<CapKind, u64>,
    /// The caps of individual users, by user ID.
    pub user_caps: BTreeMap<u32, BTreeMap<CapKind, u64>>,
    /// The time limits and node labels.
    #[serde(default, with = "transport::wire::added", skip_serializing_if = "crate::format::is_default")]
    pub rules: SubmissionRules,
}

/// The order in which waiting jobs start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueOrder {
    /// The user with the least recent usage goes first.
    FairShare,
    /// The job with the highest priority goes first, and among those the oldest.
    Priority,
}

/// The quantity that a cap limits, summed over the running tasks of one user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CapKind {
    /// Reserved cores, at least one for each task.
    Cpus,
    /// Assigned GPUs.
    Gpus,
    /// Reserved memory, in bytes.
    Memory,
}

/// A change to one setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettingChange {
    /// Sets [`QueueSettings::order`].
    Order(QueueOrder),
    /// Sets [`QueueSettings::half_life_ms`].
    HalfLife(u64),
    /// Sets [`QueueSettings::reservation_ms`].
    Reservation(u64),
    /// Sets [`QueueSettings::is_memory_a_limit`].
    MemoryIsLimit(bool),
    /// Sets [`QueueSettings::default_memory_bytes`].
    DefaultMemory(u64),
    /// Sets or removes a cap.
    Cap {
        /// The user, or `None` for the default.
        uid: Option<u32>,
        /// The quantity to limit.
        kind: CapKind,
        /// The cap, which may be [`UNLIMITED`]. `None` removes it.
        value: Option<u64>,
    },
    /// Sets [`SubmissionRules::default_time_limit_ms`].
    DefaultTimeLimit(Option<u64>),
    /// Sets [`SubmissionRules::longest_time_limit_ms`].
    LongestTimeLimit(Option<u64>),
    /// Gives a label to exactly these nodes.
    Label(String, BTreeSet<String>),
}

impl SettingChange {
    /// Returns the oldest storage format that has all these settings.
    #[must_use]
    pub fn required_format(changes: &[SettingChange]) -> StorageFormat {
        let formats = changes.iter().map(|change| match change {
            SettingChange::DefaultTimeLimit(_)
            | SettingChange::LongestTimeLimit(_)
            | SettingChange::Label(..) => StorageFormat::V3,
            _ => StorageFormat::V2,
        });
        formats.fold(StorageFormat::V2, Ord::max)
    }
}

/// The amounts that count against a user's caps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserLoad {
    /// Reserved cores, at least one for each task.
    pub cpus: u64,
    /// Assigned GPUs.
    pub gpus: u64,
    /// Reserved memory.
    pub memory_bytes: u64,
}

impl UserLoad {
    /// Returns this load with one more task of a job.
    #[must_use]
    pub fn with_task(self, spec: &JobSpec) -> UserLoad {
        UserLoad {
            cpus: self.cpus.saturating_add(spec.cpus.max(1).into()),
            gpus: self.gpus.saturating_add(spec.gpu_count().into()),
            memory_bytes: self.memory_bytes.saturating_add(spec.memory_bytes),
        }
    }

    /// Returns the amount that a cap of this kind limits.
    #[must_use]
    pub fn amount(self, kind: CapKind) -> u64 {
        match kind {
            CapKind::Cpus => self.cpus,
            CapKind::Gpus => self.gpus,
            CapKind::Memory => self.memory_bytes,
        }
    }

    /// Returns the number of cores that fair share charges for this load. A GPU counts as one more core.
    #[must_use]
    pub fn charged_cores(self) -> u64 {
        self.cpus.saturating_add(self.gpus)
    }
}

impl CapKind {
    /// All kinds of cap.
    pub const ALL: [CapKind; 3] = [CapKind::Cpus, CapKind::Gpus, CapKind::Memory];
}

impl Default for QueueSettings {
    fn default() -> QueueSettings {
        QueueSettings {
            order: QueueOrder::FairShare,
            half_life_ms: 24 * HOUR_MS,
            reservation_ms: 4 * HOUR_MS,
            is_memory_a_limit: false,
            default_memory_bytes: 0,
            default_caps: BTreeMap::new(),
            user_caps: BTreeMap::new(),
            rules: SubmissionRules::default(),
        }
    }
}

impl QueueSettings {
    /// Returns the cap that applies to a user, if any.
    #[must_use]
    pub fn cap(&self, uid: u32, kind: CapKind) -> Option<u64> {
        let own = self.user_caps.get(&uid).and_then(|caps| caps.get(&kind));
        let default = self.default_caps.get(&kind).filter(|_| uid != 0);
        own.or(default).copied().filter(|cap| *cap != UNLIMITED)
    }

    /// Returns the kind and value of a cap that one more task would exceed, if the user already runs `load`.
    #[must_use]
    pub fn exceeded_cap(&self, uid: u32, load: UserLoad, spec: &JobSpec) -> Option<(CapKind, u64)> {
        let new = load.with_task(spec);
        let needed = CapKind::ALL.into_iter().filter(|kind| new.amount(*kind) > load.amount(*kind));
        needed
            .filter_map(|kind| Some((kind, self.cap(uid, kind)?)))
            .find(|(kind, cap)| new.amount(*kind) > *cap)
    }

    /// Gives a new job the default memory, and makes its memory a limit if that is set.
    pub fn apply_memory_rules(&self, spec: &mut JobSpec) {
        if spec.memory_bytes == 0 {
            spec.memory_bytes = self.default_memory_bytes;
        }
        if self.is_memory_a_limit && spec.memory_bytes > 0 {
            spec.limit_memory(spec.memory_limit_bytes().unwrap_or(u64::MAX).min(spec.memory_bytes));
        }
    }

    pub(super) fn change(&mut self, change: SettingChange) {
        match change {
            SettingChange::Order(order) => self.order = order,
            SettingChange::HalfLife(ms) => self.half_life_ms = ms,
            SettingChange::Reservation(ms) => self.reservation_ms = ms,
            SettingChange::MemoryIsLimit(is_limit) => self.is_memory_a_limit = is_limit,
            SettingChange::DefaultMemory(bytes) => self.default_memory_bytes = bytes,
            SettingChange::DefaultTimeLimit(ms) => self.rules.default_time_limit_ms = ms,
            SettingChange::LongestTimeLimit(ms) => self.rules.longest_time_limit_ms = ms,
            SettingChange::Label(label, nodes) if nodes.is_empty() => drop(self.rules.labels.remove(&label)),
            SettingChange::Label(label, nodes) => drop(self.rules.labels.insert(label, nodes)),
            SettingChange::Cap { uid, kind, value } => {
                let caps = match uid {
                    Some(uid) => self.user_caps.entry(uid).or_default(),
                    None => &mut self.default_caps,
                };
                caps.remove(&kind);
                caps.extend(value.map(|value| (kind, value)));
                self.user_caps.retain(|_, caps| !caps.is_empty());
            }
        }
    }
}

impl Queue {
    /// Returns the settings.
    #[must_use]
    pub fn settings(&self) -> &QueueSettings {
        &self.settings
    }

    /// Returns the order in force. In storage format 1 it is the only order that all members know.
    #[must_use]
    pub fn order(&self) -> QueueOrder {
        if self.format == StorageFormat::V1 { QueueOrder::Priority } else { self.settings.order }
    }

    /// Returns whether one more task would exceed a cap of its user. The scheduler also checks this, but two homes can
    /// claim tasks at the same moment.
    pub(super) fn would_exceed_cap(&self, uid: u32, spec: &JobSpec) -> bool {
        if CapKind::ALL.into_iter().all(|kind| self.settings.cap(uid, kind).is_none()) {
            return false;
        }
        let own = self.running_tasks().filter(|(_, job, _)| job.owner.uid == uid);
        let load = own.fold(UserLoad::default(), |load, (_, job, _)| load.with_task(&job.spec));
        self.settings.exceeded_cap(uid, load, spec).is_some()
    }
}

/// The value of a user's cap that exempts them from the default.
pub const UNLIMITED: u64 = u64::MAX;

const HOUR_MS: u64 = 3_600_000;
