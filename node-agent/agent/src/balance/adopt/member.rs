//! Follows one process of a watched run, to find when it has started up and whether a family could adopt it.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use machine::procfs;
use transport::{NodeId, ProcessId};

use crate::balance::measure::history::program_key;
use crate::event::Computing;

#[derive(Default)]
pub(super) struct Member {
    pub(super) cpu: Duration,
    /// The CPU time at the last inspection.
    pub(super) inspected_cpu: Duration,
    was_runnable: bool,
    /// The CPU time and the number of read calls at the last check of the program's start.
    last_reads: Option<(Duration, u64)>,
    has_started_up: bool,
    /// The command name and the start of the stack, which `execve` changes, and the key of that program.
    program: Option<((String, Option<u64>), String)>,
}

impl Member {
    /// Returns the key of the last program of a process that has ended.
    pub(super) fn take_program(&mut self) -> Option<String> {
        self.program.take().map(|(_, key)| key)
    }

    pub(super) fn is_startup_check_due(&self) -> bool {
        !self.has_started_up
            && self.cpu >= self.last_reads.map_or(STARTUP_CPU.start, |(cpu, _)| cpu + READ_PAUSE_CPU)
    }

    /// Returns whether the process has stopped reading. Its libraries, modules and headers would cost home more as
    /// forwarded calls than they do here.
    pub(super) fn check_startup(&mut self, pid: u32) -> bool {
        let counters = procfs::read_small_file(&format!("/proc/{pid}/io")).unwrap_or_default();
        let reads =
            procfs::parse_status(&counters, "syscr").and_then(|count| count.parse().ok()).unwrap_or(0);
        let has_paused =
            self.last_reads.replace((self.cpu, reads)).is_some_and(|(_, before)| before == reads);
        self.has_started_up = has_paused || self.cpu >= STARTUP_CPU.end;
        self.has_started_up
    }

    pub(super) fn may_compute(&self) -> bool {
        self.cpu >= COMPUTING_CPU_MIN && (self.was_runnable || self.cpu != self.inspected_cpu)
    }

    /// Identifies the process's program, and describes the process if it is runnable.
    pub(super) fn inspect(&mut self, pid: u32, home: NodeId, homing: &Path) -> Option<Computing> {
        let stat = procfs::stat(pid)?;
        let field = |number| procfs::parse_stat_field::<u64>(&stat, number);
        self.was_runnable = procfs::shows_runnable(&stat);
        let image = (stat.rsplit_once(')')?.0.to_owned(), procfs::stack_start(&stat));
        if self.has_started_up
            && self.program.as_ref().is_none_or(|(known, _)| *known != image)
            && !procfs::is_forked_without_exec(pid)
        {
            // An exiting process has no program any more, and keeps its last one.
            self.program = program_key(pid, homing).map(|key| (image, key)).or(self.program.take());
        }
        self.was_runnable.then_some(())?;
        let is_small =
            field(procfs::NUM_THREADS_FIELD)? == 1 && (1..=PRIVATE_PAGES_MAX).contains(&private_pages(pid)?);
        let program = self.program.as_ref().filter(|_| is_small).map(|(_, key)| key.clone());
        Some(Computing {
            process: ProcessId { home, pid, start_ticks: field(procfs::START_TIME_FIELD)? },
            cpu: self.cpu,
            program,
        })
    }
}

fn private_pages(pid: u32) -> Option<u64> {
    let statm = procfs::read_small_file(&format!("/proc/{pid}/statm"))?;
    let mut pages = statm.split_whitespace().skip(1).map_while(|count| count.parse::<u64>().ok());
    Some(pages.next()?.saturating_sub(pages.next()?))
}

/// The CPU times between which a program's start ends, with the first pause in its reads.
const STARTUP_CPU: Range<Duration> = Duration::from_millis(15)..Duration::from_millis(60);
const READ_PAUSE_CPU: Duration = Duration::from_millis(4);

/// The CPU time from which a runnable process counts as load. Most shells and compiler drivers use less.
const COMPUTING_CPU_MIN: Duration = Duration::from_millis(3);

const PRIVATE_PAGES_MAX: u64 = super::PRIVATE_BYTES_MAX >> 12;
