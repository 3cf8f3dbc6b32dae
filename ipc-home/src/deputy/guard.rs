//! Makes processes that open certain files wait, with fanotify permission events. The warden itself never waits.
//!
//! This takes a thread that does nothing else: the warden's other threads open these files too and would wait for themselves, and
//! deadlines must hold however busy those are.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, pipe};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use machine::proc::user_name;
use machine::user_files::Credentials;
use migration::procfs::user_of;
use migration::sys::openings::{self, Opening};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::getegid;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

/// How long a process of another user waits for a family to come home.
const OTHER_USERS_WAIT: Duration = Duration::from_secs(5);

/// Decides who waits. It runs in the guard's thread, and must not open a watched file.
pub(super) trait Rule: Send + 'static {
    /// How long a process of the family's own user waits; `None` for as long as it takes.
    const OWN_WAIT: Option<Duration>;

    /// Whether this process has to wait.
    fn holds(&mut self, opening: &Opening) -> bool;

    /// Notifies the warden that a process has begun to wait.
    fn notify(&mut self);

    /// A process has waited until its deadline and is about to go on.
    fn give_up(&mut self, opening: &Opening);
}

/// Dropping it lets all waiting processes go on.
#[derive(Debug)]
pub(super) struct Guard {
    state: Arc<State>,
    /// The thread ends when this is closed.
    _end: PipeWriter,
}

#[derive(Debug)]
struct State {
    group: OwnedFd,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// With their deadlines.
    waiting: Vec<(Opening, Option<Instant>)>,
    /// A deadline has passed. Other users do not wait any more, since each of their calls would take as long.
    is_overdue: bool,
}

impl Guard {
    /// Starts a guard without files for a family of this user.
    ///
    /// # Errors
    /// The kernel's; EPERM where this process is not root of the machine.
    pub(super) fn begin(user: u32, rule: impl Rule) -> io::Result<Guard> {
        let (end, held) = pipe()?;
        let group = group_for(user).map_err(|error| match error.raw_os_error() {
            // The kernel has the same error for a full descriptor table.
            Some(libc::EMFILE) if end.try_clone().is_ok() => io::Error::other(format!(
                "{} has as many fanotify groups as fs.fanotify.max_user_groups allows",
                user_name(user)
            )),
            _ => error,
        })?;
        let state = Arc::new(State { group, queue: Mutex::default() });
        let served = Arc::clone(&state);
        thread::Builder::new().name("openings".to_owned()).spawn(move || served.serve(&end, user, rule))?;
        Ok(Guard { state, _end: held })
    }

    /// Applies the rule to every later `open` of this file.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn watch(&self, file: &File) -> io::Result<()> {
        Ok(openings::watch(self.state.group.as_fd(), file.as_fd())?)
    }

    /// Stops watching a file.
    pub(super) fn unwatch(&self, file: &File) {
        // It fails only for a file that is not watched.
        let _ = openings::unwatch(self.state.group.as_fd(), file.as_fd());
    }

    /// Lets some of the waiting processes go on.
    pub(super) fn release(&self, may_go_on: impl Fn(&Opening) -> bool) {
        let mut queue = self.state.queue();
        for (opening, _) in queue.waiting.extract_if(.., |(opening, _)| may_go_on(opening)) {
            self.state.allow(&opening);
        }
    }

    /// Whether a process waits, or has waited in vain.
    pub(super) fn is_wanted(&self) -> bool {
        let queue = self.state.queue();
        queue.is_overdue || !queue.waiting.is_empty()
    }
}

impl State {
    fn serve(&self, end: &PipeReader, user: u32, mut rule: impl Rule) {
        loop {
            let rest = self.expire(&mut rule).and_then(|rest| Timespec::try_from(rest).ok());
            let mut polled = [PollFd::new(&self.group, PollFlags::IN), PollFd::new(end, PollFlags::IN)];
            let failed =
                poll(&mut polled, rest.as_ref()).is_err_and(|error| error != rustix::io::Errno::INTR);
            if failed || !polled[1].revents().is_empty() {
                return;
            }
            // One event for each turn, so that a flood of them delays no deadline.
            if let Ok(Some(opening)) = openings::next(self.group.as_fd()) {
                self.admit(opening, user, &mut rule);
            }
        }
    }

