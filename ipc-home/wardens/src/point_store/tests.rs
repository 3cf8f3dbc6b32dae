use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::Path;

use migration::travel::digest;
use migration::travel::image::{Advice, Backing, Layout, Vma};
use migration::travel::pages::{PAGE, PAGE_BYTES};
use proptest::prelude::*;

use super::pages::SLOT_BYTES;
use super::*;
use crate::size_claim::SizeClaim;

fn new_file(dir: &Path, uid: u32) -> Destination {
    Destination::NewFile(DiskQuota::new(dir, uid, &dir.join("home.sock"), 1).unwrap())
}

fn beside(previous: &Arc<StoredMemory>) -> Result<MemoryBuilder, StoreError> {
    MemoryBuilder::new(Destination::Beside(Arc::clone(previous)))
}

/// Inherits a page that the guest knows to be filled with `byte`.
fn inherit(memory: &mut MemoryBuilder, page: u64, byte: u8) -> Result<(), StoreError> {
    let (pid, start) = (HomePid::default(), page * PAGE);
    memory.inherit(pid, &[PageRun { start, pages: 1 }], digest::of_page_at(pid, start, &[byte; PAGE_BYTES]))
}

fn fill(memory: &mut MemoryBuilder, first: u64, pages: u32, byte: u8) -> Result<(), StoreError> {
    let run = PageRun { start: first * PAGE, pages };
    memory.write(HomePid::default(), &[run], &vec![byte; run.bytes()])
}

/// Returns the first byte of each page, by page number.
fn content(memory: &StoredMemory) -> Result<BTreeMap<u64, u8>, StoreError> {
    let mut found = BTreeMap::new();
    memory.read(HomePid::default(), |runs, data| {
        found.extend((runs[0].start / PAGE..).zip(data.iter().copied().step_by(PAGE_BYTES)));
        Ok(())
    })?;
    Ok(found)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_point_has_the_latest_pages_of_its_final_layout(
        writes in prop::collection::vec((0..24_u64, 1..8_u32, any::<u8>()), 1..20),
        empty in 4..20_u64,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut memory = MemoryBuilder::new(new_file(dir.path(), 1)).unwrap();
        let mut expected = BTreeMap::new();
        for (first, pages, byte) in writes {
            fill(&mut memory, first, pages, byte).unwrap();
            expected.extend((first..first + u64::from(pages)).map(|page| (page, byte)));
        }
        memory.set_layout(HomePid::default(), final_plan(4, 20, empty)).unwrap();
        let memory = memory.finish();
        prop_assert_eq!(memory.file.slots.metadata().unwrap().len(), (expected.len() * SLOT_BYTES) as u64);
        expected.retain(|page, _| (4..20).contains(page) && *page != empty);
        prop_assert_eq!(content(&memory).unwrap(), expected);
    }

    #[test]
    fn a_point_stays_whole_until_its_successor_replaces_it(
        attempts in prop::collection::vec((prop::collection::btree_map(0..16_u64, 0..3_u8, 1..16), any::<bool>()), 1..12),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut first = MemoryBuilder::new(new_file(dir.path(), 1)).unwrap();
        fill(&mut first, 0, 1, 0).unwrap();
        let (mut point, mut expected) = (Arc::new(first.finish()), BTreeMap::from([(0, 0)]));
        for (pages, is_accepted) in attempts {
            let mut next = beside(&point).unwrap();
            for (&page, &byte) in &pages {
                match expected.get(&page) {
                    Some(old) if *old == byte => inherit(&mut next, page, byte).unwrap(),
                    _ => fill(&mut next, page, 1, byte).unwrap(),
                }
            }
            prop_assert_eq!(&content(&point).unwrap(), &expected);
            if is_accepted {
                (point, expected) = (Arc::new(next.finish()), pages);
            }
            prop_assert_eq!(&content(&point).unwrap(), &expected);
        }
        prop_assert!(point.file.slots.metadata().unwrap().len() <= 2 * 16 * SLOT_BYTES as u64);
    }
}

#[test]
fn a_point_inherits_only_the_pages_that_its_guest_means() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = MemoryBuilder::new(new_file(dir.path(), 1)).unwrap();
    fill(&mut first, 1, 1, 1).unwrap();
    let first = Arc::new(first.finish());
    let mut next = beside(&first).unwrap();
    assert!(matches!(beside(&first), Err(StoreError::Incomplete)), "only one point is written at a time");
    assert!(matches!(inherit(&mut next, 2, 1), Err(StoreError::Damaged)));
    inherit(&mut next, 1, 2).unwrap();
    assert!(matches!(content(&next.finish()), Err(StoreError::Damaged)));
}

fn final_plan(first: u64, end: u64, empty: u64) -> LayoutPlan {
    let vma = Vma {
        start: first * PAGE,
        end: end * PAGE,
        protection: 3,
        backing: Backing::Anonymous,
        advice: Advice::default(),
    };
    let (layout, empty) =
        (Layout { vmas: vec![vma], ..Layout::default() }, PageRun { start: empty * PAGE, pages: 1 });
    LayoutPlan { layout, is_new_program: false, empty_pages: vec![empty], is_frozen: true }
}

