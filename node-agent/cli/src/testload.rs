//! `homing testload`: a configurable workload for trying out migration.
//!
//! It verifies its memory continuously, and exits with code 1 if a page is corrupted.

use std::fs::File;
use std::hint::black_box;
use std::io;
use std::os::unix::fs::FileExt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use machine::clock::thread_cpu_time;
use machine::exit::{ExitCode, Failure};
use rustix::thread::set_name;
use serde::Serialize;

use super::args::TestloadArgs;
use super::table::{format_bytes, format_duration};
use super::{OrFail, print_report};
use agent::TESTLOAD_COMM;

pub(super) fn run_testload(args: &TestloadArgs) -> Result<(), Failure> {
    // The process name lets `homing move` distinguish it from agents and wardens, which run the same binary.
    let name = std::ffi::CString::new(TESTLOAD_COMM).unwrap_or_default();
    set_name(&name).or_fail("the test workload cannot set its process name")?;
    let mut memory = TestMemory::new(args.mem);
    let mut block = vec![1; IO_BLOCK_BYTES];
    let file = create_scratch_file(&block).or_fail("the test workload cannot create its scratch file")?;
    let (started, mut changed, mut read, mut written) = (Instant::now(), 0, 0, 0);
    // The kernel restarts a process's CPU time at each node, so count the work here.
    let (unit_time, mut computed) = (measure_work_unit(), Duration::ZERO);
    loop {
        let elapsed = started.elapsed();
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let due = |per_s: u64| per_s.saturating_mul(elapsed_ms) / 1000;
        while changed < due(args.dirty) {
            memory.dirty_next_page()?;
            changed += PAGE_BYTES as u64;
        }
        while written < due(args.write) {
            file.write_all_at(&block, 0).or_fail("the test workload cannot write to its scratch file")?;
            written += IO_BLOCK_BYTES as u64;
        }
        while read < due(args.read) {
            file.read_exact_at(&mut block, 0)
                .or_fail("the test workload cannot read from its scratch file")?;
            read += IO_BLOCK_BYTES as u64;
        }
        if args.cpu.is_some_and(|cpu| computed >= cpu) || args.limit.is_some_and(|limit| elapsed >= limit) {
            break;
        }
        if args.cpu.is_some() {
            do_cpu_work_unit();
            computed += unit_time;
        } else {
            sleep(SLEEP_PER_ITERATION);
        }
        memory.check_next_pages()?;
    }
    (0..memory.page_count()).try_for_each(|page| memory.check_page(page))?;
    let report = TestloadJson {
        work_s: computed.as_secs_f64(),
        elapsed_s: started.elapsed().as_secs_f64(),
        changed_bytes: changed,
        read_bytes: read,
        written_bytes: written,
        verified_bytes: args.mem,
    };
    let text = format!(
        "work of {} in {}; changed {} of memory, read {}, wrote {}; all {} of memory verified\n",
        format_duration(computed),
        format_duration(started.elapsed()),
        format_bytes(changed),
        format_bytes(read),
        format_bytes(written),
        format_bytes(args.mem),
    );
    print_report(args.json, &report, text)
}

/// Printed by `homing testload`.
#[derive(Serialize)]
struct TestloadJson {
    /// The work done, as CPU time on the first machine.
    work_s: f64,
    /// Wall-clock time.
    elapsed_s: f64,
    /// Memory that was modified.
    changed_bytes: u64,
    /// Data read from the scratch file.
    read_bytes: u64,
    /// Data written to the scratch file.
    written_bytes: u64,
    /// Memory that was verified at the end.
    verified_bytes: u64,
}

/// Test memory in which every word encodes its page number and how often that page was changed.
struct TestMemory {
    words: Vec<u64>,
    /// How often each page has been changed.
    page_write_counts: Vec<u32>,
    next_page_to_dirty: usize,
    next_page_to_check: usize,
}

impl TestMemory {
    fn new(bytes: u64) -> TestMemory {
        let pages = usize::try_from(bytes).unwrap_or(usize::MAX).div_ceil(PAGE_BYTES);
        let words = (0..pages).flat_map(|page| [page_pattern(page, 0); WORDS_PER_PAGE]).collect();
        TestMemory { words, page_write_counts: vec![0; pages], next_page_to_dirty: 0, next_page_to_check: 0 }
    }

