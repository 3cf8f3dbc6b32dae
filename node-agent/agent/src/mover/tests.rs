//! Tests of the mover in virtual time, covering every path from command to outcome.

use machine::reason::ReasonCode;
use migration::cpu::CpuFeatures;
use protocol::control::{GuestWardenEndpoint, MoveReport, ResourceNeeds};
use transport::{Epoch, KeyHash, NodeId, ProcessId};

use protocol::control::Sharing;

use super::*;

const T0: Duration = Duration::from_secs(100);

fn recall_command(to: &str, dry_run: bool) -> MoveCommand {
    MoveCommand {
        is_automatic: false,
        pid: 71,
        home: "alpha".into(),
        from: "alpha".into(),
        to: to.into(),
        sharing: Sharing::Together,
        dry_run,
    }
}

fn offer() -> Offer {
    Offer {
        process: ProcessId { home: NodeId([1; 32]), pid: 71, start_ticks: 5 },
        home_name: "alpha".into(),
        command: "sim".into(),
        epoch: Epoch(1),
        home_key: KeyHash([2; 32]),
        needs: ResourceNeeds {
            memory_bytes: 1 << 20,
            processes: 1,
            threads: 3,
            uid: 1000,
            nice: 0,
            cpu: CpuFeatures::default(),
        },
    }
}

fn accept() -> GuestWardenEndpoint {
    GuestWardenEndpoint { addr: ([10, 0, 0, 2], 7750).into(), key: KeyHash([3; 32]) }
}

fn from_warden(said: FromWarden) -> Event {
    Event::WardenMessage(said)
}

/// Feeds all events at time `T0` and returns a short description of each resulting action.
fn drive(recall_command: MoveCommand, events: Vec<Event>) -> Vec<String> {
    let (mut mover, mut actions) = Mover::start(recall_command, T0);
    actions.extend(events.into_iter().flat_map(|event| mover.step(T0, event)));
    actions.iter().map(describe).collect()
}

fn describe(action: &Action) -> String {
    match action {
        Action::ConnectHomeWarden => "find".into(),
        Action::SendToWarden(ToWarden::Prepare) => "prepare".into(),
        Action::SendToWarden(ToWarden::PrepareAlone) => "prepare alone".into(),
        Action::SendToWarden(ToWarden::Move { node, sharing: Sharing::Alone, .. }) => {
            format!("move {node} alone")
        }
        Action::SendToWarden(ToWarden::Move { node, .. }) => format!("move {node}"),
        Action::SendToWarden(ToWarden::Recall) => "recall".into(),
        Action::SendToWarden(ToWarden::Status) => "status".into(),
        Action::SendToWarden(ToWarden::Watch) => "watch".into(),
        Action::SendToWarden(ToWarden::Split(_)) => "split".into(),
        Action::SendToWarden(ToWarden::Partners) => "partners".into(),
        Action::SendToWarden(ToWarden::Traffic) => "traffic".into(),
        Action::SendToWarden(ToWarden::CheckMemory) => "memory".into(),
        Action::SendToWarden(ToWarden::MustLeave) => "leave".into(),
        Action::SendToWarden(ToWarden::Linger(_) | ToWarden::Adopt { .. }) => "adopt".into(),
        Action::SendToWarden(ToWarden::Requirements { .. }) => "requirements".into(),
        Action::SendToWarden(
            ToWarden::PeerGone { .. } | ToWarden::NodeGone { .. } | ToWarden::SharerLost { .. },
        ) => "gone".into(),
        Action::SendToWarden(ToWarden::NodeAt { .. }) => "at".into(),
        Action::StartGuestWarden { node, .. } => format!("place {node}"),
        Action::CheckAdmission { node, .. } => format!("check {node}"),
        Action::ReportProgress { round, bytes_sent, bytes_total } => {
            format!("round {round} {bytes_sent}/{}", bytes_total.unwrap_or(0))
        }
        Action::Finish(MoveOutcome::Moved(report)) => format!("moved {}", report.at),
        Action::Finish(MoveOutcome::DryRunPassed(plan)) => format!("possible {} to {}", plan.from, plan.to),
        Action::Finish(MoveOutcome::Failed(failure)) => {
            format!("{:?}: {}", failure.code, failure.why.join("; "))
        }
    }
}

