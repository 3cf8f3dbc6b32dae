use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::*;

const TID: HomePid = HomePid::new(7);

fn batches(logs: &mut WriteLogs) -> Vec<(WriteBatch, Vec<u8>)> {
    std::iter::from_fn(|| logs.next_batch()).map(|(_, batch, data)| (batch, data)).collect()
}

/// Forwards writes until a grant is requested. Returns their number and that of the request.
fn request(logs: &mut WriteLogs, fd: i32, now: Instant) -> (u32, u64) {
    let mut forward = |count| {
        logs.on_forwarded_write(TID, fd, now);
        Some((count, logs.next_batch()?.1.number))
    };
    (1..=10_000).find_map(&mut forward).unwrap()
}

fn with_grant() -> (WriteLogs, Instant) {
    let (mut logs, now) = (WriteLogs::default(), Instant::now());
    let (_, number) = request(&mut logs, 1, now);
    logs.on_confirmed(TID, number, true, now);
    (logs, now)
}

#[test]
fn writes_are_collected_until_the_last_batch_is_confirmed_and_old_enough() {
    let (mut logs, now) = with_grant();
    for data in [b"a", b"b", b"c"] {
        logs.append(TID, 1, data, now);
        assert_eq!(logs.flush_due(now), None);
    }
    let [(first, data)] = &batches(&mut logs)[..] else { panic!("expected one batch") };
    assert_eq!(data, b"a");
    logs.on_confirmed(TID, first.number, true, now);
    assert_eq!(logs.flush_due(now), Some(now + BATCH_INTERVAL));
    assert!(batches(&mut logs).is_empty() && !logs.is_confirmed(TID));
    assert_eq!(logs.flush_due(now + BATCH_INTERVAL), None);
    let [(second, data)] = &batches(&mut logs)[..] else { panic!("expected one batch") };
    assert_eq!(data, b"bc");
    assert!(!logs.is_confirmed(TID));
    logs.on_confirmed(TID, second.number, true, now);
    assert!(logs.are_all_confirmed());
}

#[test]
fn a_grant_ends_soon_after_its_last_confirmed_batch_was_sent() {
    let (mut logs, start) = with_grant();
    let (soon, late) = (start + Duration::from_millis(5), start + CONTACT_VALIDITY);
    assert!(logs.accepts(TID, 1, 1, soon) && !logs.accepts(TID, 2, 1, soon));
    logs.append(TID, 1, b"a", soon);
    logs.flush_due(soon);
    assert!(!logs.accepts(TID, 1, 1, late));
    let number = batches(&mut logs)[0].0.number;
    logs.on_confirmed(TID, number, true, late);
    assert!(logs.accepts(TID, 1, 1, late) && !logs.accepts(TID, 1, 1, soon + CONTACT_VALIDITY));
}

#[test]
fn a_late_confirmation_does_not_revive_an_ended_grant() {
    let (mut logs, now) = with_grant();
    logs.append(TID, 1, b"a", now);
    logs.flush_due(now);
    logs.append(TID, 1, b"b", now);
    logs.end_grants(TID);
    for _ in 0..2 {
        logs.flush_due(now);
        let number = batches(&mut logs)[0].0.number;
        logs.on_confirmed(TID, number, true, now);
        assert!(!logs.accepts(TID, 1, 1, now));
    }
}

#[test]
fn rare_writes_ask_for_no_grant_and_refusals_are_retried_ever_later() {
    let (mut logs, start) = (WriteLogs::default(), Instant::now());
    (0..10).for_each(|index| logs.on_forwarded_write(TID, 1, start + CONTACT_VALIDITY * index));
    assert_eq!(batches(&mut logs), []);
    let (mut logs, mut counts) = (WriteLogs::default(), Vec::new());
    for _ in 0..4 {
        let (count, number) = request(&mut logs, 1, start);
        logs.on_confirmed(TID, number, false, start);
        counts.push(count);
    }
    assert_eq!(counts, [3, 33, 65, 129]);
}

/// Home gets every byte once, in order, within the limits, and before any message that follows it.
#[test]
fn random_writes_arrive_in_order() {
    for seed in 0..10 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut below = |limit: u32| rng.next_u32() % limit;
        let (mut logs, mut now) = (WriteLogs::default(), Instant::now());
        let (mut logged, mut executed, mut queue) = (Vec::new(), Vec::new(), VecDeque::new());
        for step in 0..=255 {
            now += Duration::from_micros(below(2000).into());
            let (fd, size) = (1 + i32::from(below(4) == 0), [1, 2, 3, 100_000][below(4) as usize]);
            let mut confirmations = below(3) / 2;
            if below(20) == 0 {
                logs.flush(TID, now);
                logs.end_grants(TID);
            } else if logs.accepts(TID, fd, size, now) {
                logs.append(TID, fd, &vec![step; size], now);
                logged.push((fd, step, size));
            } else {
                logs.on_forwarded_write(TID, fd, now);
                logs.flush(TID, now);
                confirmations = u32::MAX;
            }
            let mut due = logs.flush_due(now);
            queue.extend(batches(&mut logs));
            assert!(queue.len() <= UNCONFIRMED_BATCHES_MAX + 2, "seed {seed}");
            assert!(queue.iter().map(|(_, data)| data.len()).sum::<usize>() <= UNCONFIRMED_BYTES_MAX);
            for _ in 0..confirmations {
                let Some((batch, data)) = queue.pop_front() else { break };
                assert!(data.len() <= BATCH_BYTES_MAX);
                executed.extend(data.chunk_by(u8::eq).map(|run| (batch.fd, run[0], run.len())));
                logs.on_confirmed(TID, batch.number, below(100) != 0, now);
                due = logs.flush_due(now);
                queue.extend(batches(&mut logs));
            }
            assert!(due.is_none_or(|due| now < due && due <= now + BATCH_INTERVAL), "seed {seed}");
            assert_eq!(logs.is_confirmed(TID), queue.is_empty() && due.is_none(), "seed {seed}");
            assert!(
                logged.starts_with(&executed) && (!logs.is_confirmed(TID) || logged == executed),
                "seed {seed}"
            );
        }
        assert_ne!(logged, [], "seed {seed}");
    }
}
