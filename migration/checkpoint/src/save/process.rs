//! Captures the image of a frozen process, and the kernel state that a migration would leave with the deputy.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use machine::pid::{HomePid, LocalPid};
use machine::procfs::{self, RESOURCES, ResourceLimits};
use machine::sys::ptrace::{RESTART_BLOCK, SignalQueue};
use machine::sys::signal::bit;
use migration::cpu;
use migration::leave::capture::{self, CaptureError, read_pending_signals};
use migration::leave::freeze::FrozenProcess;
use migration::leave::home_settings;
use migration::process::call_site::{RecoveryArea, SYSCALL_OPCODE};
use migration::process::memory::{open_memory, read_words};
use migration::process::remote::Injector;
use migration::process::scratch;
use migration::process::tracee::Waiter;
use migration::travel::image::{Layout, ProcessImage};
use migration::travel::usage::PastUsage;
use migration::vdso::Vdso;

use super::semaphores::SemaphoreSets;
use super::tree::inner_id;
use super::{SaveError, sandbox, tuning};
use crate::description::{ProcessSettings, SavedPath, TIMER_ID_MAX, ThreadSettings, Timer};

/// Returns the image, with the IDs that the process sees itself, and the settings. The process is left unchanged.
pub(super) fn capture(
    frozen: &mut FrozenProcess,
    layout: Layout,
    (directory, inode): (SavedPath, u64),
    semaphores: &SemaphoreSets,
    waiter: &Waiter,
) -> Result<(ProcessImage, ProcessSettings), SaveError> {
    let (pid, memory) = (frozen.pid, open_memory(frozen.pid)?);
    let inner =
        |tid: LocalPid| inner_id(tid, "NSpid").map(|inner| (tid.get(), inner)).ok_or(io::ErrorKind::NotFound);
    let inner_tids: Result<HashMap<u32, u32>, _> =
        frozen.threads.iter().map(|thread| inner(thread.task.tid())).collect();
    let inner_tids = inner_tids.map_err(io::Error::from)?;
    check_no_dispatch(frozen, waiter)?;
    check_stop_points(frozen, &memory)?;
    let mut settings =
        ProcessSettings { directory, directory_inode: Some(inode), ..read_settings(frozen, &inner_tids)? };
    let area = RecoveryArea::find_unused(frozen)?;
    let (mut image, setting) = capture::capture_for_checkpoint(frozen, layout, &area, waiter)?;
    let sandbox = sandbox::find_obstacle(frozen, &settings.threads, &area, waiter)?;
    let semaphore = semaphores.find_obstacle(frozen, &memory, &area, waiter)?;
    tuning::read(frozen, &image.layout, &mut settings, (&area, waiter))?;
    let pending = |frozen: &FrozenProcess| -> Vec<u64> {
        frozen
            .threads
            .iter()
            .map(|thread| procfs::signals(thread.task.tid()).unwrap_or_default().pending())
            .collect()
    };
    // A timer that expires in between would be saved as running and as a pending signal too.
    loop {
        let before = pending(frozen);
        frozen
            .inject_in_leader(&area, waiter, |remote| Ok(query_settings(remote, &memory, &mut settings)))??;
        image.pending_signals = read_pending_signals(pid, SignalQueue::Process)?;
        for (thread, saved) in frozen.threads.iter().zip(&mut image.threads) {
            let delivered = thread.signal.filter(|info| !info.is_fault()).map(|info| info.0.to_vec());
            let queued = read_pending_signals(thread.task.tid(), SignalQueue::Thread)?;
            saved.pending_signals = delivered.into_iter().chain(queued).collect();
        }
        if before == pending(frozen) {
            break;
        }
    }
    area.erase()?;
    if let Some(reason) =
        setting.map(|setting| setting.to_string()).or(sandbox.map(str::to_owned)).or(semaphore)
    {
        return Err(SaveError::obstacle(reason));
    }
    if pending(frozen).iter().any(|set| set & bit(libc::SIGSTOP) != 0) {
        return Err(SaveError::obstacle("it is being stopped"));
    }
    for (thread, saved) in frozen.threads.iter().zip(&mut image.threads) {
        let is_eintr = saved.registers.rax.cast_signed() == -i64::from(libc::EINTR);
        if is_eintr && thread.task.registers()?.rax.cast_signed() == RESTART_BLOCK {
            return Err(SaveError::obstacle(RESTARTING_REASON));
        }
        saved.tid = HomePid::new(inner_tids[&thread.task.tid().get()]);
    }
    (image.pid, image.resource_usage) = (HomePid::new(inner_tids[&pid.get()]), PastUsage::default());
    Ok((image, settings))
}

/// Checks that an injected call would reach the kernel.
pub(super) fn check_no_dispatch(frozen: &mut FrozenProcess, waiter: &Waiter) -> Result<(), SaveError> {
    match home_settings::check_no_dispatch(frozen, waiter) {
        Err(CaptureError::HomeSetting(setting)) => Err(SaveError::obstacle(setting.to_string())),
        result => Ok(result?),
    }
}

/// Checks that each thread could continue under another kernel.
fn check_stop_points(frozen: &FrozenProcess, memory: &File) -> Result<(), SaveError> {
    let vdso = Vdso::read(frozen.pid)?;
    for thread in &frozen.threads {
        let (registers, mut code) = (thread.task.registers()?, [0; SYSCALL_OPCODE.len()]);
        let interrupted = cpu::resume_addresses(memory, registers.rsp);
        if interrupted.into_iter().chain([registers.rip]).any(|address| vdso.contains(address)) {
            return Err(SaveError::obstacle("one of its threads keeps running in the kernel's vDSO"));
        }
        let is_at_call = memory.read_exact_at(&mut code, registers.rip).is_ok() && code == SYSCALL_OPCODE;
        if is_at_call && registers.rax & u64::from(u32::MAX) == libc::SYS_restart_syscall.cast_unsigned() {
            return Err(SaveError::obstacle(RESTARTING_REASON));
        }
    }
    Ok(())
}

