//! Output paths that all tasks of an array can share, because they are not files.
//!
//! [`JobSpec::check`] requires `%a` in the output paths of an array. It runs in the replicated state machine, so every
//! release must reach the same result. A device is therefore stored as a resource limit that the kernel does not have.
//! A home that does not know the number skips it, and keeps the output as if no path were given.

use super::{ExecEnvironment, JobSpec, OsBytes, ResourceLimit};

/// The device paths to which all tasks of an array may write their output. Jobs store an index into this list, so
/// entries are only appended.
pub const SHAREABLE_OUTPUT_PATHS: [&str; 3] = ["/dev/null", "/dev/stdout", "/dev/stderr"];

/// Resource limit numbers that the kernel does not have. A job stores under them which of the
/// [`SHAREABLE_OUTPUT_PATHS`] its standard output and standard error go to.
const OUTPUT_DEVICE_PSEUDO_RLIMITS: [u32; 2] = [(1 << 16) + 1, (1 << 16) + 2];

impl JobSpec {
    /// Replaces each output path of a task array that is one of the [`SHAREABLE_OUTPUT_PATHS`] with a pseudo resource
    /// limit, because [`JobSpec::check`] rejects an output path that all tasks share.
    pub fn encode_devices_as_rlimits(&mut self) {
        if self.array.is_none() {
            return;
        }
        let ExecEnvironment { stdout, stderr, limits, .. } = &mut self.setting;
        for (path, resource) in [stdout, stderr].into_iter().zip(OUTPUT_DEVICE_PSEUDO_RLIMITS) {
            let mut devices = (0..).zip(SHAREABLE_OUTPUT_PATHS);
            if let Some((index, _)) = devices.find(|(_, device)| path.as_deref() == Some(device.as_bytes())) {
                *path = None;
                limits.push(ResourceLimit { resource, soft: Some(index), hard: Some(index) });
            }
        }
    }

    /// Returns the job's paths for standard output and standard error, including those that
    /// [`JobSpec::encode_devices_as_rlimits`] has encoded as resource limits.
    #[must_use]
    pub fn output_paths(&self) -> [Option<OsBytes>; 2] {
        let ExecEnvironment { stdout, stderr, limits, .. } = &self.setting;
        let device = |resource: u32| {
            let index = limits.iter().find(|limit| limit.resource == resource)?.hard?;
            Some(SHAREABLE_OUTPUT_PATHS.get(usize::try_from(index).ok()?)?.as_bytes().to_vec())
        };
        let [stdout_device, stderr_device] = OUTPUT_DEVICE_PSEUDO_RLIMITS.map(device);
        [stdout.clone().or(stdout_device), stderr.clone().or(stderr_device)]
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Home, TaskArray};
    use super::*;

    #[test]
    fn stored_devices_pass_the_replicated_check() {
        let mut spec = JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any);
        spec.array = TaskArray::with_count(3, None);
        let outputs = [Some(b"/dev/null".to_vec()), Some(b"/dev/stdout".to_vec())];
        [spec.setting.stdout, spec.setting.stderr] = outputs.clone();
        assert!(spec.check().is_err(), "older releases refuse this form");
        spec.encode_devices_as_rlimits();
        assert_eq!((spec.check(), spec.output_paths()), (Ok(()), outputs));
    }
}
