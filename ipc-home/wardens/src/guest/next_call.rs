//! Waits for the next call of a body that has just got an answer from the file cache, outside the runtime's epoll(7).
//!
//! The kernel wakes a thread that polls a seccomp listener on the caller's CPU, which is cheaper than waking
//! another CPU. That request is lost on its way through epoll.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::{pidfd, seccomp};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::mpsc::UnboundedReceiver;

use super::Event;
use crate::readiness::{InputState, poll_input};

pub(super) struct NextCallWait {
    /// The runtime's epoll instance, which is readable when any other event is due.
    runtime_events: Option<OwnedFd>,
    /// When the runtime's other tasks last ran.
    yielded_at: Instant,
    /// When `runtime_events` was last polled without a call pending, which would make it readable too.
    checked_at: Instant,
    has_other_events: bool,
}

impl NextCallWait {
    /// This must precede the start of any other runtime in the process.
    pub(super) fn new() -> NextCallWait {
        let (runtime_events, now) = (duplicate_epoll(), Instant::now());
        NextCallWait { runtime_events, yielded_at: now, checked_at: now, has_other_events: false }
    }

    /// Returns the next event, or `None` if the caller must wait for it in the runtime. `has_sent` says that other tasks
    /// may have messages to send.
    pub(super) async fn next_event(
        &mut self,
        listener: &OwnedFd,
        inbox: &mut UnboundedReceiver<Event>,
        has_sent: bool,
    ) -> Option<Event> {
        let runtime_events = self.runtime_events.as_ref()?;
        let now = Instant::now();
        let mut must_yield =
            std::mem::take(&mut self.has_other_events) || has_sent || now - self.yielded_at > YIELD_INTERVAL;
        for _ in 0..POLLS_MAX {
            if must_yield {
                tokio::task::yield_now().await;
                self.yielded_at = Instant::now();
            }
            if let Ok(event) = inbox.try_recv() {
                return Some(event);
            }
            let mut polled =
                [PollFd::new(listener, PollFlags::IN), PollFd::new(runtime_events, PollFlags::IN)];
            poll(&mut polled, Some(&WAIT_MAX)).ok().filter(|ready| *ready > 0)?;
            match polled[0].revents() {
                PollFlags::IN => {
                    let call = seccomp::receive(listener.as_fd()).ok()?;
                    if now - self.checked_at > CHECK_INTERVAL {
                        self.has_other_events = poll_input(runtime_events.as_fd(), 0) == InputState::Readable;
                        self.checked_at = now;
                    }
                    return call.map(Event::TrappedCall);
                }
                other if other.is_empty() => must_yield = true,
                _ => return None,
            }
        }
        None
    }
}

/// Duplicates the descriptor of this process's epoll instance, to which tokio gives no access.
fn duplicate_epoll() -> Option<OwnedFd> {
    let is_epoll = |link: &Path| link.read_link().is_ok_and(|target| target == *EPOLL_LINK);
    let (number, _) = procfs::descriptors("self").find(|(_, link)| is_epoll(link))?;
    pidfd::duplicate_fd(LocalPid::own(), number).ok()
}

const EPOLL_LINK: &str = "anon_inode:[eventpoll]";

/// Maximum time of one poll. It delays the runtime's timers, whose resolution is the same.
const WAIT_MAX: Timespec = Timespec { tv_sec: 0, tv_nsec: 1_000_000 };

/// Maximum time for which a series of calls delays the runtime's timers.
const YIELD_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum time for which a series of calls delays input, such as the reply to another process.
const CHECK_INTERVAL: Duration = Duration::from_micros(100);

/// Number of times that other tasks may interrupt the wait without causing an event.
const POLLS_MAX: u32 = 4;
