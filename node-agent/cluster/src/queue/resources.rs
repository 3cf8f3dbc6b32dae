//! GPUs and other named resources: the devices that nodes declare, and the running tasks that hold them.
//!
//! A claim assigns the devices, and the end of the attempt frees them. Both are replicated, so an assignment survives
//! the restart of any agent, and a device never has two holders.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use transport::NodeId;

use super::{JobSpec, Queue, SpecError, TaskId};

/// The IDs of devices, by the name of their resource.
pub type Devices = BTreeMap<String, Vec<String>>;

/// The devices of all nodes, and their holders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeviceTable {
    declared: BTreeMap<NodeId, Devices>,
    assigned: BTreeMap<TaskId, (NodeId, Devices)>,
}

impl DeviceTable {
    pub(super) fn declare(&mut self, node: NodeId, devices: Devices) {
        if devices.is_empty() {
            self.declared.remove(&node);
        } else {
            self.declared.insert(node, devices);
        }
    }

    /// Chooses free devices of a node for a task. Returns `None` if there are too few.
    pub(super) fn choose(&self, node: NodeId, spec: &JobSpec) -> Option<Devices> {
        let choose = |(name, count): (&String, &u32)| {
            let held = self.held(node, name);
            let free = self.usable(node, name).iter().filter(|id| !held.contains(id.as_str()));
            let ids: Vec<String> = free.take(*count as usize).cloned().collect();
            (ids.len() == *count as usize).then(|| (name.clone(), ids))
        };
        spec.resources.iter().map(choose).collect()
    }

    pub(super) fn assign(&mut self, task: TaskId, node: NodeId, devices: Devices) {
        if !devices.is_empty() {
            self.assigned.insert(task, (node, devices));
        }
    }

    pub(super) fn release(&mut self, task: TaskId) {
        self.assigned.remove(&task);
    }

    fn held(&self, node: NodeId, name: &str) -> BTreeSet<&str> {
        let here = self.assigned.values().filter(|(home, _)| *home == node);
        here.filter_map(|(_, devices)| devices.get(name)).flatten().map(String::as_str).collect()
    }

    /// Returns the declared devices of one resource. There are none while a task holds a device that is no longer
    /// declared, because one of the new IDs may name the same device.
    fn usable(&self, node: NodeId, name: &str) -> &[String] {
        let Some(ids) = self.declared.get(&node).and_then(|devices| devices.get(name)) else { return &[] };
        let declared: BTreeSet<&str> = ids.iter().map(String::as_str).collect();
        if self.held(node, name).is_subset(&declared) { ids.as_slice() } else { &[] }
    }
}

impl Queue {
    /// Returns the devices that a node has declared, if any.
    #[must_use]
    pub fn declared_devices(&self, node: NodeId) -> Option<&Devices> {
        self.devices.declared.get(&node)
    }

    /// Returns how many devices of each resource a node offers, including those that tasks hold.
    #[must_use]
    pub fn device_counts(&self, node: NodeId) -> BTreeMap<String, u32> {
        let names = self.declared_devices(node).into_iter().flat_map(Devices::keys);
        let count = |name: &str| u32::try_from(self.devices.usable(node, name).len()).unwrap_or(u32::MAX);
        names.map(|name| (name.clone(), count(name))).collect()
    }

    /// Returns the number of GPUs that a node has declared, and how many of them tasks hold.
    #[must_use]
    pub fn gpu_counts(&self, node: NodeId) -> (u32, u32) {
        let Some(ids) = self.declared_devices(node).and_then(|devices| devices.get(GPU_RESOURCE)) else {
            return (0, 0);
        };
        let count = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
        (count(ids.len()), count(self.devices.held(node, GPU_RESOURCE).len()))
    }

    /// Returns the devices that a running task holds, if any.
    #[must_use]
    pub fn assigned_devices(&self, task: TaskId) -> Option<&Devices> {
        self.devices.assigned.get(&task).map(|(_, devices)| devices)
    }
}

impl JobSpec {
    /// Returns whether each task holds devices of its home, and therefore never migrates.
    #[must_use]
    pub fn needs_devices(&self) -> bool {
        !self.resources.is_empty()
    }

    /// Returns the number of GPUs of each task.
    #[must_use]
    pub fn gpu_count(&self) -> u32 {
        self.resources.get(GPU_RESOURCE).copied().unwrap_or(0)
    }

    pub(super) fn check_resources(&self) -> Result<(), SpecError> {
        if self.resources.len() > RESOURCES_MAX {
            return Err(SpecError::TooManyResources);
        }
        self.resources.iter().try_for_each(|(name, count)| check_resource(name, *count as usize))
    }
}

/// Formats a number of devices, such as `2 GPUs` or `1 fpga device`.
#[must_use]
pub fn describe_devices(resource: &str, count: u32) -> String {
    let plural = if count == 1 { "" } else { "s" };
    match resource {
        GPU_RESOURCE => format!("{count} GPU{plural}"),
        _ => format!("{count} {resource} device{plural}"),
    }
}

/// Validates the name of a resource, which becomes part of an environment variable's name.
///
/// # Errors
/// [`SpecError::InvalidResourceName`].
pub fn check_resource_name(name: &str) -> Result<(), SpecError> {
    let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let starts_with_letter = name.starts_with(|c: char| c.is_ascii_lowercase());
    if starts_with_letter && name.len() <= RESOURCE_NAME_BYTES_MAX && name.chars().all(is_name_char) {
        return Ok(());
    }
    Err(SpecError::InvalidResourceName(name.chars().take(RESOURCE_NAME_BYTES_MAX).collect()))
}

/// Validates the devices that a node declares.
///
/// # Errors
/// Returns the first problem found.
pub fn check_devices(devices: &Devices) -> Result<(), SpecError> {
    if devices.len() > RESOURCES_MAX {
        return Err(SpecError::TooManyResources);
    }
    let is_id_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ':' | '/');
    let is_valid = |id: &str| (1..=DEVICE_ID_BYTES_MAX).contains(&id.len()) && id.chars().all(is_id_char);
    for (name, ids) in devices {
        check_resource(name, ids.len())?;
        let mut seen = BTreeSet::new();
        if let Some(id) = ids.iter().find(|id| !is_valid(id) || !seen.insert(*id)) {
            return Err(SpecError::InvalidDeviceId(id.chars().take(DEVICE_ID_BYTES_MAX).collect()));
        }
    }
    Ok(())
}

fn check_resource(name: &str, count: usize) -> Result<(), SpecError> {
    check_resource_name(name)?;
    if (1..=DEVICES_MAX).contains(&count) { Ok(()) } else { Err(SpecError::InvalidDeviceCount(name.into())) }
}

/// The name of the resource that `--gpus` requests.
pub const GPU_RESOURCE: &str = "gpu";

/// Maximum number of devices of one resource at one node.
pub const DEVICES_MAX: usize = 256;

/// Maximum number of resources that a node declares or a job requests.
pub(super) const RESOURCES_MAX: usize = 8;

pub(super) const RESOURCE_NAME_BYTES_MAX: usize = 32;

pub(super) const DEVICE_ID_BYTES_MAX: usize = 64;
