//! Finds out whether a descriptor is the only one for its open file description, so that a guest may keep its offset.
//!
//! The search visits all processes of the machine, so it runs in a thread while the program goes on. If a process is the
//! sole holder, only its own calls can change that. Each such call discards the search or its result before it is executed.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use std::{fs, iter, thread};

use file_cache::DescriptorChange;
use ipc_home::channels::protocol::ProcessFd;
use ipc_home::protocol::FromBody;
use ipc_home::syscall::descriptors::DescriptorEffect;
use machine::pid::LocalPid;
use machine::procfs;
use machine::sockets::FdTarget;
use machine::sys::{clock, kcmp};

use crate::home::channels::{all_descriptors, descriptors_of, fd_target, has_queued_fds};

/// The searches for one family's descriptors.
#[derive(Debug, Default)]
pub(super) struct HolderSearch {
    searches: HashMap<ProcessFd, Search>,
    /// The queue of the thread, which starts with the first search and ends with this sender.
    queue: Option<SyncSender<Query>>,
}

#[derive(Debug, Default)]
struct Search {
    is_sole: Arc<OnceLock<bool>>,
    /// The number of times that another holder was reported.
    refusals: u64,
}

/// A descriptor, and the place for its result unless the search has been discarded.
type Query = (ProcessFd, Weak<OnceLock<bool>>);

impl HolderSearch {
    /// Returns true if a search has found neither another holder nor descriptors in flight, and starts one if necessary.
    /// No call that can affect the descriptor may be queued or in progress.
    ///
    /// A holder can evade the search by moving its descriptor, as shells do. The processes in `family` cannot do that while
    /// the warden runs this function, so it checks them again.
    pub(super) fn is_sole_holder(
        &mut self,
        descriptor: ProcessFd,
        family: impl IntoIterator<Item = LocalPid>,
    ) -> bool {
        if self.searches.len() > SEARCHES_MAX {
            self.searches.clear();
        }
        let search = self.searches.entry(descriptor).or_default();
        match search.is_sole.get() {
            Some(true) => {
                self.searches.remove(&descriptor);
                let mut others = family.into_iter().flat_map(|pid| descriptors_of(pid.get()));
                return !others.any(|other| may_share(descriptor, other));
            }
            Some(false) => {
                search.refusals += 1;
                // The other holder may be gone, but usually stays.
                if !search.refusals.is_power_of_two() {
                    return false;
                }
            }
            // The thread has the query.
            None if Arc::weak_count(&search.is_sole) > 0 => return false,
            None => {}
        }
        search.is_sole = Arc::default();
        if self.queue.is_none() {
            let (sender, queries) = sync_channel(SEARCHES_MAX);
            let spawned = thread::Builder::new().name("holder search".into()).spawn(move || serve(&queries));
            self.queue = spawned.is_ok().then_some(sender);
        }
        // After a failure, the next request tries again.
        if let Some(queue) = &self.queue {
            let _ = queue.try_send((descriptor, Arc::downgrade(&search.is_sole)));
        }
        false
    }

    /// Discards what a message of this process can make untrue. It must precede the message's execution.
    pub(super) fn on_body_message(&mut self, pid: LocalPid, message: &FromBody) {
        if self.searches.is_empty() {
            return;
        }
        let effect = match *message {
            FromBody::Call { ref request, .. } => match request.nr.into() {
                // Another holder could also hand its descriptor to a process or socket that the walk has passed.
                libc::SYS_pidfd_getfd | libc::SYS_sendmsg | libc::SYS_sendmmsg => {
                    return self.searches.clear();
                }
                libc::SYS_unshare | libc::SYS_close_range => return self.forget_process(pid),
                _ => DescriptorEffect::of_call(request.nr, &request.args),
            },
            FromBody::CloneTask { .. } => return self.forget_process(pid),
            // A process that is in `execve` is not among those that are checked again.
            FromBody::Exec { .. } => return self.searches.clear(),
            FromBody::DescriptorChange(DescriptorChange::Close(fd)) => DescriptorEffect::Closes(fd),
            FromBody::DescriptorChange(DescriptorChange::Duplicate { old, new, .. }) => {
                DescriptorEffect::Replaces(old, new)
            }
            _ => return,
        };
        let affected = match effect {
            DescriptorEffect::Closes(fd) | DescriptorEffect::Duplicates(fd) => [fd, fd],
            DescriptorEffect::Replaces(old, new) => [old, new],
            _ => return,
        };
        for fd in affected {
            self.searches.remove(&ProcessFd { pid: pid.get(), fd });
        }
    }

    pub(super) fn forget_process(&mut self, pid: LocalPid) {
        self.searches.retain(|descriptor, _| descriptor.pid != pid.get());
    }
}

/// Answers all waiting queries with one walk, and then pauses in proportion to the CPU time that it has taken.
fn serve(queries: &Receiver<Query>) {
    let cpu_ns = || clock::read_clock_ns(libc::CLOCK_THREAD_CPUTIME_ID).unwrap_or_default();
    while let Ok(first) = queries.recv() {
        let started_ns = cpu_ns();
        answer(iter::once(first).chain(queries.try_iter().take(SEARCHES_MAX)).collect());
        thread::sleep(Duration::from_nanos(cpu_ns().abs_diff(started_ns)) * PAUSE_FACTOR);
    }
}

