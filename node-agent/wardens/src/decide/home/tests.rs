use ipc_home::residence::Phase;
use migration::travel::handoff::Digest;

use super::*;

const A: Incarnation = Incarnation(1);
const B: Incarnation = Incarnation(2);
const WHOLE: Digest = Digest(7);

fn answer(ask: Ask) -> Option<Answer> {
    Some(match ask {
        Ask::Prepare(epoch) => Answer::Prepared(epoch),
        Ask::Copy(epoch) => Answer::Copied(epoch),
        Ask::Stop(epoch) => Answer::Stopped(epoch),
        Ask::Take(epoch) => Answer::Taken(epoch, WHOLE),
        Ask::Accept(epoch, digest) => Answer::Accepted(epoch, digest),
        Ask::Start(epoch) | Ask::GoOn { epoch, .. } => Answer::Runs(epoch),
        Ask::Discard(_) => return None,
    })
}

/// Requests a migration and replies to each step immediately, up to the request named `until`. Returns all actions.
fn order(home: &mut Home, to: Seat, until: &str) -> Vec<HomeAction> {
    if let Seat::Guest(guest) = to {
        home.step(HomeEvent::Joined(guest));
    }
    let mut due = home.step(HomeEvent::Ordered(to));
    let mut done = Vec::new();
    while !due.is_empty() {
        let action = due.remove(0);
        done.push(action);
        match action {
            HomeAction::Record(_) => due.extend(home.step(HomeEvent::Recorded)),
            HomeAction::Tell(_, ask) if ask.name() == until => return done,
            HomeAction::Tell(seat, ask) => {
                let answer = answer(ask).map(|answer| home.step(HomeEvent::Heard(seat, answer)));
                due.extend(answer.into_iter().flatten());
            }
            _ => {}
        }
    }
    done
}

fn at(guest: Incarnation) -> Home {
    let mut home = Home::new(Epoch(0));
    assert!(order(&mut home, Seat::Guest(guest), "").contains(&HomeAction::Moved));
    home
}

/// Returns the pending request and its recipient.
fn asked(home: &Home) -> (Seat, Ask) {
    home.residence().asked().expect("a request must be pending")
}

#[test]
fn whoever_the_family_has_left_is_dismissed_behind_its_arrival() {
    let mut home = at(A);
    let done = order(&mut home, Seat::Guest(B), "");
    let dismissed = HomeAction::Dismiss(A, home.residence().promised());
    assert_eq!(done[done.len() - 2..], [dismissed, HomeAction::Moved]);
    assert!(home.hears(B) && !home.hears(A));
}

#[test]
fn a_second_order_is_refused_and_does_not_concern_the_first() {
    let mut home = Home::new(Epoch(0));
    order(&mut home, Seat::Guest(A), "copy");
    let copying = asked(&home);
    assert_eq!(
        order(&mut home, Seat::Guest(B), ""),
        [HomeAction::Dismiss(B, Epoch(1)), HomeAction::Refused(Reason::Busy)]
    );
    assert!(home.awaits(copying.0, copying.1) && home.hears(A));
    assert_eq!(home.step(HomeEvent::Ordered(Seat::Guest(A))), [HomeAction::Refused(Reason::Busy)]);
    assert!(home.hears(A), "the first migration still needs this guest warden");
}

#[test]
fn a_seat_that_cannot_do_its_part_undoes_the_move() {
    for step in ["prepare", "copy", "stop", "take", "accept"] {
        let mut home = at(A);
        order(&mut home, Seat::Guest(B), step);
        let (seat, ask) = asked(&home);
        let mut done = home.step(HomeEvent::Failed(seat, ask));
        assert!(!home.awaits(seat, ask), "{step}");
        if let Some((seat, ask @ Ask::GoOn { epoch, .. })) = home.residence().asked() {
            assert_eq!((seat, ask.name()), (Seat::Guest(A), "go on"));
            done.extend(home.step(HomeEvent::Heard(seat, Answer::Runs(epoch))));
        }
        assert!(done.contains(&HomeAction::NotMoved(Reason::Failed(seat, ask))), "{step}: {done:?}");
        assert!(home.hears(A) && !home.hears(B), "{step}");
        assert_eq!(home.residence().phase(), Phase::Settled);
    }
}

