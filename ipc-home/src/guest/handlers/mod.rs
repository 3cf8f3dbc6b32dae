//! The handlers, to which each trapped call is offered in turn. A call that none of them takes is forwarded home.
//!
//! To add a handler, implement [`Handler`] in a new module here and add its line to `register!`.

mod clocks;
mod direct;
pub(crate) mod empty_polls;
mod files;
pub(crate) mod futex;
mod home_shared_payloads;
mod limits;
mod lost_descriptors;
mod proc_files;
mod process_vm;
mod remap;
mod signal_calls;
mod write_behind;

pub(crate) use clocks::answer_vdso_clock_call;

use bytes::Bytes;
use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;

use crate::guest::calls::replies::Reply;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::guest::uplink::ThreadCall;
use crate::protocol::ToBody;

/// Defines [`Handlers`] with a field for each listed handler.
macro_rules! register {
    ($($name:ident: $handler:ty,)*) => {
        /// The handlers of one family.
        #[derive(Debug, Default)]
        pub(crate) struct Handlers {
            $(pub(super) $name: $handler,)*
            /// The handler for direct channels. It is always last, because it prepares the channels for each call that
            /// is then forwarded home.
            pub(crate) direct: direct::DirectChannelHandler,
        }

        impl Handlers {
            /// Returns the handlers in the order in which they are offered a call.
            pub(crate) fn all(&mut self) -> impl Iterator<Item = &mut dyn Handler> {
                [$(&mut self.$name as &mut dyn Handler,)* &mut self.direct].into_iter()
            }
        }
    };
}

register! {
    empty_polls: empty_polls::EmptyPollHandler,
    lost_descriptors: lost_descriptors::LostDescriptors,
    home_shared_payloads: home_shared_payloads::HomeSharedPayloads,
    clocks: clocks::CpuClockHandler,
    signal_calls: signal_calls::SignalCallHandler,
    futex: futex::FutexHandler,
    limits: limits::MemoryLimits,
    process_vm: process_vm::ProcessVmHandler,
    remap: remap::MremapHandler,
    proc_files: proc_files::ProcFilesHandler,
    write_behind: write_behind::WriteBehindHandler,
    files: files::FileCacheHandler,
}

impl Handlers {
    /// Reports an event of thread `tid` to all handlers.
    pub(crate) fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        self.all().for_each(|handler| handler.observe(bodies, tid, event));
    }
}

/// Serves one kind of system call on the guest, and owns the state for that.
///
/// The methods are listed in the order in which a call reaches them. `None` passes the call on. While a method has the
/// call, the `state` of its thread in `bodies` is a placeholder.
#[expect(unused_variables, reason = "the default methods name their parameters for the reader")]
pub(crate) trait Handler {
    /// Offers a trapped system call to the handler. The same call is offered again after a page that it needs has
    /// arrived from home.
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        None
    }

    /// Lets the handler intercept a system call that is about to be sent home. `image` holds its marshalled input
    /// buffers.
    fn before_forward(&mut self, bodies: &mut Bodies, call: &PendingCall, image: &[u8]) -> Option<Verdict> {
        None
    }

    /// Lets the handler process home's reply for a waiting thread: to its system call, or to a request that the handler
    /// has sent.
    fn on_reply(&mut self, bodies: &mut Bodies, call: &mut PendingCall, reply: Reply<'_>) -> Option<Verdict> {
        None
    }

    /// Returns the result and outputs that the program gets instead of home's. The thread may be frozen by now.
    fn replace_outputs(
        &mut self,
        bodies: &Bodies,
        call: (u32, &[u64; 6]),
        reply: Reply<'_>,
    ) -> Option<(i64, Bytes)> {
        None
    }

    /// Notifies the handler of an event of thread `tid`.
    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {}
}

/// A handler's decision on what happens to a trapped system call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verdict {
    /// The call returns this result or restart code.
    Return(i64),
    /// The guest's kernel executes the call.
    RunLocally,
    /// The thread stays blocked in its system call until the handler completes it. The handler has set the call's
    /// `kind` to `HeldByHandler`.
    StayBlocked,
    /// This page is fetched from home, and the call is then offered again. A home-shared page brings the family home.
    FetchPage(RemoteAddr),
    /// The family comes home for this reason. If it may not, the call fails with this errno.
    ComeHome(&'static str, i32),
    /// The call is offered to all handlers, starting with the first.
    Redispatch,
    /// The thread has died. Its exit is reported separately.
    ThreadLost,
}

/// An event of a thread that handlers can observe.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FamilyEvent<'a> {
    /// This message has arrived from home and has not been checked or handled yet.
    MessageFromHome(&'a ToBody),
    /// The reply to the thread's current call is about to be handled.
    ReplyArrived,
    /// A new signal from home has been queued.
    SignalArrived,
    /// A forwarded call has completed, and its outputs are in the program's memory.
    CallCompleted { call: ThreadCall<'a>, result: i64 },
    /// The thread's process is exiting or has died of a signal, and will not execute another program.
    ProcessEnding,
    /// The thread has created a process with this PID.
    Forked { child: HomePid },
    /// The thread has exited and has been removed from [`Bodies`].
    ThreadExited,
}
