//! Freezes all processes of a tree, and later thaws or kills them.

use std::collections::HashMap;
use std::time::Duration;

use machine::exit::error_chain;
use machine::pid::{HomePid, LocalPid};
use machine::procfs::{self, Process};
use machine::sys::ptrace::{BASE_PTRACE_OPTIONS, EXIT_KILL};
use machine::sys::signal;
use machine::user_files::Credentials;
use migration::back::timeouts::TimedCall;
use migration::leave::freeze::{FreezeError, FrozenProcess};
use migration::process::call_site::RecoveryArea;
use migration::process::tracee::{Running, TraceError, Waiter};

use super::signals::PendingSignals;
use super::{Order, SaveError, Saves};
use crate::PROCESSES_MAX;
use crate::caller::HELPER_SUBCOMMAND;
use crate::description::Position;
use crate::skeleton::INIT_NAME;

/// A tree in which no process runs. It is thawed when this is dropped.
#[derive(Debug, Default)]
pub(super) struct FrozenTree {
    /// The program comes first, and parents precede their children.
    pub(super) members: Vec<Member>,
    /// All members but the zombies.
    pub(super) frozen: HashMap<LocalPid, FrozenProcess>,
    saved_signals: PendingSignals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) pid: LocalPid,
    /// The index of the parent, if that is a member.
    pub(super) parent: Option<usize>,
}

/// Lists the processes of a tree that runs. Fails if its program is not the user's.
pub(super) fn list_own(order: &Order, user: &Credentials) -> Result<Vec<LocalPid>, SaveError> {
    let members = list(order)?;
    match procfs::process(order.program).and_then(|program| foreign_reason(&program, user, order.saves())) {
        Some(reason) => Err(SaveError::Refused(reason.into())),
        None => Ok(members.iter().map(|member| member.pid).collect()),
    }
}

fn list(order: &Order) -> Result<Vec<Member>, SaveError> {
    if procfs::has_exited(order.program)
        && !procfs::process(order.program).is_some_and(|one| one.has_live_thread())
    {
        return Err(SaveError::Refused("it has exited".into()));
    }
    if order.expected.is_some_and(|expected| !procfs::is_alive(order.program.get(), expected.start_ticks)) {
        return Err(SaveError::Refused("it has exited".into()));
    }
    let mut roots = vec![order.program];
    if order.job.is_none() {
        roots.extend(super::orphans::of_run(order.program));
    }
    for child in order.job.iter().flat_map(|job| procfs::children(job.parent)) {
        if is_restored_init(child) {
            roots.extend(procfs::children(child).into_iter().filter(|orphan| !procfs::has_exited(*orphan)));
        } else if child != order.program && !is_helper(child) && !procfs::has_exited(child) {
            roots.push(child);
        }
    }
    let mut members: Vec<Member> = roots.into_iter().map(|pid| Member { pid, parent: None }).collect();
    let mut next = 0;
    while let Some(&Member { pid, .. }) = members.get(next) {
        members.extend(procfs::children(pid).into_iter().map(|pid| Member { pid, parent: Some(next) }));
        if members.len() > PROCESSES_MAX {
            return Err(SaveError::Refused(format!("it has more than {PROCESSES_MAX} processes")));
        }
        next += 1;
    }
    Ok(members)
}

pub(super) fn is_restored_init(pid: LocalPid) -> bool {
    inner_id(pid, "NSpid") == Some(1) && procfs::command(pid).is_ok_and(|name| name == INIT_NAME)
}

/// Returns whether a process is a privileged part of homing. A child of a job's parent is then this helper, or an earlier one.
pub(super) fn is_helper(pid: LocalPid) -> bool {
    procfs::process(pid).is_some_and(|process| process.uids[0] == 0) && procfs::runs_own_executable(pid)
}

