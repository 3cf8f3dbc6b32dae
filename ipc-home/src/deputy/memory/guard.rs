//! Blocks processes that open certain files, using fanotify permission events. The warden's own opens are never
//! blocked.
//!
//! This needs a dedicated thread. The warden's other threads open these files too and would deadlock on their own
//! events, and deadlines must be met however busy those threads are.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, pipe};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use machine::accounts::user_name;
use machine::pid::LocalPid;
use machine::procfs::real_uid;
use machine::sys::fanotify::{self, BlockedOpen};
use machine::user_files::Credentials;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::getegid;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use crate::deputy::open_denial;

/// How long another user's `open` of a watched file is blocked at most, while the family comes home.
const OTHER_USERS_BLOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the guard checks whether the warden of a blocked deputy requests the denial of its `open`.
const DENIAL_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Decides which `open` calls a [`FileOpenGuard`] blocks. It runs on the guard's thread and must not open a watched
/// file.
pub(super) trait BlockOpenRule: Send + 'static {
    /// How long an `open` by a process of the family's own user is blocked at most; `None` means no limit.
    const SAME_USER_BLOCK_TIMEOUT: Option<Duration>;

    /// Returns whether this open must be blocked.
    fn should_block(&mut self, request: &BlockedOpen) -> bool;

    /// Returns whether another user's `open` may bring the family home. If not, it fails at once.
    fn may_others_recall(&self) -> bool {
        true
    }

    /// Notifies the warden that a process is now blocked in `open` of a watched file.
    fn notify_blocked(&mut self);

    /// Called when a blocked open has reached its deadline. Returns whether it proceeds; otherwise it fails.
    fn allow_after_timeout(&mut self, _request: &BlockedOpen) -> bool {
        false
    }
}

/// A fanotify group and its thread, which block opens of the watched files. Dropping it unblocks all processes.
#[derive(Debug)]
pub(crate) struct FileOpenGuard {
    state: Arc<OpenGuardState>,
    /// Closing this pipe stops the thread.
    _shutdown: PipeWriter,
}

/// The part of a [`FileOpenGuard`] that its thread shares.
#[derive(Debug)]
struct OpenGuardState {
    fanotify: OwnedFd,
    blocked_opens: Mutex<BlockedOpens>,
}

#[derive(Debug, Default)]
struct BlockedOpens {
    waiting: Vec<WaitingOpen>,
    /// Whether a blocked `open` has reached its deadline. Other users' opens are then no longer blocked, because each
    /// would be delayed just as long.
    has_timed_out: bool,
}

#[derive(Debug)]
struct WaitingOpen {
    request: BlockedOpen,
    deadline: Option<Instant>,
    /// The opener's tracer, if that may be a warden.
    tracer: Option<LocalPid>,
}

impl BlockedOpens {
    fn has_waiters(&self) -> bool {
        self.has_timed_out || !self.waiting.is_empty()
    }
}

impl FileOpenGuard {
    /// Starts the fanotify thread that blocks opens for a family of this user, with no files watched yet.
    ///
    /// # Errors
    /// Fails if the fanotify group or thread cannot be created: EPERM if this process is not root in the initial user
    /// namespace.
    pub(crate) fn start(user: u32, rule: impl BlockOpenRule) -> io::Result<FileOpenGuard> {
        let (shutdown, shutdown_writer) = pipe()?;
        let group = fanotify_init_as_user(user).map_err(|error| match error.raw_os_error() {
            // The kernel has the same error for a full descriptor table.
            Some(libc::EMFILE) if shutdown.try_clone().is_ok() => io::Error::other(format!(
                "{} has as many fanotify groups as fs.fanotify.max_user_groups allows",
                user_name(user)
            )),
            _ => error,
        })?;
        let state = Arc::new(OpenGuardState { fanotify: group, blocked_opens: Mutex::default() });
        let thread_state = Arc::clone(&state);
        let serve = move || thread_state.handle_events(&shutdown, user, rule);
        thread::Builder::new().name("openings".to_owned()).spawn(serve)?;
        Ok(FileOpenGuard { state, _shutdown: shutdown_writer })
    }

