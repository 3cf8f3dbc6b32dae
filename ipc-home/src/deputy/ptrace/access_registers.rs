//! Moves the registers of a remote access into and out of a shadow thread. A return home overwrites all of them.

use instructions::{CpuState, STATUS_FLAGS, VectorState};
use machine::sys::ptrace::{NO_CALL, Registers};
use migration::process::tracee::Stopped;

use crate::deputy::TraceResult;
use crate::register_layout::{FXSAVE_BYTES, general, vector_state, with_general, with_vector_state};

/// Returns the registers for running a translation at `rip`. The segments are those of `base`, and the guest chooses
/// none of the flags that control the CPU, such as TF, DF and AC.
pub(super) fn to_registers(state: &CpuState, rip: u64, base: &Registers) -> Registers {
    let eflags = INITIAL_FLAGS | state.flags & STATUS_FLAGS;
    Registers { rip, eflags, rsp: 0, orig_rax: NO_CALL, ..with_general(*base, state.general) }
}

/// Returns the state with which the program continues, given its state `before` the access.
pub(super) fn read_state(task: &Stopped, registers: &Registers, before: &CpuState) -> TraceResult<CpuState> {
    let general = general(&Registers { rsp: before.general[RSP_INDEX], ..*registers });
    let flags = before.flags & !STATUS_FLAGS | registers.eflags & STATUS_FLAGS;
    let vector = before.vector.is_some().then(|| task.fxstate()).transpose()?.as_ref().map(vector_state);
    Ok(CpuState { general, flags, vector })
}

/// Sets the SSE registers. No admitted instruction uses the x87 registers, which become zero.
pub(super) fn load_vector_registers(task: &Stopped, vector: &VectorState) -> TraceResult {
    task.set_fxstate(&with_vector_state([0; FXSAVE_BYTES], vector))
}

/// The flags of a new process: IF, and the bit that is always set.
const INITIAL_FLAGS: u64 = 0x202;
const RSP_INDEX: usize = 4;
