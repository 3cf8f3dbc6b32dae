//! The descendants of this process, which is their subreaper.

use std::collections::HashSet;

use machine::procfs;
use machine::sys::wait::{ReapedChild, reap_with_usage};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Sends a signal to all descendants that have not exited. Returns whether there were any that this user may signal.
pub(super) fn signal_all(signal: Signal) -> bool {
    let (mut others, mut members) = (procfs::processes(), HashSet::from([std::process::id()]));
    let mut has_signalled = false;
    loop {
        let children: Vec<_> = others.extract_if(.., |process| members.contains(&process.parent)).collect();
        if children.is_empty() {
            return has_signalled;
        }
        for child in children {
            members.insert(child.pid);
            has_signalled |=
                child.has_live_thread() && kill(Pid::from_raw(child.pid.cast_signed()), signal).is_ok();
        }
    }
}

/// Reaps the children that have exited. Returns whether any are left.
pub(super) fn reap(mut on_exit: impl FnMut(ReapedChild)) -> bool {
    loop {
        match reap_with_usage() {
            Ok(Some(child)) => on_exit(child),
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// Kills all descendants, and waits until they are gone.
pub(super) fn kill_all(mut on_exit: impl FnMut(ReapedChild)) {
    // The list of processes can miss one that starts meanwhile. Those of other users stay.
    let mut empty_passes = 0;
    while reap(&mut on_exit) && empty_passes < EMPTY_PASSES_MAX {
        empty_passes = if signal_all(Signal::SIGKILL) { 0 } else { empty_passes + 1 };
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
}

const EMPTY_PASSES_MAX: u32 = 20;
