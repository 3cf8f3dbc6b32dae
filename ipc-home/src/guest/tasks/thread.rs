//! The guest's per-thread data.

use machine::pid::{HomePid, LocalPid};
use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::SigInfo;
use migration::process::tracee::Stopped;
use migration::travel::usage::CpuUsage;

use super::state::{InFlightCall, InterruptedCall, PendingClone, StopWait, ThreadState};
use crate::guest::signals::masks::has_unblocked_signal;
use crate::protocol::{FileClass, RobustListHead};

/// A thread of a body.
#[derive(Debug)]
pub(crate) struct Thread {
    pub(crate) pid: HomePid,
    /// TID in the warden's PID namespace.
    pub(crate) outer_tid: LocalPid,
    /// Sequence number of the thread's last call.
    pub(crate) seq: u64,
    pub(crate) state: ThreadState,
    pub(crate) signals: ThreadSignals,
    pub(crate) pending_clone: Option<PendingClone>,
    /// Address and length of a `munmap` that home has already mirrored and that the thread is about to restart.
    pub(crate) munmap_done_at_home: Option<(u64, u64)>,
    /// CPU time that the thread used on earlier nodes.
    pub(crate) cpu_on_earlier_nodes: CpuUsage,
    /// The `vfork` child that uses this thread's memory. No signal or stop reaches the thread until the child calls
    /// exec or exits.
    pub(crate) vfork_child: Option<HomePid>,
    /// A signal interrupted the thread's call at home, and the thread has not handled that yet.
    pub(crate) interrupted_at_home: bool,
    /// The forwarded call during which the thread was frozen.
    pub(crate) in_flight_call: Option<InFlightCall>,
    /// Home's reply to the `in_flight_call` call, if it arrived before the thread had stopped.
    pub(crate) early_reply: Option<(i64, FileClass, Vec<u8>)>,
    /// The call that the thread will restart after a migration.
    pub(crate) interrupted_call: Option<InterruptedCall>,
    /// The program's `rdi` and `rsi`, which the local clone has overwritten, to restore at the first stop of a new
    /// task.
    pub(crate) saved_clone_args: Option<(u64, u64)>,
    /// The head of the robust list that was last sent to home.
    pub(crate) robust_list_at_home: Option<RobustListHead>,
}

/// The signal state of a thread that the guest's kernel does not hold.
#[derive(Debug, Default)]
pub(crate) struct ThreadSignals {
    /// The temporary signal mask of the call in progress.
    pub(crate) mask_in_call: Option<u64>,
    /// The temporary signal mask of a call such as `ppoll`, to apply again while delivering a signal that arrived
    /// during that call.
    pub(crate) mask_for_delivery: Option<u64>,
    /// The program's own mask, saved while the call's temporary mask is applied for a signal.
    pub(crate) saved_mask: Option<u64>,
    /// A signal has woken the thread in the call that it is blocked in.
    pub(crate) was_woken_in_call: bool,
    /// Job control has stopped the shadow thread, which executes no call until it is continued.
    pub(crate) is_stopped_at_home: bool,
    /// A signal was queued while the thread appeared to be running, although it may already have entered its next
    /// system call.
    pub(crate) was_signalled: bool,
    /// The mask last sent to home. Until one is sent, home has the mask from the previous node.
    pub(crate) home_mask: Option<u64>,
    /// Additional signals that are blocked at home because too many of them are pending here.
    pub(crate) blocked_at_home: u64,
    /// Approximate number of real-time signals pending for the thread.
    pub(crate) pending_rt_count: usize,
    /// Sequence number of the last signal received from home.
    pub(crate) last_signal_seq: u64,
    /// The signal that was about to be delivered when the thread was frozen.
    pub(crate) undelivered_at_freeze: Option<SigInfo>,
    /// Address at which the thread's `rt_sigaction` stores the old action of an ignored SIGTRAP.
    pub(crate) old_sigtrap_action_ptr: Option<RemoteAddr>,
}

impl Thread {
    pub(crate) fn new(pid: HomePid, outer_tid: LocalPid, state: ThreadState) -> Thread {
        Thread {
            pid,
            outer_tid,
            seq: 0,
            state,
            signals: ThreadSignals::default(),
            pending_clone: None,
            munmap_done_at_home: None,
            cpu_on_earlier_nodes: CpuUsage::default(),
            vfork_child: None,
            interrupted_at_home: false,
            in_flight_call: None,
            early_reply: None,
            interrupted_call: None,
            saved_clone_args: None,
            robust_list_at_home: None,
        }
    }

    /// Moves the state out, for a transition. The thread counts as lost until its next state is stored.
    pub(crate) fn take_state(&mut self) -> ThreadState {
        std::mem::replace(&mut self.state, ThreadState::Lost)
    }

    /// Moves the stopped task out if the thread is frozen, like [`Thread::take_state`]. Other states are kept.
    pub(crate) fn take_frozen_task(&mut self) -> Option<Stopped> {
        match self.take_state() {
            ThreadState::Frozen(task) => return Some(task),
            other => self.state = other,
        }
        None
    }

    /// Returns whether the thread has started a clone, at home or here, whose child does not exist yet.
    pub(crate) fn is_cloning(&self) -> bool {
        self.pending_clone.is_some() || matches!(self.state, ThreadState::Trapped(_, StopWait::Clone(_)))
    }

    /// Returns whether a signal arrived during the thread's call and can be delivered now.
    pub(crate) fn is_woken_by_signal(&self) -> bool {
        self.signals.was_woken_in_call && has_unblocked_signal(self.outer_tid)
    }
}
