use super::*;
use crate::decide::{GuestEvent, GuestMachine};

const E1: Epoch = Epoch(1);
const E2: Epoch = Epoch(2);
const DIGEST: StateDigest = StateDigest(7);

/// Sends a request, completes every resulting action immediately, and returns the replies.
fn request(guest: &mut GuestMachine, request: HandoffRequest) -> Vec<HandoffReply> {
    let mut replies = Vec::new();
    let mut actions = guest.step(GuestEvent::Requested(request));
    while !actions.is_empty() {
        let mut next = Vec::new();
        for action in actions {
            match action {
                GuestAction::Execute(request) => {
                    next.extend(guest.step(GuestEvent::RequestCompleted(request, Some(DIGEST))))
                }
                GuestAction::Reply(reply) => replies.push(reply),
                _ => {}
            }
        }
        actions = next;
    }
    replies
}

fn running(epoch: Epoch) -> GuestMachine {
    let mut guest = GuestMachine::default();
    for step in
        [HandoffRequest::Prepare(epoch), HandoffRequest::Accept(epoch, DIGEST), HandoffRequest::Start(epoch)]
    {
        request(&mut guest, step);
    }
    assert_eq!(guest.handoff().running_epoch(), Some(epoch));
    guest
}

#[test]
fn a_repeated_request_is_executed_only_once() {
    let mut guest = GuestMachine::default();
    assert_eq!(request(&mut guest, HandoffRequest::Prepare(E1)), [HandoffReply::Prepared(E1)]);
    assert_eq!(
        guest.step(GuestEvent::Requested(HandoffRequest::Prepare(E1))),
        [GuestAction::Reply(HandoffReply::Prepared(E1))]
    );
    assert_eq!(request(&mut guest, HandoffRequest::Accept(E1, DIGEST)), [HandoffReply::Accepted(E1, DIGEST)]);
    assert_eq!(request(&mut guest, HandoffRequest::Start(E1)), [HandoffReply::Running(E1)]);
    assert_eq!(
        guest.step(GuestEvent::Requested(HandoffRequest::Start(E1))),
        [GuestAction::Reply(HandoffReply::Running(E1))]
    );
}

#[test]
fn a_request_in_progress_is_not_restarted() {
    let mut guest = running(E1);
    assert_eq!(
        guest.step(GuestEvent::Requested(HandoffRequest::Stop(E1))),
        [GuestAction::Execute(HandoffRequest::Stop(E1))]
    );
    assert_eq!(guest.step(GuestEvent::Requested(HandoffRequest::Stop(E1))), []);
}

#[test]
fn a_family_with_a_digest_mismatch_never_runs() {
    let mut guest = GuestMachine::default();
    request(&mut guest, HandoffRequest::Prepare(E1));
    guest.step(GuestEvent::Requested(HandoffRequest::Accept(E1, StateDigest(8))));
    let replies =
        guest.step(GuestEvent::RequestCompleted(HandoffRequest::Accept(E1, StateDigest(8)), Some(DIGEST)));
    assert_eq!(
        replies,
        [GuestAction::Reply(HandoffReply::Failed(HandoffRequest::Accept(E1, StateDigest(8))))]
    );
    assert_eq!(request(&mut guest, HandoffRequest::Start(E1)), []);
    assert_eq!(guest.handoff().running_epoch(), None);
}

#[test]
fn a_late_stop_for_an_old_epoch_is_ignored() {
    let mut guest = running(E1);
    assert_eq!(
        request(&mut guest, HandoffRequest::Resume { former: E1, epoch: E2 }),
        [HandoffReply::Running(E2)]
    );
    assert_eq!(request(&mut guest, HandoffRequest::Stop(E1)), []);
    assert_eq!(guest.handoff().running_epoch(), Some(E2));
}

#[test]
fn resume_cancels_a_stop_in_progress() {
    let mut guest = running(E1);
    guest.step(GuestEvent::Requested(HandoffRequest::Stop(E1)));
    request(&mut guest, HandoffRequest::Resume { former: E1, epoch: E2 });
    assert_eq!(guest.step(GuestEvent::RequestCompleted(HandoffRequest::Stop(E1), None)), []);
    assert_eq!(guest.handoff().running_epoch(), Some(E2));
}

#[test]
fn a_discard_that_arrives_first_is_final() {
    let mut guest = GuestMachine::default();
    assert_eq!(
        guest.step(GuestEvent::Requested(HandoffRequest::Discard(E1))),
        [GuestAction::Exit(ExitReason::DiscardedByHome)]
    );
    assert_eq!(request(&mut guest, HandoffRequest::Prepare(E1)), []);
    assert_eq!(guest.handoff().state(), State::Discarded);
}

#[test]
fn discard_and_fence_of_an_old_epoch_are_ignored() {
    let mut guest = running(E2);
    assert_eq!(guest.step(GuestEvent::Requested(HandoffRequest::Discard(E1))), []);
    assert_eq!(guest.step(GuestEvent::EpochFenced(E1)), []);
    assert_eq!(guest.step(GuestEvent::EpochFenced(E2)), [GuestAction::Exit(ExitReason::DiscardedByHome)]);
}
