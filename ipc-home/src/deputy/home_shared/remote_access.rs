//! Checks a remote access before a shadow thread [executes](crate::deputy::ptrace) it. The guest is not trusted, so home
//! decodes the instructions again, against its own [record](super) of the process's mappings.

use instructions::{Block, CODE_BYTES_MAX, CpuState, VectorState};
use machine::pid::LocalPid;

use super::HomeSharedRanges;
use crate::deputy::policy::Policy;
use crate::protocol::RemoteAccess;

impl HomeSharedRanges {
    /// Returns the block and the registers to run it with, which include vector registers only if it uses them.
    pub(crate) fn admit(
        &self,
        policy: &Policy,
        pid: LocalPid,
        access: RemoteAccess,
    ) -> Option<(Block, CpuState)> {
        let RemoteAccess { code, mut state } = access;
        if code.len() > CODE_BYTES_MAX {
            return None;
        }
        let block = Block::decode(&code, &state.general, |range| self.admits(policy, &range));
        let block =
            block.inspect_err(|reason| tracing::debug!(%pid, %reason, "refused a remote access")).ok()?;
        state.vector = if block.uses_vector_registers() {
            Some(state.vector.filter(|vector| vector.mxcsr & MXCSR_RESERVED_BITS == 0)?)
        } else {
            None
        };
        Some((block, state))
    }
}

/// Returns the approximate size of an access and its reply.
pub(crate) fn message_bytes(RemoteAccess { code, state }: &RemoteAccess) -> u64 {
    let vector_bytes = if state.vector.is_some() { size_of::<VectorState>() } else { 0 };
    (code.len() + 2 * (size_of::<CpuState>() + vector_bytes)) as u64
}

/// The bits of MXCSR that a CPU may not accept.
const MXCSR_RESERVED_BITS: u32 = 0xffff_0000;
