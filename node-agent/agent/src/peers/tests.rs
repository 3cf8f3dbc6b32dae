use super::*;

#[test]
fn round_robin_reaches_every_peer() {
    let ids: Vec<NodeId> = (0..60).map(|number| NodeId([number; 32])).collect();
    assert_eq!(
        next_report_batch(&ids[..24], Some(ids[5])).len(),
        24,
        "one batch should cover a small cluster"
    );
    let (mut last, mut recipients) = (None, Vec::new());
    for _ in 0..5 {
        let batch = next_report_batch(&ids, last);
        last = batch.last().copied();
        recipients.extend(batch);
    }
    assert!(ids.iter().all(|id| recipients.iter().filter(|recipients| *recipients == id).count() == 2));
    // The last recipient may have disconnected in the meantime.
    assert_eq!(next_report_batch(&ids[..3], Some(ids[50])), ids[..3]);
}
