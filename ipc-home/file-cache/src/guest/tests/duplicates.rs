use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::local_opens::{cache_with_file, forward, outputs};
use super::*;

fn dup2(cache: &mut Cache, old: u64, new: u64, now: Instant) -> bool {
    let is_answered = serve(cache, libc::SYS_dup2, [old, new, 0], now).is_some();
    if !is_answered {
        forward(cache, libc::SYS_dup2, [old, new, 0], new.cast_signed(), now);
    }
    is_answered
}

#[test]
fn a_dup2_is_answered_once_the_replaced_descriptor_has_a_duplicate() {
    let (mut cache, now) = cache_with_file();
    assert_eq!(
        [(4, 1), (2, 1), (4, 1), (0, 1)].map(|(old, new)| dup2(&mut cache, old, new, now)),
        [false, true, true, true]
    );
    assert_eq!(changes(&mut cache), []);
    round_trip(&mut cache, now);
    assert_eq!(changes(&mut cache), [DescriptorChange::Duplicate { old: 0, new: 1, close_on_exec: false }]);
    assert!(!dup2(&mut cache, 2, 4, now), "descriptor 4 is the last one for its file");
}

#[test]
fn a_dup2_is_forwarded_if_it_may_flush_a_file_to_its_server() {
    let (mut cache, now) = warm_cache();
    let table =
        DescriptorTable { used: 0b111, remote: 0b100, allows_local_opens: true, directories: Vec::new() };
    cache.add_descriptor_table(TID, table);
    forward(&mut cache, libc::SYS_open, [0, libc::O_CREAT as u64, 0], 3, now);
    let answered = [2, 0, 2, 0, 3, 0].map(|old| dup2(&mut cache, old, 1, now));
    assert_eq!(answered, [false, false, true, false, true, false]);
}

#[test]
fn a_thread_that_replaces_many_descriptors_asks_for_the_table() {
    let (mut cache, now) = warm_cache();
    let is_requested = |_: &u32| {
        wants_of(&mut cache, &call(libc::SYS_dup2, [3, 1, 0], ""), now) == Some(Want::DescriptorTable)
            && outputs(&mut cache).is_empty()
    };
    assert_eq!((1..10).filter(is_requested).collect::<Vec<_>>(), [8, 9]);
}

/// Each descriptor holds the number of its open file description.
#[test]
fn home_ends_with_the_programs_table_and_no_answer_closes_a_file() {
    let mut answered = 0;
    for seed in 0..300 {
        let (mut rng, (mut cache, now)) = (Xoshiro256PlusPlus::seed_from_u64(seed), warm_cache());
        let table =
            DescriptorTable { used: 0b11_1111, allows_local_opens: true, ..DescriptorTable::default() };
        cache.add_descriptor_table(TID, table);
        let (mut program, mut home) = ([0, 1, 2, 3, 4, 5], [0, 1, 2, 3, 4, 5]);
        for _ in 0..30 {
            let [old, new] = [(); 2].map(|()| usize::try_from(rng.next_u64() % 6).unwrap());
            let is_answered = dup2(&mut cache, old as u64, new as u64, now);
            let replaced = program[new];
            program[new] = program[old];
            assert!(!is_answered || program.contains(&replaced), "seed {seed}");
            for change in changes(&mut cache) {
                let DescriptorChange::Duplicate { old, new, .. } = change else { panic!("{change:?}") };
                home[usize::try_from(new).unwrap()] = home[usize::try_from(old).unwrap()];
            }
            if !is_answered {
                home[new] = home[old];
                assert_eq!(home, program, "seed {seed}");
            }
            answered += u32::from(is_answered);
        }
    }
    assert!(answered > 500, "{answered}");
}

#[test]
fn an_empty_file_is_served_without_any_change_for_home() {
    let (mut cache, now) = cache_with_file();
    let snapshot =
        Snapshot { fd: 4, taken_after: 3, stat: Vec::new(), size: 0, offset: 0, kind: SnapshotKind::Empty };
    cache.add_snapshot(TID, snapshot.clone(), Vec::new(), true);
    dup2(&mut cache, 4, 1, now);
    for (nr, args) in
        [(libc::SYS_lseek, [4, 0, 0]), (libc::SYS_read, [4, 4096, 9]), (libc::SYS_ftruncate, [4, 0, 0])]
    {
        assert_eq!(serve(&mut cache, nr, args, now).map(|answer| answer.result), Some(0));
    }
    for (nr, args) in
        [(libc::SYS_lseek, [4, 1, 0]), (libc::SYS_ftruncate, [4, 1, 0]), (libc::SYS_close, [4, 0, 0])]
    {
        cache.add_snapshot(TID, snapshot.clone(), Vec::new(), true);
        assert_eq!(serve(&mut cache, nr, args, now), None);
    }
    cache.add_snapshot(TID, snapshot, Vec::new(), true);
    cache.on_unconfirmed_writes(TID);
    assert_eq!(
        (serve(&mut cache, libc::SYS_read, [4, 4096, 9], now), changes(&mut cache)),
        (None, Vec::new())
    );
}
