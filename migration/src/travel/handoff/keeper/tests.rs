use super::*;

const E1: Epoch = Epoch(1);
const E2: Epoch = Epoch(2);
const WHOLE: Digest = Digest(7);

/// Sends a request, completes every resulting action immediately, and returns the replies.
fn ask(keeper: &mut Keeper, ask: Ask) -> Vec<Answer> {
    let mut answers = Vec::new();
    let mut actions = keeper.step(Event::Asked(ask));
    while !actions.is_empty() {
        let mut next = Vec::new();
        for action in actions {
            match action {
                Action::Do(ask) => next.extend(keeper.step(Event::Did(ask, Some(WHOLE)))),
                Action::Say(answer) => answers.push(answer),
                Action::End => {}
            }
        }
        actions = next;
    }
    answers
}

fn running(epoch: Epoch) -> Keeper {
    let mut keeper = Keeper::default();
    for step in [Ask::Prepare(epoch), Ask::Accept(epoch, WHOLE), Ask::Start(epoch)] {
        ask(&mut keeper, step);
    }
    assert_eq!(keeper.runs_in(), Some(epoch));
    keeper
}

#[test]
fn it_does_at_most_once_what_it_is_asked_twice() {
    let mut keeper = Keeper::default();
    assert_eq!(ask(&mut keeper, Ask::Prepare(E1)), [Answer::Prepared(E1)]);
    assert_eq!(keeper.step(Event::Asked(Ask::Prepare(E1))), [Action::Say(Answer::Prepared(E1))]);
    assert_eq!(ask(&mut keeper, Ask::Accept(E1, WHOLE)), [Answer::Accepted(E1, WHOLE)]);
    assert_eq!(ask(&mut keeper, Ask::Start(E1)), [Answer::Runs(E1)]);
    assert_eq!(keeper.step(Event::Asked(Ask::Start(E1))), [Action::Say(Answer::Runs(E1))]);
}

#[test]
fn what_its_hands_are_at_is_not_begun_again() {
    let mut keeper = running(E1);
    assert_eq!(keeper.step(Event::Asked(Ask::Stop(E1))), [Action::Do(Ask::Stop(E1))]);
    assert_eq!(keeper.step(Event::Asked(Ask::Stop(E1))), []);
}

#[test]
fn a_family_that_came_to_something_else_never_runs() {
    let mut keeper = Keeper::default();
    ask(&mut keeper, Ask::Prepare(E1));
    keeper.step(Event::Asked(Ask::Accept(E1, Digest(8))));
    let answers = keeper.step(Event::Did(Ask::Accept(E1, Digest(8)), Some(WHOLE)));
    assert_eq!(answers, [Action::Say(Answer::Failed(Ask::Accept(E1, Digest(8))))]);
    assert_eq!(ask(&mut keeper, Ask::Start(E1)), []);
    assert_eq!(keeper.runs_in(), None);
}

#[test]
fn a_late_stop_finds_another_epoch() {
    let mut keeper = running(E1);
    assert_eq!(ask(&mut keeper, Ask::GoOn { former: E1, epoch: E2 }), [Answer::Runs(E2)]);
    assert_eq!(ask(&mut keeper, Ask::Stop(E1)), []);
    assert_eq!(keeper.runs_in(), Some(E2));
}

#[test]
fn going_on_puts_an_end_to_a_stop_that_is_under_way() {
    let mut keeper = running(E1);
    keeper.step(Event::Asked(Ask::Stop(E1)));
    ask(&mut keeper, Ask::GoOn { former: E1, epoch: E2 });
    assert_eq!(keeper.step(Event::Did(Ask::Stop(E1), None)), []);
    assert_eq!(keeper.runs_in(), Some(E2));
}

#[test]
fn a_discard_that_overtakes_everything_is_final() {
    let mut keeper = Keeper::default();
    assert_eq!(keeper.step(Event::Asked(Ask::Discard(E1))), [Action::End]);
    assert_eq!(ask(&mut keeper, Ask::Prepare(E1)), []);
    assert_eq!(keeper.state(), State::Ended);
}

#[test]
fn only_what_is_meant_is_ended() {
    let mut keeper = running(E2);
    assert_eq!(keeper.step(Event::Asked(Ask::Discard(E1))), []);
    assert_eq!(keeper.step(Event::Fenced(E1)), []);
    assert_eq!(keeper.step(Event::Fenced(E2)), [Action::End]);
}
