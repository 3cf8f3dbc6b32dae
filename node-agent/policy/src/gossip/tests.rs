//! Single-threaded tests of the gossip state machine, in virtual time.

use proptest::prelude::*;

use super::*;

fn own_entry() -> LoadEntry {
    LoadEntry { cores_x64: 256, speed_permille: 1000, mem_total_mib: 1024, ..LoadEntry::default() }
}

fn members(count: u32) -> Vec<NodeNumber> {
    (0..count).map(NodeNumber).collect()
}

fn tick(gossip: &mut Gossip, now_ms: u64, members: &[NodeNumber]) -> Option<GossipRound> {
    gossip.tick(Duration::from_millis(now_ms), own_entry(), members)
}

fn receive_entry(gossip: &mut Gossip, now_ms: u64, entry: LoadEntry) {
    let sender = 1;
    let (version, sequence, flags) = (message::VERSION, 0, 0);
    let message = Message {
        version,
        cluster: 0,
        sender,
        incarnation: 1,
        sequence,
        flags,
        entries: vec![entry],
        updates: vec![],
    };
    gossip.receive(Duration::from_millis(now_ms), &message);
}

fn known_entries(gossip: &Gossip) -> usize {
    gossip.table().freshest(Duration::ZERO, usize::MAX).len()
}

fn age_ms(gossip: &Gossip, node: u32, now_ms: u64) -> Option<u128> {
    let entry = gossip.table().get(NodeNumber(node), Duration::from_millis(now_ms));
    entry.map(|entry| entry.age().as_millis())
}

#[test]
fn reports_are_merged_and_spaced_so_that_the_last_one_is_accepted() {
    let (mut gossip, all) = (Gossip::new(GossipSettings::default(), NodeNumber(0), 1, 7), members(100));
    let round_ms = (0..).find(|now_ms| tick(&mut gossip, *now_ms, &all).is_some()).unwrap();
    let mut reports = Vec::new();
    for after_ms in 1..800 {
        for (_, node) in [(10, 98), (200, 98), (220, 99), (240, 98)].iter().filter(|(at, _)| *at == after_ms)
        {
            gossip.request_report_to(NodeNumber(*node));
        }
        let is_due = gossip.next_round_at().unwrap() <= Duration::from_millis(round_ms + after_ms);
        let report = tick(&mut gossip, round_ms + after_ms, &all);
        assert_eq!(report.is_some(), is_due);
        reports.extend(report.map(|report| (after_ms, report.recipients)));
    }
    let to = |nodes: &[u32]| nodes.iter().copied().map(NodeNumber).collect::<Vec<_>>();
    assert_eq!(reports, [(60, to(&[98])), (200, to(&[98])), (260, to(&[98, 99]))]);
}

#[test]
fn one_round_is_sent_per_interval() {
    let mut gossip = Gossip::new(GossipSettings::default(), NodeNumber(0), 1, 7);
    let all = members(100);
    let mut rounds = 0;
    for now_ms in (0..60_000).step_by(10) {
        if let Some(GossipRound { recipients: to, message }) = tick(&mut gossip, now_ms, &all) {
            rounds += 1;
            assert_eq!(to.len(), 3);
            assert!(to.iter().all(|peer| gossip.active_peers.contains(peer)));
            assert_eq!(message.entries[0].age_10ms, 0);
        }
    }
    assert!((57..=63).contains(&rounds), "{rounds}");
}

#[test]
fn the_view_is_bounded_and_changes() {
    let mut gossip = Gossip::new(GossipSettings::default(), NodeNumber(0), 1, 7);
    let all = members(1000);
    let (mut added, mut removed) = (0, 0);
    for second in 0..301 {
        let before = gossip.active_peers.clone();
        tick(&mut gossip, second * 1000, &all);
        assert!(!gossip.active_peers.contains(&NodeNumber(0)));
        added += gossip.active_peers.iter().filter(|peer| !before.contains(peer)).count();
        removed += before.iter().filter(|peer| !gossip.active_peers.contains(peer)).count();
        assert_eq!(gossip.active_peers.len(), 24);
    }
    assert_eq!((added, removed), (24 + 10, 10));
}

#[test]
fn small_cluster_has_a_full_view() {
    let mut gossip = Gossip::new(GossipSettings::default(), NodeNumber(3), 1, 7);
    tick(&mut gossip, 0, &members(26));
    assert_eq!(gossip.active_peers.len(), 25);
    gossip.remove_node(NodeNumber(4));
    assert_eq!(gossip.active_peers.len(), 24);
}

