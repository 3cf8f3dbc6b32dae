use super::*;

const E1: Epoch = Epoch(1);
const E2: Epoch = Epoch(2);
const DIGEST: Digest = Digest(7);

/// Sends a request, completes every resulting action immediately, and returns the replies.
fn request(handoff: &mut GuestHandoff, request: HandoffRequest) -> Vec<HandoffReply> {
    let mut replies = Vec::new();
    let mut actions = handoff.step(Event::Requested(request));
    while !actions.is_empty() {
        let mut next = Vec::new();
        for action in actions {
            match action {
                Action::Execute(request) => {
                    next.extend(handoff.step(Event::Completed(request, Some(DIGEST))))
                }
                Action::Reply(reply) => replies.push(reply),
                Action::Terminate => {}
            }
        }
        actions = next;
    }
    replies
}

fn running(epoch: Epoch) -> GuestHandoff {
    let mut handoff = GuestHandoff::default();
    for step in
        [HandoffRequest::Prepare(epoch), HandoffRequest::Accept(epoch, DIGEST), HandoffRequest::Start(epoch)]
    {
        request(&mut handoff, step);
    }
    assert_eq!(handoff.running_epoch(), Some(epoch));
    handoff
}

#[test]
fn a_repeated_request_is_executed_only_once() {
    let mut handoff = GuestHandoff::default();
    assert_eq!(request(&mut handoff, HandoffRequest::Prepare(E1)), [HandoffReply::Prepared(E1)]);
    assert_eq!(
        handoff.step(Event::Requested(HandoffRequest::Prepare(E1))),
        [Action::Reply(HandoffReply::Prepared(E1))]
    );
    assert_eq!(
        request(&mut handoff, HandoffRequest::Accept(E1, DIGEST)),
        [HandoffReply::Accepted(E1, DIGEST)]
    );
    assert_eq!(request(&mut handoff, HandoffRequest::Start(E1)), [HandoffReply::Running(E1)]);
    assert_eq!(
        handoff.step(Event::Requested(HandoffRequest::Start(E1))),
        [Action::Reply(HandoffReply::Running(E1))]
    );
}

#[test]
fn a_request_in_progress_is_not_restarted() {
    let mut handoff = running(E1);
    assert_eq!(
        handoff.step(Event::Requested(HandoffRequest::Stop(E1))),
        [Action::Execute(HandoffRequest::Stop(E1))]
    );
    assert_eq!(handoff.step(Event::Requested(HandoffRequest::Stop(E1))), []);
}

#[test]
fn a_family_with_a_digest_mismatch_never_runs() {
    let mut handoff = GuestHandoff::default();
    request(&mut handoff, HandoffRequest::Prepare(E1));
    handoff.step(Event::Requested(HandoffRequest::Accept(E1, Digest(8))));
    let replies = handoff.step(Event::Completed(HandoffRequest::Accept(E1, Digest(8)), Some(DIGEST)));
    assert_eq!(replies, [Action::Reply(HandoffReply::Failed(HandoffRequest::Accept(E1, Digest(8))))]);
    assert_eq!(request(&mut handoff, HandoffRequest::Start(E1)), []);
    assert_eq!(handoff.running_epoch(), None);
}

#[test]
fn a_late_stop_for_an_old_epoch_is_ignored() {
    let mut handoff = running(E1);
    assert_eq!(
        request(&mut handoff, HandoffRequest::Resume { former: E1, epoch: E2 }),
        [HandoffReply::Running(E2)]
    );
    assert_eq!(request(&mut handoff, HandoffRequest::Stop(E1)), []);
    assert_eq!(handoff.running_epoch(), Some(E2));
}

#[test]
fn resume_cancels_a_stop_in_progress() {
    let mut handoff = running(E1);
    handoff.step(Event::Requested(HandoffRequest::Stop(E1)));
    request(&mut handoff, HandoffRequest::Resume { former: E1, epoch: E2 });
    assert_eq!(handoff.step(Event::Completed(HandoffRequest::Stop(E1), None)), []);
    assert_eq!(handoff.running_epoch(), Some(E2));
}

#[test]
fn a_discard_that_arrives_first_is_final() {
    let mut handoff = GuestHandoff::default();
    assert_eq!(handoff.step(Event::Requested(HandoffRequest::Discard(E1))), [Action::Terminate]);
    assert_eq!(request(&mut handoff, HandoffRequest::Prepare(E1)), []);
    assert_eq!(handoff.state(), State::Ended);
}

#[test]
fn discard_and_fence_of_an_old_epoch_are_ignored() {
    let mut handoff = running(E2);
    assert_eq!(handoff.step(Event::Requested(HandoffRequest::Discard(E1))), []);
    assert_eq!(handoff.step(Event::Fenced(E1)), []);
    assert_eq!(handoff.step(Event::Fenced(E2)), [Action::Terminate]);
}
