//! Decides which mappings in a layout are shared memory that stays at home ([`Backing::HomeShared`]).

use std::collections::BTreeSet;
use std::ops::Range;

use crate::travel::image::{Backing, Layout, ProcessImage, ThreadImage, Vma};

/// Where the shared memory of the processes that leave home is kept. By default all of it migrates with them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedMemoryPlan {
    /// Whether the process leaves alone, so that its shared memory stays at home.
    pub is_alone: bool,
    /// IDs of the objects that [no process can write](crate::travel::shared::is_read_only_file). They are treated like
    /// other mapped files, and need a file lease.
    pub read_only_files: BTreeSet<u64>,
}

impl SharedMemoryPlan {
    /// Changes the backing of the shared memory that does not migrate, in the layout of a process at home.
    pub fn apply(&self, layout: &mut Layout) {
        for vma in &mut layout.vmas {
            let Backing::Shared { memory, writes, .. } = vma.backing else { continue };
            if !writes && self.read_only_files.contains(&memory) {
                vma.backing = Backing::HomeFile;
            } else if self.is_alone {
                vma.backing = Backing::HomeShared;
            }
        }
    }
}

/// A part of a process that cannot be reached by remote accesses, but lies in shared memory that would stay at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is in shared memory, which therefore cannot stay at home; move it together with its sharers")]
pub struct NeededAtGuest(&'static str);

/// Checks that a process has no code in shared memory that stays at home.
///
/// # Errors
/// Fails if such a mapping is executable.
pub fn check_layout(layout: &Layout) -> Result<(), NeededAtGuest> {
    let is_code = |vma: &Vma| vma.backing == Backing::HomeShared && vma.is_executable();
    if layout.vmas.iter().any(is_code) { Err(NeededAtGuest("some of its code")) } else { Ok(()) }
}

/// Checks that nothing that a guest's CPU or kernel accesses implicitly is in shared memory that stays at home.
///
/// # Errors
/// Names the first such part of the process.
pub fn check_image(image: &ProcessImage) -> Result<(), NeededAtGuest> {
    check_layout(&image.layout)?;
    for (what, start, bytes) in image.threads.iter().flat_map(thread_areas) {
        let mut vmas = image.layout.vmas_in(start..start.saturating_add(bytes));
        if start != 0 && vmas.any(|vma| vma.backing == Backing::HomeShared) {
            return Err(NeededAtGuest(what));
        }
    }
    Ok(())
}

/// Returns the description, address and size of each area of a thread that is accessed implicitly. The address of an
/// area that the thread does not have is zero.
fn thread_areas(thread: &ThreadImage) -> [(&'static str, u64, u64); 6] {
    let ThreadImage { registers, alternate_stack, rseq, robust_list, clear_child_tid, .. } = thread;
    [
        // The stack pointer of an empty stack is just past its end.
        ("a thread's stack", registers.rsp.saturating_sub(1), 1),
        ("a thread's alternate signal stack", alternate_stack.0, alternate_stack.2),
        ("a thread's local storage", registers.fs_base, 1),
        ("a thread's rseq area", rseq.pointer, rseq.size.into()),
        ("the head of a thread's robust futex list", robust_list.0, robust_list.1),
        ("a thread's ID (set_tid_address)", *clear_child_tid, size_of::<u32>() as u64),
    ]
}

/// Splits a mapping of a body at the sorted `home_shared` ranges. At a guest they look like file mappings, and the kernel
/// merges them with adjacent ones. The ranges may be older than the mapping, so memory of another kind is left as it is.
pub(crate) fn split_mapping(vma: Vma, home_shared: &[Range<u64>], parts: &mut Vec<Vma>) {
    if vma.backing != Backing::HomeFile {
        return parts.push(vma);
    }
    let mut at = vma.start;
    let later = &home_shared[home_shared.partition_point(|range| range.end <= vma.start)..];
    for range in later.iter().take_while(|range| range.start < vma.end) {
        if at < range.start {
            parts.push(vma.subrange(at, range.start));
        }
        at = range.end.min(vma.end);
        parts.push(Vma { backing: Backing::HomeShared, ..vma.subrange(range.start.max(vma.start), at) });
    }
    if at < vma.end {
        parts.push(vma.subrange(at, vma.end));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::travel::image::Advice;
    use crate::travel::image::Backing::{Anonymous, HomeFile, HomeShared};

    fn vma(start: u64, end: u64, backing: Backing) -> Vma {
        Vma { start, end, protection: 3, backing, advice: Advice::default() }
    }

    #[test]
    fn a_plan_keeps_shared_memory_at_home_and_copies_read_only_files() {
        let shared = |memory, writes| Backing::Shared { memory, offset: 0, writes };
        let before = [shared(1, true), shared(2, false), shared(3, false), shared(2, true), Anonymous];
        let after = |is_alone| {
            let vmas = before.iter().zip(0..).map(|(backing, at)| vma(at, at + 1, *backing)).collect();
            let mut layout = Layout { vmas, ..Layout::default() };
            SharedMemoryPlan { is_alone, read_only_files: [2].into() }.apply(&mut layout);
            Vec::from_iter(layout.vmas.iter().map(|vma| vma.backing))
        };
        assert_eq!(after(true), [HomeShared, HomeFile, HomeShared, HomeShared, Anonymous]);
        assert_eq!(after(false), [before[0], HomeFile, before[2], before[3], Anonymous]);
    }

    #[test]
    fn merged_mappings_are_split_at_home_shared_ranges() {
        let split = |merged| {
            let mut parts = Vec::new();
            split_mapping(merged, &[0..2, 4..6, 9..12, 20..21], &mut parts);
            parts
        };
        let parts =
            [(1, 2, HomeShared), (2, 4, HomeFile), (4, 6, HomeShared), (6, 9, HomeFile), (9, 10, HomeShared)];
        assert_eq!(split(vma(1, 10, HomeFile)), parts.map(|(start, end, backing)| vma(start, end, backing)));
        assert_eq!(split(vma(9, 14, HomeFile)), [vma(9, 12, HomeShared), vma(12, 14, HomeFile)]);
        assert_eq!(split(vma(12, 20, HomeFile)), [vma(12, 20, HomeFile)]);
        assert_eq!(split(vma(1, 10, Anonymous)), [vma(1, 10, Anonymous)]);
    }

    #[test]
    fn thread_areas_and_code_must_not_stay_at_home() {
        let check = |change: fn(&mut ProcessImage)| {
            let vmas = vec![vma(0x1000, 0x2000, Anonymous), vma(0x2000, 0x3000, HomeShared)];
            let layout = Layout { vmas, ..Layout::default() };
            let mut image =
                ProcessImage { layout, threads: vec![ThreadImage::default()], ..ProcessImage::default() };
            change(&mut image);
            check_image(&image).is_ok()
        };
        assert!(check(|image| image.threads[0].registers.rsp = 0x2000));
        assert!(check(|image| image.threads[0].alternate_stack = (0x1000, 0, 0x1000)));
        assert!(!check(|image| image.threads[0].registers.rsp = 0x3000));
        assert!(!check(|image| image.threads[0].alternate_stack = (0x1000, 0, 0x1001)));
        assert!(!check(|image| image.threads[0].registers.fs_base = 0x2000));
        assert!(!check(|image| (image.threads[0].rseq.pointer, image.threads[0].rseq.size) = (0x2000, 32)));
        assert!(!check(|image| image.threads[0].robust_list = (0x1ff8, 24)));
        assert!(!check(|image| image.threads[0].clear_child_tid = 0x2ffc));
        assert!(!check(|image| image.layout.vmas[1].protection = 5));
    }
}
