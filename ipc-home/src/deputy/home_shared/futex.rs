//! Admits the futex operations of a body on its home-shared words. Home's kernel has the only queue of their waiters.

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use machine::sys::clock;

use crate::deputy::Deputy;
use crate::syscall::futex::FutexOperation;
use crate::syscall::marshal::{BadCallRequest, RelocatedCall, Request, SLOT_BYTES, relocate, relocate_futex};

impl Deputy {
    /// Validates a request and relocates it for the argument buffer at `base`, like [`relocate`]. It also admits a
    /// futex operation whose words are home-shared in this process, and counts it as a remote access.
    pub(crate) fn relocate_call_or_futex(
        &mut self,
        pid: LocalPid,
        (request, inputs): (Request, &[u8]),
        base: RemoteAddr,
    ) -> Result<RelocatedCall, BadCallRequest> {
        let Some(operation) = FutexOperation::decode(request.nr, &request.args) else {
            return relocate(request, inputs, base, SLOT_BYTES);
        };
        let is_home_shared = |word| self.is_home_shared(pid, word);
        // The two clocks of futexes can always be read.
        let now_ns = |id| clock::read_clock_ns(id).unwrap_or_default();
        let placed = relocate_futex((operation, &request, inputs), base, is_home_shared, now_ns)?;
        self.count_remote_access(pid, placed.args[0]);
        Ok(placed)
    }
}
