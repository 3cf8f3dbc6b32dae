//! Transforms a process's current mappings into a target layout, keeping the pages of mappings that remain.

use crate::process::batch::SyscallBatch;
use crate::travel::image::{Backing, Vma};

/// The kind of memory that backs a mapping. Pages can be kept only where the old and the new mapping are of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MappingKind {
    /// Private anonymous memory.
    Private,
    /// A file mapping at home, or the userfaultfd-backed mapping that replaces it at a guest.
    HomeFile,
    /// Shared memory: the object's number, and the address that its offset 0 would have.
    Shared { memory: u64, base: u64, writes: bool },
    /// The empty mapping that stands in for shared memory that stays at home.
    HomeShared,
}

impl From<&Vma> for MappingKind {
    fn from(vma: &Vma) -> MappingKind {
        match vma.backing {
            Backing::Anonymous | Backing::Stack => MappingKind::Private,
            Backing::HomeFile => MappingKind::HomeFile,
            Backing::HomeShared => MappingKind::HomeShared,
            Backing::Shared { memory, offset, writes } => {
                MappingKind::Shared { memory, base: vma.start.wrapping_sub(offset), writes }
            }
        }
    }
}

/// One change to the address space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LayoutStep {
    /// Unmaps the address range from the first value to the second.
    Unmap(u64, u64),
    /// Sets the protection (`PROT_*`) of the address range from the first value to the second.
    Protect(u64, u64, u32),
    /// Create a new mapping.
    Map(Vma),
}

impl LayoutStep {
    /// Adds the step's call to `batch`. A new mapping is returned instead, because home and guest create mappings
    /// differently.
    pub(crate) fn add_to_batch(self, batch: &mut SyscallBatch) -> Option<Vma> {
        match self {
            LayoutStep::Unmap(start, end) => {
                batch.push_required("unmapping memory", libc::SYS_munmap, [start, end - start]);
            }
            LayoutStep::Protect(start, end, protection) => {
                let args = [start, end - start, u64::from(protection)];
                batch.push_required("setting memory protection", libc::SYS_mprotect, args);
            }
            LayoutStep::Map(vma) => return Some(vma),
        }
        None
    }
}