/// Reads the settings that `/proc` shows.
fn read_settings(
    frozen: &FrozenProcess,
    inner_tids: &HashMap<u32, u32>,
) -> Result<ProcessSettings, SaveError> {
    let pid = frozen.pid;
    let number = |text: String, radix| u32::from_str_radix(text.trim(), radix).map_err(io::Error::other);
    let limits = ResourceLimits::read(pid)?;
    let limits =
        RESOURCES.iter().map(|(resource, _)| limits.get(*resource).map(|both| (both.current, both.maximum)));
    let threads = frozen.threads.iter().map(|thread| read_thread(pid, thread.task.tid()));
    Ok(ProcessSettings {
        umask: number(procfs::status_value(&pid.to_string(), "Umask")?, 8)?,
        personality: number(procfs::read_text(format!("/proc/{pid}/personality"))?, 16)?,
        limits: limits.map(Option::unwrap_or_default).collect(),
        timers: read_timers(pid, inner_tids)?,
        threads: threads.collect::<io::Result<_>>()?,
        ..ProcessSettings::default()
    })
}

fn read_thread(pid: LocalPid, tid: LocalPid) -> io::Result<ThreadSettings> {
    let task = format!("{pid}/task/{tid}");
    let mut name = procfs::read_bytes(format!("/proc/{task}/comm"))?;
    name.pop();
    let nice = rustix::process::getpriority_process(Some(tid.to_rustix()))?;
    let no_new_privs = procfs::status_value(&task, "NoNewPrivs")? != "0";
    Ok(ThreadSettings { name, nice, no_new_privs, ..ThreadSettings::default() })
}

/// Returns the IDs of a process's POSIX timers.
pub(super) fn timer_ids(pid: LocalPid) -> io::Result<Vec<u64>> {
    let text = procfs::read_text(format!("/proc/{pid}/timers"))?;
    Ok(text.lines().filter_map(|line| procfs::parse_status(line, "ID")?.parse().ok()).collect())
}

/// Parses `/proc/PID/timers`; see proc_pid_timers(5).
fn read_timers(pid: LocalPid, inner_tids: &HashMap<u32, u32>) -> Result<Vec<Timer>, SaveError> {
    let text = procfs::read_text(format!("/proc/{pid}/timers"))?;
    let parse = |[id, signal, notify, clock]: &[&str; 4]| {
        let (signal, value) = procfs::parse_status(signal, "signal")?.split_once('/')?;
        let (how, target) = procfs::parse_status(notify, "notify")?.split_once('/')?;
        let (notify, thread) = match (how, target.strip_prefix("tid.")) {
            ("none", _) => (libc::SIGEV_NONE, 0),
            (_, Some(tid)) => (libc::SIGEV_THREAD_ID, *inner_tids.get(&tid.parse().ok()?)?),
            (_, None) => (libc::SIGEV_SIGNAL, 0),
        };
        Some(Timer {
            id: procfs::parse_status(id, "ID")?.parse().ok().filter(|id| *id <= TIMER_ID_MAX)?,
            clock: procfs::parse_status(clock, "ClockID")?.parse().ok()?,
            signal: signal.parse().ok()?,
            value: u64::from_str_radix(value, 16).ok()?,
            notify: notify.unsigned_abs(),
            thread,
            times: [0; 4],
        })
    };
    let timers: Option<Vec<Timer>> =
        text.lines().collect::<Vec<_>>().as_chunks().0.iter().map(parse).collect();
    let mut timers =
        timers.ok_or_else(|| SaveError::obstacle("it has a timer that cannot be created again"))?;
    timers.sort_by_key(|timer| timer.id);
    Ok(timers)
}

/// Adds the settings that only the process itself can query.
fn query_settings(
    remote: &mut Injector<'_>,
    memory: &File,
    settings: &mut ProcessSettings,
) -> Result<(), SaveError> {
    let at = scratch::map(remote, memory)?;
    let mut query = |nr, first: u64| -> Result<[u64; 4], SaveError> {
        remote.call_checked("reading a setting", nr, [first, at])?;
        Ok(read_words(memory, at)?)
    };
    #[expect(clippy::cast_possible_truncation, reason = "the kernel has written an `int`")]
    let int = |[word, ..]: [u64; 4]| word as u32;
    settings.is_subreaper = int(query(libc::SYS_prctl, libc::PR_GET_CHILD_SUBREAPER as u64)?) != 0;
    settings.parent_death_signal = int(query(libc::SYS_prctl, libc::PR_GET_PDEATHSIG as u64)?);
    settings.alarm = query(libc::SYS_getitimer, libc::ITIMER_REAL as u64)?;
    // The kernel starts a periodic timer again only when its signal is taken, and a value of zero would stop it.
    if let [seconds, microseconds, 0, 0] = settings.alarm {
        settings.alarm = [seconds, microseconds, seconds, microseconds];
    }
    for timer in &mut settings.timers {
        timer.times = query(libc::SYS_timer_gettime, timer.id.into())?;
    }
    settings.disables_huge_pages = remote.call(libc::SYS_prctl, [libc::PR_GET_THP_DISABLE as u64])? == Ok(1);
    Ok(scratch::unmap(remote, at)?)
}

/// Only the old kernel knows which call such a thread continues.
const RESTARTING_REASON: &str = "one of its threads is restarting a system call";
