//! Coverage tracking: which events the state machines have received in which states.

use std::cell::RefCell;
use std::collections::BTreeSet;

use ipc_home::residence::{Phase, Verdict};
use migration::travel::handoff::{Answer, Ask, Seat, State};
use wardens::decide::{GuestEvent, HomeEvent};

/// The names of a state and an event.
pub(crate) type Pair = (&'static str, &'static str);

/// An input to the home state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Heard {
    Event(HomeEvent),
    Call(Verdict),
}

thread_local! {
    static SEEN: RefCell<(BTreeSet<Pair>, BTreeSet<Pair>)> = RefCell::default();
}

/// Returns and resets the pairs that this thread's searches have covered, for home and for the guests.
pub(crate) fn seen() -> (BTreeSet<Pair>, BTreeSet<Pair>) {
    SEEN.take()
}

pub(crate) fn decided(phase: Phase, heard: Heard) {
    SEEN.with_borrow_mut(|(home, _)| home.insert((phase_name(phase), heard_name(heard))));
}

pub(crate) fn kept(state: State, event: GuestEvent) {
    SEEN.with_borrow_mut(|(_, guests)| guests.insert((state_name(state), event_name(event))));
}

fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Settled => "Settled",
        Phase::Recording => "Recording",
        Phase::Preparing => "Preparing",
        Phase::Copying => "Copying",
        Phase::Stopping => "Stopping",
        Phase::Taking => "Taking",
        Phase::Accepting => "Accepting",
        Phase::Starting => "Starting",
        Phase::Bound => "Bound",
        Phase::Resuming => "Resuming",
        Phase::Lost => "Lost",
    }
}

pub(crate) const PHASES: [&str; 11] = [
    "Settled",
    "Recording",
    "Preparing",
    "Copying",
    "Stopping",
    "Taking",
    "Accepting",
    "Starting",
    "Bound",
    "Resuming",
    "Lost",
];

fn heard_name(heard: Heard) -> &'static str {
    match heard {
        Heard::Event(HomeEvent::Ordered(Seat::Home)) => "order home",
        Heard::Event(HomeEvent::Ordered(Seat::Guest(_))) => "order away",
        Heard::Event(HomeEvent::Recorded) => "recorded",
        Heard::Event(HomeEvent::NotRecorded) => "not recorded",
        // This event alone changes no state.
        Heard::Event(HomeEvent::Joined(_)) => "joined",
        Heard::Event(HomeEvent::Gone(_)) => "gone",
        Heard::Event(HomeEvent::Heard(_, answer)) => match answer {
            Answer::Prepared(_) => "Prepared",
            Answer::Copied(_) => "Copied",
            Answer::Stopped(_) => "Stopped",
            Answer::Taken(..) => "Taken",
            Answer::Accepted(..) => "Accepted",
            Answer::Runs(_) => "Runs",
            Answer::Failed(_) => "Failed",
        },
        Heard::Event(HomeEvent::Failed(..)) => "Failed",
        Heard::Call(Verdict::Execute) => "call that counts",
        Heard::Call(Verdict::Keep) => "call that may count",
        Heard::Call(Verdict::Fence) => "call of another body",
    }
}

pub(crate) const HEARD: [&str; 15] = [
    "order home",
    "order away",
    "recorded",
    "not recorded",
    "gone",
    "Prepared",
    "Copied",
    "Stopped",
    "Taken",
    "Accepted",
    "Runs",
    "Failed",
    "call that counts",
    "call that may count",
    "call of another body",
];

fn state_name(state: State) -> &'static str {
    match state {
        State::Empty => "Empty",
        State::Prepared(_) => "Prepared",
        State::Accepted(..) => "Accepted",
        State::Runs(_) => "Runs",
        State::Stopped(_) => "Stopped",
        State::Taken(..) => "Taken",
        State::Ended => "Ended",
    }
}

pub(crate) const STATES: [&str; 7] = ["Empty", "Prepared", "Accepted", "Runs", "Stopped", "Taken", "Ended"];

fn event_name(event: GuestEvent) -> &'static str {
    let [asked, did, could_not] = match event {
        GuestEvent::Fenced(_) => return "fenced",
        GuestEvent::Asked(ask) | GuestEvent::Did(ask, _) | GuestEvent::CouldNot(ask) => {
            EVENTS[match ask {
                Ask::Prepare(_) => 0,
                Ask::Copy(_) => 1,
                Ask::Stop(_) => 2,
                Ask::Take(_) => 3,
                Ask::Accept(..) => 4,
                Ask::Start(_) => 5,
                Ask::GoOn { .. } => 6,
                Ask::Discard(_) => 7,
            }]
        }
        // The model has no clock and no link timeouts.
        GuestEvent::Silent(..) | GuestEvent::Heard | GuestEvent::Holds | GuestEvent::Orphaned => {
            return "time";
        }
    };
    match event {
        GuestEvent::Asked(_) => asked,
        GuestEvent::Did(..) => did,
        _ => could_not,
    }
}

