//! Checks a remote access before a shadow thread [executes](crate::deputy::ptrace) it. The guest is not trusted, so home
//! decodes the instructions again, against its own [record](super) of the process's mappings.

use instructions::{Block, CODE_BYTES_MAX, CpuState, VectorState};
use machine::pid::LocalPid;

use crate::deputy::state::Thread;
use crate::deputy::{Deputy, TraceResult};
use crate::protocol::{AccessOutcome, RemoteAccess};

impl Deputy {
    /// Starts an access in a parked shadow thread, or replies that the program must make it at home.
    pub(crate) fn start_access(
        &mut self,
        thread: &mut Thread,
        seq: u64,
        access: RemoteAccess,
    ) -> TraceResult {
        let (pid, bytes) = (thread.pid, message_bytes(&access));
        if let Some((block, state)) = self.admit(pid, access)
            && let Some(process) = self.processes.get_mut(&pid)
            && thread.shadow.run_access(&process.memory, seq, block.translate(), state)?
        {
            process.home_shared.count(block.first_address(), bytes);
            self.executed_calls += 1;
            self.side_effect_calls += 1;
            thread.calls.deadline = None;
        } else {
            thread.calls.reply_access(&mut self.effects, seq, AccessOutcome::NeedsHome);
        }
        Ok(())
    }

    /// Returns the block and the registers to run it with, which include vector registers only if it uses them.
    fn admit(&self, pid: LocalPid, access: RemoteAccess) -> Option<(Block, CpuState)> {
        let RemoteAccess { code, mut state } = access;
        if code.len() > CODE_BYTES_MAX {
            return None;
        }
        let block = Block::decode(&code, &state.general, |range| self.is_home_shared(pid, range));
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
fn message_bytes(RemoteAccess { code, state }: &RemoteAccess) -> u64 {
    let vector_bytes = if state.vector.is_some() { size_of::<VectorState>() } else { 0 };
    (code.len() + 2 * (size_of::<CpuState>() + vector_bytes)) as u64
}

/// The bits of MXCSR that a CPU may not accept.
const MXCSR_RESERVED_BITS: u32 = 0xffff_0000;
