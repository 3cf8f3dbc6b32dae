//! Keeps signals from ending or stopping a command until it has cleaned up.

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Signals that are blocked until this is dropped, so its owner must poll [`DeferredSignals::is_pending`]. Unlike a
/// handler, this leaves their actions unchanged.
pub(crate) struct DeferredSignals {
    /// A descriptor that is readable while one of them is pending, and the signal mask to restore.
    blocked: Option<(SignalFd, SigSet)>,
}

impl DeferredSignals {
    pub(crate) fn block(signals: impl IntoIterator<Item = Signal>) -> DeferredSignals {
        // An ignored signal, as under nohup(1), would become pending while it is blocked.
        let ignored = machine::procfs::status_value("self", "SigIgn").ok();
        let ignored = ignored.and_then(|set| u64::from_str_radix(&set, 16).ok()).unwrap_or(0);
        let is_heeded = |signal: &Signal| !machine::sys::signal::in_set(ignored, *signal as i32);
        let signals: SigSet = signals.into_iter().filter(is_heeded).collect();
        // After a failure the signals take effect immediately.
        let blocked = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC)
            .ok()
            .and_then(|pending| Some((pending, signals.thread_swap_mask(SigmaskHow::SIG_BLOCK).ok()?)));
        DeferredSignals { blocked }
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.blocked.as_ref().is_some_and(|(pending, _)| {
            poll(&mut [PollFd::new(pending, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
        })
    }
}

impl Drop for DeferredSignals {
    fn drop(&mut self) {
        if let Some((_, former_mask)) = &self.blocked {
            // Setting a valid mask cannot fail.
            let _ = former_mask.thread_set_mask();
        }
    }
}
