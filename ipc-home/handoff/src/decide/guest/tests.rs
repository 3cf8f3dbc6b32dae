use super::*;

const E1: Epoch = Epoch(1);
const E2: Epoch = Epoch(2);
const DIGEST: StateDigest = StateDigest(7);
const LEASE: Duration = Duration::from_secs(100);

impl GuestMachine {
    /// Returns whether the family runs here and is not paused.
    fn is_executing(&self) -> bool {
        self.handoff.running_epoch().is_some() && self.pause_state != PauseState::Paused
    }
}

/// Sends a request from home, completes every resulting step immediately, and returns all actions.
fn request(guest: &mut GuestMachine, request: HandoffRequest) -> Vec<GuestAction> {
    let mut pending = guest.step(GuestEvent::Requested(request));
    let mut done = Vec::new();
    while !pending.is_empty() {
        let action = pending.remove(0);
        done.push(action);
        if let GuestAction::Execute(request) = action {
            pending.extend(guest.step(GuestEvent::RequestCompleted(request, Some(DIGEST))));
        }
    }
    done
}

fn prepared() -> GuestMachine {
    let mut guest = GuestMachine::default();
    request(&mut guest, HandoffRequest::Prepare(E1));
    guest
}

fn running() -> GuestMachine {
    let mut guest = prepared();
    request(&mut guest, HandoffRequest::Accept(E1, DIGEST));
    request(&mut guest, HandoffRequest::Start(E1));
    assert!(guest.is_executing() && !guest.is_migrating());
    guest
}

fn silent(guest: &mut GuestMachine, seconds: u64) -> Vec<GuestAction> {
    guest.step(GuestEvent::HomeSilent(Duration::from_secs(seconds), LEASE))
}

#[test]
fn partitioned_family_runs_then_pauses_then_exits() {
    let mut guest = running();
    assert_eq!(silent(&mut guest, 0), []);
    assert_eq!(silent(&mut guest, 5), [GuestAction::PingHome]);
    assert_eq!(silent(&mut guest, 80), [GuestAction::Pause, GuestAction::PingHome]);
    assert!(guest.is_pause_due() && guest.is_executing());
    guest.step(GuestEvent::Paused);
    assert!(!guest.is_pause_due() && !guest.is_executing());
    assert_eq!(silent(&mut guest, 99), [GuestAction::PingHome]);
    assert_eq!(silent(&mut guest, 100), [GuestAction::Exit(ExitReason::LeaseExpired)]);
}

#[test]
fn paused_family_resumes_when_home_responds() {
    for event in [GuestEvent::HomeResponded, GuestEvent::HomeSilent(Duration::ZERO, LEASE)] {
        let mut guest = running();
        silent(&mut guest, 80);
        guest.step(GuestEvent::Paused);
        assert_eq!(guest.step(event), [GuestAction::Unpause]);
        assert!(guest.is_executing());
    }
}

#[test]
fn pause_is_cancelled_if_home_responds_in_time() {
    let mut guest = running();
    silent(&mut guest, 80);
    assert_eq!(guest.step(GuestEvent::HomeResponded), []);
    guest.step(GuestEvent::Paused);
    assert!(guest.is_executing() && !guest.is_pause_due());
}

#[test]
fn family_that_never_ran_here_exits_before_the_lease_expires() {
    let mut guest = prepared();
    assert_eq!(silent(&mut guest, 9), [GuestAction::PingHome]);
    assert_eq!(silent(&mut guest, 10), [GuestAction::Exit(ExitReason::StartTimedOut)]);
}

#[test]
fn stopping_family_is_not_also_paused() {
    let mut guest = running();
    assert_eq!(
        guest.step(GuestEvent::Requested(HandoffRequest::Stop(E1))),
        [GuestAction::Execute(HandoffRequest::Stop(E1))]
    );
    silent(&mut guest, 80);
    assert!(guest.is_migrating() && !guest.is_pause_due());
    guest.step(GuestEvent::RequestCompleted(HandoffRequest::Stop(E1), None));
    assert!(!guest.is_pause_due() && !guest.is_executing());
    assert_eq!(
        request(&mut guest, HandoffRequest::Resume { former: E1, epoch: E2 }).last(),
        Some(&GuestAction::Reply(HandoffReply::Running(E2)))
    );
    assert!(guest.is_executing());
}

#[test]
fn any_request_except_discard_unpauses_the_family() {
    for (request, first) in [
        (HandoffRequest::Stop(E1), GuestAction::Unpause),
        (HandoffRequest::Discard(E1), GuestAction::Exit(ExitReason::DiscardedByHome)),
    ] {
        let mut guest = running();
        silent(&mut guest, 80);
        guest.step(GuestEvent::Paused);
        assert_eq!(guest.step(GuestEvent::Requested(request))[0], first);
    }
}

#[test]
fn guest_exits_only_once() {
    let mut guest = running();
    assert_eq!(guest.step(GuestEvent::EpochFenced(E2)), [], "fencing another epoch must have no effect");
    assert_eq!(guest.step(GuestEvent::EpochFenced(E1)), [GuestAction::Exit(ExitReason::DiscardedByHome)]);
    assert_eq!(silent(&mut guest, 100), []);
    assert_eq!(
        running().step(GuestEvent::HomeWardenExited),
        [GuestAction::Exit(ExitReason::HomeWardenExited)]
    );
}

#[test]
fn failed_step_is_reported_to_home() {
    let mut guest = prepared();
    let accept = HandoffRequest::Accept(E1, DIGEST);
    assert_eq!(guest.step(GuestEvent::Requested(accept)), [GuestAction::Execute(accept)]);
    assert_eq!(
        guest.step(GuestEvent::RequestFailed(accept)),
        [GuestAction::Reply(HandoffReply::Failed(accept))]
    );
}

#[test]
fn family_stays_paused_until_home_responds() {
    let mut guest = GuestMachine::default();
    assert_eq!(
        [LinkHealth::NeedsProbe, LinkHealth::Suspect].map(|contact| guest.on_link_health(contact)),
        [vec![], vec![]]
    );
    assert_eq!(guest.on_link_health(LinkHealth::Lost), [GuestAction::Pause]);
    guest.pause_state = PauseState::Paused;
    assert_eq!(
        [LinkHealth::Expired, LinkHealth::NeedsProbe].map(|contact| guest.on_link_health(contact)),
        [vec![], vec![]]
    );
    assert_eq!(guest.on_link_health(LinkHealth::Alive), [GuestAction::Unpause]);
}

#[test]
fn a_large_family_gets_more_time_to_start() {
    let mut guest = GuestMachine::with_extra_start_time(Duration::from_secs(40));
    request(&mut guest, HandoffRequest::Prepare(E1));
    let mut after = |seconds| guest.step(GuestEvent::HomeSilent(Duration::from_secs(seconds), LEASE));
    assert_eq!(after(49), [GuestAction::PingHome]);
    assert_eq!(after(50), [GuestAction::Exit(ExitReason::StartTimedOut)]);
}
