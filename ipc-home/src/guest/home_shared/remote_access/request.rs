//! Builds a remote access from the code and registers of a stopped thread.

use std::os::unix::fs::FileExt;

use instructions::{Block, CODE_BYTES_MAX};
use machine::sys::ptrace::{self, NO_CALL, Registers};
use migration::leave::capture::abort_rseq_section;
use migration::process::tracee::{Stopped, TraceError};
use migration::travel::pages::PAGE;

use super::registers;
use crate::guest::tasks::process::BodyProcess;
use crate::protocol::RemoteAccess;
use crate::register_layout;

/// Why a thread's instruction is not sent home.
#[derive(Debug)]
pub(super) enum Refusal {
    /// Only the program itself can execute it, for this reason.
    NeedsHome(String),
    /// The thread has died.
    ThreadLost,
}

impl From<TraceError> for Refusal {
    fn from(_: TraceError) -> Refusal {
        Refusal::ThreadLost
    }
}

/// Returns the access for the instruction at which the thread is stopped.
pub(super) fn build(process: &BodyProcess, task: &Stopped, at: &Registers) -> Result<RemoteAccess, Refusal> {
    if let Some(mode) = unsupported_mode(process, task, at) {
        return Err(Refusal::NeedsHome(format!("an access to shared memory {mode}")));
    }
    let general = register_layout::general(at);
    let decode = |bytes: usize| {
        let mut code = vec![0; bytes];
        process.files.memory.read_exact_at(&mut code, at.rip).ok()?;
        Some(
            Block::decode(&code, &general, |range| process.is_home_shared(&range)).map(|block| (block, code)),
        )
    };
    // Only the first instruction is known to be executable, so the next page is read only if that continues there.
    let in_page =
        usize::try_from(PAGE - at.rip % PAGE).map_or(CODE_BYTES_MAX, |left| left.min(CODE_BYTES_MAX));
    let decoded = match decode(in_page) {
        Some(Err(error)) if in_page < INSTRUCTION_BYTES_MAX => decode(CODE_BYTES_MAX).or(Some(Err(error))),
        other => other,
    };
    let (block, mut code) = decoded
        .ok_or_else(|| Refusal::NeedsHome("code in shared memory".to_owned()))?
        .map_err(|error| Refusal::NeedsHome(error.to_string()))?;
    code.truncate(block.code_len());
    Ok(RemoteAccess { code, state: registers::read(task, at, block.uses_vector_registers())? })
}

/// Describes the thread's mode of execution if the shadow thread cannot reproduce it.
fn unsupported_mode(process: &BodyProcess, task: &Stopped, at: &Registers) -> Option<&'static str> {
    if at.cs != CODE_SEGMENT_64_BIT || at.orig_rax != NO_CALL {
        return Some("outside ordinary 64-bit code");
    }
    if at.eflags & (TRAP_FLAG | ALIGNMENT_CHECK_FLAG) != 0 {
        return Some("with the trap flag or alignment checks");
    }
    let mut restarted = *at;
    abort_rseq_section(&mut restarted, ptrace::rseq_area(task.tid()).ok()?, &process.files.memory);
    (restarted.rip != at.rip).then_some("in a restartable sequence")
}

/// Maximum length of an x86 instruction.
const INSTRUCTION_BYTES_MAX: usize = 15;
/// The selector of 64-bit user code: `__USER_CS`.
const CODE_SEGMENT_64_BIT: u64 = 0x33;
const TRAP_FLAG: u64 = 1 << 8;
const ALIGNMENT_CHECK_FLAG: u64 = 1 << 18;
