//! Check mode: compares each answer of the cache with home's, and kills a process for which the cache was wrong.
//!
//! The two may differ if a file changes during the call. Home can even see such a change before its event is queued. A
//! difference is therefore an error only if home has withdrawn nothing by the end of the thread's next call.

use std::collections::HashMap;
use std::os::fd::AsFd;

use file_cache::{Answer, Call};
use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use machine::sys::pidfd;
use migration::process::deadline::is_interruption;

use crate::guest::tasks::bodies::Bodies;
use crate::guest::uplink::FdTable;
use crate::protocol::is_plain_open;
use crate::syscall::marshal::Memory;

#[derive(Debug, Default)]
pub(super) struct Checker {
    /// The cache's answer to the call that each thread has in flight.
    expected: HashMap<HomePid, Expectation>,
    /// The last call of each thread, with home's result, if that differed.
    differences: HashMap<HomePid, (Expectation, i64)>,
    has_checked_last_open: bool,
}

#[derive(Debug)]
struct Expectation {
    call: Call,
    answer: Answer,
    withdrawal: Option<u64>,
}

impl Checker {
    /// Returns whether to forward and compare a call. A close cannot be checked. It, each duplication and every second
    /// successful `open` are answered at the guest, so that later calls also check what home does to descriptors afterwards.
    pub(super) fn selects(&mut self, nr: u32, call: &Call, answer: &Answer) -> bool {
        if is_plain_open(nr) && answer.result >= 0 {
            self.has_checked_last_open = !self.has_checked_last_open;
            return self.has_checked_last_open;
        }
        !call.closes_or_duplicates()
    }

    pub(super) fn expect(&mut self, tid: HomePid, call: Call, answer: Answer, table: &FdTable) {
        self.expected.insert(tid, Expectation { call, answer, withdrawal: table.settled_withdrawal() });
    }

    /// Drops the expectation of a thread whose call has not completed.
    pub(super) fn cancel(&mut self, tid: HomePid) {
        self.expected.remove(&tid);
    }

    /// Handles the end of a forwarded call. Returns whether the cache had answered it like home.
    pub(super) fn compare(&mut self, bodies: &mut Bodies, tid: HomePid, result: i64) -> bool {
        if let Some((Expectation { call, answer, withdrawal }, result)) = self.differences.remove(&tid)
            && withdrawal == bodies.uplink.descriptors.settled_withdrawal()
            && let Some(process) = bodies.process_of(tid)
        {
            tracing::error!(?tid, ?call, cached = answer.result, result, "the file cache differs from home");
            // This fails only if the process is already dead.
            let _ = pidfd::send_signal(process.pidfd.as_fd(), libc::SIGKILL);
        }
        let Some(expected) = self.expected.remove(&tid).filter(|_| !is_interruption(result)) else {
            return false;
        };
        let Answer { address, output, .. } = &expected.answer;
        let mut written = vec![0; output.len()];
        let is_read = output.is_empty()
            || bodies
                .memory_of(tid)
                .is_some_and(|memory| memory.read(RemoteAddr::new(*address), &mut written).is_ok());
        let table = &mut bodies.uplink.descriptors;
        if is_read && result == expected.answer.result && written == *output {
            table.on_answered_by_both(tid, &expected.call, &expected.answer);
            return true;
        }
        let was_disturbed = table.on_answers_differed(tid, &expected.call);
        // The cache leaves a bad buffer to home, and does not know of a full descriptor table.
        let is_unknown_error = [libc::EFAULT, libc::EMFILE].iter().any(|errno| result == -i64::from(*errno));
        if !is_unknown_error && !was_disturbed {
            self.differences.insert(tid, (expected, result));
        }
        false
    }
}