#[test]
fn move_prepares_both_sides_and_then_starts_the_transfer() {
    let report = MoveReport { at: "bravo".into(), ..MoveReport::default() };
    let actions = drive(
        recall_command("bravo", false),
        vec![
            Event::HomeWardenConnected,
            from_warden(FromWarden::Offer(offer())),
            Event::GuestWardenStarted(accept()),
            from_warden(FromWarden::Progress { round: 1, bytes: 9, bytes_total: Some(12) }),
            from_warden(FromWarden::Moved(report)),
        ],
    );
    assert_eq!(actions, ["find", "prepare", "place bravo", "move bravo", "round 1 9/12", "moved bravo"]);
}

#[test]
fn both_requests_to_the_warden_say_that_a_process_moves_alone() {
    let command = MoveCommand { sharing: Sharing::Alone, ..recall_command("bravo", false) };
    let offer = from_warden(FromWarden::Offer(offer()));
    let actions =
        drive(command, vec![Event::HomeWardenConnected, offer, Event::GuestWardenStarted(accept())]);
    assert_eq!(actions, ["find", "prepare alone", "place bravo", "move bravo alone"]);
}

#[test]
fn recall_involves_no_other_agent() {
    let report = MoveReport { at: "alpha".into(), ..MoveReport::default() };
    let order = MoveCommand { from: "bravo".into(), ..recall_command("alpha", false) };
    let actions = drive(order, vec![Event::HomeWardenConnected, from_warden(FromWarden::Moved(report))]);
    assert_eq!(actions, ["find", "recall", "moved alpha"]);
}

#[test]
fn a_dry_run_changes_nothing() {
    let events = || {
        vec![
            Event::HomeWardenConnected,
            from_warden(FromWarden::Offer(offer())),
            Event::AdmissionReplied(vec![]),
        ]
    };
    let actions = drive(recall_command("bravo", true), events());
    assert_eq!(actions, ["find", "prepare", "check bravo", "possible alpha to bravo"]);
    let home = MoveCommand { from: "bravo".into(), ..recall_command("alpha", true) };
    assert_eq!(drive(home, events()), ["find", "possible bravo to alpha"]);
}

#[test]
fn warden_refusal_lists_every_reason() {
    let reasons = ["a shared map", "a device"].map(|text| ReasonCode::Mapping.because(text)).into();
    let actions = drive(
        recall_command("bravo", false),
        vec![Event::HomeWardenConnected, from_warden(FromWarden::Refused(reasons))],
    );
    assert_eq!(actions.last().unwrap(), "Refused: a shared map; a device");
}

#[test]
fn each_refusal_of_the_target_has_its_exit_code() {
    for (refusal, expected) in [
        (Refusal::Root, "NotAllowed: bravo: the node accepts no processes of uid 0"),
        (
            Refusal::CpuFlags { missing: vec!["avx512f".into()] },
            "Refused: bravo: the node's CPU lacks avx512f",
        ),
        (
            Refusal::Version { reason: "x".into() },
            "Version: bravo: the node uses an incompatible protocol version: x",
        ),
        (Refusal::Unreachable { reason: "lost".into() }, "Refused: bravo: the node does not answer: lost"),
        (
            Refusal::Warden { reason: "y".into(), code: ReasonCode::Other },
            "Failed: bravo: the node's guest warden did not start: y",
        ),
    ] {
        for dry_run in [false, true] {
            let events = vec![
                Event::HomeWardenConnected,
                from_warden(FromWarden::Offer(offer())),
                Event::AdmissionReplied(vec![refusal.clone()]),
            ];
            assert_eq!(drive(recall_command("bravo", dry_run), events).last().unwrap(), expected);
        }
    }
}

