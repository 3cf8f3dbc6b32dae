//! Emulation of an ignored SIGTRAP. Each of homing's own traps resets the handler to the default in the guest's kernel,
//! but keeps the flags and signal mask. The warden therefore remembers the action, and corrects what `sigaction` and a
//! capture report.

use machine::pid::HomePid;
use migration::process::tracee::Stopped;
use migration::travel::image::{ProcessImage, SignalAction};

use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::syscall::marshal::Memory;

/// Corrects the old SIGTRAP action that the thread's `rt_sigaction` has just stored, if necessary. Called at every stop
/// of a thread.
pub(crate) fn correct_old_sigtrap_action(bodies: &mut Bodies, tid: HomePid, task: &Stopped) {
    let Some(thread) = bodies.threads.get_mut(&tid) else { return };
    if let Some(at) = thread.signals.old_sigtrap_action_ptr.take()
        && let Some(process) = bodies.process_of(tid)
        && task.registers().is_ok_and(|registers| registers.rax == 0)
    {
        // Another thread may have unmapped it since.
        let _ = BodyMemory::new(process).write(at, &libc::SIG_IGN.to_le_bytes());
    }
}

/// Adds an ignored SIGTRAP to the captured actions of a process.
pub(crate) fn add_ignored_sigtrap(bodies: &Bodies, image: &mut ProcessImage) {
    if let Some(action) = bodies.processes.get(&image.pid).and_then(|process| process.ignored_sigtrap) {
        image.actions.retain(|(signal, _)| *signal != libc::SIGTRAP);
        image.actions.push((libc::SIGTRAP, action));
    }
}

/// Returns the SIGTRAP action of an arriving process, if it ignores the signal.
pub(crate) fn ignored_sigtrap_action(image: &ProcessImage) -> Option<SignalAction> {
    let action = image.actions.iter().find(|(signal, _)| *signal == libc::SIGTRAP);
    action.map(|(_, action)| *action).filter(SignalAction::is_ignored)
}