fn answer(mut queries: Vec<Query>) {
    let report = |(_, result): Query, is_sole| _ = result.upgrade().map(|result| result.set(is_sole));
    let program_of = |pid: u32| fs::read_link(format!("/proc/{pid}/exe")).ok();
    let own = std::process::id();
    let (own_program, own_subcommand) = (program_of(own), procfs::first_argument(own));
    // This warden holds a duplicate, and others may hold thousands of files.
    let is_warden = |pid| program_of(pid) == own_program && procfs::first_argument(pid) == own_subcommand;
    let mut unseen: Vec<ProcessFd> = queries.iter().map(|(descriptor, _)| *descriptor).collect();
    for other in all_descriptors(|pid| !is_warden(pid)) {
        unseen.retain(|descriptor| *descriptor != other);
        let has_fds_in_flight =
            matches!(fd_target(other), Some(FdTarget::Socket(_))) && has_queued_fds(other);
        let is_over = |(descriptor, result): &mut Query| {
            result.strong_count() == 0 || has_fds_in_flight || may_share(*descriptor, other)
        };
        queries.extract_if(.., is_over).for_each(|query| report(query, false));
        if queries.is_empty() {
            return;
        }
    }
    // A walk that has missed the descriptor itself could not read `/proc`.
    for query in queries {
        let is_sole = !unseen.contains(&query.0);
        report(query, is_sole);
    }
}

/// A process that the warden may not inspect, such as an `init` with more capabilities, is taken to share nothing.
pub(in crate::home) fn may_share(descriptor: ProcessFd, other: ProcessFd) -> bool {
    other != descriptor
        && kcmp::may_be_same_file((descriptor.pid, descriptor.fd), (other.pid, other.fd))
        && fs::read_link(format!("/proc/{}/fd/{}", other.pid, other.fd)).is_ok()
}

/// Returns whether a descriptor has a lock or file lease. Probing it for writers would release the lease.
pub(super) fn has_lock(ProcessFd { pid, fd }: ProcessFd) -> bool {
    procfs::FdInfo::read(pid, fd).map_or(true, |info| info.value("lock").is_some())
}

/// Number of descriptors whose searches are kept. A guest serves no more than that for one family.
const SEARCHES_MAX: usize = 128;

/// Length of the pause after a walk, as a multiple of its CPU time.
const PAUSE_FACTOR: u32 = 20;

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::process::{Command, Stdio};
    use std::time::Instant;

    use ipc_home::protocol::CallAttempt;
    use ipc_home::syscall::marshal::Request;

    use super::*;

    #[test]
    fn a_descriptor_is_solely_held_once_its_other_holder_has_exited() {
        let file = fs::File::create("/dev/null").unwrap();
        let start = || Command::new("cat").stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).spawn();
        let (mut holder, mut other) = (start().unwrap(), start().unwrap());
        let (mut search, descriptor) = (HolderSearch::default(), ProcessFd { pid: holder.id(), fd: 1 });
        assert!(!search.is_sole_holder(descriptor, []));
        assert!(!*search.searches[&descriptor].is_sole.wait());
        other.wait().unwrap();
        // Other tests have descriptors in flight now and then.
        let deadline = Instant::now() + Duration::from_secs(60);
        while !search.is_sole_holder(descriptor, []) {
            assert!(Instant::now() < deadline);
            thread::sleep(Duration::from_millis(1));
        }
        holder.wait().unwrap();
    }

    #[test]
    fn a_holder_in_the_family_is_found_although_the_search_has_missed_it() {
        let file = fs::File::open("/dev/null").unwrap();
        let _other = file.try_clone().unwrap();
        let descriptor = ProcessFd { pid: std::process::id(), fd: file.as_raw_fd() };
        let mut search = HolderSearch::default();
        search.searches.entry(descriptor).or_default().is_sole.set(true).unwrap();
        assert!(!search.is_sole_holder(descriptor, [LocalPid::own()]));
        assert!(search.searches.is_empty());
    }

    #[test]
    fn a_call_that_can_share_or_replace_a_descriptor_discards_its_result() {
        let call = |nr, first, second| {
            let request = Request::without_pointers(nr, [first, second, 0, 0, 0, 0]);
            FromBody::Call { seq: 1, request, attempt: CallAttempt::First, wants: None }
        };
        let is_used_after = |pid, message: &FromBody| {
            let (queue, queries) = sync_channel(2);
            let mut search = HolderSearch { queue: Some(queue), ..HolderSearch::default() };
            let descriptor = ProcessFd { pid: 7, fd: 3 };
            assert!(!search.is_sole_holder(descriptor, []));
            let result = queries.recv().unwrap().1.upgrade().unwrap();
            search.on_body_message(LocalPid::new(pid), message);
            result.set(true).unwrap();
            search.is_sole_holder(descriptor, [])
        };
        for message in [
            FromBody::CloneTask { seq: 1, flags: 0, exit_signal: 17 },
            FromBody::DescriptorChange(DescriptorChange::Close(3)),
            FromBody::DescriptorChange(DescriptorChange::Duplicate { old: 3, new: 1, close_on_exec: false }),
            call(libc::SYS_dup, 3, 0),
            call(libc::SYS_dup2, 3, 4),
            call(libc::SYS_dup3, 4, 3),
            call(libc::SYS_fcntl, 3, libc::F_DUPFD as u64),
            call(libc::SYS_close, 3, 0),
            call(libc::SYS_close_range, 2, 9),
        ] {
            assert!(!is_used_after(7, &message) && is_used_after(8, &message), "{message:?}");
        }
        for message in [call(libc::SYS_pidfd_getfd, 5, 3), call(libc::SYS_sendmsg, 5, 0)] {
            assert!(!is_used_after(7, &message) && !is_used_after(8, &message), "{message:?}");
        }
        for message in [call(libc::SYS_read, 3, 0), call(libc::SYS_close, 4, 0), call(libc::SYS_select, 4, 0)]
        {
            assert!(is_used_after(7, &message), "{message:?}");
        }
    }
}