/// Event names for each request: received, completed, failed.
pub(crate) const EVENTS: [[&str; 3]; 8] = [
    ["Prepare", "did Prepare", "could not Prepare"],
    ["Copy", "did Copy", "could not Copy"],
    ["Stop", "did Stop", "could not Stop"],
    ["Take", "did Take", "could not Take"],
    ["Accept", "did Accept", "could not Accept"],
    ["Start", "did Start", "could not Start"],
    ["GoOn", "did GoOn", "could not GoOn"],
    ["Discard", "did Discard", "could not Discard"],
];

/// Asserts that every pair was either reached or is listed as unreachable, but not both.
pub(crate) fn check() {
    let (home, guests) = seen();
    let events: Vec<_> = EVENTS.into_iter().flatten().chain(["fenced"]).collect();
    compare(&PHASES, &HEARD, &home, HOME_NEVER);
    compare(&STATES, &events, &guests, GUESTS_NEVER);
}

fn compare(states: &[&'static str], events: &[&'static str], seen: &BTreeSet<Pair>, never: &[Row]) {
    let (mut reached, mut listed, mut wrong) = (0, 0, Vec::new());
    for state in states {
        for event in events {
            let row =
                never.iter().find(|(states, events, _)| states.contains(state) && events.contains(event));
            match (row, seen.contains(&(*state, *event))) {
                (Some((.., reason)), true) => {
                    wrong.push(format!("{event} in {state} was reached, but is listed as unreachable: {reason}"));
                }
                (None, false) => {
                    wrong.push(format!("{event} in {state} was not reached and is not listed as unreachable"));
                }
                (Some(_), false) => listed += 1,
                (None, true) => reached += 1,
            }
        }
    }
    println!("{reached} state/event pairs reached, {listed} listed as unreachable");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A set of states, the events that cannot occur in them, and the reason.
type Row = (&'static [&'static str], &'static [&'static str], &'static str);

const HOME_NEVER: &[Row] = &[
    (
        &["Recording"],
        &["Copied", "Stopped", "Taken", "call that counts", "call of another body"],
        "writing the record takes time only in the bounded searches, which do not get that far with a \
         second migration",
    ),
    (
        &["Preparing", "Copying", "Stopping", "Taking", "Accepting", "Starting", "Bound", "Resuming"],
        &["recorded", "not recorded"],
        "Recording is left only once the record is written or no longer needed",
    ),
    (&["Lost"], &["call that counts"], "no call is executed after the family is lost"),
    (&["Starting", "Bound"], &["call that counts"], "it is not yet known which body is the current one"),
    (
        &[
            "Settled",
            "Recording",
            "Preparing",
            "Copying",
            "Stopping",
            "Taking",
            "Accepting",
            "Resuming",
            "Lost",
        ],
        &["call that may count"],
        "the target's body does not run before it is started",
    ),
];

const GUESTS_NEVER: &[Row] = &[
    (&STATES, &["did Discard", "could not Discard"], "Discard is not carried out by the driver"),
    (&STATES, &["could not Start", "could not GoOn"], "Start and GoOn complete immediately and cannot fail"),
    (
        &["Empty", "Prepared", "Accepted", "Stopped", "Taken", "Ended"],
        &["did Start", "did GoOn"],
        "Start and GoOn complete immediately, in the running state",
    ),
    (
        &["Prepared", "Accepted", "Runs", "Stopped", "Taken", "Ended"],
        &["did Prepare", "could not Prepare"],
        "the driver executes Prepare only in the initial state",
    ),
    (
        &["Empty", "Prepared", "Accepted", "Stopped", "Taken", "Ended"],
        &["did Copy", "could not Copy", "did Stop", "could not Stop"],
        "the driver executes Copy and Stop only while the body runs; the next request cancels them",
    ),
    (
        &["Empty", "Prepared", "Accepted", "Runs", "Taken", "Ended"],
        &["did Take", "could not Take"],
        "the driver executes Take only while the body is frozen",
    ),
    (
        &["Empty", "Accepted", "Runs", "Stopped", "Taken", "Ended"],
        &["did Accept", "could not Accept"],
        "the driver executes Accept only in the prepared state",
    ),
    (
        &["Empty", "Prepared", "Accepted"],
        &["Copy", "Stop", "Take", "GoOn"],
        "home sends these requests only to the current location, where the body has run",
    ),
    (&["Empty"], &["Accept"], "home sends Accept only to a prepared guest"),
    (&["Empty", "Prepared"], &["Start"], "home sends Start only to a guest that has accepted the image"),
    (&["Empty", "Prepared", "Accepted"], &["fenced"], "the body has not made a call yet"),
    (&["Stopped"], &["Discard", "fenced"], "the body remains the current one until its image is captured completely"),
    (
        &["Ended"],
        &["GoOn"],
        "a terminated warden receives only the messages in flight in the bounded searches",
    ),
];
