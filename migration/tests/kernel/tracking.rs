//! Tests that writes of a running program at home are tracked.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use machine::pid::LocalPid;
use machine::sys::kernel;
use migration::leave::freeze::FrozenProcess;
use migration::leave::write_tracking;
use migration::process::call_site::RecoveryArea;
use migration::process::tracee::Waiter;
use migration::travel::home_shared::SharedMemoryPlan;
use migration::travel::image::{Backing, Vma};
use migration::travel::layout::{self, InspectedAt};
use migration::travel::pages::DirtyCriterion;
use migration::travel::tracking::{DirtyTracker, ScanPhase, SharedWriteHistory};

/// Runs the tests on the main thread only, because SIGCHLD must be blocked in every thread.
pub(crate) const TESTS: [(&str, fn()); 4] = [
    ("an_untrackable_mapping_does_not_prevent_tracking_of_others", with_untrackable_mapping),
    ("tracking_does_not_split_memory_that_was_mapped_over_a_file", with_stale_layout),
    ("writes_are_found_after_mremap_has_merged_two_mappings", with_merging_mremap),
    ("older_kernels_track_writes_too", with_older_kernel_emulation),
];

/// Must run last, because the emulation of an old kernel cannot be switched off.
fn with_older_kernel_emulation() {
    kernel::simulate_old_kernel();
    with_untrackable_mapping();
    with_merging_mremap();
}

/// Tracks a program with a shared read-only file mapping, like Java's modules file or glibc's gconv cache.
fn with_untrackable_mapping() {
    let mut python = spawn_with_shared_read_only_mapping();
    let pid = LocalPid::new(python.id());
    let mut tracking = track(pid, DirtyCriterion::CopyOnWrite, SharedWriteHistory::default());
    let mut scan = || {
        let (layout, _) = layout::read(pid, &InspectedAt::HomeWriteTracked(SharedMemoryPlan::default()))
            .expect("cannot read the layout");
        let changes = tracking.scan(&layout, ScanPhase::Running).expect("cannot scan for dirty pages");
        tracking.mark_sent(&changes.send);
        changes.bytes()
    };
    let (all, later) = (scan(), scan());
    python.kill().and_then(|()| python.wait()).expect("cannot kill and reap python");
    assert!(all >= HEAP_BYTES, "the first scan found only {all} bytes");
    assert!(later < HEAP_BYTES / 8, "{later} bytes changed in an idle program");
}

/// The layout still shows a file in the middle of memory that has been mapped over it since.
fn with_stale_layout() {
    let mut python = spawn_with_shared_read_only_mapping();
    let (pid, history) = (LocalPid::new(python.id()), SharedWriteHistory::default());
    let mut tracking = track(pid, DirtyCriterion::WrittenSinceFetch, history.clone());
    let (mut layout, _) = layout::read(pid, &InspectedAt::HomeWriteTracked(SharedMemoryPlan::default()))
        .expect("cannot read the layout");
    let is_heap = |vma: &Vma| vma.backing == Backing::Anonymous && vma.end - vma.start >= HEAP_BYTES;
    let index = layout.vmas.iter().position(is_heap).expect("no heap");
    let heap = layout.vmas[index].clone();
    let (file_start, file_end) = (heap.start + 4096, heap.start + 8192);
    let file = Vma { start: file_start, end: file_end, backing: Backing::HomeFile, ..heap.clone() };
    let parts = [Vma { end: file_start, ..heap.clone() }, file, Vma { start: file_end, ..heap.clone() }];
    layout.vmas.splice(index..=index, parts);

    history.begin_file_replacement(heap.start..heap.end);
    history.end_file_replacement(heap.start..heap.end);
    tracking.scan(&layout, ScanPhase::Running).expect("cannot scan for dirty pages");
    let (layout, _) = layout::read(pid, &InspectedAt::HomeWriteTracked(SharedMemoryPlan::default()))
        .expect("cannot read the layout");
    python.kill().and_then(|()| python.wait()).expect("cannot kill and reap python");
    assert!(layout.vmas.contains(&heap), "the heap was split, so mremap would fail");
}

/// The upper half of a mapping moves back beside the lower half, which the kernel then unregisters too.
fn with_merging_mremap() {
    merge_and_scan(ScanPhase::Running);
    merge_and_scan(ScanPhase::Frozen);
}

