//! Device accounting for the queue. A task with devices stays at its home, so its cores must be free there too.

use cluster::queue::{JobSpec, describe_devices};

use super::{NodeCapacity, WaitReason};

impl NodeCapacity {
    /// Returns a message for each resource of which this node has too few devices in total for one task.
    pub(super) fn device_shortfalls(&self, spec: &JobSpec) -> Vec<String> {
        let shortfall = |(name, needed): (&String, &u32)| {
            let total = self.devices.get(name).copied().unwrap_or(0);
            (total < *needed).then(|| format!("{}, it needs {needed}", describe_devices(name, total)))
        };
        spec.resources.iter().filter_map(shortfall).collect()
    }

    /// Checks that the devices of a task are free at this node.
    pub(super) fn check_free_devices(&self, spec: &JobSpec) -> Result<(), WaitReason> {
        for (name, needed) in &spec.resources {
            let total = self.devices.get(name).copied().unwrap_or(0);
            let free = total.saturating_sub(self.devices_held.get(name).copied().unwrap_or(0));
            if free < *needed {
                let (home, name) = (self.name.clone(), name.clone());
                return Err(WaitReason::HomeLacksDevices { home, name, free, needed: *needed });
            }
        }
        Ok(())
    }

    /// Returns whether a task needs no devices, or its cores are free at this node.
    pub(super) fn has_cores_beside_devices(&self, spec: &JobSpec) -> bool {
        !spec.needs_devices() || spec.cpus == 0 || self.cores_free >= i64::from(spec.cpus)
    }

    pub(super) fn hold_devices(&mut self, spec: &JobSpec) {
        for (name, count) in &spec.resources {
            let held = self.devices_held.entry(name.clone()).or_default();
            *held = held.saturating_add(*count);
        }
    }
}