#[test]
fn a_write_that_the_disk_has_lost_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let (mut memory, mut old) = (MemoryBuilder::new(new_file(dir.path(), 1)).unwrap(), [0; SLOT_BYTES]);
    fill(&mut memory, 1, 1, 1).unwrap();
    let first = Arc::new(memory.finish());
    let mut abandoned = beside(&first).unwrap();
    fill(&mut abandoned, 1, 1, 2).unwrap();
    first.file.slots.read_exact_at(&mut old, SLOT_BYTES as u64).unwrap();
    drop(abandoned);
    let mut memory = beside(&first).unwrap();
    fill(&mut memory, 1, 1, 3).unwrap();
    let memory = memory.finish();
    memory.file.slots.write_all_at(&old, SLOT_BYTES as u64).unwrap();
    assert!(matches!(content(&memory), Err(StoreError::Damaged)));
}

#[test]
fn an_abandoned_point_gives_its_space_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut memory = MemoryBuilder::new(new_file(dir.path(), 1)).unwrap();
    fill(&mut memory, 1, 1, 1).unwrap();
    let first = Arc::new(memory.finish());
    fill(&mut beside(&first).unwrap(), 1, 60, 2).unwrap();
    let claimed = SizeClaim::create(dir.path().join("other.1.point-of-1")).unwrap().resize(0).unwrap();
    assert_eq!([claimed, first.file.slots.metadata().unwrap().len()], [SLOT_BYTES as u64; 2]);
    assert_eq!(content(&first).unwrap(), [(1, 1)].into());
}

#[test]
fn locked_pages_are_limited_and_stay_off_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut memory = MemoryBuilder::new(new_file(dir.path(), 1)).unwrap();
    let locked_plan = || {
        let mut plan = final_plan(1, 1000, 1);
        plan.layout.vmas.iter_mut().for_each(|vma| vma.advice.locked = true);
        plan
    };
    memory.set_layout(HomePid::default(), locked_plan()).unwrap();
    fill(&mut memory, 2, 1, 7).unwrap();
    let point = Arc::new(memory.finish());
    let mut on_disk = [1; PAGE_BYTES];
    point.file.slots.read_exact_at(&mut on_disk, (SLOT_BYTES - PAGE_BYTES) as u64).unwrap();
    assert_eq!(on_disk, [0; PAGE_BYTES]);
    let mut next = beside(&point).unwrap();
    next.set_layout(HomePid::default(), locked_plan()).unwrap();
    assert!(matches!(fill(&mut next, 2, 600, 8), Err(StoreError::UnsupportedMemory)));
    assert_eq!(content(&point).unwrap(), [(2, 7)].into());
}

#[test]
fn a_user_without_room_does_not_affect_another_and_no_file_remains() {
    let dir = tempfile::tempdir().unwrap();
    let disk = rustix::fs::statvfs(dir.path()).unwrap();
    let whole_disk = SizeClaim::create(dir.path().join("other.1.point-of-1")).unwrap();
    whole_disk.resize(disk.f_blocks * disk.f_frsize).unwrap();
    let store_page = |uid| fill(&mut MemoryBuilder::new(new_file(dir.path(), uid)).unwrap(), 1, 1, 1);
    assert!(matches!(store_page(1), Err(StoreError::NoSpace)));
    store_page(2).unwrap();
    drop(whole_disk);
    store_page(1).unwrap();
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn a_point_grows_only_while_the_node_has_memory_to_spare() {
    let dir = tempfile::tempdir().unwrap();
    let mut quota = DiskQuota::new(dir.path(), 1, &dir.path().join("home.sock"), 1).unwrap();
    quota.spare_memory_bytes = || QUEUED_BYTES_MAX + 8 * PAGE;
    let mut memory = MemoryBuilder::new(Destination::NewFile(quota)).unwrap();
    fill(&mut memory, 0, 1, 1).unwrap();
    assert!(matches!(fill(&mut memory, 1, 16, 1), Err(StoreError::NoMemory)));
}

#[tokio::test]
async fn a_stalled_disk_abandons_the_point_and_lets_the_transfer_continue() {
    let (dir, (updates, inbox)) = (tempfile::tempdir().unwrap(), mpsc::channel(1));
    let mut writer = PointWriter { updates: Some(updates), wait_budget: Duration::ZERO };
    for _ in 0..3 {
        writer.push(|| Update::Layout(HomePid::default(), final_plan(1, 2, 1))).await;
    }
    let disk = thread::spawn(move || store(new_file(dir.path(), 1), inbox));
    writer.push(|| Update::End).await;
    assert!(matches!(disk.join().unwrap(), Err(StoreError::Incomplete)));
}