/// Returns why the user may not read all of a process, or would gain or lose privileges by restoring it. To only stop it,
/// the permission to send SIGSTOP is enough.
pub(super) fn foreign_reason(process: &Process, user: &Credentials, saves: Saves) -> Option<&'static str> {
    let [real, _, saved] = process.uids;
    if saves == Saves::Nothing && [0, real, saved].contains(&user.uid) {
        return None;
    }
    let capabilities = |set| procfs::status_value(&process.pid.to_string(), set).ok();
    let is_own_group = |gid: &u32| *gid == user.gid || user.groups.contains(gid);
    if !process.belongs_to(user.uid) {
        Some("it runs as another user")
    } else if user.uid == 0 {
        (capabilities("CapPrm") != capabilities("CapBnd"))
            .then_some("it has given up some of root's capabilities")
    } else if !process.gids.iter().all(is_own_group) {
        Some("it runs with another group")
    } else if process.has_no_memory || process.zombie {
        None
    } else {
        process.extra_privileges().or_else(|| process.hidden_privileges(|| false))
    }
}

pub(super) fn traced_by(tracer: u32) -> SaveError {
    let name = procfs::command(tracer).unwrap_or_default();
    SaveError::obstacle(format!("it is traced by process {tracer} ({name})"))
}

impl FrozenTree {
    /// Freezes parents before their children, until no process is left that could create another.
    pub(super) fn freeze(
        &mut self,
        order: &Order,
        user: &Credentials,
        waiter: &Waiter,
    ) -> Result<(), SaveError> {
        for _ in 0..PASSES_MAX {
            let (members, mut was_running) = (list(order)?, false);
            for Member { pid, .. } in &members {
                if !self.frozen.contains_key(pid) {
                    let frozen = self.freeze_process(*pid, user, order.saves(), waiter);
                    was_running |= frozen.map_err(|error| error.in_process(*pid))?;
                }
            }
            // A process that has exited during a pass may have left children to another, or may be gone.
            if !was_running && members == self.members {
                self.saved_signals = self.pending_signals();
                return Ok(());
            }
            self.members = members;
        }
        Err(SaveError::obstacle("its processes start and exit faster than they can be stopped"))
    }

    /// Freezes a process, unless it is a zombie. Returns whether the tree may have changed.
    fn freeze_process(
        &mut self,
        pid: LocalPid,
        user: &Credentials,
        saves: Saves,
        waiter: &Waiter,
    ) -> Result<bool, SaveError> {
        let check = |process: &Process| {
            foreign_reason(process, user, saves).map_or(Ok(()), |why| Err(SaveError::obstacle(why)))
        };
        let Some(process) = procfs::process(pid) else { return Ok(true) };
        if saves == Saves::Everything
            && procfs::runs_own_executable(pid)
            && procfs::first_argument(pid.get()).is_some_and(|word| word == HELPER_SUBCOMMAND.as_bytes())
        {
            return Err(SaveError::obstacle(
                "it belongs to a `homing restore`, which cannot be saved; its program can",
            ));
        }
        check(&process)?;
        if !process.has_live_thread() {
            return Ok(false);
        }
        if process.has_no_memory && !process.zombie {
            std::thread::sleep(EXIT_POLL_INTERVAL);
            return Ok(true);
        }
        if process.zombie {
            return Err(SaveError::obstacle("its main thread has ended while other threads still run"));
        }
        if process.tracer != 0 {
            return Err(traced_by(process.tracer));
        }
        let frozen = match (migration::leave::obstacles::find_before_freeze(pid), saves) {
            (_, Saves::Nothing) => FrozenProcess::even_if_stopped(pid, waiter),
            (Some(reason), _) => return Err(SaveError::obstacle(reason)),
            (None, _) => FrozenProcess::new(pid, waiter),
        };
        match frozen {
            Ok(frozen) if frozen.threads.first().is_some_and(|leader| leader.task.tid() == pid) => {
                self.frozen.insert(pid, frozen);
                // It may have executed a set-user-ID program since the first check.
                procfs::process(pid).map_or(Ok(()), |process| check(&process))?;
            }
            Ok(exiting) => exiting.thaw(),
            Err(_) if procfs::has_exited(pid) => {}
            // That thread stays attached until this process exits.
            Err(error @ FreezeError::StopThread(_, TraceError::TimedOut(..))) => return Err(error.into()),
            Err(error) => return Err(SaveError::obstacle(error_chain(&error))),
        }
        Ok(true)
    }

