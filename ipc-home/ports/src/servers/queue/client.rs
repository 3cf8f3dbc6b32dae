//! Client side of a message queue. A request with a timeout is cancelled when that expires, and the queue reports
//! whether the cancellation was in time.

use std::io;
use std::time::Duration;

use homing_port::Port;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

use super::take_line;

/// Enqueues a message. Returns false if it timed out, in which case it will never be enqueued.
///
/// # Errors
/// Fails if the queue refuses the message, or if the connection fails; in that case the message may have been enqueued.
pub fn put(queue: &Port, priority: u16, body: &[u8], max_wait: Option<Duration>) -> io::Result<bool> {
    Ok(send_request(queue, &[format!("put {priority}\n").as_bytes(), body].concat(), max_wait, "ok")?
        .is_some())
}

/// Receives the next message from the sender `from`, or from any sender if that is empty, without removing it. Returns
/// its header (priority and sender) and its body.
///
/// # Errors
/// Fails if the connection fails.
pub fn get(queue: &Port, from: &str, max_wait: Option<Duration>) -> io::Result<Option<(String, Vec<u8>)>> {
    send_request(queue, format!("get {from}").as_bytes(), max_wait, "message ")
}

/// Acknowledges the last received message, which removes it from the queue.
///
/// # Errors
/// Fails if the connection fails. The message may then be delivered again.
pub fn acknowledge(queue: &Port) -> io::Result<()> {
    send_request(queue, b"done", None, "ok").map(drop)
}

fn send_request(
    queue: &Port,
    request: &[u8],
    max_wait: Option<Duration>,
    expected: &str,
) -> io::Result<Option<(String, Vec<u8>)>> {
    queue.send(request, &[])?;
    if let Some(max_wait) = max_wait.and_then(|max_wait| Timespec::try_from(max_wait).ok())
        && retry_on_intr(|| poll(&mut [PollFd::new(queue, PollFlags::IN)], Some(&max_wait)))? == 0
    {
        queue.send(b"cancel", &[])?;
    }
    let mut body = queue.reply()?.body;
    let header = take_line(&mut body);
    if header == "cancelled" {
        return Ok(None);
    }
    let rest = header.strip_prefix(expected).ok_or_else(|| io::Error::other("the port is not a queue"))?;
    Ok(Some((rest.to_owned(), body)))
}