#[test]
fn a_family_that_counts_at_the_next_seat_is_taken_back_if_that_does_not_begin() {
    let mut home = at(A);
    order(&mut home, Seat::Guest(B), "start");
    let (seat, start) = asked(&home);
    assert_eq!(seat, Seat::Guest(B));
    home.step(HomeEvent::Failed(seat, start));
    assert_eq!((asked(&home).0, asked(&home).1.name()), (Seat::Guest(A), "go on"));
}

#[test]
fn with_nobody_to_take_it_back_the_next_seat_is_asked_again() {
    let mut home = at(A);
    order(&mut home, Seat::Guest(B), "start");
    let (seat, start) = asked(&home);
    assert_eq!(home.step(HomeEvent::Gone(A)), []);
    assert!(home.awaits(seat, start), "the start request must still be pending");
    assert_eq!(home.step(HomeEvent::Failed(seat, start)), [HomeAction::Tell(seat, start)]);
    assert!(matches!(home.step(HomeEvent::Gone(B))[..], [HomeAction::Lost(Reason::Gone(_))]));
}

#[test]
fn only_the_death_of_the_body_s_own_warden_ends_a_family() {
    let mut home = at(A);
    assert_eq!(home.step(HomeEvent::Gone(B)), []);
    order(&mut home, Seat::Guest(B), "copy");
    let undone = home.step(HomeEvent::Gone(B));
    assert!(matches!(undone[..], [HomeAction::Tell(Seat::Guest(A), Ask::GoOn { .. })]), "{undone:?}");
    assert_eq!(home.step(HomeEvent::Gone(A)), [HomeAction::Lost(Reason::Gone(Seat::Guest(A)))]);
    assert_eq!(home.step(HomeEvent::Gone(A)), [], "a warden's death must be handled only once");
    assert_eq!(order(&mut home, Seat::Guest(B), "").last(), Some(&HomeAction::Refused(Reason::Lost)));
    assert!(!home.hears(B));
}

#[test]
fn a_program_that_does_not_become_a_deputy_ends_its_family() {
    let mut home = Home::new(Epoch(0));
    order(&mut home, Seat::Guest(A), "start");
    let (seat, Ask::Start(epoch)) = asked(&home) else { panic!("expected a pending start request") };
    let moved = home.step(HomeEvent::Heard(seat, Answer::Runs(epoch)));
    let [HomeAction::Tell(Seat::Home, discard @ Ask::Discard(_)), HomeAction::Moved] = moved[..] else {
        panic!("{moved:?}")
    };
    assert!(matches!(home.step(HomeEvent::Failed(Seat::Home, discard))[..], [HomeAction::Lost(_)]));
}

#[test]
fn the_words_of_who_was_dismissed_count_no_more() {
    let mut home = at(A);
    order(&mut home, Seat::Guest(B), "");
    assert_eq!(home.called(A, Epoch(1)).0, Verdict::Fence);
    assert_eq!(home.called(B, home.residence().epoch()).0, Verdict::Execute);
    assert_eq!(home.step(HomeEvent::Heard(Seat::Guest(A), Answer::Runs(Epoch(1)))), []);
}

#[test]
fn a_call_tells_as_much_as_a_word() {
    let mut home = at(A);
    order(&mut home, Seat::Guest(B), "stop");
    let (seat, stop) = asked(&home);
    home.step(HomeEvent::Failed(seat, stop));
    let (verdict, actions) = home.called(A, home.residence().epoch());
    assert_eq!(verdict, Verdict::Execute);
    assert_eq!(actions, [HomeAction::NotMoved(Reason::Failed(seat, stop))]);
}

#[test]
fn without_a_record_nothing_is_asked_for() {
    let mut home = Home::new(Epoch(0));
    home.step(HomeEvent::Joined(A));
    assert_eq!(home.step(HomeEvent::Ordered(Seat::Guest(A))), [HomeAction::Record(Epoch(2))]);
    let refused = [HomeAction::Dismiss(A, Epoch(0)), HomeAction::NotMoved(Reason::NotRecorded)];
    assert_eq!(home.step(HomeEvent::NotRecorded), refused);
}
