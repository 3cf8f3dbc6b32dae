//! Selects the executor on which an endpoint's tasks run.

use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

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
        Box::pin(LazyTimer { sleep: Box::pin(sleep_until(at.into())), deadline: at.into() })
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
#[derive(Debug)]
struct LazyTimer {
    sleep: Pin<Box<Sleep>>,
    deadline: tokio::time::Instant,
}

impl AsyncTimer for LazyTimer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        self.deadline = at.into();
        if self.deadline < self.sleep.deadline() {
            self.sleep.as_mut().reset(at.into());
        }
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
