//! Restores the [tuning](ProcessTuning) of a process and its threads.
//!
//! The restorer and the threads have only their user's permissions, so the kernel decides what may be set. A setting that it
//! refuses, or that this machine lacks, is left as it is and reported.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::{fs, io};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::scheduling::{self, Attributes};
use machine::user_files::Credentials;
use migration::arrive::restorer::ProcessRestorer;
use migration::leave::home_settings::CAPABILITY_VERSION_3;
use migration::process::batch::SyscallBatch;
use migration::travel::image::Layout;
use migration::travel::protection_keys;
use rustix::process::{Gid, geteuid, getgid, getpriority_process};
use rustix::thread::{sched_getaffinity, sched_setaffinity, set_thread_res_gid};

use super::RestoreError;
use crate::controls::{self, Control, Row};
use crate::description::{Groups, Mask, ProcessTuning, ThreadTuning};

/// Restores the tuning of a tree.
#[derive(Debug, Default)]
pub(super) struct Tuner {
    /// The names of the settings that could not be restored.
    pub(super) lost: BTreeSet<&'static str>,
}

impl Tuner {
    /// Allocates the protection keys. This precedes the mappings, because the kernel takes a key for execute-only memory.
    pub(super) fn allocate_keys(
        &mut self,
        leader: &mut ProcessRestorer<'_>,
        saved: &ProcessTuning,
    ) -> Result<(), RestoreError> {
        self.note(PROTECTION_KEYS, protection_keys::allocate(&mut leader.remote, &saved.protection_keys)?);
        Ok(())
    }

    /// Restores the keys, names and NUMA policies of mappings. This precedes their pages, so that those follow the policies.
    pub(super) fn tune_ranges(
        &mut self,
        leader: &mut ProcessRestorer<'_>,
        (layout, saved): (&Layout, &ProcessTuning),
    ) -> Result<(), RestoreError> {
        for (start, key) in &saved.range_keys {
            let Ok(index) = layout.vmas.binary_search_by_key(start, |vma| vma.start) else { continue };
            let args = [*start, layout.vmas[index].len(), layout.vmas[index].protection.into(), *key];
            self.note(PROTECTION_KEYS, leader.remote.call(libc::SYS_pkey_mprotect, args)?.is_ok());
        }
        for (start, length, name) in &saved.range_names {
            leader.write_scratch(
                0,
                &[&name.as_bytes()[..name.len().min(RANGE_NAME_BYTES_MAX)], &[0]].concat(),
            )?;
            let args =
                [libc::PR_SET_VMA as u64, 0, *start, *length, leader.reserved_region.scratch_address()];
            self.note("names of mappings", leader.remote.call(libc::SYS_prctl, args)?.is_ok());
        }
        for (start, length, policy) in &saved.range_policies {
            leader.write_scratch_words(&policy.nodes.words())?;
            let args =
                [*start, *length, policy.mode.into(), leader.reserved_region.scratch_address(), MAXNODE];
            self.note(NUMA_POLICY, leader.remote.call(libc::SYS_mbind, args)?.is_ok());
        }
        Ok(())
    }

    pub(super) fn tune_process(
        &mut self,
        (pid, leader): (LocalPid, &mut ProcessRestorer<'_>),
        saved: &ProcessTuning,
    ) -> Result<(), RestoreError> {
        let filter = saved.coredump_filter.map(|filter| (format!("{filter:08x}"), filter.to_string()));
        let score = saved.oom_score_adj.map(|score| (score.to_string(), score.to_string()));
        for (name, texts) in [("coredump_filter", filter), ("oom_score_adj", score)] {
            let (Some((shown, written)), path) = (texts, format!("/proc/{pid}/{name}")) else { continue };
            let is_set = procfs::read_text(&path).is_ok_and(|present| present.trim() == shown);
            self.note(name, is_set || fs::write(&path, written).is_ok());
        }
        let any = saved.admits_any_tracer.then_some(libc::PR_SET_PTRACER_ANY);
        if let Some(tracer) = any.or(saved.named_tracer.map(u64::from)) {
            // Without Yama this fails, and is not needed.
            let _ = leader.remote.call(libc::SYS_prctl, [libc::PR_SET_PTRACER as u64, tracer])?;
        }
        self.set_controls(leader, controls::OF_PROCESS.iter(), &saved.controls)
    }

    /// Restores what a thread must set itself. `has_parent` is whether the process's parent is the same as before.
    pub(super) fn tune_thread(
        &mut self,
        thread: &mut ProcessRestorer<'_>,
        (process, saved): (&ProcessTuning, &ThreadTuning),
        has_parent: bool,
    ) -> Result<(), RestoreError> {
        // This comes first, because a change of groups clears the parent-death signal.
        set_roots_groups(thread, process)?;
        if let Some(policy) = &saved.memory_policy {
            thread.write_scratch_words(&policy.nodes.words())?;
            let args = [policy.mode.into(), thread.reserved_region.scratch_address(), MAXNODE];
            self.note(NUMA_POLICY, thread.remote.call(libc::SYS_set_mempolicy, args)?.is_ok());
        }
        // This precedes the securebits, which can forbid it.
        if let Some(sets) = saved.passed_capabilities {
            self.note("inheritable capabilities", pass_capabilities(thread, sets)?);
        }
        let rows =
            controls::OF_THREAD.iter().filter(|row| has_parent || row.control != Control::ParentDeathSignal);
        self.set_controls(thread, rows, &saved.controls)
    }

    /// Restores the scheduling of a thread. This comes last, because an idle thread may take long for each injected call.
    pub(super) fn schedule(&mut self, tid: LocalPid, saved: &ThreadTuning) -> io::Result<()> {
        let task = Some(tid.to_rustix());
        if let Some(cpus) = &saved.cpus {
            // The thread must not leave the CPUs that the restore has been given.
            let is_allowed = sched_getaffinity(task).is_ok_and(|given| Mask::of_cpus(&given).includes(cpus));
            self.note("CPU affinity", is_allowed && sched_setaffinity(task, &cpus.to_cpus()).is_ok());
        }
        if let Some(attributes) = saved.scheduling {
            let attributes = Attributes { nice: getpriority_process(task)?, ..attributes };
            self.note("scheduling policy", scheduling::set_attributes(tid, attributes).is_ok());
        }
        if let Some(priority) = saved.io_priority {
            self.note("I/O priority", scheduling::set_io_priority(tid, priority).is_ok());
        }
        Ok(())
    }

    fn set_controls<'a>(
        &mut self,
        thread: &mut ProcessRestorer<'_>,
        rows: impl Iterator<Item = &'a Row>,
        saved: &BTreeMap<Control, u64>,
    ) -> Result<(), RestoreError> {
        for row in rows {
            if let Some((nr, args)) = saved.get(&row.control).copied().map(row.set) {
                self.note(row.name, thread.remote.call(nr, args)?.is_ok());
            }
        }
        Ok(())
    }

