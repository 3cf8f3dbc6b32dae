//! Detects signals that come from the guest machine, such as those of its shutdown, its administrator or its OOM killer.
//!
//! The program would not have received them at home. If one killed it, or made its handler exit early, its parent would
//! take that for the program's own result. Such a signal is therefore never delivered, and the whole family is lost.

use machine::pid::{HomePid, LocalPid};
use machine::sys::ptrace::SigInfo;
use machine::sys::signal::{IGNORED_BY_DEFAULT, bit, in_set};
use migration::travel::image::ProcessImage;

use super::Signals;
use super::masks::signal_sets;
use crate::guest::tasks::bodies::Bodies;

/// Distinguishes the guest machine's signals from the program's.
#[derive(Debug, Default)]
pub(crate) struct ForeignSignals {
    /// The signals that the program has received without a sender, as from outside its container at home. The kernel may
    /// queue them again with that `siginfo_t`, so the guest's signals with these numbers cannot be recognised.
    ambiguous: u64,
    /// The signal with which the family was lost.
    fatal: Option<i32>,
}

impl ForeignSignals {
    /// Records a signal that the program must receive.
    pub(crate) fn expect(&mut self, info: &SigInfo) {
        if is_from_outside(info) {
            self.ambiguous |= bit(info.signo());
        }
    }

    /// Records the signals that are pending in a process that has just arrived.
    pub(crate) fn expect_pending(&mut self, image: &ProcessImage) {
        pending_signals(image).for_each(|info| self.expect(&info));
    }
}

impl Signals {
    /// Returns the guest machine's signal with which the family was lost, if any. Home must be informed of it.
    #[must_use]
    pub fn fatal_foreign_signal(&self) -> Option<i32> {
        self.foreign.fatal
    }

    /// Kills all bodies because of a signal from the guest machine, without reporting their exits to their deputies.
    pub fn lose_family(&mut self, bodies: &mut Bodies, signal: i32) {
        self.foreign.fatal.get_or_insert(signal);
        let pids: Vec<HomePid> = bodies.processes.keys().copied().collect();
        pids.into_iter().for_each(|pid| bodies.kill_process(pid));
    }

    /// Gives up the family if a thread's signal comes from the guest machine and could end the program.
    pub(crate) fn check_signal_origin(&mut self, bodies: &mut Bodies, outer_tid: LocalPid, info: &SigInfo) {
        let number = info.signo();
        if is_from_outside(info)
            && !in_set(NEVER_FATAL | self.foreign.ambiguous, number)
            && self.original_of(info).is_none()
            && !in_set(signal_sets(outer_tid).ignored, number)
        {
            self.lose_family(bodies, number);
        }
    }

    /// Checks the signals that are pending in a captured process, because its next node could not recognise them.
    pub(crate) fn check_pending_signal_origins(&mut self, bodies: &mut Bodies, image: &ProcessImage) {
        let Some(outer_pid) = bodies.processes.get(&image.pid).map(|process| process.outer_pid) else {
            return;
        };
        pending_signals(image).for_each(|info| self.check_signal_origin(bodies, outer_pid, &info));
    }
}

/// Returns whether a process outside the receiver's PID namespace has sent the signal, or the machine's memory has failed.
fn is_from_outside(info: &SigInfo) -> bool {
    match (info.signo(), info.code()) {
        (libc::SIGBUS, libc::BUS_MCEERR_AR | libc::BUS_MCEERR_AO) => true,
        // This is how the warden repeats a SIGTRAP that has arrived during an injected call.
        (libc::SIGTRAP, libc::SI_TKILL) => false,
        (_, libc::SI_USER | libc::SI_TKILL | libc::SI_QUEUE) => info.sender_pid() == 0,
        _ => false,
    }
}

fn pending_signals(image: &ProcessImage) -> impl Iterator<Item = SigInfo> {
    let of_threads = image.threads.iter().flat_map(|thread| &thread.pending_signals);
    image.pending_signals.iter().chain(of_threads).filter_map(|raw| SigInfo::from_bytes(raw))
}

/// The signals whose default action does not end a process.
const NEVER_FATAL: u64 =
    IGNORED_BY_DEFAULT | bit(libc::SIGSTOP) | bit(libc::SIGTSTP) | bit(libc::SIGTTIN) | bit(libc::SIGTTOU);