/// Returns the steps that turn `existing` into `wanted`, in an executable order. Memory of the same kind at the same
/// addresses is kept. Both lists must be sorted.
pub(crate) fn plan_layout_steps(existing: &[Vma], wanted: &[Vma]) -> Vec<LayoutStep> {
    let mut steps = Vec::new();
    for mapping in existing {
        let mut cursor = mapping.start;
        let later = wanted[wanted.partition_point(|vma| vma.end <= mapping.start)..].iter();
        let overlapping = later.take_while(|vma| vma.start < mapping.end);
        for vma in overlapping.filter(|vma| MappingKind::from(*vma) == MappingKind::from(mapping)) {
            let (start, end) = (vma.start.max(cursor), vma.end.min(mapping.end));
            if start >= end {
                continue;
            }
            if cursor < start {
                steps.push(LayoutStep::Unmap(cursor, start));
            }
            if vma.protection != mapping.protection {
                steps.push(LayoutStep::Protect(start, end, vma.protection));
            }
            cursor = end;
        }
        if cursor < mapping.end {
            steps.push(LayoutStep::Unmap(cursor, mapping.end));
        }
    }
    for vma in wanted {
        let mut cursor = vma.start;
        let later = existing[existing.partition_point(|mapping| mapping.end <= vma.start)..].iter();
        let overlapping = later.take_while(|mapping| mapping.start < vma.end);
        for mapping in overlapping.filter(|mapping| MappingKind::from(*mapping) == MappingKind::from(vma)) {
            if cursor < mapping.start {
                steps.push(LayoutStep::Map(vma.subrange(cursor, mapping.start)));
            }
            cursor = cursor.max(mapping.end);
        }
        if cursor < vma.end {
            steps.push(LayoutStep::Map(vma.subrange(cursor, vma.end)));
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn existing(start: u64, end: u64, protection: u32, from_home: bool) -> Vma {
        vma(start, end, protection, if from_home { Backing::HomeFile } else { Backing::Anonymous })
    }

    fn vma(start: u64, end: u64, protection: u32, backing: Backing) -> Vma {
        Vma { start, end, protection, backing, advice: Default::default() }
    }

    #[test]
    fn file_mappings_survive_where_the_body_still_has_them() {
        let steps = plan_layout_steps(
            &[existing(0x1000, 0x5000, 1, true)],
            &[vma(0x2000, 0x4000, 1, Backing::HomeFile)],
        );
        assert_eq!(steps, [LayoutStep::Unmap(0x1000, 0x2000), LayoutStep::Unmap(0x4000, 0x5000)]);
    }

    #[test]
    fn changed_protection_follows_and_other_memory_is_replaced() {
        let heap = vma(0x7000, 0xa000, 3, Backing::Anonymous);
        let steps = plan_layout_steps(
            &[existing(0x1000, 0x2000, 1, true), existing(0x7000, 0x8000, 1, true)],
            &[vma(0x1000, 0x2000, 5, Backing::HomeFile), heap.clone()],
        );
        assert_eq!(
            steps,
            [
                LayoutStep::Protect(0x1000, 0x2000, 5),
                LayoutStep::Unmap(0x7000, 0x8000),
                LayoutStep::Map(heap)
            ]
        );
    }

    #[test]
    fn memory_that_grew_on_both_sides_keeps_its_middle() {
        let steps = plan_layout_steps(
            &[existing(0x4000, 0x6000, 3, false)],
            &[vma(0x2000, 0x9000, 3, Backing::Stack)],
        );
        assert_eq!(
            steps,
            [
                LayoutStep::Map(vma(0x2000, 0x4000, 3, Backing::Stack)),
                LayoutStep::Map(vma(0x6000, 0x9000, 3, Backing::Stack))
            ]
        );
    }

    #[test]
    fn one_mapping_may_become_several_and_several_one() {
        let split = [vma(0x1000, 0x2000, 3, Backing::Anonymous), vma(0x2000, 0x3000, 0, Backing::Anonymous)];
        assert_eq!(
            plan_layout_steps(&[existing(0x1000, 0x3000, 3, false)], &split),
            [LayoutStep::Protect(0x2000, 0x3000, 0)]
        );
        let joined = [vma(0x1000, 0x3000, 3, Backing::Anonymous)];
        assert_eq!(plan_layout_steps(&split, &joined), [LayoutStep::Protect(0x2000, 0x3000, 3)]);
    }

    /// For any two layouts, applying the plan to the first yields the second, and no step touches memory that another
    /// step has already finalised.
    #[test]
    fn every_plan_produces_the_target_layout() {
        let mut state = 7u64;
        let mut random = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % below
        };
        for _ in 0..2000 {
            let mut layout = || {
                let mut cursor = 0;
                let mut vmas = Vec::new();
                while cursor < 40 {
                    let start = cursor + random(4);
                    let end = start + 1 + random(8);
                    let shared = Backing::Shared { memory: random(2), offset: start + 100, writes: true };
                    let backing = [Backing::HomeFile, Backing::Anonymous, shared]
                        [usize::try_from(random(3)).unwrap_or(0)];
                    vmas.push(vma(start, end, u32::try_from(random(3)).unwrap_or(0), backing));
                    cursor = end;
                }
                vmas
            };
            let (before, wanted) = (layout(), layout());
            let mut pages: Vec<Option<(u32, MappingKind)>> = vec![None; 64];
            let mut set =
                |start: u64, end: u64, value: Option<(u32, MappingKind)>, expected: Option<bool>| {
                    for page in start..end {
                        let page = &mut pages[usize::try_from(page).unwrap_or(0)];
                        assert_eq!(page.is_some(), expected.unwrap_or(page.is_some()));
                        *page = value;
                    }
                };
            for vma in &before {
                set(vma.start, vma.end, Some((vma.protection, MappingKind::from(vma))), Some(false));
            }
            for step in plan_layout_steps(&before, &wanted) {
                match step {
                    LayoutStep::Unmap(start, end) => set(start, end, None, Some(true)),
                    LayoutStep::Protect(start, end, protection) => {
                        let existing = before.iter().find(|vma| vma.start <= start && end <= vma.end);
                        let kind = existing.map_or(MappingKind::Private, MappingKind::from);
                        set(start, end, Some((protection, kind)), Some(true));
                    }
                    LayoutStep::Map(vma) => {
                        let value = Some((vma.protection, MappingKind::from(&vma)));
                        set(vma.start, vma.end, value, Some(false));
                    }
                }
            }
            let mut expected = vec![None; 64];
            for vma in &wanted {
                for page in vma.start..vma.end {
                    expected[usize::try_from(page).unwrap_or(0)] =
                        Some((vma.protection, MappingKind::from(vma)));
                }
            }
            assert_eq!(pages, expected);
        }
    }
}
