//! The signals that a job's parent receives.
//!
//! SIGTERM means that the machine is shutting down: only root can signal a parent, and init sends it to every process.
//! The program gets it too, so its exit status does not show whether its work is complete, and the attempt is lost.

use std::io;

use cluster::queue::AttemptEnd;
use futures::FutureExt;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::sync::mpsc;

/// The signal handlers of a job's parent.
pub(super) struct ParentSignals {
    to_forward: mpsc::Receiver<Signal>,
    sigterm: unix::Signal,
    is_shutting_down: bool,
}

impl ParentSignals {
    pub(super) fn install() -> io::Result<ParentSignals> {
        let (sender, to_forward) = mpsc::channel(QUEUED_SIGNALS_MAX);
        for forwarded in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::USR1, Signal::USR2] {
            let mut stream = signal(SignalKind::from_raw(forwarded.as_raw()))?;
            let sender = sender.clone();
            tokio::spawn(async move {
                while stream.recv().await.is_some() && sender.send(forwarded).await.is_ok() {}
            });
        }
        Ok(ParentSignals { to_forward, sigterm: signal(SignalKind::terminate())?, is_shutting_down: false })
    }

    /// Waits for a signal to forward to the program. Returns `None` once SIGTERM has arrived. Cancel-safe.
    pub(super) async fn recv(&mut self) -> Option<Signal> {
        if !self.is_shutting_down {
            tokio::select! {
                _ = self.sigterm.recv() => self.is_shutting_down = true,
                Some(signal) = self.to_forward.recv() => return Some(signal),
            }
        }
        None
    }

    /// Returns the result of the attempt if SIGTERM has arrived.
    pub(super) async fn shutdown_end(&mut self) -> Option<AttemptEnd> {
        // The program may have been reaped before the event loop has noticed an earlier SIGTERM.
        tokio::task::yield_now().await;
        self.is_shutting_down |= self.sigterm.recv().now_or_never().is_some();
        self.is_shutting_down.then(lost_in_shutdown)
    }
}

/// Returns the result of an attempt that was unfinished at a shutdown.
pub(super) fn lost_in_shutdown() -> AttemptEnd {
    AttemptEnd::Lost {
        reason: "its home node was shut down, or the job's parent process was terminated".into(),
    }
}

/// Capacity of the queue of signals to forward. Further signals stay pending.
const QUEUED_SIGNALS_MAX: usize = 16;
