//! A program's memory resource limits (setrlimit(2)), which apply on whichever node it runs.

use std::io;

use rustix::process::{Resource, Rlimit, prlimit};
use serde::{Deserialize, Serialize};

use machine::pid::LocalPid;
use machine::procfs;

/// The limits on address space, data, stack and locked memory. All other limits apply only at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits([SoftHardLimit; 4]);

/// A soft and a hard limit in bytes; `None` means unlimited.
pub type SoftHardLimit = (Option<u64>, Option<u64>);

impl Limits {
    /// Reads the limits of a process at home. With `CAP_IPC_LOCK`, locked memory counts as unlimited.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn read(pid: LocalPid) -> io::Result<Limits> {
        let Limits(mut limits) = Limits::read_from_proc(pid)?;
        let capabilities = procfs::status_value(&pid.to_string(), "CapEff")?;
        if u64::from_str_radix(&capabilities, 16).is_ok_and(|bits| bits & CAP_IPC_LOCK_BIT != 0) {
            limits[MEMLOCK_INDEX] = (None, None);
        }
        Ok(Limits(limits))
    }

    fn read_from_proc(pid: LocalPid) -> io::Result<Limits> {
        let limits = procfs::ResourceLimits::read(pid)?;
        let limit =
            |resource| limits.get(resource).map_or((None, None), |limit| (limit.current, limit.maximum));
        Ok(Limits(MEM_RLIMITS.map(limit)))
    }

    /// Records a limit that the program has set. Resources other than these four are ignored.
    pub fn set(&mut self, resource: u64, limit: SoftHardLimit) {
        if let Some(at) = MEM_RLIMITS.iter().position(|known| *known as u64 == resource) {
            self.0[at] = limit;
        }
    }

    /// Applies the soft limits to a local process, raising its hard limits if necessary and permitted. Calls that read
    /// or change limits are still answered by home.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn apply(&self, pid: LocalPid) -> io::Result<()> {
        let existing = Limits::read_from_proc(pid)?;
        for ((resource, (wanted, _)), (_, hard)) in MEM_RLIMITS.into_iter().zip(self.0).zip(existing.0) {
            let set =
                |current, maximum| prlimit(Some(pid.to_rustix()), resource, Rlimit { current, maximum });
            let is_within = hard.is_none_or(|hard| wanted.is_some_and(|wanted| wanted <= hard));
            if is_within {
                set(wanted, hard)?;
            } else if set(wanted, wanted).is_err() {
                set(hard, hard)?;
            }
        }
        Ok(())
    }

    /// Returns whether a local process may lock `more` additional bytes, or already has the same lock limit as at home.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn may_lock(&self, pid: LocalPid, more: u64) -> io::Result<bool> {
        let local_limit = Limits::read_from_proc(pid)?.0[MEMLOCK_INDEX].0;
        let locked = procfs::status_value(&pid.to_string(), "VmLck")?;
        let locked = locked.split(' ').next().and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) << 10;
        Ok(local_limit == self.0[MEMLOCK_INDEX].0
            || local_limit.is_none_or(|local_limit| locked.saturating_add(more) <= local_limit))
    }
}

const MEM_RLIMITS: [Resource; 4] = [Resource::As, Resource::Data, Resource::Stack, Resource::Memlock];
const MEMLOCK_INDEX: usize = 3;
/// `CAP_IPC_LOCK`.
const CAP_IPC_LOCK_BIT: u64 = 1 << 14;

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn limits_are_read_and_applied() {
        let start = |script| {
            Command::new("sh")
                .args(["-c", script])
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .spawn()
                .expect("sh")
        };
        let mut limited = start("ulimit -Sv 1000000; ulimit -Ss 1024; read word");
        let mut other = start("read word");
        let wanted = |limits: &Limits| limits.0[0].0 == Some(1_024_000_000) && limits.0[2].0 == Some(1 << 20);
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(20);
        let mut limits = Limits::read(LocalPid::new(limited.id())).expect("cannot read the child's limits");
        while !wanted(&limits) {
            assert!(std::time::Instant::now() < deadline, "{limits:?}");
            limits = Limits::read(LocalPid::new(limited.id())).expect("cannot read the child's limits");
        }
        limits.set(libc::RLIMIT_DATA.into(), (Some(1 << 30), None));
        limits.set(libc::RLIMIT_NOFILE.into(), (Some(1), None));
        limits.apply(LocalPid::new(other.id())).expect("cannot set the child's limits");
        let imposed = Limits::read(LocalPid::new(other.id())).expect("cannot read the child's limits");
        let soft = |limits: Limits| limits.0.map(|(soft, _)| soft);
        assert_eq!(soft(imposed)[..3], soft(limits)[..3]);
        assert!(limits.may_lock(LocalPid::new(other.id()), 4096).expect("cannot read the child's limits"));
        for child in [&mut limited, &mut other] {
            drop(child.stdin.take());
            child.wait().expect("cannot reap the child");
        }
    }
}
