//! Tells the user that home is waiting for a guest that does not answer, and lets SIGINT end the wait.

use std::time::Duration;

use handoff::Incarnation;
use handoff::heartbeat::give_up_timeout;
use ipc_messages::control::GuestSilence;
use machine::procfs::Process;

use crate::files::TransientLock;
use crate::home::HomeWarden;

/// A wait that has lasted long enough to concern the user.
pub(in crate::home) struct SilentGuestWait {
    guest: Incarnation,
    /// Set if this warden has announced the wait on a terminal. Only one does so for a process group.
    announcement: Option<TransientLock>,
    is_interrupted: bool,
}

impl HomeWarden {
    /// Returns how long the family's guest warden has been silent, unless it answers its probes.
    pub(crate) fn guest_silence(&self) -> Option<GuestSilence> {
        let link = &self.current_guest().filter(|guest| !guest.link.is_in_contact())?.link;
        let (silence, lease_timeout) = (link.silence_duration(), give_up_timeout(link.lease));
        let timeout = self.recovery.patience(silence).map_or(lease_timeout, |time| time.min(lease_timeout));
        Some(GuestSilence {
            remaining_s: timeout.saturating_sub(silence).as_secs(),
            silent_s: link.time_since_ack().as_secs(),
            is_covered: self.recovery.has_point(),
        })
    }

    /// Tells the terminal that has seen the wait how it has ended.
    pub(in crate::home) fn end_wait_for_guest(&self, wait: Option<SilentGuestWait>, text: &str) {
        if wait.is_some_and(|wait| wait.announcement.is_some()) {
            self.print_on_terminal(&self.family.live_deputies(), text);
        }
    }

    /// Begins, interrupts or ends the wait for the family's guest. It is called after each check of an unhealthy link.
    pub(crate) fn check_guest_silence(&mut self) {
        let is_given_up = self.handoff_state.placement().is_lost() || self.is_wait_interrupted();
        let Some(guest) = self.current_guest().filter(|_| !is_given_up) else { return };
        let (incarnation, node, silence) = (guest.incarnation, guest.node.clone(), self.guest_silence());
        let is_long = guest.link.silence_duration() >= ANNOUNCE_AFTER;
        let wait = self.silent_guest.take().filter(|wait| wait.guest == incarnation);
        self.silent_guest = match (silence, wait) {
            (Some(silence), wait) if is_long => {
                let announcement =
                    wait.map_or_else(|| self.announce_wait(&node, silence), |wait| wait.announcement);
                // The program's handler could run only at the guest.
                let deputy = self.family.deputy.as_ref();
                let is_interrupted =
                    deputy.is_some_and(|deputy| !deputy.threads.awaiting_signal(libc::SIGINT).is_empty());
                if is_interrupted {
                    self.guests.declare_gone(incarnation);
                }
                Some(SilentGuestWait { guest: incarnation, announcement, is_interrupted })
            }
            (None, wait) => {
                self.end_wait_for_guest(wait, &format!("{node} answers again"));
                None
            }
            (_, wait) => wait,
        };
    }

    /// Returns whether the family's guest was given up because of SIGINT.
    pub(crate) fn is_wait_interrupted(&self) -> bool {
        let wait = self.silent_guest.as_ref();
        wait.is_some_and(|wait| wait.is_interrupted && Some(wait.guest) == self.current_incarnation())
    }

    fn announce_wait(&self, node: &str, silence: GuestSilence) -> Option<TransientLock> {
        let waiting = self.family.live_deputies();
        let name = format!("group-{}-{}.waiting", waiting.first()?.pgid, node.replace('/', "_"));
        let lock = TransientLock::try_take(self.context.wardens_dir().join(name)).ok()??;
        let next = if silence.is_covered {
            "do not open its output files until then"
        } else {
            "Ctrl-C ends the program now"
        };
        let text = format!("{}; {next}", silence.describe(node));
        self.print_on_terminal(&waiting, &text).then_some(lock)
    }

    fn print_on_terminal(&self, waiting: &[Process], text: &str) -> bool {
        let Some(Process { pid, comm, .. }) = waiting.first() else { return false };
        let runs = self.family.runs_of(waiting);
        runs.print_on_terminal(waiting, &format!("{pid} {comm}: {text}"))
    }
}

/// The silence after which the wait is announced and can be interrupted. Shorter ones occur on a saturated link.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(5);
