//! Tells the user that home is waiting for a guest that does not answer, and lets SIGINT end the wait.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

use handoff::Incarnation;
use handoff::heartbeat::give_up_timeout;
use ipc_messages::control::GuestSilence;
use machine::procfs::Process;

use super::Guest;
use crate::home::HomeWarden;

/// A wait that has lasted long enough to concern the user.
pub(in crate::home) struct SilentGuestWait {
    guest: Incarnation,
    /// Set if this warden has announced the wait on a terminal.
    announcement: Option<AnnouncementLock>,
    is_interrupted: bool,
}

/// The right to announce a silent guest to a process group, so that a pool gets one line.
struct AnnouncementLock {
    path: PathBuf,
    _file: File,
}

impl AnnouncementLock {
    fn try_take(path: PathBuf) -> Option<AnnouncementLock> {
        let file = File::create(&path).ok()?;
        file.try_lock().ok()?;
        Some(AnnouncementLock { path, _file: file })
    }
}

impl Drop for AnnouncementLock {
    fn drop(&mut self) {
        // A file that remains is not locked, and so has no effect.
        let _ = fs::remove_file(&self.path);
    }
}

impl Guest {
    /// Returns how long this guest warden has been silent, unless it answers its probes.
    pub(crate) fn silence(&self) -> Option<GuestSilence> {
        let link = &self.link;
        (!link.is_in_contact()).then(|| GuestSilence {
            remaining_s: give_up_timeout(link.lease).saturating_sub(link.silence_duration()).as_secs(),
            silent_s: link.time_since_ack().as_secs(),
        })
    }
}

impl HomeWarden {
    /// Begins, interrupts or ends the wait for the family's guest. It is called after each check of an unhealthy link.
    pub(crate) fn check_guest_silence(&mut self) {
        let is_given_up = self.handoff_state.placement().is_lost() || self.is_wait_interrupted();
        let Some(guest) = self.current_guest().filter(|_| !is_given_up) else { return };
        let (incarnation, node, silence) = (guest.incarnation, guest.node.clone(), guest.silence());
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
            (None, Some(wait)) => {
                if wait.announcement.is_some() {
                    self.print_on_terminal(&self.family.live_deputies(), &format!("{node} answers again"));
                }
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

    fn announce_wait(&self, node: &str, silence: GuestSilence) -> Option<AnnouncementLock> {
        let waiting = self.family.live_deputies();
        let name = format!("group-{}-{}.waiting", waiting.first()?.pgid, node.replace('/', "_"));
        let lock = AnnouncementLock::try_take(self.context.wardens_dir().join(name))?;
        let text = format!("{}; Ctrl-C ends the program now", silence.describe(node));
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
