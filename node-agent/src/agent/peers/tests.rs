use super::*;

#[test]
fn everybody_has_his_turn() {
    let ids: Vec<NodeId> = (0..60).map(|number| NodeId([number; 32])).collect();
    assert_eq!(behind(&ids[..24], Some(ids[5])).len(), 24, "one batch should cover a small cluster");
    let (mut last, mut told) = (None, Vec::new());
    for _ in 0..5 {
        let turn = behind(&ids, last);
        last = turn.last().copied();
        told.extend(turn);
    }
    assert!(ids.iter().all(|id| told.iter().filter(|told| *told == id).count() == 2));
    // The last recipient may have disconnected in the meantime.
    assert_eq!(behind(&ids[..3], Some(ids[50])), ids[..3]);
}
