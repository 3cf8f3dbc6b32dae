use super::*;

const E1: Epoch = Epoch(1);
const E2: Epoch = Epoch(2);
const WHOLE: Digest = Digest(7);
const LEASE: Duration = Duration::from_secs(100);

/// Sends a request from home, completes every resulting step immediately, and returns all actions.
fn ask(guest: &mut Guest, ask: Ask) -> Vec<GuestAction> {
    let mut due = guest.step(GuestEvent::Asked(ask));
    let mut done = Vec::new();
    while !due.is_empty() {
        let action = due.remove(0);
        done.push(action);
        if let GuestAction::Do(ask) = action {
            due.extend(guest.step(GuestEvent::Did(ask, Some(WHOLE))));
        }
    }
    done
}

fn prepared() -> Guest {
    let mut guest = Guest::default();
    ask(&mut guest, Ask::Prepare(E1));
    guest
}

fn running() -> Guest {
    let mut guest = prepared();
    ask(&mut guest, Ask::Accept(E1, WHOLE));
    ask(&mut guest, Ask::Start(E1));
    assert!(guest.computes() && !guest.is_moving());
    guest
}

fn silent(guest: &mut Guest, seconds: u64) -> Vec<GuestAction> {
    guest.step(GuestEvent::Silent(Duration::from_secs(seconds), LEASE))
}

#[test]
fn a_family_out_of_reach_computes_on_stands_still_and_ends() {
    let mut guest = running();
    assert_eq!(silent(&mut guest, 0), []);
    assert_eq!(silent(&mut guest, 5), [GuestAction::Knock]);
    assert_eq!(silent(&mut guest, 80), [GuestAction::Hold, GuestAction::Knock]);
    assert!(guest.is_hold_due() && guest.computes());
    guest.step(GuestEvent::Holds);
    assert!(!guest.is_hold_due() && !guest.computes());
    assert_eq!(silent(&mut guest, 99), [GuestAction::Knock]);
    assert_eq!(silent(&mut guest, 100), [GuestAction::End(End::Unheard)]);
}

#[test]
fn it_goes_on_once_home_is_heard_of() {
    for heard in [GuestEvent::Heard, GuestEvent::Silent(Duration::ZERO, LEASE)] {
        let mut guest = running();
        silent(&mut guest, 80);
        guest.step(GuestEvent::Holds);
        assert_eq!(guest.step(heard), [GuestAction::Release]);
        assert!(guest.computes());
    }
}

#[test]
fn home_that_is_back_before_all_threads_stand_still_is_no_reason_to_stop_them() {
    let mut guest = running();
    silent(&mut guest, 80);
    assert_eq!(guest.step(GuestEvent::Heard), []);
    guest.step(GuestEvent::Holds);
    assert!(guest.computes() && !guest.is_hold_due());
}

#[test]
fn what_has_never_run_here_does_not_wait_for_the_lease() {
    let mut guest = prepared();
    assert_eq!(silent(&mut guest, 9), [GuestAction::Knock]);
    assert_eq!(silent(&mut guest, 10), [GuestAction::End(End::Forsaken)]);
}

#[test]
fn whoever_is_told_to_stop_is_not_held_as_well() {
    let mut guest = running();
    assert_eq!(guest.step(GuestEvent::Asked(Ask::Stop(E1))), [GuestAction::Do(Ask::Stop(E1))]);
    silent(&mut guest, 80);
    assert!(guest.is_moving() && !guest.is_hold_due());
    guest.step(GuestEvent::Did(Ask::Stop(E1), None));
    assert!(!guest.is_hold_due() && !guest.computes());
    assert_eq!(
        ask(&mut guest, Ask::GoOn { former: E1, epoch: E2 }).last(),
        Some(&GuestAction::Say(Answer::Runs(E2)))
    );
    assert!(guest.computes());
}

#[test]
fn a_question_of_home_lets_a_held_family_go_on_but_not_the_word_that_ends_it() {
    for (asked, first) in
        [(Ask::Stop(E1), GuestAction::Release), (Ask::Discard(E1), GuestAction::End(End::Told))]
    {
        let mut guest = running();
        silent(&mut guest, 80);
        guest.step(GuestEvent::Holds);
        assert_eq!(guest.step(GuestEvent::Asked(asked))[0], first);
    }
}

#[test]
fn it_ends_once() {
    let mut guest = running();
    assert_eq!(guest.step(GuestEvent::Fenced(E2)), [], "fencing another epoch must have no effect");
    assert_eq!(guest.step(GuestEvent::Fenced(E1)), [GuestAction::End(End::Told)]);
    assert_eq!(silent(&mut guest, 100), []);
    assert_eq!(running().step(GuestEvent::Orphaned), [GuestAction::End(End::Orphaned)]);
}

#[test]
fn what_its_hands_cannot_do_is_said() {
    let mut guest = prepared();
    let accept = Ask::Accept(E1, WHOLE);
    assert_eq!(guest.step(GuestEvent::Asked(accept)), [GuestAction::Do(accept)]);
    assert_eq!(guest.step(GuestEvent::CouldNot(accept)), [GuestAction::Say(Answer::Failed(accept))]);
}
