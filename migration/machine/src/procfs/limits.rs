//! The resource limits in `/proc/PID/limits`. Unlike prlimit(2), the file needs no `CAP_SYS_RESOURCE`.

use std::io;

use rustix::process::{Resource, Rlimit};

use super::read_text;
use crate::pid::KernelPid;

/// The resource limits of a process, as they were when they were read.
#[derive(Clone, Debug, derive_more::From)]
pub struct ResourceLimits(String);

impl ResourceLimits {
    /// Reads the limits of a process.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn read(pid: impl KernelPid) -> io::Result<ResourceLimits> {
        read_text(format!("/proc/{pid}/limits")).map(ResourceLimits)
    }

    /// Returns a limit, or `None` if the file lacks it, as that of an exiting process does.
    #[must_use]
    pub fn get(&self, resource: Resource) -> Option<Rlimit> {
        let (_, label) = RESOURCES.iter().find(|(known, _)| *known == resource)?;
        let mut words = self.0.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace();
        let mut next = || match words.next()? {
            "unlimited" => Some(None),
            digits => digits.parse().ok().map(Some),
        };
        Some(Rlimit { current: next()?, maximum: next()? })
    }

    /// Returns a soft limit, or `None` if it is unlimited or unknown.
    #[must_use]
    pub fn soft(&self, resource: Resource) -> Option<u64> {
        self.get(resource)?.current
    }
}

/// Returns one limit of a process, or `None` if it has exited.
#[must_use]
pub fn resource_limit(pid: impl KernelPid, resource: Resource) -> Option<Rlimit> {
    ResourceLimits::read(pid).ok()?.get(resource)
}

/// The setrlimit(2) resources in the order of their kernel numbers, with their names in `/proc/PID/limits`.
pub const RESOURCES: [(Resource, &str); 16] = [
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
