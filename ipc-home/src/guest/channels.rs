//! Connects the guest warden to the family's [direct channels](crate::channels), and retries the calls that wait for them.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Instant;

use crate::guest::GuestFamily;

impl GuestFamily {
    /// Takes the seccomp listener of the thread whose call a channel has just completed. That thread's next call will
    /// arrive there.
    pub fn take_seccomp_listener(&mut self) -> Option<Rc<OwnedFd>> {
        self.handlers.direct.last_listener.take()
    }

    /// Retries everything that is waiting for a channel. Returns when to call again if nothing else happens.
    pub fn poll_channels(&mut self, now: Instant) -> Option<Instant> {
        let direct = &mut self.handlers.direct;
        if direct.is_idle(&self.bodies.uplink) {
            return None;
        }
        let mut is_due = direct.advance_timers(self.bodies.uplink.channels(), now);
        while self.bodies.uplink.channels().take_readiness_change() | std::mem::take(&mut is_due) {
            for tid in self.handlers.direct.take_waiting_threads(&self.bodies) {
                self.redispatch_held_call(tid);
            }
            self.handlers.direct.interrupt_home_calls(&mut self.bodies);
            self.bodies.uplink.release_channel_holds();
        }
        self.handlers.direct.next_timer()
    }
}
