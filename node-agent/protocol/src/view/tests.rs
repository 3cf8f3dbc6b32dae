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
        reason: None,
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
fn busy_cores_are_split_by_home_and_by_user() {
    let process = |user: &str, home: &str, cpu_percent| Process {
        user: user.into(),
        home: home.into(),
        at: "n2".into(),
        cpu_percent: Some(cpu_percent),
        ..Process::default()
    };
    let node = |name: &str| Node { name: name.into(), cpus: 8, cpu_percent: Some(50.0), ..Node::default() };
    let processes =
        vec![process("ana", "n2", 50.0), process("bob", "n1", 200.0), process("ana", "n1", 100.0)];
    let view = View { nodes: vec![node("n1"), node("n2")], processes, ..View::default() };
    let by_user = vec![("bob".into(), 2.0), ("ana".into(), 1.5)];
    let expected = CoreUsage { own: 0.5, guest: 3.0, other: 0.5, by_user };
    assert_eq!(view.core_usage(), [CoreUsage { other: 4.0, ..CoreUsage::default() }, expected]);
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