    /// Makes every later `open` of this file wait for the decision of the guard's [`BlockOpenRule`].
    ///
    /// # Errors
    /// Returns the errno of `fanotify_mark`.
    pub(super) fn watch(&self, file: &File) -> io::Result<()> {
        Ok(fanotify::block_opens(self.state.fanotify.as_fd(), file.as_fd())?)
    }

    /// Stops watching a file.
    pub(super) fn unwatch(&self, file: &File) {
        // It fails only for a file that is not watched.
        let _ = fanotify::stop_blocking_opens(self.state.fanotify.as_fd(), file.as_fd());
    }

    /// Allows the blocked opens for which `may_continue` returns true, and returns whether there are other waiters. A
    /// later [`FileOpenGuard::has_waiters`] would also count new opens that `may_continue` has not seen.
    pub(super) fn allow_blocked_opens(&self, may_continue: impl Fn(&BlockedOpen) -> bool) -> bool {
        self.end_blocked_opens(may_continue, |_| false)
    }

    /// Like [`FileOpenGuard::allow_blocked_opens`], but those of the ended opens for which `must_fail` returns true fail.
    pub(super) fn end_blocked_opens(
        &self,
        ends: impl Fn(&BlockedOpen) -> bool,
        must_fail: impl Fn(&BlockedOpen) -> bool,
    ) -> bool {
        let mut queue = self.state.blocked_opens.lock();
        for WaitingOpen { request, .. } in queue.waiting.extract_if(.., |open| ends(&open.request)) {
            self.state.answer_open(&request, !must_fail(&request));
        }
        queue.has_waiters()
    }

    /// Returns whether an `open` of a watched file is blocked or has timed out. Either requires the family to come
    /// home.
    pub(super) fn has_waiters(&self) -> bool {
        self.state.blocked_opens.lock().has_waiters()
    }
}

impl OpenGuardState {
    fn handle_events(&self, shutdown: &PipeReader, user: u32, mut rule: impl BlockOpenRule) {
        loop {
            let timeouts = [self.end_overdue_opens(&mut rule), self.deny_opens_on_request()];
            let timeout = timeouts.into_iter().flatten().min().and_then(|time| Timespec::try_from(time).ok());
            let mut polled =
                [PollFd::new(&self.fanotify, PollFlags::IN), PollFd::new(shutdown, PollFlags::IN)];
            let failed =
                poll(&mut polled, timeout.as_ref()).is_err_and(|error| error != rustix::io::Errno::INTR);
            if failed || !polled[1].revents().is_empty() {
                return;
            }
            // Handle one event per iteration, so that a flood of events cannot delay a deadline.
            if let Ok(Some(request)) = fanotify::next_blocked_open(self.fanotify.as_fd()) {
                self.on_open(request, user, &mut rule);
            }
        }
    }

    fn on_open<R: BlockOpenRule>(&self, request: BlockedOpen, user: u32, rule: &mut R) {
        if request.pid == LocalPid::own() || !rule.should_block(&request) {
            return self.answer_open(&request, true);
        }
        let is_own = real_uid(request.pid).is_ok_and(|opener| opener == user);
        if !is_own && !rule.may_others_recall() {
            return self.answer_open(&request, false);
        }
        let tracer = open_denial::root_tracer(request.pid);
        let mut queue = self.blocked_opens.lock();
        let others_wait = if queue.has_timed_out { Duration::ZERO } else { OTHER_USERS_BLOCK_TIMEOUT };
        let wait = if is_own { R::SAME_USER_BLOCK_TIMEOUT } else { Some(others_wait) };
        queue.waiting.push(WaitingOpen { request, deadline: wait.map(|wait| Instant::now() + wait), tracer });
        drop(queue);
        rule.notify_blocked();
    }

    /// Ends the opens whose deadline has passed, and returns the time until the next deadline.
    fn end_overdue_opens(&self, rule: &mut impl BlockOpenRule) -> Option<Duration> {
        let (mut queue, now) = (self.blocked_opens.lock(), Instant::now());
        let overdue: Vec<_> =
            queue.waiting.extract_if(.., |open| open.deadline.is_some_and(|due| due <= now)).collect();
        if !overdue.is_empty() && !std::mem::replace(&mut queue.has_timed_out, true) {
            tracing::warn!(
                "the family did not come home in time; other users' opens of its files no longer wait"
            );
        }
        let next = queue.waiting.iter().filter_map(|open| open.deadline).min();
        drop(queue);
        for WaitingOpen { request, .. } in overdue {
            self.answer_open(&request, rule.allow_after_timeout(&request));
        }
        next.map(|due| due - now)
    }

