//! Reads and applies the resource limits that a job inherits from the submitting process.

use std::io;

use cluster::queue::ResourceLimit;
use machine::procfs::{RESOURCES, ResourceLimits};
use machine::sys::confine;
use rustix::process::Rlimit;

/// Reads the resource limits of a process from `/proc/PID/limits`, omitting any that cannot be read.
#[must_use]
pub fn read_process_limits(pid: u32) -> Vec<ResourceLimit> {
    ResourceLimits::read(pid).map(|limits| list_limits(&limits)).unwrap_or_default()
}

fn list_limits(limits: &ResourceLimits) -> Vec<ResourceLimit> {
    let listed = (0..).zip(RESOURCES).filter_map(|(resource, (name, _))| {
        limits.get(name).map(|limit| ResourceLimit { resource, soft: limit.current, hard: limit.maximum })
    });
    listed.collect()
}

/// Sets a limit, clamped to this process's hard limit if necessary: the owner's limit may exceed what this machine
/// allows.
pub(super) fn set_limit(limit: &ResourceLimit) -> io::Result<()> {
    let Some((resource, _)) = RESOURCES.get(limit.resource as usize) else { return Ok(()) };
    let limit = Rlimit { current: limit.soft, maximum: limit.hard };
    Ok(confine::set_limit_within_hard(None, *resource, limit)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsed_limits_match_getrlimit() {
        let own = read_process_limits(std::process::id());
        assert_eq!(own.len(), RESOURCES.len(), "{own:?}");
        for (limit, (resource, name)) in own.iter().zip(RESOURCES) {
            let actual = rustix::process::getrlimit(resource);
            assert_eq!((limit.soft, limit.hard), (actual.current, actual.maximum), "{name}");
        }
    }
}