#[test]
fn urgent_rounds_are_immediate_but_rate_limited() {
    let mut gossip = Gossip::new(GossipSettings::default(), NodeNumber(0), 1, 7);
    tick(&mut gossip, 0, &members(9));
    let mut urgent = |now_ms| gossip.urgent_round(Duration::from_millis(now_ms), own_entry()).is_some();
    assert_eq!([urgent(1), urgent(50), urgent(100), urgent(101)], [true, false, false, true]);
}

#[test]
fn own_and_foreign_entries_are_ignored() {
    let mut gossip =
        Gossip::new(GossipSettings { cluster_id: 5, ..GossipSettings::default() }, NodeNumber(0), 1, 7);
    receive_entry(&mut gossip, 0, LoadEntry { node: 2, ..own_entry() });
    assert!(known_entries(&gossip) == 0, "messages from another cluster must be ignored");
    gossip.record_load(Duration::ZERO, LoadEntry { node: 0, ..own_entry() });
    assert!(known_entries(&gossip) == 0, "entries about the node itself must be ignored");
    gossip.record_load(Duration::ZERO, LoadEntry { node: 2, ..own_entry() });
    assert_eq!(known_entries(&gossip), 1);
}

#[test]
fn the_table_keeps_the_freshest() {
    let mut gossip = Gossip::new(GossipSettings::default(), NodeNumber(0), 1, 7);
    for node in 1..=1000_u16 {
        let age_10ms = node;
        receive_entry(&mut gossip, 20_000, LoadEntry { node: u32::from(node), age_10ms, ..own_entry() });
    }
    assert_eq!(known_entries(&gossip), table::LOAD_ENTRIES_MAX);
    let freshest = gossip.table().freshest(Duration::from_millis(20_000), 32);
    assert!(freshest.len() == 32 && freshest.iter().all(|entry| entry.age_10ms <= 32));
    tick(&mut gossip, 50_000, &members(9));
    assert!(known_entries(&gossip) < 40, "entries older than 30 s must have expired");
    tick(&mut gossip, 51_000, &members(9));
    assert!(known_entries(&gossip) == 0);
}

/// Generates updates about one node, as (delay, age, incarnation).
fn received() -> impl Strategy<Value = Vec<(u64, u16, u32)>> {
    proptest::collection::vec((0_u64..2_000, 0_u16..4_000, 1_u32..4), 1..40)
}

proptest! {
    /// An entry's age depends only on its received age and the local clock.
    #[test]
    fn only_a_newer_entry_lowers_the_age(news in received()) {
        let mut gossip = Gossip::new(GossipSettings::default(), NodeNumber(0), 1, 7);
        let (mut now_ms, mut newest) = (60_000_u64, None);
        for (later_ms, age_10ms, incarnation) in news {
            let before = age_ms(&gossip, 5, now_ms);
            now_ms += later_ms;
            if let (Some(before), Some(after)) = (before, age_ms(&gossip, 5, now_ms)) {
                let elapsed_ms = u128::from(later_ms);
                prop_assert!(after + 10 >= before + elapsed_ms && after <= before + elapsed_ms + 10);
            }
            receive_entry(&mut gossip, now_ms, LoadEntry { node: 5, age_10ms, incarnation, ..own_entry() });
            let created_ms = now_ms - u64::from(age_10ms) * 10;
            if age_10ms <= 3_000 {
                newest = newest.max(Some((incarnation, created_ms)));
            }
            if let Some((_, created_ms)) = newest {
                let age = age_ms(&gossip, 5, now_ms).unwrap();
                let expected = u128::from(now_ms - created_ms);
                prop_assert!(age <= expected && age + 10 >= expected, "age {} ms, expected {} ms", age, expected);
            }
        }
    }

    /// However many entries are known, a message fits in a datagram and starts with the sender's own entry.
    #[test]
    fn every_message_fits_a_datagram(count in 2_u32..400, seed in any::<u64>()) {
        let mut gossip = Gossip::new(GossipSettings::default(), NodeNumber(0), 1, seed);
        for node in 1..count {
            receive_entry(&mut gossip, 0, LoadEntry { node, ..own_entry() });
        }
        for second in 0..4 {
            if let Some(GossipRound { message, .. }) = tick(&mut gossip, second * 1000, &members(count)) {
                prop_assert!(message.encode().unwrap().len() <= MESSAGE_BYTES_MAX);
                prop_assert_eq!(message.entries[0].node, 0);
            }
        }
    }
}