    /// Denies the opens of deputies whose warden is waiting for them to stop, and returns the time until the next check.
    fn deny_opens_on_request(&self) -> Option<Duration> {
        let tracer_and_opener = |open: &WaitingOpen| Some((open.tracer?, open.request.pid));
        let mut traced: BTreeSet<_> =
            self.blocked_opens.lock().waiting.iter().filter_map(tracer_and_opener).collect();
        let next_check = (!traced.is_empty()).then_some(DENIAL_POLL_INTERVAL);
        // Only this thread adds opens, so each of them has started before the check.
        traced.retain(|(tracer, opener)| open_denial::is_requested(*tracer, *opener));
        let is_denied =
            |open: &mut WaitingOpen| tracer_and_opener(open).is_some_and(|pair| traced.contains(&pair));
        for open in self.blocked_opens.lock().waiting.extract_if(.., is_denied) {
            self.answer_open(&open.request, false);
        }
        next_check
    }

    fn answer_open(&self, request: &BlockedOpen, is_allowed: bool) {
        let answer = if is_allowed { fanotify::allow_open } else { fanotify::deny_open };
        // This fails only if the process has exited, and then it needs no response.
        let _ = answer(self.fanotify.as_fd(), request);
    }
}

/// Creates a fanotify group that counts, with its marks, against the limits of `user` instead of root's. The kernel
/// charges the effective user, and requires only CAP_SYS_ADMIN.
fn fanotify_init_as_user(user: u32) -> io::Result<OwnedFd> {
    Credentials { uid: user, gid: getegid().as_raw(), groups: Vec::new() }.run_as(|| {
        let mut sets = capabilities(None)?;
        sets.effective |= sets.permitted & CapabilitySet::SYS_ADMIN;
        set_capabilities(None, sets)?;
        Ok(fanotify::create_group()?)
    })
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::sync::mpsc;

    use super::*;

    struct BlockAll(mpsc::Sender<()>);

    impl BlockOpenRule for BlockAll {
        const SAME_USER_BLOCK_TIMEOUT: Option<Duration> = None;

        fn should_block(&mut self, _: &BlockedOpen) -> bool {
            true
        }

        fn notify_blocked(&mut self) {
            self.0.send(()).unwrap();
        }
    }

    #[test]
    #[ignore = "needs root and fanotify"]
    fn other_processes_are_blocked_but_this_one_is_not() {
        let (notify, notified) = mpsc::channel();
        let guard = FileOpenGuard::start(0, BlockAll(notify)).unwrap();
        let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        guard.watch(file.as_file()).unwrap();
        File::open(file.path()).unwrap();
        let mut other = Command::new("cat").arg(file.path()).stdout(Stdio::null()).spawn().unwrap();
        notified.recv().unwrap();
        assert!(guard.allow_blocked_opens(|request| request.pid != LocalPid::new(other.id())));
        assert!(guard.has_waiters() && other.try_wait().unwrap().is_none());
        drop(guard);
        assert!(other.wait().unwrap().success());
    }

    #[test]
    #[ignore = "needs root and fanotify"]
    fn a_user_without_a_free_group_affects_no_other_user() {
        let (greedy, other) = (4_200_001, 4_200_002);
        let start = |user| FileOpenGuard::start(user, BlockAll(mpsc::channel().0));
        let limit = std::fs::read_to_string("/proc/sys/fs/fanotify/max_user_groups").unwrap();
        let _guards: Vec<FileOpenGuard> =
            (0..limit.trim().parse().unwrap()).map(|_: u32| start(greedy).unwrap()).collect();
        let refusal = start(greedy).unwrap_err().to_string();
        assert!(refusal.starts_with("4200001 has as many fanotify groups"), "{refusal}");
        let file = tempfile::tempfile().unwrap();
        [other, 0].into_iter().for_each(|user| start(user).unwrap().watch(&file).unwrap());
    }
}
