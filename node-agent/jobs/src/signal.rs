//! Sends signals to a job with the permissions of its owner.
//!
//! The tree can contain processes of other users, started through `sudo` or `su`. The owner may not signal those
//! although the agent could, so each signal is sent with the owner's ID, and the kernel decides.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use cluster::queue::SignalTarget;
use machine::procfs::{self, Process};
use machine::sys::Errno;
use rustix::process::Signal;

use crate::program::CONSOLE_SUBCOMMAND;
use crate::record::StartedProcess;
use crate::tree;

/// Why a signal was not sent.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum SignalError {
    #[error("all remaining processes of the job belong to other users")]
    OwnedByOtherUsers,
    #[error(transparent)]
    Kernel(#[from] Errno),
}

/// Sends a signal to each process of an attempt that the user `sender_uid` may signal. `since` is the time of the
/// request.
///
/// # Errors
/// Fails if the user may signal none of the processes, or the kernel refuses.
pub fn send(
    started: &StartedProcess,
    signal: Signal,
    sender_uid: u32,
    since: Instant,
) -> Result<(), SignalError> {
    let is_allowed = |process: &Process| tree::may_signal(sender_uid, process);
    let mut found = tree::task_processes(started, since);
    if let Some(child) = found.iter().find(|process| is_about_to_exec(started, process)) {
        return Ok(tree::signal_process_as(0, child, signal)?);
    }
    let has_processes = !found.is_empty();
    // kill(2) allows SIGCONT within a session, and the program's group is in its session.
    let is_in_session = |process: &Process| signal == Signal::CONT && process.pgid == started.pid;
    let in_session: Vec<Process> =
        found.extract_if(.., |process| is_in_session(process) && !is_allowed(process)).collect();
    found.retain(is_allowed);
    if has_processes && found.is_empty() && in_session.is_empty() {
        return Err(SignalError::OwnedByOtherUsers);
    }
    in_session.iter().try_for_each(|process| tree::signal_process_as(0, process, signal))?;
    tree::signal_tree(started, &found, signal, sender_uid)?;
    // Repeat SIGKILL and SIGSTOP for processes forked in the meantime. After other signals, a new process may be a
    // handler's cleanup.
    if ![Signal::KILL, Signal::STOP].contains(&signal) || started.subreaper.is_none() {
        return Ok(());
    }
    let mut signalled: HashSet<_> = found.iter().map(|process| (process.pid, process.start_ticks)).collect();
    for _ in 0..KILL_REPEATS_MAX {
        let mut new = tree::task_processes(started, Instant::now());
        new.retain(|process| is_allowed(process) && signalled.insert((process.pid, process.start_ticks)));
        if new.is_empty() {
            break;
        }
        new.iter().try_for_each(|process| tree::signal_process_as(sender_uid, process, signal))?;
    }
    Ok(())
}

/// Like [`send`], for some of the attempt's processes. It is no error if there are none.
///
/// # Errors
/// Fails if the user may signal none of those processes, or the kernel refuses.
pub fn send_to(
    started: &StartedProcess,
    target: SignalTarget,
    signal: Signal,
    sender_uid: u32,
    since: Instant,
) -> Result<(), SignalError> {
    if target == SignalTarget::All {
        return send(started, signal, sender_uid, since);
    }
    let all = tree::task_processes(started, since);
    let is_launcher =
        |process: &&Process| [STEP_LAUNCHER_NAME, STEP_SUPERVISOR_NAME].contains(&process.comm.as_str());
    let launchers: HashMap<u32, u32> =
        all.iter().filter(is_launcher).map(|process| (process.pid, process.parent)).collect();
    let first = all.iter().find(|process| started.is_same_process(process));
    let program = match first.filter(|first| first.comm == CONSOLE_SUBCOMMAND) {
        Some(console) => all.iter().find(|process| process.parent == console.pid),
        None => first,
    };
    let program = program.map(|process| process.pid);
    let selected = all.iter().filter(|process| match target {
        // A launcher passes on no signal from homing, and after `exec srun` it is the program.
        SignalTarget::Shell => {
            let is_of_program = |launcher: &u32| {
                program.is_some_and(|pid| {
                    launchers.contains_key(&pid) && [process.parent, *launcher].contains(&pid)
                })
            };
            Some(process.pid) == program || launchers.get(&process.parent).is_some_and(is_of_program)
        }
        SignalTarget::Steps => launchers.contains_key(&process.parent),
        SignalTarget::Children | SignalTarget::All => {
            Some(process.pid) != program && !started.is_same_process(process)
        }
    });
    let (selected, forwarders) = tree::split_off_forwarders(selected.collect(), signal);
    tree::continue_forwarders(&forwarders, signal, sender_uid);
    let acting_uid = |process: &Process| if is_about_to_exec(started, process) { 0 } else { sender_uid };
    let (allowed, refused): (Vec<_>, Vec<_>) =
        selected.into_iter().partition(|process| tree::may_signal(acting_uid(process), process));
    if allowed.is_empty() && !refused.is_empty() {
        return Err(SignalError::OwnedByOtherUsers);
    }
    Ok(allowed
        .into_iter()
        .try_for_each(|process| tree::signal_process_as(acting_uid(process), process, signal))?)
}

/// The command name (`comm`) of a process that starts a step.
pub const STEP_LAUNCHER_NAME: &str = "srun";

/// The command name of its child, whose children are the step's ranks.
pub const STEP_SUPERVISOR_NAME: &str = "homing-step";

/// Returns whether a process is the recorded fork of the job's parent, which has yet to switch to the job's owner.
fn is_about_to_exec(started: &StartedProcess, process: &Process) -> bool {
    started.is_same_process(process)
        && started.owner != Some(0)
        && process.belongs_to(0)
        && procfs::is_forked_without_exec(process.pid)
}

/// Maximum number of times that SIGKILL or SIGSTOP is repeated for a task's newly forked processes. It bounds the time
/// that a fork bomb can cost the agent.
const KILL_REPEATS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command};

    use machine::procfs;

    use super::*;

    const ANA: u32 = 64_123;

    fn sleeper(uid: u32, group: i32) -> Child {
        Command::new("sleep").arg("60").uid(uid).gid(uid).process_group(group).spawn().unwrap()
    }

    #[test]
    #[ignore = "needs root"]
    fn a_job_is_signalled_as_far_as_its_owner_may() {
        let mut own = sleeper(ANA, 0);
        let group = i32::try_from(own.id()).unwrap();
        let (mut others, mut second) = (sleeper(0, group), sleeper(ANA, group));
        let started = StartedProcess::from_process(&procfs::process(own.id()).unwrap());
        assert_eq!(tree::task_processes(&started, Instant::now()).len(), 3);
        assert!(
            send(&started, Signal::TERM, 7, Instant::now()).unwrap_err().to_string().contains("other users")
        );
        send(&started, Signal::TERM, ANA, Instant::now()).unwrap();
        for child in [&mut own, &mut second] {
            assert!(!child.wait().unwrap().success());
        }
        assert!(others.try_wait().unwrap().is_none(), "root's process must not be signalled");
        others.kill().unwrap();
        others.wait().unwrap();
    }
}
