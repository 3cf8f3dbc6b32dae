//! CPU time accounting across nodes. Each kernel counts only its own share, so results are corrected: calls executed at
//! home get the time used on guests added, and local calls the time used on earlier nodes.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::clock;
use machine::sys::wait::Event;
use migration::process::tracee::Stopped;
use migration::travel::image::ProcessImage;
use migration::travel::usage::{CpuUsage, PastUsage, PeakRss};
use syscalls::abi::low_i32;

use super::bodies::Bodies;
use super::process::BodyProcess;
use super::state::{NextState, ThreadLost, ThreadState};
use crate::guest::GuestFamily;
use crate::guest::calls::trap::resume;
use crate::guest::memory::BodyMemory;
use crate::syscall::marshal::Memory;

/// CPU time accounting for a family on this guest, beyond what each live process records itself.
#[derive(Debug, Default)]
pub(crate) struct CpuAccounts {
    /// The accounts of bodies that have exited here, kept until their parent has waited for them at home.
    pub(crate) unreaped: HashMap<HomePid, PastUsage>,
    /// The last readings of the live bodies' CPU clocks, by local PID.
    clock_readings: HashMap<LocalPid, Duration>,
    /// The CPU time that exited bodies used here. The kernel keeps no sum, because their parent never waits for them.
    exited_cpu_time: Duration,
}

impl BodyProcess {
    /// Returns the CPU time that the process has used on all guests so far, including this one.
    pub(crate) fn cpu_time_away(&self) -> CpuUsage {
        // For another process the kernel gives the total exactly, but the user/system split only in ticks.
        let total = clock::cpu_time_ns(self.outer_pid).map_or(0, |ns| ns.unsigned_abs() / 1000);
        let system = match total {
            ..MICROS_PER_TICK => 0,
            _ => procfs::stat_field(self.outer_pid, STAT_STIME_FIELD).unwrap_or(0) * MICROS_PER_TICK,
        };
        self.cpu_account.away + CpuUsage { user: total.saturating_sub(system), system }
    }

    /// Returns the user and system time used on guests by the process and by its children, as monotonic tick counts in
    /// `struct tms` order.
    pub(crate) fn cpu_ticks_away(&self) -> [u64; 4] {
        let PastUsage { away, children_cpu: children, .. } = self.cpu_account;
        let mut ticks =
            [away.user, away.system, children.user, children.system].map(|micros| micros / MICROS_PER_TICK);
        let local_stat = procfs::stat_numbers(self.outer_pid).unwrap_or_default();
        let local_ticks = local_stat.iter().skip(STAT_UTIME_FIELD - 4).take(2);
        ticks.iter_mut().zip(local_ticks).for_each(|(sum, more)| *sum += more);
        ticks
    }
}

impl CpuAccounts {
    /// Reads the CPU clock of a body. It must be read once more just before the body exits.
    fn read_cpu_clock(&mut self, outer_pid: LocalPid) {
        if let Ok(ns) = clock::cpu_time_ns(outer_pid) {
            self.clock_readings.insert(outer_pid, Duration::from_nanos(ns.unsigned_abs()));
        }
    }

    /// Adds the last reading of an exited body's CPU clock to the family's total.
    pub(crate) fn add_exited_body(&mut self, outer_pid: LocalPid) {
        self.exited_cpu_time += self.clock_readings.remove(&outer_pid).unwrap_or_default();
    }

    /// Creates the CPU time account of an arriving process. After an exec it continues the account of the previous
    /// program.
    pub(crate) fn open_account(&mut self, image: &ProcessImage) -> PastUsage {
        let Some(former) = self.unreaped.remove(&image.pid) else { return image.resource_usage.clone() };
        PastUsage { threads: vec![(image.pid, former.cpu_at_home + former.away)], ..former }
    }

    /// Saves the CPU time and peak memory of a body that is about to exit, for the parent's `wait` or for the next
    /// program after an exec.
    pub(crate) fn save_final_usage(&mut self, processes: &BTreeMap<HomePid, BodyProcess>, pid: HomePid) {
        let Some(process) = processes.get(&pid).filter(|process| !process.is_exiting) else { return };
        self.read_cpu_clock(process.outer_pid);
        if self.unreaped.len() >= UNREAPED_ACCOUNTS_MAX {
            // The parents evidently never wait for these children.
            self.unreaped.clear();
        }
        let before = process.cpu_account.peaks;
        let peaks = PeakRss { own: before.own.max(procfs::peak_rss_kib(process.outer_pid)), ..before };
        let away = process.cpu_time_away();
        self.unreaped.insert(pid, PastUsage { away, threads: Vec::new(), peaks, ..process.cpu_account });
    }

