//! Admits the futex operations of a body on its home-shared words. Home's kernel has the only queue of their waiters.

use machine::remote_addr::RemoteAddr;
use machine::sys::clock;

use super::HomeSharedRanges;
use crate::deputy::policy::Policy;
use crate::syscall::futex::FutexOperation;
use crate::syscall::marshal::{BadCallRequest, RelocatedCall, Request, SLOT_BYTES, relocate, relocate_futex};

impl HomeSharedRanges {
    /// Validates a request and relocates it for the argument buffer at `base`, like [`relocate`]. It also admits a
    /// futex operation whose words are home-shared in this process, and counts it as a remote access.
    pub(crate) fn relocate_call_or_futex(
        &mut self,
        policy: &Policy,
        (request, inputs): (Request, &[u8]),
        base: RemoteAddr,
    ) -> Result<RelocatedCall, BadCallRequest> {
        let Some(operation) = FutexOperation::decode(request.nr, &request.args) else {
            return relocate(request, inputs, base, SLOT_BYTES);
        };
        let is_home_shared = |word| self.admits(policy, &word);
        // The two clocks of futexes can always be read.
        let now_ns = |id| clock::read_clock_ns(id).unwrap_or_default();
        let placed = relocate_futex((operation, &request, inputs), base, is_home_shared, now_ns)?;
        self.count(placed.args[0], FUTEX_MESSAGE_BYTES);
        Ok(placed)
    }
}

/// Approximate size of a forwarded futex call and its reply, in bytes.
const FUTEX_MESSAGE_BYTES: u64 = 64;
