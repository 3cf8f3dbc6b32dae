//! Copies the registers that a remote access uses from and to a stopped thread.

use instructions::{CpuState, STATUS_FLAGS};
use machine::sys::ptrace::Registers;
use migration::process::tracee::{Stopped, TraceError};

use crate::register_layout::{general, vector_state, with_general, with_vector_state};

/// Returns the state of a thread whose general registers are `registers`.
pub(super) fn read(task: &Stopped, registers: &Registers, with_vector: bool) -> Result<CpuState, TraceError> {
    let vector = if with_vector { Some(vector_state(&task.fxstate()?)) } else { None };
    Ok(CpuState { general: general(registers), flags: registers.eflags & STATUS_FLAGS, vector })
}

/// Applies the result of an access to a thread that has been stopped with the registers `before` since its start.
pub(super) fn write(
    task: &Stopped,
    before: &Registers,
    rip_offset: i64,
    state: &CpuState,
) -> Result<(), TraceError> {
    if let Some(vector) = &state.vector {
        // The FXSAVE format leaves the upper parts of the AVX registers alone.
        let area = task.fxstate()?;
        if vector_state(&area) != *vector {
            task.set_fxstate(&with_vector_state(area, vector))?;
        }
    }
    task.set_registers(&after_access(before, rip_offset, state))
}

fn after_access(before: &Registers, rip_offset: i64, state: &CpuState) -> Registers {
    let rip = before.rip.wrapping_add_signed(rip_offset);
    let eflags = before.eflags & !STATUS_FLAGS | state.flags & STATUS_FLAGS;
    Registers { rip, eflags, rsp: before.rsp, ..with_general(*before, state.general) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_changes_neither_the_stack_pointer_nor_control_flags() {
        let before =
            Registers { rsp: 0x7000, rip: 0x1000, eflags: 0x602 | 1, fs_base: 9, ..Registers::default() };
        let state = CpuState { general: std::array::from_fn(|index| index as u64), flags: !1, vector: None };
        let after = after_access(&before, -16, &state);
        assert_eq!(general(&after), [0, 1, 2, 3, 0x7000, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
        assert_eq!((after.rip, after.eflags, after.fs_base), (0xff0, 0x602 | STATUS_FLAGS & !1, 9));
    }
}
