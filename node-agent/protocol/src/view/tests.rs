use super::*;

fn moving(sent: u64, total: Option<u64>) -> MoveInProgress {
    MoveInProgress {
        process: ProcessRef { home: "n1".into(), pid: 7 },
        from: "n1".into(),
        to: "n2".into(),
        round: 1,
        bytes_sent: sent,
        bytes_total: total,
        started_unix_ms: 0,
    }
}

#[test]
fn a_move_is_never_shown_as_complete() {
    for (sent, total, expected) in [
        (0, Some(10), Some(0)),
        (5, Some(10), Some(50)),
        (10, Some(10), Some(99)),
        (u64::MAX, Some(1), Some(99)),
        (5, Some(0), None),
        (5, None, None),
    ] {
        assert_eq!(moving(sent, total).percent_sent(), expected, "{sent} of {total:?}");
    }
}

#[test]
fn json_has_the_version_and_lower_case_enum_values() {
    let view = View { moves: vec![moving(1, None)], ..View::default() };
    let json = serde_json::to_value(&view).unwrap();
    assert_eq!(json["v"], 1);
    assert_eq!(json["moves"][0]["process"]["pid"], 7);
    assert_eq!(serde_json::to_value(NodeState::Suspect).unwrap(), NodeState::Suspect.label());
    assert_eq!(serde_json::to_value(NodeState::Unreached).unwrap(), NodeState::Unreached.label());
    assert_eq!(serde_json::to_value(ProcessState::Frozen).unwrap(), ProcessState::Frozen.label());
    assert_eq!(serde_json::to_value(FlowKind::Calls).unwrap(), FlowKind::Calls.to_string());
    assert_eq!(serde_json::from_value::<View>(json).unwrap(), view);
}
