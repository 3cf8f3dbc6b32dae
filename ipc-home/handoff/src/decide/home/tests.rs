use super::*;
use crate::fixtures::reply_to;
use crate::placement::{PlacementPhase, Reason};

const A: Incarnation = Incarnation(1);
const B: Incarnation = Incarnation(2);

/// Requests a migration and replies to each step immediately, up to the request named `until`. Returns all actions.
fn run_move(home: &mut HomeMachine, to: Location, until: &str) -> Vec<HomeAction> {
    if let Location::Guest(guest) = to {
        home.step(HomeEvent::GuestJoined(guest));
    }
    let mut pending = home.step(HomeEvent::MigrationRequested(to));
    let mut done = Vec::new();
    while !pending.is_empty() {
        let action = pending.remove(0);
        done.push(action);
        match action {
            HomeAction::RecordEpoch(_) => pending.extend(home.step(HomeEvent::EpochRecorded)),
            HomeAction::Send(_, request) if request.name() == until => return done,
            HomeAction::Send(location, request) => {
                let answer = reply_to(request).map(|answer| home.step(HomeEvent::Replied(location, answer)));
                pending.extend(answer.into_iter().flatten());
            }
            _ => {}
        }
    }
    done
}

fn home_with_family_at(guest: Incarnation) -> HomeMachine {
    let mut home = HomeMachine::new(Epoch(0));
    assert!(run_move(&mut home, Location::Guest(guest), "").contains(&HomeAction::Migrated));
    home
}

/// Returns the pending request and its recipient.
fn pending_request(home: &HomeMachine) -> (Location, HandoffRequest) {
    home.placement().pending_request().expect("a request must be pending")
}

#[test]
fn source_is_dismissed_after_the_family_arrives() {
    let mut home = home_with_family_at(A);
    let done = run_move(&mut home, Location::Guest(B), "");
    let dismissed = HomeAction::DismissGuest(A, home.placement().issued_epoch_max());
    assert_eq!(done[done.len() - 2..], [dismissed, HomeAction::Migrated]);
    assert!(home.is_active(B) && !home.is_active(A));
}

#[test]
fn second_move_request_is_refused_without_affecting_the_first() {
    let mut home = HomeMachine::new(Epoch(0));
    run_move(&mut home, Location::Guest(A), "copy");
    let copying = pending_request(&home);
    assert_eq!(
        run_move(&mut home, Location::Guest(B), ""),
        [HomeAction::DismissGuest(B, Epoch(1)), HomeAction::MigrationRefused(Reason::AlreadyMigrating)]
    );
    assert!(home.awaits_reply(copying.0, copying.1) && home.is_active(A));
    assert_eq!(
        home.step(HomeEvent::MigrationRequested(Location::Guest(A))),
        [HomeAction::MigrationRefused(Reason::AlreadyMigrating)]
    );
    assert!(home.is_active(A), "the first migration still needs this guest warden");
}

#[test]
fn failed_step_rolls_back_the_move() {
    for step in ["prepare", "copy", "stop", "take", "accept"] {
        let mut home = home_with_family_at(A);
        run_move(&mut home, Location::Guest(B), step);
        let (location, request) = pending_request(&home);
        let mut done = home.step(HomeEvent::RequestFailed(location, request));
        assert!(!home.awaits_reply(location, request), "{step}");
        if let Some((location, request @ HandoffRequest::Resume { epoch, .. })) =
            home.placement().pending_request()
        {
            assert_eq!((location, request.name()), (Location::Guest(A), "go on"));
            done.extend(home.step(HomeEvent::Replied(location, HandoffReply::Running(epoch))));
        }
        assert!(
            done.contains(&HomeAction::NotMigrated(Reason::Failed(location, request))),
            "{step}: {done:?}"
        );
        assert!(home.is_active(A) && !home.is_active(B), "{step}");
        assert_eq!(home.placement().phase(), PlacementPhase::Settled);
    }
}

#[test]
fn committed_move_is_rolled_back_if_start_fails() {
    let mut home = home_with_family_at(A);
    run_move(&mut home, Location::Guest(B), "start");
    let (location, start) = pending_request(&home);
    assert_eq!(location, Location::Guest(B));
    home.step(HomeEvent::RequestFailed(location, start));
    assert_eq!((pending_request(&home).0, pending_request(&home).1.name()), (Location::Guest(A), "go on"));
}

