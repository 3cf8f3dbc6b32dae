//! Reads and applies the resource limits that a job inherits from the submitting process.

use std::fs;
use std::io;

use cluster::queue::ResourceLimit;
use rustix::process::{Resource, Rlimit};

/// Reads the resource limits of a process from `/proc/PID/limits`, omitting any that cannot be read.
#[must_use]
pub fn read_process_limits(pid: u32) -> Vec<ResourceLimit> {
    parse_limits(&fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default())
}

fn parse_limits(text: &str) -> Vec<ResourceLimit> {
    let value = |word: Option<&str>| match word? {
        "unlimited" => Some(None),
        digits => digits.parse().ok().map(Some),
    };
    let named = (0..).zip(RLIMIT_NAMES).filter_map(|(resource, (_, name))| {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        let mut words = line.split_whitespace();
        Some(ResourceLimit { resource, soft: value(words.next())?, hard: value(words.next())? })
    });
    named.collect()
}

/// Sets a limit, clamped to this process's hard limit if necessary: the owner's limit may exceed what this machine
/// allows.
pub(super) fn set_limit(limit: &ResourceLimit) -> io::Result<()> {
    let Some((resource, _)) = RLIMIT_NAMES.get(limit.resource as usize) else { return Ok(()) };
    match rustix::process::setrlimit(*resource, Rlimit { current: limit.soft, maximum: limit.hard }) {
        Err(rustix::io::Errno::PERM) => {
            let hard_limit = rustix::process::getrlimit(*resource).maximum;
            // `None` means unlimited.
            let current = limit.soft.into_iter().chain(hard_limit).min();
            Ok(rustix::process::setrlimit(*resource, Rlimit { current, maximum: hard_limit })?)
        }
        result => Ok(result?),
    }
}

/// The setrlimit(2) resources in the order of their kernel numbers, with their names in `/proc/PID/limits`.
const RLIMIT_NAMES: [(Resource, &str); 16] = [
    (Resource::Cpu, "Max cpu time"),
    (Resource::Fsize, "Max file size"),
    (Resource::Data, "Max data size"),
    (Resource::Stack, "Max stack size"),
    (Resource::Core, "Max core file size"),
    (Resource::Rss, "Max resident set"),
    (Resource::Nproc, "Max processes"),
    (Resource::Nofile, "Max open files"),
    (Resource::Memlock, "Max locked memory"),
    (Resource::As, "Max address space"),
    (Resource::Locks, "Max file locks"),
    (Resource::Sigpending, "Max pending signals"),
    (Resource::Msgqueue, "Max msgqueue size"),
    (Resource::Nice, "Max nice priority"),
    (Resource::Rtprio, "Max realtime priority"),
    (Resource::Rttime, "Max realtime timeout"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsed_limits_match_getrlimit() {
        let own = read_process_limits(std::process::id());
        assert_eq!(own.len(), RLIMIT_NAMES.len(), "{own:?}");
        for (limit, (resource, name)) in own.iter().zip(RLIMIT_NAMES) {
            let actual = rustix::process::getrlimit(resource);
            assert_eq!((limit.soft, limit.hard), (actual.current, actual.maximum), "{name}");
        }
    }
}
