//! Remembers which process has forked which, so that an event can be attributed after its process has been reaped.
//!
//! The kernel reports forks and exits to a perf event on each CPU, which counts nothing. Unlike the process connector, that also
//! works in a PID or network namespace.

use std::collections::{HashMap, VecDeque};
use std::mem::MaybeUninit;
use std::num::NonZeroU32;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use machine::sys::pidfd;
use migration::leave::cpu_number::cpu_number_limit;
use parking_lot::Mutex;
use perf_event::data::Record;
use perf_event::events::Software;
use perf_event::{Builder, Sampler};
use rustix::event::epoll;

/// The forks since the agent has started. The default knows none.
#[derive(Debug, Default)]
pub(super) struct Forks {
    rings: Option<Rings>,
    parents: Parents,
}

/// The kernel's buffers, one for each CPU.
#[derive(derive_more::Debug)]
struct Rings {
    /// Each with its running time at the last check.
    #[debug(skip)]
    samplers: Vec<(Sampler, Duration)>,
    /// An epoll instance that is ready when one of them is filling up.
    wakeups: Arc<OwnedFd>,
    online_cpus: String,
    checked_at: Instant,
}

/// The parents of the processes that are alive or have exited recently.
#[derive(Debug, Default)]
struct Parents {
    /// The parent and the time of the fork, by PID.
    forked: HashMap<u32, (u32, u64)>,
    /// PIDs with the times of their exits, oldest first.
    exited: VecDeque<(u32, u64)>,
}

impl Forks {
    /// Starts following forks, with a thread that reads the kernel's buffers before they are full.
    pub(super) fn watch() -> io::Result<Arc<Mutex<Forks>>> {
        let wakeups = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        let rings = Some(Rings::open(Arc::clone(&wakeups))?);
        let forks = Arc::new(Mutex::new(Forks { rings, parents: Parents::default() }));
        let own = Arc::clone(&forks);
        std::thread::Builder::new().name("forks".into()).spawn(move || {
            let mut events = [MaybeUninit::uninit()];
            while rustix::io::retry_on_intr(|| epoll::wait(&wakeups, &mut events, None).map(drop)).is_ok() {
                own.lock().read();
            }
        })?;
        Ok(forks)
    }

    /// Returns the PID of the process that has forked this one, unless that PID has been reused.
    pub(super) fn parent_of(&mut self, pid: u32) -> Option<u32> {
        self.read();
        self.parents.of(pid)
    }

    /// Makes the parent of a living process unknown.
    pub(super) fn forget(&mut self, pid: u32) {
        self.read();
        self.parents.forked.remove(&pid);
    }

    fn read(&mut self) {
        if let Some(stale) = self.rings.take_if(|rings| !rings.cover_all_cpus()) {
            let warn = |error| tracing::warn!("cannot follow forks after a change of CPUs: {error}");
            *self =
                Forks { rings: Rings::open(stale.wakeups).map_err(warn).ok(), parents: Parents::default() };
        }
        let mut is_complete = true;
        for (ring, _) in self.rings.iter_mut().flat_map(|rings| &mut rings.samplers) {
            let mut bytes = 0;
            while let Some(record) = ring.next_record() {
                bytes += record.len() + RECORD_HEADER_BYTES;
                match record.parse_record() {
                    Ok(Record::Fork(task)) if task.pid == task.tid => {
                        self.parents.add_fork(task.pid, task.ppid, task.time);
                    }
                    Ok(Record::Exit(task)) if task.pid == task.tid => {
                        self.parents.add_exit(task.pid, task.time)
                    }
                    _ => {}
                }
            }
            // The kernel reports a loss only with its next record, which may be too late.
            is_complete &= bytes < RING_BYTES - RECORD_BYTES_MAX;
        }
        // A lost fork may have reused any PID.
        if !is_complete {
            self.parents = Parents::default();
        }
    }
}

