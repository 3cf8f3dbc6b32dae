//! A right that came from one node goes on to another: its two lines are spliced here, until their ends have found each other.
//!
//! The program may have kept a copy, and then goes on sending. Only when that is closed is the splice *bare*, and lets the
//! words about the route through.

use std::io;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;

use ipc_home::ways::protocol::Word;
use tokio::task::spawn_local;

use super::export::{self, next_hop};
use super::junction::{Junction, State};
use super::line::{Heard, Line};
use super::outlet::{Departure, Outlet};
use super::protocol::{Frame, Right, Route};
use super::ticket::Ticket;
use crate::end::{End, Ending};

/// `given` is the program's end of `junction`, and `line` leads to where it was sent.
pub(super) async fn onto(junction: Rc<Junction>, given: Rc<End>, line: Line, ticket: Ticket) {
    match take_over(&junction, &given, &line.outlet).await {
        Ok(true) => drop(given),
        Ok(false) => return export::lend(given, line, ticket, !junction.role.leads),
        Err(error) => {
            junction.outlet.end(Ending::Reset);
            line.outlet.end(Ending::Reset);
            return ticket.complain(&error);
        }
    }
    let (back, onward, state) = (junction.outlet.clone(), line.outlet.clone(), junction.state.subscribe());
    drop(junction);
    let last_copy = async {
        if state.clone().wait_for(|state| *state != State::Open).await.is_ok() {
            tell_of_detour([&back, &onward]);
        }
    };
    let (ending, ()) =
        tokio::join!(forward(line, &back, &ticket, || *state.borrow() != State::Open), last_copy);
    back.end(ending);
}

/// What is unread in either direction goes first. False if the junction has ended meanwhile.
async fn take_over(junction: &Junction, given: &End, onward: &Outlet) -> io::Result<bool> {
    let mut lock = pin!(junction.onward.lock());
    // A delivery that is under way may wait for room in the very end that was given.
    let mut place = loop {
        tokio::select! {
            biased;
            place = &mut lock => break place,
            read = async { onward.room().await; given.read().await } => {
                if !junction.send(read?, onward, true)? {
                    break lock.await;
                }
            }
        }
    };
    if *junction.state.borrow() != State::Open || junction.is_spliced.replace(true) {
        return Ok(false);
    }
    if drain(junction, given, onward, true).await? {
        onward.say(Frame::HalfClose);
    }
    given.release()?;
    *place = Some(onward.clone());
    drop(place);
    drain(junction, &junction.end, &junction.outlet, false).await?;
    Ok(true)
}

/// True if nothing more will come.
async fn drain(junction: &Junction, from: &End, to: &Outlet, may_circle: bool) -> io::Result<bool> {
    while to.room().await
        && let Some(read) = from.read_now().await?
    {
        if !junction.send(read, to, may_circle)? {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn forward(mut from: Line, to: &Outlet, ticket: &Ticket, is_bare: impl Fn() -> bool) -> Ending {
    loop {
        let heard = from.hear().await;
        if let ControlFlow::Break(ending) = pass_on(heard, &from, to, ticket, is_bare()).await {
            return ending.unwrap_or(Ending::Reset);
        }
    }
}

/// Breaks with the ending of the line, or without one if nobody is left to hear it.
pub(super) async fn pass_on(
    heard: Heard,
    from: &Line,
    to: &Outlet,
    ticket: &Ticket,
    is_bare: bool,
) -> ControlFlow<Option<Ending>> {
    match heard {
        Heard::End(ending) => return ControlFlow::Break(Some(ending)),
        Heard::Word(Frame::Route(_)) if !is_bare => {}
        // Others may send on a line that is passed on.
        Heard::Word(Frame::Way(Some(Word::Offer { .. }))) => from.outlet.say(Frame::Way(None)),
        Heard::Word(Frame::Way(_)) => {}
        Heard::Word(word) => {
            to.room().await;
            to.say(word);
        }
        Heard::Message(..) if !to.room().await => return ControlFlow::Break(None),
        Heard::Message(bytes, rights) => {
            match rights.into_iter().map(|right| in_transit(right, ticket)).collect() {
                Ok(rights) => {
                    to.send(bytes, rights);
                    from.delivered();
                }
                Err(error) => {
                    ticket.complain(&error);
                    return ControlFlow::Break(Some(Ending::Reset));
                }
            }
        }
    }
    ControlFlow::Continue(())
}

/// A right in a message that is passed on: no program has it here.
fn in_transit((right, one): (Right, Line), parent: &Ticket) -> io::Result<Departure> {
    let ticket = parent.for_right()?;
    let start = move |other: Line| {
        spawn_local(async move {
            let (back, onward) = (one.outlet.clone(), other.outlet.clone());
            tell_of_detour([&back, &onward]);
            let way = async |from, to: Outlet| to.end(forward(from, &to, &ticket, || true).await);
            tokio::join!(way(one, onward), way(other, back));
        });
    };
    Ok((Right { hops: next_hop(right.hops)?, ..right }, parent.uid(), Box::new(start)))
}

fn tell_of_detour(outlets: [&Outlet; 2]) {
    outlets.iter().for_each(|outlet| outlet.say(Frame::Route(Route::Detour)));
}