    /// Returns the IDs, sessions and groups of the members.
    pub(super) fn positions(&self) -> Result<Vec<Position>, SaveError> {
        let read =
            |member: &Member| ["NSpid", "NSpgid", "NSsid"].map(|key| inner_id(member.pid, key).unwrap_or(0));
        let ids: Vec<[u32; 3]> = self.members.iter().map(read).collect();
        let position = |(member, &[pid, group, session]): (&Member, &[u32; 3])| {
            let has_leader = ids.iter().any(|[other, its_group, _]| (*other, *its_group) == (group, group));
            let inherited = ids[member.parent.unwrap_or(0)][2];
            if session != pid && session != inherited || !has_leader && group != ids[0][1] {
                let reason = "the leader of its session or process group has exited or left";
                return Err(SaveError::obstacle(reason).in_process(member.pid));
            }
            let group = has_leader.then_some(HomePid::new(group));
            Ok(Position {
                pid: HomePid::new(pid),
                parent: member.parent,
                leads_session: session == pid,
                group,
            })
        };
        self.members.iter().zip(&ids).map(position).collect()
    }

    /// Returns the signals that a checkpoint which begins now will have.
    pub(super) fn pending_signals(&self) -> PendingSignals {
        PendingSignals::read(self.frozen.values())
    }

    pub(super) fn set_saved_signals(&mut self, signals: PendingSignals) {
        self.saved_signals = signals;
    }

    /// Returns whether a signal has arrived that the checkpoint lacks.
    pub(super) fn has_new_signal(&self) -> bool {
        self.pending_signals().has_more_than(&self.saved_signals)
    }

    /// Lets the processes continue. Returns the calls that now time out late.
    pub(super) fn thaw(&mut self) -> Vec<TimedCall> {
        self.frozen.drain().flat_map(|(_, process)| process.thaw_with_deadlines()).collect()
    }

    /// Sets whether the kernel kills the processes when this one exits. Those that have been killed are skipped.
    pub(super) fn set_dies_with_helper(&self, dies: bool) -> Result<(), TraceError> {
        let options = BASE_PTRACE_OPTIONS | if dies { EXIT_KILL } else { 0 };
        let threads = self.frozen.values().flat_map(|process| &process.threads);
        let results = threads.map(|thread| thread.task.set_options(options));
        results.filter(|result| !matches!(result, Err(TraceError::Died(_)))).fold(Ok(()), Result::and)
    }

    /// Kills the processes that are still frozen. Each reaps its children first, so that their PIDs are free at once.
    pub(super) fn kill(&mut self, waiter: &Waiter) -> Result<(), SaveError> {
        // From here on no part of the tree can continue without the rest.
        let armed = self.set_dies_with_helper(true);
        for Member { pid, .. } in self.members.iter().rev() {
            let Some(mut process) = self.frozen.remove(pid) else { continue };
            // Init reaps the children if this fails.
            let _ = reap_children(&mut process, waiter);
            let threads = procfs::threads(*pid).unwrap_or_default();
            let _ = signal::kill(*pid, libc::SIGKILL);
            // The kernel reports the leader only after all others.
            for tid in threads.into_iter().filter(|tid| tid != pid).chain([*pid]) {
                while matches!(
                    waiter.wait_event(&Running::attached(tid)),
                    Ok(_) | Err(TraceError::TimedOut(..))
                ) {}
            }
        }
        Ok(armed?)
    }
}

impl Drop for FrozenTree {
    fn drop(&mut self) {
        self.thaw();
    }
}

fn reap_children(process: &mut FrozenProcess, waiter: &Waiter) -> Result<(), SaveError> {
    if procfs::children(process.pid).is_empty() {
        return Ok(());
    }
    let (area, options) = (RecoveryArea::find_unused(process)?, (libc::WNOHANG | libc::__WALL) as u64);
    Ok(process.inject_in_leader(&area, waiter, |remote| {
        while matches!(remote.call(libc::SYS_wait4, [u64::MAX, 0, options, 0])?, Ok(1..)) {}
        Ok(())
    })?)
}

/// Returns an ID from a task's `status` file, as the task itself sees it.
pub(super) fn inner_id(task: LocalPid, key: &str) -> Option<u32> {
    procfs::status_value(&task.to_string(), key).ok()?.split_whitespace().next_back()?.parse().ok()
}

/// Returns the ID by which a process knows itself, if it is one of `members`.
pub(super) fn member_id(members: &[LocalPid], pid: u32) -> Option<HomePid> {
    let member = members.iter().find(|member| member.get() == pid)?;
    inner_id(*member, "NSpid").map(HomePid::new)
}

const PASSES_MAX: usize = 1000;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
