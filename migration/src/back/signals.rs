//! Merges the pending signals of a program that comes home. The signals that it brings are older than those queued at
//! home, and real-time signals of one number must keep their order. The kernel only appends to a queue, but it delivers
//! from a thread's queue before the process's.

use std::io;

use machine::pid::LocalPid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::procvm;
use machine::sys::ptrace::{self, SigInfo, SignalQueue};
use machine::sys::signal::{CORE_DUMP_SIGNALS, IGNORED_BY_DEFAULT, RT_SIGNALS, bit, in_set};

use crate::arrive::restorer::ProcessRestorer;
use crate::arrive::stub::BuildError;
use crate::process::call_site::RecoveryArea;
use crate::process::remote::Injector;
use crate::process::tracee::{Stopped, Waiter};
use crate::travel::image::{ProcessImage, SignalAction, ThreadImage};

/// Makes a program that was just executed at home ignore SIGTRAP. It should have inherited that action, but the `int3`
/// traps in its deputy have reset it.
///
/// # Errors
/// When the process dies.
pub fn ignore_sigtrap(task: Stopped, waiter: &Waiter) -> Result<Stopped, BuildError> {
    if crate::leave::obstacles::is_32_bit(task.tid()) {
        // The injected code is 64-bit.
        return Ok(task);
    }
    // No code of the program has run, so nothing below its stack pointer is in use.
    let (pid, at) = (task.tid(), task.registers()?.rsp - 64);
    let action = SignalAction { handler: libc::SIG_IGN as u64, ..SignalAction::default() };
    let (Ok(area), Ok(())) =
        (RecoveryArea::find(pid), procvm::write(pid, RemoteAddr::new(at), &action.to_bytes()))
    else {
        tracing::warn!(%pid, "cannot keep SIGTRAP ignored across execve; the new program gets the default");
        return Ok(task);
    };
    let mut remote = Injector::with_recovery(waiter, task, &area)?;
    remote.call_checked("ignoring SIGTRAP", libc::SYS_rt_sigaction, [libc::SIGTRAP as u64, at, 0, 8])?;
    Ok(remote.restore()?)
}

/// Returns whether `count` more real-time signals can be queued for a process, with headroom for signals sent in the
/// meantime.
///
/// # Errors
/// Fails if the process has exited.
pub fn has_queue_space(pid: LocalPid, count: usize) -> io::Result<bool> {
    let queue = procfs::status_value(&pid.to_string(), "SigQ")?;
    let numbers = queue.split_once('/').and_then(|(used, limit)| used.parse().ok().zip(limit.parse().ok()));
    let (used, limit): (usize, usize) = numbers.ok_or(io::ErrorKind::InvalidData)?;
    Ok(used + count <= limit - limit / SIGPENDING_HEADROOM_DIVISOR)
}

/// Moves process-wide real-time signals to the leader thread's queue if they could be overtaken at home, either by a
/// signal that is already pending or by their sender's next one.
pub(super) fn move_signals_to_leader(image: &mut ProcessImage) -> io::Result<()> {
    if rt_signal_mask(&image.pending_signals) == 0 {
        return Ok(());
    }
    let pid = image.pid;
    let is_foreign = |raw: &&Vec<u8>| {
        SigInfo::from_bytes(raw).is_some_and(|info| info.sender_pid() != pid.get().cast_signed())
    };
    let contested = procfs::signals(pid.to_local_at_home())?.pending()
        | rt_signal_mask(image.pending_signals.iter().filter(is_foreign));
    if let Some(first) = image.threads.iter_mut().find(|thread| thread.tid == pid) {
        let moved = image.pending_signals.extract_if(.., |raw| rt_signal_mask([&*raw]) & contested != 0);
        first.pending_signals.extend(moved);
    }
    Ok(())
}

/// Dequeues the real-time signals that are pending for a returning thread at home and appends them to the older ones in
/// its image, so that all are requeued in order.
pub(super) fn dequeue_newer_signals(
    restorer: &mut ProcessRestorer<'_>,
    thread: &mut ThreadImage,
) -> Result<(), BuildError> {
    let brought = rt_signal_mask(&thread.pending_signals);
    if brought == 0 {
        return Ok(());
    }
    let waiting = ptrace::pending_signals(thread.tid.to_local_at_home(), SignalQueue::Thread, usize::MAX)
        .map_err(io::Error::from)?;
    for info in waiting.into_iter().filter(|info| brought & bit(info.signo()) != 0) {
        // The arguments of `rt_sigtimedwait`: the signal set and a zero timeout.
        restorer.write_scratch_words(&[bit(info.signo()), 0, 0])?;
        let set = restorer.reserved_region.scratch_address();
        let args = [set, 0, set + 8, 8];
        restorer.remote.call_checked("dequeueing a pending signal", libc::SYS_rt_sigtimedwait, args)?;
        thread.pending_signals.push(info.0.to_vec());
    }
    Ok(())
}

/// Returns the signals whose action is already right in the deputy and must not be set again, because that would
/// discard pending ones.
pub(super) fn signals_with_unchanged_action(image: &ProcessImage) -> io::Result<u64> {
    let deputy = procfs::signals(image.pid.to_local_at_home())?;
    let mut kept = IGNORED_BY_DEFAULT & !deputy.caught & !deputy.ignored;
    for (number, action) in image.actions.iter().filter(|(number, _)| in_set(u64::MAX, *number)) {
        kept &= !bit(*number);
        if action.is_ignored() {
            // An ignored signal is pending only while blocked. Otherwise set the action again, since the program can
            // read back its flags.
            kept |= bit(*number) & deputy.ignored & deputy.pending();
        }
    }
    Ok(kept)
}

/// Returns the thread whose first signal will kill the process with a core dump, if there is one.
pub(super) fn crashing_thread(image: &ProcessImage) -> Option<LocalPid> {
    let is_default =
        |number: i32| image.actions.iter().all(|(signal, action)| *signal != number || action.handler == 0);
    let crashes = |thread: &&ThreadImage| {
        let first = thread.pending_signals.first().and_then(|raw| SigInfo::from_bytes(raw));
        let unblocked = CORE_DUMP_SIGNALS & !thread.signal_mask;
        first.is_some_and(|info| in_set(unblocked, info.signo()) && is_default(info.signo()))
    };
    image.threads.iter().find(crashes).map(|thread| thread.tid.to_local_at_home())
}

/// Returns the set of real-time signal numbers among these signals.
pub fn rt_signal_mask<'a>(signals: impl IntoIterator<Item = &'a Vec<u8>>) -> u64 {
    let infos = signals.into_iter().filter_map(|raw| SigInfo::from_bytes(raw));
    infos.fold(0, |set, info| set | bit(info.signo())) & RT_SIGNALS
}

/// One part in this many of `RLIMIT_SIGPENDING` is kept free as headroom.
const SIGPENDING_HEADROOM_DIVISOR: usize = 8;