    /// Adds the CPU time used on guests to the result of a call that home has executed, if the call reports CPU time.
    pub(crate) fn adjust_forwarded_usage(
        &mut self,
        process: &mut BodyProcess,
        nr: u32,
        args: &[u64; 6],
        result: i64,
    ) -> Option<()> {
        match i64::from(nr) {
            libc::SYS_wait4 if result > 0 => {
                let child = HomePid::new(u32::try_from(result).ok()?);
                let usage = self.collect_child_usage(process, child)?;
                add_usage(process, RemoteAddr::new(args[3]), usage)
            }
            libc::SYS_waitid if result == 0 && low_i32(args[3]) & libc::WNOWAIT == 0 => {
                let (pid_address, mut pid) = (RemoteAddr::new(args[2]).wrapping_add(SI_PID_OFFSET), [0; 4]);
                BodyMemory::new(process).read(pid_address, &mut pid).ok()?;
                let usage = self.collect_child_usage(process, HomePid::new(u32::from_le_bytes(pid)))?;
                add_usage(process, RemoteAddr::new(args[4]), usage)
            }
            libc::SYS_getrusage if result == 0 => {
                let usage = (process.cpu_account.children_cpu, process.cpu_account.peaks.children_kib);
                add_usage(process, RemoteAddr::new(args[1]), usage)
            }
            libc::SYS_times if result >= 0 => {
                let (view, addr, mut raw) = (BodyMemory::new(process), RemoteAddr::new(args[0]), [0; 32]);
                view.read(addr, &mut raw).ok()?;
                for (word, more) in raw.as_chunks_mut().0.iter_mut().zip(process.cpu_ticks_away()) {
                    *word = u64::from_le_bytes(*word).wrapping_add(more).to_le_bytes();
                }
                view.write(addr, &raw).ok()
            }
            _ => None,
        }
    }

    /// Adds a reaped child's CPU time and peak memory (KiB) to its parent's account, and returns them.
    fn collect_child_usage(&mut self, process: &mut BodyProcess, child: HomePid) -> Option<(CpuUsage, u64)> {
        let PastUsage { away, children_cpu: children, peaks, .. } = self.unreaped.remove(&child)?;
        let account = &mut process.cpu_account;
        let peak = peaks.own.max(peaks.children_kib);
        account.children_cpu = account.children_cpu + away + children;
        account.peaks.children_kib = account.peaks.children_kib.max(peak);
        Some((away + children, peak))
    }
}

impl Bodies {
    /// Returns the CPU time in microseconds and the peak memory in KiB of a process whose body has just exited.
    #[must_use]
    pub fn final_usage(&self, pid: HomePid) -> Option<(u64, u64)> {
        let usage = self.cpu_accounts.unreaped.get(&pid)?;
        let CpuUsage { user, system } = usage.cpu_at_home + usage.away;
        Some((user.saturating_add(system), usage.peaks.own))
    }

    /// Returns the CPU time of all bodies that the family has had here.
    pub fn cpu_time(&mut self) -> Duration {
        for process in self.processes.values() {
            self.cpu_accounts.read_cpu_clock(process.outer_pid);
        }
        self.cpu_accounts.exited_cpu_time + self.cpu_accounts.clock_readings.values().sum::<Duration>()
    }
}

impl GuestFamily {
    /// Handles the completion of a local `getrusage` for the process or thread, by adding the time used on earlier
    /// nodes.
    pub(crate) fn on_getrusage_exit(&mut self, tid: HomePid, task: Stopped, event: Event) -> NextState {
        if event != Event::Syscall {
            return self.on_stop(tid, task, event);
        }
        let registers = task.registers()?;
        let process = self.bodies.process_of(tid).ok_or(ThreadLost)?;
        if registers.rax == 0 {
            let before = match low_i32(registers.rdi) {
                libc::RUSAGE_THREAD => self.bodies.threads.get(&tid).ok_or(ThreadLost)?.cpu_on_earlier_nodes,
                _ => process.cpu_account.cpu_at_home + process.cpu_account.away,
            };
            let usage = (before, process.cpu_account.peaks.own);
            add_usage(process, RemoteAddr::new(registers.rsi), usage);
        }
        // A freeze does not wait for threads in this state, so this thread must stop by itself.
        if self.bodies.freeze.is_active {
            Ok(ThreadState::Running(task.resume_to_stop()?))
        } else {
            resume(task, 0)
        }
    }
}

/// Adds the CPU time that a process used on earlier nodes to the times captured for its migration from this one.
pub(crate) fn add_earlier_cpu_time(bodies: &Bodies, pid: HomePid, captured: &mut PastUsage) {
    let Some(BodyProcess { cpu_account: account, .. }) = bodies.processes.get(&pid) else { return };
    let earlier_time = |tid: &HomePid| bodies.threads.get(tid).map(|thread| thread.cpu_on_earlier_nodes);
    let threads = captured.threads.iter().filter_map(|(tid, time)| Some((*tid, earlier_time(tid)? + *time)));
    let threads = threads.collect();
    let peaks = PeakRss { own: account.peaks.own.max(captured.peaks.own), ..account.peaks };
    *captured = PastUsage { away: account.away + captured.away, threads, peaks, ..*account };
}

/// Adds to the times of the `struct rusage` at this address, if there is one, and raises `ru_maxrss`, which follows
/// them.
fn add_usage(process: &BodyProcess, addr: RemoteAddr, (time, peak): (CpuUsage, u64)) -> Option<()> {
    let (view, mut raw) = (BodyMemory::new(process), [0; 40]);
    view.read(addr, &mut raw).ok()?;
    let mut usage = (CpuUsage::from_rusage(raw.first_chunk()?) + time).to_rusage();
    usage.extend(u64::from_le_bytes(*raw.last_chunk()?).max(peak).to_le_bytes());
    view.write(addr, &usage).ok()
}

/// Microseconds per clock tick: `USER_HZ` is 100 on x86_64.
const MICROS_PER_TICK: u64 = 10_000;

/// Fields of `/proc/PID/stat`, proc_pid_stat(5).
const STAT_UTIME_FIELD: usize = 14;
const STAT_STIME_FIELD: usize = 15;

/// Offset of `si_pid` in a `siginfo_t`.
const SI_PID_OFFSET: u64 = 16;

/// Maximum number of saved accounts of children that have not been waited for.
const UNREAPED_ACCOUNTS_MAX: usize = 4096;