impl Rings {
    fn open(wakeups: Arc<OwnedFd>) -> io::Result<Rings> {
        let online_cpus = fs::read_to_string(ONLINE_CPUS_PATH)?;
        let cpu_limit = NonZeroU32::new(cpu_number_limit()).ok_or(io::ErrorKind::InvalidData)?;
        let (mut builder, mut samplers) = (Builder::new(Software::DUMMY), Vec::new());
        builder.any_pid().task(true).enabled(true).wakeup_watermark(RING_BYTES / 4);
        for cpu in 0..cpu_limit.get() as usize {
            let sampler = match builder.one_cpu(cpu).build() {
                // The CPU is offline.
                Err(error) if error.raw_os_error() == Some(libc::ENODEV) => continue,
                counter => counter?.sampled(RING_BYTES)?,
            };
            // `Sampler` does not implement `AsFd`. The registration outlives this duplicate.
            let fd = pidfd::duplicate_fd(std::process::id(), sampler.as_raw_fd())?;
            epoll::add(&wakeups, fd, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
            samplers.push((sampler, Duration::ZERO));
        }
        Ok(Rings { samplers, wakeups, online_cpus, checked_at: Instant::now() })
    }

    /// An event stops for good when its CPU goes offline, as most do when the machine is suspended.
    fn cover_all_cpus(&mut self) -> bool {
        let elapsed = self.checked_at.elapsed();
        if elapsed < CHECK_INTERVAL {
            return true;
        }
        self.checked_at = Instant::now();
        // The two clocks differ slightly, and are not read at the same instant.
        let expected = elapsed - elapsed / 1000 - CHECK_INTERVAL / 2;
        let is_running = |(sampler, known): &mut (Sampler, Duration)| {
            let now = sampler.read_full().ok().and_then(|data| data.time_enabled()).unwrap_or_default();
            now >= std::mem::replace(known, now) + expected
        };
        self.samplers.iter_mut().all(is_running)
            && fs::read_to_string(ONLINE_CPUS_PATH).is_ok_and(|cpus| cpus == self.online_cpus)
    }
}

impl Parents {
    /// The CPUs are read one after another, so records can arrive in any order.
    fn add_fork(&mut self, pid: u32, parent: u32, time: u64) {
        if self.forked.get(&pid).is_none_or(|(_, known)| *known < time) {
            self.forked.insert(pid, (parent, time));
        }
    }

    fn add_exit(&mut self, pid: u32, time: u64) {
        self.exited.push_back((pid, time));
        if self.exited.len() > EXITED_MAX
            && let Some((oldest, exit_time)) = self.exited.pop_front()
            && self.forked.get(&oldest).is_some_and(|(_, fork_time)| *fork_time <= exit_time)
        {
            self.forked.remove(&oldest);
        }
    }

    fn of(&self, pid: u32) -> Option<u32> {
        let &(parent, time) = self.forked.get(&pid)?;
        let is_reused = self.forked.get(&parent).is_some_and(|(_, parents_time)| *parents_time > time);
        // 0 stands for any process outside this PID namespace.
        (pid != 0 && parent != 0 && !is_reused).then_some(parent)
    }
}

const ONLINE_CPUS_PATH: &str = "/sys/devices/system/cpu/online";

/// Far less than PIDs take to wrap around. A check interrupts every CPU.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The buffer of one CPU, for about a thousand processes.
const RING_BYTES: usize = 64 << 10;
const RECORD_HEADER_BYTES: usize = 8;
const RECORD_BYTES_MAX: usize = 128;

/// The number of exited processes that are remembered, which is the default length of fanotify's queue.
const EXITED_MAX: usize = 16_384;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn forks_are_followed_again_after_the_events_have_stopped() {
        let forks = Forks::watch().unwrap();
        let mut forks = forks.lock();
        let parent_of_new_child = |forks: &mut Forks| {
            // A check is due after this.
            std::thread::sleep(CHECK_INTERVAL);
            let mut child = std::process::Command::new("true").spawn().unwrap();
            child.wait().unwrap();
            forks.parent_of(child.id())
        };
        assert_eq!(parent_of_new_child(&mut forks), Some(std::process::id()));
        forks
            .rings
            .iter_mut()
            .flat_map(|it| &mut it.samplers)
            .for_each(|(sampler, _)| sampler.disable().unwrap());
        let parents = [(); 2].map(|()| parent_of_new_child(&mut forks));
        assert_eq!(parents, [None, Some(std::process::id())]);
    }

    #[test]
    fn a_reused_pid_is_neither_a_parent_nor_forgotten_with_its_predecessor() {
        let mut parents = Parents::default();
        [(8, 7, 20), (7, 1, 10)]
            .into_iter()
            .for_each(|(pid, parent, time)| parents.add_fork(pid, parent, time));
        assert_eq!([8, 7, 1].map(|pid| parents.of(pid)), [Some(7), Some(1), None]);
        parents.add_fork(7, 2, 40);
        parents.add_fork(7, 1, 10);
        assert_eq!([8, 7].map(|pid| parents.of(pid)), [None, Some(2)]);
        [7, 8].into_iter().chain([9; EXITED_MAX]).for_each(|pid| parents.add_exit(pid, 30));
        assert_eq!(Vec::from_iter(parents.forked.into_keys()), [7]);
    }
}