    fn page_count(&self) -> usize {
        self.page_write_counts.len()
    }

    fn check_page(&self, page: usize) -> Result<(), Failure> {
        let expected = page_pattern(page, self.page_write_counts[page]);
        if self.words[page * WORDS_PER_PAGE..][..WORDS_PER_PAGE].iter().all(|word| *word == expected) {
            return Ok(());
        }
        let why = format!("page {page} of {} does not contain the expected pattern", self.page_count());
        Err(Failure::new(ExitCode::Failed, "the memory of this testload is corrupted", why))
    }

    fn dirty_next_page(&mut self) -> Result<(), Failure> {
        let page = self.next_page_to_dirty;
        if self.page_count() == 0 {
            return Ok(());
        }
        self.check_page(page)?;
        self.page_write_counts[page] = self.page_write_counts[page].wrapping_add(1);
        self.words[page * WORDS_PER_PAGE..][..WORDS_PER_PAGE]
            .fill(page_pattern(page, self.page_write_counts[page]));
        self.next_page_to_dirty = (page + 1) % self.page_count();
        Ok(())
    }

    fn check_next_pages(&mut self) -> Result<(), Failure> {
        for _ in 0..self.page_count().min(PAGES_PER_CHECK) {
            self.check_page(self.next_page_to_check)?;
            self.next_page_to_check = (self.next_page_to_check + 1) % self.page_count();
        }
        Ok(())
    }
}

fn page_pattern(page: usize, changes: u32) -> u64 {
    (page as u64) << 32 ^ u64::from(changes).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Creates a temporary file with this content. The file is unlinked, so it disappears with the process.
fn create_scratch_file(content: &[u8]) -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("homing-{TESTLOAD_COMM}-{}", std::process::id()));
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    std::fs::remove_file(&path)?;
    file.write_all_at(content, 0)?;
    Ok(file)
}

/// Measures the CPU time that one call of [`do_cpu_work_unit`] takes on this machine.
fn measure_work_unit() -> Duration {
    let slice = |_| {
        let before = thread_cpu_time();
        do_cpu_work_unit();
        thread_cpu_time().saturating_sub(before)
    };
    // Use the median: other processes disturb some samples, and a migration invalidates one.
    let mut slices: Vec<Duration> = (0..CPU_CALIBRATION_SAMPLES).map(slice).collect();
    slices.sort_unstable();
    slices[slices.len() / 2].max(Duration::from_micros(1))
}

/// Burns about a millisecond of CPU time.
fn do_cpu_work_unit() {
    let mut value = 1_u64;
    for step in 0..STEPS_PER_WORK_UNIT {
        value = black_box(value.rotate_left(7) ^ step).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
    black_box(value);
}

const PAGE_BYTES: usize = 4096;
const WORDS_PER_PAGE: usize = PAGE_BYTES / size_of::<u64>();
const PAGES_PER_CHECK: usize = 16;

/// Bytes that the test workload reads or writes in one system call.
const IO_BLOCK_BYTES: usize = 64 << 10;

/// Number of arithmetic steps that the test workload does between two reads of the clock.
const STEPS_PER_WORK_UNIT: u64 = 500_000;

const CPU_CALIBRATION_SAMPLES: usize = 9;

/// How long the test workload sleeps in each iteration if `--cpu` is not given.
const SLEEP_PER_ITERATION: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupted_memory_is_detected() {
        let mut memory = TestMemory::new(10 * PAGE_BYTES as u64);
        for _ in 0..25 {
            memory.dirty_next_page().unwrap();
        }
        assert_eq!((memory.page_write_counts[0], memory.page_write_counts[9]), (3, 2));
        memory.check_next_pages().unwrap();
        memory.words[7 * WORDS_PER_PAGE + 3] ^= 1;
        assert!(memory.check_next_pages().unwrap_err().why[0].starts_with("page 7 of 10 "));
        memory.words[7 * WORDS_PER_PAGE + 3] ^= 1;
        assert!((0..10).all(|page| memory.check_page(page).is_ok()));
        TestMemory::new(0).check_next_pages().unwrap();
    }
}
