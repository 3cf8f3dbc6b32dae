//! Reads the [tuning](crate::description::ProcessTuning) of a frozen process and its threads.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::scheduling::{self, Attributes};
use migration::leave::freeze::FrozenProcess;
use migration::leave::home_settings::is_new_mapping_locked;
use migration::process::call_site::RecoveryArea;
use migration::process::memory::{open_memory, read_words};
use migration::process::remote::Injector;
use migration::process::scratch;
use migration::process::tracee::Waiter;
use migration::travel::image::Layout;
use migration::travel::protection_keys;
use rustix::thread::sched_getaffinity;

use super::{SaveError, credentials};
use crate::controls::{self, Control, Query, Row};
use crate::description::{Mask, MemoryPolicy, ProcessSettings, ThreadTuning};

/// Adds the tuning to the other settings. The process is left unchanged.
pub(super) fn read(
    frozen: &mut FrozenProcess,
    layout: &Layout,
    settings: &mut ProcessSettings,
    (area, waiter): (&RecoveryArea, &Waiter),
) -> Result<(), SaveError> {
    let (pid, process) = (frozen.pid, &mut settings.tuning);
    let score = procfs::read_text(format!("/proc/{pid}/oom_score_adj"))?;
    process.oom_score_adj = Some(score.trim().parse().map_err(io::Error::other)?);
    // A kernel without core dumps lacks this file.
    process.coredump_filter = read_hexadecimal(format!("/proc/{pid}/coredump_filter")).ok();
    process.groups = Some(credentials::groups(pid)?);
    process.range_names = range_names(pid)?;
    for (thread, saved) in frozen.threads.iter().zip(&mut settings.threads) {
        saved.tuning = read_from_outside(thread.task.tid(), settings.personality)?;
    }
    let memory = open_memory(pid)?;
    let at = frozen.inject_in_leader(area, waiter, |remote| scratch::map(remote, &memory))?;
    let reader = Reader { memory, at };
    let read = settings.threads.iter_mut().enumerate().try_for_each(|(index, thread)| {
        let mut query = |remote: &mut Injector<'_>| -> Result<(), SaveError> {
            thread.tuning.controls = reader.controls(remote, controls::OF_THREAD)?;
            thread.tuning.memory_policy = reader.memory_policy(remote, None)?;
            if index == 0 {
                process.controls = reader.controls(remote, controls::OF_PROCESS)?;
                process.range_policies = reader.range_policies(remote, pid, layout)?;
                process.protection_keys = protection_keys::allocated(remote)?;
                let is_allocated = |(_, key): &(u64, u64)| process.protection_keys.contains(key);
                process.range_keys = layout.keys.iter().copied().filter(is_allocated).collect();
            }
            Ok(())
        };
        frozen.inject_in_thread(index, area, waiter, |remote| Ok(query(remote)))?
    });
    let unmapped = frozen.inject_in_leader(area, waiter, |remote| scratch::unmap(remote, at));
    read.and(unmapped.map_err(SaveError::from))
}

/// Reads the settings that the kernel shows to other processes. This helper's own stand for those of a new thread.
fn read_from_outside(tid: LocalPid, first_personality: u32) -> Result<ThreadTuning, SaveError> {
    let personality = read_hexadecimal(format!("/proc/{tid}/personality"))?;
    // The call fails on a machine with more CPUs than a mask holds.
    let affinity = |tid| sched_getaffinity(tid).ok().map(|cpus| Mask::of_cpus(&cpus));
    let is_bound = |cpus: &Mask| affinity(None).is_some_and(|all| !cpus.includes(&all));
    let status = procfs::read_text(format!("/proc/{tid}/status"))?;
    let capabilities = |set| {
        procfs::parse_status(&status, set).and_then(|bits| u64::from_str_radix(bits, 16).ok()).unwrap_or(0)
    };
    Ok(ThreadTuning {
        passed_capabilities: Some((capabilities("CapInh"), capabilities("CapAmb")))
            .filter(|sets| *sets != (0, 0)),
        personality: (personality != first_personality).then_some(personality),
        scheduling: changed_scheduling(
            scheduling::attributes(tid)?,
            scheduling::attributes(LocalPid::own())?,
        ),
        io_priority: scheduling::io_priority(tid).ok().filter(|priority| *priority != 0),
        cpus: affinity(Some(tid.to_rustix())).filter(is_bound),
        ..ThreadTuning::default()
    })
}

