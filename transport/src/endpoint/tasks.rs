//! Selects the executor on which an endpoint's tasks run.

use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep_until};

/// The executor on which an endpoint's tasks run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Executor {
    /// Tasks run on any thread of the runtime.
    #[default]
    AnyThread,
    /// Tasks run on the [`LocalSet`](tokio::task::LocalSet) in which the endpoint is created and used. Tasks of one set
    /// wake each other without a system call, so a packet reaches its consumer and the reply is sent in one event loop
    /// iteration.
    Local,
}

impl Executor {
    /// Spawns a task in `set`, which aborts it when dropped.
    pub(super) fn spawn_in(self, set: &mut JoinSet<()>, task: impl Future<Output = ()> + Send + 'static) {
        match self {
            Executor::AnyThread => set.spawn(task),
            Executor::Local => set.spawn_local(task),
        };
    }
}

impl Runtime for Executor {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(LazyTimer::new(at))
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        match self {
            Executor::AnyThread => drop(tokio::spawn(task)),
            Executor::Local => drop(tokio::task::spawn_local(task)),
        }
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// A timer that stays armed for an earlier time when its deadline is postponed. QUIC moves its deadline back and forth
/// with every packet, and each move forward would take the runtime's lock and a system call.
///
/// After a pause, the first few postponements do take effect. A heartbeat is a burst that short, and each stale deadline
/// would wake an idle process.
#[derive(Debug)]
struct LazyTimer {
    sleep: Pin<Box<Sleep>>,
    deadline: tokio::time::Instant,
    reset_at: Instant,
    /// Number of resets since the last [`PAUSE_MIN`] without one.
    resets_in_burst: u32,
}

impl LazyTimer {
    fn new(at: Instant) -> LazyTimer {
        let (deadline, reset_at) = (at.into(), Instant::now());
        LazyTimer { sleep: Box::pin(sleep_until(deadline)), deadline, reset_at, resets_in_burst: 0 }
    }

    fn set_deadline(&mut self, at: Instant, now: Instant) {
        let is_after_pause = now.saturating_duration_since(self.reset_at) >= PAUSE_MIN;
        self.resets_in_burst = if is_after_pause { 1 } else { self.resets_in_burst.saturating_add(1) };
        (self.deadline, self.reset_at) = (at.into(), now);
        if self.deadline < self.sleep.deadline() {
            self.sleep.as_mut().reset(self.deadline);
        } else if self.resets_in_burst <= EXACT_RESETS_MAX {
            // A postponed `Sleep` would still wake the runtime at its earlier time. QUIC polls the new one right away.
            self.sleep.set(sleep_until(self.deadline));
        }
    }
}

impl AsyncTimer for LazyTimer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        self.set_deadline(at, Instant::now());
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline;
        loop {
            ready!(Future::poll(self.sleep.as_mut(), cx));
            if self.sleep.deadline() >= deadline {
                return Poll::Ready(());
            }
            self.sleep.as_mut().reset(deadline);
        }
    }
}

/// Time without a reset after which a connection counts as quiet.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// Number of resets after a pause that leave no stale deadline behind. One exchange of messages takes about four.
const EXACT_RESETS_MAX: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_busy_timer_keeps_a_stale_deadline() {
        let start = Instant::now();
        let mut timer = LazyTimer::new(start);
        let mut is_exact = |seconds: u32, now| {
            timer.set_deadline(start + Duration::from_secs(seconds.into()), now);
            timer.sleep.deadline() == timer.deadline
        };
        assert!((1..=EXACT_RESETS_MAX).all(|seconds| is_exact(seconds, start)));
        assert!(!is_exact(100, start));
        assert!(is_exact(1, start), "an earlier deadline always takes effect");
        assert!(is_exact(100, start + PAUSE_MIN));
    }
}
