//! The contents of the messages about shared memory that stays at home.

use instructions::CpuState;
use serde::{Deserialize, Serialize};

/// Instructions of the program that touch a home-shared mapping, for the shadow thread to execute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteAccess {
    /// The program's code, from the instruction at which the thread is stopped. Home decodes it again.
    pub code: Vec<u8>,
    /// The thread's registers before that instruction.
    pub state: CpuState,
}

/// The result of a [`RemoteAccess`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessOutcome {
    /// At least the first instruction was executed.
    Executed {
        /// The distance in bytes from the first instruction to the one at which the thread continues.
        rip_offset: i64,
        /// The registers with which the thread continues.
        state: Box<CpuState>,
    },
    /// Nothing was executed, because of a recall, a cancellation or a job control stop. The thread repeats the instruction.
    Retry,
    /// Nothing was executed, because home refused the access or its first instruction faults. The program must execute
    /// it at home.
    NeedsHome,
}
