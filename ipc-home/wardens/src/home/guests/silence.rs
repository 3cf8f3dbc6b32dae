//! Tells the user that home is waiting for a guest that does not answer, and lets SIGINT end the wait.

use std::time::Duration;

use handoff::Incarnation;
use handoff::heartbeat::give_up_timeout;
use ipc_messages::control::GuestSilence;
use machine::procfs::Process;

use super::Guest;
use crate::files::TransientLock;
use crate::home::{Family, Recovery};

/// The wait for the family's guest, once it has lasted long enough to concern the user.
#[derive(Default)]
pub(in crate::home) struct SilentGuestWait {
    guest: Option<Incarnation>,
    /// Set if this warden has announced the wait on a terminal. Only one does so for a process group.
    announcement: Option<TransientLock>,
    is_interrupted: bool,
}

impl Guest {
    /// Returns how long this guest warden has been silent, unless it answers its probes.
    pub(crate) fn silence(&self, recovery: &Recovery) -> Option<GuestSilence> {
        let link = Some(&self.link).filter(|link| !link.is_in_contact())?;
        let (silence, lease_timeout) = (link.silence_duration(), give_up_timeout(link.lease));
        let timeout = recovery.patience(silence).map_or(lease_timeout, |time| time.min(lease_timeout));
        Some(GuestSilence {
            remaining_s: timeout.saturating_sub(silence).as_secs(),
            silent_s: link.time_since_ack().as_secs(),
            is_covered: recovery.has_point(),
        })
    }
}

impl SilentGuestWait {
    /// Begins, interrupts or ends the wait after a check of an unhealthy link. Returns whether to give up the guest.
    pub(crate) fn update(&mut self, guest: &Guest, family: &Family, recovery: &Recovery) -> bool {
        if self.is_interrupted(guest) {
            return false;
        }
        if self.guest != Some(guest.incarnation) {
            *self = SilentGuestWait::default();
        }
        match guest.silence(recovery) {
            Some(silence) if guest.link.silence_duration() >= ANNOUNCE_AFTER => {
                if self.guest.replace(guest.incarnation).is_none() {
                    self.announcement = announce_wait(&guest.node, silence, family);
                }
                // The program's handler could run only at the guest.
                self.is_interrupted = family.has_pending_sigint();
            }
            Some(_) => {}
            None => self.end(&format!("{} answers again", guest.node), family),
        }
        self.is_interrupted
    }

    /// Ends the wait, and tells the terminal that has seen it how it has ended.
    pub(crate) fn end(&mut self, text: &str, family: &Family) {
        if std::mem::take(self).announcement.is_some() {
            print_on_terminal(&family.live_deputies(), text, family);
        }
    }

    /// Returns whether this guest was given up because of SIGINT.
    pub(super) fn is_interrupted(&self, guest: &Guest) -> bool {
        self.is_interrupted && self.guest == Some(guest.incarnation)
    }
}

fn announce_wait(node: &str, silence: GuestSilence, family: &Family) -> Option<TransientLock> {
    let waiting = family.live_deputies();
    let name = format!("group-{}-{}.waiting", waiting.first()?.pgid, node.replace('/', "_"));
    let lock = TransientLock::try_take(family.context.wardens_dir().join(name)).ok()??;
    let next = if silence.is_covered {
        "do not open its output files until then"
    } else {
        "Ctrl-C ends the program now"
    };
    let text = format!("{}; {next}", silence.describe(node));
    print_on_terminal(&waiting, &text, family).then_some(lock)
}

fn print_on_terminal(waiting: &[Process], text: &str, family: &Family) -> bool {
    let Some(Process { pid, comm, .. }) = waiting.first() else { return false };
    family.runs_of(waiting).print_on_terminal(waiting, &format!("{pid} {comm}: {text}"))
}

/// The silence after which the wait is announced and can be interrupted. Shorter ones occur on a saturated link.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(5);