#[test]
fn a_lost_warden_ends_the_move_in_any_state() {
    let lost = || Event::WardenLost("gone".into());
    let steps = [
        Event::HomeWardenConnected,
        from_warden(FromWarden::Offer(offer())),
        Event::GuestWardenStarted(accept()),
    ];
    for done in 0..=steps.len() {
        let mut events = steps[..done].to_vec();
        events.extend([lost(), lost(), Event::Tick]);
        let actions = drive(recall_command("bravo", false), events);
        assert_eq!(actions.len(), done + 2, "the outcome should be reported once: {actions:?}");
        assert!(actions.last().unwrap().starts_with("Failed: its home warden"), "{actions:?}");
    }
}

#[test]
fn timeout_fires_exactly_at_the_deadline() {
    let steps = [
        Event::HomeWardenConnected,
        from_warden(FromWarden::Offer(offer())),
        Event::GuestWardenStarted(accept()),
    ];
    for (done, code) in
        [ExitCode::Failed, ExitCode::Failed, ExitCode::Refused, ExitCode::UnderWay].into_iter().enumerate()
    {
        let (mut mover, _) = Mover::start(recall_command("bravo", false), T0);
        steps[..done].iter().for_each(|event| drop(mover.step(T0, event.clone())));
        let deadline = mover.deadline();
        assert!(deadline > T0);
        assert!(mover.step(deadline - Duration::from_millis(1), Event::Tick).is_empty());
        let last = mover.step(deadline, Event::Tick);
        let [Action::Finish(MoveOutcome::Failed(failure))] = last.as_slice() else { panic!("{last:?}") };
        assert_eq!(failure.code, code);
        assert!(mover.is_finished() && mover.step(deadline, Event::Tick).is_empty());
    }
}

#[test]
fn progress_extends_the_deadline() {
    let (mut mover, _) = Mover::start(recall_command("bravo", false), T0);
    for event in [
        Event::HomeWardenConnected,
        from_warden(FromWarden::Offer(offer())),
        Event::GuestWardenStarted(accept()),
    ] {
        mover.step(T0, event);
    }
    let before = mover.deadline();
    mover.step(
        T0 + Duration::from_secs(30),
        from_warden(FromWarden::Progress { round: 2, bytes: 7, bytes_total: None }),
    );
    assert_eq!(mover.deadline(), before + Duration::from_secs(30));
}

#[test]
fn late_and_duplicate_events_are_ignored() {
    let actions = drive(
        recall_command("bravo", false),
        vec![
            Event::GuestWardenStarted(accept()),
            Event::HomeWardenConnected,
            Event::HomeWardenConnected,
            from_warden(FromWarden::Offer(offer())),
            from_warden(FromWarden::Offer(offer())),
            Event::GuestWardenStarted(accept()),
            Event::GuestWardenStarted(accept()),
            Event::AdmissionReplied(vec![Refusal::Root]),
            from_warden(FromWarden::Moved(MoveReport::default())),
            from_warden(FromWarden::Moved(MoveReport::default())),
        ],
    );
    assert_eq!(actions, ["find", "prepare", "place bravo", "move bravo", "moved "]);
}

#[test]
fn a_warden_that_fails_early_names_the_phase() {
    let failed = || {
        from_warden(FromWarden::Failed {
            reason: "no memory".into(),
            still_runs: true,
            is_obstacle: false,
            code: ReasonCode::Other,
        })
    };
    let actions = drive(recall_command("bravo", false), vec![Event::HomeWardenConnected, failed()]);
    assert_eq!(
        actions.last().unwrap(),
        "Failed: while inspecting the process: no memory; the program continues at alpha"
    );
    let events = vec![
        Event::HomeWardenConnected,
        from_warden(FromWarden::Offer(offer())),
        Event::GuestWardenStarted(accept()),
        failed(),
    ];
    let actions = drive(recall_command("bravo", false), events);
    assert_eq!(actions.last().unwrap(), "Failed: during the move: no memory; the program continues at alpha");
}

#[test]
fn exited_program_is_not_reported_as_continuing() {
    let ended = from_warden(FromWarden::Failed {
        reason: "process 7 ended (exit 0)".into(),
        still_runs: false,
        is_obstacle: false,
        code: ReasonCode::Other,
    });
    let actions = drive(recall_command("bravo", false), vec![Event::HomeWardenConnected, ended]);
    assert_eq!(actions.last().unwrap(), "Failed: while inspecting the process: process 7 ended (exit 0)");
}
