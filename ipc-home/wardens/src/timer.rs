//! A timer that wakes the process only once. Tokio's timer wheel wakes it up to three times for a sleep of many seconds,
//! which would be most of an idle warden's CPU time.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use machine::sys::readiness::register_readable;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc::UnboundedSender;

/// A timerfd, or `None` if none could be created. Tokio's timer is used then.
#[derive(Debug)]
pub(super) struct Timer(Option<AsyncFd<OwnedFd>>);

impl Timer {
    pub(super) fn new() -> Timer {
        let created =
            timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK);
        Timer(created.map_err(io::Error::from).and_then(register_readable).ok())
    }

    /// Waits for `duration`. Cancel-safe.
    pub(super) async fn sleep(&self, duration: Duration) {
        if self.sleep_on_descriptor(duration).await.is_none() {
            tokio::time::sleep(duration).await;
        }
    }

    async fn sleep_on_descriptor(&self, duration: Duration) -> Option<()> {
        let timer = self.0.as_ref()?;
        // A value of zero would disarm the timer.
        let it_value = Timespec::try_from(duration.max(Duration::from_nanos(1))).ok()?;
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        timerfd_settime(timer.get_ref(), TimerfdTimerFlags::empty(), &once).ok()?;
        loop {
            timer.readable().await.ok()?.clear_ready();
            // The readiness may be left over from a cancelled sleep, whose expiry was discarded by setting the timer.
            let mut expirations = [0_u8; 8];
            if rustix::io::read(timer.get_ref(), &mut expirations).is_ok() {
                return Some(());
            }
        }
    }
}

/// Sends an event to a warden's loop at the given time.
pub(super) async fn send_at<E>(due: Instant, event: E, events: UnboundedSender<E>) {
    tokio::time::sleep_until(due.into()).await;
    drop(events.send(event));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_cancelled_sleep_does_not_end_the_next_one() {
        let (timer, step) = (Timer::new(), Duration::from_millis(20));
        timer.sleep(Duration::ZERO).await;
        let _ = tokio::time::timeout(Duration::ZERO, timer.sleep(step)).await;
        tokio::time::sleep(step * 2).await;
        let started = Instant::now();
        timer.sleep(step).await;
        assert!(started.elapsed() >= step);
    }
}
