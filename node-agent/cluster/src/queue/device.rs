//! Output paths that all tasks of an array can share, because they are not files.
//!
//! [`Spec::check`] requires `%a` in the output paths of an array. It runs in the replicated state machine, so every
//! release must reach the same result. A device is therefore stored as a resource limit that the kernel does not have.
//! A home that does not know the number skips it, and keeps the output as if no path were given.

use super::{Bytes, ExecEnvironment, ResourceLimit, Spec};

/// The device paths to which all tasks of an array may write their output. Jobs store an index into this list, so
/// entries are only appended.
pub const SHARED_DEVICES: [&str; 3] = ["/dev/null", "/dev/stdout", "/dev/stderr"];

/// Resource limit numbers that the kernel does not have. A job stores under them which of the [`SHARED_DEVICES`] its
/// standard output and standard error go to.
const DEVICE_RESOURCES: [u32; 2] = [(1 << 16) + 1, (1 << 16) + 2];

impl Spec {
    /// Replaces each output path of a task array that is one of the [`SHARED_DEVICES`] with a pseudo resource limit,
    /// because [`Spec::check`] rejects an output path that all tasks share.
    pub fn store_devices(&mut self) {
        if self.array.is_none() {
            return;
        }
        let ExecEnvironment { stdout, stderr, limits, .. } = &mut self.setting;
        for (path, resource) in [stdout, stderr].into_iter().zip(DEVICE_RESOURCES) {
            let found =
                (0..).zip(SHARED_DEVICES).find(|(_, device)| path.as_deref() == Some(device.as_bytes()));
            if let Some((index, _)) = found {
                *path = None;
                limits.push(ResourceLimit { resource, soft: Some(index), hard: Some(index) });
            }
        }
    }

    /// Returns the job's paths for standard output and standard error, including those that [`Spec::store_devices`] has
    /// encoded as resource limits.
    #[must_use]
    pub fn outputs(&self) -> [Option<Bytes>; 2] {
        let ExecEnvironment { stdout, stderr, limits, .. } = &self.setting;
        let device = |resource: u32| {
            let index = limits.iter().find(|limit| limit.resource == resource)?.hard?;
            Some(SHARED_DEVICES.get(usize::try_from(index).ok()?)?.as_bytes().to_vec())
        };
        let [stdout_device, stderr_device] = DEVICE_RESOURCES.map(device);
        [stdout.clone().or(stdout_device), stderr.clone().or(stderr_device)]
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Array, Home};
    use super::*;

    #[test]
    fn stored_devices_pass_the_replicated_check() {
        let mut spec = Spec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any);
        spec.array = Array::with_count(3, None);
        let outputs = [Some(b"/dev/null".to_vec()), Some(b"/dev/stdout".to_vec())];
        [spec.setting.stdout, spec.setting.stderr] = outputs.clone();
        assert!(spec.check().is_err(), "older releases refuse this form");
        spec.store_devices();
        assert_eq!((spec.check(), spec.outputs()), (Ok(()), outputs));
    }
}
