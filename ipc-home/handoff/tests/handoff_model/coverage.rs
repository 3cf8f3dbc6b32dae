//! Coverage tracking: which events the state machines have received in which states.

use std::cell::RefCell;
use std::collections::BTreeSet;

use handoff::decide::{GuestEvent, HomeEvent};
use handoff::placement::{CallVerdict, PlacementPhase};
use handoff::{HandoffReply, HandoffRequest, Location, State};

/// The names of a state and an event.
pub(crate) type StateEventPair = (&'static str, &'static str);

/// An input to the home state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HomeInput {
    Event(HomeEvent),
    Call(CallVerdict),
}

thread_local! {
    static COVERED: RefCell<(BTreeSet<StateEventPair>, BTreeSet<StateEventPair>)> = RefCell::default();
}

/// Returns and resets the pairs that this thread's searches have covered, for home and for the guests.
pub(crate) fn take_covered() -> (BTreeSet<StateEventPair>, BTreeSet<StateEventPair>) {
    COVERED.take()
}

pub(crate) fn record_home_input(phase: PlacementPhase, input: HomeInput) {
    COVERED.with_borrow_mut(|(home, _)| home.insert((phase_name(phase), input_name(input))));
}

pub(crate) fn record_guest_event(state: State, event: GuestEvent) {
    COVERED.with_borrow_mut(|(_, guests)| guests.insert((state_name(state), event_name(event))));
}

fn phase_name(phase: PlacementPhase) -> &'static str {
    match phase {
        PlacementPhase::Settled => "Settled",
        PlacementPhase::RecordingEpoch => "Recording",
        PlacementPhase::Preparing => "Preparing",
        PlacementPhase::Copying => "Copying",
        PlacementPhase::Stopping => "Stopping",
        PlacementPhase::Capturing => "Taking",
        PlacementPhase::Restoring => "Accepting",
        PlacementPhase::Starting => "Starting",
        PlacementPhase::StartingWithoutSource => "Bound",
        PlacementPhase::Resuming => "Resuming",
        PlacementPhase::Lost => "Lost",
        PlacementPhase::Recovering => "Recovering",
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

fn input_name(input: HomeInput) -> &'static str {
    match input {
        HomeInput::Event(HomeEvent::MigrationRequested(Location::Home)) => "order home",
        HomeInput::Event(HomeEvent::MigrationRequested(Location::Guest(_))) => "order away",
        HomeInput::Event(HomeEvent::EpochRecorded) => "recorded",
        HomeInput::Event(HomeEvent::EpochNotRecorded) => "not recorded",
        // This event alone changes no state.
        HomeInput::Event(HomeEvent::GuestJoined(_)) => "joined",
        HomeInput::Event(HomeEvent::GuestGone(_)) => "gone",
        HomeInput::Event(HomeEvent::PointRequested) => "point",
        HomeInput::Event(HomeEvent::PointRestored) => "restored",
        HomeInput::Event(HomeEvent::Replied(_, reply)) => match reply {
            HandoffReply::Prepared(_) => "Prepared",
            HandoffReply::Copied(_) => "Copied",
            HandoffReply::Stopped(_) => "Stopped",
            HandoffReply::Taken(..) => "Taken",
            HandoffReply::Accepted(..) => "Accepted",
            HandoffReply::Running(_) => "Runs",
            HandoffReply::Failed(_) => "Failed",
        },
        HomeInput::Event(HomeEvent::RequestFailed(..)) => "Failed",
        HomeInput::Call(CallVerdict::Execute) => "call that counts",
        HomeInput::Call(CallVerdict::Defer) => "call that may count",
        HomeInput::Call(CallVerdict::RejectStale) => "call of another body",
    }
}

pub(crate) const HOME_INPUTS: [&str; 15] = [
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
        State::Restored(..) => "Accepted",
        State::Running(_) => "Runs",
        State::Stopped(_) => "Stopped",
        State::Captured(..) => "Taken",
        State::Discarded => "Ended",
    }
}

pub(crate) const STATES: [&str; 7] = ["Empty", "Prepared", "Accepted", "Runs", "Stopped", "Taken", "Ended"];

fn event_name(event: GuestEvent) -> &'static str {
    let [requested, completed, failed] = match event {
        GuestEvent::EpochFenced(_) => return "fenced",
        GuestEvent::Requested(request)
        | GuestEvent::RequestCompleted(request, _)
        | GuestEvent::RequestFailed(request) => {
            EVENTS[match request {
                HandoffRequest::Prepare(_) => 0,
                HandoffRequest::Copy(_) => 1,
                HandoffRequest::Stop(_) => 2,
                HandoffRequest::Take(_) => 3,
                HandoffRequest::Accept(..) => 4,
                HandoffRequest::Start(_) => 5,
                HandoffRequest::Resume { .. } => 6,
                HandoffRequest::Discard(_) => 7,
            }]
        }
        // The model has no clock and no link timeouts.
        GuestEvent::HomeSilent(..)
        | GuestEvent::HomeResponded
        | GuestEvent::Paused
        | GuestEvent::HomeWardenExited => {
            return "time";
        }
    };
    match event {
        GuestEvent::Requested(_) => requested,
        GuestEvent::RequestCompleted(..) => completed,
        _ => failed,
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
pub(crate) fn assert_full_coverage() {
    let (home, guests) = take_covered();
    let events: Vec<_> = EVENTS.into_iter().flatten().chain(["fenced"]).collect();
    compare(&PHASES, &HOME_INPUTS, &home, HOME_UNREACHABLE);
    compare(&STATES, &events, &guests, GUEST_UNREACHABLE);
}

fn compare(
    states: &[&'static str],
    events: &[&'static str],
    covered: &BTreeSet<StateEventPair>,
    unreachable_pairs: &[UnreachablePairs],
) {
    let (mut reached, mut listed, mut mismatches) = (0, 0, Vec::new());
    for state in states {
        for event in events {
            let row = unreachable_pairs
                .iter()
                .find(|(states, events, _)| states.contains(state) && events.contains(event));
            match (row, covered.contains(&(*state, *event))) {
                (Some((.., reason)), true) => {
                    mismatches.push(format!(
                        "{event} in {state} was reached, but is listed as unreachable: {reason}"
                    ));
                }
                (None, false) => {
                    mismatches
                        .push(format!("{event} in {state} was not reached and is not listed as unreachable"));
                }
                (Some(_), false) => listed += 1,
                (None, true) => reached += 1,
            }
        }
    }
    println!("{reached} state/event pairs reached, {listed} listed as unreachable");
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// A set of states, the events that cannot occur in them, and the reason.
type UnreachablePairs = (&'static [&'static str], &'static [&'static str], &'static str);

const HOME_UNREACHABLE: &[UnreachablePairs] = &[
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

const GUEST_UNREACHABLE: &[UnreachablePairs] = &[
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
    (
        &["Stopped"],
        &["Discard", "fenced"],
        "the body remains the current one until its image is captured completely",
    ),
    (
        &["Ended"],
        &["GoOn"],
        "a terminated warden receives only the messages in flight in the bounded searches",
    ),
];
