//! Remembers which process has forked which, so that an event can be attributed after its process has been reaped.
//!
//! The kernel reports forks and exits to a perf event on each CPU, which counts nothing. Unlike the process connector, that also
//! works in a PID or network namespace.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use machine::sys::pidfd;
use parking_lot::Mutex;
use perf_event::data::Record;
use perf_event::events::Software;
use perf_event::{Builder, Sampler};
use rustix::event::{PollFd, PollFlags, poll};

/// The forks since the agent has started. The default knows none.
#[derive(Default, derive_more::Debug)]
pub(super) struct Forks {
    #[debug(skip)]
    rings: Vec<Sampler>,
    parents: Parents,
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
    pub(super) fn watch() -> io::Result<Forks> {
        let mut builder = Builder::new(Software::DUMMY);
        builder.any_pid().task(true).enabled(true).wakeup_watermark(RING_BYTES / 4);
        // The forks of a CPU that is offline now stay unknown.
        let open = |cpu| match builder.one_cpu(cpu).build() {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => None,
            counter => Some(counter.and_then(|counter| counter.sampled(RING_BYTES))),
        };
        let rings = (0..cpu_count()?).filter_map(open).collect::<io::Result<_>>()?;
        Ok(Forks { rings, parents: Parents::default() })
    }

    /// Starts a thread that reads the kernel's buffers before they fill up.
    pub(super) fn keep_reading(forks: Arc<Mutex<Forks>>) -> io::Result<()> {
        // The thread must wait without the lock.
        let duplicate = |ring: &Sampler| pidfd::duplicate_fd(std::process::id(), ring.as_raw_fd());
        let rings = forks.lock().rings.iter().map(duplicate).collect::<Result<Vec<_>, _>>()?;
        let read = move || {
            let mut polled: Vec<_> = rings.iter().map(|ring| PollFd::new(ring, PollFlags::IN)).collect();
            while rustix::io::retry_on_intr(|| poll(&mut polled, None)).is_ok() {
                forks.lock().read();
            }
        };
        std::thread::Builder::new().name("forks".into()).spawn(read).map(drop)
    }

    /// Returns the PID of the process that has forked this one, unless that PID has been reused.
    pub(super) fn parent_of(&mut self, pid: u32) -> Option<u32> {
        self.read();
        self.parents.of(pid)
    }

    fn read(&mut self) {
        let mut is_complete = true;
        for ring in &mut self.rings {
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

/// Returns one more than the highest number of a CPU that is online.
fn cpu_count() -> io::Result<usize> {
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online")?;
    let last = online.trim().rsplit([',', '-']).next().and_then(|cpu| cpu.parse::<usize>().ok());
    last.map(|cpu| cpu + 1).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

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
