use super::*;
use crate::Incarnation;
use crate::fixtures::{SAMPLE_DIGEST, reply_to};

const B: Location = Location::Guest(Incarnation(1));
const C: Location = Location::Guest(Incarnation(2));

/// Runs a migration, replying to each request immediately, and stops at the first request that matches `until`.
fn move_until(
    placement: &mut Placement,
    to: Location,
    until: Option<fn(&HandoffRequest) -> bool>,
) -> Vec<HomeAction> {
    let mut actions = placement.step(Event::MigrationRequested(to));
    let mut all = Vec::new();
    while !actions.is_empty() {
        let mut next = Vec::new();
        for action in actions {
            all.push(action);
            match action {
                HomeAction::RecordEpoch(_) => next.extend(placement.step(Event::EpochRecorded)),
                HomeAction::Send(_, request) if until.is_some_and(|is_match| is_match(&request)) => {
                    return all;
                }
                HomeAction::Send(location, request) => {
                    if let Some(reply) = reply_to(request) {
                        next.extend(placement.step(Event::Replied(location, reply)));
                    }
                }
                HomeAction::Migrated
                | HomeAction::DismissGuest(..)
                | HomeAction::MigrationRefused(_)
                | HomeAction::Recovered
                | HomeAction::PointFinished
                | HomeAction::NotMigrated(_)
                | HomeAction::FamilyLost(_) => {}
            }
        }
        actions = next;
    }
    all
}

#[test]
fn migrates_to_two_guests_and_back_home() {
    let mut placement = Placement::at_home(Epoch(0));
    for (to, epoch) in [(B, 1), (C, 2), (Location::Home, 3)] {
        let actions = move_until(&mut placement, to, None);
        assert_eq!(actions.last(), Some(&HomeAction::Migrated), "{actions:?}");
        assert_eq!((placement.location(), placement.epoch()), (to, Epoch(epoch)));
        assert!(placement.is_settled());
    }
}

#[test]
fn replies_have_no_target_while_frozen_between_guests() {
    let at = |placement: &Placement| {
        (placement.body_location(), placement.running_location(), placement.call_reply_target())
    };
    let mut placement = Placement::at_home(Epoch(0));
    move_until(&mut placement, B, None);
    for (to, listener) in [(C, None), (Location::Home, Some(B))] {
        let mut moving = placement.clone();
        move_until(&mut moving, to, Some(|request| matches!(request, HandoffRequest::Stop(_))));
        assert_eq!(at(&moving), (B, Some(B), Some(B)));
        moving.step(Event::Replied(B, HandoffReply::Stopped(Epoch(1))));
        assert_eq!(at(&moving), (B, None, listener));
        moving.step(Event::Replied(B, HandoffReply::Taken(Epoch(1), SAMPLE_DIGEST)));
        moving.step(Event::Replied(to, HandoffReply::Accepted(Epoch(2), SAMPLE_DIGEST)));
        assert_eq!(at(&moving), (B, None, None));
        moving.step(Event::Replied(to, HandoffReply::Running(Epoch(2))));
        assert_eq!(at(&moving), (to, Some(to), Some(to)));
    }
}

#[test]
fn epoch_is_recorded_first_and_covers_a_rollback() {
    let mut placement = Placement::at_home(Epoch(4));
    assert_eq!(placement.step(Event::MigrationRequested(B)), [HomeAction::RecordEpoch(Epoch(6))]);
    assert_eq!(
        placement.step(Event::EpochRecorded),
        [HomeAction::Send(B, HandoffRequest::Prepare(Epoch(5)))]
    );
}

#[test]
fn nothing_is_sent_if_recording_fails() {
    let mut placement = Placement::at_home(Epoch(0));
    placement.step(Event::MigrationRequested(B));
    assert_eq!(placement.step(Event::EpochNotRecorded), [HomeAction::NotMigrated(Reason::EpochNotRecorded)]);
    assert!(placement.is_settled());
}

#[test]
fn timeout_while_preparing_needs_no_rollback() {
    let mut placement = Placement::at_home(Epoch(0));
    move_until(&mut placement, B, Some(|request| matches!(request, HandoffRequest::Prepare(_))));
    let timed_out = Reason::TimedOut(HandoffRequest::Prepare(Epoch(1)));
    assert_eq!(
        placement.step(Event::StepTimedOut),
        [HomeAction::NotMigrated(timed_out), HomeAction::Send(B, HandoffRequest::Discard(Epoch(1)))]
    );
    assert_eq!(move_until(&mut placement, B, None).last(), Some(&HomeAction::Migrated));
}

