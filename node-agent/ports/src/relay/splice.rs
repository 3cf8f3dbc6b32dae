//! When a descriptor from one node is passed on to another, its two relay connections are spliced here until their ends
//! connect directly.
//!
//! The program may have kept a copy of the descriptor and continue to send. Only when that copy is closed does the
//! splice become *transparent* and forward routing messages.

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

/// Splices `forwarder` to `relay_conn`. `passed_end` is the program's end of `forwarder`, and `relay_conn` leads to the
/// node that it was passed to.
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

/// Redirects the forwarder to `onward`, after forwarding the unread data of both directions. Returns false if the
/// forwarder has closed in the meantime.
async fn take_over(junction: &Junction, given: &End, onward: &Outlet) -> io::Result<bool> {
    let mut lock = pin!(junction.onward.lock());
    // Keep reading while waiting for the lock: a delivery in progress may be blocked on the very end that was passed.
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

/// Forwards all data that is currently readable. Returns true at EOF.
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

/// Forwards one received item. Breaks with the way the connection closed, or with `None` if the target is closed.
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
        // Decline direct channels: other processes may also send on a spliced connection.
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

/// Forwards a descriptor found in a spliced message. No local program ever holds it.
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
