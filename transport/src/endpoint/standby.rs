//! Keeps an endpoint's connections alive while its event loop is blocked in a system call.
//!
//! QUIC runs on the event loop, because a second thread would add two wake-ups to each message. A standby thread checks
//! occasionally for unread datagrams, and then polls QUIC's tasks until the event loop does so again. The peer gets its
//! acknowledgements, and its data waits in the streams, within their flow control limits.
//!
//! The runtime reports neither readiness nor timers meanwhile. The standby thread therefore polls at a fixed rate and
//! [bypasses](is_current_thread) the socket's readiness, and quinn compares its deadlines with the clock.

use std::cell::Cell;
use std::future::poll_fn;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::Mutex;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime};
use tokio::runtime::Handle;

use super::roaming::RoamingSocket;
use super::tasks::Executor;

/// An [`Executor`] whose tasks a standby thread can poll too.
#[derive(Debug)]
pub(super) struct StandbyExecutor {
    executor: Executor,
    socket: Arc<Mutex<Arc<RoamingSocket>>>,
    tasks: Mutex<Vec<Weak<Mutex<SharedTask>>>>,
    /// Set whenever the event loop polls a task.
    has_loop_run: Arc<AtomicBool>,
}

struct SharedTask {
    /// `None` once the task has finished.
    future: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// The event loop's waker. Both threads poll with it, so that the event loop misses no wake-up.
    /// It is `None` until the event loop's first poll, because quinn keeps the first waker that it gets.
    waker: Option<Waker>,
}

impl SharedTask {
    fn poll(&mut self) -> Poll<()> {
        let Some(waker) = &self.waker else { return Poll::Pending };
        let mut context = Context::from_waker(waker);
        self.future.take_if(|future| future.as_mut().poll(&mut context).is_ready());
        if self.future.is_some() { Poll::Pending } else { Poll::Ready(()) }
    }
}

impl StandbyExecutor {
    /// Starts a standby thread that checks the socket once in each `interval`, until the result is dropped.
    pub(super) fn start(
        executor: Executor,
        socket: Arc<Mutex<Arc<RoamingSocket>>>,
        interval: Duration,
    ) -> io::Result<Arc<StandbyExecutor>> {
        let standby = Arc::new(StandbyExecutor {
            executor,
            socket,
            tasks: Mutex::default(),
            has_loop_run: Arc::default(),
        });
        let (weak, runtime) = (Arc::downgrade(&standby), Handle::current());
        thread::Builder::new().name("standby".into()).spawn(move || {
            // The tasks create timers.
            let _context = runtime.enter();
            IS_STANDBY_THREAD.set(true);
            loop {
                thread::sleep(interval);
                let Some(standby) = weak.upgrade() else { return };
                standby.poll_while_loop_is_blocked();
            }
        })?;
        Ok(standby)
    }

    fn poll_while_loop_is_blocked(&self) {
        self.has_loop_run.store(false, Ordering::Relaxed);
        if !self.has_unread_datagram() {
            return;
        }
        thread::sleep(POLL_INTERVAL);
        while !self.has_loop_run.load(Ordering::Relaxed) {
            let tasks: Vec<_> = self.tasks.lock().iter().filter_map(Weak::upgrade).collect();
            let mut has_live_task = false;
            for task in tasks {
                let mut task = task.lock();
                has_live_task |= task.poll().is_pending();
                // The event loop must register the task's interest in the socket again, or learn that it has finished.
                task.waker.iter().for_each(Waker::wake_by_ref);
            }
            if !has_live_task {
                return;
            }
            thread::sleep(if self.has_unread_datagram() { BACKLOG_POLL_INTERVAL } else { POLL_INTERVAL });
        }
    }

    fn has_unread_datagram(&self) -> bool {
        self.socket.lock().has_unread_datagram()
    }
}

impl Runtime for StandbyExecutor {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.executor.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let task = Arc::new(Mutex::new(SharedTask { future: Some(future), waker: None }));
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| task.strong_count() > 0);
        tasks.push(Arc::downgrade(&task));
        let has_loop_run = Arc::clone(&self.has_loop_run);
        self.executor.spawn(Box::pin(poll_fn(move |context| {
            has_loop_run.store(true, Ordering::Relaxed);
            let mut task = task.lock();
            task.waker.get_or_insert_with(|| context.waker().clone()).clone_from(context.waker());
            task.poll()
        })));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.executor.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.executor.now()
    }
}

/// Returns whether the caller is a standby thread, for which the runtime's record of readiness is stale.
pub(super) fn is_current_thread() -> bool {
    IS_STANDBY_THREAD.get()
}

thread_local! {
    static IS_STANDBY_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Interval between polls while the event loop is blocked. It adds to the round-trip time that the peer measures.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Interval between polls while datagrams remain, since each poll reads only a few.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(1);