#[test]
fn stopped_source_resumes_in_a_new_epoch() {
    let mut placement = Placement::at_home(Epoch(0));
    move_until(&mut placement, B, None);
    move_until(&mut placement, C, Some(|request| matches!(request, HandoffRequest::Stop(_))));
    let actions = placement.step(Event::StepTimedOut);
    let resume = HandoffRequest::Resume { former: Epoch(1), epoch: Epoch(3) };
    assert_eq!(
        actions,
        [HomeAction::Send(B, resume), HomeAction::Send(C, HandoffRequest::Discard(Epoch(2)))]
    );
    // A call made before the stop comes from the valid body, but does not prove that the body has resumed.
    assert_eq!(placement.on_call(B, Epoch(1)), (CallVerdict::Execute, Vec::new()));
    assert_eq!(placement.on_call(B, Epoch(4)).0, CallVerdict::RejectStale);
    let timed_out = Reason::TimedOut(HandoffRequest::Stop(Epoch(1)));
    assert_eq!(
        placement.step(Event::Replied(B, HandoffReply::Running(Epoch(3)))),
        [HomeAction::NotMigrated(timed_out)]
    );
    assert_eq!(placement.on_call(B, Epoch(3)).0, CallVerdict::Execute);
}

#[test]
fn nothing_is_committed_without_the_right_digest() {
    let mut placement = Placement::at_home(Epoch(0));
    move_until(&mut placement, B, Some(|request| matches!(request, HandoffRequest::Accept(..))));
    assert_eq!(placement.step(Event::Replied(B, HandoffReply::Accepted(Epoch(1), StateDigest(8)))), []);
    assert_eq!(placement.location(), Location::Home);
}

#[test]
fn rollback_after_commit_is_possible_only_before_the_family_runs() {
    let run_until_start = |placement: &mut Placement| {
        move_until(placement, B, None);
        move_until(placement, C, Some(|request| matches!(request, HandoffRequest::Start(_))));
        assert_eq!(placement.location(), C);
    };
    let mut idle = Placement::at_home(Epoch(0));
    run_until_start(&mut idle);
    let resume = HandoffRequest::Resume { former: Epoch(1), epoch: Epoch(3) };
    assert_eq!(idle.step(Event::LocationGone(C))[0], HomeAction::Send(B, resume));
    assert_eq!(idle.on_call(C, Epoch(2)).0, CallVerdict::RejectStale);

    let mut active = Placement::at_home(Epoch(0));
    run_until_start(&mut active);
    for location in [B, C] {
        assert_eq!(
            active.on_call(location, Epoch(1)),
            (CallVerdict::Defer, Vec::new()),
            "calls must wait until it is known which body is valid"
        );
    }
    let actions = active.step(Event::Replied(C, HandoffReply::Running(Epoch(2))));
    assert_eq!(actions, [HomeAction::Send(B, HandoffRequest::Discard(Epoch(1))), HomeAction::Migrated]);
    assert_eq!(
        [B, C].map(|location| active.on_call(location, Epoch(1)).0),
        [CallVerdict::RejectStale, CallVerdict::Execute]
    );
    assert_eq!(active.step(Event::LocationGone(C)), [HomeAction::FamilyLost(Reason::LocationGone(C))]);
}

#[test]
fn start_is_retried_when_the_source_is_gone() {
    let mut placement = Placement::at_home(Epoch(0));
    move_until(&mut placement, B, None);
    move_until(&mut placement, C, Some(|request| matches!(request, HandoffRequest::Start(_))));
    assert_eq!(placement.step(Event::LocationGone(B)), []);
    assert_eq!(placement.step(Event::StepTimedOut), [HomeAction::Send(C, HandoffRequest::Start(Epoch(2)))]);
    assert_eq!(placement.step(Event::Replied(C, HandoffReply::Running(Epoch(2)))), [HomeAction::Migrated]);
}

#[test]
fn rejected_move_requests_change_nothing() {
    let mut placement = Placement::at_home(Epoch(0));
    assert_eq!(
        placement.step(Event::MigrationRequested(Location::Home)),
        [HomeAction::NotMigrated(Reason::AlreadyThere)]
    );
    placement.step(Event::MigrationRequested(B));
    assert_eq!(
        placement.step(Event::MigrationRequested(C)),
        [HomeAction::NotMigrated(Reason::AlreadyMigrating)]
    );
    placement.step(Event::EpochRecorded);
    assert_eq!(placement.step(Event::LocationGone(C)), []);
    assert!(matches!(
        placement.step(Event::LocationGone(B))[0],
        HomeAction::NotMigrated(Reason::LocationGone(_))
    ));
}

#[test]
fn a_lost_family_stays_lost() {
    let mut placement = Placement::at_home(Epoch(0));
    move_until(&mut placement, B, None);
    assert_eq!(placement.step(Event::LocationGone(B)), [HomeAction::FamilyLost(Reason::LocationGone(B))]);
    assert_eq!(placement.on_call(B, Epoch(1)).0, CallVerdict::RejectStale);
    assert_eq!(placement.step(Event::MigrationRequested(C)), [HomeAction::NotMigrated(Reason::AlreadyLost)]);
}