/// The kernel reports the default time slice and utilisation limits as if they had been set.
fn changed_scheduling(found: Attributes, usual: Attributes) -> Option<Attributes> {
    let mut saved = Attributes { size: 0, nice: 0, ..found };
    if saved == (Attributes { size: 0, nice: 0, ..usual }) {
        return None;
    }
    if found.period == 0 && found.runtime == usual.runtime {
        saved.runtime = 0;
    }
    if (found.util_min, found.util_max) != (usual.util_min, usual.util_max) {
        saved.flags |= SCHED_FLAG_UTIL_CLAMP;
    }
    Some(saved)
}

fn range_names(pid: LocalPid) -> io::Result<Vec<(u64, u64, String)>> {
    let named = procfs::maps(pid)?.into_iter().filter_map(|map| {
        let name = ["[anon:", "[anon_shmem:"].into_iter().find_map(|prefix| map.name.strip_prefix(prefix))?;
        Some((map.start, map.end - map.start, name.strip_suffix(']')?.to_owned()))
    });
    Ok(named.collect())
}

fn read_hexadecimal(path: String) -> io::Result<u32> {
    u32::from_str_radix(procfs::read_text(path)?.trim(), 16).map_err(io::Error::other)
}

/// Lets threads query their own settings, with the scratch page at `at`.
struct Reader {
    memory: File,
    at: u64,
}

impl Reader {
    fn controls(&self, remote: &mut Injector<'_>, rows: &[Row]) -> Result<BTreeMap<Control, u64>, SaveError> {
        let mut changed = BTreeMap::new();
        for row in rows {
            let value = match row.query {
                Query::Returned(nr, args) => remote.call(nr, args)?.ok(),
                Query::Written(nr, option) => match remote.call(nr, [option, self.at])? {
                    Ok(_) => Some(self.written_int()?.into()),
                    Err(_) => None,
                },
                Query::LockedMapping => Some(is_new_mapping_locked(remote, self.at)?.into()),
            };
            changed.extend(value.filter(|value| (row.is_changed)(*value)).map(|value| (row.control, value)));
        }
        Ok(changed)
    }

    /// Returns the policy of the thread or of the mapping at `address`, unless it is the default.
    fn memory_policy(
        &self,
        remote: &mut Injector<'_>,
        address: Option<u64>,
    ) -> Result<Option<MemoryPolicy>, SaveError> {
        let (nodes_at, flags) = (self.at + 8, address.map_or(0, |_| MPOL_F_ADDR));
        let args = [self.at, nodes_at, Mask::BITS as u64, address.unwrap_or(0), flags];
        // The call fails without NUMA, and under the seccomp filter of a container.
        if remote.call(libc::SYS_get_mempolicy, args)?.is_err() {
            return Ok(None);
        }
        let (mode, nodes) = (self.written_int()?, Mask::new(read_words(&self.memory, nodes_at)?));
        Ok((mode != libc::MPOL_DEFAULT as u32).then_some(MemoryPolicy { mode, nodes }))
    }

    fn range_policies(
        &self,
        remote: &mut Injector<'_>,
        pid: LocalPid,
        layout: &Layout,
    ) -> Result<Vec<(u64, u64, MemoryPolicy)>, SaveError> {
        let listed = match procfs::read_text(format!("/proc/{pid}/numa_maps")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            listed => listed?,
        };
        // A mapping without a policy is listed with that of the first thread.
        let with_policy = |line: &str| {
            let mut words = line.split(' ');
            let start = u64::from_str_radix(words.next()?, 16).ok()?;
            let index = layout.vmas.binary_search_by_key(&start, |vma| vma.start).ok()?;
            (words.next()? != "default").then_some(&layout.vmas[index])
        };
        let mut policies = Vec::new();
        for vma in listed.lines().filter_map(with_policy) {
            let policy = self.memory_policy(remote, Some(vma.start))?;
            policies.extend(policy.map(|policy| (vma.start, vma.len(), policy)));
        }
        Ok(policies)
    }

    #[expect(clippy::cast_possible_truncation, reason = "the kernel has written an `int`")]
    fn written_int(&self) -> io::Result<u32> {
        read_words(&self.memory, self.at).map(|[word]| word as u32)
    }
}

const SCHED_FLAG_UTIL_CLAMP: u64 = 0x60;
const MPOL_F_ADDR: u64 = 2;
