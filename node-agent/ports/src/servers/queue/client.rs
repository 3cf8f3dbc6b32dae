//! Talking to a queue. With a patience, a request is cancelled when that is over, and the queue says whether in time.

use std::io;
use std::time::Duration;

use homing_port::Port;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

use super::take_line;

/// False if it was not taken, and never will be.
///
/// # Errors
/// The queue's refusal; or the connection's, and then the message may have been taken.
pub fn put(queue: &Port, priority: u16, body: &[u8], patience: Option<Duration>) -> io::Result<bool> {
    Ok(ask(queue, &[format!("put {priority}\n").as_bytes(), body].concat(), patience, "ok")?.is_some())
}

/// Borrows the next message of `from`, or of anybody if that is empty: its priority and sender, and its body.
///
/// # Errors
/// The connection's.
pub fn get(queue: &Port, from: &str, patience: Option<Duration>) -> io::Result<Option<(String, Vec<u8>)>> {
    ask(queue, format!("get {from}").as_bytes(), patience, "message ")
}

/// Removes the message that was borrowed.
///
/// # Errors
/// The connection's; then it may come again.
pub fn done(queue: &Port) -> io::Result<()> {
    ask(queue, b"done", None, "ok").map(drop)
}

fn ask(
    queue: &Port,
    request: &[u8],
    patience: Option<Duration>,
    expected: &str,
) -> io::Result<Option<(String, Vec<u8>)>> {
    queue.send(request, &[])?;
    if let Some(patience) = patience.and_then(|patience| Timespec::try_from(patience).ok())
        && retry_on_intr(|| poll(&mut [PollFd::new(queue, PollFlags::IN)], Some(&patience)))? == 0
    {
        queue.send(b"cancel", &[])?;
    }
    let mut body = queue.reply()?.body;
    match take_line(&mut body) {
        head if head == "cancelled" => Ok(None),
        head => Ok(Some((
            head.strip_prefix(expected).ok_or_else(|| io::Error::other("it is no queue"))?.to_owned(),
            body,
        ))),
    }
}