#[test]
fn start_is_retried_when_the_source_is_gone() {
    let mut home = home_with_family_at(A);
    run_move(&mut home, Location::Guest(B), "start");
    let (location, start) = pending_request(&home);
    assert_eq!(home.step(HomeEvent::GuestGone(A)), []);
    assert!(home.awaits_reply(location, start), "the start request must still be pending");
    assert_eq!(home.step(HomeEvent::RequestFailed(location, start)), [HomeAction::Send(location, start)]);
    assert!(matches!(
        home.step(HomeEvent::GuestGone(B))[..],
        [HomeAction::FamilyLost(Reason::LocationGone(_))]
    ));
}

#[test]
fn family_is_lost_only_if_the_warden_hosting_it_dies() {
    let mut home = home_with_family_at(A);
    assert_eq!(home.step(HomeEvent::GuestGone(B)), []);
    run_move(&mut home, Location::Guest(B), "copy");
    let undone = home.step(HomeEvent::GuestGone(B));
    assert!(
        matches!(undone[..], [HomeAction::Send(Location::Guest(A), HandoffRequest::Resume { .. })]),
        "{undone:?}"
    );
    assert_eq!(
        home.step(HomeEvent::GuestGone(A)),
        [HomeAction::FamilyLost(Reason::LocationGone(Location::Guest(A)))]
    );
    assert_eq!(home.step(HomeEvent::GuestGone(A)), [], "a warden's death must be handled only once");
    assert_eq!(
        run_move(&mut home, Location::Guest(B), "").last(),
        Some(&HomeAction::MigrationRefused(Reason::AlreadyLost))
    );
    assert!(!home.is_active(B));
}

#[test]
fn family_is_lost_if_the_deputy_cannot_be_created() {
    let mut home = HomeMachine::new(Epoch(0));
    run_move(&mut home, Location::Guest(A), "start");
    let (location, HandoffRequest::Start(epoch)) = pending_request(&home) else {
        panic!("expected a pending start request")
    };
    let moved = home.step(HomeEvent::Replied(location, HandoffReply::Running(epoch)));
    let [HomeAction::Send(Location::Home, discard @ HandoffRequest::Discard(_)), HomeAction::Migrated] =
        moved[..]
    else {
        panic!("{moved:?}")
    };
    assert!(matches!(
        home.step(HomeEvent::RequestFailed(Location::Home, discard))[..],
        [HomeAction::FamilyLost(_)]
    ));
}

#[test]
fn messages_from_a_dismissed_warden_are_ignored() {
    let mut home = home_with_family_at(A);
    run_move(&mut home, Location::Guest(B), "");
    assert_eq!(home.on_call(A, Epoch(1)).0, CallVerdict::RejectStale);
    assert_eq!(home.on_call(B, home.placement().epoch()).0, CallVerdict::Execute);
    assert_eq!(home.step(HomeEvent::Replied(Location::Guest(A), HandoffReply::Running(Epoch(1)))), []);
}

#[test]
fn call_in_the_new_epoch_counts_as_a_runs_reply() {
    let mut home = home_with_family_at(A);
    run_move(&mut home, Location::Guest(B), "stop");
    let (location, stop) = pending_request(&home);
    home.step(HomeEvent::RequestFailed(location, stop));
    let (verdict, actions) = home.on_call(A, home.placement().epoch());
    assert_eq!(verdict, CallVerdict::Execute);
    assert_eq!(actions, [HomeAction::NotMigrated(Reason::Failed(location, stop))]);
}

#[test]
fn nothing_is_sent_if_recording_fails() {
    let mut home = HomeMachine::new(Epoch(0));
    home.step(HomeEvent::GuestJoined(A));
    assert_eq!(
        home.step(HomeEvent::MigrationRequested(Location::Guest(A))),
        [HomeAction::RecordEpoch(Epoch(2))]
    );
    let refused = [HomeAction::DismissGuest(A, Epoch(0)), HomeAction::NotMigrated(Reason::EpochNotRecorded)];
    assert_eq!(home.step(HomeEvent::EpochNotRecorded), refused);
}