    pub(super) fn note(&mut self, name: &'static str, is_restored: bool) {
        self.lost.extend((!is_restored).then_some(name));
    }
}

fn set_roots_groups(thread: &mut ProcessRestorer<'_>, process: &ProcessTuning) -> Result<(), RestoreError> {
    let Some(groups) = process.groups.as_ref().filter(|_| geteuid().is_root()) else { return Ok(()) };
    if *groups == Groups::own()? {
        return Ok(());
    }
    if groups.supplementary.len() > Groups::SETTABLE_MAX {
        return Err(io::Error::other("the program has more groups than a restore can set").into());
    }
    let list: Vec<u8> = groups.supplementary.iter().flat_map(|gid| gid.to_le_bytes()).collect();
    thread.write_scratch(0, &list)?;
    let mut batch = SyscallBatch::default();
    let args = [groups.supplementary.len() as u64, thread.reserved_region.scratch_address()];
    batch.push_required("setting the groups", libc::SYS_setgroups, args);
    batch.push_required("setting the group", libc::SYS_setresgid, [u64::from(groups.gid); 3]);
    // The change of the group has cleared this flag.
    let args = [libc::PR_SET_DUMPABLE as u64, (!process.controls.contains_key(&Control::Dumpable)).into()];
    batch.push_required("setting the dumpable flag", libc::SYS_prctl, args);
    Ok(batch.run(&mut thread.remote)?)
}

/// Sets the inheritable and the ambient capabilities of a thread, and returns whether it may.
fn pass_capabilities(
    thread: &mut ProcessRestorer<'_>,
    (inheritable, ambient): (u64, u64),
) -> Result<bool, RestoreError> {
    let (header_at, bytes) = (thread.reserved_region.scratch_address(), inheritable.to_le_bytes());
    let sets_at = header_at + 8;
    thread.write_scratch_words(&[CAPABILITY_VERSION_3])?;
    thread.remote.call_checked("reading the capabilities", libc::SYS_capget, [header_at, sets_at])?;
    // Each `struct __user_cap_data_struct` holds one half of the effective, permitted and inheritable sets.
    thread.memory.write_all_at(&bytes[..4], sets_at + 8)?;
    thread.memory.write_all_at(&bytes[4..], sets_at + 20)?;
    let mut is_set = thread.remote.call(libc::SYS_capset, [header_at, sets_at])?.is_ok();
    for capability in (0..64).filter(|capability| ambient >> capability & 1 != 0) {
        let args = [libc::PR_CAP_AMBIENT as u64, libc::PR_CAP_AMBIENT_RAISE as u64, capability];
        is_set &= thread.remote.call(libc::SYS_prctl, args)?.is_ok();
    }
    Ok(is_set)
}

/// Runs `work`, which sets limits of a process. Without `CAP_SYS_RESOURCE`, as in a container, even root needs the process's group as
/// its real one for that.
pub(super) fn with_group_of(pid: LocalPid, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    if !geteuid().is_root() {
        return work();
    }
    let (own, its) = (getgid(), Gid::from_raw(Credentials::of_process(pid)?.gid));
    let set_real = |gid: Gid| set_thread_res_gid(gid, None, None);
    set_real(its)?;
    let result = work();
    set_real(own)?;
    result
}

const NUMA_POLICY: &str = "NUMA policy";
const PROTECTION_KEYS: &str = "protection keys";

const RANGE_NAME_BYTES_MAX: usize = 79;

/// The kernel reads one bit less of a node mask than its argument says.
const MAXNODE: u64 = Mask::BITS as u64 + 1;