    fn admit<R: Rule>(&self, opening: Opening, user: u32, rule: &mut R) {
        if opening.pid == std::process::id() || !rule.holds(&opening) {
            return self.allow(&opening);
        }
        let is_own = user_of(opening.pid).is_ok_and(|opener| opener == user);
        let mut queue = self.queue();
        let others_wait = if queue.is_overdue { Duration::ZERO } else { OTHER_USERS_WAIT };
        let wait = if is_own { R::OWN_WAIT } else { Some(others_wait) };
        queue.waiting.push((opening, wait.map(|wait| Instant::now() + wait)));
        drop(queue);
        rule.notify();
    }

    /// Lets the processes go on whose deadline has passed, and returns the time until the next deadline.
    fn expire(&self, rule: &mut impl Rule) -> Option<Duration> {
        let (mut queue, now) = (self.queue(), Instant::now());
        let overdue: Vec<_> =
            queue.waiting.extract_if(.., |(_, deadline)| deadline.is_some_and(|due| due <= now)).collect();
        if !overdue.is_empty() && !std::mem::replace(&mut queue.is_overdue, true) {
            tracing::warn!("the family has not come home in time: others open its files without waiting");
        }
        let next = queue.waiting.iter().filter_map(|(_, deadline)| *deadline).min();
        drop(queue);
        for (opening, _) in overdue {
            rule.give_up(&opening);
            self.allow(&opening);
        }
        next.map(|due| due - now)
    }

    fn allow(&self, opening: &Opening) {
        // A process that has ended needs no answer.
        let _ = openings::allow(self.group.as_fd(), opening);
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Makes a fanotify group that counts, with its marks, against the limits of `user` instead of root's. The kernel charges the
/// effective user, and asks only for CAP_SYS_ADMIN.
fn group_for(user: u32) -> io::Result<OwnedFd> {
    Credentials { uid: user, gid: getegid().as_raw(), groups: Vec::new() }.apply(|| {
        let mut sets = capabilities(None)?;
        sets.effective |= sets.permitted & CapabilitySet::SYS_ADMIN;
        set_capabilities(None, sets)?;
        Ok(openings::group()?)
    })
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::sync::mpsc;

    use super::*;

    struct Everybody(mpsc::Sender<()>);

    impl Rule for Everybody {
        const OWN_WAIT: Option<Duration> = None;

        fn holds(&mut self, _: &Opening) -> bool {
            true
        }

        fn notify(&mut self) {
            self.0.send(()).unwrap();
        }

        fn give_up(&mut self, _: &Opening) {}
    }

    #[test]
    fn others_wait_and_this_process_does_not() {
        let (notify, notified) = mpsc::channel();
        let Ok(guard) = Guard::begin(0, Everybody(notify)) else {
            return println!("this needs root of the machine");
        };
        let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        guard.watch(file.as_file()).unwrap();
        File::open(file.path()).unwrap();
        let mut other = Command::new("cat").arg(file.path()).stdout(Stdio::null()).spawn().unwrap();
        notified.recv().unwrap();
        guard.release(|opening| opening.pid != other.id());
        assert!(guard.is_wanted() && other.try_wait().unwrap().is_none());
        drop(guard);
        assert!(other.wait().unwrap().success());
    }

    #[test]
    fn a_user_without_a_free_group_affects_no_other_user() {
        let (greedy, other) = (4_200_001, 4_200_002);
        let begin = |user| Guard::begin(user, Everybody(mpsc::channel().0));
        if begin(0).is_err() {
            return println!("this needs root of the machine");
        }
        let limit = std::fs::read_to_string("/proc/sys/fs/fanotify/max_user_groups").unwrap();
        let _guards: Vec<Guard> =
            (0..limit.trim().parse().unwrap()).map(|_: u32| begin(greedy).unwrap()).collect();
        let refusal = begin(greedy).unwrap_err().to_string();
        assert!(refusal.starts_with("4200001 has as many fanotify groups"), "{refusal}");
        let file = tempfile::tempfile().unwrap();
        [other, 0].into_iter().for_each(|user| begin(user).unwrap().watch(&file).unwrap());
    }
}