fn merge_and_scan(last_phase: ScanPhase) {
    let mut command = Command::new("python3");
    let python = command.args(["-c", EVALUATOR]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = python.spawn().expect("cannot start python3");
    let mut input = python.stdin.take().expect("stdin should be piped");
    let mut output = BufReader::new(python.stdout.take().expect("stdout should be piped")).lines();
    let mut evaluate = |expression: &str| -> u64 {
        writeln!(input, "{expression}").expect("cannot write to python");
        let line = output.next().expect("python has exited").expect("cannot read python's output");
        line.parse().expect("the result should be a number")
    };
    evaluate("move(upper, elsewhere)");
    let pid = LocalPid::new(python.id());
    let mut tracking = track(pid, DirtyCriterion::CopyOnWrite, SharedWriteHistory::default());
    let mut scan = |phase| {
        let (layout, _) = layout::read(pid, &InspectedAt::HomeWriteTracked(SharedMemoryPlan::default()))
            .expect("cannot read the layout");
        let changes = tracking.scan(&layout, phase).expect("cannot scan for dirty pages");
        tracking.mark_sent(&changes.send);
        changes
    };
    scan(ScanPhase::Running);
    evaluate("move(elsewhere, upper)");
    evaluate("write(lower + 8192)");
    let resent = if last_phase == ScanPhase::Running { scan(ScanPhase::Running).bytes() } else { 0 };
    let written = evaluate("write(lower + 8192)");
    let found = scan(last_phase).send;
    python.kill().and_then(|()| python.wait()).expect("cannot kill and reap python");
    assert!(found.iter().any(|run| (run.start..run.end()).contains(&written)), "a write was missed");
    assert!(resent < HEAP_BYTES, "{resent} bytes were resent, although the heap has not changed");
}

fn track(pid: LocalPid, criterion: DirtyCriterion, history: SharedWriteHistory) -> DirtyTracker {
    let waiter = Waiter::new().expect("cannot create the waiter");
    let mut frozen = FrozenProcess::new(pid, &waiter).expect("cannot freeze the program");
    let area = RecoveryArea::find_unused(&frozen).expect("no space for the recovery area");
    let uffd_events = write_tracking::start_write_tracking(&mut frozen, &area, &waiter)
        .expect("the program died")
        .expect("cannot create a userfaultfd");
    frozen.thaw();
    area.erase().expect("cannot erase the recovery area");

    let pagemap = File::open(format!("/proc/{pid}/pagemap")).expect("cannot open the pagemap");
    DirtyTracker::new(pagemap, criterion, Some(Arc::new(uffd_events)), history, Vec::new())
}

fn spawn_with_shared_read_only_mapping() -> Child {
    let script = format!(
        "import mmap, sys\n\
         heap = bytearray(b'x' * {HEAP_BYTES})\n\
         with open('/bin/sh', 'rb') as file: shared = mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED, mmap.PROT_READ)\n\
         print('ready', flush=True)\n\
         sys.stdin.read()"
    );
    let mut command = Command::new("python3");
    let python = command.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = python.spawn().expect("cannot start python3");
    let mut line = String::new();
    let stdout = python.stdout.take().expect("stdout should be piped");
    BufReader::new(stdout).read_line(&mut line).expect("cannot read python's output");
    assert_eq!(line, "ready\n");
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", LocalPid::new(python.id())))
        .expect("cannot read the mappings");
    assert!(maps.lines().any(|map| map.contains(" r--s ")), "{maps}");
    python
}

const HEAP_BYTES: u64 = 8 << 20;

/// Prints the value of each Python expression on its input. It has a heap of 16 MiB, and one mapping of two halves.
const EVALUATOR: &str = "
import ctypes, mmap, sys
from ctypes import c_long
heap, half, libc = bytearray(b'x' * (16 << 20)), 1 << 16, ctypes.CDLL(None)
libc.mmap.restype = libc.mremap.restype = c_long
lower = libc.mmap(None, c_long(6 * half), 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, c_long(0)) + half
upper, elsewhere = lower + half, lower + 3 * half
libc.mprotect(c_long(lower), c_long(2 * half), mmap.PROT_READ | mmap.PROT_WRITE)
ctypes.memset(lower, 1, half)
def move(source, target): return libc.mremap(c_long(source), c_long(half), c_long(half), 3, c_long(target))
def write(address): return ctypes.memset(address, 2, 1)
for line in sys.stdin: print(eval(line), flush=True)
";
